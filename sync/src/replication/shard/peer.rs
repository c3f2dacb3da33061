//! A shard's replication state for one peer.

use super::comparison::Comparison;
use super::delay_baseline::DelayBaseline;
use super::rtt::RttEstimator;
use super::slow_acks::SlowAckDetector;
use super::status::{PeerReplicationStatus, ReceivedCounters, SentCounters};
use super::{PENDING_WORK_POLL_INTERVAL_MS, ResyncReason, ShardReplicatorConfig};
use crate::replication::batch_writer::BatchWriter;
use std::collections::{BTreeMap, VecDeque};
use tidegate_dataplane::engine::{PeerIndex, ShardState};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// Number of pending changes from which `busy_batch_interval_ms` replaces `batch_interval_ms` as the batch
/// interval. This corresponds to 8,000 changes per second.
const PENDING_CHANGES_FOR_BUSY_INTERVAL: usize = 64;
/// Maximum backoff between repeated resync requests.
const MAX_RESYNC_BACKOFF_MS: u64 = 10_000;
/// Initial backoff between repeated resync requests.
const INITIAL_RESYNC_BACKOFF_MS: u64 = 100;
/// Maximum number of a peer's query rounds with unsent answers. Further rounds are not answered, and time out
/// at the peer.
const MAX_PENDING_IDLE_QUERY_ANSWERS: usize = 256;

/// Maximum interval between batches that request an immediate acknowledgement, while there are changes to
/// send.
const MAX_ACK_REQUEST_INTERVAL_MS: u64 = 100;
/// The same interval with `balance`, while there are no changes.
const DELAY_SAMPLE_INTERVAL_MS: u64 = 500;
/// Approximate size of an encoded record.
const TYPICAL_RECORD_BYTES: usize = 96;
/// How long a peer counts as forwarding packets of sessions that it does not own, after it last sent an
/// update of such a session. During this time, the short batch interval applies.
const NON_OWNER_TRAFFIC_HOLD_MS: u64 = 10_000;

/// A pending resync request, which is repeated with exponential backoff.
#[derive(Debug)]
pub(super) struct PendingResyncRequest {
    pub(super) reason: ResyncReason,
    next_attempt_at: Now,
    backoff_ms: u64,
}

impl PendingResyncRequest {
    fn new(reason: ResyncReason, due_at: Now) -> Self {
        PendingResyncRequest { reason, next_attempt_at: due_at, backoff_ms: INITIAL_RESYNC_BACKOFF_MS }
    }

    /// Returns true if the request is due, and in that case schedules the next one and doubles the backoff.
    pub(super) fn reschedule_if_due(&mut self, now: Now) -> bool {
        let due = now >= self.next_attempt_at;
        if due {
            self.next_attempt_at = Now(now.0 + self.backoff_ms);
            self.backoff_ms = (2 * self.backoff_ms).min(MAX_RESYNC_BACKOFF_MS);
        }
        due
    }
}

/// A transfer to the peer of all sessions that this shard owns.
#[derive(Debug)]
pub(super) struct OutgoingResync {
    pub(super) resync_number: u64,
    /// Digest of the view when the resync began. `None` before the begin marker is sent, and after a view
    /// change.
    pub(super) cluster_view_digest_at_start: Option<u64>,
    /// Sessions that other nodes own are also sent if this node logged a change to them at or after this log
    /// sequence number.
    pub(super) foreign_changes_from_seq: u64,
    pub(super) phase: ResyncPhase,
    pub(super) started_at: Now,
    pub(super) sessions_sent: u64,
}

/// The progress of an [`OutgoingResync`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ResyncPhase {
    /// The begin marker has yet to be sent.
    Begin,
    /// Scanning the session table, from this slot.
    ScanSessions(u32),
    /// Scanning the tombstones, from this index.
    ScanTombstones(u32),
    /// Sending the changes made up to the end of the scan, which are the log entries below this sequence
    /// number.
    CatchUp(u64),
}

/// A transfer from the peer of all sessions that it owns. Afterwards, a sweep removes the replicas that the
/// transfer omitted.
#[derive(Debug)]
pub(super) struct IncomingResync {
    pub(super) resync_number: u64,
    /// The mark-and-sweep generation for sessions received since the resync began.
    pub(super) sweep_generation: u32,
    pub(super) has_begun_by_stream: Vec<bool>,
    pub(super) streams_ended: Vec<bool>,
    /// Whether the two nodes' views have matched throughout the resync.
    pub(super) cluster_views_matched: bool,
    pub(super) started_at: Now,
    /// The value of `PeerReplication::net_marked_sessions` when the resync began.
    pub(super) marked_sessions_at_start: i64,
    pub(super) next_slot_to_sweep: u32,
}

