//! Per-worker replication: schedules local changes for each peer, and applies the changes that peers send.
//!
//! A [`ShardReplicator`] runs next to the engine on its worker thread and does no I/O. It reads messages from
//! [`ShardChannel::next_message`] and writes frames to [`ShardChannel::send_frame`]. In each iteration of its
//! loop, the worker:
//!
//! 1. calls [`ShardReplicator::detect_stall`], before any session can expire;
//! 2. runs the engine;
//! 3. calls [`ShardReplicator::exchange_records`], whose work is bounded by [`ShardReplicatorConfig::records_per_exchange`].
//!
//! | module | responsibility |
//! |---|---|
//! | `channel` | interface to the rest of the node: incoming messages and outgoing events |
//! | `peer` | per-peer state |
//! | `send` | batches from the change log and resyncs, back-pressure, acknowledgements |
//! | `receive` | applying messages and items |
//! | `incoming_resync` | progress of a resync from a peer, sweeping stale sessions |
//! | `idle_query` | idle queries before a shared session expires |
//! | `comparison`, `repair` | background comparison of the tables, and repair of the differences |
//! | `rtt` | round-trip time estimate |
//! | `slow_acks` | detection of a peer that is too slow for `balance` |
//! | `delay_baseline` | excess transit delay of a received batch, which is added to its ages |
//! | `log_head_history` | log position from which local observations may not have reached all nodes |
//! | `status` | status reporting |

mod channel;
mod comparison;
mod delay_baseline;
mod idle_query;
mod incoming_resync;
mod log_head_history;
mod peer;
mod receive;
mod repair;
mod rtt;
mod send;
mod slow_acks;
mod status;
#[cfg(test)]
mod tests;

pub use super::message::ResyncReason;
pub use channel::{ReceivedBatchItem, ShardChannel, ShardEvent, ShardMessage};
pub use status::{PeerReplicationStatus, ReceivedCounters, SentCounters, ShardStatus};

use crate::format::Format;
use idle_query::PendingIdleQueries;
use log_head_history::ChangeLogHeadHistory;
use peer::PeerReplication;
use std::sync::Arc;
use tidegate_dataplane::engine::{AckWatermarks, PEERS_MAX, PeerIndex, ShardState};
use tidegate_dataplane::injected_bug::{InjectedBug, is_injected};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_rules::{BATCH_DELAY_MS, BUSY_BATCH_DELAY_MS, URGENT_BATCH_DELAY_MS};

/// Polling interval while work is pending.
const PENDING_WORK_POLL_INTERVAL_MS: u64 = 1;

/// Batching, flow control and timeout settings of a [`ShardReplicator`].
#[derive(Clone, Copy, Debug)]
pub struct ShardReplicatorConfig {
    /// Size at which a batch is sent immediately.
    pub flush_threshold_bytes: usize,
    /// Interval between batches while latency matters: the peer is forwarding packets of sessions that it
    /// does not own, or this node holds first packets until peers acknowledge their sessions. The first
    /// change after an idle period is sent immediately. Later changes are sent together at the end of the
    /// interval.
    pub low_latency_batch_interval_ms: u64,
    /// Interval between batches while latency does not matter (see `low_latency_batch_interval_ms`).
    pub batch_interval_ms: u64,
    /// Replaces `batch_interval_ms` while many changes are pending.
    pub busy_batch_interval_ms: u64,
    /// Number of full batches that may accumulate during the interval while latency does not matter (see
    /// `low_latency_batch_interval_ms`). They are sent together, so that the peer wakes up only once.
    pub max_coalesced_batches: usize,
    /// Approximate number of records that one call of [`ShardReplicator::exchange_records`] receives, and sends to each
    /// peer.
    pub records_per_exchange: usize,
    /// Maximum number of unacknowledged batches per peer. At the limit, sending stops and changes stay in the
    /// log, where a session's newer entry supersedes its older one.
    pub max_unacked_batches: usize,
    /// Timeout for answers to idle queries, before a shared session expires.
    pub idle_query_timeout_ms: u64,
    /// Gap between two loop iterations above which the worker counts as stalled. `None` selects the view's
    /// detection time.
    pub stall_threshold_ms: Option<u64>,
    /// How long tombstones are kept for a peer whose link is down. A peer that reconnects within this time
    /// resumes where it left off.
    pub tombstone_retention_ms: u64,
    /// Interval between two background comparisons with a peer.
    pub comparison_interval_ms: u64,
}

