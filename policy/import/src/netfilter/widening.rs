//! Determines whether a filter decision can be written as a rule that matches more flows.

use super::decisions::FlowDecision;
use super::flows::{FlowSet, LimitExceeded, WorkBudget, subtract_all};
use super::overlaps::OverlapIndex;

/// Returns the flows whose outcome would change if decision `i` were widened to `wider`, including those that
/// no decision matches if `i` is a permit. The result still holds after the operator has deleted any of the
/// widened denies in the list.
pub(super) fn flows_with_other_outcome(
    list: &[FlowDecision],
    overlap_index: &OverlapIndex,
    i: usize,
    wider: &FlowSet,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    let decision: &FlowDecision = &list[i];
    budget.current_location_id.set(decision.location_id);
    // Widened parts of the same source rule are deleted together.
    let may_be_deleted = |other: &FlowDecision| {
        other.deny_widening_reason.is_some()
            && (decision.deny_widening_reason.is_none() || other.location_id != decision.location_id)
    };
    let candidates: Vec<usize> = overlap_index.find_possibly_overlapping_sets(wider, budget)?;
    let (up_to_decision, after): (&[usize], &[usize]) =
        candidates.split_at(candidates.partition_point(|j| *j <= i));
    let mut remaining: Vec<FlowSet> = subtract_all(
        vec![wider.clone()],
        up_to_decision
            .iter()
            .map(|j| &list[*j])
            .filter(|other| !may_be_deleted(other))
            .map(|other| &other.flows),
        budget,
    )?;
    let mut changed: Vec<FlowSet> = Vec::new();
    for later in after.iter().map(|j| &list[*j]) {
        if remaining.is_empty() {
            break;
        }
        if !can_stand_in_for(decision, later) {
            for flows in &remaining {
                changed.extend(flows.intersect(&later.flows, budget)?);
            }
        } else if may_be_deleted(later) {
            continue;
        }
        remaining = subtract_all(remaining, [&later.flows], budget)?;
    }
    if !decision.verdict.is_deny_or_reject() {
        changed.extend(remaining);
    }
    Ok(changed)
}

/// Returns true if `decision` may decide the flows of `other`: both deny or reject, or both permit and the flows
/// do not lose their limit.
pub(super) fn can_stand_in_for(decision: &FlowDecision, other: &FlowDecision) -> bool {
    match (decision.verdict.is_deny_or_reject(), other.verdict.is_deny_or_reject()) {
        (true, true) => true,
        (false, false) => other.limit.is_none() || other.limit == decision.limit,
        _ => false,
    }
}
