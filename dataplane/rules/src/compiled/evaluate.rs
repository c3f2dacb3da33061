//! Finds the rule that decides a flow, and builds the decision.

use super::Policy;
use crate::Action;
use crate::addr::{Addr, Tuple};
use crate::applications::MatchedApplicationProperties;
use crate::decision::PolicyDecision;
use crate::idle_timeout::TimeoutOverrides;
use crate::lists::AddressRanges;
use crate::matcher::{FlowPrefixPositions, FlowToMatch};
use crate::names::{AppId, RuleId, ZoneId};
use crate::replication::SetupAck;
use crate::timed_rules::TimedRules;
use std::sync::Arc;

/// What the rules see of a flow.
#[derive(Clone, Copy, Debug)]
pub struct Flow<'a> {
    /// The source and the destination zone.
    pub zones: [ZoneId; 2],
    pub tuple: &'a Tuple,
    /// True if the destination in `tuple` is the result of translating a public address.
    pub is_dnat: bool,
    /// For a NAT64 flow, the IPv6 address to which its client has sent. Blocks and the destinations of deny and
    /// reject rules apply to it, as well as to the server. It is ignored for any other flow.
    pub addressed: &'a Addr,
}

impl<'a> Flow<'a> {
    /// Returns the address in a NAT64 prefix to which the client has sent, or `None` for any other flow.
    #[inline]
    pub fn address_in_prefix(&self) -> Option<Addr> {
        self.tuple.is_nat64().then_some(*self.addressed)
    }

    /// Describes a flow of which only the real addresses are known.
    #[inline]
    pub fn new(zones: [ZoneId; 2], tuple: &'a Tuple, is_dnat: bool) -> Flow<'a> {
        Flow { zones, tuple, is_dnat, addressed: &tuple.dst }
    }

    /// Describes a flow that arrives with the tuple `received`, and has the tuple `real` after NAT64 and
    /// destination NAT.
    #[inline]
    pub fn translated(zones: [ZoneId; 2], received: &'a Tuple, real: &'a Tuple) -> Flow<'a> {
        Flow { zones, tuple: real, is_dnat: real.is_dnat_of(received), addressed: &received.dst }
    }
}

impl Policy {
    /// Evaluates the policy for a flow from zone `from` to zone `to` whose first packet has `tuple`. A flow
    /// from or to a blocked address is denied. Otherwise the first enabled matching rule in file order
    /// decides (J1), and the idle timeout follows F5. A zone that the policy does not declare matches no
    /// rule, not even `any`. The addresses are of one family, except for NAT64 ([`Tuple::is_nat64`]).
    ///
    /// Engines call this method or one of its variants for each new flow, and on
    /// [`Policy::for_existing_sessions`] for existing flows after a commit. It does not allocate.
    pub fn evaluate(&self, from: ZoneId, to: ZoneId, tuple: &Tuple) -> PolicyDecision {
        self.evaluate_with_dnat_flag(from, to, tuple, false)
    }

    /// Like `evaluate`. `is_dnat` is true if the destination in `tuple` is the result of translating a public
    /// address. Only then can rules with `translated` match.
    pub fn evaluate_with_dnat_flag(
        &self,
        from: ZoneId,
        to: ZoneId,
        tuple: &Tuple,
        is_dnat: bool,
    ) -> PolicyDecision {
        self.evaluate_with_prefix_position(from, to, tuple, is_dnat, self.rule_matcher.prefix_position(tuple))
    }

    /// Looks up the addresses of `flows` in the prefix index and writes the results to `positions`, for use
    /// with `evaluate_with_prefix_position`. With many prefixes, each lookup causes a few cache misses, and batching
    /// lets the misses overlap.
    ///
    /// # Panics
    ///
    /// Panics if the slices differ in length.
    pub fn lookup_prefix_positions(&self, flows: &[Tuple], positions: &mut [FlowPrefixPositions]) {
        assert_eq!(flows.len(), positions.len());
        self.rule_matcher.lookup_prefix_positions(flows, positions);
    }

