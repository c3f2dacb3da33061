//! Decides whether a permitted flow gets a session, and keeps the counts for that decision up to date
//! (`docs/internals/overload.md`).

use crate::addr::proto;
use crate::drops::DropReason;
use crate::engine::limits::{LimitHit, LimitKind, NewFlow, SharedLimitState, Shortage};
use crate::engine::{EngineEvent, ShardState};
use crate::session::State;
use crate::table::SlotId;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::NamedLimit;

impl ShardState {
    /// Shares the limit state with the node's other shards. Call this before loading the first policy.
    pub fn set_shared_limit_state(&mut self, shared: Arc<SharedLimitState>) {
        self.nat.set_shared_limit_state(shared.clone());
        self.limits.set_shared(shared);
    }

    /// Returns the named limit that applies to the flow.
    #[inline]
    pub(in crate::engine) fn named_limit(&self, flow: &NewFlow) -> Option<&NamedLimit> {
        self.policy.as_ref()?.named_limit(flow.decision.limit?)
    }

    /// Checks a new flow against all session limits, and displaces sessions if it needs their slots. If the
    /// flow is refused, reports the limit and returns the drop reason. `replaced_slot` is a closed session
    /// whose slot the flow takes over.
    #[inline]
    pub(in crate::engine) fn admit_session(
        &mut self,
        flow: &NewFlow,
        replaced_slot: Option<SlotId>,
    ) -> Result<(), DropReason> {
        // Replacing a session increases no count, unless that session was reset and no longer counts.
        let adds_to_counts: bool =
            replaced_slot.is_none_or(|old| self.sessions.hot(old).connection_state == State::Reset as u8);
        if let Some(hit) = self.limits.global_source_limit_hit(flow).filter(|_| adds_to_counts) {
            return Err(self.report_limit_hit(hit));
        }
        let named_limit_hit: Option<LimitHit> =
            self.named_limit_hit(flow, adds_to_counts, self.clock).filter(|hit| {
                !(self.may_displace_for_limit(flow, hit, self.clock)
                    && self.displace_handshake(|state| {
                        state.oldest_handshake_in_limit(flow).filter(|it| Some(*it) != replaced_slot)
                    }))
            });
        if let Some(hit) = named_limit_hit {
            let reason: DropReason = self.report_limit_hit(hit);
            if !hit.is_log_only {
                return Err(reason);
            }
        }
        if replaced_slot.is_none()
            && let Err(hit) = self.ensure_free_slot(flow)
        {
            return Err(self.report_limit_hit(hit));
        }
        // A flow that a log-only limit would have refused takes no token, as if the limit were enforced.
        if let Some(limit) = self.named_limit(flow).filter(|_| named_limit_hit.is_none()) {
            self.limits.take_rate_token(limit, flow.from_zone, flow.tuple.src, self.clock);
        }
        Ok(())
    }

