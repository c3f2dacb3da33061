//! Ends sessions, and catches up with connections that have closed in the XDP fast path.

use crate::addr::proto;
use crate::engine::ageing::{ResetStep, SessionResets};
use crate::engine::hot_flag;
use crate::engine::replication::{IdleQuery, deletion_record, is_permanently_replaceable};
use crate::engine::state::borrowers::Ending;
use crate::session::record::{SessionId, local_flag};
use crate::session::replica::{DeletionClaim, DeletionRecord};
use crate::session::{EndReason, State, tcp};
use crate::table::SlotId;

/// The TCP states that a connection can reach in the fast path, in order. The fast path never skips one.
const FASTPATH_TCP_STATES: [State; 4] =
    [State::Established, State::HalfClosed, State::TimeWait, State::Closed];

/// Time after a takeover in which hosts may still send through the previous node.
const TAKEOVER_OVERLAP_MS: u64 = 1_000;

impl Ending<'_> {
    /// Ends a session: counts the removal, reports it to peers, watchers and the log, and frees the slot
    /// immediately.
    pub(in crate::engine) fn end_session(&mut self, slot: SlotId, reason: EndReason) {
        match reason {
            EndReason::Aged => return self.age_out(slot, !self.replication.is_enabled()),
            EndReason::Cleared => self.queue_resets(slot, reason, true),
            _ => (),
        }
        self.end_session_with_claim(slot, reason, None);
    }

    /// Ends an expired session. `is_confirmed` is true if it cannot continue on any peer.
    pub(super) fn age_out(&mut self, slot: SlotId, is_confirmed: bool) {
        self.queue_resets(slot, EndReason::Aged, is_confirmed);
        self.end_session_with_claim(slot, EndReason::Aged, self.ownership().expiry_claim(slot));
    }

    /// Ends an idle session to free its slot. Its resets wait for the peers, which may refuse the deletion.
    pub(super) fn displace_idle(&mut self, slot: SlotId) {
        if !self.is_replicated(slot) {
            self.queue_resets(slot, EndReason::Aged, true);
        } else if let Some(resets) = self.required_resets(slot, EndReason::Aged) {
            let DeletionRecord { id, tuple, idle_ms, .. } =
                deletion_record(self.sessions, slot, EndReason::Aged, self.clock);
            if !self.reset_queue.held.hold(IdleQuery { id, tuple, idle_ms }, resets) {
                self.counters.resets_dropped += 2;
            }
        }
        self.end_session_with_claim(slot, EndReason::Aged, Some(DeletionClaim::IdleDisplacement));
    }

    /// Queues the resets of a displaced session, unless a peer's refusal has removed its tombstone.
    pub(super) fn release_held_resets(&mut self, id: SessionId, is_confirmed: bool) {
        if let Some(resets) = self.reset_queue.held.release(id)
            && self.replication.has_tombstone(id)
        {
            self.push_resets(resets, is_confirmed);
        }
    }

    /// Queues the resets that `tcp_rst` requires for a session that is about to end.
    pub(super) fn queue_resets(&mut self, slot: SlotId, reason: EndReason, is_confirmed: bool) {
        if let Some(resets) = self.required_resets(slot, reason) {
            let is_final = reason == EndReason::Cleared || !self.may_continue_in_other_session(slot);
            self.push_resets(resets, is_confirmed && is_final);
        }
    }

    pub(super) fn push_resets(
        &mut self,
        SessionResets { resets, step, was_on_standby }: SessionResets,
        is_confirmed: bool,
    ) {
        for reset in resets.into_iter().filter(|_| is_confirmed || !was_on_standby) {
            self.counters.resets_dropped += u64::from(!self.reset_queue.push(reset, step, is_confirmed));
        }
    }

    fn required_resets(&mut self, slot: SlotId, reason: EndReason) -> Option<SessionResets> {
        self.leave_fastpath(slot);
        self.evaluator().needs_resets(slot).then(|| self.resets_for(slot, reason))
    }

    pub(super) fn resets_for(&self, slot: SlotId, reason: EndReason) -> SessionResets {
        let was_on_peer: bool = !self.replication.was_last_packet_local(self.sessions, slot);
        let idle_ms: u64 = u64::from(self.sessions.hot(slot).idle_ms(self.clock.wrapping_ms_u32()));
        let was_on_standby = was_on_peer
            && idle_ms + TAKEOVER_OVERLAP_MS < self.clock.ms_since(self.reset_queue.last_standby_at);
        // By the time that a connection expires, live peers have reported its last packet.
        let may_be_outdated: bool = was_on_peer
            && (matches!(reason, EndReason::Cleared | EndReason::Denied)
                || self
                    .cluster_view
                    .as_ref()
                    .is_some_and(|it| self.ownership().involves_lost_peer(it, slot)));
        let step: ResetStep = if may_be_outdated { ResetStep::ResetThenProbe } else { ResetStep::Reset };
        SessionResets { resets: self.router().resets(slot), step, was_on_standby }
    }

    pub(super) fn is_replicated(&self, slot: SlotId) -> bool {
        self.replication.is_enabled()
            && !self.sessions.is_local_only(slot)
            && (self.sessions.is_shared_with_peer(slot)
                || self.replication.may_have_sent(self.sessions, slot))
    }

    /// Returns true if a peer may have picked up the connection midstream, and so knows nothing about this session.
    fn may_continue_in_other_session(&self, slot: SlotId) -> bool {
        self.replication.is_enabled()
            && !self.is_replicated(slot)
            && self.policy.as_ref().is_some_and(|it| !it.tcp().syn_check || it.tcp().has_unchecked_rules)
    }

    pub(super) fn leave_fastpath(&mut self, slot: SlotId) {
        self.sessions.unoffload(slot);
        if self.sessions.cold_lines(slot).has_local_flag(local_flag::TCP_STATE_STALE) {
            self.apply_fastpath_tcp_flags(slot);
        }
    }

    /// Like `end_session`, but queues no resets, and peers keep the session if `claim` does not hold for them.
    pub(in crate::engine) fn end_session_with_claim(
        &mut self,
        slot: SlotId,
        reason: EndReason,
        claim: Option<DeletionClaim>,
    ) {
        self.leave_fastpath(slot);
        let is_displaced: bool = claim == Some(DeletionClaim::IdleDisplacement);
        if is_displaced {
            self.counters.reaped_early.displace_idle += 1;
        } else if reason == EndReason::Aged {
            let hot = self.sessions.hot(slot);
            let (class, idle_ms) = (hot.timeout_class, hot.idle_ms(self.clock.wrapping_ms_u32()));
            // A displaced UDP session has a counter of its own.
            if hot.protocol != proto::UDP || self.sessions.is_past_timeout(slot, self.clock) {
                self.sessions.expiry_times().count_early_expiry(
                    class,
                    idle_ms,
                    &mut self.counters.reaped_early,
                );
            }
            let ([_, peer_replies], _) = self.replication.peer_packets_and_bytes(slot);
            self.unanswered_flows.record_if_unanswered(self.sessions, slot, peer_replies, self.clock);
        }
        self.replication.log_deletion(
            self.sessions,
            &mut self.counters.replication,
            slot,
            reason,
            claim,
            self.clock,
        );
        self.reporter().report_session_end(slot, reason, is_displaced);
        self.counters.sessions_ended_by_reason[reason as usize] += 1;
        self.remove_local(slot);
    }

    /// Removes the session locally and releases its counts and its NAT, ALG and replication state. Unlike `end_session`,
    /// this does not count the removal or report it to peers.
    pub(super) fn remove_local(&mut self, slot: SlotId) {
        self.counters.never_expiring_sessions -=
            u64::from(self.sessions.hot(slot).flags & hot_flag::NEVER_EXPIRES != 0);
        self.settings().uncount_session(slot);
        self.alg.release_alg_state(self.sessions, self.nat, self.routes, &mut self.counters.alg, slot);
        self.nat.release_nat_mapping(self.sessions, self.cluster_view.as_deref(), slot, self.clock);
        self.nat.release_original_tuple(self.sessions, slot);
        self.replication.clear_replication_meta(self.sessions, slot);
        self.sessions.free(slot);
    }

    /// Ends a session after a valid RST (J5) or a completed close (J6), if the policy requires that. Call
    /// this after forwarding the packet.
    #[inline]
    pub(in crate::engine) fn end_if_closed(&mut self, slot: SlotId) {
        let hot = self.sessions.hot(slot);
        let Some(policy) = self.policy else { return };
        let reason = match State::from_u8(hot.connection_state) {
            State::Reset if policy.tcp().rst_invalidate => EndReason::Reset,
            State::Closed if policy.tcp().fin_invalidate => EndReason::Closed,
            _ => return,
        };
        self.end_session(slot, reason);
    }

    /// Removes a session that a lookup found expired. The owner ends the session, and any other node discards
    /// its replica.
    pub(in crate::engine) fn expire_session(&mut self, slot: SlotId) {
        if self.replication.is_enabled() && !self.ownership().is_local_owner(slot) {
            self.discard_replica(slot);
        } else {
            // The packet that found the session gets a reset anyway, but behind NAT only its sender would.
            let has_absent_peer: bool = self.replication.is_known_to_absent_peer(self.sessions, slot)
                || self.cluster_view.as_ref().is_some_and(|view| view.has_unreachable_members);
            self.age_out(slot, !has_absent_peer);
        }
    }

    /// Discards an expired replica. Only the owner may end a session, so normally nothing is sent. The
    /// exception is a closing TCP session for which this node has logged changes: this node may be the only
    /// one that saw the close, and removal invalidates the log entries. In that case, logs an `Aged` deletion
    /// whose TCP flags show the owner that the connection closed.
    pub(super) fn discard_replica(&mut self, slot: SlotId) {
        self.counters.replication.replicas_discarded += 1;
        let was_logged = self.replication.may_have_sent(self.sessions, slot);
        let deletion = deletion_record(self.sessions, slot, EndReason::Aged, self.clock);
        if was_logged
            && deletion.tuple.protocol == proto::TCP
            && is_permanently_replaceable(proto::TCP, deletion.tcp_tracking_flags)
        {
            self.replication.add_and_log_tombstone(&mut self.counters.replication, &deletion, self.clock);
        }
        self.remove_local(slot);
    }

    /// Merges the fast path's counters and TCP state into the session. This may end the session (J6
    /// `fin_invalidate`).
    #[inline]
    pub(in crate::engine) fn merge_fastpath_state(&mut self, slot: SlotId) {
        self.sessions.merge_if_offloaded(slot);
        if self.sessions.cold_lines(slot).has_local_flag(local_flag::TCP_STATE_STALE) {
            self.apply_fastpath_tcp_flags(slot);
            self.end_if_closed(slot);
        }
    }

    /// Updates the session's state and timeout from the TCP flags that the fast path recorded, and notifies
    /// watchers and peers. Does not end the session.
    #[cold]
    pub(super) fn apply_fastpath_tcp_flags(&mut self, slot: SlotId) {
        let cold = self.sessions.cold_mut_keep_offloaded(slot);
        cold.set_local_flag(local_flag::TCP_STATE_STALE, false);
        let [original, reply] = cold.tracking_by_direction.map(|direction| direction.tcp_tracking_flags);
        let (state, base) =
            (tcp::derive_state(original, reply), tcp::derive_state_ignoring_rst(original, reply));
        let before = State::from_u8(self.sessions.hot(slot).connection_state);
        // The intermediate states matter only while an operator is watching session events.
        let last = if self.events.has_session_watcher { base } else { before };
        for step in FASTPATH_TCP_STATES.into_iter().filter(|step| before < *step && *step <= last) {
            let from = self.sessions.hot(slot).connection_state;
            let class = self.settings().tcp_timeout_class_for_state(slot, step);
            self.sessions.set_state_keep_offloaded(slot, step, class);
            self.reporter().report_state_change(slot, from);
        }
        let class = self.settings().tcp_timeout_class_for_state(slot, base);
        self.sessions.set_state_keep_offloaded(slot, state, class);
        self.settings().update_limit_counts(slot);
        if state < State::Closed {
            let idle_timeout_ms: u32 = self.sessions.expiry_times().local_and_shared_expiry_ms(class)[0];
            self.sessions.fastpath_mut().mark_handshake_complete(slot, idle_timeout_ms);
        } else {
            self.sessions.unoffload(slot);
        }
        if state != before {
            self.nat.schedule_nat_release(self.sessions, self.cluster_view.as_deref(), slot, self.clock);
        }
        self.replication.log_urgent_change(self.sessions, &mut self.counters.replication, slot, self.clock);
    }
}
