//! The cluster state that Raft replicates, and its serialization.

use super::history::PagedQueue;
use super::ids::{ClusterId, NodeId, RequestId, StoreId, TokenId};
use super::lists::{AddressLists, OperatorChangeIndices};
use super::member::{Member, Role};
use super::nat_ports::NatPortAssignments;
use super::outcome::Outcome;
use super::outcome_map::RequestOutcomeMap;
use super::policy::PolicyLog;
use super::retired_addresses::RetiredAddresses;
use crate::codec::{self, CodecError};
use crate::format::{Format, NewerFormatError};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The cluster's record of a join token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenRecord {
    /// SHA-256 of the token's secret.
    pub secret_sha256: [u8; 32],
    /// The role of the member that may join with this token.
    pub role: Role,
    /// Expiry, as Unix time in milliseconds.
    pub expires_unix_ms: u64,
    /// The node that redeemed the token and the SHA-256 of its first public key, or `None` if the token is
    /// unused.
    pub used_by_node_and_key_hash: Option<(NodeId, [u8; 32])>,
}

/// The current ageing epoch. Each start or stop of aggressive ageing begins a new epoch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CurrentAgeingEpoch {
    pub epoch: u64,
    /// True while aggressive ageing is active.
    pub is_aggressive: bool,
    /// Human-readable reason for the last change.
    pub reason: String,
}

/// A history entry for one start or stop of aggressive ageing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AgeingHistoryEntry {
    /// Number of the epoch that this change began.
    pub epoch: u64,
    /// True if aggressive ageing started, false if it stopped.
    pub is_aggressive: bool,
    /// Human-readable reason, including the measured values.
    pub reason: String,
    /// The node that proposed the change.
    pub proposing_node: NodeId,
    /// Time of the proposal by the clock of `proposing_node`, as Unix time in milliseconds.
    pub at_unix_ms: u64,
}

/// Progress of a rotation of the cluster's CA.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CaRotation {
    /// SHA-256 of the new CA certificate. All zeros if the cluster still uses its original CA.
    pub ca_sha256: [u8; 32],
    /// Members that may still present a certificate from the old CA. The old CA is retired when this set
    /// becomes empty.
    pub pending_members: BTreeSet<NodeId>,
}

/// An entry in the audit history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Raft log index.
    pub raft_log_index: u64,
    /// Time of the request by the clock of `via_node`, as Unix time in milliseconds.
    pub at_unix_ms: u64,
    /// The user who made the request.
    pub requested_by: String,
    /// The node that received the request.
    pub via_node: NodeId,
    /// Short description of the request. Contains no secrets.
    pub description: String,
    /// Human-readable result of the request.
    pub outcome: String,
}

