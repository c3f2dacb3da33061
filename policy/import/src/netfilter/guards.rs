//! Converts guards to limits and reverse-path checks, or reports them as missing.
//!
//! The effect of a guard depends on the rules around it. It is found by evaluating the filter chains again with
//! that guard violated, and comparing the decisions with those for ordinary traffic.

use super::super::draft::DraftPolicy;
use super::super::report::{BANDWIDTH_ADVICE, ImportReport, TrafficEffect};
use super::decisions::{
    FlowDecision, Verdict, are_equivalent, flows_selected_in_both, intersect_accepted_flows,
};
use super::evaluator::ChainEvaluator;
use super::flows::{FlowAxis, FlowSet, LimitExceeded, WorkBudget, subtract_all};
use super::limits::{LimitTable, LimitValues};
use super::matching::{ConditionEvalContext, FlowPath, GuardId, PacketClass};
use super::ranges::RangeSet;
use super::reachability::reachable_rules;
use super::ruleset::{BaseChainConfig, Guard, Hook, MatchCondition, Ruleset, Target};
use std::collections::{BTreeMap, BTreeSet};

const PACKET_CLASSES: [PacketClass; 3] = [PacketClass::First, PacketClass::Later, PacketClass::Replies];
const UNCERTAIN_EFFECT_CAUSE: &str = "its effect depends on a match or action that cannot be imported";

/// A guard, and the rules that check it.
struct GuardUse<'r> {
    id: GuardId<'r>,
    guard: Guard,
    location_ids: BTreeSet<u32>,
}

/// The decisions for ordinary traffic on one path.
struct Baseline {
    /// The decisions for each of [`PACKET_CLASSES`].
    by_packet_class: [Vec<FlowDecision>; 3],
    /// The decisions for entire flows.
    flows: Vec<FlowDecision>,
    /// The decisions for entire flows after the operator has deleted the widened denies.
    exact_flows: Vec<FlowDecision>,
}

/// The verdicts that change when guards are violated.
#[derive(Default)]
struct GuardEffect {
    /// For each of [`PACKET_CLASSES`], the permitted flows whose packets are then denied.
    denied: [Vec<FlowSet>; 3],
    /// True if further permitted flows are then denied only by a widened deny.
    is_uncertain: bool,
    /// True if denied flows are then accepted.
    permits_more: bool,
    /// The decisions for first packets, without the widened denies.
    first_packet_decisions: Vec<FlowDecision>,
}

impl GuardEffect {
    fn denies_more(&self) -> bool {
        self.is_uncertain || self.denied.iter().any(|flows| !flows.is_empty())
    }
}

/// Converts the guards of a ruleset, and collects the resulting settings.
pub(super) struct GuardConverter<'r> {
    ruleset: &'r Ruleset,
    /// The decisions for transit flows, to which the limits are attached.
    pub(super) transit_decisions: Vec<FlowDecision>,
    limits: LimitTable,
    reverse_path_zones: BTreeSet<String>,
}

impl<'r> GuardConverter<'r> {
    pub(super) fn new(ruleset: &'r Ruleset, transit_decisions: Vec<FlowDecision>) -> Self {
        GuardConverter {
            ruleset,
            transit_decisions,
            limits: LimitTable::default(),
            reverse_path_zones: BTreeSet::new(),
        }
    }

    pub(super) fn report_nat_guards(&self, report: &mut ImportReport) {
        for guard in find_guards(self.ruleset, |base| base.is_nat && base.hook != Hook::Output) {
            self.report_missing(&guard, "Tidegate's NAT rules cannot depend on it", report);
        }
    }

