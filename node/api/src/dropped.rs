//! API types for `drops --follow`, which streams dropped flows from all nodes.

use super::UnansweredNode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One line of `GET /v1/drops/watch` and of `drops --follow -o json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum DropLine {
    /// The first line, which signals that drops are now being reported.
    Watching(super::WatchParticipants),
    /// A node stopped responding. The request to that node is retried.
    #[serde(rename = "lost")]
    NodeLost(UnansweredNode),
    /// A lost node is responding again.
    #[serde(rename = "found")]
    NodeReconnected { node: String },
    /// Some drops were omitted from the stream.
    #[serde(rename = "left_out")]
    Omitted {
        /// Number of omitted packets, or of omitted lines from another node.
        count: u64,
    },
    /// Packets of a flow were dropped. The first drop is reported immediately, and further drops once per
    /// second.
    Dropped(Box<DroppedFlow>),
    /// Packets were dropped before a worker saw them, so their flows are unknown. Reported only when no
    /// filter is set.
    #[serde(rename = "counted")]
    DroppedBeforeWorker {
        /// The time at which the drops were noticed (RFC 3339, UTC).
        time: String,
        node: String,
        /// The drop reason, as named by `drops`.
        reason: String,
        packets: u64,
    },
}

/// Packets of one flow that were dropped for the same reason. Addresses and ports are as received, before
/// NAT.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DroppedFlow {
    /// Arrival time of the latest packet (RFC 3339, UTC).
    pub time: String,
    /// The node that dropped the packets.
    pub node: String,
    /// The drop reason, as named by `drops`.
    pub reason: String,
    /// The rule that denied the packets or, if they have a session, the rule that permitted it. The format is
    /// `from/to/name`.
    pub rule: Option<String>,
    /// The ID of the packets' session, if any.
    pub session: Option<String>,
    /// Protocol name or number.
    pub protocol: String,
    pub source: String,
    /// The source port, or the identifier of an ICMP query.
    pub source_port: Option<u16>,
    pub destination: String,
    pub destination_port: Option<u16>,
    /// The name of the ingress interface.
    #[serde(rename = "ingress_port")]
    pub ingress_interface: String,
    /// The zone of the ingress interface.
    pub from_zone: Option<String>,
    /// The destination zone, if it was determined before the drop.
    pub to_zone: Option<String>,
    /// For the reason `reverse_path`, a sentence that names the source's route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_route: Option<String>,
    /// Packets dropped since the previous line for this flow.
    pub packets: u64,
}

/// The protocol number and endpoints of a dropped packet, as one member reports them to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DroppedTuple {
    pub protocol: u8,
    pub source: std::net::SocketAddr,
    pub destination: std::net::SocketAddr,
}
