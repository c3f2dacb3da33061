//! API types for redundancy groups.

use crate::UnansweredNode;
use crate::string_enums::GroupRole;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `group list`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GroupList {
    /// All redundancy groups in the policy.
    pub groups: Vec<GroupDetails>,
}

/// The status of one redundancy group.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GroupDetails {
    pub id: u8,
    /// The group's virtual addresses.
    pub addresses: Vec<GroupAddress>,
    /// The name of the active node. Null if no node is active.
    #[serde(rename = "holder")]
    pub active_node: Option<String>,
    /// A counter that increases each time the active node changes.
    #[serde(rename = "claim")]
    pub active_node_generation: u32,
    /// The reason for the last change of the active node. Tables show the wording in parentheses.
    ///
    /// - `vacant` (first to be ready): The group had no active node, for example at startup.
    /// - `holder_down` (active node unreachable): Heartbeats from the active node stopped.
    /// - `monitors` (monitor failed or route lost): Only the old node failed a monitor or lacked a route.
    /// - `priority` (higher priority): A node with a higher priority preempted the active node.
    /// - `operator` (manual switchover): An operator ran `cluster switchover`.
    /// - `forced` (forced failover): An operator ran `cluster failover`.
    /// - `drained` (drained or stopped): The active node was drained, or its daemon shut down cleanly.
    /// - `unable` (node could not stay active): The node could no longer serve any virtual address.
    /// - `returned` (handover failed, group taken back): The target of a handover did not become active.
    /// - `reset` (manual override cleared): An operator ran `group reset`, so priorities apply again.
    /// - `paused` (daemon stalled): The daemon on the active node stalled.
    /// - `unheard` (too few members reachable): The active node stepped down for lack of heartbeats.
    /// - `resumed` (resumed after a stall or partition): The same node became active again.
    #[serde(rename = "cause")]
    pub takeover_cause: Option<String>,
    /// True if an operator moved the group, in which case priorities do not move it.
    #[serde(rename = "manual")]
    pub has_manual_override: bool,
    /// True if split brain is possible. Either half of the nodes are unreachable and no witness can break the
    /// tie, or this node is active for a group without quorum.
    #[serde(rename = "doubt")]
    pub split_brain_possible: bool,
    /// The ports whose hosts are spread over the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub balance: Vec<String>,
    /// The virtual MAC addresses, by port.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub virtual_mac: std::collections::BTreeMap<String, String>,
    /// Each node's role in the group.
    pub nodes: Vec<GroupNode>,
}

/// A virtual address.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GroupAddress {
    /// The interface on which hosts use the address.
    #[serde(rename = "port")]
    pub interface: String,
    pub address: String,
}

/// A node's status within a redundancy group.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GroupNode {
    pub node: String,
    /// The node with the highest priority is preferred. A node with priority 0 never becomes active.
    pub priority: u8,
    /// `holder` (active), `standby`, `unfit` or `unheard` (down or partitioned). An `unfit` node cannot
    /// become active, because it is drained, has priority 0 or can serve none of the virtual addresses.
    pub role: GroupRole,
    /// True if the node has all sessions that it needs for a takeover.
    pub in_sync: bool,
    /// The reasons why the node is not ready to serve the group, as text.
    pub problems: Vec<String>,
    /// The entries of `problems` in structured form, each with a stable `code`.
    #[serde(rename = "lacks", default, skip_serializing_if = "Vec::is_empty")]
    pub readiness_issues: Vec<super::ReadinessIssue>,
    /// True for a standby that carries a share of the hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sharing: bool,
    /// The reason why a standby of a group with `balance` carries no hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_sharing_reason: Option<String>,
    /// The node's place in the election. It is known only within the daemon.
    #[serde(skip)]
    pub election_place: Option<tidegate_sync::groups::ElectionPlace>,
}

