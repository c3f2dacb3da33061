//! API types for drills: failover tests that inject a fault, then measure and check the result.

use crate::string_enums::MemberRole;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `drill list`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillList {
    pub drills: Vec<DrillInfo>,
}

/// The description of an available drill.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillInfo {
    /// The name to pass to `drill run`.
    pub name: String,
    /// A one-sentence description of the drill's effect on the cluster.
    #[serde(rename = "does")]
    pub description: String,
    /// The expected result.
    #[serde(rename = "expects")]
    pub expected_result: String,
    /// The faults that `drill.allow` must list on each affected node.
    #[serde(rename = "needs")]
    pub required_faults: Vec<String>,
    /// The reason that the drill cannot run now. Null if it can.
    #[serde(rename = "problem")]
    pub unavailable_reason: Option<String>,
}

/// The request body of `POST /v1/drills/plan` and `POST /v1/drills/run`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillRequest {
    /// The name of the drill, as listed by `GET /v1/drills`.
    pub name: String,
    /// The node to inject the fault into. If omitted, the drill chooses one, such as the active node.
    #[serde(rename = "node", default)]
    pub target_node: Option<String>,
    /// The URL at which `tidegate probe client` serves its results, such as `http://192.0.2.1:9478`.
    #[serde(rename = "probe", default)]
    pub probe_results_url: Option<String>,
    /// The original requester, set when a member forwards the request.
    #[serde(rename = "by", default)]
    pub requested_by: Option<String>,
}

/// A description of a drill that is about to run.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillPlan {
    /// The name of the drill.
    pub name: String,
    /// The planned actions, with node names.
    #[serde(rename = "does")]
    pub description: String,
    /// The expected result, with thresholds.
    #[serde(rename = "expects")]
    pub expected_result: String,
    /// The nodes that faults will be injected into.
    #[serde(rename = "hurts")]
    pub target_nodes: Vec<String>,
    /// The member that coordinates the drill and stores its report.
    #[serde(rename = "conductor")]
    pub coordinator: String,
    /// The maximum duration of the drill, in seconds.
    #[serde(rename = "lasts_s_max")]
    pub duration_s_max: u64,
    /// A side effect on real traffic that the operator should know before confirming.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The status or result of a drill.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum DrillVerdict {
    #[default]
    Running,
    /// All checks passed.
    Passed,
    /// At least one check failed.
    Failed,
    /// The machine was too slow for a reliable result, or a measurement is missing.
    Inconclusive,
    /// The drill was stopped before it finished.
    Stopped,
}

/// The record of one drill, returned by `drill report`. Tables, HTML pages and JUnit files are rendered from
/// it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillReport {
    /// The ID to pass to `drill report`.
    pub id: String,
    /// The name of the drill.
    pub name: String,
    pub verdict: DrillVerdict,
    /// A one-sentence summary of the result.
    pub summary: String,
    /// The cluster's name.
    pub cluster: String,
    /// The member that coordinated the drill.
    #[serde(rename = "conductor")]
    pub coordinator: String,
    /// The requester.
    #[serde(rename = "by")]
    pub requested_by: String,
    /// The start time (RFC 3339, UTC).
    pub started_at: String,
    /// The duration, or the elapsed time if the drill is still running.
    pub took_ms: u64,
    /// The planned actions.
    #[serde(rename = "does")]
    pub description: String,
    /// The expected result.
    #[serde(rename = "expects")]
    pub expected_result: String,
    /// The nodes that faults were injected into.
    #[serde(rename = "hurts")]
    pub target_nodes: Vec<String>,
    /// All members at the start of the drill.
    pub nodes: Vec<DrillNode>,
    /// The drill's events, in chronological order.
    pub timeline: Vec<DrillStep>,
    /// The distribution of the longest traffic gap per probe flow. Null if no probe was used.
    #[serde(rename = "gaps_ms")]
    pub traffic_gaps_ms: Option<GapDistribution>,
    /// Up to 100 probe flows, with the longest gaps first.
    pub flows: Vec<DrillFlow>,
    /// Counts of the sessions that survived and that were lost.
    pub sessions: DrillSessions,
    /// The individual checks and their results.
    pub checks: Vec<DrillCheck>,
    /// The effect of aggressive ageing. Present only for flood drills.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ageing: Option<DrillAgeing>,
}

/// The effect of aggressive ageing in a flood drill, measured before the drill removed any session.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillAgeing {
    /// The number of the aggressive epoch.
    pub epoch: u64,
    /// Sessions that aggressive ageing ended before their normal timeout, on all nodes together. Null in a stored
    /// report that lacks this count.
    #[serde(rename = "aged_out")]
    pub sessions_aged_out_early: Option<u64>,
    /// The time from the start of the flood until the flooded table was below the low watermark.
    #[serde(rename = "took_ms")]
    pub time_to_low_watermark_ms: u64,
}