    /// Like [`Policy::evaluate_with_dnat_flag`], with the prefix lookup already done. `position` must come from this
    /// same policy.
    #[inline]
    pub fn evaluate_with_prefix_position(
        &self,
        from: ZoneId,
        to: ZoneId,
        tuple: &Tuple,
        is_dnat: bool,
        position: FlowPrefixPositions,
    ) -> PolicyDecision {
        self.search(Flow::new([from, to], tuple, is_dnat), position, TimedRules::Active)
    }

    /// Like [`Policy::evaluate_with_dnat_flag`], with a choice of timed rules.
    pub fn evaluate_with_timed_rules(&self, flow: Flow<'_>, timed_rules: TimedRules) -> PolicyDecision {
        self.search(flow, self.rule_matcher.prefix_position(flow.tuple), timed_rules)
    }

    /// The most general form of [`Policy::evaluate`].
    pub fn search(
        &self,
        flow: Flow<'_>,
        position: FlowPrefixPositions,
        timed_rules: TimedRules,
    ) -> PolicyDecision {
        let tuple: &Tuple = flow.tuple;
        let is_blocked = |blocked: &Arc<AddressRanges>| {
            blocked.contains(tuple.src)
                || blocked.contains(tuple.dst)
                || flow.address_in_prefix().is_some_and(|it| blocked.contains(it))
        };
        if self.blocked_addresses.as_ref().is_some_and(is_blocked) {
            return PolicyDecision {
                is_address_blocked: true,
                should_log: false,
                ..self.default_deny(tuple)
            };
        }
        let Some(indexed) = self.with_zone_indices(flow) else { return self.default_deny(tuple) };
        let found = self.rule_matcher.first_match(indexed, position, u32::MAX, |rule| {
            self.label_if_matching(rule, flow, || self.admits(rule, timed_rules, tuple))
        });
        match found {
            Some((rule, label)) => self.build_decision(rule, label, indexed.from_zone, tuple),
            None => self.default_deny(tuple),
        }
    }

    /// Returns the file indices of the rules that would decide the flow if they were active, in file order.
    // Compiled in the caller's crate. A second copy of the matcher here would stop it from being inlined in `search`.
    #[inline]
    pub fn skipped_rules(&self, flow: Flow<'_>) -> Vec<u32> {
        let Some(indexed) = self.with_zone_indices(flow) else { return Vec::new() };
        let (position, mut skipped) = (self.rule_matcher.prefix_position(flow.tuple), Vec::new());
        let found = self.rule_matcher.first_match(indexed, position, u32::MAX, |rule| {
            self.label_if_matching(rule, flow, || true)?;
            let is_active = self.admits(rule, TimedRules::Active, flow.tuple);
            skipped.extend((!is_active).then_some(rule));
            is_active.then_some(())
        });
        skipped.retain(|rule| found.is_none_or(|(decisive, ())| *rule < decisive));
        skipped.sort_unstable();
        skipped
    }

