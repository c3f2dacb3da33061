//! The raft-rs `Ready` loop: persists entries, emits messages, applies committed entries and compacts the
//! log.

use super::entry::{self, EntryKind};
use super::replica::{Compacted, DriveOutput, RaftMember};
use super::snapshot::state_of;
use super::store::{Store, StoreBatch, StoreError};
use crate::cluster::{ClusterState, NodeId, Proposal};
use prost::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, Snapshot};
use raft::{ReadState, StateRole};
use std::sync::Arc;
use tidegate_dataplane::planted::{Fault, is_planted};

impl<S: Store> RaftMember<S> {
    /// Performs all pending work: persists, applies and compacts the log. Returns the messages to send and
    /// the results. Call this after each `tick`, `step`, `propose` or similar call, or after a batch of them.
    ///
    /// # Errors
    /// Fails if the store fails. The member then stops, and emits no message that depends on the failed
    /// write.
    pub fn drive(&mut self) -> Result<DriveOutput, StoreError> {
        let mut early = Vec::new();
        let mut out = self.drive_early(&mut |to, message| early.push((to, message)))?;
        early.append(&mut out.messages);
        out.messages = early;
        Ok(out)
    }

    /// Works like [`RaftMember::drive`], but passes messages that do not depend on the write to `early`
    /// before writing. A leader can thus send entries to its followers while it syncs them to disk.
    ///
    /// # Errors
    /// As for `drive`. Messages already passed to `early` may still be sent.
    pub fn drive_early(&mut self, early: &mut dyn FnMut(NodeId, Vec<u8>)) -> Result<DriveOutput, StoreError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let mut out = DriveOutput { answers: std::mem::take(&mut self.answers), ..DriveOutput::default() };
        if let Err(error) = self.turns(early, &mut out) {
            self.failed = Some(error.clone());
            return Err(error);
        }
        let applied = self.state().map_or(0, |s| s.applied);
        self.reads.sort_unstable();
        let ready = |(_, index): &mut (_, u64)| *index <= applied;
        out.reads = self.reads.extract_if(.., ready).collect();
        let raft = &self.node.raft;
        let now = (raft.state, raft.leader_id, raft.term);
        out.role_changed = now != self.seen;
        self.seen = now;
        Ok(out)
    }

    fn turns(
        &mut self,
        early: &mut dyn FnMut(NodeId, Vec<u8>),
        out: &mut DriveOutput,
    ) -> Result<(), StoreError> {
        while self.node.has_ready() {
            let applied = self.turn(early, out)?;
            // On the leader, this may append the entry that leaves a joint configuration.
            self.node.advance_apply_to(applied);
            self.step_down_if_gone();
        }
        self.compact_if_long()?;
        let applied = self.state().map_or(0, |s| s.applied);
        self.node.mut_store().shorten(self.config.compact_after.bytes, applied);
        let patience = u64::from(self.config.election_ticks);
        if self.unsynced.is_some_and(|tick| self.ticks >= tick + patience) {
            self.unsynced = None;
            self.store.flush()?;
        }
        Ok(())
    }

    /// Processes one `Ready` in the order that raft-rs requires. Returns the applied index.
    fn turn(
        &mut self,
        early: &mut dyn FnMut(NodeId, Vec<u8>),
        out: &mut DriveOutput,
    ) -> Result<u64, StoreError> {
        let mut ready = self.node.ready();
        for message in ready.take_messages() {
            match out.messages.is_empty() {
                true => early(NodeId(message.to), message.encode_to_vec()),
                // Preserve the order: queue behind the messages from the previous `Ready`.
                false => send(vec![message], out),
            }
        }
        let snapshot = Some(ready.snapshot()).filter(|s| !s.is_empty());
        let batch = StoreBatch {
            snapshot,
            entries: ready.entries(),
            hard_state: ready.hs(),
            must_sync: ready.must_sync(),
        };
        if batch.snapshot.is_some() || batch.hard_state.is_some() || !batch.entries.is_empty() {
            self.store.persist(&batch)?;
            self.node.mut_store().take(&batch);
            self.unsynced = if batch.must_sync { None } else { self.unsynced.or(Some(self.ticks)) };
        }
        if let Some(snapshot) = snapshot {
            let snapshot = snapshot.clone();
            self.install(&snapshot)?;
            out.state_changed = true;
        }
        change_membership_early(self, ready.entries());
        send(ready.take_persisted_messages(), out);
        self.take_reads(ready.take_read_states());
        let mut committed = ready.take_committed_entries();
        let mut light = self.node.advance_append(ready);
        send(light.take_messages(), out);
        if light.commit_index().is_some() {
            // raft-rs does not require the commit index to be persisted, but a node that restarts without
            // peers needs it to apply its committed entries.
            let hard_state = self.node.raft.hard_state();
            let batch = StoreBatch { hard_state: Some(&hard_state), ..StoreBatch::default() };
            self.store.persist(&batch)?;
            self.unsynced = self.unsynced.or(Some(self.ticks));
        }
        committed.append(&mut light.take_committed_entries());
        if committed.iter().any(|e| e.entry_type == EntryType::EntryConfChangeV2 as i32) {
            // Sync the commit index of a membership change. If a crash lost it, this node would restart with
            // the old configuration and seek votes from removed nodes.
            let hard_state = self.node.raft.hard_state();
            let batch =
                StoreBatch { hard_state: Some(&hard_state), must_sync: true, ..StoreBatch::default() };
            self.store.persist(&batch)?;
            self.unsynced = None;
        }
        if !committed.is_empty() {
            self.apply(&committed, out)?;
        }
        Ok(self.state().map_or(0, |s| s.applied))
    }

    fn take_reads(&mut self, states: Vec<ReadState>) {
        for ReadState { index, request_ctx } in states {
            if let Some((node, run, read)) = entry::parse_context(&request_ctx)
                && (node, run) == (self.config.id, self.config.seed)
            {
                self.reads.push((read, index));
            }
        }
    }

    /// Replaces the state with that of a snapshot from the leader. The snapshot has already been persisted.
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), StoreError> {
        // The snapshot was validated on receipt.
        let state = state_of(snapshot).map_err(|e| StoreError::Corrupt(e.to_string()))?;
        let meta = snapshot.get_metadata();
        self.compacted = Compacted { index: meta.index, length: snapshot.data.len() as u64, since: 0 };
        let mirror = self.node.mut_store();
        mirror.state = Some(Arc::new(state));
        mirror.membership = Some(meta.get_conf_state().clone());
        Ok(())
    }

    fn apply(&mut self, entries: &[Entry], out: &mut DriveOutput) -> Result<(), StoreError> {
        self.node.mut_store().membership = None;
        for entry in entries {
            self.compacted.since += entry.encoded_len() as u64;
            // Entries were validated on receipt, or when the store was opened.
            let kind = entry::read(entry)
                .map_err(|why| StoreError::Corrupt(format!("log entry {} is {why}", entry.index)))?;
            match kind {
                EntryKind::Empty => self.state_mut()?.pass(entry.index),
                EntryKind::Ordinary(proposal) => {
                    let outcome = self.state_mut()?.apply(entry.index, &proposal);
                    out.answers.push((proposal.id, outcome));
                }
                EntryKind::Membership(proposal) => self.apply_membership(entry.index, &proposal, out)?,
                EntryKind::LeaveJoint => {
                    self.state_mut()?.pass(entry.index);
                    if self.joint() {
                        self.reconfigure(&ConfChangeV2::default(), entry.index)?;
                    }
                }
            }
        }
        let membership = self.node.raft.prs().conf().to_conf_state();
        self.node.mut_store().membership = Some(membership);
        out.state_changed = true;
        Ok(())
    }

    /// Applies a membership proposal to the state, then makes the resulting change to the Raft configuration.
    fn apply_membership(
        &mut self,
        index: u64,
        proposal: &Proposal,
        out: &mut DriveOutput,
    ) -> Result<(), StoreError> {
        if self.joint() {
            // The leader proposes no membership change during joint consensus. If one appears, every node
            // skips it in the same way.
            self.state_mut()?.pass(index);
            return Ok(());
        }
        let state = self.state_mut()?;
        let before = entry::votes(state);
        let outcome = state.apply(index, proposal);
        let change = entry::difference(&before, &entry::votes(state));
        out.answers.push((proposal.id, outcome));
        match change {
            Some(change) => self.reconfigure(&change, index),
            None => Ok(()),
        }
    }

    fn reconfigure(&mut self, change: &ConfChangeV2, index: u64) -> Result<(), StoreError> {
        let changed = self.node.apply_conf_change(change);
        changed
            .map(drop)
            .map_err(|e| StoreError::Corrupt(format!("log entry {index} cannot be applied: {e}")))
    }

    fn state_mut(&mut self) -> Result<&mut ClusterState, StoreError> {
        let state = self.node.mut_store().state.as_mut();
        let state = state.ok_or_else(|| {
            StoreError::Corrupt("the Raft log has entries but no initial snapshot".to_owned())
        })?;
        Ok(Arc::make_mut(state))
    }

    /// Steps down if this node is no longer a voter. raft-rs would keep it as leader and then panic.
    fn step_down_if_gone(&mut self) {
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower && !raft.prs().conf().voters().contains(raft.id) {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
    }

    fn compact_if_long(&mut self) -> Result<(), StoreError> {
        let applied = self.state().map_or(0, |s| s.applied);
        let after = self.config.compact_after;
        let long = applied - self.compacted.index >= after.entries
            || self.compacted.since >= after.bytes.max(self.compacted.length);
        if applied == self.compacted.index || !long {
            return Ok(());
        }
        let Some(snapshot) = self.node.store().snapshot_now() else { return Ok(()) };
        self.unsynced = None;
        self.store.compact(&snapshot)?;
        self.compacted = Compacted { index: applied, length: snapshot.data.len() as u64, since: 0 };
        // Keep some entries in memory, so that slightly lagging peers do not need a snapshot.
        self.node.mut_store().forget(applied.saturating_sub(after.entries / 4));
        Ok(())
    }
}

fn send(messages: Vec<Message>, out: &mut DriveOutput) {
    out.messages.extend(messages.into_iter().map(|m| (NodeId(m.to), m.encode_to_vec())));
}

/// Injects [`Fault::MembershipAtAppend`] if enabled: membership changes take effect when they are appended
/// instead of when they are committed.
pub(super) fn change_membership_early<S: Store>(member: &mut RaftMember<S>, entries: &[Entry]) {
    if !is_planted(Fault::MembershipAtAppend) {
        return;
    }
    for entry in entries {
        let Ok(EntryKind::Membership(proposal)) = entry::read(entry) else { continue };
        let Some(state) = member.state() else { continue };
        let mut then = ClusterState::clone(state);
        let before = entry::votes(&then);
        then.apply(entry.index, &proposal);
        if let Some(change) = entry::difference(&before, &entry::votes(&then)) {
            let _ = member.node.apply_conf_change(&change);
        }
    }
}
