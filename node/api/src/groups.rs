//! Redundancy groups.

use crate::words::GroupRole;
use serde::{Deserialize, Serialize};

/// `group list`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GroupList {
    /// The policy's groups.
    pub groups: Vec<GroupShow>,
}

/// One group.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GroupShow {
    /// Its number.
    pub id: u8,
    /// Its virtual addresses.
    pub addresses: Vec<GroupAddress>,
    /// Name of the node that answers for them; `null`: none does.
    pub holder: Option<String>,
    /// Grows with each change of holder.
    pub claim: u32,
    /// Why the holder has it.
    pub cause: Option<String>,
    /// An operator put it there: no priority moves it.
    pub manual: bool,
    /// Another node may answer as well: it is not heard, and there is no witness.
    pub doubt: bool,
    /// What each node is to it.
    pub nodes: Vec<GroupNode>,
}

/// A virtual address.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GroupAddress {
    /// The port behind which hosts use it.
    pub port: String,
    /// The address.
    pub address: String,
}

/// A node, to a group.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GroupNode {
    /// Its name.
    pub node: String,
    /// The highest is preferred; 0: never holds it.
    pub priority: u8,
    /// `holder`, `standby`, `unfit` (it cannot or must not hold the group) or `unheard`.
    pub role: GroupRole,
    /// Whether it has all sessions.
    pub in_sync: bool,
    /// What it lacks, in words.
    pub problems: Vec<String>,
    /// The same as facts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lacks: Vec<super::Lack>,
}

/// `cluster switchover`, `cluster failover`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct MoveRequest {
    /// Which group; without one all that are elsewhere.
    pub group: Option<u8>,
    /// Name or number of the node that gets them.
    pub to: Option<String>,
    /// Without waiting for anything, and against every objection.
    pub forced: bool,
}

/// What was moved.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct Moves {
    /// One for each group.
    pub moves: Vec<GroupMove>,
}

/// One group's move.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GroupMove {
    /// Which group.
    pub group: u8,
    /// Name of the node that had it, if one did.
    pub from: Option<String>,
    /// Name of the node that has it.
    pub to: String,
    /// From the request until the new holder answered.
    pub took_ms: u64,
}

/// `group reset`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default)]
pub struct ResetRequest {
    /// Which group.
    pub group: u8,
}

/// `node drain`, `node undrain`.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default)]
pub struct DrainRequest {
    /// Out, or in again.
    pub drained: bool,
}

/// What became of it.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct DrainReply {
    /// This node.
    pub node: String,
    /// Whether it is out now.
    pub drained: bool,
    /// Groups that it still holds, because no other node could serve them as well.
    pub still_held: Vec<u8>,
    /// Why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// What one member asks another one to do with a group.
#[derive(Serialize, Deserialize, Clone, Copy, Debug)]
#[serde(rename_all = "snake_case")]
pub enum GroupWish {
    /// To its holder: give it to that node.
    Give {
        /// Which group.
        group: u8,
        /// Number of the node.
        to: u16,
    },
    /// To any node: take it.
    Take {
        /// Which group.
        group: u8,
    },
    /// To its holder: priorities count again.
    Reset {
        /// Which group.
        group: u8,
    },
}

/// Describes the machine-readable cause of a redundancy group's role change in a few words.
/// An unknown cause is returned unchanged.
pub fn cause_text(cause: &str) -> &str {
    match cause {
        "vacant" => "first to be ready",
        "holder_down" => "active node unreachable",
        "monitors" => "monitor failed",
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
        assert_eq!(cause_text("holder_down"), "active node unreachable");
        assert_eq!(cause_text("drained"), "drained or stopped");
    }

    #[test]
    fn unknown_cause_is_unchanged() {
        assert_eq!(cause_text("from_a_later_release"), "from_a_later_release");
    }
}
