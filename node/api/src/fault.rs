//! API types for the faults that a node injects into itself during a drill.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A fault to inject.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum NodeFault {
    /// The daemon exits abruptly, as if killed with `kill -9`. Its supervisor restarts it.
    Exit,
    /// The daemon stalls.
    Freeze,
    /// A partition that blocks heartbeats, Raft messages and session records between this node and its peers.
    #[serde(rename = "cut")]
    Partition {
        /// The names of the affected peers. An empty list means all peers.
        #[serde(default)]
        peers: Vec<String>,
        /// The direction to block.
        #[serde(rename = "way", default)]
        direction: PartitionDirection,
    },
    /// Random packet loss between this node and its peers, in both directions.
    Loss {
        /// The names of the affected peers. An empty list means all peers.
        #[serde(default)]
        peers: Vec<String>,
        /// The percentage of packets to drop.
        percent: u8,
    },
    /// A delay on the packets that this node sends to its peers.
    Delay {
        /// The names of the affected peers. An empty list means all peers.
        #[serde(default)]
        peers: Vec<String>,
        /// The added delay, in milliseconds.
        delay_ms: u32,
    },
    /// This node gives up the Raft leadership.
    #[serde(rename = "step-down")]
    ResignRaftLeadership,
    /// Dummy sessions fill the session table. They are removed when the fault ends.
    #[serde(rename = "fill")]
    FillTable {
        /// The target occupancy, in percent.
        percent: u8,
    },
}

impl NodeFault {
    /// Returns the fault's name as used in `drill.allow`.
    pub fn name(&self) -> &'static str {
        match self {
            NodeFault::Exit => "exit",
            NodeFault::Freeze => "freeze",
            NodeFault::Partition { .. } => "cut",
            NodeFault::Loss { .. } => "loss",
            NodeFault::Delay { .. } => "delay",
            NodeFault::ResignRaftLeadership => "step-down",
            NodeFault::FillTable { .. } => "fill",
        }
    }
}

/// The direction in which a partition blocks packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PartitionDirection {
    /// Packets in both directions.
    #[default]
    Both,
    /// Packets from peers to this node.
    In,
    /// Packets from this node to peers.
    Out,
}

/// The request body of `POST /v1/faults`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct FaultRequest {
    /// The fault to inject, such as `{"kind": "freeze"}`. The node's `drill.allow` must list it.
    pub fault: NodeFault,
    /// The duration in milliseconds, after which the node ends the fault automatically. Ignored for `exit`
    /// and `step-down`.
    #[serde(rename = "lasts_ms", default)]
    pub duration_ms: u64,
    /// The drill that the fault belongs to.
    #[serde(default)]
    pub drill: Option<String>,
    /// The original requester, set when a member forwards the request.
    #[serde(rename = "by", default)]
    pub requested_by: Option<String>,
}

/// The response of `GET /v1/faults` and `POST /v1/faults`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FaultStatus {
    pub node: String,
    /// The faults that this node allows (`drill.allow`).
    #[serde(rename = "allowed")]
    pub allowed_faults: Vec<String>,
    /// The active fault, if any.
    #[serde(rename = "now")]
    pub active: Option<ActiveFault>,
}

/// A fault that is currently injected.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ActiveFault {
    pub fault: NodeFault,
    /// The time until the fault ends automatically.
    pub remaining_ms: u64,
}

/// Describes a fault for operators, given its name in `drill.allow`.
pub fn fault_description(name: &str) -> &'static str {
    match name {
        "exit" => "daemon crash",
        "freeze" => "daemon pause",
        "cut" => "blocked cluster traffic",
        "loss" => "packet loss between members",
        "delay" => "delayed cluster traffic",
        "step-down" => "change of Raft leader",
        "fill" => "session table flood",
        _ => "unknown fault",
    }
}
