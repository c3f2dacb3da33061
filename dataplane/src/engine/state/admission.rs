//! Decides whether a permitted flow gets a session (`docs/internals/overload.md`).

use crate::drops::DropReason;
use crate::engine::limits::{LimitHit, LimitKind, NewFlow, SharedLimitState, Shortage};
use crate::engine::state::borrowers::{Admission, LimitCheck};
use crate::engine::{EngineEvent, ShardState};
use crate::session::State;
use crate::table::SlotId;
use std::sync::Arc;

impl Admission<'_> {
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
            self.limit_check().named_limit_hit(flow, adds_to_counts, self.clock).filter(|hit| {
                !(self.limit_check().may_displace_for_limit(flow, hit, self.clock)
                    && self.displace_handshake(|check| {
                        check.oldest_handshake_in_limit(flow).filter(|it| Some(*it) != replaced_slot)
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
        if let Some(limit) = self.limit_check().named_limit(flow).filter(|_| named_limit_hit.is_none()) {
            self.limits.take_rate_token(limit, flow.from_zone, flow.tuple.src, self.clock);
        }
        Ok(())
    }

    #[inline]
    fn ensure_free_slot(&mut self, flow: &NewFlow) -> Result<(), LimitHit> {
        let Some(entitlement) = self.limit_check().entitlement(flow) else {
            return self.apply_fair_share(flow, 0);
        };
        if self.displace_unused_sessions(flow, &entitlement) {
            return Ok(());
        }
        if entitlement.is_confined_to_own_slots {
            return Err(entitlement.explain(self.limit_check().table_hit(flow)));
        }
        let Err(hit) = self.apply_fair_share(flow, entitlement.handshake_age_ms_min) else { return Ok(()) };
        // A LAN is over its share in a full table, so another source's handshakes would otherwise lock it out.
        let has_slot: bool = hit.kind == LimitKind::SourceShare
            && entitlement.is_blocked_by_others()
            && self.displace_oldest_handshake(None, entitlement.handshake_age_ms_min);
        if has_slot { Ok(()) } else { Err(entitlement.explain(hit)) }
    }

    /// Applies fair share, and displaces sessions until the flow has a slot. A flow that displaces a session is
    /// admitted whatever its share, because it leaves the other hosts as many free slots as before.
    #[inline(always)]
    fn apply_fair_share(&mut self, flow: &NewFlow, handshake_age_ms_min: u64) -> Result<(), LimitHit> {
        let (is_critical, sessions_before): (bool, u32) =
            (flow.decision.may_use_session_reserve, self.sessions.len());
        if let Some(hit) = self
            .limit_check()
            .full_table_hit(flow)
            .or_else(|| self.limits.source_share_hit(self.sessions, flow))
        {
            let is_still_hit =
                |check: &LimitCheck<'_>| check.limits.source_share_hit(check.sessions, flow).is_some();
            let has_room: bool = self.displace_for_share(is_still_hit)
                || hit.kind == LimitKind::SourceShare
                    && self.displace_handshake(|check| check.stalled_handshake_of_source(flow));
            if !has_room {
                return Err(hit);
            }
        } else if let Some(hit) = self.limit_check().binding_destination_hit(flow)
            && !self.displace_for_share(|check| {
                check.limits.destination_share_hit(check.sessions, flow).is_some()
            })
        {
            if self.displace_oldest_handshake(Some(flow.tuple.dst), handshake_age_ms_min) {
                self.displace_oldest_handshake(Some(flow.tuple.dst), handshake_age_ms_min);
            } else if !is_critical {
                return Err(hit);
            }
        }
        let is_at_handshake_limit = self.limit_check().is_at_handshake_limit(flow);
        let needs_slot = self.limit_check().needs_slot(flow);
        if is_at_handshake_limit || needs_slot && !self.displace_finished_session(Shortage::Slots) {
            self.displace_oldest_handshake(None, handshake_age_ms_min);
        }
        let has_slot: bool = self.sessions.len() < self.limit_check().usable_slots(flow).max(sessions_before);
        if has_slot { Ok(()) } else { Err(self.limit_check().table_hit(flow)) }
    }

    /// Displaces a finished session, and a second one if the host is still over its share. The share shrinks as
    /// other hosts open sessions, so the host must shrink too. The same holds for a destination's handshakes.
    fn displace_for_share(&mut self, is_over_share: impl Fn(&LimitCheck<'_>) -> bool) -> bool {
        let has_displaced: bool = self.displace_finished_session(Shortage::Slots);
        if has_displaced && is_over_share(&self.limit_check()) {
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

impl ShardState {
    /// Shares the limit state with the node's other shards. Call this before loading the first policy.
    pub fn set_shared_limit_state(&mut self, shared: Arc<SharedLimitState>) {
        self.nat.set_shared_limit_state(shared.clone());
        self.limits.set_shared(shared);
    }
}
