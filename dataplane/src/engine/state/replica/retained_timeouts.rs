//! Replicates timeouts that sessions retain from an earlier policy. A shorter timeout takes effect only with
//! the session's next packet (F7). A node that started after the policy change does not know the longer
//! timeout, so peers send it with the session.

use crate::engine::ShardState;
use crate::engine::state::borrowers::ReplicaReader;
use crate::session::replica::RetainedIdleTimeout;
use crate::table::SlotId;

impl ShardState {
    /// Applies a timeout that a session retains from an earlier policy, which a peer sends after the
    /// session's record. Ignores it unless it is longer than the session's current timeout and this node has
    /// not yet evaluated a packet of the session under the active policy.
    pub fn apply_retained_timeout(&mut self, retained: &RetainedIdleTimeout) {
        let Some(slot) = self.sessions.find_by_id(retained.id, &retained.tuple) else { return };
        let is_longer = self
            .sessions
            .expiry_times()
            .configured_timeout_ms(self.sessions.cold_lines(slot).service_timeout_class)
            < retained.timeout_ms;
        if !is_longer || !self.evaluator().needs_reevaluation(slot) {
            return;
        }
        if !self.replication.is_enabled() {
            return;
        }
        self.replication.set_timeout_pending(slot, true);
        self.sessions.cold_mut(slot).service_timeout_class =
            self.sessions.expiry_mut().intern_retained_timeout(retained.timeout_ms);
        self.settings().update_timeout_class(slot);
    }
}

impl ReplicaReader<'_> {
    /// Returns the timeout that the session retains until its next packet, if the active policy specifies a
    /// shorter one.
    pub fn retained_idle_timeout(&self, slot: SlotId) -> Option<RetainedIdleTimeout> {
        let (hot, cold) = (self.sessions.hot(slot), self.sessions.cold_lines(slot));
        if !self.evaluator().needs_reevaluation(slot) {
            return None;
        }
        let (timeout_ms, tuple) = (
            self.sessions.expiry_times().configured_timeout_ms(cold.service_timeout_class),
            self.sessions.original_tuple(slot),
        );
        let class = self.evaluator().multicast_timeout_class(
            hot,
            &tuple,
            self.evaluator().decision_if_permitted(slot)?.timeout_class,
        );
        (self.sessions.expiry_times().configured_timeout_ms(class) < timeout_ms)
            .then(|| RetainedIdleTimeout { id: cold.id(), tuple, timeout_ms })
    }
}
