//! Tracks the drain state. A drained node hands over its redundancy groups and accepts no new ones.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU32};
use tidegate_health::group::GroupYieldReasons;
use tidegate_util::files::{remove_durably, write_state_file};
use tokio::sync::watch;

/// Marker file in the cluster directory, which keeps a node drained across restarts.
const DRAINED_MARKER_FILE_NAME: &str = "drained";
/// The content of that file while the node stays withdrawn although it reaches no peer.
const WITHOUT_PEER_MARKER: &[u8] = b"without peer\n";

/// The node's drain state.
pub(super) struct DrainState {
    drained_marker_path: PathBuf,
    pending_saves: AtomicU32,
    is_drained_without_peer: AtomicBool,
    yield_reasons: watch::Sender<GroupYieldReasons>,
}

impl DrainState {
    pub(super) fn load(directory: &Path) -> DrainState {
        let drained_marker_path = directory.join(DRAINED_MARKER_FILE_NAME);
        let reasons =
            GroupYieldReasons { is_drained: drained_marker_path.exists(), ..GroupYieldReasons::default() };
        DrainState {
            is_drained_without_peer: std::fs::read(&drained_marker_path)
                .is_ok_and(|it| it == WITHOUT_PEER_MARKER)
                .into(),
            drained_marker_path,
            pending_saves: AtomicU32::new(0),
            yield_reasons: watch::Sender::new(reasons),
        }
    }

    pub(super) fn watch_yield_reasons(&self) -> watch::Receiver<GroupYieldReasons> {
        self.yield_reasons.subscribe()
    }

    /// Drains or undrains the node at once. Call [`Self::save`] afterwards.
    pub(super) fn set_drained(&self, is_drained: bool, is_without_peer: bool) {
        self.yield_reasons.send_modify(|reasons| {
            reasons.is_drained = is_drained;
            self.is_drained_without_peer
                .store(is_drained && (is_without_peer || self.is_drained_without_peer()), Relaxed);
        });
    }

    /// Saves the current state. If another call is waiting for the disk, returns `WouldBlock` at once, and that call saves
    /// it afterwards. A late write therefore never undoes a later command, and no threads pile up behind a stalled disk.
    pub(super) fn save(&self) -> std::io::Result<()> {
        if self.pending_saves.fetch_add(1, AcqRel) > 0 {
            return Err(std::io::ErrorKind::WouldBlock.into());
        }
        loop {
            let requests: u32 = self.pending_saves.load(Acquire);
            let is_drained: bool = self.yield_reasons.borrow().is_drained;
            let content: &[u8] = if self.is_drained_without_peer() { WITHOUT_PEER_MARKER } else { b"" };
            let path: &Path = &self.drained_marker_path;
            let result = if is_drained { write_state_file(path, content) } else { remove_durably(path) };
            if self.pending_saves.fetch_sub(requests, AcqRel) == requests {
                return result;
            }
        }
    }

    pub(super) fn is_drained_without_peer(&self) -> bool {
        self.is_drained_without_peer.load(Relaxed)
    }

    /// Turns a drain without a peer into an ordinary one, even if that cannot be saved.
    pub(super) fn record_return_of_peer(&self) {
        if self.is_drained_without_peer.swap(false, Relaxed)
            && let Err(error) = self.save()
        {
            tracing::warn!(%error, "cannot save the drain state in {}", self.drained_marker_path.display());
        }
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
        state.set_drained(true, false);
        state.save().unwrap();
        assert!(
            state.watch_yield_reasons().borrow().is_drained
                && DrainState::load(&directory).watch_yield_reasons().borrow().is_drained
        );
        state.set_drained(false, false);
        state.save().unwrap();
        state.set_drained(false, false);
        state.save().unwrap();
        assert!(
            !state.watch_yield_reasons().borrow().is_drained
                && !DrainState::load(&directory).watch_yield_reasons().borrow().is_drained
        );
    }
}
