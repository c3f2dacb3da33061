//! Keeps a session's timeout class, limit counts and flags in step with the policy and its state.

use crate::addr::{Addr, proto};
use crate::engine::hot_flag;
use crate::engine::nat::NatState;
use crate::engine::sessions::Sessions;
use crate::engine::state::borrowers::{Ownership, SessionSettings};
use crate::engine::state::dummy_sessions::is_dummy;
use crate::engine::state::ownership::is_open_connection;
use crate::names::TimeoutClassId;
use crate::session::tcp::TcpTimeoutKind;
use crate::session::{State, tcp};
use crate::table::{PolicyActivationStamp, SlotId};
use crate::time::Now;
use std::ops::Range;
use tidegate_rules::{
    Action, LimitIndex, NEVER_EXPIRING_SESSIONS_PERCENT_MAX, Policy, PolicyDecision, TimeWait,
};

/// Timeout class of a replica that arrived while no policy was loaded. The replica does not age until a
/// policy is loaded.
pub(in crate::engine) const NO_TIMEOUT_CLASS: TimeoutClassId = TimeoutClassId(u16::MAX);

impl SessionSettings<'_> {
    /// Selects the session's timeout class from its state, its service and the policy (J2, J4, J6).
    pub(in crate::engine) fn update_timeout_class(&mut self, slot: SlotId) {
        let state = State::from_u8(self.sessions.hot(slot).connection_state);
        if state == State::Reset {
            self.revoke_never_timeout(slot);
        }
        let service = self.sessions.cold_lines(slot).service_timeout_class;
        let class: TimeoutClassId =
            self.policy.as_ref().map_or(service, |p| timeout_class_in_state(self.sessions, slot, p, service));
        self.sessions.hot_mut(slot).timeout_class = class;
    }

    /// Replaces `never`, or its fallback, with the default timeout of TCP (F6).
    fn revoke_never_timeout(&mut self, slot: SlotId) {
        let service: TimeoutClassId = self.sessions.cold_lines(slot).service_timeout_class;
        if let Some(policy) = self.policy
            && (self.sessions.expiry_times().configured_timeout_ms(service) == u32::MAX
                || policy.is_never_timeout_fallback(service))
        {
            self.set_service_timeout_class(slot, policy.protocol_timeout_class(proto::TCP));
        }
    }

    /// Returns the timeout class that the TCP session would have in `base`, a state derived without regard to
    /// RSTs.
    pub(super) fn tcp_timeout_class_for_state(&self, slot: SlotId, base: State) -> TimeoutClassId {
        let service = self.sessions.cold_lines(slot).service_timeout_class;
        self.policy.as_ref().map_or(service, |p| {
            p.class_with_ageout_cutoff(tcp_timeout_class(p.tcp(), base, service), service)
        })
    }

    /// Sets the timeout class of the session's service. If the class is `never` and the cap on such sessions
    /// has been reached, uses the fallback class instead (F6).
    pub(in crate::engine) fn set_service_timeout_class(&mut self, slot: SlotId, requested: TimeoutClassId) {
        let is_never = self.sessions.expiry_times().configured_timeout_ms(requested) == u32::MAX;
        let counted = self.sessions.hot(slot).flags & hot_flag::NEVER_EXPIRES != 0;
        let is_below_cap = self.counters.never_expiring_sessions
            < u64::from(self.config.session_capacity) * u64::from(NEVER_EXPIRING_SESSIONS_PERCENT_MAX) / 100;
        let granted = is_never && (counted || is_below_cap);
        if granted != counted {
            self.sessions.hot_mut(slot).flags ^= hot_flag::NEVER_EXPIRES;
            self.counters.never_expiring_sessions = if granted {
                self.counters.never_expiring_sessions + 1
            } else {
                self.counters.never_expiring_sessions - 1
            };
        }
        let class = match self.policy {
            Some(p) if is_never && !granted => {
                self.counters.never_timeouts_capped += 1;
                p.never_timeout_fallback(requested).unwrap_or(requested)
            }
            _ => requested,
        };
        self.sessions.cold_mut(slot).service_timeout_class = class;
    }

    /// Assigns the session to the limit that the policy has selected for it, and counts it. The session must
    /// have its NAT tuple already.
    #[inline]
    pub(in crate::engine) fn assign_limit(&mut self, slot: SlotId, limit: Option<LimitIndex>) {
        self.limits.assign_limit(self.sessions, slot, limit, real_destination_of(self.nat, slot));
    }

    /// Updates the session's counts after its TCP state has changed.
    #[inline]
    pub(in crate::engine) fn update_limit_counts(&mut self, slot: SlotId) {
        self.limits.update_counts(self.sessions, slot, real_destination_of(self.nat, slot));
    }

    /// Sets the state of a session that is not TCP.
    #[inline(always)]
    pub(super) fn set_flow_state(&mut self, slot: SlotId, state: State) {
        self.sessions.hot_mut(slot).connection_state = state as u8;
        self.uncount_as_unanswered(slot);
    }

    #[inline]
    pub(super) fn uncount_as_unanswered(&mut self, slot: SlotId) {
        self.limits.uncount_as_unanswered(self.sessions, slot, real_destination_of(self.nat, slot));
    }

    #[inline]
    pub(super) fn uncount_session(&mut self, slot: SlotId) {
        self.limits.uncount(self.sessions, slot, real_destination_of(self.nat, slot));
    }

    /// Stops counting the session towards the policy's limits until its next packet.
    pub(super) fn suspend_limit_counts(&mut self, slot: SlotId) {
        self.sessions.hot_mut(slot).flags |= hot_flag::NEEDS_REEVALUATION;
        self.limits.uncount_from_configured_limits(self.sessions, slot, real_destination_of(self.nat, slot));
    }

    /// Starts or stops counting for fair share, and counts some of the sessions that were created before it
    /// started. The sweep calls this.
    #[inline]
    pub(in crate::engine) fn maintain_fair_share_counts(&mut self) {
        self.limits.update_fair_share_counting(self.sessions);
        for slot in self.limits.take_catch_up_slots(self.sessions).map(SlotId) {
            if self.sessions.hot(slot).in_use() {
                self.update_limit_counts(slot);
            }
        }
    }

    /// Records whether the policy replicates the session. The FTP data connections of a standalone node are
    /// local-only regardless. Returns true if the session was local-only and is now replicated.
    pub(in crate::engine) fn set_replicated(&mut self, slot: SlotId, is_replicated: bool) -> bool {
        let is_replicated =
            is_replicated && (self.replication.is_enabled() || self.alg.parent_of(slot).is_none());
        let hot = self.sessions.hot_mut(slot);
        let was_replicated = hot.flags & hot_flag::NOT_REPLICATED == 0;
        hot.flags = if is_replicated {
            hot.flags & !hot_flag::NOT_REPLICATED
        } else {
            hot.flags | hot_flag::NOT_REPLICATED
        };
        is_replicated && !was_replicated
    }

    /// Gives a session the rule that now permits it, and that rule's timeout unless it must wait for a packet (F7).
    /// The session keeps its policy revision, which tells peers that it may retain an earlier timeout.
    pub(in crate::engine) fn apply_policy_without_packet(
        &mut self,
        slot: SlotId,
        decision: &PolicyDecision,
        now: Now,
    ) {
        let (hot, is_shared) = (*self.sessions.hot(slot), self.sessions.is_shared_with_peer(slot));
        if is_dummy(&hot) {
            return;
        }
        self.record_rule(slot, decision);
        if is_shared {
            self.apply_replica_flags(slot, decision);
        }
        let new: TimeoutClassId = self.evaluator().multicast_timeout_class(
            &hot,
            &self.sessions.original_tuple(slot),
            decision.timeout_class,
        );
        self.undo_lengthening(slot, new, now);
        let old: TimeoutClassId = self.sessions.cold_lines(slot).service_timeout_class;
        let times = self.sessions.expiry_times();
        let is_shorter: bool = times.configured_timeout_ms(new) < times.configured_timeout_ms(old)
            || times.effective_timeout_ms(new) < times.effective_timeout_ms(old);
        let is_open: bool = match hot.protocol {
            proto::TCP => is_open_connection(State::from_u8(hot.connection_state)),
            protocol => !is_icmp(protocol),
        };
        // A peer may have reported the next packet before the sweep has reached the session.
        let has_had_packet: bool =
            u64::from(hot.idle_ms(now.wrapping_ms_u32())) < now.ms_since(self.activation.activated_at);
        let applies_now: bool = old == NO_TIMEOUT_CLASS
            || !is_shorter
                && !self.sessions.is_past_timeout(slot, now)
                && (has_had_packet || is_open && times.configured_timeout_ms(new) != u32::MAX);
        // A peer's first report may only echo an old packet, and must not shorten the timeout.
        self.replication.set_timeout_pending(slot, !applies_now && new != old && (is_shared || !is_shorter));
        if applies_now && new != old {
            if old != NO_TIMEOUT_CLASS {
                self.sessions.note_lengthening(slot, self.activation.activated_at, now);
            }
            self.set_service_timeout_class(slot, new);
            self.update_timeout_class(slot);
        }
    }

    /// Shortens a timeout that a rollback withdraws. An unconfirmed revision may be the mistake, so it shortens none.
    fn undo_lengthening(&mut self, slot: SlotId, wanted: TimeoutClassId, now: Now) {
        let timeout_ms = |class: TimeoutClassId| self.sessions.expiry_times().configured_timeout_ms(class);
        let period: Option<&Range<Now>> = self.activation.restored_period.as_ref();
        if !self.activation.is_unconfirmed
            && let Some(class) = self.ownership().class_after_rollback(slot, wanted, period, timeout_ms, now)
        {
            self.set_service_timeout_class(slot, class);
            self.update_timeout_class(slot);
        }
    }

    fn record_rule(&mut self, slot: SlotId, decision: &PolicyDecision) {
        let cold = self.sessions.cold_mut(slot);
        (cold.rule, cold.application) = (decision.rule.unwrap_or_default(), decision.application);
    }

    /// Sets a replica's rule, its timeout and its logging, replication and ALG flags from the active policy. The next
    /// local packet is always re-evaluated, so a denied replica is kept but forwards nothing.
    /// Returns the named limit to which the replica was assigned.
    pub(in crate::engine) fn apply_policy_to_replica(&mut self, slot: SlotId) -> Option<LimitIndex> {
        let Some(policy) = self.policy.clone() else {
            let stale_stamp = PolicyActivationStamp::from(self.activation.generation.wrapping_sub(1));
            self.sessions.cold_mut(slot).service_timeout_class = NO_TIMEOUT_CLASS;
            let hot = self.sessions.hot_mut(slot);
            (hot.timeout_class, hot.policy_stamp) = (NO_TIMEOUT_CLASS, stale_stamp);
            return None;
        };
        let flow = self.evaluator().policy_input(slot);
        let cold = self.sessions.cold_lines(slot);
        // If the session was already evaluated under the active policy revision, reuse its rule instead of
        // searching. The owner does search, because it must end a session that a list or block has denied since.
        // With timed rules, every node does, because the record may have crossed an edge.
        let is_same_revision = cold.policy_revision == policy.revision()
            && !policy.has_timed_rules()
            && !self.ownership().is_local_owner(slot)
            && !flow.tuple.dst.is_multicast();
        let cached_decision = is_same_revision
            .then(|| policy.evaluate_already_matched_rule(cold.rule, flow.zones[0], &flow.tuple))
            .flatten();
        let decision = cached_decision.unwrap_or_else(|| flow.evaluate(&policy));
        let is_permitted: bool = decision.action == Action::Permit;
        let decision = flow.decision_for_settings(&policy, decision);
        let decision = PolicyDecision {
            timeout_class: self.evaluator().multicast_timeout_class(
                self.sessions.hot(slot),
                &flow.tuple,
                decision.timeout_class,
            ),
            ..decision
        };
        if decision.action == Action::Permit
            && !self.evaluator().lacks_revision(cold.policy_revision)
            && (cold.policy_revision != policy.revision() || policy.has_timed_rules())
        {
            self.record_rule(slot, &decision);
        }
        // Leave a denied replica marked as unevaluated. The sweep then revisits it, and ends it if this node
        // has become the owner.
        let stale_stamp = PolicyActivationStamp::from(self.activation.generation.wrapping_sub(1));
        let stamp = if is_permitted { self.activation.stamp } else { stale_stamp };
        let hot = self.sessions.hot_mut(slot);
        hot.policy_stamp = stamp;
        hot.flags |= hot_flag::NEEDS_REEVALUATION;
        self.apply_replica_flags(slot, &decision);
        self.replication.set_timeout_pending(slot, false);
        self.set_service_timeout_class(slot, decision.timeout_class);
        self.update_timeout_class(slot);
        self.assign_limit(slot, decision.limit);
        decision.limit
    }

    fn apply_replica_flags(&mut self, slot: SlotId, decision: &PolicyDecision) {
        self.sessions
            .set_rule_logging_enabled(slot, decision.should_log && decision.action == Action::Permit);
        self.set_replicated(slot, decision.is_replicated || decision.action != Action::Permit);
        self.alg.set_ftp_control(
            self.sessions,
            self.nat,
            self.routes,
            &mut self.counters.alg,
            slot,
            decision.is_ftp_control,
        );
    }
}

