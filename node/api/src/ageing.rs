//! API types for session table occupancy and cluster-wide aggressive ageing.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `cluster occupancy`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClusterOccupancy {
    /// One entry for each live firewall node. A standalone node lists only itself.
    pub nodes: Vec<NodeOccupancy>,
    /// Totals for the cluster.
    pub cluster: TotalOccupancy,
    /// The occupancy at which aggressive ageing starts, in percent. 100 disables aggressive ageing.
    #[serde(rename = "high_watermark")]
    pub high_watermark_percent: u32,
    /// The occupancy at which aggressive ageing stops, in percent.
    #[serde(rename = "low_watermark")]
    pub low_watermark_percent: u32,
    /// The current ageing mode.
    pub ageing: AgeingStatus,
    /// Cluster occupancy over the last five minutes, in percent, oldest first. Each value is the peak of one
    /// `history_step_s` interval.
    pub history_percent: Vec<f64>,
    /// The interval that each value in `history_percent` covers, in seconds.
    pub history_step_s: u32,
    /// Firewall nodes whose occupancy is unknown. The sessions that they own are not counted.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// The occupancy of one node's session table.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeOccupancy {
    pub node: String,
    pub node_id: u16,
    /// Sessions that the node owns.
    #[serde(rename = "owned")]
    pub owned_sessions: u64,
    /// Session slots in use, including replicas of other nodes' sessions.
    #[serde(rename = "used")]
    pub used_slots: u64,
    /// Total number of session slots.
    pub capacity: u64,
    pub occupancy_percent: f64,
    /// Change in `used` per second, over the last ten seconds. Null if not known yet.
    #[serde(rename = "growth_per_s")]
    pub session_growth_per_s: Option<f64>,
}

/// The session table occupancy of the cluster.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TotalOccupancy {
    /// Number of distinct sessions in the cluster.
    pub sessions: u64,
    /// The capacity of the smallest table, because every node stores every session.
    pub capacity: u64,
    pub occupancy_percent: f64,
    /// Change in `sessions` per second, over the last ten seconds. Null if not known yet.
    #[serde(rename = "growth_per_s")]
    pub session_growth_per_s: Option<f64>,
}

/// The current ageing mode and the reason for it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AgeingStatus {
    /// Incremented each time aggressive ageing starts or stops. 0 if it has never started.
    pub epoch: u64,
    /// True while aggressive ageing is on.
    pub aggressive: bool,
    /// The source of the decision on the ageing mode. This is normally `cluster`. Without quorum, this node
    /// decides by itself, based on the session tables of the reachable nodes (`heard_tables`) or on its own
    /// table (`own_table`).
    pub decided_by: String,
    /// The reason for the current mode. Null if aggressive ageing has never started.
    pub cause: Option<String>,
    /// The time of the last mode change (RFC 3339, UTC). Null if the mode has not changed since startup.
    pub since: Option<String>,
    /// Idle established sessions that new flows have displaced on this node since startup
    /// (`aging.displace_idle`).
    pub idle_sessions_displaced: u64,
}

/// A node's transition to or from aggressive ageing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AgeingTransition {
    /// The time of the transition (RFC 3339, UTC).
    pub time: String,
    pub node: String,
    /// The new ageing mode.
    #[serde(flatten)]
    pub ageing: AgeingStatus,
    /// Sessions ended early since the previous transition. Zero when aggressive ageing starts.
    pub reaped: ReapedCounts,
}

/// Counts of sessions that ended before their normal timeout, by cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ReapedCounts {
    /// Sessions ended by `aging.early_ageout`.
    #[serde(rename = "early_ageout")]
    pub by_early_ageout: u64,
    /// Sessions ended by one of the more specific idle limits in `aging.early`.
    #[serde(rename = "early")]
    pub by_early_idle_limit: u64,
    /// Unfinished TCP handshakes that new flows displaced, in a full table or at `limits.half_open_percent`.
    #[serde(rename = "half_open")]
    pub by_half_open_limit: u64,
    /// Idle established sessions that new flows displaced (`aging.displace_idle`).
    #[serde(rename = "displace_idle")]
    pub by_displace_idle: u64,
}