/// An error decoding a [`ClusterState`].
#[derive(Debug, thiserror::Error)]
pub enum StateDecodeError {
    /// The data was written in the format of a newer release.
    #[error(transparent)]
    NewerFormat(#[from] NewerFormatError),
    /// The data is not a valid encoded state.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Parameters for creating a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BootstrapParams {
    /// Randomly generated cluster ID.
    pub cluster: ClusterId,
    /// The cluster's name.
    pub cluster_name: String,
    /// Name of the first member, which is always a node and never a witness.
    pub first_node_name: String,
    /// Addresses at which peers reach the first member.
    pub addresses: Vec<SocketAddr>,
    /// ID of the first member's Raft store.
    pub store: StoreId,
    /// SHA-256 of the first member's public key.
    pub key_sha256: [u8; 32],
    /// Expiry of the first member's certificate, as Unix time in seconds.
    pub certificate_not_after_unix_s: u64,
    /// The user who created the cluster.
    pub created_by: String,
    /// Creation time, as Unix time in milliseconds.
    pub at_unix_ms: u64,
    /// The first member's existing policy, if any. It becomes revision 1.
    pub policy: Option<Arc<str>>,
}

/// The state that Raft replicates to all members.
///
/// The state is copy-on-write: each commit modifies a clone. Fields that can grow large therefore share their
/// storage between clones.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterState {
    pub cluster: ClusterId,
    pub name: String,
    /// Starts at 1 and is incremented by each forced recovery. Members of an older generation are fenced.
    pub generation: u32,
    pub members: BTreeMap<NodeId, Member>,
    /// IDs and names of removed members. These IDs are never admitted again.
    pub removed_members: BTreeMap<NodeId, String>,
    /// The ID to assign to the next member that joins.
    pub next_free_node_id: NodeId,
    /// Join tokens. Creating a token prunes those that expired at least a day earlier.
    pub tokens: BTreeMap<TokenId, TokenRecord>,
    pub policy: PolicyLog,
    pub ageing: CurrentAgeingEpoch,
    /// The most recent audit entries, oldest first.
    pub audit: PagedQueue<AuditEntry>,
    /// The most recent ageing epoch changes, oldest first. They are stored separately from `audit` so that
    /// they cannot displace operator actions. Serialized since format 1.
    #[serde(skip)]
    pub ageing_history: PagedQueue<AgeingHistoryEntry>,
    /// Assignment of NAT port blocks to nodes. Serialized since format 3.
    #[serde(skip)]
    pub nat_ports: NatPortAssignments,
    /// The most recent CA rotation. Serialized since format 5.
    #[serde(skip)]
    pub ca_rotation: CaRotation,
    /// Contents of the address lists, and the blocked prefixes. Serialized since format 6.
    #[serde(skip)]
    pub address_lists: AddressLists,
    /// The current cluster format. Serialized in the header that precedes the other fields.
    #[serde(skip)]
    pub format: Format,
    /// Raft log index of the last applied entry.
    pub applied_index: u64,
    /// Outcomes of the most recent proposals, by request ID. Makes retried proposals idempotent.
    pub(super) outcomes: RequestOutcomeMap,
    /// Keys of `outcomes` in insertion order, for eviction.
    pub(super) outcome_order: PagedQueue<RequestId>,
}

impl ClusterState {
    /// Maximum number of entries in the audit history.
    pub const AUDIT_ENTRIES_MAX: usize = 4_096;
    /// Maximum number of ageing epoch changes in the history.
    pub const AGEING_HISTORY_MAX: usize = 512;
    /// Maximum number of proposal outcomes retained for deduplication.
    pub const RETAINED_PROPOSAL_OUTCOMES_MAX: usize = 2_048;

    /// Creates the initial state of a single-member cluster, before any log entry is applied.
    pub fn bootstrap(params: BootstrapParams) -> Self {
        let first = Member {
            name: params.first_node_name,
            role: Role::Node,
            addresses: params.addresses,
            store: params.store,
            key_sha256: params.key_sha256,
            certificate_not_after_unix_s: params.certificate_not_after_unix_s,
            joined_unix_ms: params.at_unix_ms,
            voter: true,
        };
        let mut state = ClusterState {
            cluster: params.cluster,
            name: params.cluster_name,
            generation: 1,
            members: BTreeMap::from([(NodeId(1), first)]),
            removed_members: BTreeMap::new(),
            next_free_node_id: NodeId(2),
            tokens: BTreeMap::new(),
            policy: PolicyLog::default(),
            ageing: CurrentAgeingEpoch::default(),
            audit: PagedQueue::default(),
            ageing_history: PagedQueue::default(),
            nat_ports: NatPortAssignments::distribute_blocks_round_robin(&[NodeId(1)]),
            ca_rotation: CaRotation::default(),
            address_lists: AddressLists::default(),
            format: Format::NEWEST,
            applied_index: 0,
            outcomes: RequestOutcomeMap::default(),
            outcome_order: PagedQueue::default(),
        };
        if let Some(text) = params.policy {
            state.policy.add_initial_revision(text, &params.created_by, params.at_unix_ms);
        }
        let description = format!("found cluster {}", state.name);
        state.push_audit_entry(AuditEntry {
            raft_log_index: 0,
            at_unix_ms: params.at_unix_ms,
            requested_by: params.created_by,
            via_node: NodeId(1),
            description,
            outcome: "done".to_owned(),
        });
        state
    }

