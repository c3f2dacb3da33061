//! Session and flow events, for `session watch` and the session log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One line of `GET /v1/sessions/watch` and of `session watch -o json`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WatchLine {
    /// The first line. Every event from now on is reported.
    Watching {
        /// The queried node.
        #[serde(rename = "node")]
        queried_node: String,
        /// All nodes whose sessions are reported.
        #[serde(rename = "nodes")]
        watched_nodes: Vec<String>,
        /// Workers that did not respond. Their sessions are not reported.
        unanswered_workers: Vec<u16>,
        /// Nodes that did not respond. They are retried.
        unanswered_nodes: Vec<super::UnansweredNode>,
    },
    /// A node stopped responding and is retried. Its events are missed in the meantime.
    #[serde(rename = "lost")]
    NodeLost(super::UnansweredNode),
    /// A node that was lost, or did not respond initially, is reachable again.
    #[serde(rename = "found")]
    NodeReconnected { node: String },
    /// A session was created.
    Created(Box<FlowRecord>),
    /// A session changed state.
    Changed(Box<FlowRecord>),
    /// A session ended.
    Ended(Box<FlowRecord>),
    /// A node started or stopped aggressive ageing.
    Ageing(Box<super::AgeingTransition>),
    /// Events are missing at this point in the stream, because they occurred faster than they were read. For
    /// events that a worker skipped, `count` also includes those that do not match the filters.
    #[serde(rename = "left_out")]
    EventsOmitted { count: u64 },
}

/// The participants of a cluster-wide stream, as reported in its `watching` line.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct WatchParticipants {
    /// The queried node.
    #[serde(rename = "node")]
    pub queried_node: String,
    /// All nodes that contribute to the stream.
    #[serde(rename = "nodes")]
    pub watched_nodes: Vec<String>,
    /// Workers of the queried node that did not respond and do not contribute.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not respond. They are retried.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// One event of a session or a denied flow. Addresses and ports are those of the original direction.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FlowRecord {
    /// Time of the event (RFC 3339, UTC).
    pub time: String,
    /// The node that recorded the event.
    pub node: String,
    /// Session ID; null for a denied flow.
    #[serde(rename = "id", default, skip_serializing_if = "Option::is_none")]
    pub session_id: Option<String>,
    /// Protocol name or number.
    pub protocol: String,
    pub protocol_number: u8,
    /// Session state. For an ended session, this is its last state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The previous state, if the state changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_state: Option<String>,
    /// The reason why the session ended: `aged`, `closed`, `reset`, `cleared`, `denied`, `path_changed`, `superseded`
    /// (replaced by another session with the same tuple), ...
    #[serde(rename = "reason", default, skip_serializing_if = "Option::is_none")]
    pub end_reason: Option<String>,
    /// True if the session has ended early to make room for another (`aging.displace_idle`). Otherwise omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub displaced: Option<bool>,
    /// The seconds for which a displaced session had been idle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_s: Option<f64>,
    pub source: String,
    /// Source port, or the identifier of an ICMP query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_port: Option<u16>,
    /// The MAC address that sent the first packet. Only a new session or a denied flow has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_mac: Option<String>,
    pub destination: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<u16>,
    /// Source address after source NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_source: Option<String>,
    /// Source port or ICMP identifier after source NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_source_port: Option<u16>,
    /// Destination address after destination NAT, which is the real address of the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_destination: Option<String>,
    /// Destination port after destination NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat_destination_port: Option<u16>,
    /// Ingress zone.
    pub from_zone: String,
    /// Egress zone.
    pub to_zone: String,
    /// Name of the ingress `[[port]]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_port: Option<String>,
    /// Name of the egress `[[port]]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_port: Option<String>,
    /// The matched rule, as `from/to/name`, or `default`.
    #[serde(rename = "policy")]
    pub policy_rule: String,
    /// The matched application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// True for a data connection that an ALG has admitted. Otherwise omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opened_by_alg: Option<bool>,
    /// The policy revision that the rule and timeout come from.
    #[serde(rename = "revision", default, skip_serializing_if = "Option::is_none")]
    pub policy_revision: Option<u32>,
    /// Time of the session's first packet (RFC 3339, UTC).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_at: Option<String>,
    /// Seconds since `started_at`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_s: Option<f64>,
    /// Packets in the original direction. For a denied flow, this counts the denied packet.
    pub packets: u64,
    /// IP bytes in the original direction.
    pub bytes: u64,
    /// Packets in the reply direction.
    pub reply_packets: u64,
    /// IP bytes in the reply direction.
    pub reply_bytes: u64,
}
