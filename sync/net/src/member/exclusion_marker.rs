//! Persists this node's removal, fencing or loss of changes, so that the node stays out of Raft after a restart even
//! if it cannot reach a peer.

use super::error::MembershipState;
use crate::files;
use crate::identity::IdentityDirectory;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use tidegate_sync::cluster::{ClusterState, NodeId};
use tidegate_sync::raft::SavedLoss;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ExclusionMarker {
    Removed {
        #[serde(rename = "told_by")]
        reported_by: Option<u64>,
    },
    Fenced {
        #[serde(rename = "own")]
        own_generation: u32,
        #[serde(rename = "now")]
        cluster_generation: u32,
    },
}

fn marker_path(directory: &IdentityDirectory) -> PathBuf {
    directory.path().join("out.json")
}

/// Only the existence of this file counts. It holds a message for an operator who finds it.
fn lost_changes_path(directory: &IdentityDirectory) -> PathBuf {
    directory.path().join("changes-lost")
}

/// This file lets a new leader repair the member too.
fn lost_entry_path(directory: &IdentityDirectory) -> PathBuf {
    directory.path().join("lost-entry.json")
}

/// Keeps a reverted member from taking part in an election after a restart. An error is only logged.
pub(crate) fn save_loss(directory: &IdentityDirectory, loss: Option<SavedLoss>, message: &str) {
    let result: Result<(), files::FileError> = match loss {
        None => remove_loss(directory),
        Some(SavedLoss::Stopped) => {
            files::write_atomic(&lost_changes_path(directory), message.as_bytes(), 0o600)
        }
        Some(SavedLoss::AwaitsRepair(entry)) => files::write_atomic(
            &lost_entry_path(directory),
            &serde_json::to_vec(&entry).unwrap_or_default(),
            0o600,
        ),
    };
    if let Err(error) = result {
        tracing::warn!(
            "after a restart, this node will not know whether it has lost changes until it meets a peer: {error}"
        );
    }
}

pub(crate) fn load_loss(directory: &IdentityDirectory) -> Option<SavedLoss> {
    let read = |path: PathBuf| files::read(&path, false).ok().flatten();
    let lost_entry =
        || serde_json::from_slice(&read(lost_entry_path(directory))?).ok().map(SavedLoss::AwaitsRepair);
    read(lost_changes_path(directory)).map(|_| SavedLoss::Stopped).or_else(lost_entry)
}

fn remove_loss(directory: &IdentityDirectory) -> Result<(), files::FileError> {
    files::remove(&lost_changes_path(directory))?;
    files::remove(&lost_entry_path(directory))
}

/// Saves the membership state if it is `Removed` or `Fenced`. A write error is only logged.
pub(crate) fn write_marker_if_excluded(directory: &IdentityDirectory, membership_state: &MembershipState) {
    let marker = match membership_state {
        MembershipState::Removed { reported_by } => {
            ExclusionMarker::Removed { reported_by: reported_by.map(|id| id.0) }
        }
        MembershipState::Fenced { own_generation, cluster_generation } => ExclusionMarker::Fenced {
            own_generation: *own_generation,
            cluster_generation: *cluster_generation,
        },
        MembershipState::Member | MembershipState::StoreFailed { .. } => return,
    };
    let written = serde_json::to_vec(&marker).map_err(|e| e.to_string());
    let written = written
        .and_then(|b| files::write_atomic(&marker_path(directory), &b, 0o600).map_err(|e| e.to_string()));
    if let Err(error) = written {
        tracing::warn!(
            "cannot record on disk that this node is no longer a member: {error}. After a restart, the \
             node will consider itself a member until a peer tells it otherwise"
        );
    }
}

/// Returns this node's membership state at startup, from the cluster state and the marker file that records a
/// removal or fencing. A corrupt or unreadable marker file counts as a removal.
pub(crate) fn load_membership_state(
    directory: &IdentityDirectory,
    id: NodeId,
    state: &ClusterState,
) -> MembershipState {
    match files::read(&marker_path(directory), false) {
        Ok(None) => {}
        Ok(Some(bytes)) => {
            return match serde_json::from_slice(&bytes) {
                Ok(ExclusionMarker::Fenced { own_generation, cluster_generation }) => {
                    MembershipState::Fenced { own_generation, cluster_generation }
                }
                Ok(ExclusionMarker::Removed { reported_by }) => {
                    MembershipState::Removed { reported_by: reported_by.map(NodeId) }
                }
                Err(_) => MembershipState::Removed { reported_by: None },
            };
        }
        // The file is unreadable, but it exists only if this node was removed or fenced.
        Err(_) => return MembershipState::Removed { reported_by: None },
    }
    match state.removed_members.contains_key(&id) {
        true => MembershipState::Removed { reported_by: None },
        false => MembershipState::Member,
    }
}

/// Removes the markers, after a recovery has made this node a member again.
pub(crate) fn remove(directory: &IdentityDirectory) -> Result<(), files::FileError> {
    remove_loss(directory)?;
    files::remove(&marker_path(directory))
}
