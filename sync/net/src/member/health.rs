//! Status types that describe a member and its peers.

use super::error::MembershipState;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterId, NodeId, Role};
use tidegate_sync::format::Format;
use tidegate_sync::raft::RaftRole;

/// A snapshot of this member's status.
#[derive(Clone, Debug)]
pub struct MemberHealth {
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub node: NodeId,
    pub node_name: String,
    pub role: Role,
    /// The recovery generation that this node belongs to.
    pub recovery_generation: u32,
    /// Whether this node is a member, was removed or fenced, or has a failed store.
    pub membership_state: MembershipState,
    pub raft_role: RaftRole,
    /// The Raft leader, if this node knows of one.
    pub leader: Option<NodeId>,
    /// Raft term.
    pub term: u64,
    /// True if this node is in contact with a leader that has quorum, so that changes can be committed.
    pub has_quorum: bool,
    /// Index of the last log entry known to be committed.
    pub commit_index: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// All other members.
    pub peers: Vec<PeerHealth>,
    /// The reason why a peer takes no part in Raft, as of the last collection of status reports.
    pub raft_fault_by_peer: BTreeMap<NodeId, String>,
    /// Expiry of this node's certificate, as Unix time in seconds.
    pub certificate_not_after_unix_s: u64,
    /// The error from the last certificate renewal, if it failed.
    pub renewal_error: Option<String>,
    pub counters: ConnectionCounters,
}

/// The status of the connections to and from another member.
#[derive(Clone, Debug)]
pub struct PeerHealth {
    pub id: NodeId,
    pub name: String,
    pub role: Role,
    /// True if this node's outbound connection to the peer is established.
    pub outbound_connected: bool,
    /// True if the peer's inbound connection to this node is established.
    pub inbound_connected: bool,
    /// The address at which the peer was last reached.
    pub address: Option<SocketAddr>,
    /// QUIC's estimate of the round-trip time, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// The last connection error, or `None` while connected.
    pub last_error: Option<String>,
    /// The build string that the peer reported.
    pub software_build: Option<String>,
    /// The newest cluster format that the peer supported when it last connected. `None` if the peer has not
    /// connected since this node started.
    pub newest_supported_format: Option<Format>,
}

/// Counters for connections and Raft activity since the member started.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct ConnectionCounters {
    /// Failed handshakes, for example because of an untrusted certificate or no common protocol.
    pub handshakes_refused: u64,
    /// Hellos refused because of their version, identity, membership, generation or store ID, because they
    /// were malformed, or because the node ID was already connected.
    pub hellos_refused: u64,
    /// Messages that were malformed, too long, or from the wrong sender.
    pub messages_refused: u64,
    /// Raft messages and other inputs to the Raft thread that were dropped because a queue was full. Raft
    /// retransmits its messages.
    pub messages_dropped: u64,
    pub joins_refused: u64,
    /// Proposals submitted through this node.
    pub proposals_submitted: u64,
    /// Changes of the Raft term that this node observed.
    pub elections: u64,
}

/// The result of checking whether a member enforces a policy revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EnforcementResult {
    pub node: NodeId,
    pub member_name: String,
    /// `Ok` if the member enforces the revision. The error says why it does not, or why its status is
    /// unknown.
    pub result: Result<(), String>,
}

/// The status that a member reports to its peers.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct NodeReport {
    pub build: String,
    /// Revision and SHA-256 of the policy that the member's engines last reported as enforced. `None` if they
    /// have not enforced any revision since the member started.
    pub enforced_policy: Option<(u32, [u8; 32])>,
    /// Expiry of the member's certificate, as Unix time in seconds.
    pub certificate_not_after_unix_s: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// SHA-256 of the member's cluster state at `applied_index`.
    pub state_sha256: [u8; 32],
    pub uptime_s: u64,
}

/// The policy that this node must enforce now. This is normally the committed revision. If that revision's
/// commit-confirm deadline has passed and there is no quorum to commit the rollback, it is the last confirmed
/// revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EnforcedPolicy {
    pub revision: u32,
    pub text: Arc<str>,
    /// SHA-256 of `text`.
    pub text_sha256: [u8; 32],
    /// The unconfirmed revision that this node rolled back locally, if any.
    pub locally_rolled_back_revision: Option<u32>,
    /// The newest revision whose rollback the cluster has committed since the last confirmed one, or 0.
    pub rolled_back_revision: u32,
    /// The commit-confirm deadline on the [`crate::clock::time_since_system_boot`] clock, or `None` if no confirmation is
    /// pending.
    pub confirm_deadline: Option<Duration>,
}
