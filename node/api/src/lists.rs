//! API types for address lists and blocks.

use crate::UnansweredNode;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::str::FromStr;
pub use tidegate_sync::cluster::lists::{ListChange, ListEdit};

/// An entry of an address list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AddressListEntry {
    /// A prefix, or a single address.
    Prefix(IpNet),
    /// A host name, in lower case.
    Host(String),
}

impl FromStr for AddressListEntry {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<AddressListEntry, Self::Err> {
        if let Ok(prefix) =
            text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| IpNet::from(ip.to_canonical())))
        {
            return Ok(AddressListEntry::Prefix(prefix.trunc()));
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
        };
        // Require a top-level domain that starts with a letter, so that a mistyped address or text from an
        // error page is not accepted as a host name.
        let has_domain =
            name.rsplit_once('.').is_some_and(|(_, top)| top.starts_with(|c: char| c.is_ascii_alphabetic()));
        match has_domain && name.len() <= 253 && name.split('.').all(is_label) {
            true => Ok(AddressListEntry::Host(name.to_ascii_lowercase())),
            false => {
                Err("expected an IP address, a prefix such as 192.0.2.0/24, or a fully qualified host name \
                     such as deb.example.org")
            }
        }
    }
}

/// Request of `list add`, `list remove` and `list replace`.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListEditRequest {
    /// Name of the `[[address_list]]`.
    pub list: String,
    pub edit: ListEdit,
    /// Each string must parse as a [`AddressListEntry`].
    pub entries: Vec<String>,
}

/// Response to a [`ListEditRequest`].
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListEditResponse {
    pub list: String,
    /// True if the edit changed the list's contents.
    pub changed: bool,
    /// Number of entries after the edit.
    #[serde(rename = "entries")]
    pub entry_count: u64,
}

/// Request of `list show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct ListQuery {
    /// The list to return with its entries. `None` returns all lists, without entries.
    pub list: Option<String>,
}

/// The address lists that are active on the queried node.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct AddressListsResponse {
    /// Sorted by name.
    pub lists: Vec<AddressListInfo>,
}

/// One address list.
#[derive(Serialize, Deserialize, Clone, Debug)]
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
    /// Filled only if the list was requested by name.
    pub prefixes: Vec<IpNet>,
    /// Filled only if the list was requested by name.
    pub hosts: Vec<ListedHost>,
}

/// A host name in an address list.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct ListedHost {
    pub name: String,
    /// Addresses that the name resolves to, or resolved to recently.
    pub addresses: Vec<IpAddr>,
}

/// Request of `block ADDRESS`.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct BlockRequest {
    pub prefix: IpNet,
    /// Duration of the block; `None`: until it is removed.
    #[serde(rename = "for_s")]
    pub duration_s: Option<u64>,
    /// Free-text reason, shown to other operators.
    #[serde(rename = "why")]
    pub reason: String,
    /// Block even if that would cut off a connection to a firewall node itself, such as an SSH session.
    #[serde(rename = "yes")]
    pub allow_lockout: bool,
}

/// Request of `unblock`.
#[derive(Serialize, Deserialize, Clone, Debug)]
#[serde(rename_all = "snake_case")]
pub enum UnblockRequest {
    /// Removes all blocks of exactly this prefix.
    Prefix(IpNet),
    /// Removes the block with this ID (`BlockInfo::number`).
    #[serde(rename = "number")]
    BlockId(String),
}

/// One blocked prefix.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub struct BlockInfo {
    /// Block ID: 16 hexadecimal digits.
    #[serde(rename = "number")]
    pub id: String,
    pub prefix: IpNet,
    /// Start time (RFC 3339).
    pub since: String,
    /// Seconds until the block expires; `None`: it does not expire.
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

/// A list of blocks: either all of them, or those that a request created or removed.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct BlockList {
    /// Oldest first.
    pub blocks: Vec<BlockInfo>,
    /// The reason why the requested block or unblock is not committed through Raft yet.
    #[serde(rename = "not_agreed")]
    pub uncommitted_reason: Option<String>,
    /// Nodes that have not received the uncommitted block or unblock.
    pub unanswered_nodes: Vec<UnansweredNode>,
    /// Other blocks that still cover addresses of a removed block.
    #[serde(rename = "remaining")]
    pub overlapping_blocks: Vec<BlockInfo>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a mistyped address or text from an error page is accepted as a host name.
    #[test]
    fn entries_are_prefixes_or_qualified_names() {
        let prefix = |text: &str| Ok(AddressListEntry::Prefix(text.parse().unwrap()));
        assert_eq!("192.0.2.7/24".parse(), prefix("192.0.2.0/24"));
        assert_eq!("::ffff:192.0.2.7".parse(), prefix("192.0.2.7/32"));
        assert_eq!("Deb.Example.org.".parse(), Ok(AddressListEntry::Host("deb.example.org".into())));
        for wrong in [
            "192.0.2.256",
            "10.0.0.1-10.0.0.9",
            "Forbidden",
            "<html>",
            "*.example.org",
            "a..org",
            "10.0.0.0/33",
            "",
        ] {
            assert!(wrong.parse::<AddressListEntry>().is_err(), "{wrong}");
        }
    }
}
