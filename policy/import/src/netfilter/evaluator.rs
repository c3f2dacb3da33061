//! Evaluates base chains, following their jumps, and produces an ordered list of decisions.
//!
//! If a condition cannot be evaluated, the stricter interpretation applies: a drop is assumed to match, and
//! an accept is skipped. After a `return` that may have matched, the rest of the chain is treated the same
//! way. Source NAT is the exception, because it does not decide whether traffic passes: such a rule is skipped.

use super::super::report::{ImportReport, TrafficEffect};
use super::decisions::{
    DecisionSource, FlowDecision, Verdict, are_equivalent, compose_decision_lists_in_series,
    intersect_accepted_flows, push_decision, remove_redundant_decisions,
};
use super::dynamic_lists::{flows_added_by, retain_accepted};
use super::encoding::{self, IpFamily};
use super::flows::{FlowAxis, FlowSet, LimitExceeded};
use super::matching::{
    ConditionEvalContext, FlowPath, FlowsAndUncertaintyReason, ListedFlows, PacketClass,
    subtract_returned_flows,
};
use super::reachability::reachable_rules;
use super::ruleset::{
    BaseChainConfig, Chain, Hook, MatchCondition, MssClamp, PRIORITY_DSTNAT, PRIORITY_SRCNAT, PacketSide,
    Rule, Ruleset, Table, Target,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

/// Maximum number of flow sets remembered from log-only rules, so that later verdicts for those flows are
/// logged. Beyond this, the oldest set is discarded.
const MAX_LOG_RULE_FLOW_SETS: usize = 16;
const DHCP_CLIENT_PORT: u128 = 68;
/// The cost of visiting one rule, in steps of the work budget.
const WORK_STEPS_PER_RULE: usize = 20;

/// Evaluates the chains of a ruleset, and collects findings and MSS clamps along the way.
pub(super) struct ChainEvaluator<'w> {
    pub(super) ruleset: &'w Ruleset,
    pub(super) report: &'w mut ImportReport,
    /// The MSS clamps for forwarded packets, by the location of their rule.
    pub(super) mss_clamps: BTreeMap<u32, MssClamp>,
    /// The flows to which a skipped source NAT rule may apply.
    pub(super) flows_of_skipped_snat_rules: Vec<FlowSet>,
    /// The locations of rules to treat as widened denies even if they match with certainty, each with the reason.
    pub(super) widened_drops: BTreeMap<u32, Rc<str>>,
    /// The flows that have added themselves to a list on their path so far.
    listed_flows: Vec<ListedFlows>,
}

/// State for the evaluation of one base chain.
struct BaseChainEvaluation<'w> {
    table: &'w Table,
    context: ConditionEvalContext<'w>,
    /// True if an uncertain `return` or `goto` is skipped, which is safe in source NAT chains that deny nothing.
    skips_uncertain_returns: bool,
    decisions: Vec<FlowDecision>,
    /// Flows that matched a logging rule without a verdict.
    flows_matched_by_log_rules: VecDeque<FlowSet>,
}

impl<'w> ChainEvaluator<'w> {
    pub(super) fn new(ruleset: &'w Ruleset, report: &'w mut ImportReport) -> Self {
        ChainEvaluator {
            ruleset,
            report,
            mss_clamps: BTreeMap::new(),
            flows_of_skipped_snat_rules: Vec::new(),
            widened_drops: BTreeMap::new(),
            listed_flows: Vec::new(),
        }
    }

    /// Returns the combined decisions of all filter chains that see this class of packets on the path of `context`.
    pub(super) fn evaluate_packet_class(
        &mut self,
        context: ConditionEvalContext<'_>,
        packet_class: PacketClass,
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        let mut decisions: Vec<FlowDecision> =
            vec![FlowDecision::without_source_rule(context.all_flows.clone(), Verdict::Accept)];
        self.listed_flows = self.flows_listed_before(context, packet_class)?;
        let hooks: &[Hook] = context.path.hooks(packet_class);
        let mut evaluate =
            |hook: Hook| self.evaluate_hook(ConditionEvalContext { packet_class, hook, ..context }, false);
        // Prerouting is combined later, but the other hooks must see the lists that it fills.
        let mut prerouting: Option<Vec<FlowDecision>> =
            hooks.contains(&Hook::Prerouting).then(|| evaluate(Hook::Prerouting)).transpose()?;
        for &hook in hooks {
            let at_hook: Vec<FlowDecision> =
                prerouting.take_if(|_| hook == Hook::Prerouting).map_or_else(|| evaluate(hook), Ok)?;
            decisions = intersect_accepted_flows(&decisions, &at_hook, context.budget)?;
        }
        Ok(decisions)
    }

