//! Operations on first-match decision lists, which represent both evaluated chains and the resulting policy.

use super::flows::{FlowAxis, FlowSet, LimitExceeded, WorkBudget, merge_flow_sets, subtract_all};
use super::overlaps::OverlapIndex;
use super::ruleset::NatTarget;
use super::zones::ZoneMap;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Maximum length of a decision list. This exceeds the rule limit of a policy, because redundant decisions
/// are removed later.
pub(super) const MAX_DECISIONS: usize = 200_000;
/// Maximum list length at which all pairs of decisions are compared to find redundant ones.
const MAX_DECISIONS_COMPARED_PAIRWISE: usize = 2_000;
/// The number of neighbours that each decision is compared with in a longer list.
const NEARBY_DECISIONS_COMPARED_MAX: usize = 4;

/// The verdict for a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The flow is accepted unchanged.
    Accept,
    Deny,
    Reject,
    Dnat(NatTarget),
    Snat((u128, u128)),
    Masquerade,
}

impl Verdict {
    pub(super) fn is_deny_or_reject(self) -> bool {
        matches!(self, Verdict::Deny | Verdict::Reject)
    }
}

/// Ranks how informative the origin of a decision is. If two chains accept a flow, the rule is named after
/// the higher-ranked decision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum DecisionSource {
    /// No chain matched, or the decision concerns later packets of the flow.
    Implied,
    /// The default policy of a chain.
    ChainPolicy,
    /// An explicit rule.
    ExplicitRule,
}

#[derive(Clone, Debug)]
pub(super) struct FlowDecision {
    pub(super) flows: FlowSet,
    pub(super) verdict: Verdict,
    pub(super) location_id: u32,
    pub(super) decided_by: DecisionSource,
    pub(super) log: bool,
    /// The reason why this decision denies flows that the original ruleset may accept.
    pub(super) deny_widening_reason: Option<Rc<str>>,
    /// The name of the `[[limit]]` that applies to the accepted flows.
    pub(super) limit: Option<Rc<str>>,
}

impl FlowDecision {
    /// Creates a decision that does not correspond to any rule.
    pub(super) fn without_source_rule(flows: FlowSet, verdict: Verdict) -> FlowDecision {
        FlowDecision {
            flows,
            verdict,
            location_id: 0,
            decided_by: DecisionSource::Implied,
            log: false,
            deny_widening_reason: None,
            limit: None,
        }
    }

    /// Returns a clone of this decision for a different set of flows.
    pub(super) fn with_flows(&self, flows: FlowSet) -> FlowDecision {
        FlowDecision { flows, ..self.clone() }
    }

    pub(super) fn has_same_action(&self, other: &FlowDecision) -> bool {
        (self.verdict, self.log, &self.limit) == (other.verdict, other.log, &other.limit)
    }

    /// Returns true if this decision covers all flows of `other`, so that `other` may be omitted. The operator may
    /// delete or narrow a widened deny, so it replaces only other widened parts of the same source rule.
    fn makes_redundant(&self, other: &FlowDecision) -> bool {
        (self.deny_widening_reason.is_none()
            || other.deny_widening_reason.is_some() && self.location_id == other.location_id)
            && self.flows.covers(&other.flows)
    }
}

pub(super) fn push_decision(
    list: &mut Vec<FlowDecision>,
    decision: FlowDecision,
) -> Result<(), LimitExceeded> {
    if list.len() >= MAX_DECISIONS {
        return Err(LimitExceeded {
            location_id: decision.location_id,
            resource_description: "rules than a policy can hold",
        });
    }
    list.push(decision);
    Ok(())
}

pub(super) fn build_overlap_index(list: &[FlowDecision]) -> OverlapIndex {
    OverlapIndex::new(list.iter().map(|decision| &decision.flows))
}

