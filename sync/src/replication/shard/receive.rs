//! Receive path of a shard: applies messages from the node's I/O tasks and items from peers.

use super::peer::{PeerReplication, PendingIdleQueryAnswer};
use super::{ReceivedBatchItem, ResyncReason, ShardChannel, ShardEvent, ShardMessage, ShardReplicator};
use crate::replication::comparison_message::ComparisonMessage;
use std::sync::Arc;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{ApplyOutcome, BATCH_MAX, PeerIndex, ShardState};
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_dataplane::time::Now;

/// Maximum number of messages processed per run, regardless of their size.
const MAX_MESSAGES_PER_EXCHANGE: usize = 256;

impl ShardReplicator {
    /// Processes messages until the queue is empty or the run's budget is exhausted.
    pub(super) fn process_queued_messages(
        &mut self,
        state: &mut ShardState,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        let mut budget = self.config.records_per_exchange;
        for _ in 0..MAX_MESSAGES_PER_EXCHANGE {
            if budget == 0 {
                return;
            }
            let Some(message) = channel.next_message() else {
                // Resume ageing only now that all updates queued before `ResumeAgeing` have been applied.
                if std::mem::take(&mut self.ageing_resume_pending) {
                    self.ageing_suspended = false;
                    state.set_ageing_suspended(false);
                }
                return;
            };
            if let ShardMessage::Items { items, .. } = &message {
                budget = budget.saturating_sub(items.iter().map(record_count).sum());
            }
            self.handle_message(message, state, now, channel);
        }
    }

    fn handle_message(
        &mut self,
        message: ShardMessage,
        state: &mut ShardState,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        match message {
            ShardMessage::SetNames(names) => self.names = names,
            ShardMessage::SetView(view) => self.set_cluster_view(view, state, now),
            ShardMessage::SetFormat(format) => self.cluster_format = format,
            ShardMessage::SetNatPorts(ports) => state.set_snat_port_blocks(ports),
            ShardMessage::ResumeAgeing => self.ageing_resume_pending = true,
            ShardMessage::ConfirmPolicy(at) => self.mark_policy_current(state, at),
            ShardMessage::LinkUp { peer, incarnation, link, streams, .. } => {
                self.on_link_up(peer, incarnation, link, streams, state, now)
            }
            ShardMessage::LinkDown { peer, link } => {
                let config = self.config;
                if let Some(peer_state) = self.peer_on_link_mut(peer, link) {
                    peer_state.on_link_down(&config, now);
                    state.handle_peer_disconnect(peer, peer_state.incarnation, now);
                }
            }
            ShardMessage::StartResync { peer, number } => self.begin_resync(peer, number, now),
            ShardMessage::Items { peer, link, stream, number, sent_at, items } => {
                let Some(peer_state) = self.peer_on_link_mut(peer, link) else {
                    self.batches_from_closed_links += 1;
                    return;
                };
                peer_state.received_counters.batches += 1;
                let excess_delay_ms = peer_state.delay_baseline.measure_excess_delay_ms(sent_at, now);
                let mut items: std::vec::IntoIter<ReceivedBatchItem> = items.into_iter();
                while items.len() > 0 {
                    state
                        .replica_reader()
                        .prefetch_sessions(items.as_slice().iter().take(BATCH_MAX).filter_map(item_tuple));
                    for mut item in items.by_ref().take(BATCH_MAX) {
                        item.add_transit_delay(excess_delay_ms);
                        self.apply_batch_item(peer, stream, item, state, now, channel);
                    }
                }
                channel.emit_event(ShardEvent::BatchApplied { peer, link, stream, number });
            }
            ShardMessage::Acked { peer, link, number, received_at } => {
                self.on_ack(peer, link, number, received_at, channel)
            }
            ShardMessage::PeerTableFull { peer, link, is_full } => {
                if let Some(peer_state) = self.peer_on_link_mut(peer, link) {
                    peer_state.is_peer_table_full = is_full;
                }
            }
            ShardMessage::PeerDied { peer, incarnation } => state.handle_peer_death(peer, incarnation, now),
        }
    }

    fn set_cluster_view(&mut self, view: Arc<ClusterLivenessView>, state: &mut ShardState, now: Now) {
        if state
            .cluster_view()
            .is_none_or(|old| old.owner_candidates_digest() != view.owner_candidates_digest())
        {
            self.peers.iter_mut().flatten().for_each(|peer_state| peer_state.on_view_change());
        }
        state.set_cluster_view(view);
        state.take_resync_requests(|peer| {
            if let Some(peer_state) = self.peer_mut(peer) {
                peer_state.request_incoming_resync(ResyncReason::SessionOriginNodeDied, now);
            }
        });
    }

    fn on_link_up(
        &mut self,
        peer: PeerIndex,
        incarnation: NodeIncarnation,
        link: u64,
        streams: u16,
        state: &ShardState,
        now: Now,
    ) {
        let (config, released_below) = (self.config, self.tombstones_released_below_seq);
        let Some(slot) = self.peers.get_mut(usize::from(peer.0)) else { return };
        let is_known_incarnation =
            slot.as_ref().is_some_and(|peer_state| peer_state.incarnation == incarnation);
        let peer_state =
            slot.get_or_insert_with(|| Box::new(PeerReplication::new(peer, incarnation, &config)));
        if peer_state.incarnation.node != incarnation.node {
            // The index of a former member has been reused. The engine still has marks of its generations.
            **peer_state = PeerReplication {
                latest_resync_sweep_generation: peer_state.latest_resync_sweep_generation,
                ..PeerReplication::new(peer, incarnation, &config)
            };
        }
        if !is_known_incarnation {
            peer_state.reset_for_incarnation(incarnation, state.change_log_head(), now);
        } else if peer_state.acked_below_seq < released_below && !peer_state.needs_resync {
            // Tombstones that the peer has not received have already been released.
            peer_state.mark_out_of_sync(ResyncReason::Joined, state.change_log_head(), now);
        }
        peer_state.begin_link(link, streams, &config, now);
        peer_state.comparison.begin_link(state, incarnation, streams, now);
    }