    /// Converts a node's state for `cluster recover`: starts a new generation with `survivor` as the only
    /// member, and permanently removes all other members. Returns `None` if `survivor` is not a member.
    pub fn recover_with_sole_member(mut self, survivor: NodeId, by: String, at_unix_ms: u64) -> Option<Self> {
        self.members.get_mut(&survivor)?.voter = true;
        let others: Vec<_> = self.members.keys().copied().filter(|id| *id != survivor).collect();
        for id in others {
            if let Some(member) = self.members.remove(&id) {
                self.removed_members.insert(id, member.name);
            }
            self.nat_ports.remove_node(id, &[survivor]);
        }
        self.ca_rotation.pending_members.retain(|id| *id == survivor);
        self.generation += 1;
        let description = format!("recover as generation {} with node {survivor} alone", self.generation);
        let outcome = "done".to_owned();
        let index = self.applied_index;
        self.push_audit_entry(AuditEntry {
            raft_log_index: index,
            at_unix_ms,
            requested_by: by,
            via_node: survivor,
            description,
            outcome,
        });
        Some(self)
    }

    /// Returns the members that forward traffic, that is, all members except witnesses.
    pub fn firewall_nodes(&self) -> Vec<NodeId> {
        self.members.iter().filter(|(_, m)| m.role == Role::Node).map(|(id, _)| *id).collect()
    }

    /// Returns the latest time at which a member may have been removed, as Unix time in milliseconds.
    pub fn last_removal_unix_ms(&self) -> Option<u64> {
        let is_removal = |entry: &&AuditEntry| {
            entry.outcome == "done"
                && ["remove ", "recover "].iter().any(|it| entry.description.starts_with(it))
        };
        // A removal that the history no longer has is older than its first entry.
        let entry = self.audit.iter().rfind(is_removal).or(self.audit.front())?;
        (!self.removed_members.is_empty()).then_some(entry.at_unix_ms)
    }

