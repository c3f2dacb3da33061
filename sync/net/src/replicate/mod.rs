//! Transport for session replication and heartbeats between nodes.
//!
//! | Module | Contents |
//! |---|---|
//! | `wiring` | The node's interfaces: batch senders and receivers, and the heartbeat handler |
//! | `exchange` | Startup and shutdown, through the [`Exchange`] handle |
//! | `shared` | State shared by the tasks, including the peer table |
//! | `link`, `meet`, `greeting`, `stream` | The two connections to each peer that form one link |
//! | `heartbeats`, `keys` | The heartbeat thread and its authentication keys |
//! | `counters` | Statistics |
//!
//! Session records use dedicated QUIC connections ([`crate::pki::ALPN_SYNC`]), so that bulk data does not
//! delay Raft or API requests. Heartbeats are plain UDP packets, independent of all connections. This module
//! only transfers bytes and enforces size limits. `tidegate_sync::replication` interprets them.

mod counters;
mod exchange;
mod follow;
mod greeting;
mod heartbeats;
mod keys;
mod link;
mod meet;
mod shared;
#[cfg(test)]
mod snapshots;
mod stream;
mod wiring;

pub use counters::{ExchangeHealth, PathHealth, PeerTraffic};
pub use exchange::{Exchange, ExchangeError};
pub use wiring::{
    BACK_BYTES_MAX, BACK_QUEUE, BATCH_BYTES_MAX, COPIES, ExchangeConfig, FrameSender, HeartbeatHandler,
    Intake, Intakes, LinkObserver, PeerLink, QUEUE, STREAMS_MAX, WITNESSES_BEAT, Wiring,
};