impl Default for ShardReplicatorConfig {
    fn default() -> Self {
        ShardReplicatorConfig {
            flush_threshold_bytes: 32 * 1024,
            low_latency_batch_interval_ms: URGENT_BATCH_DELAY_MS.into(),
            batch_interval_ms: BATCH_DELAY_MS.into(),
            busy_batch_interval_ms: BUSY_BATCH_DELAY_MS.into(),
            max_coalesced_batches: 4,
            records_per_exchange: 512,
            max_unacked_batches: 1024,
            idle_query_timeout_ms: 200,
            stall_threshold_ms: None,
            tombstone_retention_ms: 30_000,
            comparison_interval_ms: 10_000,
        }
    }
}

/// The replication state of one worker.
///
/// In each iteration of the worker loop, call [`ShardReplicator::detect_stall`] first, then run the engine,
/// then call [`ShardReplicator::exchange_records`]. Before sleeping, consult [`ShardReplicator::has_records_to_send`] and
/// [`ShardReplicator::next_poll_ms`].
#[derive(Debug)]
pub struct ShardReplicator {
    config: ShardReplicatorConfig,
    names: Arc<NameRegistry>,
    /// Only compared with [`Format::FIRST_WITH_EDGE_CLAIMS`].
    cluster_format: Format,
    /// State of every peer that has ever connected, by peer index.
    peers: [Option<Box<PeerReplication>>; PEERS_MAX],
    idle_queries: PendingIdleQueries,
    change_log_head_history: ChangeLogHeadHistory,
    /// When [`ShardReplicator::detect_stall`] was last called.
    last_iteration_at: Option<Now>,
    ageing_suspended: bool,
    /// [`ShardMessage::ResumeAgeing`] has arrived, and ageing resumes once all queued messages have been
    /// applied.
    ageing_resume_pending: bool,
    /// When this worker's last stall ended. `Some` until its policy has been confirmed as current.
    policy_possibly_stale_since: Option<Now>,
    stall_count: u64,
    batches_from_closed_links: u64,
    /// Tombstones below this change log sequence number have been released, because no peer needs them.
    tombstones_released_below_seq: u64,
    any_peer_acked_below_seq: u64,
    all_peers_acked_below_seq: u64,
    /// The round-trip time ([`rtt::RttEstimator`]) of the slowest peer, as last passed to the engine.
    slowest_rtt_us: Option<u64>,
}

impl ShardReplicator {
    pub fn new(config: ShardReplicatorConfig) -> ShardReplicator {
        ShardReplicator {
            config,
            names: Arc::default(),
            cluster_format: Format::PREVIOUS,
            peers: Default::default(),
            idle_queries: PendingIdleQueries::default(),
            change_log_head_history: ChangeLogHeadHistory::default(),
            last_iteration_at: None,
            ageing_suspended: false,
            ageing_resume_pending: false,
            policy_possibly_stale_since: None,
            stall_count: 0,
            batches_from_closed_links: 0,
            tombstones_released_below_seq: 0,
            any_peer_acked_below_seq: u64::MAX,
            all_peers_acked_below_seq: u64::MAX,
            slowest_rtt_us: None,
        }
    }

