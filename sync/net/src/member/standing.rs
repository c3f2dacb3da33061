//! Persists this node's removal or fencing, so that the node stays out of the cluster after a restart even if
//! it cannot reach a peer.

use super::error::MembershipState;
use crate::files;
use crate::identity::Directory;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tidegate_sync::cluster::{ClusterState, NodeId};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum LeftCluster {
    Removed { told_by: Option<u64> },
    Fenced { own: u32, now: u32 },
}

fn path(directory: &Directory) -> PathBuf {
    directory.path().join("out.json")
}

/// Saves the membership state if it is `Removed` or `Fenced`. A write error is only logged.
pub(crate) fn keep(directory: &Directory, standing: &MembershipState) {
    let out = match standing {
        MembershipState::Removed { told_by } => LeftCluster::Removed { told_by: told_by.map(|id| id.0) },
        MembershipState::Fenced { own, now } => LeftCluster::Fenced { own: *own, now: *now },
        MembershipState::Member | MembershipState::StoreFailed { .. } => return,
    };
    let written = serde_json::to_vec(&out).map_err(|e| e.to_string());
    let written = written.and_then(|b| files::write(&path(directory), &b, 0o600).map_err(|e| e.to_string()));
    if let Err(error) = written {
        tracing::warn!(
            "cannot record on disk that this node is no longer a member: {error}. After a restart, the \
             node will consider itself a member until a peer tells it otherwise"
        );
    }
}

/// Returns this node's membership state at startup, from the cluster state and the marker file that records a
/// removal or fencing. A corrupt or unreadable marker file counts as a removal.
pub(crate) fn read(directory: &Directory, id: NodeId, state: &ClusterState) -> MembershipState {
    match files::read(&path(directory), false) {
        Ok(None) => {}
        Ok(Some(bytes)) => {
            return match serde_json::from_slice(&bytes) {
                Ok(LeftCluster::Fenced { own, now }) => MembershipState::Fenced { own, now },
                Ok(LeftCluster::Removed { told_by }) => {
                    MembershipState::Removed { told_by: told_by.map(NodeId) }
                }
                Err(_) => MembershipState::Removed { told_by: None },
            };
        }
        // The file is unreadable, but it exists only if this node was removed or fenced.
        Err(_) => return MembershipState::Removed { told_by: None },
    }
    match state.removed.contains_key(&id) {
        true => MembershipState::Removed { told_by: None },
        false => MembershipState::Member,
    }
}

/// Removes the marker file that records a removal or fencing, after a recovery has made this node a member
/// again.
pub(crate) fn forget(directory: &Directory) -> Result<(), files::FileError> {
    files::remove(&path(directory))
}
