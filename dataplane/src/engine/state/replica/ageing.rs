//! Ageing of replicated sessions (`docs/internals/replication.md#who-decides`).
//!
//! Only the owner ages a session out. If no peer has reported the session and it needs no resets, the owner ends it
//! exactly at its timeout. Otherwise the owner first asks its peers whether they have seen a later packet (an
//! idle query). A node that stores a replica waits for the timeout plus a grace period (the staleness bound), and
//! then discards the replica, normally without a tombstone.

use crate::engine::ShardState;
use crate::engine::limits::Limits;
use crate::engine::replication::{IdleQuery, SessionUpdateReason};
use crate::engine::state::borrowers::Ownership;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::session::EndReason;
use crate::session::record::SessionId;
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// The slot in an idle query about a session that has been displaced.
const DISPLACED: SlotId = SlotId(u32::MAX);

impl ShardState {
    /// Suspends or resumes ageing and idle queries. A node that was paused must apply its backlog of peer
    /// records before it ages any session.
    pub fn set_ageing_suspended(&mut self, is_suspended: bool) {
        self.sessions.expiry_mut().set_ageing_suspended(is_suspended);
    }

    pub fn is_ageing_suspended(&self) -> bool {
        self.sessions.expiry_times().is_ageing_suspended()
    }

    /// Returns true if the sweep must age the session out, query peers about it, or replicate its recent
    /// activity. Policy re-evaluation is checked separately.
    pub(in crate::engine) fn needs_sweep(&self, slot: SlotId, hot: &HotLine, now: Now) -> bool {
        let [local_expiry_ms, shared_expiry_ms] =
            self.sessions.expiry_times().local_and_shared_expiry_ms(hot.timeout_class);
        let idle_ms = hot.idle_ms(now.wrapping_ms_u32());
        if idle_ms > local_expiry_ms {
            return idle_ms > shared_expiry_ms
                || self.ownership().may_expire_without_grace(slot)
                || self.ownership().is_orphan_in_limits(slot, hot, now)
                || is_injected(InjectedBug::AgedByReplicas);
        }
        self.replication
            .due_session_update_reason(
                &self.sessions,
                slot,
                hot,
                self.sweep_cursor.has_idle_update_token(),
                now,
            )
            .is_some()
    }

    /// Handles a session that the sweep found expired or due for an update. Depending on ownership, this
    /// sends the update, ends the session, queues an idle query or discards the replica.
    pub(in crate::engine) fn sweep_session(&mut self, slot: SlotId, now: Now) {
        let hot = *self.sessions.hot(slot);
        let [local_expiry_ms, shared_expiry_ms] =
            self.sessions.expiry_times().local_and_shared_expiry_ms(hot.timeout_class);
        let idle_ms = hot.idle_ms(now.wrapping_ms_u32());
        if idle_ms <= local_expiry_ms {
            let is_due = match self.replication.due_session_update_reason(
                &self.sessions,
                slot,
                &hot,
                self.sweep_cursor.has_idle_update_token(),
                now,
            ) {
                Some(SessionUpdateReason::RefreshOverdue) => true,
                Some(SessionUpdateReason::WentIdle | SessionUpdateReason::TimeoutShortened) => {
                    self.sweep_cursor.take_idle_update_token()
                }
                None => false,
            };
            if is_due
                && self.replication.log_session(
                    &self.sessions,
                    &mut self.counters.replication,
                    slot,
                    self.clock,
                )
            {
                self.counters.replication.refreshes += 1;
            }
            return;
        }
        if is_injected(InjectedBug::AgedByReplicas) {
            return self.ending().end_session(slot, EndReason::Aged);
        }
        if idle_ms <= shared_expiry_ms && self.ownership().is_orphan_in_limits(slot, &hot, now) {
            return self.settings().suspend_limit_counts(slot);
        }
        if !self.ownership().is_local_owner(slot) {
            if idle_ms > shared_expiry_ms {
                self.ending().discard_replica(slot);
            }
            return;
        }
        self.sessions.expiry_mut().note_expired_session(hot.timeout_class, idle_ms);
        if !self.sessions.is_shared_with_peer(slot) {
            // The expired session no longer matches packets, so freeing its slot can wait for the next pass.
            if !self.sweep_cursor.take_deletion_token() {
                return;
            }
            if !self.evaluator().needs_resets(slot) {
                return self.ending().end_session(slot, EndReason::Aged);
            }
        }
        let is_query_pending = self.replication.is_idle_query_pending(slot);
        if is_query_pending && idle_ms > shared_expiry_ms {
            // The idle query was not settled within the staleness bound (the time for which replicas outlive
            // their timeout), so stop waiting.
            self.ending().end_session(slot, EndReason::Aged);
        } else if !is_query_pending {
            self.replication.queue_idle_query(&self.sessions, &mut self.counters.replication, slot);
        }
    }

    /// Takes up to `max` queued idle queries and appends to `out` those whose session is displaced or
    /// still past its timeout. The caller must send each query to every peer and then call `complete_idle_query`.
    pub fn take_idle_queries(&mut self, max: usize, out: &mut Vec<(SlotId, IdleQuery)>) {
        let before = out.len();
        out.extend(self.reset_queue.held.take_queries(max).map(|query| (DISPLACED, query)));
        self.replication.take_idle_queries(&mut self.sessions, max - (out.len() - before), out, self.clock);
    }

    /// Answers a peer's idle query through the change log. Logs the session if this node knows of a more
    /// recent packet, or logs the deletion if this node has a tombstone that it may send. Otherwise logs
    /// nothing.
    pub fn answer_idle_query(&mut self, query: &IdleQuery, now: Now) {
        self.clock = now;
        let found = self.sessions.find_by_id(query.id, &query.tuple);
        found.into_iter().for_each(|slot| self.sessions.merge_if_offloaded(slot));
        match found {
            Some(slot)
                if self.replication.knows_newer_packet(&self.sessions, slot, None, query.idle_ms, now) =>
            {
                self.replication.log_session(
                    &self.sessions,
                    &mut self.counters.replication,
                    slot,
                    self.clock,
                );
            }
            Some(_) => (),
            None => {
                self.replication.resend_deletion(&mut self.counters.replication, query.id, self.clock);
            }
        }
    }

    /// Completes an idle query after all peers have answered or the wait has timed out. Ends the session if
    /// it is still expired and this node still owns it.
    pub fn complete_idle_query(&mut self, slot: SlotId, id: SessionId, is_answered_by_all: bool, now: Now) {
        self.clock = now;
        if slot == DISPLACED {
            return self.ending().release_held_resets(id, is_answered_by_all);
        }
        let is_in_use = self.sessions.hot_lines().get(slot.0 as usize).is_some_and(|hot| hot.in_use());
        if !is_in_use || self.sessions.cold_lines(slot).id() != id {
            return;
        }
        self.replication.clear_pending_idle_query(slot);
        self.sessions.merge_if_offloaded(slot);
        let hot = self.sessions.hot(slot);
        let [local_expiry_ms, _] = self.sessions.expiry_times().local_and_shared_expiry_ms(hot.timeout_class);
        if hot.idle_ms(now.wrapping_ms_u32()) > local_expiry_ms && self.ownership().is_local_owner(slot) {
            self.ending().age_out(slot, is_answered_by_all);
        }
    }
}

impl Ownership<'_> {
    fn is_orphan_in_limits(&self, slot: SlotId, hot: &HotLine, now: Now) -> bool {
        self.is_orphan(slot, hot, now) && Limits::is_in_configured_limits(self.sessions.cold_lines(slot))
    }
}
