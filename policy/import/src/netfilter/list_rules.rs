//! Rewrites decisions that depend on address lists to the forms that a rule can match.
//!
//! A rule cannot negate a list, and its `source` and `destination` are unions. An endpoint therefore cannot be
//! required to be in two lists, or in a list and a prefix. Rule order can usually replace such a condition: the
//! flows that fail the condition are decided first, by copies of the later decisions, and the decision itself
//! then follows without the condition.

use super::super::report::{ImportReport, TrafficEffect};
use super::decisions::{
    FlowDecision, Verdict, build_overlap_index, push_decision, remove_redundant_decisions,
};
use super::encoding::IpFamily;
use super::flows::{FlowAxis, FlowSet, LimitExceeded, WorkBudget, merge_flow_sets};
use super::lists::ListRegistry;
use super::overlaps::OverlapIndex;
use super::ranges::RangeSet;
use super::ruleset::Ruleset;
use super::widening::{can_stand_in_for, flows_with_other_outcome};

const ENDPOINTS: [FlowAxis; 2] = [FlowAxis::Source, FlowAxis::Destination];
/// Maximum number of an endpoint's lists that are tried as the one list that its rule names.
const MAX_LISTS_TRIED_PER_ENDPOINT: usize = 4;
const LIST_INTERSECTION_REASON: &str = "a Tidegate rule cannot require an address to be both in an address \
    list and in another list or prefix";

/// Returns a decision list in which no list is negated, and an endpoint with a list has no other condition.
/// Where the order of rules cannot achieve this exactly, widens a deny or skips a permit, and reports it.
pub(super) fn make_expressible(
    decisions: &[FlowDecision],
    lists: &ListRegistry,
    ruleset: &Ruleset,
    budget: &WorkBudget,
    report: &mut ImportReport,
) -> Result<Vec<FlowDecision>, LimitExceeded> {
    let mut without_negations: Vec<FlowDecision> = Vec::new();
    push_without_negations(&mut without_negations, decisions, budget)?;
    let mut decisions: Vec<FlowDecision> = remove_redundant_decisions(without_negations);
    let overlap_index: OverlapIndex = build_overlap_index(&decisions);
    let mut output: Vec<FlowDecision> = Vec::new();
    let mut decided: DecidedFlows = DecidedFlows::default();
    'decisions: for i in 0..decisions.len() {
        let decision: &FlowDecision = &decisions[i];
        budget.current_location_id.set(decision.location_id);
        if is_expressible(&decision.flows, lists) {
            push_decision(&mut output, decision.clone())?;
            continue;
        }
        if decided.covers(&decision.flows, budget)? {
            continue;
        }
        let supersets: Vec<FlowSet> = expressible_supersets(&decision.flows, lists);
        for wider in &supersets {
            let exceptions: Vec<FlowSet> =
                flows_with_other_outcome(&decisions, &overlap_index, i, wider, budget)?;
            if let Some(copies) = decide_exceptions(exceptions, decision, &decisions[i + 1..], lists, budget)?
            {
                copies.into_iter().try_for_each(|copy| push_decision(&mut output, copy))?;
                decided.push_rewritten(&mut output, decision.with_flows(wider.clone()))?;
                continue 'decisions;
            }
        }
        let is_deny: bool = decision.verdict.is_deny_or_reject();
        report.add_finding(
            decision.location_id,
            LIST_INTERSECTION_REASON,
            if is_deny { TrafficEffect::DeniesMore } else { TrafficEffect::PermitSkipped },
            Some(ruleset.rule_or_chain_name(decision.location_id)),
        );
        if is_deny {
            let wider: FlowSet =
                supersets.into_iter().next().unwrap_or_else(|| decision.flows.without_lists());
            // Mark the input too, so that the rewriting of later decisions does not rely on this deny.
            decisions[i].deny_widening_reason.get_or_insert_with(|| LIST_INTERSECTION_REASON.into());
            push_decision(&mut output, decisions[i].with_flows(wider))?;
        }
    }
    Ok(remove_redundant_decisions(output))
}

/// The flows that rewritten decisions have settled, so that later decisions for them need no rewriting.
#[derive(Default)]
struct DecidedFlows(Vec<FlowSet>);

impl DecidedFlows {
    fn covers(&self, flows: &FlowSet, budget: &WorkBudget) -> Result<bool, LimitExceeded> {
        budget.spend(self.0.len())?;
        Ok(self.0.iter().any(|decided| decided.covers(flows)))
    }

    /// Appends `decision` to `output` and records its flows, unless it is a widened deny, which the operator
    /// may delete.
    fn push_rewritten(
        &mut self,
        output: &mut Vec<FlowDecision>,
        decision: FlowDecision,
    ) -> Result<(), LimitExceeded> {
        if decision.deny_widening_reason.is_none() {
            self.0.push(decision.flows.clone());
        }
        push_decision(output, decision)
    }
}

