//! Evaluates live sessions against the policy.

use crate::addr::{Addr, Tuple, proto};
use crate::engine::alg::control_tuple;
use crate::engine::limits::NewFlow;
use crate::engine::path::Permission;
use crate::engine::state::borrowers::Evaluator;
use crate::engine::state::borrowers::SessionSettings;
use crate::engine::state::multicast::is_multicast_session;
use crate::engine::state::ownership::is_open_connection;
use crate::engine::{ShardState, hot_flag};
use crate::names::{RuleId, ZoneId};
use crate::session::record::local_flag;
use crate::session::replica::{DeletionClaim, PolicyVersion};
use crate::session::{Direction, State};
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::timeouts::TimeoutClass;
use tidegate_rules::{Action, Flow, NatRules, Policy, PolicyDecision, TimedRules};

/// The inputs for evaluating a live session against the rules.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct PolicyInput {
    pub(in crate::engine) zones: [ZoneId; 2],
    pub(in crate::engine) tuple: Tuple,
    /// True if the flow was addressed to a public address and translated by destination NAT.
    pub(in crate::engine) is_dnat: bool,
    /// The destination to which the client sends.
    addressed: Addr,
    /// The rule that last permitted the session.
    rule: RuleId,
}

impl PolicyInput {
    pub(in crate::engine) fn evaluate(&self, policy: &Policy) -> PolicyDecision {
        policy.for_existing_sessions().evaluate_with_timed_rules(self.flow(), self.timed_rules())
    }

    pub(in crate::engine) fn flow(&self) -> Flow<'_> {
        Flow { zones: self.zones, tuple: &self.tuple, is_dnat: self.is_dnat, addressed: &self.addressed }
    }

    /// A multicast session has a rule for each egress zone, but records only one, so `keep_sessions` skips it.
    pub(in crate::engine) fn timed_rules(&self) -> TimedRules {
        if self.tuple.dst.is_multicast() {
            TimedRules::Active
        } else {
            TimedRules::OrKeeping(Some(self.rule))
        }
    }

    /// Returns the decision that permits the session at the right time. Returns `None` without timed rules.
    fn permit_at_any_time(&self, policy: &Policy) -> Option<PolicyDecision> {
        let lenient = TimedRules::MostLenient(Some(self.rule));
        (policy.has_timed_rules() && !self.tuple.dst.is_multicast())
            .then(|| policy.for_existing_sessions().evaluate_with_timed_rules(self.flow(), lenient))
            .filter(|decision| decision.action == Action::Permit)
    }

    /// Returns the decision from which a replica or a restored session takes its rule and timeout. That is
    /// `current`, unless the time is unknown or denies the session, which must then last until it has been judged.
    pub(super) fn decision_for_settings(&self, policy: &Policy, current: PolicyDecision) -> PolicyDecision {
        match current.action == Action::Permit && !policy.is_time_unknown() {
            true => current,
            false => self.permit_at_any_time(policy).unwrap_or(current),
        }
    }
}

/// Returns true if the flow was addressed to a public address. With IPv6 prefix translation the tuples do
/// not show this, so a destination that has a translated prefix in zone `from` is assumed to have been
/// reached through that prefix.
pub(in crate::engine) fn is_dnat_flow(
    nat: Option<&NatRules>,
    from: ZoneId,
    original: &Tuple,
    real: &Tuple,
) -> bool {
    let has_prefix = || {
        nat.is_some_and(|nat| nat.has_prefix_nat() && nat.prefix_nat_to_public(from, original.dst).is_some())
    };
    real.is_dnat_of(original) || !real.dst.is_v4() && has_prefix()
}

