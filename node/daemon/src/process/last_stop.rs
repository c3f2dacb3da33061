//! Records for a member's next start what it knew about its peers at a clean stop. A missing or damaged file only makes the
//! start less careful.

use serde::{Deserialize, Serialize};
use std::path::Path;
use tidegate_sync::replication::coordinator::PeerAtSave;
use tidegate_util::files::{remove_durably, write_without_sync};

/// Exists if a peer may have saved sessions that this node lacks.
const MARKER_FILE: &str = "sessions-on-peer";
const PEERS_FILE: &str = "sessions-peers.json";

#[derive(Serialize, Deserialize)]
struct SavedPeers {
    /// The run that saved the sessions. Another release may have replaced them since.
    incarnation: u32,
    peers: Vec<PeerAtSave>,
}

pub(super) fn mark_sessions_on_peer(directory: &Path) {
    write(&directory.join(MARKER_FILE), b"");
}

/// Returns true if the marker existed. Removes it, because it must not apply after a crash.
pub(super) fn take_sessions_on_peer(directory: &Path) -> bool {
    let path = directory.join(MARKER_FILE);
    path.exists() && remove_durably(&path).is_ok()
}

pub(super) fn save_peers(directory: &Path, incarnation: u32, peers: Vec<PeerAtSave>) {
    write(
        &directory.join(PEERS_FILE),
        &serde_json::to_vec(&SavedPeers { incarnation, peers }).unwrap_or_default(),
    );
}

pub(super) fn read_peers(directory: &Path, incarnation: u32) -> Option<Vec<PeerAtSave>> {
    let saved =
        serde_json::from_slice::<SavedPeers>(&std::fs::read(directory.join(PEERS_FILE)).ok()?).ok()?;
    (saved.incarnation == incarnation).then_some(saved.peers)
}

fn write(path: &Path, bytes: &[u8]) {
    if let Err(error) = write_without_sync(path, bytes, Some(0o600)) {
        tracing::warn!(
            "cannot write {}, so restarting all nodes may end connections: {error}",
            path.display()
        );
    }
}