/// Appends decisions to `output` that are equivalent to `decisions` and negate no list. Each level of recursion
/// requires one more list, which bounds the depth.
fn push_without_negations(
    output: &mut Vec<FlowDecision>,
    decisions: &[FlowDecision],
    budget: &WorkBudget,
) -> Result<(), LimitExceeded> {
    let mut decided: DecidedFlows = DecidedFlows::default();
    for (i, decision) in decisions.iter().enumerate() {
        budget.current_location_id.set(decision.location_id);
        if decided.covers(&decision.flows, budget)? {
            continue;
        }
        let wider: FlowSet = decision.flows.without_excluded_lists();
        if wider == decision.flows {
            push_decision(output, decision.clone())?;
            continue;
        }
        for members in decision.flows.excluded_lists().filter_map(|bit| wider.restrict_to_list(bit)) {
            push_without_negations(
                output,
                &restrict_decisions(&decisions[i + 1..], &members, budget)?,
                budget,
            )?;
        }
        decided.push_rewritten(output, decision.with_flows(wider))?;
    }
    Ok(())
}

/// Returns the parts of `decisions` that apply to `region`. The last one covers the whole region.
fn restrict_decisions(
    decisions: &[FlowDecision],
    region: &FlowSet,
    budget: &WorkBudget,
) -> Result<Vec<FlowDecision>, LimitExceeded> {
    let mut restricted: Vec<FlowDecision> = Vec::new();
    for decision in decisions {
        let Some(flows) = decision.flows.intersect(region, budget)? else { continue };
        restricted.push(decision.with_flows(flows));
        if decision.deny_widening_reason.is_none() && decision.flows.covers(region) {
            return Ok(restricted);
        }
    }
    restricted.push(FlowDecision::without_source_rule(region.clone(), Verdict::Deny));
    Ok(restricted)
}

/// Returns copies of the `later` decisions that settle all `exceptions` and can precede `decision`, or `None`
/// if rules cannot express them.
fn decide_exceptions(
    exceptions: Vec<FlowSet>,
    decision: &FlowDecision,
    later: &[FlowDecision],
    lists: &ListRegistry,
    budget: &WorkBudget,
) -> Result<Option<Vec<FlowDecision>>, LimitExceeded> {
    // Any flows that `decision` does not match may be decided early, so the exceptions are widened to sets that
    // a rule can match. A rule cannot be restricted to untranslated flows.
    let widen = |flows: FlowSet| {
        let kinds: RangeSet = decision.flows[FlowAxis::FlowKind].clone();
        flows.without_lists().replace_axis(FlowAxis::FlowKind, kinds)
    };
    let mut copies: Vec<FlowDecision> = Vec::new();
    for region in merge_flow_sets(exceptions.into_iter().filter_map(widen).collect(), budget)? {
        if region.overlaps(&decision.flows) {
            return Ok(None);
        }
        let mut restricted: Vec<FlowDecision> = restrict_decisions(later, &region, budget)?;
        let Some(last) = restricted.pop() else { continue };
        while restricted
            .pop_if(|copy| can_stand_in_for(&last, copy) && copy.flows.depends_on_lists())
            .is_some()
        {}
        if !restricted.iter().all(|copy| is_expressible(&copy.flows, lists)) {
            return Ok(None);
        }
        copies.extend(restricted.into_iter().chain([last]));
    }
    Ok(Some(copies))
}

/// Returns true if a rule can match the flows, which must not negate a list.
fn is_expressible(flows: &FlowSet, lists: &ListRegistry) -> bool {
    ENDPOINTS.into_iter().all(|endpoint| match lists.required_at(flows, endpoint).len() {
        0 => true,
        1 => flows[endpoint].covers(&addresses_of_same_families(&flows[endpoint])),
        _ => false,
    })
}

/// Returns the supersets of `flows` in which each endpoint that has lists keeps only one of them.
fn expressible_supersets(flows: &FlowSet, lists: &ListRegistry) -> Vec<FlowSet> {
    let mut supersets: Vec<FlowSet> = vec![flows.without_lists()];
    for endpoint in ENDPOINTS {
        let bits: Vec<u32> = lists.required_at(flows, endpoint);
        if bits.is_empty() {
            continue;
        }
        let mut with_list: Vec<FlowSet> = Vec::new();
        for superset in &supersets {
            let wider: Option<FlowSet> =
                superset.replace_axis(endpoint, addresses_of_same_families(&flows[endpoint]));
            for bit in bits.iter().take(MAX_LISTS_TRIED_PER_ENDPOINT) {
                with_list.extend(wider.as_ref().and_then(|wider| wider.restrict_to_list(*bit)));
            }
        }
        supersets = with_list;
    }
    supersets
}

/// Returns all addresses of the IP families that occur in `addresses`.
fn addresses_of_same_families(addresses: &RangeSet) -> RangeSet {
    IpFamily::from_addresses(addresses)
        .map_or_else(|| RangeSet::from_range(0, u128::MAX), IpFamily::all_encoded_addresses)
}
