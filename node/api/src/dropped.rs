//! Dropped flows of all nodes as they happen: `drops --follow`.

use super::UnansweredNode;
use serde::{Deserialize, Serialize};

/// One line of `drops --follow -o json`. The first four are those of [`super::WatchLine`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum DropLine {
    /// The first line: from here on drops are told.
    Watching(super::Watched),
    /// A node is not heard of any more; it is asked again.
    Lost(UnansweredNode),
    /// It is heard of again.
    Found {
        /// The node.
        node: String,
    },
    /// More was dropped than is told.
    LeftOut {
        /// Packets, or lines of another node.
        count: u64,
    },
    /// Packets of a flow were dropped. Its first one is told at once, further ones once a second.
    Dropped(Box<DroppedFlow>),
    /// Packets were dropped that no worker saw, so that their flows are not known. Only without a filter.
    Counted {
        /// When that was noticed (RFC 3339, UTC).
        time: String,
        /// Where.
        node: String,
        /// Why, as `drops` names it.
        reason: String,
        /// How many.
        packets: u64,
    },
}

/// Packets of one flow that were dropped for one reason. Addresses and ports are those that they came with.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DroppedFlow {
    /// When the last of them came (RFC 3339, UTC).
    pub time: String,
    /// The node that dropped them.
    pub node: String,
    /// Why, as `drops` names it.
    pub reason: String,
    /// The rule that refused them or, if they have a session, the one that let it in; as `from/to/name`.
    pub rule: Option<String>,
    /// Their session.
    pub session: Option<String>,
    /// Protocol name or number.
    pub protocol: String,
    /// Source address.
    pub source: String,
    /// Source port, or identifier of an ICMP query.
    pub source_port: Option<u16>,
    /// Destination address.
    pub destination: String,
    /// Destination port.
    pub destination_port: Option<u16>,
    /// Logical port that they came in by.
    pub ingress_port: String,
    /// Its zone.
    pub from_zone: Option<String>,
    /// The zone that they were for, if it came to that.
    pub to_zone: Option<String>,
    /// How many, since the flow's last line.
    pub packets: u64,
}