/// A member at the start of a drill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillNode {
    pub node: String,
    /// `node` or `witness`.
    pub role: MemberRole,
    /// The Tidegate release that the member runs.
    pub version: Option<String>,
}

/// One event in a drill's timeline.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillStep {
    /// Time since the first fault, in milliseconds. Negative for earlier events.
    #[serde(rename = "at_ms")]
    pub since_first_fault_ms: i64,
    /// The event type: `ready`, `inject`, `detect`, `decide`, `first_packet`, `restore`, `whole` (the cluster
    /// has recovered) or `note`.
    #[serde(rename = "what")]
    pub kind: String,
    /// The node on which the event occurred.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// A short description.
    pub text: String,
}

/// The distribution of the longest traffic gap per flow, in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct GapDistribution {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    pub max: f64,
}

/// Measurements for one probe flow during a drill.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillFlow {
    /// The probe's name for the flow: its protocol and both endpoints.
    pub flow: String,
    /// The flow's longest traffic gap.
    #[serde(rename = "gap_max_ms")]
    pub longest_traffic_gap_ms: f64,
    /// Datagrams that were not echoed back.
    #[serde(rename = "lost")]
    pub lost_datagrams: u64,
    /// Number of times that the connection was broken.
    pub resets: u64,
    /// Received bytes that differed from those sent.
    pub corrupted_bytes: u64,
}

/// A comparison of the sessions before and after a drill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillSessions {
    /// Number of sessions sampled before the drill.
    #[serde(rename = "before")]
    pub sampled_before_drill: u64,
    /// Number of sampled sessions that still exist.
    #[serde(rename = "kept")]
    pub survived: u64,
    /// The sampled sessions that no longer exist, grouped by the reason that they ended.
    pub lost: Vec<LostSessions>,
}

/// The number of sessions that ended for one reason.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct LostSessions {
    /// The reason as it appears in session logs, or `unknown` if none was reported.
    pub cause: String,
    pub sessions: u64,
}

/// The result of one check in a drill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillCheck {
    /// A short, stable name for the check.
    pub name: String,
    /// `passed`, `failed` or `inconclusive`.
    pub verdict: DrillVerdict,
    /// The expected value.
    pub expected: String,
    /// The observed value.
    pub found: String,
}

impl DrillCheck {
    /// Returns the name to print for people. `name` identifies the check for scripts and must not change.
    pub fn display_name(&self) -> &str {
        match self.name.as_str() {
            "steps" => "drill steps",
            "cluster whole" => "cluster recovery",
            "copies of sessions" => "session replicas",
            "bytes" => "data integrity",
            "gaps" => "longest traffic gap",
            "datagrams" => "UDP packet loss",
            name => name,
        }
    }
}

/// The response of `drill report` without an ID: the stored reports.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillReports {
    /// Newest first.
    pub reports: Vec<DrillReport>,
    /// Members that did not respond, and whose reports are therefore missing.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// The state that a member reports to the coordinator of a drill.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct DrillNodeState {
    /// The node's `status` output, without the parts that require querying other members.
    pub status: super::Status,
    /// The faults that the node allows, and the fault that is currently active.
    pub faults: super::FaultStatus,
    /// The redundancy groups for which this node is active.
    #[serde(rename = "holds")]
    pub active_groups: Vec<u8>,
    /// True if this node is a standby of a group with `balance`, so that it may carry hosts during the drill.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_share: bool,
    /// The groups in `active_groups` that an operator moved to this node.
    #[serde(rename = "held_by_hand")]
    pub manually_moved_groups: Vec<u8>,
    /// Packets that found the session table full, since the daemon started.
    #[serde(rename = "table_full")]
    pub table_full_packets: u64,
    /// Index of the last applied Raft log entry.
    #[serde(rename = "applied")]
    pub applied_index: u64,
    /// SHA-256 of the cluster state at index `applied_index`, in hexadecimal.
    #[serde(rename = "state_sha256")]
    pub cluster_state_sha256: String,
    /// The occupancy at which aggressive ageing starts, in percent.
    #[serde(rename = "high_watermark")]
    pub high_watermark_percent: u32,
    /// Sessions that aggressive ageing has ended since the daemon started.
    #[serde(rename = "aged_out")]
    pub sessions_aged_out_early: Option<u64>,
}

/// The request body of `POST /v1/drills/end`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct EndDrillRequest {
    /// The ID of the drill's report.
    pub id: String,
    /// The member that coordinates the drill.
    #[serde(rename = "conductor")]
    pub coordinator: String,
}

/// Query parameters for `GET /v1/drills/report`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DrillReportQuery {
    /// The ID of one report. If omitted, the newest reports of all members are returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The member that stores the report. If omitted, all members are queried.
    #[serde(rename = "conductor", default, skip_serializing_if = "Option::is_none")]
    pub coordinator: Option<String>,
}