/// The request body of `cluster switchover` and `cluster failover`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct MoveRequest {
    /// The group to move. If omitted, all groups that are not already on the target node are moved.
    pub group: Option<u8>,
    /// The name or ID of the target node. Required for a switchover. A forced failover defaults to the
    /// queried node.
    #[serde(rename = "to")]
    pub target_node: Option<String>,
    /// Take over immediately, without a handover or readiness checks. The request is still refused if the
    /// target node cannot or must not be active for the group.
    pub forced: bool,
    /// Succeed without a change if the target node is already active for all selected groups.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_needed: bool,
}

/// The response of `cluster switchover` and `cluster failover`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct MoveResponse {
    /// One entry per moved group.
    pub moves: Vec<GroupMove>,
    /// False if `if_needed` was set and no group had to move.
    pub changed: bool,
    /// Nodes whose heartbeats have not confirmed the move.
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// The result of moving one redundancy group.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GroupMove {
    pub group: u8,
    /// The name of the previously active node, if there was one.
    #[serde(rename = "from")]
    pub from_node: Option<String>,
    /// The name of the new active node.
    #[serde(rename = "to")]
    pub to_node: String,
    /// The time from the request until the new node became active.
    pub took_ms: u64,
}

/// The request body of `group reset`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, JsonSchema)]
pub struct ResetRequest {
    /// The ID of the redundancy group whose manual override is cleared.
    pub group: u8,
}

/// The request body of `node drain` and `node undrain`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, JsonSchema)]
pub struct DrainRequest {
    /// True to drain the node, false to return it to service.
    pub drained: bool,
    /// If true and no other node is reachable, the node withdraws its routes and fails `/readyz` until one returns.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub withdraw_if_alone: bool,
}

/// The response of `node drain` and `node undrain`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct DrainReply {
    /// This node's name.
    pub node: String,
    /// True if the node is now drained.
    pub drained: bool,
    /// Groups for which the node is still active, because no other node could serve them equally well, or
    /// because the handover did not finish in time.
    #[serde(rename = "still_held")]
    pub still_active_groups: Vec<u8>,
    /// The reason why the node still signals to routers that it is ready. Omitted if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub still_announcing: Option<String>,
    /// The reasons that the groups in `still_held` did not move.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// Nodes whose heartbeats have not confirmed the change. Omitted when empty, like `problems`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
    /// The reason why the change is not on the node's disk, so that a restart could undo it. Omitted if it was saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save_error: Option<String>,
}

/// A command from one member to another about a redundancy group.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
#[serde(rename_all = "snake_case")]
pub enum GroupRequest {
    /// Asks the active node to hand the group over to another node.
    #[serde(rename = "give")]
    HandOver {
        group: u8,
        /// The ID of the target node.
        #[serde(rename = "to")]
        target_node_id: u16,
    },
    /// Asks the receiving node to take over the group.
    #[serde(rename = "take")]
    TakeOver { group: u8 },
    /// Asks the active node to clear the manual override, so that priorities apply again.
    Reset { group: u8 },
}

/// Describes the machine-readable cause of a redundancy group's role change in a few words.
/// An unknown cause is returned unchanged.
pub fn describe_cause(cause: &str) -> &str {
    match cause {
        "vacant" => "first to be ready",
        "holder_down" => "active node unreachable",
        "monitors" => "monitor failed or route lost",
        "priority" => "higher priority",
        "operator" => "manual switchover",
        "forced" => "forced failover",
        // A daemon that is shutting down hands over its groups in the same way as a drained node.
        "drained" => "drained or stopped",
        "unable" => "node could not stay active",
        "returned" => "handover failed, group taken back",
        "reset" => "manual override cleared",
        "paused" => "daemon stalled",
        "unheard" => "too few members reachable",
        "resumed" => "resumed after a stall or partition",
        unknown => unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_causes_are_described() {
        assert_eq!(describe_cause("holder_down"), "active node unreachable");
        assert_eq!(describe_cause("drained"), "drained or stopped");
    }

    #[test]
    fn unknown_cause_is_unchanged() {
        assert_eq!(describe_cause("from_a_later_release"), "from_a_later_release");
    }
}