/// A batch that has not been acknowledged.
#[derive(Debug)]
pub(super) struct UnackedBatch {
    pub(super) batch_number: u64,
    /// This batch and its predecessors cover all log entries below this sequence number.
    pub(super) change_log_cursor: u64,
    pub(super) size_bytes: usize,
    /// When the first item was added to the batch.
    pub(super) first_item_added_at: Now,
    /// Number of the resync whose end marker is in this batch.
    pub(super) completed_resync_number: Option<u64>,
    /// Whether the peer applies the batch immediately, which makes its acknowledgement a valid round-trip
    /// sample.
    pub(super) is_urgent: bool,
}

/// A pending answer to a peer's idle queries. It is sent once the change log has been sent up to sequence
/// number `send_after_change_log_seq`, so that it follows the session updates that the queries caused.
#[derive(Debug)]
pub(super) struct PendingIdleQueryAnswer {
    pub(super) send_after_change_log_seq: u64,
    pub(super) querying_peer_shard: u16,
    pub(super) request_number: u64,
    pub(super) answered_query_count: u32,
}

/// Send and receive state for one peer.
#[derive(Debug)]
pub(super) struct PeerReplication {
    pub(super) peer: PeerIndex,
    pub(super) incarnation: NodeIncarnation,
    pub(super) link_number: Option<u64>,
    pub(super) link_down_at: Now,
    pub(super) comparison: Comparison,

    // Send state.
    pub(super) batch_writer: BatchWriter,
    /// When the first item was added to the open batch.
    pub(super) batch_started_at: Now,
    /// When the previous batch was finished.
    pub(super) last_batch_finished_at: Now,
    /// When the last batch that requests an immediate acknowledgement was finished.
    pub(super) last_urgent_batch_at: Now,
    /// A finished batch that has not been written to the outgoing ring yet, usually because the ring is full.
    pub(super) batch_awaiting_ring_space: Option<(UnackedBatch, Vec<u8>)>,
    /// Sequence number of the next log entry to send.
    pub(super) change_log_cursor: u64,
    /// The last `ShardReplicator::exchange_records` exhausted its record budget before it reached the head of the change
    /// log.
    pub(super) has_change_log_backlog: bool,
    /// All sent entries below this sequence number are acknowledged. A new link to the same incarnation
    /// resumes here.
    pub(super) acked_below_seq: u64,
    /// The peer is known to have all changes below this sequence number. Does not advance while a resync is
    /// needed.
    pub(super) replicated_below_seq: u64,
    /// The peer is missing records that only a resync can deliver.
    pub(super) needs_resync: bool,
    /// While `needs_resync` is set, the log sequence number from which the peer may have missed this node's
    /// changes, including those to sessions that other nodes own.
    pub(super) missed_changes_from_seq: u64,
    /// The peer has no capacity for some of this node's sessions.
    pub(super) is_peer_table_full: bool,
    pub(super) unacked_batches: VecDeque<UnackedBatch>,
    pub(super) unacked_bytes: usize,
    pub(super) last_ack_at: Now,
    pub(super) rtt: RttEstimator,
    pub(super) slow_acks: SlowAckDetector,
    /// Start time and acknowledgement time of the newest round-trip sample that `rtt` has not yet consumed.
    pub(super) unconsumed_rtt_sample_times: Option<(Now, Now)>,
    pub(super) outgoing_resync: Option<OutgoingResync>,
    /// Number of the resync whose end marker is in the open batch.
    pub(super) open_batch_completed_resync_number: Option<u64>,
    pub(super) last_outgoing_resync_number: u64,
    /// Set until the resync begins. Only a new link or a log overrun then needs another.
    pub(super) outgoing_resync_request: Option<PendingResyncRequest>,
    pub(super) pending_idle_query_answers: VecDeque<PendingIdleQueryAnswer>,
    /// When the peer last sent an update of a session that it neither created nor owns. The peer forwards
    /// packets of that session, so it needs updates without delay.
    pub(super) last_non_owner_update_at: Option<Now>,

