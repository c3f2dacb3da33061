//! API types for address lists and blocks.

use crate::UnansweredNode;
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use tidegate_sync::cluster::lists::{AddressLists, OperatorChangeIndices};
pub use tidegate_sync::cluster::lists::{BLOCKED_PREFIXES_MAX, ListChange, ListEdit};
use tidegate_sync::cluster::retired_addresses::RetiredAddresses;

/// Request of `list add`, `list remove` and `list replace`.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct ListEditRequest {
    /// Name of the `[[address_list]]`.
    pub list: String,
    /// `add` or `remove` the entries, or `replace` the whole list with them.
    pub edit: ListEdit,
    /// IP addresses, prefixes or fully qualified host names. Write an address range as prefixes.
    pub entries: Vec<String>,
    /// Accept a list that the active policy does not declare.
    #[serde(default, rename = "undeclared")]
    pub allow_undeclared: bool,
}

// The feed timer reads this between an upgrade and the daemon's restart, so the defaults must stay.
/// Response of `list add`, `list remove` and `list replace`.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct ListEditResponse {
    pub list: String,
    /// True if the edit changed the list's contents.
    pub changed: bool,
    /// Number of entries after the edit.
    #[serde(rename = "entries")]
    pub entry_count: u64,
    /// Forwarding nodes that have not confirmed that they enforce the edited list.
    #[serde(default)]
    pub unanswered_nodes: Vec<UnansweredNode>,
    /// Names of the `unanswered_nodes` that carry traffic.
    #[serde(default)]
    pub forwarding_without_change: Vec<String>,
}

/// Request of `list show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct ListQuery {
    /// The list to return with its entries. If omitted, all lists are returned without their entries.
    pub list: Option<String>,
}

/// The address lists that are active on the queried node.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct AddressListsResponse {
    /// Sorted by name.
    pub lists: Vec<AddressListInfo>,
}

// The feed timer reads this between an upgrade and the daemon's restart, so the defaults must stay.
/// One address list.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct AddressListInfo {
    pub name: String,
    /// True if the active policy declares the list. An undeclared list keeps its entries, in case a policy
    /// that declares it is restored.
    pub in_policy: bool,
    #[serde(rename = "entries")]
    pub entry_count: u64,
    /// Host names that have not resolved to any address.
    #[serde(rename = "unresolved")]
    pub unresolved_host_names: Vec<String>,
    /// Host names that no node can refresh at present. The list keeps their last known addresses.
    #[serde(default)]
    pub stale: Vec<StaleHostName>,
    /// Seconds since the last successful `list replace` on any member, even one that changed nothing.
    pub age_s: Option<u64>,
    /// True if the list has not been replaced within its `max_age_s`.
    #[serde(default)]
    pub outdated: bool,
    /// Filled only if the list was requested by name.
    #[schemars(with = "Vec<String>")]
    pub prefixes: Vec<IpNet>,
    /// Filled only if the list was requested by name.
    pub hosts: Vec<ListedHost>,
}

/// A host name in an address list.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct ListedHost {
    pub name: String,
    /// Addresses that the name resolves to, or resolved to recently.
    pub addresses: Vec<IpAddr>,
}

/// A host name whose addresses may be out of date.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, JsonSchema)]
pub struct StaleHostName {
    pub name: String,
    /// Seconds since the responding node found the name to be stale.
    pub stale_for_s: f64,
    /// The reason why the last refresh failed.
    #[serde(rename = "why")]
    pub reason: String,
}

/// A node's report to other members on the host names that it resolves. Both maps are keyed by list name.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct HostNameReport {
    /// The names whose current addresses the node has looked up and committed.
    pub fresh: BTreeMap<String, BTreeSet<String>>,
    /// The names whose last refresh failed, each with the reason.
    pub failures: BTreeMap<String, BTreeMap<String, String>>,
}

/// Request of `block ADDRESS`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct BlockRequest {
    /// The prefix to block, without host bits. Write a single address as `192.0.2.7/32`.
    #[schemars(with = "String")]
    pub prefix: IpNet,
    /// Duration of the block in seconds. If null or omitted, the block lasts until it is removed.
    #[serde(rename = "for_s")]
    pub duration_s: Option<u64>,
    /// Free-text reason, shown to other operators. It must be a single line of at most 200 characters, and
    /// may be empty.
    #[serde(rename = "why", default)]
    pub reason: String,
    /// Block even if that would cut off a connection to a firewall node itself, such as an SSH session.
    #[serde(rename = "yes", default)]
    pub allow_lockout: bool,
    /// Add no block if exactly this prefix is already blocked. A timed block satisfies only a request for a
    /// timed block.
    #[serde(default)]
    pub if_needed: bool,
    /// With `if_needed`, count only a block that has the same reason, and was made for at least as long.
    #[serde(default)]
    pub same_reason: bool,
    /// Refuse a new block if there are already 4,000.
    #[serde(default)]
    pub keep_reserve: bool,
}