impl Ownership<'_> {
    /// Returns the shorter service class that an idle session gets at once from a policy that assigns it `wanted`, if the
    /// revisions that this policy undoes have lengthened its timeout. Any other shorter timeout may be the mistake, and
    /// waits for a packet. `timeout_ms` returns the configured timeout of a class.
    pub(in crate::engine) fn class_after_rollback(
        &self,
        slot: SlotId,
        wanted: TimeoutClassId,
        restored_period: Option<&Range<Now>>,
        timeout_ms: impl Fn(TimeoutClassId) -> u32,
        now: Now,
    ) -> Option<TimeoutClassId> {
        let current_ms: u32 = timeout_ms(self.sessions.cold_lines(slot).service_timeout_class);
        if timeout_ms(wanted) >= current_ms {
            return None;
        }
        let idle_ms = u64::from(self.sessions.hot(slot).idle_ms(now.wrapping_ms_u32()));
        let class_before = |since: Now| self.sessions.class_before_lengthenings(slot, since, now);
        let earlier: TimeoutClassId = match restored_period {
            Some(period) if idle_ms < now.ms_since(period.start) => wanted,
            // A finished query has no connection to lose, and no next packet that would correct its timeout.
            _ if self.is_single_exchange(slot) => class_before(Now(0))?,
            period => class_before(period?.end)?,
        };
        (timeout_ms(earlier) < current_ms)
            .then(|| std::cmp::max_by_key(earlier, wanted, |it| timeout_ms(*it)))
    }
}

