//! API types for `session capture`, which captures packets on all nodes.

use super::{SessionQuery, UnansweredNode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum duration of a capture, in milliseconds.
pub const CAPTURE_DURATION_MS_MAX: u64 = 3_600_000;
/// Maximum number of sessions per node that one capture takes off the fast path.
pub const CAPTURE_UNOFFLOADED_SESSIONS_MAX: usize = 1_000;

/// The parameters of a capture.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CaptureRequest {
    /// A filter that selects sessions, and also packets that have no session.
    #[serde(default)]
    pub query: SessionQuery,
    /// The duration of the capture, in milliseconds (at most one hour).
    #[serde(rename = "lasts_ms")]
    pub duration_ms: u64,
    /// Maximum number of bytes captured per frame. Null captures entire frames.
    #[serde(default)]
    pub snap_bytes: Option<u16>,
}

/// One line of a capture stream. A stream without an `end` line is incomplete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum CaptureLine {
    /// The first line, which signals that capturing has started.
    Watching(super::WatchParticipants),
    /// A node stopped responding. The request to that node is retried.
    #[serde(rename = "lost")]
    NodeLost(UnansweredNode),
    /// A lost node is responding again. Its clock offset may have changed.
    #[serde(rename = "found")]
    NodeReconnected { node: String },
    /// A node's clock offset. Sent before the node's first packet, and again every few seconds.
    Clock(NodeClock),
    /// A batch of packets from one node, which may be empty.
    Packets(CapturedPackets),
    /// The last line, sent when the capture's duration has elapsed.
    End,
}

impl CaptureLine {
    /// Parses one line. This non-generic wrapper keeps the parser in this crate, which is compiled with
    /// optimisation, because a capture has many lines.
    ///
    /// # Errors
    /// Fails if the line cannot be parsed, for example because it comes from a different release.
    pub fn parse(line: &[u8]) -> serde_json::Result<CaptureLine> {
        serde_json::from_slice(line)
    }
}

/// A node's clock relative to that of the node that received the request (the reference clock).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeClock {
    pub node: String,
    /// The offset to add to this node's timestamps to convert them to the reference clock.
    pub offset_us: i64,
    /// The maximum error of `offset_us`, in either direction.
    #[serde(rename = "error_us")]
    pub max_offset_error_us: u64,
    /// The Unix time at which the reference clock was 0. Readers should keep the first value, because the
    /// wall clock may be stepped.
    #[serde(rename = "zero_unix_us")]
    pub reference_zero_unix_us: i64,
}

/// A batch of packets from one node. The packets of each worker are in processing order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CapturedPackets {
    pub node: String,
    /// A lower bound for the timestamps in all later batches, on the node's clock.
    #[serde(rename = "until_us")]
    pub complete_until_us: u64,
    /// The node's interface names. Present only in its first batch.
    #[serde(rename = "ports", default, skip_serializing_if = "Vec::is_empty")]
    pub interface_names: Vec<String>,
    pub packets: Vec<CapturedPacket>,
    /// Matching packets omitted since the previous batch, because they exceeded the rate limit or the reader
    /// was too slow.
    #[serde(rename = "left_out")]
    pub omitted_packets: u64,
    /// Packets of any flow that the XDP program or the kernel dropped since the previous batch, before a
    /// worker saw them.
    #[serde(rename = "dropped_unseen")]
    pub dropped_before_worker: u64,
    /// True if the filter matched more than 1000 sessions on the node's fast path. The others remain on
    /// the fast path, where packets cannot be captured.
    #[serde(rename = "is_lane_limit_reached")]
    pub is_fastpath_limit_reached: bool,
}

/// A frame captured on an interface.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CapturedPacket {
    /// The timestamp, on the node's clock.
    #[serde(rename = "at_us")]
    pub node_timestamp_us: u64,
    /// The name of the interface.
    #[serde(rename = "port")]
    pub interface: String,
    /// True for a transmitted frame, false for a received one.
    #[serde(rename = "leaves")]
    pub is_egress: bool,
    /// The original length of the frame.
    #[serde(rename = "length_bytes")]
    pub original_length_bytes: u16,
    /// The frame in Base64, possibly truncated.
    #[serde(rename = "data")]
    pub frame_base64: String,
    /// A description of the verdict, session, rule and NAT mapping.
    pub comment: String,
}