    // Receive state.
    pub(super) delay_baseline: DelayBaseline,
    /// The newest mark-and-sweep generation. Received sessions are marked with a generation, so that the
    /// sweep after a resync can find those that the resync omitted. It only increases during the life of the
    /// process.
    pub(super) latest_resync_sweep_generation: u32,
    /// The first mark-and-sweep generation of the peer's current incarnation.
    pub(super) incarnation_first_sweep_generation: u32,
    /// The mark-and-sweep generation assigned to received sessions, by stream.
    pub(super) sweep_generation_by_stream: Vec<u32>,
    pub(super) incoming_resync: Option<IncomingResync>,
    /// A resync that all streams have ended. Its sweep continues even if another resync begins.
    pub(super) resync_being_swept: Option<IncomingResync>,
    pub(super) next_resync_progress_at: Now,
    pub(super) pending_resync_request: Option<PendingResyncRequest>,
    /// Number of the peer's sessions dropped because the local table was full, since the peer's latest resync
    /// began.
    pub(super) sessions_dropped_table_full: u64,
    /// Whether `ShardEvent::TableFull` has been reported for the peer's sessions, and
    /// `ShardEvent::CapacityRestored` has not followed yet.
    pub(super) table_full_reported: bool,

    pub(super) sent_counters: SentCounters,
    pub(super) received_counters: ReceivedCounters,
    pub(super) rejected_by_reason: BTreeMap<&'static str, u64>,
    pub(super) resync_counts_by_reason: [u64; ResyncReason::ALL.len()],
}

/// Returns the next multiple of the interval. All workers share the clock, so their batches leave together.
fn next_tick(after: Now, interval_ms: u64) -> Now {
    (after.0 + 1).checked_next_multiple_of(interval_ms).map_or(after, Now)
}

impl PeerReplication {
    pub(super) fn new(peer: PeerIndex, incarnation: NodeIncarnation, config: &ShardReplicatorConfig) -> Self {
        PeerReplication {
            peer,
            incarnation,
            link_number: None,
            link_down_at: Now(0),
            comparison: Comparison::default(),
            batch_writer: BatchWriter::new(config.flush_threshold_bytes),
            batch_started_at: Now(0),
            last_batch_finished_at: Now(0),
            last_urgent_batch_at: Now(0),
            batch_awaiting_ring_space: None,
            change_log_cursor: 0,
            has_change_log_backlog: false,
            acked_below_seq: 0,
            replicated_below_seq: 0,
            needs_resync: true,
            missed_changes_from_seq: u64::MAX,
            is_peer_table_full: false,
            unacked_batches: VecDeque::new(),
            unacked_bytes: 0,
            last_ack_at: Now(0),
            rtt: RttEstimator::default(),
            slow_acks: SlowAckDetector::default(),
            unconsumed_rtt_sample_times: None,
            outgoing_resync: None,
            open_batch_completed_resync_number: None,
            last_outgoing_resync_number: 0,
            outgoing_resync_request: None,
            pending_idle_query_answers: VecDeque::new(),
            last_non_owner_update_at: None,
            delay_baseline: DelayBaseline::default(),
            latest_resync_sweep_generation: 0,
            incarnation_first_sweep_generation: 0,
            sweep_generation_by_stream: Vec::new(),
            incoming_resync: None,
            resync_being_swept: None,
            next_resync_progress_at: Now(0),
            pending_resync_request: None,
            sessions_dropped_table_full: 0,
            table_full_reported: false,
            sent_counters: SentCounters::default(),
            received_counters: ReceivedCounters::default(),
            rejected_by_reason: BTreeMap::new(),
            resync_counts_by_reason: [0; ResyncReason::ALL.len()],
        }
    }

    /// Resets the state for a new incarnation of the peer. The peer has no sessions and needs a resync. A new
    /// mark-and-sweep generation distinguishes its sessions from those that its previous incarnation sent.
    pub(super) fn reset_for_incarnation(&mut self, incarnation: NodeIncarnation, log_head: u64, now: Now) {
        self.incarnation = incarnation;
        self.comparison.agreed_at = None;
        self.latest_resync_sweep_generation += 1;
        self.incarnation_first_sweep_generation = self.latest_resync_sweep_generation;
        self.is_peer_table_full = false;
        (self.sessions_dropped_table_full, self.table_full_reported) = (0, false);
        (self.resync_being_swept, self.pending_resync_request) = (None, None);
        (self.acked_below_seq, self.missed_changes_from_seq) = (u64::MAX, u64::MAX);
        self.mark_out_of_sync(ResyncReason::Joined, log_head, now);
    }

