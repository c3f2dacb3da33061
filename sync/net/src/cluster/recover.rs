//! Starts a new generation of the cluster from one surviving member. This is the last resort when quorum is
//! permanently lost.
//!
//! The survivor takes its local state and applies the log entries beyond the last commit that it knows of.
//! Some of these may have been acknowledged. The others may safely take effect too, because their proposers
//! received an "outcome unknown" error. All other members are removed, and are fenced when they contact the
//! survivor.

use super::form;
use super::{MemberOpenError, RecoverError, start};
use crate::member::shared::unix_ms;
use crate::store::RaftStore;
use raft::GetEntriesContext;
use raft::eraftpb::Entry;
use std::net::SocketAddr;
use std::path::Path;
use tidegate_sync::cluster::{ClusterState, Role};
use tidegate_sync::raft::{RaftMember, ReplicaConfig, Store, apply_tail, found};

pub(crate) fn recover(path: &Path, listen: &[SocketAddr], by: &str) -> Result<u32, RecoverError> {
    let (directory, mut identity) = form::load(path)?;
    if identity.role == Role::Witness {
        return Err(RecoverError::Witness);
    }
    let store = form::open_store(&directory, &identity)?;
    // Do not start the recovery if the member could not bind its addresses afterwards.
    drop(start::bind(&mut identity.addresses.clone(), listen, true)?);
    let open = |e: String| RecoverError::Open(MemberOpenError::Store(e));
    let config = ReplicaConfig::new(identity.node, 0);
    let mut replica = RaftMember::open(config, store).map_err(|e| open(e.to_string()))?;
    replica.drive().map_err(|e| open(e.to_string()))?;
    let term = replica.status().term;
    let state = replica.state().cloned().ok_or(RecoverError::NotMember)?;
    let mut store = replica.into_store();
    let tail = tail(&store, state.applied).map_err(open)?;
    let now = unix_ms();
    let by = crate::quic::hello::printable(by, super::propose::BY_LONGEST);
    let mut with_tail = ClusterState::clone(&state);
    apply_tail(&mut with_tail, &tail);
    let with_tail = with_tail.recovered(identity.node, by.clone(), now);
    let recovered = match with_tail {
        Some(state) => state,
        // The log tail removes this node, but that entry is not known to be committed, so ignore the tail.
        None => (*state).clone().recovered(identity.node, by, now).ok_or(RecoverError::NotMember)?,
    };
    let generation = recovered.generation;
    found(&mut store, &recovered, term + 1).map_err(|e| open(e.to_string()))?;
    close(store).map_err(open)?;
    crate::member::standing::forget(&directory).map_err(|e| open(e.to_string()))?;
    // Write the new generation to the identity file only after the store, because the recovery takes effect
    // when the store is written.
    identity.generation = generation;
    let identity_error = |e: crate::identity::IdentityError| MemberOpenError::Identity(e.to_string());
    directory.write_identity(&identity).map_err(identity_error)?;
    Ok(generation)
}

fn close(store: RaftStore) -> Result<(), String> {
    store.close().map_err(|e| e.to_string())
}

/// Returns the log entries after index `applied`.
fn tail<S: Store>(store: &S, applied: u64) -> Result<Vec<Entry>, String> {
    let (first, last) = (store.first_index(), store.last_index());
    let (first, last) = (first.map_err(|e| e.to_string())?, last.map_err(|e| e.to_string())?);
    let from = first.max(applied + 1);
    if from > last {
        return Ok(Vec::new());
    }
    store.entries(from, last + 1, None, GetEntriesContext::empty(false)).map_err(|e| e.to_string())
}