/// The number of blocks from which [`BlockRequest::keep_reserve`] refuses another.
pub const UNRESERVED_BLOCKS_MAX: usize = 4_000;

/// Maximum length of a block's reason, in characters.
const MAX_BLOCK_REASON_CHARS: usize = 200;

/// Checks the prefix and the reason of a block. The error is a message for the operator.
pub fn validate_block(prefix: IpNet, reason: &str) -> Result<(), String> {
    if prefix != prefix.trunc() {
        return Err(format!(
            "{prefix} has host bits set\n  \
             help: write {} for the whole network, or {} for the single host",
            prefix.trunc(),
            prefix.addr()
        ));
    }
    if reason.chars().count() > MAX_BLOCK_REASON_CHARS || reason.chars().any(char::is_control) {
        return Err(format!(
            "the reason (`--why`) for the block of {prefix} must be a single line of at most \
             {MAX_BLOCK_REASON_CHARS} characters, without tabs"
        ));
    }
    Ok(())
}

/// Request of `unblock`.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UnblockRequest {
    /// Removes all blocks of exactly this prefix.
    Prefix(#[schemars(with = "String")] IpNet),
    /// Removes the block that has this `number` in `GET /v1/blocks`.
    #[serde(rename = "number")]
    BlockId(String),
}

/// One blocked prefix.
#[derive(Serialize, Deserialize, Clone, Debug, JsonSchema)]
pub struct BlockInfo {
    /// Block ID: 16 hexadecimal digits.
    #[serde(rename = "number")]
    pub id: String,
    #[schemars(with = "String")]
    pub prefix: IpNet,
    /// Start time (RFC 3339).
    pub since: String,
    /// Seconds until the block expires. Null if it does not expire.
    #[serde(rename = "left_s")]
    pub remaining_s: Option<f64>,
    /// The operator who created the block.
    #[serde(rename = "by")]
    pub blocked_by: String,
    /// The reason that the operator gave.
    #[serde(rename = "why")]
    pub reason: String,
    /// True once the block is committed. Until there is a quorum to commit it, only the nodes that have
    /// received the block enforce it.
    #[serde(rename = "agreed")]
    pub is_committed: bool,
}

// Fail2ban reads this between an upgrade and the daemon's restart, so the defaults must stay.
/// A list of blocks: either all of them, or those that a request created or removed.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct BlockList {
    /// Oldest first.
    pub blocks: Vec<BlockInfo>,
    /// The reason why the requested block or unblock is not committed through Raft yet.
    #[serde(rename = "not_agreed")]
    pub uncommitted_reason: Option<String>,
    /// Forwarding nodes that have not confirmed that they enforce the block or unblock.
    pub unanswered_nodes: Vec<UnansweredNode>,
    /// Names of the `unanswered_nodes` that carry traffic.
    #[serde(default)]
    pub forwarding_without_change: Vec<String>,
    /// Whether the request added or removed a block. Absent from a listing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed: Option<bool>,
    /// Limits of the change that the operator should know, such as a block that could not be saved.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Other blocks that still cover addresses of a removed block.
    #[serde(rename = "remaining")]
    pub overlapping_blocks: Vec<BlockInfo>,
}

/// Asks a member to respond once its workers enforce the lists as of a Raft log index.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct AwaitListsQuery {
    pub log_index: u64,
}

/// Identifies the operators' changes to lists and blocks that a member has.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ListVersion {
    pub change_indices: OperatorChangeIndices,
    /// The XOR of the random IDs of the active blocks.
    pub block_digest: u64,
}

impl ListVersion {
    /// Returns true if `other` has a change that this version does not. Blocks also reach a member outside the
    /// Raft log, so a newer index alone does not show that a block was missed.
    pub fn is_behind(&self, other: &ListVersion) -> bool {
        let (local, peer): (OperatorChangeIndices, OperatorChangeIndices) =
            (self.change_indices, other.change_indices);
        local.last_edit < peer.last_edit
            || local.last_block_change < peer.last_block_change && self.block_digest != other.block_digest
    }
}

/// A member's committed lists and blocks, for a node that cannot reach the Raft leader.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct CommittedLists {
    lists: AddressLists,
    retired_addresses: RetiredAddresses,
    change_indices: OperatorChangeIndices,
}

impl From<AddressLists> for CommittedLists {
    fn from(lists: AddressLists) -> CommittedLists {
        let retired_addresses: RetiredAddresses = lists.retired_addresses.clone();
        CommittedLists { retired_addresses, change_indices: lists.change_indices, lists }
    }
}

impl From<CommittedLists> for AddressLists {
    fn from(CommittedLists { lists, retired_addresses, change_indices }: CommittedLists) -> AddressLists {
        AddressLists { retired_addresses, change_indices, ..lists }
    }
}
