//! API types for `explain`, which shows why a flow is forwarded or dropped.

use super::{SessionDetails, UnansweredNode, UplinkDetails};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The flow to explain, as specified by the operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExplainQuery {
    /// The protocol name or number.
    pub protocol: String,
    /// The address that initiates the flow.
    pub source: IpAddr,
    /// The source port. If omitted, a new flow from port 49152 is traced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_port: Option<u16>,
    /// The address to which the first packet is sent.
    pub destination: IpAddr,
    /// The destination port. Omit it if the protocol has no ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<u16>,
    /// The ingress interface, by its `[[port]]` name or its Linux name. The default is the interface on the
    /// route back to the source.
    #[serde(rename = "interface", default, skip_serializing_if = "Option::is_none")]
    pub ingress_interface: Option<String>,
    /// Evaluate the policy and its schedules at this time, given as a duration before now or an RFC 3339 time. A future
    /// time uses the current policy.
    #[serde(rename = "at", default, skip_serializing_if = "Option::is_none")]
    pub policy_active_at: Option<String>,
}

/// Request body of `POST /v1/explain/candidate`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExplainCandidateRequest {
    /// The file name, for diagnostics.
    pub file: String,
    /// Text of the candidate policy.
    pub text: String,
    /// The flow. Its `at` selects only the time of the candidate's schedules.
    pub flow: ExplainQuery,
}

/// What the policy does with a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum FlowVerdict {
    /// The node forwards the flow, or admits it to one of its own services.
    Permit,
    /// The policy or a block drops the flow.
    Deny,
    /// The flow fails for another reason, is not subject to the policy, or has an `uncertain` step.
    Unknown,
}

/// The response of `explain` for a flow.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ExplainResponse {
    /// Each node's verdict on the flow's first packet, starting with the queried node.
    pub nodes: Vec<Explanation>,
    /// The newest few matching sessions, from all nodes.
    pub sessions: Vec<SessionDetails>,
    /// Nodes that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// One node's verdict on a flow.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Explanation {
    pub node: String,
    pub node_id: u16,
    /// `forwarded`, `dropped`, `local` (to or from the node itself) or `direct` (the flow does not pass
    /// through this node).
    pub outcome: String,
    /// The answer that `--expect` compares. Null if the member runs release 0.10.0.
    #[serde(default)]
    pub verdict: Option<FlowVerdict>,
    /// The drop reason as named by `drops`, or `service` if access to the node itself is denied. Null if the
    /// flow is not dropped.
    pub drop_reason: Option<String>,
    /// The matching rule, as `from/to/name`. Null if no rule decides the outcome.
    pub rule: Option<String>,
    /// The policy revision that contains the rule. Null for a candidate policy.
    #[serde(rename = "revision")]
    pub policy_revision: Option<u32>,
    /// The rule's line number in that revision.
    #[serde(rename = "line")]
    pub rule_line_number: Option<u32>,
    /// The uplink of a permitted flow, or of its existing session. Omitted if the flow has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<UplinkDetails>,
    /// The processing steps for the first packet, in order.
    pub steps: Vec<ExplainStep>,
    /// Packets between the two addresses that this node dropped recently.
    pub recent_drops: Vec<RecentDropInfo>,
    /// The latest matching flow, with any source port, that this node forwarded and that timed out without a
    /// reply.
    #[serde(rename = "unanswered")]
    pub last_unanswered_flow: Option<UnansweredFlowInfo>,
}

/// One step in the processing of a packet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ExplainStep {
    /// The type of step: `addresses`, `balance`, `block`, `comes_in`, `translation`, `path`, `route`, `sender`, `services`,
    /// `program`, `neighbour`, `reverse_path`, `zones`, `rule`, `uplink`, `table`, `limit`, `leaves_as`,
    /// `timeout`, `policy`, `assumes` or `uncertain`. The explanation of a single host also uses `zone`.
    #[serde(rename = "about")]
    pub kind: String,
    /// A description of the step's result.
    #[serde(rename = "says")]
    pub description: String,
    /// True if the flow fails at this step.
    pub fails: bool,
}

/// A flow that received no reply.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct UnansweredFlowInfo {
    /// The source address and port.
    pub source: String,
    /// The destination address and port.
    pub destination: String,
    /// Number of packets forwarded.
    pub packets: u64,
    /// Seconds since the flow's session ended.
    #[serde(rename = "ago_s")]
    pub session_ended_ago_s: u64,
}

/// Recently dropped packets of one flow.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct RecentDropInfo {
    /// The drop reason, as named by `drops`.
    pub reason: String,
    /// A one-sentence explanation of the reason.
    pub description: String,
    /// The rule that denied the packets, as `from/to/name`.
    pub rule: Option<String>,
    /// The protocol name or number.
    pub protocol: String,
    /// The source address and port.
    pub source: String,
    /// The destination address and port.
    pub destination: String,
    /// The ingress interface of the latest packet.
    #[serde(rename = "port")]
    pub ingress_interface: Option<String>,
    pub packets: u64,
    /// Seconds since the latest packet.
    #[serde(rename = "ago_s")]
    pub last_drop_age_s: u64,
}

/// The host address to explain.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HostQuery {
    /// The host's IPv4 or IPv6 address.
    pub address: IpAddr,
}

/// The response of `explain` for a single address.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExplainHostResponse {
    pub address: IpAddr,
    /// Each node's information about the address, starting with the queried node.
    pub nodes: Vec<HostExplanation>,
    /// Number of sessions from the address, on all nodes.
    #[serde(rename = "sessions_from")]
    pub sessions_from_host: u64,
    /// Number of sessions to the address.
    #[serde(rename = "sessions_to")]
    pub sessions_to_host: u64,
    /// The newest few sessions from or to the address.
    #[serde(rename = "sessions")]
    pub newest_sessions: Vec<SessionDetails>,
    /// Nodes that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// One node's information about an address.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct HostExplanation {
    pub node: String,
    pub node_id: u16,
    /// The lookup steps for the address: `route`, `zone`, `neighbour` and, if the address is blocked,
    /// `block`.
    pub steps: Vec<ExplainStep>,
    /// Packets from or to the address that this node dropped recently, newest first.
    pub recent_drops: Vec<RecentDropInfo>,
    /// Forwarded flows from or to the address that timed out without a reply, newest first.
    #[serde(rename = "unanswered")]
    pub unanswered_flows: Vec<UnansweredFlowInfo>,
}
