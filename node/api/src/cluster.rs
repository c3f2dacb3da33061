//! API types for cluster membership, status, history and join tokens.

use crate::UnansweredNode;
use crate::string_enums::{MemberRole, MembershipStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// This node's view of the cluster: the response of `cluster status`, and the cluster section of `status`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    /// Starts at 1, and increases with each forced recovery.
    #[serde(rename = "generation")]
    pub recovery_generation: u32,
    /// This node's ID.
    pub node_id: u64,
    /// This node's name.
    pub node: String,
    /// `node` or `witness`.
    pub role: MemberRole,
    /// This node's membership state: `member`, `removed`, `fenced` or `store_failed`.
    #[serde(rename = "standing")]
    pub membership: MembershipStatus,
    /// An explanation of `standing` and how to fix it. Null if `standing` is `member`.
    #[serde(rename = "standing_note")]
    pub membership_note: Option<String>,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub raft_role: String,
    /// Raft term.
    #[serde(rename = "term")]
    pub raft_term: u64,
    /// The ID of the Raft leader, if this node knows of one.
    pub leader_id: Option<u64>,
    /// The name of the Raft leader.
    pub leader: Option<String>,
    /// True if the cluster has quorum, as far as this node can determine.
    #[serde(rename = "quorum")]
    pub has_quorum: bool,
    /// The reason that policy and membership changes are currently refused. Null if they are accepted.
    #[serde(rename = "changes_refused")]
    pub change_refusal_reason: Option<String>,
    /// Index of the last log entry known to be committed.
    pub commit_index: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// Expiry of this node's certificate (RFC 3339, UTC).
    pub certificate_expires_at: String,
    /// Seconds until the certificate expires. Negative if it has expired.
    pub certificate_remaining_s: i64,
    /// The error from the last certificate renewal. Null if the renewal succeeded or none was due.
    pub certificate_renewal_error: Option<String>,
    /// The committed policy and the policy that this node enforces.
    pub policy: ClusterPolicyStatus,
    /// The version of the data formats that the cluster currently uses. Every member supports it.
    #[serde(rename = "format")]
    pub data_format_version: u16,
    /// All members, including this one.
    pub members: Vec<MemberStatus>,
}

/// The state of the cluster's policy on one node.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClusterPolicyStatus {
    /// The revision that a majority has committed through Raft, which this node should enforce. Null if none
    /// has been committed, or if it was withdrawn on this node.
    pub agreed_revision: Option<u32>,
    /// SHA-256 of the text of `agreed_revision`, in hexadecimal.
    pub agreed_sha256: Option<String>,
    /// The revision that all of this node's engines enforce. Null if there is none and all traffic is denied.
    pub enforced_revision: Option<u32>,
    /// SHA-256 of the text of `enforced_revision`, in hexadecimal.
    pub enforced_sha256: Option<String>,
    /// The revision that is awaiting confirmation, if any.
    pub pending: Option<PendingPolicy>,
    /// The latest revision, if its confirmation deadline passed and this node rolled it back before the
    /// cluster could commit the rollback.
    #[serde(rename = "fell_back_from")]
    pub locally_rolled_back_revision: Option<u32>,
    /// The reason that this node does not enforce `agreed_revision`. Null if it does, or is about to.
    pub error: Option<String>,
}

/// A policy revision that is awaiting confirmation (commit-confirm).
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PendingPolicy {
    pub revision: u32,
    /// Seconds until the confirmation deadline, by this node's clock.
    #[serde(rename = "remaining_s")]
    pub confirm_remaining_s: f64,
    /// The revision that a rollback would restore. Null if there is none, in which case all traffic would be
    /// denied.
    pub fallback_revision: Option<u32>,
}

/// The status of one member, as seen by this node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemberStatus {
    pub node_id: u64,
    pub node: String,
    /// `node` or `witness`.
    pub role: MemberRole,
    /// True if the member is a Raft voter.
    #[serde(rename = "votes")]
    pub is_voter: bool,
    /// True if the member is the Raft leader.
    #[serde(rename = "leads")]
    pub is_leader: bool,
    /// True for the node that produced this response.
    #[serde(rename = "this_node")]
    pub is_this_node: bool,
    /// True if this node is connected to the member. Always true for this node itself.
    pub connected: bool,
    /// The reason that the member is not connected.
    #[serde(rename = "problem")]
    pub disconnected_reason: Option<String>,
    /// The reason why another member takes no part in Raft, although it is connected. Omitted if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_fault: Option<String>,
    /// The member's advertised addresses.
    #[serde(rename = "addresses")]
    pub advertised_addresses: Vec<String>,
    /// The address at which this node reaches the member.
    #[serde(rename = "address")]
    pub connected_address: Option<String>,
    /// Round-trip time, in milliseconds.
    pub rtt_ms: Option<f64>,
    /// The Tidegate release that the member runs.
    pub version: Option<String>,
    /// The newest version of the cluster's data formats that the member supports. Null if the member has not
    /// connected since this node started.
    #[serde(rename = "format")]
    pub max_data_format_version: Option<u16>,
    /// The revision that the member's engines enforce. Null if there is none, as on a witness, or if it is
    /// unknown.
    pub enforced_revision: Option<u32>,
    /// SHA-256 of the text of `enforced_revision`, in hexadecimal.
    pub enforced_sha256: Option<String>,
    /// Expiry of the member's certificate (RFC 3339, UTC).
    pub certificate_expires_at: Option<String>,
    /// The time at which the member joined (RFC 3339, UTC).
    pub joined_at: String,
}

