//! Sessions on more than one node: what is said between nodes, what of it is believed, and which copy goes
//! where when (`docs/internals/replication.md`).
//!
//! | file | holds |
//! |---|---|
//! | `message`, `record` | the bytes of streams: envelope, items, acknowledgements |
//! | `batch_writer` | the sending end of a worker's stream: batches, the dictionary of names |
//! | `batch_reader` | the receiving end: everything that a peer claims is judged here, once |
//! | `shard` | beside each book, on its worker: cursors, resyncs, questions, for each peer |
//! | `heartbeat` | the bytes of a heartbeat |
//! | `detect` | heartbeats in, who is alive out |
//! | `coordinator` | views, who is in sync, what follows from a death or a pause |
//!
//! Nothing here does I/O or knows a clock: bytes go in and out, `now` is an argument.

pub mod batch_reader;
pub mod batch_writer;
pub mod coordinator;
pub mod detect;
pub mod frame;
pub mod heartbeat;
pub mod message;
mod record;
pub mod shard;
#[cfg(test)]
mod snapshots;

pub use batch_reader::{
    BatchReadError, BatchReader, BatchReaderConfig, Decoded, Doubt, LEARNED_MAX, NameTable, PeerNames,
    Records,
};
pub use frame::{FrameError, FrameKind};
pub use message::{Back, ResyncWhy};
pub use shard::{Item, PeerStatus, Shard, ShardConfig, ShardNews, ShardStatus, ShardWire, ToShard};