    /// Returns the flows that are in lists before the filter chains see this class of packets: those that
    /// destination NAT chains add and, for later packets, those that an ordinary first packet adds.
    fn flows_listed_before(
        &self,
        context: ConditionEvalContext<'_>,
        packet_class: PacketClass,
    ) -> Result<Vec<ListedFlows>, LimitExceeded> {
        let chains = self.ruleset.tables.iter().flat_map(|table| table.chains.values());
        if chains.flat_map(|chain| &chain.rules).all(|rule| rule.list_additions.is_empty()) {
            return Ok(Vec::new());
        }
        let mut scratch_report = ImportReport::default();
        let mut earlier = ChainEvaluator::new(self.ruleset, &mut scratch_report);
        let context = ConditionEvalContext { violated_guards: &BTreeSet::new(), ..context };
        if packet_class == PacketClass::First {
            earlier.evaluate_hook(
                ConditionEvalContext { packet_class, hook: Hook::Prerouting, ..context },
                true,
            )?;
        } else {
            let first_packets = earlier.evaluate_packet_class(context, PacketClass::First)?;
            retain_accepted(&mut earlier.listed_flows, &first_packets, context.budget)?;
        }
        Ok(earlier.listed_flows)
    }

    /// Returns the combined decisions of all NAT or all filter base chains at the hook of `context`.
    pub(super) fn evaluate_hook(
        &mut self,
        context: ConditionEvalContext<'_>,
        is_nat: bool,
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        if is_nat {
            // Each NAT hook is evaluated by itself, and not in the order of a packet's path.
            self.listed_flows.clear();
        }
        let chains = self.ruleset.base_chains(context.hook, is_nat);
        let context: ConditionEvalContext<'_> = ConditionEvalContext { is_nat, ..context };
        let accept_all =
            |flows: &FlowSet| vec![FlowDecision::without_source_rule(flows.clone(), Verdict::Accept)];
        let combine = if is_nat { compose_decision_lists_in_series } else { intersect_accepted_flows };
        // IPv4 and IPv6 chains are independent. Concatenating their results avoids a cross product.
        let mut evaluate_chains = |flows: &FlowSet, includes_family: &dyn Fn(Option<IpFamily>) -> bool| {
            let mut decisions = accept_all(flows);
            for (table, chain, base) in chains.iter().filter(|(table, ..)| includes_family(table.family)) {
                // NAT chains see the addresses before this hook translates them.
                let nat_priority =
                    if context.hook == Hook::Postrouting { PRIORITY_SRCNAT - 1 } else { PRIORITY_DSTNAT };
                let context = ConditionEvalContext {
                    chain_priority: if is_nat { nat_priority } else { base.priority },
                    ..context
                };
                let mut chain_decisions = self.evaluate_base_chain(table, chain, base, context, flows)?;
                if !is_nat
                    && matches!(
                        (context.hook, base.priority),
                        (Hook::Prerouting, PRIORITY_DSTNAT) | (Hook::Postrouting, PRIORITY_SRCNAT)
                    )
                {
                    // At equal priority, the load order decides whether this chain runs before or after NAT.
                    let with_private_addresses = self.evaluate_base_chain(
                        table,
                        chain,
                        base,
                        ConditionEvalContext { chain_priority: 0, ..context },
                        flows,
                    )?;
                    if !are_equivalent(&chain_decisions, &with_private_addresses) {
                        let reason = "this chain has the same priority as NAT, so the import cannot tell \
                            which runs first. To be safe, the imported policy checks traffic against the \
                            chain both before and after NAT";
                        self.report.add_finding(
                            chain.location_id,
                            reason,
                            TrafficEffect::DeniesMore,
                            Some(self.ruleset.rule_or_chain_name(chain.location_id)),
                        );
                    }
                    chain_decisions =
                        intersect_accepted_flows(&chain_decisions, &with_private_addresses, context.budget)?;
                }
                decisions = combine(&decisions, &chain_decisions, context.budget)?;
            }
            Ok(decisions)
        };
        let mut by_family = Vec::new();
        let mut both_end_in_accept: bool = true;
        for family in [IpFamily::V4, IpFamily::V6] {
            let Some(flows) =
                context.all_flows.restrict_axis(FlowAxis::Source, &family.all_encoded_addresses())
            else {
                continue;
            };
            // The order of NAT chains matters, so dual-stack NAT chains are evaluated in sequence with those
            // of each family.
            by_family.extend(evaluate_chains(&flows, &|table_family| {
                table_family == Some(family) || is_nat && table_family.is_none()
            })?);
            both_end_in_accept &= by_family.last().is_some_and(|last| last.verdict == Verdict::Accept);
        }
        // The IPv4 and IPv6 lists already decide every flow. A final permit for both families only lets
        // `remove_redundant_decisions` merge their separate final permits.
        if both_end_in_accept {
            by_family.extend(accept_all(context.all_flows));
        }
        let by_family = remove_redundant_decisions(by_family);
        if is_nat {
            Ok(by_family)
        } else {
            intersect_accepted_flows(
                &evaluate_chains(context.all_flows, &|table_family| table_family.is_none())?,
                &by_family,
                context.budget,
            )
        }
    }