    /// Returns the first limit that a new flow would reach in [`ShardState::admit_session`] or by being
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
                    .source_share_hit(&self.sessions, flow)
                    .filter(|_| self.stalled_handshake_of_source(flow).is_none())
            })
            .or_else(|| {
                self.limits.destination_share_hit(&self.sessions, flow).filter(|_| is_destination_refused())
            });
        let hits: [Option<LimitHit>; 4] = [
            self.limits.global_source_limit_hit(flow),
            self.named_limit_hit(flow, true, now).filter(|hit| {
                !self.may_displace_for_limit(flow, hit, now) || self.oldest_handshake_in_limit(flow).is_none()
            }),
            table_hit.filter(|_| !self.has_finished_session(Shortage::Slots)),
            // A real client answers the challenge, so any other limit matters more.
            tcp_limit.and_then(|limit| self.limits.syn_flood_hit(limit, flow, now)),
        ];
        hits.into_iter().flatten().min_by_key(|hit| hit.is_log_only)
    }

    /// Returns true if only an enforced `sessions_per_destination` stands in the flow's way.
    fn may_displace_for_limit(&self, flow: &NewFlow, hit: &LimitHit, now: Now) -> bool {
        hit.kind == LimitKind::SessionsPerDestination
            && !hit.is_log_only
            && self.named_limit_hit(flow, false, now).is_none()
    }

    #[inline]
    fn named_limit_hit(&self, flow: &NewFlow, adds_to_counts: bool, now: Now) -> Option<LimitHit> {
        let limit: &NamedLimit = self.named_limit(flow)?;
        let count_hit: Option<LimitHit> =
            self.limits.session_count_hit(limit, flow).filter(|_| adds_to_counts);
        count_hit.or_else(|| self.limits.rate_hit(limit, flow, now))
    }

    /// Returns a hit if the flow may use no slot, even if all handshakes were displaced.
    #[inline]
    fn full_table_hit(&self, flow: &NewFlow) -> Option<LimitHit> {
        let other_sessions: u32 = self.sessions.len() - self.limits.handshakes().len();
        (other_sessions >= self.usable_slots(flow)).then(|| self.table_hit(flow))
    }

    #[inline]
    fn usable_slots(&self, flow: &NewFlow) -> u32 {
        if flow.decision.may_use_session_reserve {
            self.sessions.capacity()
        } else {
            self.sessions.unreserved_slots()
        }
    }

    #[cold]
    pub(in crate::engine) fn table_hit(&self, flow: &NewFlow) -> LimitHit {
        let has_reserve_left: bool = self.sessions.len() < self.sessions.capacity();
        LimitHit::new(
            if has_reserve_left { LimitKind::TableReserve } else { LimitKind::TableFull },
            flow,
            0,
            0,
        )
    }

    /// Applies fair share, and displaces sessions until the flow has a slot. A flow that displaces a session is
    /// admitted whatever its share, because it leaves the other hosts as many free slots as before.
    #[inline]
    fn ensure_free_slot(&mut self, flow: &NewFlow) -> Result<(), LimitHit> {
        let (is_critical, sessions_before): (bool, u32) =
            (flow.decision.may_use_session_reserve, self.sessions.len());
        // A critical flow uses the reserve instead of displacing a handshake, unless handshakes flood the table.
        let may_displace: bool = !is_critical || self.is_flooded_with_handshakes();
        if let Some(hit) =
            self.full_table_hit(flow).or_else(|| self.limits.source_share_hit(&self.sessions, flow))
        {
            let is_still_hit =
                |state: &ShardState| state.limits.source_share_hit(&state.sessions, flow).is_some();
            let has_room: bool = self.displace_for_share(is_still_hit)
                || hit.kind == LimitKind::SourceShare
                    && self.displace_handshake(|it| it.stalled_handshake_of_source(flow));
            if !has_room {
                return Err(hit);
            }
        } else if let Some(hit) =
            self.limits.destination_share_hit(&self.sessions, flow).filter(|_| may_displace)
            && !self.displace_for_share(|state| {
                state.limits.destination_share_hit(&state.sessions, flow).is_some()
            })
        {
            if self.displace_oldest_handshake(Some(flow.tuple.dst)) {
                self.displace_oldest_handshake(Some(flow.tuple.dst));
            } else if !is_critical {
                return Err(hit);
            }
        }
        let is_at_handshake_limit: bool = flow.tuple.protocol == proto::TCP
            && self.limits.handshakes().len() >= self.sessions.handshakes_max();
        let should_spare_reserve: bool = self.sessions.is_full() && self.is_flooded_with_handshakes();
        let needs_slot: bool = should_spare_reserve || self.sessions.len() >= self.usable_slots(flow);
        if is_at_handshake_limit || needs_slot && !self.displace_finished_session(Shortage::Slots) {
            self.displace_oldest_handshake(None);
        }
        let has_slot: bool = self.sessions.len() < self.usable_slots(flow).max(sessions_before);
        if has_slot { Ok(()) } else { Err(self.table_hit(flow)) }
    }

    /// Displaces a finished session, and a second one if the host is still over its share. The share shrinks as
    /// other hosts open sessions, so the host must shrink too. The same holds for a destination's handshakes.
    fn displace_for_share(&mut self, is_over_share: impl Fn(&ShardState) -> bool) -> bool {
        let has_displaced: bool = self.displace_finished_session(Shortage::Slots);
        if has_displaced && is_over_share(self) {
            self.displace_finished_session(Shortage::Slots);
        }
        has_displaced
    }

    /// Counts a limit hit and reports it to the control plane. Returns the drop reason for the flow.
    #[cold]
    pub(in crate::engine) fn report_limit_hit(&mut self, hit: LimitHit) -> DropReason {
        self.counters.creation_failures +=
            u64::from(matches!(hit.kind, LimitKind::TableFull | LimitKind::TableReserve));
        self.counters.log_only_limit_hits += u64::from(hit.is_log_only);
        // Log-only hits have their own throttle, so that they cannot hide refusals.
        let throttle =
            &mut self.admission_state.hit_event_throttles[hit.kind as usize][usize::from(hit.is_log_only)];
        throttle.unreported_flows = throttle.unreported_flows.saturating_add(1);
        if throttle.last_event_at.replace(self.clock) != Some(self.clock) {
            let flows: u32 = std::mem::take(&mut throttle.unreported_flows);
            self.reporter().push_event(EngineEvent::LimitReached { hit, flows });
        }
        hit.kind.drop_reason()
    }
}
