//! Send path: builds batches from the change log and from resyncs.

use super::delay_baseline::IGNORED_EXCESS_DELAY_MS;
use super::peer::{OutgoingResync, PeerReplication, ResyncPhase, UnackedBatch};
use super::{ResyncReason, ShardChannel, ShardEvent, ShardReplicator, ShardReplicatorConfig};
use crate::format::Format;
use crate::replication::batch_writer::{BatchWriter, FULL_BATCH_BYTES};
use tidegate_dataplane::engine::{LoggedChange, PeerIndex, ShardState};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::replica::{DeletionClaim, DeletionRecord, SessionSupplement};
use tidegate_dataplane::table::SlotId;
use tidegate_dataplane::time::Now;

/// Number of log entries sent, or slots scanned, in one step. The two alternate during a resync.
const SEND_STEP_WORK_LIMIT: usize = 64;
/// Number of slots that a resync scans between two checks of the batch size. A session takes up to 1.7 KiB
/// with its names, uplink, supplement, retained timeout and pinholes, so these slots fit into the margin above
/// [`FULL_BATCH_BYTES`].
const SCANNED_SLOTS_PER_SIZE_CHECK: u32 = 8;
/// Number of scanned slots that count as one record against the budget. Scanning an empty slot is cheap.
const SCANNED_SLOTS_PER_BUDGET_UNIT: usize = 16;

impl ShardReplicator {
    /// Sends the records that are due to each connected peer. Stops for a peer when its ring is full, too
    /// many batches are unacknowledged, or `records_per_exchange` is reached.
    pub(super) fn send_due_records(&mut self, state: &ShardState, now: Now, channel: &mut dyn ShardChannel) {
        for peer_state in self.peers.iter_mut().flatten() {
            if peer_state.link_number.is_some() {
                peer_state.send_due_records(
                    state,
                    &self.names,
                    &self.config,
                    self.cluster_format,
                    now,
                    channel,
                );
            }
        }
    }

    /// Processes a peer's acknowledgement of a batch, and notifies the node if it completes a resync.
    pub(super) fn on_ack(
        &mut self,
        peer: PeerIndex,
        link: u64,
        number: u64,
        at: Now,
        channel: &mut dyn ShardChannel,
    ) {
        if let Some(peer_state) = self.peer_on_link_mut(peer, link)
            && let Some(number) = peer_state.on_ack(number, at)
        {
            channel.emit_event(ShardEvent::ResyncAcked { peer, link, number });
        }
    }

    /// Starts a resync that sends `peer` all sessions that this node owns, and other sessions that it has
    /// recently updated. Does nothing if the peer's link is down.
    pub(super) fn begin_resync(&mut self, peer: PeerIndex, resync_number: u64, now: Now) {
        let recent_start = self.change_log_head_history.recent_changes_start_seq(now);
        let Some(peer_state) = self.peer_mut(peer) else { return };
        peer_state.last_outgoing_resync_number = resync_number;
        if peer_state.link_number.is_some() {
            peer_state.needs_resync = true;
            peer_state.outgoing_resync_request = None;
            peer_state.open_batch_completed_resync_number = None;
            peer_state.outgoing_resync = Some(OutgoingResync {
                resync_number,
                cluster_view_digest_at_start: None,
                foreign_changes_from_seq: peer_state.missed_changes_from_seq.min(recent_start),
                phase: ResyncPhase::Begin,
                started_at: now,
                sessions_sent: 0,
            });
        }
    }
}

impl PeerReplication {
    fn send_due_records(
        &mut self,
        state: &ShardState,
        names: &NameRegistry,
        config: &ShardReplicatorConfig,
        format: Format,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        if self.needs_delay_sample(state, now) {
            self.batch_writer.mark_urgent();
            self.batch_started_at = now;
        }
        // A change after an idle period is sent immediately. Changes that follow closely are batched, and the
        // log is read only when the batch is due, so a session that changes repeatedly is sent once, in its
        // latest state.
        let due = self.batching_delay_ms(state, config, now) == 0;
        if !due
            && self.batch_writer.is_empty()
            && self.batch_awaiting_ring_space.is_none()
            && self.outgoing_resync.is_none()
            && self.pending_idle_query_answers.is_empty()
        {
            return;
        }
        let mut budget = config.records_per_exchange;
        loop {
            // Ages in a batch are relative to the time of its first item, so items from before a worker stall
            // need their own batch.
            if self.batch_writer.len() >= config.flush_threshold_bytes
                || now.ms_since(self.batch_started_at) > IGNORED_EXCESS_DELAY_MS
            {
                self.finish_batch(state, config, now);
            }
            if !self.flush_batch(channel) || self.unacked_batches.len() >= config.max_unacked_batches {
                return;
            }
            let (before, was_empty) = (budget, self.batch_writer.is_empty());
            self.send_changes(state, names, config, format, now, &mut budget);
            self.send_idle_query_answers();
            self.send_comparison_message(state, config, &mut budget);
            self.advance_outgoing_resync(state, names, config, format, now, &mut budget);
            if was_empty {
                self.batch_started_at = now;
            }
            if budget == before || budget == 0 {
                break;
            }
        }
        self.has_change_log_backlog = budget == 0 && self.change_log_cursor < state.change_log_head();
        if due || self.batch_writer.len() >= config.flush_threshold_bytes {
            self.finish_batch(state, config, now);
            self.flush_batch(channel);
        }
    }