/// Composes two lists: flows that `first` accepts are evaluated by `second`. Each list must cover all flows.
pub(super) fn compose_decision_lists_in_series(
    first: &[FlowDecision],
    second: &[FlowDecision],
    budget: &WorkBudget,
) -> Result<Vec<FlowDecision>, LimitExceeded> {
    let (mut list, overlap_index) = (Vec::new(), build_overlap_index(second));
    for a in first {
        if a.verdict != Verdict::Accept {
            push_decision(&mut list, a.clone())?;
            continue;
        }
        budget.current_location_id.set(a.location_id);
        for b in
            overlap_index.find_possibly_overlapping_sets(&a.flows, budget)?.into_iter().map(|i| &second[i])
        {
            let Some(flows) = a.flows.intersect(&b.flows, budget)? else { continue };
            let combined = match b.verdict {
                Verdict::Accept => FlowDecision {
                    log: a.log || b.log,
                    ..if a.decided_by > b.decided_by { a } else { b }.with_flows(flows)
                },
                _ => b.with_flows(flows),
            };
            push_decision(&mut list, combined)?;
            if b.deny_widening_reason.is_none() && b.flows.covers(&a.flows) {
                break;
            }
        }
    }
    Ok(remove_redundant_decisions(list))
}

/// Returns true if two lists have the same verdicts, source locations and flows, in the same order.
pub(super) fn are_equivalent(a: &[FlowDecision], b: &[FlowDecision]) -> bool {
    a.len() == b.len()
        && a.iter()
            .zip(b)
            .all(|(a, b)| (a.verdict, a.location_id, &a.flows) == (b.verdict, b.location_id, &b.flows))
}

/// Returns a list that accepts only the flows that both lists accept. Composes the lists in the order that is
/// estimated to give the shorter result.
pub(super) fn intersect_accepted_flows(
    a: &[FlowDecision],
    b: &[FlowDecision],
    budget: &WorkBudget,
) -> Result<Vec<FlowDecision>, LimitExceeded> {
    let estimate_len = |first: &[FlowDecision], second: &[FlowDecision]| {
        first.len()
            + first.iter().filter(|d| d.verdict == Verdict::Accept).count() * second.len().saturating_sub(1)
    };
    if are_equivalent(a, b) {
        return Ok(a.to_vec());
    }
    if estimate_len(a, b) <= estimate_len(b, a) {
        compose_decision_lists_in_series(a, b, budget)
    } else {
        compose_decision_lists_in_series(b, a, budget)
    }
}

/// Removes decisions that are shadowed by an earlier decision or made redundant by a later one.
pub(super) fn remove_redundant_decisions(list: Vec<FlowDecision>) -> Vec<FlowDecision> {
    let window = if list.len() <= MAX_DECISIONS_COMPARED_PAIRWISE {
        MAX_DECISIONS_COMPARED_PAIRWISE
    } else {
        NEARBY_DECISIONS_COMPARED_MAX
    };
    let (mut kept, mut seen) = (Vec::<FlowDecision>::new(), BTreeSet::new());
    for decision in list {
        let is_covered: bool =
            kept.iter().rev().take(window).any(|earlier| earlier.makes_redundant(&decision));
        let is_repeated: bool = match decision.deny_widening_reason {
            None => !seen.insert(decision.flows.clone()),
            Some(_) => seen.contains(&decision.flows),
        };
        if !is_covered && !is_repeated {
            kept.push(decision);
        }
    }
    // Iterate backwards, so that each decision is compared only with decisions that are kept.
    let mut later = Vec::<FlowDecision>::new();
    for decision in kept.into_iter().rev() {
        let is_exact_rule =
            decision.decided_by == DecisionSource::ExplicitRule && decision.deny_widening_reason.is_none();
        let mut following = later.iter().rev().take(window);
        let next: Option<&FlowDecision> = following.find(|next| match next.has_same_action(&decision) {
            true => next.makes_redundant(&decision),
            false => next.flows.overlaps(&decision.flows),
        });
        // Keep explicit rules that were imported exactly, except for a final rule that merely repeats the
        // chain's policy.
        let is_redundant =
            next.is_some_and(|next| next.has_same_action(&decision)) && (!is_exact_rule || later.len() == 1);
        if !is_redundant {
            later.push(decision);
        }
    }
    later.reverse();
    later
}