impl Evaluator<'_> {
    /// Returns the zones and the original-direction tuple on which the policy evaluates the session. An FTP
    /// data connection is evaluated as its control session.
    #[inline]
    pub(in crate::engine) fn policy_input(&self, slot: SlotId) -> PolicyInput {
        self.policy_input_in_zones(slot, self.sessions.hot(slot).ingress_zones)
    }

    /// Like `policy_input`, but for the session's flow between `zones`.
    #[inline]
    pub(in crate::engine) fn policy_input_in_zones(&self, slot: SlotId, zones: [ZoneId; 2]) -> PolicyInput {
        self.policy_input_with_nat(slot, zones, self.nat.nat_rules().map(|nat| &**nat))
    }

    /// Like `policy_input_in_zones`, but for a policy with the NAT rules `nat`.
    #[inline]
    pub(in crate::engine) fn policy_input_with_nat(
        &self,
        slot: SlotId,
        zones: [ZoneId; 2],
        nat: Option<&NatRules>,
    ) -> PolicyInput {
        let tuple: Tuple = self.nat.policy_tuple(self.sessions, slot);
        let rule: RuleId = self.sessions.cold_lines(slot).rule;
        match self.alg.parent_of(slot) {
            None => {
                let original: Tuple = self.sessions.original_tuple(slot);
                let is_dnat: bool = is_dnat_flow(nat, zones[Direction::Original], &original, &tuple);
                PolicyInput { zones, tuple, is_dnat, addressed: original.dst, rule }
            }
            Some(parent) => {
                let (zones, control) = (
                    parent.orient_zones_for_child(zones),
                    control_tuple(self.sessions, self.nat, slot, &parent),
                );
                let from: ZoneId = zones[Direction::Original];
                let tuple: Tuple = nat
                    .and_then(|nat| self.nat.dnat_destination_with_rules(self.routes, nat, from, &control))
                    .map_or(control, |real| real.tuple);
                PolicyInput { zones, tuple, is_dnat: tuple != control, addressed: control.dst, rule }
            }
        }
    }

    #[inline]
    pub(in crate::engine) fn needs_reevaluation(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        hot.policy_stamp != self.activation.stamp || hot.flags & hot_flag::NEEDS_REEVALUATION != 0
    }

    /// Evaluates the session against the active policy, using its recorded zones and original direction.
    /// Returns `None` unless the policy permits the session.
    pub(in crate::engine) fn decision_if_permitted(&self, slot: SlotId) -> Option<PolicyDecision> {
        self.policy_decision(slot).filter(|decision| decision.action == Action::Permit)
    }

    /// Returns true for an open connection whose rule has `tcp_rst = true` (J7).
    #[inline]
    pub(super) fn needs_resets(&self, slot: SlotId) -> bool {
        let hot = self.sessions.hot(slot);
        self.policy.as_ref().is_some_and(|policy| policy.tcp().has_tcp_rst_rules)
            && is_open_connection(State::from_u8(hot.connection_state))
            && self.decision_if_permitted(slot).is_some_and(|decision| decision.tcp_rst)
    }

    /// Returns the decision that would permit a reply of this session on a node that does not have the session.
    pub(in crate::engine) fn permission_for_reply_as_new_flow(&self, slot: SlotId) -> Option<PolicyDecision> {
        let [client_zone, server_zone] = self.sessions.hot(slot).ingress_zones;
        let real: Tuple = self.nat.policy_tuple(self.sessions, slot).reversed();
        let received: Tuple = self.nat.sent_tuple(self.sessions, slot, Direction::Original).reversed();
        // Static NAT and prefix translation need no session, but source NAT and NAT64 do.
        if received.dst.is_v4() && self.nat.tuple_after_dnat(self.routes, server_zone, received) != real {
            return None;
        }
        Some(self.policy.as_ref()?.evaluate_with_dnat_flag(server_zone, client_zone, &real, received != real))
            .filter(|decision| decision.action == Action::Permit)
    }

    /// Returns the active policy's decision for the session, whatever the action. A permit becomes a reject
    /// if the session's NAT mapping is no longer valid. Returns `None` if no policy is loaded.
    pub(in crate::engine) fn policy_decision(&self, slot: SlotId) -> Option<PolicyDecision> {
        Some(self.reject_if_nat_invalid(slot, self.policy_input(slot).evaluate(self.policy.as_ref()?)))
    }

    /// Returns true if only the time keeps the policy from permitting the session.
    pub(in crate::engine) fn is_denied_by_time(&self, slot: SlotId) -> bool {
        self.policy.as_ref().filter(|policy| policy.has_timed_rules()).is_some_and(|policy| {
            let input = self.policy_input(slot);
            input.evaluate(policy).action != Action::Permit && input.permit_at_any_time(policy).is_some()
        })
    }

    /// Returns true if an edge has passed since the session was last permitted, or a peer may have ended it at one.
    pub(in crate::engine) fn has_crossed_edge(&self, slot: SlotId) -> bool {
        self.activation.has_crossed_edge(self.sessions.hot(slot).policy_stamp)
            || self.replication.has_refused_claim(slot)
    }

    /// Returns true if a session that the active policy does not permit must be kept, because the denial may
    /// not last: the policy is awaiting confirmation, a newer revision has permitted the session, or the time is
    /// unknown. Blocked and multicast sessions are never kept. Neither is a non-TCP session that has lost only its NAT
    /// address, because its next packet creates a new session.
    pub(in crate::engine) fn is_kept_despite_denial(&self, slot: SlotId) -> bool {
        let Some(policy) = self.policy else { return false };
        if policy.is_time_unknown() && self.is_denied_by_time(slot) {
            return true;
        }
        // An edge ends a session that the unconfirmed policy has permitted before, or that a rollback would not save.
        let is_ended_by_edge = || {
            self.is_denied_by_time(slot)
                && (self.activation.is_outdated_by_edges(self.sessions.hot(slot).policy_stamp)
                    || self.is_denied_after_rollback(slot))
        };
        let is_unconfirmed: bool = self.activation.is_unconfirmed && !is_ended_by_edge();
        let is_policy_outdated: bool = self.replication.is_enabled()
            && self.lacks_revision(self.sessions.cold_lines(slot).policy_revision)
            && (self.sessions.is_shared_with_peer(slot) || !self.may_have_standalone_policy_revision(slot));
        let hot = self.sessions.hot(slot);
        if !is_policy_outdated && !is_unconfirmed || is_multicast_session(hot) {
            return false;
        }
        let decision: PolicyDecision = self.policy_input(slot).evaluate(policy);
        !decision.is_address_blocked && (hot.protocol == proto::TCP || decision.action != Action::Permit)
    }

    fn is_denied_after_rollback(&self, slot: SlotId) -> bool {
        self.activation.rollback_target.as_ref().filter(|it| !it.is_time_unknown()).is_some_and(|target| {
            let (zones, nat) = (self.sessions.hot(slot).ingress_zones, target.nat_rules().map(|nat| &**nat));
            self.policy_input_with_nat(slot, zones, nat).evaluate(target).action != Action::Permit
        })
    }

    /// Returns true if this node created the session before it joined the cluster and is due for
    /// re-evaluation. Its revision number may then refer to a standalone policy, not to a cluster revision.
    pub(super) fn may_have_standalone_policy_revision(&self, slot: SlotId) -> bool {
        let cold = self.sessions.cold_lines(slot);
        cold.is_from_this_run(self.config.incarnation)
            && (cold.created_ms as i64) < self.activation.joined_cluster_at.0 as i64
            && self.needs_reevaluation(slot)
    }

    pub(in crate::engine) fn timeout_class(&self, slot: SlotId) -> Option<TimeoutClass> {
        let class = self.sessions.hot(slot).timeout_class;
        let from_policy =
            self.policy.as_ref().and_then(|p| p.timeout_classes().get(usize::from(class.0)).copied());
        from_policy.or_else(|| self.sessions.expiry_times().retained_timeout_class(class))
    }

    /// Returns the time until the session's configured idle timeout elapses, ignoring aggressive ageing.
    /// Returns `None` if the timeout is `never` or its class is unknown.
    pub(in crate::engine) fn remaining_timeout_ms(&self, slot: SlotId, now: Now) -> Option<u64> {
        let idle_ms =
            u64::from(self.sessions.snapshot_including_fastpath(slot).0.idle_ms(now.wrapping_ms_u32()));
        self.timeout_class(slot)?.timeout_ms.map(|t| t.saturating_sub(idle_ms))
    }

    /// Returns the revision of the active policy, or 0 if there is none.
    pub(in crate::engine) fn policy_revision(&self) -> u32 {
        self.policy.as_ref().map_or(0, |p| p.revision())
    }

    /// Returns true if `revision` is newer than the active policy, and the cluster is not known to have rolled it back.
    pub(super) fn lacks_revision(&self, revision: u32) -> bool {
        revision > self.policy_revision().max(self.activation.rolled_back_revision)
    }

    /// Returns true if the active policy and lists have replaced `version`.
    pub(super) fn supersedes(&self, version: PolicyVersion) -> bool {
        match version.revision == self.policy_revision() {
            true => self.policy_version() > version,
            false => !self.lacks_revision(version.revision),
        }
    }

    pub(in crate::engine) fn policy_version(&self) -> PolicyVersion {
        PolicyVersion {
            revision: self.policy_revision(),
            lists_raft_index: self.activation.address_lists.raft_index,
        }
    }

    /// Returns the claim for a session that the policy denies, if a newer policy may have permitted it. A change
    /// of the rules or lists that was committed during the session's life is final, and so is a block.
    pub(in crate::engine) fn denial_claim(&self, slot: SlotId) -> Option<DeletionClaim> {
        let cold = self.sessions.cold_lines(slot);
        let may_be_outdated: bool = match cold.policy_revision == self.policy_revision() {
            true => cold.created_ms as i64 > self.activation.lists_changed_at.0 as i64,
            false => self.lacks_revision(cold.policy_revision),
        };
        (may_be_outdated && !self.policy_decision(slot)?.is_address_blocked)
            .then(|| DeletionClaim::PolicyDenial(self.policy_version()))
    }

    /// Changes a permit decision to reject if the session's NAT mapping is no longer valid under the active
    /// policy. The session then ends, and both endpoints of a TCP connection are notified.
    pub(in crate::engine) fn reject_if_nat_invalid(
        &self,
        slot: SlotId,
        decision: PolicyDecision,
    ) -> PolicyDecision {
        let is_nat_invalid = || {
            self.nat.was_translated_before_cluster_join(self.sessions, slot)
                || self.nat.is_nat_mapping_changed(
                    self.sessions,
                    self.routes,
                    slot,
                    self.alg.parent_of(slot),
                    self.nat.nat_rules().map(|nat| &**nat),
                    None,
                )
        };
        match decision.action {
            Action::Permit if is_nat_invalid() => PolicyDecision { action: Action::Reject, ..decision },
            _ => decision,
        }
    }

    /// Returns true if the session's NAT mapping would be invalid under the `candidate` policy.
    pub(in crate::engine) fn would_invalidate_nat(&self, slot: SlotId, candidate: &Policy) -> bool {
        self.nat.is_nat_mapping_changed(
            self.sessions,
            self.routes,
            slot,
            self.alg.parent_of(slot),
            candidate.nat_rules().map(|nat| &**nat),
            None,
        )
    }

    /// Evaluates the session's flow as if the host that sends in `side` were in `zone`.
    pub(super) fn permission(&self, slot: SlotId, side: Direction, zone: ZoneId) -> Permission {
        let mut zones: [ZoneId; 2] = self.sessions.hot(slot).ingress_zones;
        zones[side] = zone;
        match self.policy {
            Some(policy) if self.permits_zones(policy, slot, zones) => Permission::SameTranslation,
            Some(policy)
                if self.policy_input_in_zones(slot, zones).evaluate(policy).action == Action::Permit =>
            {
                Permission::OtherTranslation
            }
            _ => Permission::Denied,
        }
    }

    /// Returns true if `policy` permits the session's flow between `zones`, with the same translation.
    pub(in crate::engine) fn permits_zones(&self, policy: &Policy, slot: SlotId, zones: [ZoneId; 2]) -> bool {
        let nat = policy.nat_rules().map(|nat| &**nat);
        self.policy_input_with_nat(slot, zones, nat).evaluate(policy).action == Action::Permit
            && self.nat.keeps_public_prefixes(self.sessions, slot, zones)
            && !self.nat.is_nat_mapping_changed(
                self.sessions,
                self.routes,
                slot,
                self.alg.parent_of(slot),
                nat,
                Some(zones),
            )
    }

    pub(super) fn flow_of_session(&self, slot: SlotId) -> Option<NewFlow> {
        let (policy, input, cold) =
            (self.policy.as_ref()?, self.policy_input(slot), self.sessions.cold_lines(slot));
        let matched = policy
            .evaluate_already_matched_rule(cold.rule, input.zones[0], &input.tuple)
            .filter(|_| cold.policy_revision == policy.revision());
        Some(NewFlow {
            from_zone: input.zones[0],
            tuple: input.tuple,
            decision: matched.unwrap_or_else(|| input.evaluate(policy)),
        })
    }
}

