//! The raft-rs `Ready` loop: persists entries, emits messages, applies committed entries and compacts the
//! log.

use super::entry::{self, DecodedEntry};
use super::member::{DriveOutput, LastCompaction, RaftMember};
use super::snapshot::decode_snapshot;
use super::store::{RaftLogStore, StoreBatch, StoreError};
use crate::cluster::{ClusterState, NodeId, Proposal};
use prost::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message, Snapshot};
use raft::{ReadState, StateRole};
use std::sync::Arc;
use tidegate_dataplane::injected_bug::{InjectedBug, is_injected};

impl<S: RaftLogStore> RaftMember<S> {
    /// Performs all pending work: persists, applies and compacts the log. Returns the messages to send and
    /// the results. Call this after each `tick`, `step`, `propose` or similar call, or after a batch of them.
    ///
    /// # Errors
    /// Fails if the store fails. The member then stops, and emits no message that depends on the failed
    /// write.
    pub fn drive(&mut self) -> Result<DriveOutput, StoreError> {
        let mut early_messages = Vec::new();
        let mut out = self.drive_with_early_send(&mut |to, message| early_messages.push((to, message)))?;
        early_messages.append(&mut out.outgoing_messages);
        out.outgoing_messages = early_messages;
        Ok(out)
    }

    /// Works like [`RaftMember::drive`], but passes messages that do not depend on the write to `send_early`
    /// before writing. A leader can thus send entries to its followers while it syncs them to disk.
    ///
    /// # Errors
    /// As for `drive`. Messages already passed to `send_early` may still be sent.
    pub fn drive_with_early_send(
        &mut self,
        send_early: &mut dyn FnMut(NodeId, Vec<u8>),
    ) -> Result<DriveOutput, StoreError> {
        if let Some(error) = &self.store_error {
            return Err(error.clone());
        }
        let mut out = DriveOutput {
            proposal_outcomes: std::mem::take(&mut self.proposal_outcomes),
            ..DriveOutput::default()
        };
        if let Err(error) = self.drain_ready(send_early, &mut out) {
            self.store_error = Some(error.clone());
            return Err(error);
        }
        let applied = self.applied_cluster_state().map_or(0, |s| s.applied_index);
        self.ready_reads_with_indices.sort_unstable();
        let is_applied = |(_, index): &mut (_, u64)| *index <= applied;
        out.ready_reads_with_indices = self.ready_reads_with_indices.extract_if(.., is_applied).collect();
        let raft = &self.raw_node.raft;
        let role_state = (raft.state, raft.leader_id, raft.term);
        out.role_changed = role_state != self.last_role_leader_and_term;
        self.last_role_leader_and_term = role_state;
        Ok(out)
    }

    fn drain_ready(
        &mut self,
        send_early: &mut dyn FnMut(NodeId, Vec<u8>),
        out: &mut DriveOutput,
    ) -> Result<(), StoreError> {
        while self.raw_node.has_ready() {
            let applied = self.process_ready(send_early, out)?;
            // On the leader, this may append the entry that leaves a joint configuration.
            self.raw_node.advance_apply_to(applied);
            self.step_down_if_not_voter();
        }
        self.compact_if_needed()?;
        let applied = self.applied_cluster_state().map_or(0, |s| s.applied_index);
        self.raw_node
            .mut_store()
            .evict_to_size(self.config.compaction_thresholds.applied_entry_bytes, applied);
        let sync_delay_ticks = u64::from(self.config.election_ticks);
        if self.oldest_unsynced_write_tick.is_some_and(|tick| self.current_tick >= tick + sync_delay_ticks) {
            self.oldest_unsynced_write_tick = None;
            self.store.flush()?;
        }
        Ok(())
    }