    /// Returns true if idle queries can be added to the open batch.
    pub(super) fn can_send_idle_queries(&self) -> bool {
        self.link_number.is_some()
            && self.batch_awaiting_ring_space.is_none()
            && self.batch_writer.len() < FULL_BATCH_BYTES / 2
    }

    /// Closes the open batch and stores it in `batch_awaiting_ring_space`. Does nothing if the batch is empty or an
    /// earlier one is still blocked.
    fn finish_batch(&mut self, state: &ShardState, config: &ShardReplicatorConfig, now: Now) {
        if self.batch_awaiting_ring_space.is_some() || self.batch_writer.is_empty() {
            return;
        }
        let is_urgent = self.needs_immediate_ack(state, config, now);
        if is_urgent {
            self.batch_writer.mark_urgent();
            self.last_urgent_batch_at = now;
        }
        if let Some((batch_number, frame)) = self.batch_writer.finish(self.batch_started_at) {
            let completed_resync_number = self.open_batch_completed_resync_number.take();
            self.last_batch_finished_at = now;
            self.sent_counters.batches += 1;
            self.sent_counters.batch_bytes += frame.len() as u64;
            let (size_bytes, first_item_added_at) = (frame.len(), self.batch_started_at);
            self.batch_awaiting_ring_space = Some((
                UnackedBatch {
                    batch_number,
                    change_log_cursor: self.change_log_cursor,
                    size_bytes,
                    first_item_added_at,
                    completed_resync_number,
                    is_urgent,
                },
                frame,
            ));
        }
    }

    /// Writes the finished batch, if any, to the ring. Returns false if the ring is full and the batch
    /// remains blocked.
    fn flush_batch(&mut self, channel: &mut dyn ShardChannel) -> bool {
        let (Some(link), Some((batch, frame))) = (self.link_number, self.batch_awaiting_ring_space.take())
        else {
            return true;
        };
        match channel.send_frame(self.peer, link, frame) {
            Ok(()) => {
                self.unacked_bytes += batch.size_bytes;
                self.unacked_batches.push_back(batch);
                true
            }
            Err(frame) => {
                self.batch_awaiting_ring_space = Some((batch, frame));
                false
            }
        }
    }

    /// Adds up to `SEND_STEP_WORK_LIMIT` log entries to the open batch.
    fn send_changes(
        &mut self,
        state: &ShardState,
        names: &NameRegistry,
        config: &ShardReplicatorConfig,
        format: Format,
        now: Now,
        budget: &mut usize,
    ) {
        for _ in 0..SEND_STEP_WORK_LIMIT.min(*budget) {
            if self.batch_writer.len() >= config.flush_threshold_bytes {
                return;
            }
            match state.next_change(&mut self.change_log_cursor, now) {
                // `next_change` skips a bounded number of stale entries per call. Charge the budget and
                // continue.
                Ok(None) if self.change_log_cursor < state.change_log_head() => {}
                Ok(None) => return,
                Ok(Some(LoggedChange::Session(slot))) => {
                    let supplement = state.supplement_for_change(slot);
                    self.sent_counters.changed_sessions +=
                        u64::from(write_session(&mut self.batch_writer, state, names, slot, supplement, now));
                }
                Ok(Some(LoggedChange::Deletion(deletion))) => {
                    self.batch_writer.add_deletion(&deletion_in_format(deletion, format));
                    self.sent_counters.deletions += 1;
                }
                Err(_overrun) => {
                    return self.mark_out_of_sync(ResyncReason::LogOverrun, state.change_log_head(), now);
                }
            }
            *budget -= 1;
        }
    }

    /// Adds the answers to the peer's idle queries, once the session updates that those queries caused have
    /// been sent.
    fn send_idle_query_answers(&mut self) {
        while let Some(answer) = self
            .pending_idle_query_answers
            .pop_front_if(|a| a.send_after_change_log_seq <= self.change_log_cursor)
        {
            self.batch_writer.add_idle_query_completion(
                answer.querying_peer_shard,
                answer.request_number,
                answer.answered_query_count,
            );
        }
    }

    /// Adds one message of the background comparison, unless it would overtake a change.
    fn send_comparison_message(
        &mut self,
        state: &ShardState,
        config: &ShardReplicatorConfig,
        budget: &mut usize,
    ) {
        if self.change_log_cursor >= state.change_log_head()
            && self.batch_writer.len() < config.flush_threshold_bytes
            && let Some(message) = self.comparison.repairs.outbox.pop_front()
        {
            self.batch_writer.add_comparison(message);
            *budget = budget.saturating_sub(1);
        }
    }

