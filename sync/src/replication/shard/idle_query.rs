//! Idle queries. Before the owner expires a session that other nodes have also seen, it asks its peers about
//! more recent packets and waits a bounded time for their answers
//! (`docs/internals/replication.md#who-decides`).

use super::ShardReplicator;
use crate::replication::message::MAX_IDLE_QUERIES_PER_REQUEST;
use std::collections::VecDeque;
use tidegate_dataplane::engine::{IdleQuery, PeerIndex, ShardState};
use tidegate_dataplane::table::SlotId;
use tidegate_dataplane::time::Now;

/// Maximum number of outstanding query rounds. Further idle sessions keep forwarding, and expire later when a
/// round is available.
const MAX_OUTSTANDING_QUERY_ROUNDS: usize = 64;

/// A set of idle queries that is sent to every peer.
#[derive(Debug)]
struct IdleQueryRound {
    round_number: u64,
    deadline: Now,
    slots_and_queries: Vec<(SlotId, IdleQuery)>,
    /// Number of outstanding answers for each peer.
    outstanding_answer_count_by_peer: Vec<(PeerIndex, u32)>,
    /// Connected peers that have not been queried yet, because their outgoing batches are backed up.
    unqueried_peers: Vec<PeerIndex>,
    /// A live peer has no link and cannot answer, so the round runs until its deadline.
    has_live_peer_without_link: bool,
    /// A member was unreachable when the round began, so the round does not wait for its answer.
    has_absent_peer: bool,
}

/// The outstanding rounds of idle queries.
#[derive(Debug, Default)]
pub(super) struct PendingIdleQueries {
    rounds: VecDeque<IdleQueryRound>,
    last_request_number: u64,
}

impl PendingIdleQueries {
    /// Returns the number of sessions that are waiting for answers.
    pub(super) fn sessions_awaiting_answers(&self) -> u64 {
        self.rounds.iter().map(|round| round.slots_and_queries.len() as u64).sum()
    }

    /// Records that `peer` has answered `count` queries of round `number`.
    pub(super) fn record_answers(&mut self, peer: PeerIndex, number: u64, count: u32) {
        let Some(round) = self.rounds.iter_mut().find(|round| round.round_number == number) else { return };
        if let Some((_, outstanding)) =
            round.outstanding_answer_count_by_peer.iter_mut().find(|(queried, _)| *queried == peer)
        {
            *outstanding = outstanding.saturating_sub(count);
        }
    }
}

impl ShardReplicator {
    /// Completes the rounds that are fully answered or have timed out, which expires the sessions that are
    /// still idle. Then starts a round for the idle sessions that the engine's ageing sweep has found. Does
    /// nothing while ageing is suspended after a stall.
    pub(super) fn advance_idle_query_rounds(&mut self, state: &mut ShardState, now: Now) {
        if self.ageing_suspended {
            return;
        }
        self.send_pending_queries(now);
        self.idle_queries.rounds.retain(|round| {
            let all_queried = !round.has_live_peer_without_link && round.unqueried_peers.is_empty();
            let is_answered = all_queried
                && round.outstanding_answer_count_by_peer.iter().all(|(_, outstanding)| *outstanding == 0);
            if !is_answered && now < round.deadline {
                return true;
            }
            round.slots_and_queries.iter().for_each(|(slot, query)| {
                state.complete_idle_query(*slot, query.id, is_answered && !round.has_absent_peer, now)
            });
            false
        });
        if self.idle_queries.rounds.len() >= MAX_OUTSTANDING_QUERY_ROUNDS {
            return;
        }
        let mut slots_and_queries = Vec::new();
        state.take_idle_queries(MAX_IDLE_QUERIES_PER_REQUEST, &mut slots_and_queries);
        if slots_and_queries.is_empty() {
            return;
        }
        self.idle_queries.last_request_number += 1;
        let (round_number, count) = (self.idle_queries.last_request_number, slots_and_queries.len() as u32);
        let alive_peers = state
            .cluster_view()
            .map_or(0, |view| view.alive_nodes().iter().filter(|node| **node != view.local_node).count());
        let linked = self.peers.iter().flatten().filter(|peer_state| peer_state.link_number.is_some());
        let unqueried_peers: Vec<PeerIndex> = linked.map(|peer_state| peer_state.peer).collect();
        let has_live_peer_without_link = unqueried_peers.len() < alive_peers;
        let deadline = Now(now.0 + self.config.idle_query_timeout_ms);
        let outstanding_answer_count_by_peer = unqueried_peers.iter().map(|peer| (*peer, count)).collect();
        self.idle_queries.rounds.push_back(IdleQueryRound {
            round_number,
            deadline,
            slots_and_queries,
            outstanding_answer_count_by_peer,
            unqueried_peers,
            has_live_peer_without_link,
            has_absent_peer: state.cluster_view().is_some_and(|view| view.has_unreachable_members),
        });
        self.send_pending_queries(now);
    }

    /// Sends the queries that back-pressure has delayed so far. Sending to a peer restarts the round's
    /// deadline.
    fn send_pending_queries(&mut self, now: Now) {
        for round in &mut self.idle_queries.rounds {
            let find_peer = |peer: &PeerIndex| {
                self.peers.get(usize::from(peer.0)).and_then(|peer_state| peer_state.as_deref())
            };
            if !round
                .unqueried_peers
                .iter()
                .filter_map(find_peer)
                .any(|peer_state| peer_state.link_number.is_none() || peer_state.can_send_idle_queries())
            {
                continue;
            }
            let queries: Vec<IdleQuery> = round.slots_and_queries.iter().map(|(_, query)| *query).collect();
            let (number, deadline) = (round.round_number, &mut round.deadline);
            round.unqueried_peers.retain(|peer| {
                let peer_state =
                    self.peers.get_mut(usize::from(peer.0)).and_then(|peer_state| peer_state.as_deref_mut());
                let Some(peer_state) = peer_state.filter(|peer_state| peer_state.link_number.is_some())
                else {
                    return false;
                };
                if !peer_state.can_send_idle_queries() {
                    return true;
                }
                if peer_state.batch_writer.is_empty() {
                    peer_state.batch_started_at = now;
                }
                peer_state.batch_writer.add_idle_queries(number, &queries);
                peer_state.sent_counters.idle_queries += queries.len() as u64;
                *deadline = Now(now.0 + self.config.idle_query_timeout_ms);
                false
            });
        }
    }
}