    /// Processes one `Ready` in the order that raft-rs requires. Returns the applied index.
    fn process_ready(
        &mut self,
        send_early: &mut dyn FnMut(NodeId, Vec<u8>),
        out: &mut DriveOutput,
    ) -> Result<u64, StoreError> {
        let mut ready = self.raw_node.ready();
        for message in ready.take_messages() {
            match out.outgoing_messages.is_empty() {
                true => send_early(NodeId(message.to), self.encode_message(&message)),
                // Preserve the order: queue behind the messages from the previous `Ready`.
                false => self.queue_messages(vec![message], out),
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
            self.raw_node.mut_store().apply_batch(&batch);
            self.oldest_unsynced_write_tick = if batch.must_sync {
                None
            } else {
                self.oldest_unsynced_write_tick.or(Some(self.current_tick))
            };
        }
        if let Some(snapshot) = snapshot {
            let snapshot = snapshot.clone();
            self.install_snapshot(&snapshot)?;
            out.state_changed = true;
        }
        inject_early_membership_change(self, ready.entries());
        self.queue_messages(ready.take_persisted_messages(), out);
        self.queue_read_indices(ready.take_read_states());
        let mut committed = ready.take_committed_entries();
        let mut light_ready = self.raw_node.advance_append(ready);
        self.queue_messages(light_ready.take_messages(), out);
        if light_ready.commit_index().is_some() {
            // raft-rs does not require the commit index to be persisted, but a node that restarts without
            // peers needs it to apply its committed entries.
            let hard_state = self.raw_node.raft.hard_state();
            let batch = StoreBatch { hard_state: Some(&hard_state), ..StoreBatch::default() };
            self.store.persist(&batch)?;
            self.oldest_unsynced_write_tick = self.oldest_unsynced_write_tick.or(Some(self.current_tick));
        }
        committed.append(&mut light_ready.take_committed_entries());
        if committed.iter().any(|e| e.entry_type == EntryType::EntryConfChangeV2 as i32) {
            // Sync the commit index of a membership change. If a crash lost it, this node would restart with
            // the old configuration and seek votes from removed nodes.
            let hard_state = self.raw_node.raft.hard_state();
            let batch =
                StoreBatch { hard_state: Some(&hard_state), must_sync: true, ..StoreBatch::default() };
            self.store.persist(&batch)?;
            self.oldest_unsynced_write_tick = None;
        }
        if !committed.is_empty() {
            self.apply_entries(&committed, out)?;
        }
        Ok(self.applied_cluster_state().map_or(0, |s| s.applied_index))
    }

    fn queue_messages(&self, messages: Vec<Message>, out: &mut DriveOutput) {
        out.outgoing_messages.extend(messages.iter().map(|m| (NodeId(m.to), self.encode_message(m))));
    }

    fn queue_read_indices(&mut self, states: Vec<ReadState>) {
        for ReadState { index, request_ctx } in states {
            if let Some((node, run_seed, read)) = entry::decode_read_context(&request_ctx)
                && (node, run_seed) == (self.config.id, self.config.random_seed)
            {
                self.ready_reads_with_indices.push((read, index));
            }
        }
    }

    /// Replaces the state with that of a snapshot from the leader. The snapshot has already been persisted.
    fn install_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), StoreError> {
        // The snapshot was validated on receipt.
        let state = decode_snapshot(snapshot).map_err(|e| StoreError::Corrupt(e.to_string()))?;
        let meta = snapshot.get_metadata();
        self.last_compaction = LastCompaction {
            snapshot_log_index: meta.index,
            snapshot_bytes: snapshot.data.len() as u64,
            bytes_applied_since_snapshot: 0,
        };
        let mirror = self.raw_node.mut_store();
        mirror.cluster_state = Some(Arc::new(state));
        mirror.conf_state = Some(meta.get_conf_state().clone());
        Ok(())
    }

    fn apply_entries(&mut self, entries: &[Entry], out: &mut DriveOutput) -> Result<(), StoreError> {
        self.raw_node.mut_store().conf_state = None;
        for entry in entries {
            self.last_compaction.bytes_applied_since_snapshot += entry.encoded_len() as u64;
            // Entries were validated on receipt, or when the store was opened.
            let kind = entry::decode(entry)
                .map_err(|error| StoreError::Corrupt(format!("log entry {} is {error}", entry.index)))?;
            match kind {
                DecodedEntry::Empty => self.state_mut()?.skip_entry(entry.index),
                DecodedEntry::Normal(proposal) => {
                    let outcome = self.state_mut()?.apply_proposal(entry.index, &proposal);
                    out.proposal_outcomes.push((proposal.id, outcome));
                }
                DecodedEntry::Membership(proposal) => {
                    self.apply_membership_change(entry.index, &proposal, out)?
                }
                DecodedEntry::LeaveJoint => {
                    self.state_mut()?.skip_entry(entry.index);
                    if self.is_joint_consensus() {
                        self.apply_conf_change(&ConfChangeV2::default(), entry.index)?;
                    }
                }
            }
        }
        let membership = self.raw_node.raft.prs().conf().to_conf_state();
        self.raw_node.mut_store().conf_state = Some(membership);
        out.state_changed = true;
        Ok(())
    }