    fn evaluate_base_chain(
        &mut self,
        table: &Table,
        chain: &Chain,
        base: &BaseChainConfig,
        context: ConditionEvalContext<'_>,
        flows: &FlowSet,
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        let mut state = BaseChainEvaluation {
            table,
            context,
            skips_uncertain_returns: is_source_nat(context)
                && !base.is_policy_drop
                && !self.source_nat_can_deny(context)?,
            decisions: Vec::new(),
            flows_matched_by_log_rules: VecDeque::new(),
        };
        let entering =
            context.restrict_by_conditions(vec![(flows.clone(), None)], base.device_condition.as_slice())?;
        self.evaluate_chain(&mut state, chain, entering.clone())?;
        let verdict = if base.is_policy_drop { Verdict::Deny } else { Verdict::Accept };
        for (flows, _) in entering {
            state.add_decision(FlowDecision {
                location_id: chain.location_id,
                decided_by: DecisionSource::ChainPolicy,
                ..FlowDecision::without_source_rule(flows, verdict)
            })?;
        }
        push_decision(
            &mut state.decisions,
            FlowDecision::without_source_rule(flows.clone(), Verdict::Accept),
        )?;
        Ok(remove_redundant_decisions(state.decisions))
    }

    /// Returns true if a source NAT chain contains a rule that is imported as a deny.
    fn source_nat_can_deny(&self, context: ConditionEvalContext<'_>) -> Result<bool, LimitExceeded> {
        let rules: Vec<&Rule> =
            reachable_rules(self.ruleset, |base| base.is_nat && base.hook == Hook::Postrouting);
        context.budget.spend(rules.len())?;
        Ok(rules.iter().any(|rule| target_verdict(&rule.target).is_some_and(Verdict::is_deny_or_reject)))
    }