    /// Detects a worker stall, if the view contains a live peer. Must be called first in each iteration of
    /// the worker loop.
    ///
    /// After a stall longer than the detection time, ageing is suspended until the queued updates have been
    /// applied ([`ShardMessage::ResumeAgeing`]), and forwarding is suspended until the policy is confirmed as
    /// current ([`ShardMessage::ConfirmPolicy`]).
    pub fn detect_stall(&mut self, state: &mut ShardState, now: Now, channel: &mut dyn ShardChannel) {
        let gap_ms = self.last_iteration_at.map_or(0, |last_iteration_at| now.ms_since(last_iteration_at));
        self.last_iteration_at = Some(now);
        let Some(view) = state.cluster_view().filter(|view| view.alive_nodes().len() > 1) else { return };
        if gap_ms > self.config.stall_threshold_ms.unwrap_or(u64::from(view.failure_detection_ms).max(1)) {
            self.stall_count += 1;
            (self.ageing_suspended, self.ageing_resume_pending) = (true, false);
            state.set_ageing_suspended(true);
            self.policy_possibly_stale_since = Some(now);
            state.set_policy_stale(true);
            channel.emit_event(ShardEvent::Stalled { duration_ms: gap_ms });
        }
    }

    fn mark_policy_current(&mut self, state: &mut ShardState, confirmed_at: Now) {
        // Ignore a confirmation that predates the latest stall.
        if self.policy_possibly_stale_since.is_some_and(|since| since <= confirmed_at) {
            self.policy_possibly_stale_since = None;
            state.set_policy_stale(false);
        }
    }

    /// Applies updates from peers and sends local changes to them. Must be called last in each iteration of
    /// the worker loop. Does nothing if the engine is not replicating.
    pub fn exchange_records(&mut self, state: &mut ShardState, now: Now, channel: &mut dyn ShardChannel) {
        if !state.is_replicating() {
            return;
        }
        self.change_log_head_history.record_head_if_due(now, state.change_log_head());
        self.process_queued_messages(state, now, channel);
        self.report_resync_progress(state, now, channel);
        self.sweep_stale_replicas(state, now, channel);
        self.report_absent_peers(state, now);
        self.advance_idle_query_rounds(state, now);
        self.advance_comparisons(state, now);
        self.send_due_records(state, now, channel);
        self.emit_resync_requests(state, now, channel);
        self.update_ack_state(state, now);
    }

    /// Returns the time after which the worker must run again even without a wake-up, or `None` if no work is
    /// pending. Pending work includes unsent items, a frame blocked by a full ring, a resync, a sweep and
    /// idle queries.
    pub fn next_poll_ms(&self, state: &ShardState, now: Now) -> Option<u64> {
        let peer_delays = self
            .peers
            .iter()
            .flatten()
            .filter_map(|peer_state| peer_state.next_poll_ms(state, &self.config, now));
        peer_delays
            .chain(
                (self.idle_queries.sessions_awaiting_answers() > 0).then_some(PENDING_WORK_POLL_INTERVAL_MS),
            )
            .min()
    }

    /// Returns true if more records can be sent immediately, because [`ShardReplicator::exchange_records`] does only a
    /// bounded amount of work.
    pub fn has_records_to_send(&self, state: &ShardState, now: Now) -> bool {
        self.peers.iter().flatten().any(|peer_state| peer_state.has_records_to_send(state, &self.config, now))
    }

    /// Returns true if acknowledgements are urgent, because held packets, the completion of a resync or
    /// further batches depend on them. Otherwise they can wait until the worker wakes up for another reason.
    pub fn needs_acks_urgently(&self, state: &ShardState) -> bool {
        let mut linked = self.peers.iter().flatten().filter(|peer_state| peer_state.link_number.is_some());
        state.has_packets_awaiting_acks() || linked.any(|peer_state| peer_state.waits_for_acks(&self.config))
    }

    /// Returns the log sequence number below which at least one in-sync peer has all changes, or `u64::MAX`
    /// if no peer is in sync.
    pub fn any_peer_acked_below_seq(&self) -> u64 {
        self.any_peer_acked_below_seq
    }