/// Returns the timeout class that the session has in its current state, if the class of its service is `service`.
#[inline(always)]
pub(in crate::engine) fn timeout_class_in_state(
    sessions: &Sessions,
    slot: SlotId,
    policy: &Policy,
    service: TimeoutClassId,
) -> TimeoutClassId {
    let hot = sessions.hot(slot);
    let class: TimeoutClassId = if hot.protocol == proto::TCP {
        let flags = sessions.cold_lines(slot).tracking_by_direction.map(|f| f.tcp_tracking_flags);
        tcp_timeout_class(policy.tcp(), tcp::derive_state_ignoring_rst(flags[0], flags[1]), service)
    } else if is_icmp(hot.protocol) && State::from_u8(hot.connection_state) == State::Replied {
        policy.answered_icmp_timeout_class(service)
    } else {
        service
    };
    policy.class_with_ageout_cutoff(class, service)
}

/// Returns a function that looks up the session's destination address after destination NAT.
#[inline]
fn real_destination_of(nat: &NatState, slot: SlotId) -> impl Fn(&Sessions) -> Addr {
    move |sessions: &Sessions| nat.policy_tuple(sessions, slot).dst
}

pub(super) fn is_icmp(protocol: u8) -> bool {
    matches!(protocol, proto::ICMP | proto::ICMPV6)
}

fn tcp_timeout_class(
    tcp_policy: &tidegate_rules::TcpPolicy,
    state: State,
    service: TimeoutClassId,
) -> TimeoutClassId {
    let ageout = matches!(tcp_policy.time_wait, TimeWait::Ageout);
    match (tcp::timeout_rule_for(state, ageout, tcp_policy.half_close_time_wait), &tcp_policy.time_wait) {
        (TcpTimeoutKind::Initial, _) => tcp_policy.handshake_timeout_class,
        (TcpTimeoutKind::TimeWait, TimeWait::Class(class)) => *class,
        (TcpTimeoutKind::LastAck, _) => tcp_policy.last_ack_timeout_class,
        (TcpTimeoutKind::Service | TcpTimeoutKind::TimeWait, _) => service,
    }
}