    #[inline(always)]
    fn with_zone_indices<'a>(
        &self,
        Flow { zones: [from, to], tuple, addressed, .. }: Flow<'a>,
    ) -> Option<FlowToMatch<'a>> {
        Some(FlowToMatch {
            from_zone: self.find_zone_index(from)?,
            to_zone: self.find_zone_index(to)?,
            tuple,
            addressed,
        })
    }

    /// Checks the conditions of a rule that the matcher does not cover.
    #[inline(always)]
    fn label_if_matching(
        &self,
        rule: u32,
        Flow { tuple, is_dnat, addressed, .. }: Flow<'_>,
        is_admitted: impl FnOnce() -> bool,
    ) -> Option<MatchedApplicationProperties> {
        let verdict = &self.verdicts[rule as usize];
        let conditions_match = (is_dnat || !verdict.requires_dnat)
            && (!verdict.is_dynamic
                || is_admitted()
                    && self.list_conditions.matches(
                        rule,
                        verdict.action,
                        tuple,
                        addressed,
                        &self.address_lists,
                    ));
        self.application_label(rule, tuple).filter(|_| conditions_match)
    }

    #[inline(never)]
    fn admits(&self, rule: u32, timed_rules: TimedRules, tuple: &Tuple) -> bool {
        self.timetable.admits(rule, &self.rule_states, timed_rules, tuple.protocol)
    }

    /// Like [`Policy::evaluate`], but skips the search because this same policy has already matched the flow
    /// to `rule`. Returns `None` if the policy has no such rule, or if the rule's applications do not match.
    pub fn evaluate_already_matched_rule(
        &self,
        rule: RuleId,
        from: ZoneId,
        tuple: &Tuple,
    ) -> Option<PolicyDecision> {
        let rule = self.rule_index_by_id.get(rule.0 as usize).copied().filter(|index| *index != u32::MAX)?;
        let label = self.application_label(rule, tuple)?;
        Some(self.build_decision(rule, label, self.find_zone_index(from)?, tuple))
    }

    /// Returns the label of the rule's application that matches the flow, or `None` if none matches.
    #[inline]
    fn application_label(&self, rule: u32, tuple: &Tuple) -> Option<MatchedApplicationProperties> {
        match self.verdicts[rule as usize].uniform_app_label {
            None => self.applications.first_matching_label(&self.rule_applications[rule as usize], tuple),
            uniform => uniform,
        }
    }

    fn build_decision(
        &self,
        rule: u32,
        label: MatchedApplicationProperties,
        from_zone_index: u16,
        tuple: &Tuple,
    ) -> PolicyDecision {
        let verdict = &self.verdicts[rule as usize];
        let levels = TimeoutOverrides {
            custom_application_timeout: label.custom_timeout,
            rule_session_ttl: verdict.session_ttl,
            predefined_application_timeout: label.predefined_timeout,
        };
        let is_replicated = verdict
            .replicates_sessions
            .unwrap_or_else(|| self.replication.replicated_protocols.contains(tuple.protocol));
        PolicyDecision {
            action: verdict.action,
            rule: Some(verdict.id),
            should_log: verdict.logs_sessions,
            tcp_rst: verdict.tcp_rst,
            skips_tcp_checks: verdict.skips_tcp_checks,
            is_replicated,
            setup_ack: if is_replicated { verdict.setup_ack } else { SetupAck::None },
            may_use_session_reserve: verdict.may_use_session_reserve,
            limit: verdict.limit.or_zone_limit(self.zones[usize::from(from_zone_index)].limit),
            application: label.id,
            timeout_class: self.early_ageout_classes.early_ageout_class_for_flow(
                self.ttl_table.class_for_flow(tuple, levels),
                label.id,
                tuple.protocol,
                &self.timeout_classes,
            ),
            is_ftp_control: verdict.action == Action::Permit
                && label.is_ftp_control(tuple)
                && !tuple.is_nat64(),
            is_address_blocked: false,
        }
    }

    /// Returns true if the policy permits the flow.
    pub fn permits(&self, from: ZoneId, to: ZoneId, tuple: &Tuple) -> bool {
        self.evaluate(from, to, tuple).action == Action::Permit
    }

    fn default_deny(&self, tuple: &Tuple) -> PolicyDecision {
        PolicyDecision {
            action: Action::Deny,
            rule: None,
            should_log: self.log_default_deny,
            tcp_rst: false,
            skips_tcp_checks: false,
            is_replicated: false,
            setup_ack: SetupAck::None,
            may_use_session_reserve: false,
            limit: None,
            application: AppId::default(),
            timeout_class: self.ttl_table.class_for_flow(tuple, TimeoutOverrides::default()),
            is_ftp_control: false,
            is_address_blocked: false,
        }
    }
}