/// The response of `cluster members`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MemberList {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's recovery generation.
    #[serde(rename = "generation")]
    pub recovery_generation: u32,
    /// True if the list is known to be up to date. Without quorum, it is this node's last known state.
    #[serde(rename = "current")]
    pub is_up_to_date: bool,
    /// The version of the data formats that the cluster currently uses. Every member supports it.
    #[serde(rename = "format")]
    pub data_format_version: u16,
    pub members: Vec<MemberStatus>,
    /// Former members. Their node IDs are never reused.
    pub removed: Vec<FormerMember>,
}

/// A member that was, or would be, removed from the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct FormerMember {
    pub node_id: u64,
    pub node: String,
}

/// The request body of `cluster init`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// The cluster's name (letters, digits, `-` and `_`).
    #[serde(rename = "name")]
    pub cluster_name: String,
    /// This node's name. Null uses the configured name.
    pub node: Option<String>,
    /// The addresses at which peers reach this node, as `IP` or `IP:PORT` (default port: UDP 7400). Give one
    /// for each of up to 8 heartbeat paths, with the preferred path first.
    pub addresses: Vec<String>,
    /// Succeed without a change if this node is already a member of a cluster with this name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_needed: bool,
}

/// The request body of `cluster join`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The complete join token, as returned by `POST /v1/cluster/tokens`.
    pub token: String,
    /// This node's name. Null uses the configured name.
    pub node: Option<String>,
    /// The addresses at which peers reach this node, as `IP` or `IP:PORT` (default port: UDP 7400). Give one
    /// for each of up to 8 heartbeat paths, with the preferred path first.
    pub addresses: Vec<String>,
    /// Succeed without a change if this node is already a member of the token's cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_needed: bool,
    /// Join even if this node has list entries or permanent blocks, which it then discards (`--yes`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discard_lists: bool,
}

/// The response of `cluster init` and `cluster join`, which describes this node's new membership.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct JoinResponse {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster ID, in hexadecimal.
    pub cluster_id: String,
    pub node_id: u64,
    /// This node's name.
    pub node: String,
    /// `node` or `witness`.
    pub role: MemberRole,
    /// The active policy revision. Null if there is none yet.
    pub policy_revision: Option<u32>,
    /// False if `if_needed` was set and this node was already a member.
    pub changed: bool,
    /// Members that have not confirmed the new membership.
    pub unanswered_nodes: Vec<UnansweredNode>,
    /// The file that holds the lists and blocks that this node discarded when it joined. Null if it had none.
    #[serde(default)]
    pub discarded_lists_file: Option<String>,
}

/// The request body of `cluster token create`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// The token's lifetime in milliseconds, from one second to seven days.
    pub ttl_ms: u64,
    /// The role that the token admits: `node` or `witness`.
    pub role: MemberRole,
}

/// The response of `cluster token create`. This is the only time that the token's secret is shown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatedToken {
    /// The token's public ID, for `cluster token revoke`.
    pub id: String,
    /// The complete token, including its secret.
    pub token: String,
    /// The role that the token admits.
    pub role: MemberRole,
    /// The expiry time (RFC 3339, UTC).
    pub expires_at: String,
    /// Members that have not confirmed the new token.
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The response of `cluster token list`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TokenList {
    /// True if the list is known to be up to date. Without quorum, it is this node's last known state.
    #[serde(rename = "current")]
    pub is_up_to_date: bool,
    /// All tokens that the cluster state still records.
    pub tokens: Vec<TokenInfo>,
}

/// One join token, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TokenInfo {
    /// The token's public ID.
    pub id: String,
    /// The role that the token admits.
    pub role: MemberRole,
    /// `open`, `used` or `expired`.
    pub state: String,
    /// The expiry time (RFC 3339, UTC).
    pub expires_at: String,
    /// The ID of the node that used the token.
    pub used_by_id: Option<u64>,
    /// The name of the node that used the token.
    pub used_by: Option<String>,
}

/// The request body of `cluster token revoke`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// The token's public ID, or the complete token.
    #[serde(rename = "id")]
    pub id_or_token: String,
}

