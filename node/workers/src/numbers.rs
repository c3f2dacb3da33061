//! The counters that workers publish. Reading them never interrupts a worker, and works even if the worker is
//! stalled.

use super::NodeWorkers;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::{Counters, Summary};
use tidegate_dataplane::express::PortTraffic;
use tidegate_dataplane::fragment::FragmentCounters;
use tidegate_dataplane::route::PortId;
use tidegate_sync::ageing::occupancy::TableUse;
use tidegate_sync::replication::ShardStatus;
use tidegate_xdp::published::{PUBLISH_MS, Published};
use tokio::time::Instant;

/// A worker that publishes nothing for this long counts as stalled, and its last numbers are used.
const SILENCE_MAX: Duration = Duration::from_millis(25 * PUBLISH_MS);
/// Polling interval while waiting for new numbers.
const PAUSE: Duration = Duration::from_millis(2);

/// The counters and state of an engine and its replication shard.
#[derive(Clone, Debug, Default)]
pub struct EngineNumbers {
    pub counters: Counters,
    /// Summary of the session table.
    pub summary: Summary,
    /// Incomplete datagrams in the fragment cache, and the cache's capacity.
    pub fragments: (u32, u32),
    pub fragment_counters: FragmentCounters,
    /// Packets waiting for their session to be replicated here, and packets waiting for peers'
    /// acknowledgements.
    pub waiting: (u32, u32),
    /// The number of sessions offloaded to the XDP fast path, and the fast path's traffic per port.
    pub express: (u32, Vec<(PortId, PortTraffic)>),
    /// The replication status, or `None` until the node first becomes a cluster member.
    pub shard: Option<ShardStatus>,
}

/// A snapshot of one worker's numbers.
pub type WorkerNumbers = Published<EngineNumbers>;

/// A snapshot of all workers' numbers.
#[derive(Clone, Debug, Default)]
pub struct Numbers {
    /// The numbers of each worker that has published at least once, in worker order.
    pub workers: Vec<Arc<WorkerNumbers>>,
    /// Stalled workers, whose numbers are stale.
    pub silent: Vec<u16>,
}

impl Numbers {
    /// Returns each worker's index and engine numbers.
    pub fn engines(&self) -> impl Iterator<Item = (u16, &EngineNumbers)> {
        self.workers.iter().map(|w| (w.stats.worker, &w.pipeline))
    }
}

impl NodeWorkers {
    /// Sums the last published table usage of all workers, and labels it with `node`.
    pub fn table(&self, node: u16) -> TableUse {
        let empty = TableUse { node, ..TableUse::default() };
        self.published().iter().map(|n| n.pipeline.summary).fold(empty, |sum, s| TableUse {
            node,
            owned: sum.owned + s.owned,
            used: sum.used + s.in_use,
            capacity: sum.capacity + s.maximum,
        })
    }

    /// Waits for each worker's next periodic publication, so that the returned numbers include everything
    /// that happened before this call. A worker that does not publish within `SILENCE_MAX` is listed in
    /// `silent`, and its numbers are stale.
    pub async fn numbers(&self) -> Numbers {
        let before = self.published();
        let patience = Instant::now() + SILENCE_MAX;
        loop {
            let workers = self.published();
            let pairs = workers.iter().zip(&before);
            let silent: Vec<u16> =
                (0..).zip(pairs).filter(|(_, (now, then))| now.times == then.times).map(|(w, _)| w).collect();
            if silent.is_empty() || Instant::now() >= patience {
                return Numbers { workers: workers.into_iter().filter(|w| w.times > 0).collect(), silent };
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
