//! Tracks the occupancy of the cluster's session tables as seen from this node, and controls aggressive
//! ageing.
//!
//! | Module | Contents |
//! |---|---|
//! | `history` | Trend and growth over the last minutes |
//! | `report` | The output of `cluster occupancy` |
//! | `stance` | The current ageing mode and its start time, as decided by the cluster or by this node |

mod history;
mod report;
mod stance;

use crate::parts::core::NodeCore;
use crate::parts::flowlog::Watchers;
use crate::parts::replicate::Replication;
use history::OccupancyHistory;
use stance::Stance;
pub(crate) use stance::decide;
pub(crate) use stance::watermarks;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tidegate_api as api;
use tidegate_api::lock;
use tidegate_sync::ageing::occupancy::TableUse;
use tokio::time::MissedTickBehavior;

/// Sampling interval.
const SAMPLE: Duration = Duration::from_secs(1);

/// This node's occupancy history and current ageing mode.
pub(crate) struct Ageing {
    core: Arc<NodeCore>,
    replication: Arc<Replication>,
    hub: Arc<Watchers>,
    history: Mutex<OccupancyHistory>,
    stance: Mutex<Stance>,
}

impl Ageing {
    /// Starts in normal ageing mode. Mode changes are announced to the subscribers in `hub`.
    pub(crate) fn new(core: Arc<NodeCore>, replication: Arc<Replication>, hub: Arc<Watchers>) -> Arc<Ageing> {
        Arc::new(Ageing { core, replication, hub, history: Mutex::default(), stance: Mutex::default() })
    }

    fn history(&self) -> MutexGuard<'_, OccupancyHistory> {
        lock(&self.history)
    }

    fn stance(&self) -> MutexGuard<'_, Stance> {
        lock(&self.stance)
    }

    /// Returns the ageing mode, with its start time and cause.
    pub(crate) fn show(&self) -> api::AgeingShow {
        self.stance().show()
    }

    /// Returns the table usage of this node and of all live forwarding peers, sorted by node number. Peer
    /// figures come from heartbeats, so a node that is reachable only from a third node is omitted.
    pub(crate) fn tables(&self) -> Vec<TableUse> {
        let mut tables = self.replication.peer_tables();
        tables.push(self.core.workers.table(self.core.id()));
        tables.sort_unstable_by_key(|table| table.node);
        tables
    }
}

/// Records an occupancy sample every second. Never returns.
pub(crate) async fn follow(ageing: Arc<Ageing>) {
    let mut tick = tokio::time::interval(SAMPLE);
    // After a stall, take one sample instead of a burst.
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tick.tick().await;
        ageing.history().push(ageing.core.started.reading(), ageing.tables());
    }
}
