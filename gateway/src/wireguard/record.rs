//! What nodes tell each other of peers: where each is, and what keeps handshakes in order. No key of a tunnel is among it.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tidegate_dataplane::time::Now;
use tidegate_rules::PublicKey;

/// The two ends of a tunnel. A NAT before the peer lets in only what comes from ours.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ends {
    /// Ours.
    pub local: SocketAddr,
    /// The peer's.
    pub remote: SocketAddr,
}

/// TAI64N: seconds and nanoseconds. An initiation counts only if its timestamp is above all before it (section 5.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(super) struct Timestamp(u64, u32);

impl Timestamp {
    /// The second of TAI64 in which 1970 began.
    const EPOCH: u64 = (1 << 62) + 10;

    fn at(unix_ms: u64) -> Timestamp {
        Timestamp(Timestamp::EPOCH + unix_ms / 1_000, (unix_ms % 1_000) as u32 * 1_000_000)
    }

    pub(super) fn to_bytes(self) -> [u8; 12] {
        let [_, _, _, _, bytes @ ..] = (u128::from(self.0) << 32 | u128::from(self.1)).to_be_bytes();
        bytes
    }

    pub(super) fn from_bytes([seconds @ .., a, b, c, d]: [u8; 12]) -> Timestamp {
        Timestamp(u64::from_be_bytes(seconds), u32::from_be_bytes([a, b, c, d]))
    }
}

/// One peer. Of two records the one that was written later counts, and the higher timestamp.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PeerRecord {
    pub(super) key: PublicKey,
    /// By the [`Floor`] of the node that had the tunnel.
    pub(super) written_ms: u64,
    pub(super) ends: Option<Ends>,
    /// What the peer's messages name their keys by.
    pub(super) indexes: Vec<u32>,
    /// The highest of its initiations.
    pub(super) timestamp: Timestamp,
}

/// One line of what a node tells the others.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PeerNews {
    /// The gateway's time, as far as the node knows it.
    pub(super) floor_ms: Option<u64>,
    pub(super) peers: Vec<PeerRecord>,
}

/// The gateway's time: never below that of any node that has had it. With its own clock, a node that is behind would be
/// ignored by all peers until it has caught up.
#[derive(Default)]
pub(super) struct Floor {
    /// Unix time at the node's start, in ms.
    start_ms: Option<u64>,
    last: Timestamp,
}

impl Floor {
    /// What is told counts as so much earlier: both nodes round to milliseconds, and would drive each other on.
    const ROUNDING_MS: u64 = 2;

    /// It is at least that late now.
    pub(super) fn raise(&mut self, unix_ms: u64, now: Now) {
        self.start_ms = self.start_ms.max(Some(unix_ms.saturating_sub(now.0)));
    }

    /// Another node says so.
    pub(super) fn learn(&mut self, unix_ms: u64, now: Now) {
        self.raise(unix_ms.saturating_sub(Floor::ROUNDING_MS), now);
    }

    pub(super) fn unix_ms(&self, now: Now) -> Option<u64> {
        self.start_ms.map(|start| start.saturating_add(now.0))
    }

    /// For an initiation: above all before it.
    pub(super) fn timestamp(&mut self, now: Now) -> Timestamp {
        let Timestamp(seconds, nanos) = self.last;
        self.last =
            Timestamp::at(self.unix_ms(now).unwrap_or(0)).max(Timestamp(seconds, nanos.saturating_add(1)));
        self.last
    }
}
