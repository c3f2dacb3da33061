//! Transport for session replication and heartbeats between nodes.
//!
//! | Module | Contents |
//! |---|---|
//! | `interfaces` | The node's interfaces: batch senders and receivers, and the heartbeat handler |
//! | `transport` | Startup and shutdown, through the [`ReplicationTransport`] handle |
//! | `shared` | State shared by the tasks, including the peer table |
//! | `membership` | Starts and stops one link task per peer as the members change |
//! | `link`, `setup`, `greeting`, `stream` | The two connections to each peer that form one link |
//! | `heartbeats`, `keys` | The heartbeat thread and its authentication keys |
//! | `silence`, `lossy_path` | Move a link away from a network that has failed or loses packets |
//! | `counters` | Statistics |
//!
//! Session records use dedicated QUIC connections ([`crate::pki::ALPN_SYNC`]), so that bulk data does not
//! delay Raft or API requests. Heartbeats are plain UDP packets, independent of all connections. This module
//! only transfers bytes and enforces size limits. `tidegate_sync::replication` interprets them.

mod counters;
mod greeting;
mod heartbeats;
mod interfaces;
mod keys;
mod link;
mod lossy_path;
mod membership;
mod setup;
mod shared;
mod silence;
#[cfg(test)]
mod snapshots;
mod stream;
mod transport;

pub use counters::{PeerTransportStats, TransportStats};
pub use interfaces::{
    ACK_QUEUE_CAPACITY, BATCH_QUEUE_CAPACITY, FrameReceiver, FrameSender, HEARTBEATS_PER_INTERVAL,
    HeartbeatHandler, LinkObserver, LinkReceivers, MAX_ACK_BYTES, MAX_BATCH_BYTES, MAX_RECORD_STREAMS,
    PeerLink, ReplicationTransportConfig, TransportCallbacks,
};
pub use transport::{ReplicationStartError, ReplicationTransport};
