//! Queries for permitted flows that got no reply.

use crate::addr::{Addr, Tuple};
use crate::engine::ageing::UnansweredFlow;
use crate::engine::state::borrowers::Inspector;
use crate::session::Direction;
use crate::table::SlotId;
use crate::time::Now;

impl Inspector<'_> {
    /// If `reply` is the first reply of a session that `min_age_s` withholds from the peers, returns the time of the
    /// session's latest request.
    pub fn withheld_request_time(&self, reply: &Tuple, now: Now) -> Option<Now> {
        let (request, (key, _)) = (reply.reversed(), reply.key_and_forward_flag());
        let slot: SlotId = match self.nat.find_by_nat_tuple(self.sessions, &request) {
            Some(location) => (location.shard == self.config.shard_index).then_some(location.slot)?,
            None => self
                .sessions
                .find(&key, self.sessions.hash(&key))
                .filter(|it| self.sessions.original_tuple(*it) == request)?,
        };
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        let is_withheld: bool =
            !self.sessions.is_local_only(slot) && !self.replication.is_replicable(self.sessions, slot);
        (hot.in_use() && is_withheld && cold.packets_by_direction[Direction::Reply] == 0)
            .then(|| Now(now.0.saturating_sub(hot.idle_ms(now.wrapping_ms_u32()).into())))
    }

    /// Returns the most recent unanswered flow that matches `tuple` in everything but the source port, if it
    /// is still cached.
    pub fn find_unanswered(&self, tuple: &Tuple) -> Option<UnansweredFlow> {
        self.unanswered_flows.find_unanswered(tuple)
    }

    /// Returns all cached unanswered flows from or to `host`.
    pub fn unanswered_flows_for_host(&self, host: Addr) -> Vec<UnansweredFlow> {
        self.unanswered_flows.unanswered_for_host(host)
    }
}