    /// Starts a link to the current incarnation. Sending resumes after the last acknowledged change.
    pub(super) fn begin_link(&mut self, link: u64, streams: u16, config: &ShardReplicatorConfig, now: Now) {
        self.on_link_down(config, now);
        self.link_number = Some(link);
        // The clock of a paused VM may have stopped too. Reset the transit delay baseline, so that the peer's
        // batches do not appear late.
        self.delay_baseline = DelayBaseline::default();
        self.sweep_generation_by_stream = vec![self.latest_resync_sweep_generation; usize::from(streams)];
        self.change_log_cursor = self.acked_below_seq;
        if self.needs_resync {
            let reason = self
                .outgoing_resync_request
                .as_ref()
                .map_or(ResyncReason::PreviousResyncInterrupted, |request| request.reason);
            self.outgoing_resync_request = Some(PendingResyncRequest::new(reason, now));
        }
        // Discard a partly received resync. The sender knows that it has to start again.
        self.incoming_resync = None;
    }

    /// Marks the link as down, and discards unsent and unacknowledged batches and any outgoing resync.
    pub(super) fn on_link_down(&mut self, config: &ShardReplicatorConfig, now: Now) {
        self.link_number = None;
        self.link_down_at = now;
        self.batch_writer = BatchWriter::new(config.flush_threshold_bytes);
        (self.batch_awaiting_ring_space, self.outgoing_resync, self.open_batch_completed_resync_number) =
            (None, None, None);
        self.unacked_batches.clear();
        (self.unacked_bytes, self.unconsumed_rtt_sample_times) = (0, None);
        self.pending_idle_query_answers.clear();
    }

    /// Records that the peer has missed log entries: requests an outgoing resync and moves the cursor to
    /// `log_head`.
    pub(super) fn mark_out_of_sync(&mut self, reason: ResyncReason, log_head: u64, now: Now) {
        self.needs_resync = true;
        self.missed_changes_from_seq = self.missed_changes_from_seq.min(self.acked_below_seq);
        (self.change_log_cursor, self.acked_below_seq) = (log_head, log_head);
        (self.outgoing_resync, self.open_batch_completed_resync_number) = (None, None);
        // A resync that is already in flight does not cover the missed entries.
        self.unacked_batches.iter_mut().for_each(|batch| batch.completed_resync_number = None);
        self.batch_awaiting_ring_space.iter_mut().for_each(|(batch, _)| batch.completed_resync_number = None);
        self.pending_idle_query_answers.clear();
        self.resync_counts_by_reason[reason as usize] += 1;
        self.outgoing_resync_request = Some(PendingResyncRequest::new(reason, now));
    }

    /// Returns true while a resync in either direction explains differences between the tables.
    pub(super) fn is_resyncing(&self) -> bool {
        self.needs_resync || self.newest_incoming_resync().is_some()
    }

    /// Returns the resync that is being received or swept.
    pub(super) fn newest_incoming_resync(&self) -> Option<&IncomingResync> {
        self.incoming_resync.as_ref().or(self.resync_being_swept.as_ref())
    }

    /// Schedules a request for a resync from the peer, after a backoff.
    pub(super) fn request_incoming_resync(&mut self, reason: ResyncReason, now: Now) {
        self.resync_counts_by_reason[reason as usize] += 1;
        // The delay lets the acknowledgement of a failed resync arrive first. An earlier request keeps its backoff.
        let due_at = Now(now.0 + INITIAL_RESYNC_BACKOFF_MS);
        let request = self.pending_resync_request.get_or_insert(PendingResyncRequest::new(reason, due_at));
        (request.reason, request.next_attempt_at) = (reason, request.next_attempt_at.max(due_at));
    }

    /// Queues the answer to a round of idle queries, or drops it if the queue is full.
    pub(super) fn queue_idle_query_answer(&mut self, answer: PendingIdleQueryAnswer) {
        if self.pending_idle_query_answers.len() < MAX_PENDING_IDLE_QUERY_ANSWERS {
            self.pending_idle_query_answers.push_back(answer);
        }
    }

