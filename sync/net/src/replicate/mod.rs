//! Session records between nodes, and their heartbeats.
//!
//! | file | holds |
//! |---|---|
//! | `wiring` | what the node plugs in: where batches go to and come from, the heart |
//! | `exchange` | the running whole: [`Exchange`] |
//! | `shared` | what the tasks share; the table of peers |
//! | `link`, `meet`, `greeting`, `stream` | two connections with each peer, as one link |
//! | `heartbeats`, `keys` | heartbeats, and what they are sealed with |
//! | `counters` | what is counted |
//!
//! Records have connections of their own ([`crate::pki::ALPN_SYNC`]), apart from Raft and questions, so that bulk data
//! holds up neither; heartbeats are UDP packets of their own, apart from both. Here bytes are moved and limited; what
//! they mean is judged by `tidegate_sync::replication`.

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
