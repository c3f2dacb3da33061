//! Tracks the drain state. A drained node hands over its redundancy groups and accepts no new ones.

use std::path::{Path, PathBuf};
use tokio::sync::watch;

/// Marker file in the cluster directory, which keeps a node drained across restarts.
const FILE: &str = "drained";

/// The node's drain state.
pub(super) struct Drained {
    mark: PathBuf,
    is_out: watch::Sender<DrainedWhy>,
}

/// The reasons why a node yields its groups to any other node that can take them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct DrainedWhy {
    /// An operator has drained the node.
    pub(super) drained: bool,
    /// The daemon is shutting down.
    pub(super) ends: bool,
    /// The active policy is not the one that the cluster committed.
    pub(super) is_behind: bool,
}

impl Drained {
    pub(super) fn read(directory: &Path) -> Drained {
        let mark = directory.join(FILE);
        let out = DrainedWhy { drained: mark.exists(), ..DrainedWhy::default() };
        Drained { mark, is_out: watch::Sender::new(out) }
    }

    pub(super) fn watch(&self) -> watch::Receiver<DrainedWhy> {
        self.is_out.subscribe()
    }

    /// Drains or undrains the node. Fails without changing anything if the marker file cannot be written or
    /// removed.
    pub(super) fn set(&self, drained: bool) -> std::io::Result<()> {
        if drained {
            if let Some(directory) = self.mark.parent() {
                std::fs::create_dir_all(directory)?;
            }
            std::fs::write(&self.mark, "")?;
        } else if let Err(error) = std::fs::remove_file(&self.mark)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.is_out.send_modify(|out| out.drained = drained);
        Ok(())
    }

    /// Marks the daemon as shutting down, so that other nodes take over while this one still answers for the
    /// virtual addresses.
    pub(super) fn end(&self) {
        self.is_out.send_modify(|out| out.ends = true);
    }

    /// Sets whether the active policy differs from the one that the cluster committed.
    pub(super) fn set_behind(&self, is_behind: bool) {
        self.is_out.send_modify(|out| out.is_behind = is_behind);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_taken_out_stays_out_after_a_restart() {
        let home = std::env::temp_dir().join(format!("tidegate-drain-{}", std::process::id()));
        let directory = home.join("not/there/yet");
        let drained = Drained::read(&directory);
        assert!(!drained.watch().borrow().drained);
        drained.set(true).unwrap();
        assert!(drained.watch().borrow().drained && Drained::read(&directory).watch().borrow().drained);
        drained.set(false).unwrap();
        drained.set(false).unwrap();
        assert!(!drained.watch().borrow().drained && !Drained::read(&directory).watch().borrow().drained);
        std::fs::remove_dir_all(home).unwrap();
    }
}
