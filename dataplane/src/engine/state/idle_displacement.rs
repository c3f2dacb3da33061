//! Lets new flows displace idle established sessions (`docs/internals/overload.md#idle-sessions`).

use crate::engine::limits::{LimitHit, NewFlow, SESSIONS_PER_FREE_SLOT_FOR_GROUP, Shortage};
use crate::engine::state::borrowers::{Admission, LimitCheck};
use crate::session::State;
use crate::session::record::cold_flag;
use crate::table::{HotLine, SlotId};
use crate::time::Now;

/// Handshakes and unanswered flows are a flood from this share of the sessions.
const FLOOD_PERCENT: u64 = 5;
/// A source with this share of the table displaces no idle session.
const SOURCE_PERCENT_MAX: u64 = 10;
/// Time in which the handshakes of real clients complete.
const BURST_MS: u64 = 1_000;
/// Slots that have become free count towards a flood for this long, or for longer once there has been one.
const PEAK_MEMORY_MS: u64 = 3_000;
const FLOOD_MEMORY_MS: u64 = 300_000;

impl Admission<'_> {
    /// Displaces a finished or idle session if the flow needs room and is entitled to it. Returns true if it did.
    #[cold]
    pub(super) fn displace_unused_sessions(&mut self, flow: &NewFlow) -> Result<bool, LimitHit> {
        let check = self.limit_check();
        let hit = check
            .limits
            .source_share_hit(check.sessions, flow)
            .or_else(|| check.binding_destination_hit(flow));
        let Some(hit) = check.needs_slot(flow).then(|| check.table_hit(flow)).or(hit) else {
            return Ok(false);
        };
        // A refused client repeats its SYN, but one whose handshake is displaced may hang.
        if self.clock < self.admission_state.burst_until
            && check.room_before_flood() == 0
            && !flow.decision.may_use_session_reserve
        {
            return self.displace_finished_session(Shortage::Slots).then_some(true).ok_or(hit);
        }
        if !check.may_displace_idle(flow) || !self.displace_unused_session() {
            return Ok(false);
        }
        // Two nodes can displace the same session. Their new flows would otherwise fill the reserve over time.
        if self.sessions.len() >= self.limit_check().usable_slots(flow)
            && self.limit_check().room_before_flood() > 0
        {
            self.displace_unused_session();
        }
        Ok(true)
    }

    fn displace_unused_session(&mut self) -> bool {
        if self.displace_finished_session(Shortage::Slots) {
            return true;
        }
        let mut search = std::mem::take(&mut self.admission_state.idle_search);
        let found = search.find(
            Shortage::Slots,
            self.sessions,
            self.clock,
            |_, hot| self.limit_check().looks_idle(hot).then_some(false),
            |slot| self.limit_check().is_displaceable_when_idle(slot),
        );
        self.admission_state.idle_search = search;
        let Some(slot) =
            found.filter(|_| !self.replication.is_enabled() || self.sweep_cursor.take_deletion_token())
        else {
            return false;
        };
        self.note_idle_displacement();
        self.ending().displace_idle(slot);
        true
    }

    fn note_idle_displacement(&mut self) {
        let (check, count) = (self.limit_check(), self.sessions.len());
        let (room, threshold, peak) =
            (check.room_before_flood(), check.flood_threshold(), check.recent_peak_count());
        let state = &mut *self.admission_state;
        if room > threshold / 2 {
            state.burst_until = Now(self.clock.0 + BURST_MS);
        }
        if room <= 1 || count >= peak {
            let until = Now(self.clock.0 + if room <= 1 { FLOOD_MEMORY_MS } else { PEAK_MEMORY_MS });
            state.peak_count_until = (peak.max(count), until.max(state.peak_count_until.1));
        }
    }
}

impl LimitCheck<'_> {
    /// Returns true if the flow could displace an idle session. Changes nothing.
    pub(super) fn has_idle_session_for(&self, flow: &NewFlow) -> bool {
        self.sessions.expiry_times().is_displacing_idle()
            && self.may_displace_idle(flow)
            && self.slots_for_prediction().any(|slot| self.is_displaceable_when_idle(slot))
    }

    fn may_displace_idle(&self, flow: &NewFlow) -> bool {
        let node_capacity = u64::from(self.sessions.capacity()) * u64::from(self.config.shard_count);
        let is_modest = |sessions: u32| u64::from(sessions) * 100 < node_capacity * SOURCE_PERCENT_MAX;
        self.room_before_flood() > 0
            && !self.is_at_handshake_limit(flow)
            && self.ownership().is_in_sync()
            && self.limits.sessions_of_source(flow).is_some_and(is_modest)
    }

    fn flood_threshold(&self) -> u32 {
        (u64::from(self.sessions.len()) * FLOOD_PERCENT / 100) as u32
    }

    fn recent_peak_count(&self) -> u32 {
        let (count, until) = self.admission_state.peak_count_until;
        if self.clock < until { count } else { 0 }
    }

    /// Returns how many more handshakes and unanswered flows would make a flood.
    fn room_before_flood(&self) -> u32 {
        let count = self.sessions.len();
        // Fair share keeps free some of the slots that a flood has taken. The flood must not take others instead.
        let vacated =
            self.recent_peak_count().saturating_sub(count).min(count / SESSIONS_PER_FREE_SLOT_FOR_GROUP);
        self.flood_threshold()
            .saturating_sub(self.limits.handshakes().len() + self.sessions.unanswered_count() + vacated)
    }

    #[inline]
    fn looks_idle(&self, hot: &HotLine) -> bool {
        let idle_ms = u64::from(hot.idle_ms(self.clock.wrapping_ms_u32()));
        hot.in_use()
            && matches!(
                State::from_u8(hot.connection_state),
                State::Established | State::HalfClosed | State::Replied
            )
            && self
                .sessions
                .expiry_times()
                .displaceable_after_ms(hot.timeout_class)
                .is_some_and(|ms| idle_ms > ms)
    }

    fn is_displaceable_when_idle(&self, slot: SlotId) -> bool {
        if !self.looks_idle(self.sessions.hot(slot)) {
            return false;
        }
        let (hot, cold) = self.sessions.snapshot_including_fastpath(slot);
        // The session may not have its rule's timeout yet, or may have the fallback for `never`.
        let is_spared = |flow: NewFlow| {
            flow.decision.may_use_session_reserve
                || self.sessions.expiry_times().displaceable_after_ms(flow.decision.timeout_class).is_none()
        };
        self.looks_idle(&hot)
            && cold.flags & (cold_flag::FULL_CONE | cold_flag::MULTICAST) == 0
            && !self.evaluator().flow_of_session(slot).is_none_or(is_spared)
    }
}