    /// Returns the log sequence number below which every in-sync peer has all changes, or `u64::MAX` if no
    /// peer is in sync. The result is 0 while such a peer is disconnected or has a full table.
    pub fn all_peers_acked_below_seq(&self) -> u64 {
        self.all_peers_acked_below_seq
    }

    pub fn status(&self, state: &ShardState) -> ShardStatus {
        let change_log_head = state.change_log_head();
        ShardStatus {
            peers: self.peers.iter().flatten().map(|peer_state| peer_state.status(change_log_head)).collect(),
            change_log_head,
            ageing_suspended: self.ageing_suspended,
            stall_count: self.stall_count,
            pending_idle_queries: self.idle_queries.sessions_awaiting_answers(),
            batches_from_closed_links: self.batches_from_closed_links,
        }
    }

    fn peer_mut(&mut self, peer: PeerIndex) -> Option<&mut PeerReplication> {
        self.peers.get_mut(usize::from(peer.0))?.as_deref_mut()
    }

    /// Returns the peer's state if `link` is its current link.
    fn peer_on_link_mut(&mut self, peer: PeerIndex, link: u64) -> Option<&mut PeerReplication> {
        self.peer_mut(peer).filter(|peer_state| peer_state.link_number == Some(link))
    }

    /// Tells the engine which sessions may exist on a peer that is missing this node's deletions.
    fn report_absent_peers(&self, state: &mut ShardState, now: Now) {
        let Some(view) = state.cluster_view() else { return };
        let last_linked_at = self.peers.iter().flatten().filter_map(|peer| match peer.link_number {
            None => Some(peer.link_down_at),
            Some(_) => (peer.needs_resync || !view.is_alive(peer.incarnation)).then_some(now),
        });
        // A member that has never been linked may have the sessions that are older than this process.
        let latest: Option<Now> = last_linked_at.max().or(view.has_unreachable_members.then_some(Now(0)));
        state.set_absent_peer_last_linked_at(latest);
        let linked = self.peers.iter().flatten().filter(|peer| peer.link_number.is_some());
        state.set_linked_nodes(linked.map(|peer| peer.incarnation.node));
    }

    fn advance_comparisons(&mut self, state: &ShardState, now: Now) {
        if is_injected(InjectedBug::RepairSkipped) {
            return;
        }
        for peer in self.peers.iter_mut().flatten().filter(|peer| peer.link_number.is_some()) {
            if !peer.is_resyncing() {
                peer.comparison.start_round_if_due(state, self.config.comparison_interval_ms, now);
            }
            peer.comparison.advance(state, peer.incarnation, now);
        }
    }

    /// Emits the resync requests that are due, unless a resync in that direction is already running. A
    /// request caused by a full session table waits until enough slots are free.
    fn emit_resync_requests(&mut self, state: &ShardState, now: Now, channel: &mut dyn ShardChannel) {
        for peer_state in self.peers.iter_mut().flatten() {
            let Some(link) = peer_state.link_number else { continue };
            let (peer, last_resync_number) = (peer_state.peer, peer_state.last_outgoing_resync_number);
            let is_receiving = peer_state.newest_incoming_resync().is_some();
            let mut emit_if_due = |request: &mut peer::PendingResyncRequest| {
                if request.reschedule_if_due(now) {
                    channel.emit_event(ShardEvent::ResyncNeeded {
                        peer,
                        link,
                        reason: request.reason,
                        last_resync_number,
                    });
                }
            };
            if let Some(request) = &mut peer_state.outgoing_resync_request {
                emit_if_due(request);
            }
            if let Some(request) = peer_state.pending_resync_request.as_mut().filter(|_| !is_receiving) {
                let (used, capacity) = state.session_count_and_capacity();
                let free_slots = u64::from(capacity.saturating_sub(used));
                if request.reason != ResyncReason::CapacityRestored
                    || free_slots
                        >= peer_state.sessions_dropped_table_full.min(u64::from(capacity / 16)).max(1)
                {
                    emit_if_due(request);
                }
            }
        }
    }

