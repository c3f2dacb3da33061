//! Finds the limit that a new flow reaches, and the handshakes that it may displace. Changes nothing, so `explain`
//! shares it.

use crate::addr::{Addr, proto};
use crate::engine::limits::{LimitHit, LimitKind, NewFlow, Shortage};
use crate::engine::state::borrowers::LimitCheck;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::NamedLimit;

/// Maximum number of handshakes to other destinations that a search for one destination's handshake skips.
const OTHER_DESTINATIONS_SKIPPED_MAX: usize = 16;
/// Maximum number of handshakes that are examined for `sessions_per_destination`.
const LIMIT_CANDIDATES_MAX: usize = 128;
const STALLED_HANDSHAKE_MS: u32 = 3_000;

impl<'a> LimitCheck<'a> {
    /// Returns the named limit that applies to the flow.
    #[inline]
    pub(in crate::engine) fn named_limit(&self, flow: &NewFlow) -> Option<&'a NamedLimit> {
        self.policy.as_ref()?.named_limit(flow.decision.limit?)
    }

    /// Returns the first limit that a new flow would reach in `Admission::admit_session` or by being
    /// challenged, or otherwise a log-only limit that it would reach. Changes nothing.
    pub(in crate::engine) fn predict_session_limit_hit(&self, flow: &NewFlow, now: Now) -> Option<LimitHit> {
        let tcp_limit: Option<&NamedLimit> =
            self.named_limit(flow).filter(|_| flow.tuple.protocol == proto::TCP);
        let is_destination_refused =
            || !flow.decision.may_use_session_reserve && self.oldest_handshake_to(flow.tuple.dst).is_none();
        let table_hit = self
            .full_table_hit(flow)
            .or_else(|| {
                self.limits
                    .source_share_hit(self.sessions, flow)
                    .filter(|_| self.stalled_handshake_of_source(flow).is_none())
            })
            .or_else(|| {
                self.limits.destination_share_hit(self.sessions, flow).filter(|_| is_destination_refused())
            });
        let hits: [Option<LimitHit>; 4] = [
            self.limits.global_source_limit_hit(flow),
            self.named_limit_hit(flow, true, now).filter(|hit| {
                !self.may_displace_for_limit(flow, hit, now) || self.oldest_handshake_in_limit(flow).is_none()
            }),
            table_hit.filter(|_| {
                !self.has_finished_session(Shortage::Slots) && !self.has_unused_session_for(flow)
            }),
            // A real client answers the challenge, so any other limit matters more.
            tcp_limit.and_then(|limit| self.limits.syn_flood_hit(limit, flow, now)),
        ];
        hits.into_iter().flatten().min_by_key(|hit| hit.is_log_only)
    }

    /// Returns true if only an enforced `sessions_per_destination` stands in the flow's way.
    pub(super) fn may_displace_for_limit(&self, flow: &NewFlow, hit: &LimitHit, now: Now) -> bool {
        hit.kind == LimitKind::SessionsPerDestination
            && !hit.is_log_only
            && self.named_limit_hit(flow, false, now).is_none()
    }

    #[inline]
    pub(super) fn named_limit_hit(&self, flow: &NewFlow, adds_to_counts: bool, now: Now) -> Option<LimitHit> {
        let limit: &NamedLimit = self.named_limit(flow)?;
        let count_hit: Option<LimitHit> =
            self.limits.session_count_hit(limit, flow).filter(|_| adds_to_counts);
        count_hit.or_else(|| self.limits.rate_hit(limit, flow, now))
    }

    /// Returns a hit if the flow may use no slot, even if all handshakes were displaced.
    #[inline]
    pub(super) fn full_table_hit(&self, flow: &NewFlow) -> Option<LimitHit> {
        let other_sessions: u32 = self.sessions.len() - self.limits.handshakes().len();
        (other_sessions >= self.usable_slots(flow)).then(|| self.table_hit(flow))
    }

    #[inline]
    pub(super) fn usable_slots(&self, flow: &NewFlow) -> u32 {
        if flow.decision.may_use_session_reserve {
            self.sessions.nominal_capacity()
        } else {
            self.sessions.unreserved_slots()
        }
    }

    #[cold]
    pub(in crate::engine) fn table_hit(&self, flow: &NewFlow) -> LimitHit {
        let has_reserve_left: bool = self.sessions.len() < self.sessions.nominal_capacity();
        LimitHit::new(
            if has_reserve_left { LimitKind::TableReserve } else { LimitKind::TableFull },
            flow,
            0,
            0,
        )
    }

    /// Returns the oldest handshake that counts towards the flow's `sessions_per_destination`.
    pub(super) fn oldest_handshake_in_limit(&self, flow: &NewFlow) -> Option<SlotId> {
        let limit = flow.decision.limit?;
        self.limits.handshakes().list_for(flow.tuple.dst).take(LIMIT_CANDIDATES_MAX).find(|slot| {
            self.limits.is_counted_for(self.sessions.cold_lines(*slot), limit)
                && self.nat.policy_tuple(self.sessions, *slot).dst == flow.tuple.dst
        })
    }

    /// Returns a handshake of the flow's source that has had ample time to complete.
    pub(super) fn stalled_handshake_of_source(&self, flow: &NewFlow) -> Option<SlotId> {
        self.limits.handshakes().list_heads().find(|slot| {
            let hot = self.sessions.hot(*slot);
            hot.idle_ms(self.clock.wrapping_ms_u32()) >= STALLED_HANDSHAKE_MS
                && hot.ingress_zones[0] == flow.from_zone
                && self.sessions.original_tuple(*slot).src == flow.tuple.src
        })
    }

    pub(super) fn oldest_handshake(&self) -> Option<SlotId> {
        self.limits
            .handshakes()
            .list_heads()
            .max_by_key(|slot| self.sessions.cold_lines(*slot).age_ms(self.clock))
    }

    /// Returns the oldest handshake to `destination`. If many older handshakes to other destinations precede
    /// it in its list, returns the oldest of those instead, which bounds the search.
    pub(super) fn oldest_handshake_to(&self, destination: Addr) -> Option<SlotId> {
        for (skipped, slot) in self.limits.handshakes().list_for(destination).enumerate() {
            if self.nat.policy_tuple(self.sessions, slot).dst == destination {
                return Some(slot);
            }
            if skipped == OTHER_DESTINATIONS_SKIPPED_MAX {
                return self.limits.handshakes().list_for(destination).next();
            }
        }
        None
    }

    /// Returns a hit if the flow must displace a session because its destination is over its share. A critical flow
    /// uses the reserve instead, unless handshakes flood the table.
    #[inline]
    pub(super) fn binding_destination_hit(&self, flow: &NewFlow) -> Option<LimitHit> {
        self.limits
            .destination_share_hit(self.sessions, flow)
            .filter(|_| !flow.decision.may_use_session_reserve || self.is_flooded_with_handshakes())
    }

    /// Returns true if the flow has no free slot, or should leave the reserve alone during a flood.
    #[inline]
    pub(super) fn needs_slot(&self, flow: &NewFlow) -> bool {
        self.sessions.is_full() && self.is_flooded_with_handshakes()
            || self.sessions.len() >= self.usable_slots(flow)
    }

    #[inline]
    pub(super) fn is_at_handshake_limit(&self, flow: &NewFlow) -> bool {
        flow.tuple.protocol == proto::TCP && self.limits.handshakes().len() >= self.sessions.handshakes_max()
    }

    /// Returns true if there are more handshakes than reserved slots.
    #[inline]
    pub(super) fn is_flooded_with_handshakes(&self) -> bool {
        self.limits.handshakes().len() > self.sessions.nominal_capacity() - self.sessions.unreserved_slots()
    }
}
