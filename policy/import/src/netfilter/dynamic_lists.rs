//! Tracks the flows that add their own address to a list, such as the callers of a port that bans them.
//!
//! Such a flow counts as a member in later checks. The match is uncertain, because the entry may have a timeout
//! or a more specific key. It can therefore deny the flow, but never permits it.

use super::decisions::{FlowDecision, Verdict, flows_selected_in_both};
use super::flows::{FlowSet, LimitExceeded, WorkBudget, subtract_all};
use super::matching::{ConditionEvalContext, FlowsAndUncertaintyReason, ListedFlows};
use super::ruleset::{Rule, Target};

/// Returns the flows that `rule` adds to lists. `remaining` holds the flows that may reach the rule, including
/// those that the base chain's `earlier` decisions have already settled.
pub(super) fn flows_added_by(
    rule: &Rule,
    remaining: &[FlowsAndUncertaintyReason],
    earlier: &[FlowDecision],
    context: ConditionEvalContext<'_>,
) -> Result<Vec<ListedFlows>, LimitExceeded> {
    let mut added: Vec<ListedFlows> = Vec::new();
    for (list, condition_count) in &rule.list_additions {
        if *condition_count == rule.conditions.len() && matches!(rule.target, Target::Drop | Target::Reject) {
            continue;
        }
        let matches =
            context.restrict_by_conditions(remaining.to_vec(), &rule.conditions[..*condition_count])?;
        let settled = earlier.iter().filter(|it| it.deny_widening_reason.is_none()).map(|it| &it.flows);
        let flows: Vec<FlowSet> =
            subtract_all(matches.into_iter().map(|(flows, _)| flows).collect(), settled, context.budget)?;
        added.push(ListedFlows {
            list: list.name.clone(),
            is_server: context.is_server_side(list.side),
            flows,
        });
    }
    Ok(added)
}

/// Keeps only the flows whose first packet is accepted, because the others have no further packets.
pub(super) fn retain_accepted(
    listed: &mut [ListedFlows],
    first_packets: &[FlowDecision],
    budget: &WorkBudget,
) -> Result<(), LimitExceeded> {
    let is_accept = |decision: &FlowDecision| decision.verdict == Verdict::Accept;
    for entry in listed {
        let members: Vec<FlowDecision> = entry
            .flows
            .drain(..)
            .map(|flows| FlowDecision::without_source_rule(flows, Verdict::Accept))
            .collect();
        entry.flows = flows_selected_in_both((first_packets, is_accept), (&members, is_accept), budget)?;
    }
    Ok(())
}