    /// Advances the outgoing resync by one step.
    fn advance_outgoing_resync(
        &mut self,
        state: &ShardState,
        names: &NameRegistry,
        config: &ShardReplicatorConfig,
        format: Format,
        now: Now,
        budget: &mut usize,
    ) {
        let Some(resync) = &mut self.outgoing_resync else { return };
        if self.batch_writer.len() >= config.flush_threshold_bytes {
            return;
        }
        let digest = state.cluster_view().map_or(0, |view| view.owner_candidates_digest());
        match resync.phase {
            ResyncPhase::Begin => {
                self.batch_writer.add_resync_begin(resync.resync_number, digest);
                resync.cluster_view_digest_at_start = Some(digest);
                resync.phase = ResyncPhase::ScanSessions(0);
                *budget = budget.saturating_sub(1);
            }
            ResyncPhase::ScanSessions(cursor) => {
                let mut sent = 0;
                let changes_from = resync.foreign_changes_from_seq;
                let mut next: Option<u32> = Some(cursor);
                while let Some(from) = next
                    && from - cursor < SEND_STEP_WORK_LIMIT as u32
                    && self.batch_writer.len() < config.flush_threshold_bytes
                {
                    next = state.replica_reader().scan_for_resync(
                        from,
                        SCANNED_SLOTS_PER_SIZE_CHECK,
                        changes_from,
                        &mut |slot| {
                            let supplement =
                                state.replica_reader().supplement_for_resync(slot, self.incarnation);
                            sent += u64::from(write_session(
                                &mut self.batch_writer,
                                state,
                                names,
                                slot,
                                supplement,
                                now,
                            ));
                        },
                    );
                }
                resync.sessions_sent += sent;
                self.sent_counters.resync_sessions += sent;
                resync.phase = next.map_or(ResyncPhase::ScanTombstones(0), ResyncPhase::ScanSessions);
                *budget = budget.saturating_sub(
                    (sent as usize).max(SEND_STEP_WORK_LIMIT / SCANNED_SLOTS_PER_BUDGET_UNIT),
                );
            }
            ResyncPhase::ScanTombstones(cursor) => {
                let mut sent = 0;
                let changes_from = resync.foreign_changes_from_seq;
                let next = state.replica_reader().scan_deletions(
                    cursor,
                    SEND_STEP_WORK_LIMIT as u32,
                    changes_from,
                    now,
                    &mut |deletion| {
                        self.batch_writer.add_deletion(&deletion_in_format(deletion, format));
                        sent += 1;
                    },
                );
                self.sent_counters.deletions += sent;
                resync.phase =
                    next.map_or(ResyncPhase::CatchUp(state.change_log_head()), ResyncPhase::ScanTombstones);
                *budget = budget.saturating_sub(
                    (sent as usize).max(SEND_STEP_WORK_LIMIT / SCANNED_SLOTS_PER_BUDGET_UNIT),
                );
            }
            ResyncPhase::CatchUp(head) if self.change_log_cursor >= head => {
                // If the view has changed, send the inverted digest, which matches no view.
                let view =
                    resync.cluster_view_digest_at_start.filter(|view| *view == digest).unwrap_or(!digest);
                self.batch_writer.add_resync_end(resync.resync_number, view);
                self.open_batch_completed_resync_number = Some(resync.resync_number);
                self.outgoing_resync = None;
            }
            ResyncPhase::CatchUp(_) => {}
        }
    }

    /// Prevents the resyncs in progress from causing a sweep of stale sessions, because a view change may
    /// have made them omit sessions.
    pub(super) fn on_view_change(&mut self) {
        if let Some(resync) = &mut self.outgoing_resync {
            resync.cluster_view_digest_at_start = None;
        }
        for resync in self.incoming_resync.iter_mut().chain(&mut self.resync_being_swept) {
            resync.cluster_views_matched = false;
        }
    }
}

/// Replaces a claim that `format` lacks with the closest one that it has.
fn deletion_in_format(deletion: DeletionRecord, format: Format) -> DeletionRecord {
    match deletion.claim {
        Some(DeletionClaim::Edge(version)) if format < Format::FIRST_WITH_EDGE_CLAIMS => {
            DeletionRecord { claim: Some(DeletionClaim::PolicyDenial(version)), ..deletion }
        }
        _ => deletion,
    }
}

/// Writes the session in `slot` to the batch, with any timeout that it retains from an earlier policy and its
/// expected data connections (ALG pinholes). Returns false if there is no session to send.
fn write_session(
    writer: &mut BatchWriter,
    state: &ShardState,
    names: &NameRegistry,
    slot: SlotId,
    supplement: Option<SessionSupplement>,
    now: Now,
) -> bool {
    let Some(replica) = state.replica_reader().session_record(slot, now) else { return false };
    writer.add_session(&replica, names);
    if let Some(supplement) = supplement {
        writer.add_supplement(supplement);
    }
    if let Some(retained) = state.replica_reader().retained_idle_timeout(slot) {
        writer.add_retained_idle_timeout(&retained);
    }
    state.replica_reader().for_each_open_pinhole(slot, now, &mut |pinhole| writer.add_pinhole(pinhole));
    true
}
