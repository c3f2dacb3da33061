//! Replicates timeouts that sessions retain from an earlier policy. A shorter timeout takes effect only with
//! the session's next packet (F7). A node that started after the policy change does not know the longer
//! timeout, so peers send it with the session.

use super::Book;
use super::side::side_flag;
use crate::session::copy::KeptTimeout;
use crate::table::SlotId;

impl Book {
    /// Returns the timeout that the session retains until its next packet, if the active policy specifies a
    /// shorter one. Always returns `None` until all nodes support cluster format 1.
    pub fn kept_timeout(&self, slot: SlotId) -> Option<KeptTimeout> {
        let (hot, cold) = (self.sessions.hot(slot), self.sessions.cold(slot));
        if !self.peers_read_format_1 || !self.needs_judging(slot) {
            return None;
        }
        let (timeout_ms, tuple) =
            (self.sessions.expiry.timeout_ms(cold.service_class), self.sessions.first_tuple(slot));
        let class = self.shared_class(hot, &tuple, self.judge_live(slot)?.class);
        (self.sessions.expiry.timeout_ms(class) < timeout_ms).then(|| KeptTimeout {
            id: cold.id(),
            tuple,
            timeout_ms,
        })
    }

    /// Applies a timeout that a session retains from an earlier policy, which a peer sends after the
    /// session's record. Ignores it unless it is longer than the session's current timeout and this node has
    /// not yet evaluated a packet of the session under the active policy.
    pub fn apply_kept_timeout(&mut self, kept: &KeptTimeout) {
        let Some(slot) = self.sessions.find_id(kept.id, &kept.tuple) else { return };
        let is_longer =
            self.sessions.expiry.timeout_ms(self.sessions.cold(slot).service_class) < kept.timeout_ms;
        if !is_longer || !self.needs_judging(slot) {
            return;
        }
        let Some(r) = &mut self.replication else { return };
        r.sides.line_mut(slot).set(side_flag::RECLASS, true);
        self.sessions.cold_mut(slot).service_class = self.sessions.expiry.keep(kept.timeout_ms);
        self.set_class(slot);
    }
}
