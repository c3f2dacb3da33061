//! Tracks the drain state. A drained node hands over its redundancy groups and accepts no new ones.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tidegate_health::group::GroupYieldReasons;
use tidegate_util::files::{remove_durably, write_state_file};
use tidegate_util::lock;
use tokio::sync::watch;

/// Marker file in the cluster directory, which keeps a node drained across restarts.
const DRAINED_MARKER_FILE_NAME: &str = "drained";

/// The node's drain state.
pub(super) struct DrainState {
    /// The lock keeps concurrent commands from leaving the file and the state different.
    drained_marker_path: Mutex<PathBuf>,
    yield_reasons: watch::Sender<GroupYieldReasons>,
}

impl DrainState {
    pub(super) fn load(directory: &Path) -> DrainState {
        let drained_marker_path = directory.join(DRAINED_MARKER_FILE_NAME);
        let reasons =
            GroupYieldReasons { is_drained: drained_marker_path.exists(), ..GroupYieldReasons::default() };
        DrainState {
            drained_marker_path: Mutex::new(drained_marker_path),
            yield_reasons: watch::Sender::new(reasons),
        }
    }

    pub(super) fn watch_yield_reasons(&self) -> watch::Receiver<GroupYieldReasons> {
        self.yield_reasons.subscribe()
    }

    /// Drains or undrains the node. Fails without changing anything if the marker file cannot be written or
    /// removed.
    pub(super) fn set_drained(&self, is_drained: bool) -> std::io::Result<()> {
        let marker = lock(&self.drained_marker_path);
        if is_drained { write_state_file(&marker, b"") } else { remove_durably(&marker) }?;
        self.yield_reasons.send_modify(|reasons| reasons.is_drained = is_drained);
        Ok(())
    }

    /// Marks the daemon as shutting down, so that other nodes take over while this one still answers for the
    /// virtual addresses.
    pub(super) fn mark_shutting_down(&self) {
        self.yield_reasons.send_modify(|reasons| reasons.is_shutting_down = true);
    }

    /// Sets whether the active policy differs from the one that the cluster committed.
    pub(super) fn set_policy_outdated(&self, is_policy_outdated: bool) {
        self.yield_reasons.send_modify(|reasons| reasons.is_policy_outdated = is_policy_outdated);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_state_survives_restart() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("not/there/yet");
        let state = DrainState::load(&directory);
        assert!(!state.watch_yield_reasons().borrow().is_drained);
        state.set_drained(true).unwrap();
        assert!(
            state.watch_yield_reasons().borrow().is_drained
                && DrainState::load(&directory).watch_yield_reasons().borrow().is_drained
        );
        state.set_drained(false).unwrap();
        state.set_drained(false).unwrap();
        assert!(
            !state.watch_yield_reasons().borrow().is_drained
                && !DrainState::load(&directory).watch_yield_reasons().borrow().is_drained
        );
    }
}
