//! The counters that workers publish. Reading them never interrupts a worker, and works even if the worker is
//! stalled.

use super::NodeWorkers;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::{BandwidthUsage, EngineCounters, TableSummary};
use tidegate_dataplane::fastpath::PortTraffic;
use tidegate_dataplane::fragment::FragmentCounters;
use tidegate_dataplane::route::PortId;
use tidegate_sync::ageing::occupancy::TableUsage;
use tidegate_sync::replication::ShardStatus;
use tidegate_xdp::published::{PUBLISH_INTERVAL_MS, WorkerSnapshot};
use tokio::time::Instant;

/// A worker that publishes nothing for this long counts as stalled, and its last metrics are used.
const WORKER_METRICS_PUBLISH_TIMEOUT: Duration = Duration::from_millis(25 * PUBLISH_INTERVAL_MS);
/// Polling interval while waiting for new metrics.
const FRESH_METRICS_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The counters and state of an engine and its replication shard.
#[derive(Clone, Debug, Default)]
pub struct EngineMetrics {
    pub counters: EngineCounters,
    pub table_summary: TableSummary,
    /// Incomplete datagrams in the fragment cache, and the cache's capacity.
    pub fragment_cache_len_and_capacity: (u32, u32),
    pub fragment_counters: FragmentCounters,
    pub bandwidth_usage: Vec<BandwidthUsage>,
    /// Packets waiting for their session to be replicated here, and packets waiting for peers'
    /// acknowledgements.
    pub packets_awaiting_session_and_ack: (u32, u32),
    /// The number of sessions offloaded to the fast path, and the fast path's traffic per port.
    pub fastpath_sessions_and_traffic: (u32, Vec<(PortId, PortTraffic)>),
    /// True while the worker forwards nothing, because it may have missed a policy change during a stall.
    pub is_policy_stale: bool,
    /// The replication status, or `None` until the node first becomes a cluster member.
    pub replication_status: Option<ShardStatus>,
}

/// A snapshot of one worker's metrics.
pub type WorkerMetrics = WorkerSnapshot<EngineMetrics>;

/// A snapshot of all workers' metrics.
#[derive(Clone, Debug, Default)]
pub struct MetricsSnapshot {
    /// The metrics of each worker that has published at least once, in worker order.
    pub metrics_by_worker: Vec<Arc<WorkerMetrics>>,
    /// Stalled workers, whose metrics are stale.
    pub stalled_workers: Vec<u16>,
}

impl MetricsSnapshot {
    /// Returns each worker's index and engine metrics.
    pub fn engine_metrics_by_worker(&self) -> impl Iterator<Item = (u16, &EngineMetrics)> {
        self.metrics_by_worker.iter().map(|w| (w.stats.worker_index, &w.pipeline_stats))
    }
}

impl NodeWorkers {
    /// Sums the last published table usage of all workers, and labels it with `node`.
    pub fn session_table_usage(&self, node: u16) -> TableUsage {
        let empty = TableUsage { node, ..TableUsage::default() };
        self.published_metrics().iter().map(|n| n.pipeline_stats.table_summary).fold(empty, |sum, s| {
            TableUsage {
                node,
                owned_sessions: sum.owned_sessions + s.owned_by_this_node,
                used_slots: sum.used_slots + s.in_use,
                capacity: sum.capacity + s.capacity,
            }
        })
    }

    /// Returns true if a worker has suspended forwarding after a stall. Waits for two publications, because a worker
    /// may make the first before it has noticed the stall.
    pub async fn is_any_policy_stale(&self) -> bool {
        self.fresh_metrics().await;
        self.fresh_metrics().await.engine_metrics_by_worker().any(|(_, it)| it.is_policy_stale)
    }

    /// Waits for each worker's next periodic publication, so that the returned metrics include everything
    /// that happened before this call. A worker that does not publish within `WORKER_METRICS_PUBLISH_TIMEOUT` is listed in
    /// `stalled_workers`, and its metrics are stale.
    pub async fn fresh_metrics(&self) -> MetricsSnapshot {
        let before = self.published_metrics();
        let deadline = Instant::now() + WORKER_METRICS_PUBLISH_TIMEOUT;
        loop {
            let workers = self.published_metrics();
            let pairs = workers.iter().zip(&before);
            let stalled_workers: Vec<u16> = (0..)
                .zip(pairs)
                .filter(|(_, (current, previous))| current.publish_count == previous.publish_count)
                .map(|(w, _)| w)
                .collect();
            if stalled_workers.is_empty() || Instant::now() >= deadline {
                return MetricsSnapshot {
                    metrics_by_worker: workers.into_iter().filter(|w| w.publish_count > 0).collect(),
                    stalled_workers,
                };
            }
            tokio::time::sleep(FRESH_METRICS_POLL_INTERVAL).await;
        }
    }
}
