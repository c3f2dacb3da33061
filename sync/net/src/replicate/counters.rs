//! Counters and status types for session replication and heartbeats.

use super::silence::SilenceDetector;
use crate::member::counters::increment;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tidegate_sync::replication::heartbeat::MAX_HEARTBEAT_PATHS;
use tidegate_sync::replication::path_loss::HeartbeatCounts;

/// The atomic counters behind [`PeerTransportStats`].
#[derive(Default)]
pub(crate) struct PeerCounters {
    pub(crate) bytes_sent: AtomicU64,
    pub(crate) bytes_received: AtomicU64,
    pub(crate) messages_discarded: AtomicU64,
    pub(crate) links_established: AtomicU64,
    pub(crate) protocol_violations: AtomicU64,
    pub(crate) heartbeats_received: AtomicU64,
    pub(crate) heartbeats_stale: AtomicU64,
    pub(crate) heartbeats_forged: AtomicU64,
    /// Indexed by the path number that the peer assigns.
    pub(crate) heartbeat_paths: PathCounterTable,
    pub(crate) silence: SilenceDetector,
}

/// Receive counters for each heartbeat path.
pub(crate) struct PathCounterTable(pub(crate) Box<[HeartbeatPathCounters]>);

impl Default for PathCounterTable {
    fn default() -> Self {
        PathCounterTable((0..MAX_HEARTBEAT_PATHS).map(|_| HeartbeatPathCounters::default()).collect())
    }
}

/// Receive counters for one heartbeat path.
#[derive(Default)]
pub(crate) struct HeartbeatPathCounters {
    pub(crate) heartbeats_received: AtomicU64,
    pub(crate) heartbeats_lost: AtomicU64,
}

impl HeartbeatPathCounters {
    pub(crate) fn record_heartbeat(&self, lost: u64) {
        increment(&self.heartbeats_received);
        self.heartbeats_lost.fetch_add(lost, Relaxed);
    }
}

/// Counters for packets on the heartbeat sockets that cannot be attributed to a peer.
#[derive(Default)]
pub(crate) struct HeartbeatSocketCounters {
    pub(crate) malformed: AtomicU64,
    pub(crate) unknown_key: AtomicU64,
}

/// A snapshot of replication and heartbeat statistics.
#[derive(Clone, PartialEq, Debug)]
pub struct TransportStats {
    /// The addresses at which this node receives heartbeats.
    pub heartbeat_addresses: Vec<SocketAddr>,
    /// One entry for each member that this node exchanges heartbeats with, ordered by node ID.
    pub peers: Vec<PeerTransportStats>,
    /// Packets on the heartbeat sockets that were not valid heartbeats.
    pub heartbeats_malformed: u64,
    /// Heartbeats with an unknown or expired key, from a process that has no link yet or from a non-member.
    pub heartbeats_unknown_key: u64,
    /// Inbound replication connections that were refused.
    pub connections_refused: u64,
}

/// Replication and heartbeat statistics for one peer, since this process started.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerTransportStats {
    /// The peer's node ID.
    pub node: u16,
    /// The sequence number of the current replication link, or `None` if the link is down or, as with a
    /// witness, carries no sessions.
    pub link_number: Option<u64>,
    /// The address at which the peer was last reached.
    pub address: Option<SocketAddr>,
    /// The last connection error, or `None` while connected.
    pub last_error: Option<String>,
    /// QUIC's estimate of the round-trip time, in microseconds.
    pub rtt_us: Option<u64>,
    /// Bytes of record batches passed to QUIC.
    pub bytes_sent: u64,
    /// Bytes of record batches received.
    pub bytes_received: u64,
    /// Outgoing messages discarded because they were empty or too large.
    pub messages_discarded: u64,
    /// Number of times that the link came up.
    pub links_established: u64,
    /// Links or connections closed because the peer violated the protocol.
    pub protocol_violations: u64,
    /// Heartbeats received. A heartbeat that arrives over several paths counts once.
    pub heartbeats_received: u64,
    /// Duplicate or late heartbeats, which were not newer than the latest one on their path.
    pub heartbeats_stale: u64,
    /// Heartbeats that named the peer's key but had an invalid MAC, invalid contents or the wrong sender.
    pub heartbeats_forged: u64,
    /// This node's addresses at which the peer's heartbeats do not arrive. Empty if the peer has fewer addresses,
    /// and so may not be on all networks.
    pub silent_local_addresses: Vec<IpAddr>,
    /// This node's addresses at which many of the peer's heartbeats are lost.
    pub lossy_local_addresses: Vec<IpAddr>,
}

impl PeerCounters {
    /// Returns the totals of the paths that end at one of this node's `address_count` addresses.
    pub(crate) fn heartbeats_at_address(&self, index: usize, address_count: usize) -> HeartbeatCounts {
        let paths = self.heartbeat_paths.0.iter().skip(index).step_by(address_count);
        HeartbeatCounts {
            received: paths.clone().map(|it| it.heartbeats_received.load(Relaxed)).sum(),
            lost: paths.map(|it| it.heartbeats_lost.load(Relaxed)).fold(0, u64::saturating_add),
        }
    }
}
