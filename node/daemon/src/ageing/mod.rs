//! Tracks the occupancy of the cluster's session tables as seen from this node, and controls aggressive
//! ageing.
//!
//! | Module | Contents |
//! |---|---|
//! | `history` | Trend and growth over the last minutes |
//! | `report` | The output of `cluster occupancy` |
//! | `mode` | The current ageing mode and its start time, as decided by the cluster or by this node |
//! | `pressure` | The facts about the cluster's tables that the engines need |

mod history;
mod mode;
mod pressure;
mod report;

use crate::core::NodeCore;
use crate::redundancy::RedundancyState;
use crate::replication::NodeReplicationState;
use crate::telemetry::flowlog::WatcherRegistry;
use history::OccupancyHistory;
use mode::AgeingMode;
pub(crate) use mode::active_watermarks;
pub(crate) use mode::run_ageing_controller;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_api as api;
use tidegate_sync::ageing::occupancy::TableUsage;
use tidegate_util::lock;
use tokio::time::MissedTickBehavior;

/// Sampling interval.
const OCCUPANCY_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// This node's occupancy history and current ageing mode.
pub(crate) struct AgeingManager {
    core: Arc<NodeCore>,
    replication: Arc<NodeReplicationState>,
    redundancy: Arc<RedundancyState>,
    session_watchers: Arc<WatcherRegistry>,
    occupancy_history: Mutex<OccupancyHistory>,
    mode: Mutex<AgeingMode>,
}

impl AgeingManager {
    /// Starts in normal ageing mode. Mode changes are announced to the subscribers in `session_watchers`.
    pub(crate) fn new(
        core: Arc<NodeCore>,
        replication: Arc<NodeReplicationState>,
        redundancy: Arc<RedundancyState>,
        session_watchers: Arc<WatcherRegistry>,
    ) -> Arc<AgeingManager> {
        Arc::new(AgeingManager {
            core,
            replication,
            redundancy,
            session_watchers,
            occupancy_history: Mutex::default(),
            mode: Mutex::default(),
        })
    }

    fn lock_occupancy_history(&self) -> MutexGuard<'_, OccupancyHistory> {
        lock(&self.occupancy_history)
    }

    fn lock_mode(&self) -> MutexGuard<'_, AgeingMode> {
        lock(&self.mode)
    }

    /// Returns the ageing mode, with its start time and cause.
    pub(crate) fn status(&self) -> api::AgeingStatus {
        self.lock_mode().status(&self.core.workers)
    }

    /// Returns the table usage of this node and of all live forwarding peers, sorted by node number. Peer
    /// figures come from heartbeats, so a node that is reachable only from a third node is omitted.
    pub(crate) fn table_usages(&self) -> Vec<TableUsage> {
        let mut tables = self.replication.peer_table_usages();
        tables.push(self.core.workers.session_table_usage(self.core.id()));
        tables.sort_unstable_by_key(|table| table.node);
        tables
    }
}

/// Records an occupancy sample every second. Never returns.
pub(crate) async fn sample_occupancy(ageing: Arc<AgeingManager>) {
    let mut tick = tokio::time::interval(OCCUPANCY_SAMPLE_INTERVAL);
    // After a stall, take one sample instead of a burst.
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tick.tick().await;
        ageing.lock_occupancy_history().push(ageing.core.clock.now(), ageing.table_usages());
    }
}