    /// Updates the round-trip estimate from the newest acknowledgement, and returns the estimate in
    /// microseconds.
    pub(super) fn update_rtt_us(&mut self, now: Now) -> u64 {
        if let Some((started_at, at)) = self.unconsumed_rtt_sample_times.take() {
            self.rtt.add_sample(started_at, at);
        }
        self.rtt.estimate_us(self.oldest_awaited_batch_at(), now)
    }

    fn oldest_awaited_batch_at(&self) -> Option<Now> {
        self.unacked_batches.iter().find(|b| b.is_urgent).map(|b| b.first_item_added_at)
    }

    /// Must run before `update_rtt_us`, which consumes the sample. A link that is down acknowledges nothing.
    pub(super) fn detect_slow_acks(&mut self, limit_ms: u64, now: Now) {
        if let Some((started_at, acked_at)) = self.unconsumed_rtt_sample_times {
            self.slow_acks.observe(started_at, true, limit_ms, acked_at);
        }
        let link_down_at: Option<Now> = self.link_number.is_none().then_some(self.link_down_at);
        if let Some(started_at) = self.oldest_awaited_batch_at().or(link_down_at) {
            self.slow_acks.observe(started_at, false, limit_ms, now);
        }
    }

    /// Returns true if an empty batch is due, so that a node with `balance` knows the delay of an idle link too.
    pub(super) fn needs_delay_sample(&self, state: &ShardState, now: Now) -> bool {
        state.has_balanced_ports()
            && now >= next_tick(self.last_urgent_batch_at, DELAY_SAMPLE_INTERVAL_MS)
            && self.batch_writer.is_empty()
            && self.unacked_batches.iter().all(|batch| !batch.is_urgent)
    }

    /// Returns how much longer pending changes should be delayed for batching, or 0 if they are due.
    pub(super) fn batching_delay_ms(
        &self,
        state: &ShardState,
        config: &ShardReplicatorConfig,
        now: Now,
    ) -> u64 {
        let pending_changes = state.change_log_head().saturating_sub(self.change_log_cursor) as usize;
        let is_latency_sensitive = self.packets_need_prompt_replication(state, now);
        let batches = if is_latency_sensitive { 1 } else { config.max_coalesced_batches };
        if self.has_change_log_backlog
            || self.batch_writer.len() + pending_changes * TYPICAL_RECORD_BYTES
                >= batches * config.flush_threshold_bytes
        {
            return 0;
        }
        let interval_ms = match is_latency_sensitive {
            true => config.low_latency_batch_interval_ms,
            false if pending_changes >= PENDING_CHANGES_FOR_BUSY_INTERVAL => config.busy_batch_interval_ms,
            false => config.batch_interval_ms,
        };
        next_tick(self.last_batch_finished_at, interval_ms).ms_since(now)
    }

    /// Returns true if packets depend on prompt replication: the peer forwards packets of sessions that it
    /// does not own, or this node holds first packets until their sessions are acknowledged.
    fn packets_need_prompt_replication(&self, state: &ShardState, now: Now) -> bool {
        self.last_non_owner_update_at.is_some_and(|at| now.ms_since(at) < NON_OWNER_TRAFFIC_HOLD_MS)
            || state.has_packets_awaiting_acks()
    }

    /// Returns true if progress depends on the peer's acknowledgements: a resync is needed or running, or
    /// more than half of the allowed batches are unacknowledged.
    pub(super) fn waits_for_acks(&self, config: &ShardReplicatorConfig) -> bool {
        let is_resyncing =
            self.open_batch_completed_resync_number.is_some() || self.outgoing_resync.is_some();
        is_resyncing || self.needs_resync || self.unacked_batches.len() > config.max_unacked_batches / 2
    }

    /// Returns true if the peer should apply and acknowledge the next batch immediately. Other batches wait
    /// until the peer's worker next runs. Also returns true every `MAX_ACK_REQUEST_INTERVAL_MS`, to measure the
    /// round-trip time.
    pub(super) fn needs_immediate_ack(
        &self,
        state: &ShardState,
        config: &ShardReplicatorConfig,
        now: Now,
    ) -> bool {
        self.packets_need_prompt_replication(state, now)
            || self.waits_for_acks(config)
            || now >= next_tick(self.last_urgent_batch_at, MAX_ACK_REQUEST_INTERVAL_MS)
    }