    /// Converts or reports each guard of the filter chains on the path of `context`. The work has its own budget,
    /// so that too many guards are reported as missing instead of failing the import.
    pub(super) fn convert_path(&mut self, context: ConditionEvalContext<'_>, report: &mut ImportReport) {
        let is_on_path = |base: &BaseChainConfig| {
            !base.is_nat && PACKET_CLASSES.iter().any(|class| context.path.hooks(*class).contains(&base.hook))
        };
        let guards: Vec<GuardUse<'r>> = find_guards(self.ruleset, is_on_path);
        if guards.is_empty() {
            return;
        }
        let budget: WorkBudget = WorkBudget::default();
        let context: ConditionEvalContext<'_> = ConditionEvalContext { budget: &budget, ..context };
        let baseline: Baseline = match evaluate_baseline(self.ruleset, context) {
            Ok(baseline) => baseline,
            Err(error) => {
                guards.iter().for_each(|guard| self.report_limit_exceeded(guard, error, report));
                return;
            }
        };
        let mut ineffective: Vec<&GuardUse<'r>> = Vec::new();
        for guard in &guards {
            match self.convert_guard(guard, &baseline, context, report) {
                Ok(true) => {}
                Ok(false) => ineffective.push(guard),
                Err(error) => self.report_limit_exceeded(guard, error, report),
            }
        }
        // Guards that have no effect alone may have one together, such as two limits in the same rule.
        if ineffective.len() > 1 {
            let ids: BTreeSet<GuardId<'r>> = ineffective.iter().map(|guard| guard.id).collect();
            let effect: Result<GuardEffect, LimitExceeded> =
                find_effect(self.ruleset, &ids, &baseline, context);
            for guard in ineffective {
                match &effect {
                    Ok(effect) if effect.denies_more() || effect.permits_more => {
                        self.report_missing(guard, "it takes effect only together with another check", report)
                    }
                    Ok(_) => {}
                    Err(error) => self.report_limit_exceeded(guard, *error, report),
                }
            }
        }
    }

    /// Adds the limits and reverse-path checks to a draft that already has its rules and zones.
    pub(super) fn write_settings(&self, draft: &mut DraftPolicy) {
        self.limits.write_used_limits(draft);
        for zone in &mut draft.zones {
            zone.reverse_path = self.reverse_path_zones.contains(&zone.name).then_some(true);
        }
    }

    /// Converts or reports one guard. Returns false if violating it alone changes no verdict.
    fn convert_guard(
        &mut self,
        guard: &GuardUse<'_>,
        baseline: &Baseline,
        context: ConditionEvalContext<'_>,
        report: &mut ImportReport,
    ) -> Result<bool, LimitExceeded> {
        let effect: GuardEffect = find_effect(self.ruleset, &BTreeSet::from([guard.id]), baseline, context)?;
        if effect.permits_more {
            let reason: String = format!(
                "the import omits {}, so the policy denies the traffic that the ruleset accepts only because of it",
                describe_guard(&guard.guard)
            );
            self.add_finding(guard, &reason, TrafficEffect::PermitsLess, report);
        }
        if !effect.denies_more() {
            return Ok(effect.permits_more);
        }
        match guard.guard {
            Guard::Other(_) => self.report_missing(guard, "Tidegate has no equivalent", report),
            _ if context.path != FlowPath::Transit => {
                self.report_missing(guard, "Tidegate cannot apply it to traffic to the node itself", report)
            }
            Guard::Bandwidth(_) => self.report_missing(
                guard,
                &format!("it does not convert policers. {BANDWIDTH_ADVICE}"),
                report,
            ),
            _ if effect.is_uncertain => self.report_missing(guard, UNCERTAIN_EFFECT_CAUSE, report),
            Guard::ReversePath => self.convert_reverse_path(guard, &effect, baseline, context, report)?,
            _ => self.convert_limit(guard, &effect, context.budget, report)?,
        }
        Ok(true)
    }

    fn convert_limit(
        &mut self,
        guard: &GuardUse<'_>,
        effect: &GuardEffect,
        budget: &WorkBudget,
        report: &mut ImportReport,
    ) -> Result<(), LimitExceeded> {
        let [first, later, replies] = &effect.denied;
        let is_packet_rate: bool =
            matches!(guard.guard, Guard::RatePerSource { .. }) && !(later.is_empty() && replies.is_empty());
        let converted: Option<(LimitValues, Vec<String>)> =
            LimitValues::from_guard(&guard.guard, first).filter(|_| !first.is_empty() && !is_packet_rate);
        let Some((values, mut differences)) = converted else {
            let cause: &str =
                "it applies to packets of established connections, and `new_per_source` only to new ones";
            self.report_missing(guard, cause, report);
            return Ok(());
        };
        let name: &str = self.ruleset.rule_or_chain_name(guard.location_ids.first().copied().unwrap_or(0));
        if !self.limits.attach(name, values, first, &mut self.transit_decisions, budget)? {
            differences.push(
                "where it overlaps another limit, the flows get a combined limit with the stricter values and its own counts"
                    .to_owned(),
            );
        }
        if !differences.is_empty() {
            let reason: String =
                format!("{} is approximate: {}", describe_guard(&guard.guard), differences.join("; "));
            self.add_finding(guard, &reason, TrafficEffect::NotImported, report);
        }
        Ok(())
    }

