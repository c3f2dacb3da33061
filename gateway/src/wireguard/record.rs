//! The peer state that nodes replicate: each peer's endpoint, and the timestamps that order handshakes.
//! Session keys are never replicated.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use tidegate_dataplane::time::Now;
use tidegate_rules::PublicKey;

/// The local and remote UDP addresses of a tunnel. The local address matters because a NAT in front of the
/// peer admits only packets from that address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UdpEndpoints {
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

/// A TAI64N timestamp: seconds and nanoseconds. An initiation is accepted only if its timestamp is higher
/// than all earlier ones (WireGuard paper, section 5.1).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(super) struct Timestamp(u64, u32);

impl Timestamp {
    /// The TAI64 second of the Unix epoch.
    const UNIX_EPOCH_TAI64: u64 = (1 << 62) + 10;

    fn from_unix_ms(unix_ms: u64) -> Timestamp {
        Timestamp(Timestamp::UNIX_EPOCH_TAI64 + unix_ms / 1_000, (unix_ms % 1_000) as u32 * 1_000_000)
    }

    pub(super) fn to_bytes(self) -> [u8; 12] {
        let [_, _, _, _, bytes @ ..] = (u128::from(self.0) << 32 | u128::from(self.1)).to_be_bytes();
        bytes
    }

    pub(super) fn from_bytes([seconds @ .., a, b, c, d]: [u8; 12]) -> Timestamp {
        Timestamp(u64::from_be_bytes(seconds), u32::from_be_bytes([a, b, c, d]))
    }
}

/// The replicated state of one peer. When two records are merged, the later write wins, and the higher
/// `latest_initiation_timestamp` since the latest reset is kept.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PeerRecord {
    #[serde(rename = "key")]
    pub(super) public_key: PublicKey,
    /// Write time in Unix milliseconds, according to the [`GatewayClock`] of the node that had the tunnel.
    #[serde(rename = "written_ms")]
    pub(super) written_at_unix_ms: u64,
    #[serde(rename = "ends")]
    pub(super) endpoints: Option<UdpEndpoints>,
    /// The receiver indexes that the peer's messages may carry.
    #[serde(rename = "indexes")]
    pub(super) receiver_indexes: Vec<u32>,
    /// The highest timestamp in any initiation accepted from the peer.
    #[serde(rename = "timestamp")]
    pub(super) latest_initiation_timestamp: Timestamp,
    /// The time at which an operator last reset that timestamp, by the [`GatewayClock`].
    #[serde(rename = "timestamp_reset_ms", default, skip_serializing_if = "Option::is_none")]
    pub(super) timestamp_reset_unix_ms: Option<u64>,
}

/// A replication message from one node to the others.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PeerUpdate {
    /// The gateway's clock in Unix milliseconds, if the sender knows it.
    #[serde(rename = "floor_ms")]
    pub(super) gateway_clock_unix_ms: Option<u64>,
    pub(super) peers: Vec<PeerRecord>,
}

/// The gateway's clock, which is never behind that of any node that has been active. If a node with a slow
/// clock used its own time, all peers would ignore its initiations until it had caught up.
#[derive(Default)]
pub(super) struct GatewayClock {
    /// The Unix time in milliseconds that corresponds to `Now(0)`, the start of the node.
    node_start_unix_ms: Option<u64>,
    last_timestamp: Timestamp,
}

impl GatewayClock {
    /// Subtracted from a time received from another node. Both nodes round to milliseconds, and would
    /// otherwise keep pushing each other's clock forward.
    const ROUNDING_MARGIN_MS: u64 = 2;

    /// Advances the clock, if necessary, so that it reads at least `unix_ms` at `now`.
    pub(super) fn advance_to(&mut self, unix_ms: u64, now: Now) {
        self.node_start_unix_ms = self.node_start_unix_ms.max(Some(unix_ms.saturating_sub(now.0)));
    }

    /// Advances the clock, if necessary, to a time received from another node.
    pub(super) fn advance_to_remote_time(&mut self, unix_ms: u64, now: Now) {
        self.advance_to(unix_ms.saturating_sub(GatewayClock::ROUNDING_MARGIN_MS), now);
    }

    pub(super) fn unix_ms(&self, now: Now) -> Option<u64> {
        self.node_start_unix_ms.map(|start| start.saturating_add(now.0))
    }

    /// Returns a timestamp for an initiation. Successive results are strictly increasing.
    pub(super) fn next_timestamp(&mut self, now: Now) -> Timestamp {
        let Timestamp(seconds, nanos) = self.last_timestamp;
        self.last_timestamp = Timestamp::from_unix_ms(self.unix_ms(now).unwrap_or(0))
            .max(Timestamp(seconds, nanos.saturating_add(1)));
        self.last_timestamp
    }
}