    /// Returns the members that currently vote in Raft.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, m)| m.voter).map(|(id, _)| *id).collect()
    }

    /// Returns the desired set of voters. With three or more members, all of them vote. A smaller cluster has
    /// a single voter, preferably not a witness.
    ///
    /// Two voters would be worse than one, because the failure of either would block all changes.
    pub fn desired_voters(&self) -> BTreeSet<NodeId> {
        if self.members.len() >= 3 {
            return self.members.keys().copied().collect();
        }
        let is_firewall_node = |id: &&NodeId| self.members.get(id).is_some_and(|m| m.role == Role::Node);
        let voters = self.voters();
        let firewall_node =
            voters.iter().find(is_firewall_node).or_else(|| self.members.keys().find(is_firewall_node));
        firewall_node.or_else(|| voters.first()).copied().into_iter().collect()
    }

    /// Looks up a member by name, or else by numeric ID.
    pub fn find_member(&self, name_or_id: &str) -> Option<NodeId> {
        let named = self.members.iter().find(|(_, m)| m.name == name_or_id).map(|(id, _)| *id);
        named.or_else(|| name_or_id.parse().ok().map(NodeId).filter(|id| self.members.contains_key(id)))
    }

    /// Returns the outcome of a proposal, if it is among the last [`Self::RETAINED_PROPOSAL_OUTCOMES_MAX`] that were applied.
    pub fn proposal_outcome(&self, id: &RequestId) -> Option<&Outcome> {
        self.outcomes.get(id)
    }

    pub(crate) fn last_request_id(&self) -> Option<RequestId> {
        self.outcome_order.back().copied()
    }

    /// Serializes the state in the current cluster format. Each format appends its new fields after those of
    /// the earlier formats.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = codec::encode(self);
        if self.format > Format::FIRST {
            body.extend(codec::encode(&self.ageing_history));
        }
        if self.format >= Format(3) {
            body.extend(codec::encode(&self.nat_ports));
        }
        if self.format >= Format(5) {
            body.extend(codec::encode(&self.ca_rotation));
        }
        if self.format >= Format(6) {
            body.extend(codec::encode(&self.address_lists));
        }
        if self.format >= Format(7) {
            let lists: &AddressLists = &self.address_lists;
            body.extend(codec::encode(&(&lists.retired_addresses, lists.change_indices)));
        }
        if self.format >= Format(8) {
            body.extend(codec::encode(&self.policy.comments()));
        }
        self.format.prepend_header(body)
    }

    /// Deserializes a state in any supported format. Reads and allocates at most `LIMIT` bytes.
    ///
    /// # Errors
    /// Fails if the format is newer than this release supports, or if the data is malformed.
    pub fn from_bytes<const LIMIT: usize>(bytes: &[u8]) -> Result<Self, StateDecodeError> {
        let (format, body) = Format::parse_header(bytes)?;
        if format == Format::FIRST {
            return Ok(codec::decode::<ClusterState, LIMIT>(body)?);
        }
        let (mut state, rest) = codec::decode_with_remainder::<ClusterState, LIMIT>(body)?;
        let (ageing_history, rest) =
            codec::decode_with_remainder::<PagedQueue<AgeingHistoryEntry>, LIMIT>(rest)?;
        let (nat_ports, rest) = match format >= Format(3) {
            true => codec::decode_with_remainder::<NatPortAssignments, LIMIT>(rest)?,
            false => (NatPortAssignments::default(), rest),
        };
        let (ca_rotation, rest) = match format >= Format(5) {
            true => codec::decode_with_remainder::<CaRotation, LIMIT>(rest)?,
            false => (CaRotation::default(), rest),
        };
        let (lists, rest) = match format >= Format(6) {
            true => codec::decode_with_remainder::<AddressLists, LIMIT>(rest)?,
            false => (AddressLists::default(), rest),
        };
        let ((retired_addresses, change_indices), rest) = match format >= Format(7) {
            true => codec::decode_with_remainder::<(RetiredAddresses, OperatorChangeIndices), LIMIT>(rest)?,
            false => (Default::default(), rest),
        };
        let (comments, rest) = match format >= Format(8) {
            true => codec::decode_with_remainder::<Vec<(u32, String)>, LIMIT>(rest)?,
            false => (Vec::new(), rest),
        };
        comments.iter().for_each(|(revision, comment)| state.policy.set_comment(*revision, comment));
        match rest.is_empty() {
            true => Ok(ClusterState {
                format,
                ageing_history,
                nat_ports,
                ca_rotation,
                address_lists: AddressLists { retired_addresses, change_indices, ..lists },
                ..state
            }),
            false => Err(CodecError::TrailingBytes(rest.len()).into()),
        }
    }

    /// Returns the SHA-256 of the serialized state. All members have the same digest at the same log index.
    pub fn digest(&self) -> [u8; 32] {
        Sha256::digest(self.to_bytes()).into()
    }

    pub(super) fn push_audit_entry(&mut self, entry: AuditEntry) {
        if self.audit.len() == Self::AUDIT_ENTRIES_MAX {
            self.audit.drop_front();
        }
        self.audit.push_back(entry);
    }

    pub(super) fn record_outcome(&mut self, id: RequestId, outcome: Outcome) {
        if self.outcomes.insert(id, outcome).is_none() {
            self.outcome_order.push_back(id);
        }
        if self.outcome_order.len() > Self::RETAINED_PROPOSAL_OUTCOMES_MAX
            && let Some(oldest) = self.outcome_order.front().copied()
        {
            self.outcome_order.drop_front();
            self.outcomes.remove(&oldest);
        }
    }
}
