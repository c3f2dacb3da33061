//! What each worker says of itself, for whoever looks.
//!
//! A worker publishes its numbers every [`PUBLISH_MS`] at the end of a pass, whether anybody reads them or not. Reading
//! takes no lock and asks no worker: however often it is done, no packet waits for it, and a worker that stands still
//! can be read too.

use crate::stats::{QueueReport, QueueStats, SocketState, WorkerStats};
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_dataplane::route::PortId;

/// Between two publications. An idle worker wakes more often than that for its sweep. Each costs a copy of the counters
/// and a system call for each queue.
pub const PUBLISH_MS: u64 = 20;

/// One worker's numbers, all of the same moment: the end of a pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Published<F> {
    /// How often it has published: 0 before its first pass. A number that has grown since a moment says that all that
    /// happened in this worker before that moment is in here.
    pub times: u64,
    /// Its own numbers.
    pub stats: WorkerStats,
    /// Its open queues.
    pub queues: Vec<QueueReport>,
    /// Its AF_XDP sockets, by interface index and queue.
    pub sockets: BTreeMap<(u32, u32), SocketState>,
    /// What its closed queues had counted, by port.
    pub closed: BTreeMap<PortId, QueueStats>,
    /// What its pipeline says.
    pub pipeline: F,
}

/// Where a worker publishes.
pub(crate) type Board<F> = Arc<ArcSwap<Published<F>>>;
