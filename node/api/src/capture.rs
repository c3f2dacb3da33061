//! Packets of all nodes: `session capture`.

use super::{SessionQuery, UnansweredNode};
use serde::{Deserialize, Serialize};

/// The longest that a capture may last.
pub const CAPTURE_MS_MAX: u64 = 3_600_000;
/// Sessions of a node that leave the express lane for one capture, at most.
pub const CAPTURE_SESSIONS_MAX: usize = 1_000;

/// What to capture.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaptureRequest {
    /// Of which sessions, and of which packets without one.
    #[serde(default)]
    pub query: SessionQuery,
    /// For how long.
    pub lasts_ms: u64,
    /// Bytes of each frame, at most; null: all.
    #[serde(default)]
    pub snap_bytes: Option<u16>,
}

/// One line of a capture. The first three are those of [`super::WatchLine`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum CaptureLine {
    /// The first line: from here on every packet is taken.
    Watching(super::Watched),
    /// A node is not heard of any more; it is asked again.
    Lost(UnansweredNode),
    /// It is heard of again. Its clock may be another one.
    Found {
        /// The node.
        node: String,
    },
    /// How a node's times are read. It comes before the node's first packet, and again every few seconds.
    Clock(NodeClock),
    /// What a node has taken; also when that is nothing.
    Packets(CapturedPackets),
    /// The last line: the time is over.
    End,
}

impl CaptureLine {
    /// Reads a line. A capture has many: this is compiled here, where it is optimised.
    ///
    /// # Errors
    /// What serde says of a line of another version.
    pub fn read(line: &[u8]) -> serde_json::Result<CaptureLine> {
        serde_json::from_slice(line)
    }
}

/// A node's clock, compared with that of the node that was asked.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeClock {
    /// The node.
    pub node: String,
    /// Added to its times, this gives those of the asked node.
    pub offset_us: i64,
    /// By how much that may be wrong, either way.
    pub error_us: u64,
    /// Unix time at which the clock of the asked node was 0. A reader keeps the first one: the time of day may be set.
    pub zero_unix_us: i64,
}

/// Packets of one node. Those of one worker are in the order of its decisions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CapturedPackets {
    /// The node.
    pub node: String,
    /// No packet that follows is earlier than this, by the node's clock.
    pub until_us: u64,
    /// Its ports, in its first line.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
    /// The packets.
    pub packets: Vec<CapturedPacket>,
    /// Packets since the last line that are meant and missing: they came faster than the limit, or than they were read.
    pub left_out: u64,
    /// Packets of any flow since the last line that the XDP program or the kernel dropped: no worker saw them.
    pub dropped_unseen: u64,
    /// Whether sessions that are meant stay in the express lane, unseen: [`CAPTURE_SESSIONS_MAX`].
    pub is_lane_limit_reached: bool,
}

/// A frame at a port.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CapturedPacket {
    /// When, by the node's clock.
    pub at_us: u64,
    /// The port's name.
    pub port: String,
    /// Whether it leaves there; otherwise it comes in.
    pub leaves: bool,
    /// Bytes of the whole frame.
    pub length_bytes: u16,
    /// The frame, or its first bytes, in Base64.
    pub data: String,
    /// Verdict, session, rule and translation, in words.
    pub comment: String,
}