    /// Updates the engine's round-trip time and acknowledged log positions, and releases the tombstones that
    /// no peer needs.
    fn update_ack_state(&mut self, state: &mut ShardState, now: Now) {
        if let Some(policy) = state.policy().filter(|_| state.has_balanced_ports()) {
            let limit_ms: u64 = policy.replication().slow_ack_ms();
            self.peers.iter_mut().flatten().for_each(|peer| peer.detect_slow_acks(limit_ms, now));
        }
        let linked = self.peers.iter_mut().flatten().filter(|peer| peer.link_number.is_some());
        let slowest_us = linked.map(|peer| peer.update_rtt_us(now)).max();
        if let Some(us) = slowest_us.filter(|us| self.slowest_rtt_us != Some(*us)) {
            self.slowest_rtt_us = Some(us);
            state.set_peer_round_trip_us(us);
        }
        let retention_ms = self.config.tombstone_retention_ms;
        let peers = || self.peers.iter().flatten();
        let needed = peers()
            .filter(|peer| peer.link_number.is_some() || now.ms_since(peer.link_down_at) < retention_ms)
            .map(|peer| peer.acked_below_seq);
        let release_below = needed.min().unwrap_or(state.change_log_head());
        let Some(view) = state.cluster_view() else { return };
        let in_sync_peers =
            || view.in_sync_nodes().iter().filter(|incarnation| **incarnation != view.local_node);
        let linked_peer = |incarnation: &NodeIncarnation| {
            peers().find(|peer| peer.incarnation == *incarnation && peer.link_number.is_some())
        };
        let confirmed_below =
            |peer: &PeerReplication| if peer.is_peer_table_full { 0 } else { peer.replicated_below_seq };
        let positions = in_sync_peers()
            .map(|incarnation| linked_peer(incarnation).map_or(0, |peer| confirmed_below(peer)));
        let (one, all) =
            positions.fold((None, u64::MAX), |(one, all): (Option<u64>, u64), confirmed_below| {
                (Some(one.map_or(confirmed_below, |one| one.max(confirmed_below))), all.min(confirmed_below))
            });
        (self.any_peer_acked_below_seq, self.all_peers_acked_below_seq) = (one.unwrap_or(u64::MAX), all);
        // First packets that are held until peers acknowledge their sessions wait only for connected peers. A
        // peer that is reachable only from a third node cannot acknowledge, and would only delay them.
        let connected = || in_sync_peers().filter_map(linked_peer).map(|peer| &**peer);
        let timeout_ms: u64 = state.policy().map_or(0, |it| it.replication().setup_ack_timeout_ms.into());
        let is_silent = |peer: &PeerReplication| {
            let awaited = peer.unacked_batches.iter().find(|batch| batch.is_urgent);
            awaited.is_some_and(|it| now.ms_since(it.first_item_added_at.max(peer.last_ack_at)) >= timeout_ms)
        };
        let forwarding = connected().filter(|peer| {
            confirmed_below(peer) > 0 && !is_silent(peer) && !state.is_peer_drained(peer.incarnation.node)
        });
        let watermarks = AckWatermarks {
            by_any_peer: connected().map(confirmed_below).max().unwrap_or(u64::MAX),
            by_all_peers: connected().map(confirmed_below).min().unwrap_or(u64::MAX),
            // The peer needs only the new session, so the automatic wait does not depend on the end of a resync.
            by_forwarding_peers: forwarding.map(|peer| peer.acked_below_seq).min().unwrap_or(u64::MAX),
        };
        state.set_peer_ack_watermarks(watermarks);
        if release_below > self.tombstones_released_below_seq {
            self.tombstones_released_below_seq = release_below;
            state.mark_tombstones_acked_below(release_below);
        }
    }
}
