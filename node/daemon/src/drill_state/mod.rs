//! Tracks the drill that this node is coordinating, and the reports of earlier drills.

pub(crate) mod reports;

use reports::ReportStore;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use tidegate_api::DrillReport;
use tidegate_util::lock;
use tokio::sync::watch as signal;

/// A drill in progress.
pub(crate) struct RunningDrill {
    pub(crate) report: Mutex<DrillReport>,
    pub(crate) stop_signal: signal::Sender<bool>,
}

impl RunningDrill {
    pub(crate) fn lock_report(&self) -> MutexGuard<'_, DrillReport> {
        lock(&self.report)
    }
}

/// This node's drill state. A node coordinates one drill at a time.
pub(crate) struct DrillCoordinatorState {
    running_drill: Mutex<Option<Arc<RunningDrill>>>,
    pub(crate) report_store: ReportStore,
}

impl DrillCoordinatorState {
    /// Stores reports in the `drills` subdirectory of the cluster directory.
    pub(crate) fn new(directory: &Path) -> DrillCoordinatorState {
        DrillCoordinatorState {
            running_drill: Mutex::default(),
            report_store: ReportStore::new(directory.join("drills")),
        }
    }

    pub(crate) fn lock_running_drill(&self) -> MutexGuard<'_, Option<Arc<RunningDrill>>> {
        lock(&self.running_drill)
    }
}
