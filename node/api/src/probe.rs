//! The measurements of `tidegate probe client`, served as JSON over HTTP (`GET /v1/probe`).

use serde::{Deserialize, Serialize};

/// A datagram counts as lost if no reply arrives within this many seconds. Nothing on the path delays a
/// packet that long: a node queues packets for at most 2.5 s.
pub const DATAGRAM_LOSS_TIMEOUT_S: u64 = 5;

/// The probe client's report on all flows since it started.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ProbeReport {
    /// Software version of the probe client.
    pub version: String,
    /// The probe server in use.
    pub server: String,
    /// Milliseconds since the probe started. `GET /v1/probe?since_ms=` uses the same time base.
    #[serde(rename = "at_ms")]
    pub elapsed_ms: u64,
    /// Statistics over the longest traffic gap of each flow, since the time in the query parameter
    /// `since_ms`.
    #[serde(rename = "gaps_ms")]
    pub longest_traffic_gaps_ms: super::GapDistribution,
    /// Send interval of each flow. No measured gap can be much shorter.
    #[serde(rename = "every_ms")]
    pub send_interval_ms: f64,
    /// Longest stall of the probe itself since `since_ms`. Gaps up to this length may have been caused by the
    /// probe.
    #[serde(rename = "paused_max_ms")]
    pub longest_probe_stall_ms: f64,
    /// Datagrams and connection attempts sent to ports that the policy should deny.
    #[serde(rename = "denied_sent")]
    pub denied_probes_sent: u64,
    /// The part of `denied_sent` that reached the server.
    #[serde(rename = "denied_seen")]
    pub denied_probes_leaked: u64,
    /// Denied ports on which the server does not listen, so it could not detect a leak there.
    #[serde(rename = "denied_unwatched")]
    pub unmonitored_denied_ports: Vec<u16>,
    pub flows: Vec<ProbeFlow>,
    /// Absent if the probe opens no short connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_connections: Option<ProbeNewConnections>,
}

/// Statistics of the short TCP connections. Counters run from the start of the probe.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ProbeNewConnections {
    pub succeeded: u64,
    pub failed: u64,
    /// The longest period since `since_ms` in which some of the connections failed.
    pub outage_max_ms: f64,
}

/// Statistics of one probe flow. Counters run from the start of the probe, and traffic gaps are measured from
/// the time in the query parameter `since_ms`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ProbeFlow {
    /// Protocol and endpoints, such as `tcp 10.0.0.2:40001 > 10.1.0.2:7600`. Unchanged after a reconnect.
    #[serde(rename = "flow")]
    pub protocol_and_endpoints: String,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// `running`, `silent` (currently no replies) or `broken` (reconnecting).
    pub state: String,
    /// TCP chunks or UDP datagrams sent.
    pub sent: u64,
    /// Chunks or datagrams that were echoed back.
    pub received: u64,
    /// Datagrams that timed out without a reply.
    pub lost: u64,
    /// Number of times that the connection broke.
    pub resets: u64,
    /// Received bytes that differed from the bytes sent.
    pub corrupted_bytes: u64,
    /// Time since the flow's last reply from the server.
    #[serde(rename = "gap_ms")]
    pub since_last_reply_ms: f64,
    /// Longest time between two replies, including the current gap.
    #[serde(rename = "gap_max_ms")]
    pub longest_reply_gap_ms: f64,
    /// End time of the longest gap, in the time base of `at_ms`.
    #[serde(rename = "gap_max_end_ms")]
    pub longest_gap_ended_at_ms: u64,
    /// Datagrams whose reply was duplicated.
    #[serde(rename = "doubled")]
    pub duplicated: u64,
    /// Datagrams whose reply arrived out of order.
    #[serde(rename = "overtaken")]
    pub reordered: u64,
    /// Datagrams whose reply arrived after they were counted as lost.
    #[serde(rename = "late")]
    pub late_replies: u64,
    /// The last error that broke the connection or prevented connecting.
    #[serde(rename = "problem")]
    pub last_error: Option<String>,
}

/// Counters of `tidegate probe server` since it started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProbeServerStats {
    /// Software version of the probe server.
    pub version: String,
    /// Listen address, for both TCP and UDP.
    #[serde(rename = "listen")]
    pub listen_address: String,
    /// Currently open connections.
    #[serde(rename = "connections")]
    pub open_connections: u64,
    /// Connections closed immediately because the connection limit was reached.
    pub refused_connections: u64,
    /// Chunks echoed over TCP.
    #[serde(rename = "chunks")]
    pub echoed_tcp_chunks: u64,
    /// Datagrams echoed over UDP.
    #[serde(rename = "datagrams")]
    pub echoed_udp_datagrams: u64,
    /// Messages that did not come from a probe client and got no reply.
    #[serde(rename = "ignored")]
    pub ignored_messages: u64,
    /// Ports that the policy should deny.
    #[serde(rename = "denied")]
    pub denied_ports: Vec<DeniedPortStats>,
}

/// Traffic seen on a TCP and UDP port that the policy should deny.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DeniedPortStats {
    pub port: u16,
    /// Datagrams and connections that reached the port, from any sender.
    #[serde(rename = "seen")]
    pub datagrams_and_connections: u64,
}
