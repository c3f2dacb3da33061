//! API types for `cluster impact`, which predicts the effect of losing a member.

use super::UnansweredNode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Selects the member whose loss is evaluated.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImpactQuery {
    /// The member's name or number. If omitted, each member is evaluated in turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// Response of `cluster impact`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Impact {
    /// One entry for each selected member.
    pub members: Vec<MemberImpact>,
    /// Nodes that did not respond, so their sessions are unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The predicted effect if one member failed now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct MemberImpact {
    pub node: String,
    pub node_id: u64,
    /// Reasons why traffic would be affected. Empty if traffic would continue.
    pub problems: Vec<String>,
    /// True if the remaining members would have the quorum needed for policy changes.
    #[serde(rename = "can_change")]
    pub keeps_quorum: bool,
    /// Virtual addresses that would fail over.
    #[serde(rename = "moves")]
    pub address_moves: Vec<AddressMove>,
    /// The member's sessions; null for a witness, or if they are unknown.
    pub sessions: Option<SessionsAtRisk>,
}

/// The predicted failover of one redundancy group's virtual addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AddressMove {
    /// Redundancy group ID.
    pub group: u8,
    pub addresses: Vec<String>,
    /// The node that would become active; null if no node could take over.
    #[serde(rename = "to")]
    pub to_node: Option<String>,
}

/// Counts of the sessions that a node owns, by whether they would survive its loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SessionsAtRisk {
    /// Sessions that are replicated and would survive.
    #[serde(rename = "go_on")]
    pub replicated: u64,
    /// Sessions that the policy excludes from replication. They would be lost.
    #[serde(rename = "kept_by_policy")]
    pub excluded_by_policy: u64,
    /// Sessions that are too young to be replicated (`min_age_s` in the policy). They would be lost.
    #[serde(rename = "too_young")]
    pub too_young_to_replicate: u64,
}

/// Reports whether the cluster is redundant, that is, survives the loss of any one member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct RedundancyStatus {
    /// True if traffic would continue whichever member failed.
    #[serde(rename = "ok")]
    pub is_redundant: bool,
    /// Reasons why the cluster is not redundant.
    pub problems: Vec<String>,
}