    fn apply_batch_item(
        &mut self,
        peer: PeerIndex,
        stream: u16,
        item: ReceivedBatchItem,
        state: &mut ShardState,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        if let ReceivedBatchItem::QueriesAnswered { number, count } = item {
            return self.idle_queries.record_answers(peer, number, count);
        }
        let digest = || state.cluster_view().map_or(0, |view| view.owner_candidates_digest());
        let Some(peer_state) = self.peer_mut(peer) else { return };
        match item {
            ReceivedBatchItem::Session(replica) => {
                let generation = peer_state
                    .sweep_generation_by_stream
                    .get(usize::from(stream))
                    .copied()
                    .unwrap_or(peer_state.incarnation_first_sweep_generation);
                let id = replica.origin.id;
                if id.origin_node != peer_state.incarnation.node
                    && state.cluster_view().is_some_and(|view| view.owner(id) != peer_state.incarnation)
                {
                    peer_state.last_non_owner_update_at = Some(now);
                }
                let outcome =
                    state.apply_session_record(peer, peer_state.incarnation, generation, &replica, now);
                peer_state.count_apply_outcome(outcome, false, now, channel);
            }
            ReceivedBatchItem::Deletion(deletion) => {
                let outcome = state.apply_deletion(peer, peer_state.incarnation, &deletion, now);
                peer_state.count_apply_outcome(outcome, true, now, channel);
            }
            ReceivedBatchItem::Comparison(ComparisonMessage::Round(number, step)) => {
                peer_state.comparison.receive(number, step, now)
            }
            ReceivedBatchItem::Comparison(_) if peer_state.is_resyncing() => {
                peer_state.comparison.repairs.may_differ = true
            }
            ReceivedBatchItem::Comparison(ComparisonMessage::Sessions(step, sessions)) => {
                peer_state.comparison.repairs.receive(step, sessions, state, now)
            }
            ReceivedBatchItem::Pinhole(pinhole) => state.apply_peer_pinhole(&pinhole, now),
            ReceivedBatchItem::RetainedTimeout(retained) => state.apply_retained_timeout(&retained),
            ReceivedBatchItem::Supplement { id, tuple, supplement } => {
                state.apply_supplement(peer_state.incarnation, id, &tuple, &supplement)
            }
            ReceivedBatchItem::ResyncBegin { number, view_digest } => {
                peer_state.on_resync_begin(stream, number, view_digest == digest(), state, now);
                state.note_resync_start(peer, peer_state.latest_resync_sweep_generation);
            }
            ReceivedBatchItem::ResyncEnd { number, view_digest } => {
                peer_state.on_resync_end(stream, number, view_digest == digest())
            }
            ReceivedBatchItem::IdleQueries { number: request_number, queries } => {
                queries.iter().for_each(|query| state.answer_idle_query(query, now));
                let answered_query_count = queries.len() as u32;
                peer_state.received_counters.idle_queries += u64::from(answered_query_count);
                peer_state.queue_idle_query_answer(PendingIdleQueryAnswer {
                    send_after_change_log_seq: state.change_log_head(),
                    querying_peer_shard: stream,
                    request_number,
                    answered_query_count,
                });
            }
            ReceivedBatchItem::QueriesAnswered { .. } => {}
        }
    }
}

impl PeerReplication {
    fn count_apply_outcome(
        &mut self,
        outcome: ApplyOutcome,
        is_deletion: bool,
        now: Now,
        channel: &mut dyn ShardChannel,
    ) {
        let counts = &mut self.received_counters;
        match outcome {
            ApplyOutcome::New | ApplyOutcome::Merged if is_deletion => counts.deletions_applied += 1,
            ApplyOutcome::New => counts.replicas_created += 1,
            ApplyOutcome::Merged => counts.sessions_merged += 1,
            ApplyOutcome::Unchanged => counts.records_without_effect += 1,
            ApplyOutcome::Corrected => counts.answered_with_newer_state += 1,
            ApplyOutcome::Refused(reason) => {
                counts.rejected_records += 1;
                *self.rejected_by_reason.entry(reason.into_str()).or_default() += 1;
            }
            ApplyOutcome::NoCapacity => {
                counts.dropped_table_full += 1;
                self.sessions_dropped_table_full += 1;
                if self.pending_resync_request.is_none() {
                    self.request_incoming_resync(ResyncReason::CapacityRestored, now);
                }
                if let (false, Some(link)) = (self.table_full_reported, self.link_number) {
                    self.table_full_reported = true;
                    channel.emit_event(ShardEvent::TableFull { peer: self.peer, link });
                }
            }
        }
    }
}

/// Returns the tuple of the session that the item updates or deletes.
fn item_tuple(item: &ReceivedBatchItem) -> Option<&Tuple> {
    match item {
        ReceivedBatchItem::Session(record) => Some(&record.origin.tuple),
        ReceivedBatchItem::Deletion(deletion) => Some(&deletion.tuple),
        _ => None,
    }
}

/// Returns how much of an exchange's budget the item uses.
fn record_count(item: &ReceivedBatchItem) -> usize {
    match item {
        ReceivedBatchItem::Comparison(ComparisonMessage::Sessions(_, sessions)) => sessions.len(),
        _ => 1,
    }
}