    /// Enables the check in each zone from which the ruleset checks all permitted flows.
    fn convert_reverse_path(
        &mut self,
        guard: &GuardUse<'_>,
        effect: &GuardEffect,
        baseline: &Baseline,
        context: ConditionEvalContext<'_>,
        report: &mut ImportReport,
    ) -> Result<(), LimitExceeded> {
        let interfaces = |sets: &[FlowSet], axis: FlowAxis| -> RangeSet {
            sets.iter().flat_map(|flows| flows[axis].iter()).collect()
        };
        let [first, later, replies] = &effect.denied;
        let checked: RangeSet = interfaces(first, FlowAxis::Ingress)
            .union(&interfaces(later, FlowAxis::Ingress))
            .union(&interfaces(replies, FlowAxis::Egress));
        let unchecked_flows: Vec<FlowSet> = flows_selected_in_both(
            (baseline.exact_flows.as_slice(), is_accept),
            (effect.first_packet_decisions.as_slice(), is_accept),
            context.budget,
        )?;
        let unchecked: RangeSet = interfaces(&unchecked_flows, FlowAxis::Ingress);
        let mut partly_checked_zones: Vec<&str> = Vec::new();
        for zone in context.zones.zones.iter().filter(|zone| zone.interface_indexes.overlaps(&checked)) {
            if zone.interface_indexes.overlaps(&unchecked) {
                partly_checked_zones.push(&zone.name);
                continue;
            }
            self.reverse_path_zones.insert(zone.name.clone());
            if zone.interface_indexes.values().nth(1).is_some() {
                let reason: &str = "the reverse-path check is approximate: `reverse_path` accepts a route through \
                    any interface of the ingress zone";
                self.add_finding(guard, reason, TrafficEffect::NotImported, report);
            }
        }
        if !partly_checked_zones.is_empty() {
            let cause: String = format!(
                "it covers only one address family or only some flows. To check all flows, set \
                 `reverse_path = true` in these zones: {}",
                partly_checked_zones.join(", ")
            );
            self.report_missing(guard, &cause, report);
        }
        Ok(())
    }

    fn report_limit_exceeded(&self, guard: &GuardUse<'_>, error: LimitExceeded, report: &mut ImportReport) {
        self.report_missing(guard, &format!("the ruleset needs more {}", error.resource_description), report);
    }

    fn report_missing(&self, guard: &GuardUse<'_>, cause: &str, report: &mut ImportReport) {
        let reason: String = format!("the import omits {}, because {cause}", describe_guard(&guard.guard));
        self.add_finding(guard, &reason, TrafficEffect::NotImported, report);
    }

    fn add_finding(
        &self,
        guard: &GuardUse<'_>,
        reason: &str,
        effect: TrafficEffect,
        report: &mut ImportReport,
    ) {
        for location_id in guard.location_ids.iter().copied() {
            report.add_finding(
                location_id,
                reason,
                effect,
                Some(self.ruleset.rule_or_chain_name(location_id)),
            );
        }
    }
}

fn describe_guard(guard: &Guard) -> &str {
    match guard {
        Guard::SessionsPerSource { .. } => "the connection limit per source",
        Guard::SessionsPerDestination { .. } => "the connection limit per destination",
        Guard::RatePerSource { .. } => "the rate limit per source",
        Guard::ReversePath => "the reverse-path check",
        Guard::Bandwidth(description) | Guard::Other(description) => description,
    }
}

/// Returns the guards that are reachable from the selected base chains, in input order. A rule without a verdict
/// or jump, such as a log rule, cannot pass on the result of its guard and is left out.
fn find_guards(ruleset: &Ruleset, is_selected: impl Fn(&BaseChainConfig) -> bool) -> Vec<GuardUse<'_>> {
    let mut guards: Vec<GuardUse<'_>> = Vec::new();
    let mut indexes_by_id: BTreeMap<GuardId<'_>, usize> = BTreeMap::new();
    for rule in reachable_rules(ruleset, is_selected) {
        if rule.target == Target::Continue {
            continue;
        }
        let mut pending: Vec<&MatchCondition> = rule.conditions.iter().collect();
        while let Some(condition) = pending.pop() {
            let (id, guard): (GuardId<'_>, Guard) = match condition {
                MatchCondition::Violates(guard) => (GuardId::of(guard), Guard::clone(guard)),
                MatchCondition::InIpset(_, name) if ruleset.ipsets_filled_by_rules.contains(&**name) => (
                    GuardId::FilledIpset(name),
                    Guard::Other(format!("the match on ipset {name}, which rules fill")),
                ),
                _ => {
                    pending.extend(nested_conditions(condition));
                    continue;
                }
            };
            let index: usize = *indexes_by_id.entry(id).or_insert(guards.len());
            if index == guards.len() {
                guards.push(GuardUse { id, guard, location_ids: BTreeSet::new() });
            }
            guards[index].location_ids.insert(rule.location_id);
        }
    }
    guards
}