    /// Returns the time until work for this peer is due, or `None` if no timer is needed.
    pub(super) fn next_poll_ms(
        &self,
        state: &ShardState,
        config: &ShardReplicatorConfig,
        now: Now,
    ) -> Option<u64> {
        self.link_number?;
        if self.batch_awaiting_ring_space.is_some()
            || self.outgoing_resync.is_some()
            || self.newest_incoming_resync().is_some()
            || self.comparison.has_pending_work()
        {
            return Some(PENDING_WORK_POLL_INTERVAL_MS);
        }
        let has_pending = !self.batch_writer.is_empty() || self.change_log_cursor < state.change_log_head();
        // At the limit of unacknowledged batches, the next acknowledgement resumes sending.
        (has_pending && self.unacked_batches.len() < config.max_unacked_batches)
            .then(|| self.batching_delay_ms(state, config, now).max(PENDING_WORK_POLL_INTERVAL_MS))
    }

    /// Returns true if records can be sent immediately.
    pub(super) fn has_records_to_send(
        &self,
        state: &ShardState,
        config: &ShardReplicatorConfig,
        now: Now,
    ) -> bool {
        let is_scanning = |r: &OutgoingResync| !matches!(r.phase, ResyncPhase::CatchUp(_));
        let changes_due = self.change_log_cursor < state.change_log_head()
            && self.batching_delay_ms(state, config, now) == 0;
        let has_pending = changes_due || self.outgoing_resync.as_ref().is_some_and(is_scanning);
        self.link_number.is_some()
            && has_pending
            && self.batch_awaiting_ring_space.is_none()
            && self.unacked_batches.len() < config.max_unacked_batches
    }

    /// Processes a cumulative acknowledgement of batch `number`, received at `at`. Returns the number of the
    /// resync whose end marker it covers, if any.
    pub(super) fn on_ack(&mut self, number: u64, at: Now) -> Option<u64> {
        let mut completed_resync = None;
        while let Some(batch) = self.unacked_batches.pop_front_if(|b| b.batch_number <= number) {
            self.unacked_bytes -= batch.size_bytes;
            self.last_ack_at = at;
            if batch.is_urgent {
                self.unconsumed_rtt_sample_times = Some((batch.first_item_added_at, at));
            }
            self.acked_below_seq = self.acked_below_seq.max(batch.change_log_cursor);
            if batch.completed_resync_number.is_some() {
                completed_resync = batch.completed_resync_number;
            }
        }
        if completed_resync == Some(self.last_outgoing_resync_number) {
            self.needs_resync = false;
            self.missed_changes_from_seq = u64::MAX;
        }
        if !self.needs_resync {
            self.replicated_below_seq = self.acked_below_seq;
        }
        completed_resync
    }

    pub(super) fn status(&self, log_head: u64) -> PeerReplicationStatus {
        let blocked_bytes = self.batch_awaiting_ring_space.as_ref().map_or(0, |(_, frame)| frame.len());
        PeerReplicationStatus {
            peer: self.peer,
            incarnation: self.incarnation,
            link_number: self.link_number,
            unsent_change_log_entries: if self.link_number.is_some() {
                log_head.saturating_sub(self.change_log_cursor)
            } else {
                0
            },
            pending_bytes: (self.unacked_bytes + blocked_bytes + self.batch_writer.len()) as u64,
            batches_unacked: self.unacked_batches.len() as u64,
            awaiting_ack_since: self
                .unacked_batches
                .front()
                .map(|it| it.first_item_added_at.max(self.last_ack_at)),
            are_acks_slow: self.slow_acks.is_slow,
            acked_below_seq: self.replicated_below_seq,
            outgoing_resync_progress: self
                .outgoing_resync
                .as_ref()
                .map(|r| (r.resync_number, r.started_at.0, r.sessions_sent)),
            incoming_resync_progress: self
                .newest_incoming_resync()
                .map(|r| (r.resync_number, r.started_at.0, self.incoming_resync.is_none())),
            pending_resync_reason: self
                .outgoing_resync_request
                .as_ref()
                .or(self.pending_resync_request.as_ref())
                .map(|request| request.reason),
            is_table_full: self.table_full_reported,
            repaired_sessions: self.comparison.repairs.repaired_sessions,
            tables_agreed_at: self.comparison.agreed_at,
            rounds_with_repairs: self.comparison.rounds_with_repairs,
            sent: self.sent_counters,
            received: self.received_counters,
            rejected_records_by_reason: self
                .rejected_by_reason
                .iter()
                .map(|(reason, n)| (*reason, *n))
                .collect(),
            resync_counts_by_reason: self.resync_counts_by_reason,
        }
    }
}