/// Returns the subset of `flows` that reaches decision `i`, because no earlier decision matches it.
pub(super) fn flows_reaching_decision(
    list: &[FlowDecision],
    i: usize,
    flows: FlowSet,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    merge_flow_sets(
        subtract_all(vec![flows], list[..i].iter().map(|earlier| &earlier.flows), budget)?,
        budget,
    )
}

/// A decision list, and a predicate that selects some of its decisions.
pub(super) type SelectedDecisions<'d> = (&'d [FlowDecision], fn(&FlowDecision) -> bool);

/// Returns the flows that a selected decision decides in both lists. To avoid fragments, a returned set may also
/// contain some flows that `first` decides otherwise.
pub(super) fn flows_selected_in_both(
    first: SelectedDecisions<'_>,
    second: SelectedDecisions<'_>,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    let first_index: OverlapIndex = build_overlap_index(first.0);
    let second_index: OverlapIndex = build_overlap_index(second.0);
    budget.spend(first.0.len() + second.0.len())?;
    let mut selected: Vec<FlowSet> = Vec::new();
    for (j, decision) in second.0.iter().enumerate().filter(|(_, decision)| (second.1)(decision)) {
        for i in first_index.find_possibly_overlapping_sets(&decision.flows, budget)? {
            if !(first.1)(&first.0[i]) {
                continue;
            }
            let Some(common) = first.0[i].flows.intersect(&decision.flows, budget)? else { continue };
            for flows in subtract_earlier_unselected(common, second, &second_index, j, budget)? {
                if !subtract_earlier_unselected(flows.clone(), first, &first_index, i, budget)?.is_empty() {
                    selected.push(flows);
                }
            }
        }
    }
    merge_flow_sets(selected, budget)
}

/// Returns the subset of `flows` that no unselected decision before decision `i` matches.
fn subtract_earlier_unselected(
    flows: FlowSet,
    (list, is_selected): SelectedDecisions<'_>,
    overlap_index: &OverlapIndex,
    i: usize,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    let earlier: Vec<&FlowSet> = overlap_index
        .find_possibly_overlapping_sets(&flows, budget)?
        .into_iter()
        .filter(|j| *j < i && !is_selected(&list[*j]))
        .map(|j| &list[j].flows)
        .collect();
    if earlier.iter().any(|excluded| excluded.covers(&flows)) {
        return Ok(Vec::new());
    }
    subtract_all(vec![flows], earlier, budget)
}

/// Returns the flows that decision `i` would capture from later decisions with a different verdict if it were
/// widened to `wider`. Deny and reject count as the same verdict.
pub(super) fn flows_captured_by_widening(
    list: &[FlowDecision],
    overlap_index: &OverlapIndex,
    i: usize,
    wider: &FlowSet,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    let widened = &list[i];
    budget.current_location_id.set(widened.location_id);
    let candidates = overlap_index.find_possibly_overlapping_sets(wider, budget)?;
    let mut remaining = subtract_all(
        vec![wider.clone()],
        candidates.iter().filter(|j| **j <= i).map(|j| &list[*j].flows),
        budget,
    )?;
    let mut captured = Vec::new();
    for later in candidates.iter().filter(|j| **j > i).map(|j| &list[*j]) {
        if remaining.is_empty() {
            break;
        }
        if later.verdict != widened.verdict
            && !(later.verdict.is_deny_or_reject() && widened.verdict.is_deny_or_reject())
        {
            for flows in &remaining {
                captured.extend(flows.intersect(&later.flows, budget)?);
            }
        }
        remaining = subtract_all(remaining, [&later.flows], budget)?;
    }
    Ok(captured)
}

/// Widens the ingress and egress interfaces of the flows to all interfaces of their zones.
pub(super) fn widen_to_zones(flows: &FlowSet, zones: &ZoneMap) -> FlowSet {
    let widen = |flows: FlowSet, axis| {
        flows.replace_axis(axis, zones.expand_to_whole_zones(&flows[axis])).unwrap_or(flows)
    };
    [FlowAxis::Ingress, FlowAxis::Egress].into_iter().fold(flows.clone(), widen)
}