    /// Applies a membership proposal to the state, then makes the resulting change to the Raft configuration.
    fn apply_membership_change(
        &mut self,
        index: u64,
        proposal: &Proposal,
        out: &mut DriveOutput,
    ) -> Result<(), StoreError> {
        if self.is_joint_consensus() {
            // The leader proposes no membership change during joint consensus. If one appears, every node
            // skips it in the same way.
            self.state_mut()?.skip_entry(index);
            return Ok(());
        }
        let state = self.state_mut()?;
        let before = entry::voter_flag_by_member(state);
        let outcome = state.apply_proposal(index, proposal);
        let change = entry::conf_change_between(&before, &entry::voter_flag_by_member(state));
        out.proposal_outcomes.push((proposal.id, outcome));
        match change {
            Some(change) => self.apply_conf_change(&change, index),
            None => Ok(()),
        }
    }

    fn apply_conf_change(&mut self, change: &ConfChangeV2, index: u64) -> Result<(), StoreError> {
        let changed = self.raw_node.apply_conf_change(change);
        changed
            .map(drop)
            .map_err(|e| StoreError::Corrupt(format!("log entry {index} cannot be applied: {e}")))
    }

    fn state_mut(&mut self) -> Result<&mut ClusterState, StoreError> {
        let state = self.raw_node.mut_store().cluster_state.as_mut();
        let state = state.ok_or_else(|| {
            StoreError::Corrupt("the Raft log has entries but no initial snapshot".to_owned())
        })?;
        Ok(Arc::make_mut(state))
    }

    /// Steps down if this node is no longer a voter. raft-rs would keep it as leader and then panic.
    fn step_down_if_not_voter(&mut self) {
        let raft = &mut self.raw_node.raft;
        if raft.state != StateRole::Follower && !raft.prs().conf().voters().contains(raft.id) {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
    }

    fn compact_if_needed(&mut self) -> Result<(), StoreError> {
        let applied = self.applied_cluster_state().map_or(0, |s| s.applied_index);
        let thresholds = self.config.compaction_thresholds;
        let is_over_threshold = applied - self.last_compaction.snapshot_log_index
            >= thresholds.applied_entry_count
            || self.last_compaction.bytes_applied_since_snapshot
                >= thresholds.applied_entry_bytes.max(self.last_compaction.snapshot_bytes);
        if applied == self.last_compaction.snapshot_log_index || !is_over_threshold {
            return Ok(());
        }
        let Some(snapshot) = self.raw_node.store().current_snapshot() else { return Ok(()) };
        self.oldest_unsynced_write_tick = None;
        self.store.compact(&snapshot)?;
        self.last_compaction = LastCompaction {
            snapshot_log_index: applied,
            snapshot_bytes: snapshot.data.len() as u64,
            bytes_applied_since_snapshot: 0,
        };
        // Keep some entries in memory, so that slightly lagging peers do not need a snapshot.
        self.raw_node.mut_store().evict_through(applied.saturating_sub(thresholds.applied_entry_count / 4));
        Ok(())
    }
}

/// Injects [`InjectedBug::MembershipAtAppend`] if enabled: membership changes take effect when they are
/// appended instead of when they are committed.
pub(super) fn inject_early_membership_change<S: RaftLogStore>(member: &mut RaftMember<S>, entries: &[Entry]) {
    if !is_injected(InjectedBug::MembershipAtAppend) {
        return;
    }
    for entry in entries {
        let Ok(DecodedEntry::Membership(proposal)) = entry::decode(entry) else { continue };
        let Some(state) = member.applied_cluster_state() else { continue };
        let mut next_state = ClusterState::clone(state);
        let before = entry::voter_flag_by_member(&next_state);
        next_state.apply_proposal(entry.index, &proposal);
        if let Some(change) = entry::conf_change_between(&before, &entry::voter_flag_by_member(&next_state)) {
            let _ = member.raw_node.apply_conf_change(&change);
        }
    }
}