impl ShardState {
    /// Records the matching rule, the application and the active policy revision in the session.
    pub(in crate::engine) fn record_policy_decision(&mut self, slot: SlotId, decision: &PolicyDecision) {
        let revision = self.evaluator().policy_revision();
        let is_to_peer: bool = self.is_connection_to_peer(&self.nat.policy_tuple(&self.sessions, slot));
        let cold = self.sessions.cold_mut(slot);
        cold.rule = decision.rule.unwrap_or_default();
        cold.application = decision.application;
        cold.policy_revision = revision;
        cold.set_local_flag(local_flag::TCP_UNCHECKED, decision.skips_tcp_checks);
        cold.set_local_flag(local_flag::SERVER_IS_PEER, is_to_peer);
    }

    #[inline]
    pub(in crate::engine) fn is_connection_to_peer(&self, real: &Tuple) -> bool {
        real.protocol == proto::TCP && self.is_peer_address(real.dst)
    }

    /// Returns true if another node has `address`, or had it when it last answered.
    #[inline]
    pub(in crate::engine) fn is_peer_address(&self, address: Addr) -> bool {
        self.peer_addresses.contains(&address)
    }

    /// Returns true if a group has `balance`.
    #[inline]
    pub fn has_balanced_ports(&self) -> bool {
        !self.routing.virtual_addresses.balanced_ports.is_empty()
    }

    /// Restarts the idle timer if the session has already exceeded its new, shorter timeout. The new timeout
    /// counts from the packet that triggered re-evaluation, even if that packet must wait for neighbour
    /// resolution or exceeds the MTU (F7).
    pub(in crate::engine) fn restart_timer_if_expired(&mut self, slot: SlotId) {
        if self.sessions.is_past_timeout(slot, self.clock) {
            self.sessions.hot_mut(slot).last_seen_ms = self.clock.wrapping_ms_u32();
        }
    }
}

impl SessionSettings<'_> {
    /// Records that the session was re-evaluated against the policy without a packet. Sets `NEEDS_REEVALUATION`,
    /// so that the next packet is still evaluated.
    pub(in crate::engine) fn mark_evaluated_without_packet(&mut self, slot: SlotId) {
        let stamp = self.activation.stamp;
        let hot = self.sessions.hot_mut(slot);
        hot.policy_stamp = stamp;
        hot.flags |= hot_flag::NEEDS_REEVALUATION;
    }
}