/// The response of `cluster token revoke`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct RevokeResponse {
    /// Members that have not confirmed the revocation. Omitted when empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The request body of `cluster remove`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// The node's name or ID.
    pub node: String,
    /// Report what would be removed, without changing anything.
    #[serde(default)]
    pub preview: bool,
}

// The default lets an operator remove a member that prevents an upgrade, whichever release the daemon runs.
/// The response of `cluster remove`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RemoveResponse {
    pub member: MemberStatus,
    /// Number of voting members before the removal.
    #[serde(rename = "voters")]
    pub voters_before_removal: u32,
    /// Remaining members that have not confirmed the removal.
    #[serde(default)]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The request body of `cluster remove --stolen`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveStolenRequest {
    /// The node's name or ID. The node may already have been removed.
    pub node: String,
    /// Report what would happen, without changing anything.
    #[serde(default)]
    pub preview: bool,
    /// The IDs of the unreachable members that may be removed as well. Null allows all unreachable members to
    /// be removed.
    #[serde(rename = "away", default, skip_serializing_if = "Option::is_none")]
    pub removable_unreachable_ids: Option<Vec<u64>>,
}

/// The response of `cluster remove --stolen`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RemoveStolenResponse {
    /// The stolen node.
    pub node: FormerMember,
    /// Unreachable members that are removed as well. They can join again.
    #[serde(rename = "away")]
    pub unreachable_members: Vec<FormerMember>,
    /// True if the cluster gets a new CA. A stolen witness does not require one.
    #[serde(rename = "new_ca")]
    pub replaces_ca: bool,
    /// The secrets known to the stolen node that an operator must change manually, one phrase each.
    #[serde(rename = "known")]
    pub exposed_secrets: Vec<String>,
    /// Members that stored the new CA but have not responded since. If they do not reconnect, they must join
    /// again.
    #[serde(rename = "silent", default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed_members: Vec<FormerMember>,
    /// Remaining members that have not confirmed the removal or the new CA.
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The empty request body of commands that have no options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EmptyBody {}

/// The response of `cluster rotate`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RotateResponse {
    /// One result per member.
    pub nodes: Vec<NodeRotationResult>,
}

/// The result of renewing one member's certificate.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeRotationResult {
    pub node_id: u64,
    pub node: String,
    /// Expiry of the new certificate (RFC 3339, UTC).
    pub certificate_expires_at: Option<String>,
    /// The reason that the certificate was not renewed.
    pub error: Option<String>,
}

/// The request body of `cluster recover`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoverRequest {
    /// Report what would be lost, without changing anything.
    pub preview: bool,
}

/// The response of `cluster recover`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RecoverResponse {
    /// The cluster's generation after the recovery, or the current generation in a preview.
    #[serde(rename = "generation")]
    pub recovery_generation: u32,
    /// The surviving node.
    pub node: String,
    /// Members that the recovery excludes from the cluster, or would exclude in a preview.
    pub fenced: Vec<FormerMember>,
    /// The active policy revision.
    pub policy_revision: Option<u32>,
}

/// The response of `cluster history`: the committed changes and who requested them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClusterHistory {
    /// True if the history is known to be up to date. Without quorum, it is this node's last known state.
    #[serde(rename = "current")]
    pub is_up_to_date: bool,
    /// Oldest first.
    pub entries: Vec<HistoryEntry>,
    /// Transitions to and from aggressive ageing, oldest first.
    #[serde(rename = "ageing")]
    pub ageing_epochs: Vec<AgeingEpoch>,
}

/// One ageing epoch: the period between two changes of the ageing mode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AgeingEpoch {
    pub epoch: u64,
    /// The start time, by the clock of the proposing node (RFC 3339, UTC).
    #[serde(rename = "at")]
    pub started_at: String,
    /// True if ageing is aggressive during this epoch.
    pub aggressive: bool,
    /// The reason for the change, with the relevant figures.
    pub cause: String,
    /// The node that proposed the change.
    #[serde(rename = "via")]
    pub proposing_node: String,
}

/// One committed change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HistoryEntry {
    /// The Raft log index.
    #[serde(rename = "index")]
    pub raft_log_index: u64,
    /// The time of the request, by the clock of the node that received it (RFC 3339, UTC).
    #[serde(rename = "at")]
    pub requested_at: String,
    /// The requester.
    #[serde(rename = "by")]
    pub requested_by: String,
    /// The node that received the request.
    #[serde(rename = "via")]
    pub receiving_node: String,
    /// A description of the requested change.
    #[serde(rename = "what")]
    pub description: String,
    /// A description of the result.
    pub outcome: String,
}

/// The response of `cluster reissue`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReissueResponse {
    /// The directory that contains the new key and certificate.
    pub directory: String,
    /// Expiry of the new certificate (RFC 3339, UTC).
    pub certificate_expires_at: String,
}

/// Query parameters for `cluster history`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct HistoryQuery {
    /// Return only this many of the newest entries.
    #[serde(rename = "last")]
    pub max_newest_entries: Option<usize>,
}