fn nested_conditions(condition: &MatchCondition) -> &[MatchCondition] {
    match condition {
        MatchCondition::Not(condition) => std::slice::from_ref(&**condition),
        MatchCondition::All(conditions) => conditions,
        MatchCondition::Any(conditions) => conditions,
        _ => &[],
    }
}

/// Returns the decisions for each of [`PACKET_CLASSES`], and discards the findings of the evaluation.
fn evaluate_packet_classes(
    ruleset: &Ruleset,
    context: ConditionEvalContext<'_>,
) -> Result<[Vec<FlowDecision>; 3], LimitExceeded> {
    // Even a path without rules has to list the base chains, so stop here once the budget is spent.
    context.budget.spend(ruleset.tables.iter().map(|table| table.chains.len()).sum())?;
    let mut scratch_report: ImportReport = ImportReport::default();
    let mut evaluator: ChainEvaluator<'_> = ChainEvaluator::new(ruleset, &mut scratch_report);
    let [first, later, replies] = PACKET_CLASSES.map(|class| evaluator.evaluate_packet_class(context, class));
    Ok([first?, later?, replies?])
}

fn evaluate_baseline(
    ruleset: &Ruleset,
    context: ConditionEvalContext<'_>,
) -> Result<Baseline, LimitExceeded> {
    let by_packet_class: [Vec<FlowDecision>; 3] = evaluate_packet_classes(ruleset, context)?;
    let [first, later, replies] = &by_packet_class;
    let original: Vec<FlowDecision> = intersect_accepted_flows(first, later, context.budget)?;
    let flows: Vec<FlowDecision> = intersect_accepted_flows(&original, replies, context.budget)?;
    Ok(Baseline { by_packet_class, exact_flows: without_widened_denies(&flows), flows })
}

/// Compares the baseline with the decisions for packets that violate the guards in `violated_guards`.
fn find_effect(
    ruleset: &Ruleset,
    violated_guards: &BTreeSet<GuardId<'_>>,
    baseline: &Baseline,
    context: ConditionEvalContext<'_>,
) -> Result<GuardEffect, LimitExceeded> {
    let budget: &WorkBudget = context.budget;
    let violated: [Vec<FlowDecision>; 3] =
        evaluate_packet_classes(ruleset, ConditionEvalContext { violated_guards, ..context })?;
    let mut effect: GuardEffect =
        GuardEffect { first_packet_decisions: without_widened_denies(&violated[0]), ..Default::default() };
    for (i, decisions) in violated.iter().enumerate() {
        let ordinary: &[FlowDecision] = &baseline.by_packet_class[i];
        if are_equivalent(decisions, ordinary) {
            continue;
        }
        let exact: Vec<FlowDecision> = without_widened_denies(decisions);
        effect.denied[i] = flows_selected_in_both(
            (baseline.exact_flows.as_slice(), is_accept),
            (exact.as_slice(), is_deny),
            budget,
        )?;
        let maybe_denied: Vec<FlowSet> = flows_selected_in_both(
            (baseline.flows.as_slice(), is_accept),
            (decisions.as_slice(), is_widened),
            budget,
        )?;
        effect.is_uncertain |= !subtract_all(maybe_denied, &effect.denied[i], budget)?.is_empty();
        if PACKET_CLASSES[i] == PacketClass::First {
            let ordinary: Vec<FlowDecision> = without_widened_denies(ordinary);
            effect.permits_more = !flows_selected_in_both(
                (exact.as_slice(), is_accept),
                (ordinary.as_slice(), is_deny),
                budget,
            )?
            .is_empty();
        }
    }
    Ok(effect)
}

fn without_widened_denies(decisions: &[FlowDecision]) -> Vec<FlowDecision> {
    decisions.iter().filter(|decision| !is_widened(decision)).cloned().collect()
}

fn is_accept(decision: &FlowDecision) -> bool {
    decision.verdict == Verdict::Accept
}

fn is_deny(decision: &FlowDecision) -> bool {
    decision.verdict.is_deny_or_reject()
}

fn is_widened(decision: &FlowDecision) -> bool {
    decision.deny_widening_reason.is_some()
}
