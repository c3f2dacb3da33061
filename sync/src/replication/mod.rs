//! Session replication between nodes: the wire formats, the validation of received records, and the
//! scheduling of updates to each peer (`docs/internals/replication.md`).
//!
//! | module | responsibility |
//! |---|---|
//! | `frame`, `message`, `comparison_message`, `record` | wire format of streams: frame header, items, acknowledgements |
//! | `batch_writer` | sending end of a worker's stream: batches and the name dictionary |
//! | `batch_reader` | receiving end: validates all records from a peer, once |
//! | `shard` | per-worker state for each peer: log cursors, resyncs, idle queries |
//! | `heartbeat` | wire format of heartbeats |
//! | `failure_detector` | failure detection from heartbeats |
//! | `path_loss` | detection of a lossy cluster network |
//! | `coordinator` | cluster view, sync state, handling of peer deaths and local stalls |
//! The modules share these terms:
//!
//! - An **incarnation** is one run of a node's daemon. Its number increases with every start.
//! - The **cluster view** lists the incarnations that are alive and those that are in sync. It determines which
//!   node **owns** each session, and therefore decides when the session expires.
//! - A **resync** is a bulk transfer of all sessions that a node owns to one peer.
//! - An **idle query** asks the peers whether they have seen more recent packets of a session that is about to
//!   expire.
//!
//! These modules do no I/O and read no clock. They consume and produce bytes, and take `now` as an argument.

pub mod batch_reader;
pub mod batch_writer;
pub mod comparison_message;
pub mod coordinator;
pub mod failure_detector;
pub mod frame;
pub mod heartbeat;
pub mod message;
pub mod path_loss;
mod record;
pub mod saved_sessions;
pub mod shard;
#[cfg(test)]
mod snapshots;
mod supplement;

pub use batch_reader::{
    BatchReadError, BatchReader, BatchReaderConfig, DecodedBatch, MAX_LEARNED_NAMES_PER_PEER, NameTable,
    PeerNameTable, RecordCounts, RejectReason,
};
pub use frame::{FrameError, FrameKind};
pub use message::{ReceiverFeedback, ResyncReason};
pub use shard::{
    PeerReplicationStatus, ReceivedBatchItem, ShardChannel, ShardEvent, ShardMessage, ShardReplicator,
    ShardReplicatorConfig, ShardStatus,
};