    /// Evaluates a chain and the chains that it jumps to. `remaining` holds the flows that enter the chain.
    fn evaluate_chain(
        &mut self,
        state: &mut BaseChainEvaluation<'_>,
        chain: &Chain,
        mut remaining: Vec<FlowsAndUncertaintyReason>,
    ) -> Result<(), LimitExceeded> {
        let (context, table) = (state.context, state.table);
        let mut returned = Vec::new();
        for rule in &chain.rules {
            // Subtract consecutive returns in one batch. One at a time, a long run would take quadratic time.
            if rule.target != Target::Return && !returned.is_empty() {
                remaining = subtract_returned_flows(remaining, std::mem::take(&mut returned), context)?;
            }
            if remaining.is_empty() {
                break;
            }
            context.budget.current_location_id.set(rule.location_id);
            context.budget.spend(WORK_STEPS_PER_RULE + remaining.len())?;
            self.report_multicast_permit(table, rule, context);
            let with_lists = ConditionEvalContext { listed_flows: &self.listed_flows, ..context };
            self.listed_flows.extend(flows_added_by(rule, &remaining, &state.decisions, with_lists)?);
            let with_lists = ConditionEvalContext { listed_flows: &self.listed_flows, ..context };
            let mut matches = with_lists.restrict_by_conditions(remaining.clone(), &rule.conditions)?;
            if is_source_nat(context) {
                match rule.target {
                    Target::Accept | Target::Snat(_) | Target::Masquerade => {
                        self.skip_uncertain_source_nat(rule, &mut matches)
                    }
                    Target::Return | Target::Goto(_) if state.skips_uncertain_returns => {
                        self.skip_uncertain_source_nat(rule, &mut matches)
                    }
                    _ => {}
                }
            }
            if matches.is_empty() {
                continue;
            }
            if rule.log
                && context.packet_class == PacketClass::First
                && target_verdict(&rule.target).is_none()
            {
                state.flows_matched_by_log_rules.extend(matches.iter().map(|(flows, _)| flows.clone()));
                state
                    .flows_matched_by_log_rules
                    .drain(..state.flows_matched_by_log_rules.len().saturating_sub(MAX_LOG_RULE_FLOW_SETS));
            }
            match &rule.target {
                Target::Continue => {}
                // In a base chain, `return` applies the chain policy. Treating it as a verdict avoids
                // computing the complement for the following rules.
                Target::Return
                    if chain.base_chain_config.is_some()
                        && matches.iter().all(|(_, uncertainty)| uncertainty.is_none()) =>
                {
                    let is_policy_drop =
                        chain.base_chain_config.as_ref().is_some_and(|base| base.is_policy_drop);
                    let policy = Rule {
                        target: if is_policy_drop { Target::Drop } else { Target::Accept },
                        ..rule.clone()
                    };
                    matches.into_iter().try_for_each(|(flows, uncertainty)| {
                        self.apply_verdict(state, &policy, flows, uncertainty)
                    })?;
                }
                Target::Return => returned.extend(matches),
                Target::Jump(name) | Target::Goto(name) => {
                    if let Some(next) = table.chains.get(name) {
                        self.evaluate_chain(state, next, matches.clone())?;
                    }
                    if matches!(rule.target, Target::Goto(_)) {
                        returned.extend(matches);
                    }
                }
                Target::ClampMss(clamp) => {
                    if context.path == FlowPath::Transit {
                        self.mss_clamps.insert(rule.location_id, *clamp);
                    }
                }
                _ => {
                    for (flows, uncertainty) in matches {
                        let uncertainty: Option<Rc<str>> = match rule.target {
                            Target::Drop | Target::Reject => {
                                uncertainty.or_else(|| self.widened_drops.get(&rule.location_id).cloned())
                            }
                            _ => uncertainty,
                        };
                        // A certain match ends the evaluation of the flows that it covers. In a filter chain,
                        // an unsupported target is the exception: it becomes a widened deny, and the rules
                        // after it are kept.
                        if uncertainty.is_none()
                            && (context.is_nat || !matches!(rule.target, Target::Unsupported(_)))
                        {
                            remaining.retain(|(rest, _)| !flows.covers(rest));
                        }
                        self.apply_verdict(state, rule, flows, uncertainty)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn apply_verdict(
        &mut self,
        state: &mut BaseChainEvaluation<'_>,
        rule: &Rule,
        flows: FlowSet,
        uncertainty: Option<Rc<str>>,
    ) -> Result<(), LimitExceeded> {
        let Some(mut verdict) = target_verdict(&rule.target) else { return Ok(()) };
        let uncertainty = match &rule.target {
            Target::Unsupported(reason) => Some(reason.clone()),
            Target::Dnat(_) | Target::Snat(_) | Target::Masquerade
                if !is_nat_verdict_supported_here(state, verdict) =>
            {
                Some(
                    "the import supports DNAT only in a NAT chain at `prerouting`, and SNAT or masquerade \
                 only in a NAT chain at `postrouting`; matching traffic is denied"
                        .into(),
                )
            }
            _ => uncertainty,
        };
        if let Some(reason) = &uncertainty {
            let effect = match verdict {
                // It is unknown whether the rule translates these flows.
                _ if state.context.is_nat => TrafficEffect::ImportedAsDeny,
                Verdict::Accept => TrafficEffect::PermitSkipped,
                _ => TrafficEffect::DeniesMore,
            };
            self.report.add_finding(
                rule.location_id,
                reason,
                effect,
                Some(self.ruleset.rule_or_chain_name(rule.location_id)),
            );
            if effect == TrafficEffect::PermitSkipped {
                return Ok(());
            }
            if !verdict.is_deny_or_reject() {
                verdict = Verdict::Deny;
            }
        }
        state.add_decision(FlowDecision {
            flows,
            verdict,
            location_id: rule.location_id,
            decided_by: DecisionSource::ExplicitRule,
            log: rule.log,
            deny_widening_reason: uncertainty,
            limit: None,
        })
    }

    /// Removes the uncertain matches of a rule in a source NAT chain, and reports the rule if there are any.
    fn skip_uncertain_source_nat(&mut self, rule: &Rule, matches: &mut Vec<FlowsAndUncertaintyReason>) {
        matches.retain(|(flows, uncertainty)| {
            let Some(reason) = uncertainty else { return true };
            self.report.add_finding(
                rule.location_id,
                &format!(
                    "{reason}. This source NAT rule is skipped, so its flows may get another source address"
                ),
                TrafficEffect::NotImported,
                Some(self.ruleset.rule_or_chain_name(rule.location_id)),
            );
            self.flows_of_skipped_snat_rules.push(flows.clone());
            false
        });
    }

    fn report_multicast_permit(&mut self, table: &Table, rule: &Rule, context: ConditionEvalContext<'_>) {
        let may_accept = || match &rule.target {
            Target::Jump(name) | Target::Goto(name) => table
                .chains
                .get(name)
                .is_some_and(|chain| chain.rules.iter().any(|rule| rule.target == Target::Accept)),
            target => *target == Target::Accept,
        };
        if context.packet_class == PacketClass::First
            && context.hook == Hook::Input
            && rule.conditions.iter().any(matches_multicast_destination)
            && !rule.conditions.iter().any(matches_only_dhcp_client_port)
            && may_accept()
        {
            let reason = "this rule accepts multicast or broadcast traffic to the firewall itself. The import \
                cannot convert such rules";
            let name: &str = self.ruleset.rule_or_chain_name(rule.location_id);
            self.report.add_finding(rule.location_id, reason, TrafficEffect::PermitSkipped, Some(name));
        }
    }
}

impl BaseChainEvaluation<'_> {
    fn add_decision(&mut self, mut decision: FlowDecision) -> Result<(), LimitExceeded> {
        if self.context.packet_class != PacketClass::First {
            decision.decided_by = DecisionSource::Implied;
            decision.log &=
                self.context.packet_class == PacketClass::Later && decision.verdict.is_deny_or_reject();
        }
        decision.log |=
            self.flows_matched_by_log_rules.iter().any(|logged_flows| logged_flows.covers(&decision.flows));
        if !decision.log {
            for logged_flows in &self.flows_matched_by_log_rules {
                if let Some(flows) = logged_flows.intersect(&decision.flows, self.context.budget)? {
                    push_decision(
                        &mut self.decisions,
                        FlowDecision { log: true, ..decision.with_flows(flows) },
                    )?;
                }
            }
        }
        self.flows_matched_by_log_rules.retain(|logged_flows| !decision.flows.covers(logged_flows));
        push_decision(&mut self.decisions, decision)
    }
}

/// Returns the verdict of a target, or `None` if the target has no verdict of its own.
fn target_verdict(target: &Target) -> Option<Verdict> {
    Some(match target {
        Target::Accept => Verdict::Accept,
        Target::Drop | Target::Unsupported(_) | Target::IptablesExtension(_) => Verdict::Deny,
        Target::Reject => Verdict::Reject,
        Target::Dnat(nat_target) => Verdict::Dnat(*nat_target),
        Target::Snat(nat_target) => Verdict::Snat(nat_target.address_range),
        Target::Masquerade => Verdict::Masquerade,
        Target::Continue | Target::Return | Target::Jump(_) | Target::Goto(_) | Target::ClampMss(_) => {
            return None;
        }
    })
}

fn is_source_nat(context: ConditionEvalContext<'_>) -> bool {
    context.is_nat && context.hook == Hook::Postrouting
}

fn is_nat_verdict_supported_here(state: &BaseChainEvaluation<'_>, verdict: Verdict) -> bool {
    state.context.is_nat
        && state.context.hook
            == if matches!(verdict, Verdict::Dnat(_)) { Hook::Prerouting } else { Hook::Postrouting }
}

fn matches_multicast_destination(condition: &MatchCondition) -> bool {
    match condition {
        MatchCondition::Address(PacketSide::Destination, addresses) => {
            addresses.overlaps(&encoding::multicast_addresses())
        }
        MatchCondition::BroadcastOrMulticast => true,
        MatchCondition::All(conditions) => conditions.iter().any(matches_multicast_destination),
        MatchCondition::Any(conditions) => conditions.iter().any(matches_multicast_destination),
        _ => false,
    }
}

/// A DHCP client needs no entry in a zone's `services`.
fn matches_only_dhcp_client_port(condition: &MatchCondition) -> bool {
    match condition {
        MatchCondition::Port(PacketSide::Destination, ports) => ports.values().eq([DHCP_CLIENT_PORT]),
        MatchCondition::All(conditions) => conditions.iter().any(matches_only_dhcp_client_port),
        _ => false,
    }
}
