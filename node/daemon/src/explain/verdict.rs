//! Reduces a trace to the answer that `explain --expect` compares.

use tidegate_api::{Explanation, FlowVerdict};
use tidegate_dataplane::drops::DropReason;

/// The label of a step that names something that the trace could not take into account, and that may change its result.
pub(super) const UNCERTAIN_STEP_KIND: &str = "uncertain";
/// The drop reason of a flow that a zone's `services` list refuses.
const SERVICE_DROP_REASON: &str = "service";
/// The label of the step that reports that this node is the flow's sender.
pub(super) const LOCAL_SENDER_STEP_KIND: &str = "sender";

/// The drops that the policy or a block demands. Any other drop can end without a change of either, as when a link
/// returns or the table has room again.
const DENIALS: [DropReason; 11] = [
    DropReason::PolicyDeny,
    DropReason::PolicyDefault,
    DropReason::PolicyReject,
    DropReason::Blocked,
    DropReason::NoZone,
    DropReason::ReversePath,
    DropReason::PeerService,
    DropReason::NatMismatch,
    DropReason::Nat64Refused,
    DropReason::VirtualAddress,
    DropReason::ForThisNode,
];

pub(super) fn verdict_of(explanation: &Explanation) -> FlowVerdict {
    let has_step = |kind: &str| explanation.steps.iter().any(|step| step.kind == kind);
    let is_denial =
        |reason: &str| reason == SERVICE_DROP_REASON || DENIALS.iter().any(|it| it.name() == reason);
    match (&*explanation.outcome, &explanation.drop_reason) {
        _ if has_step(UNCERTAIN_STEP_KIND) || has_step(LOCAL_SENDER_STEP_KIND) => FlowVerdict::Unknown,
        ("forwarded" | "local", _) => FlowVerdict::Permit,
        (_, Some(reason)) if is_denial(reason) => FlowVerdict::Deny,
        _ => FlowVerdict::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FlowVerdict::{Deny, Permit, Unknown};
    use tidegate_api::ExplainStep;

    /// Fails if a fault, a bypass or an uncertain trace passes for a decision of the policy.
    #[test]
    fn only_certain_decisions_have_a_verdict() {
        for (outcome, reason, kind, expected) in [
            ("forwarded", None, "rule", Permit),
            ("local", None, "services", Permit),
            ("dropped", Some(DropReason::PolicyDefault.name()), "rule", Deny),
            ("dropped", Some(SERVICE_DROP_REASON), "services", Deny),
            ("dropped", Some(DropReason::NoRoute.name()), "route", Unknown),
            ("dropped", Some(DropReason::NeighbourUnresolved.name()), "neighbour", Unknown),
            ("dropped", Some(DropReason::NoPolicy.name()), "policy", Unknown),
            ("dropped", Some(DropReason::PolicyDefault.name()), UNCERTAIN_STEP_KIND, Unknown),
            ("forwarded", None, UNCERTAIN_STEP_KIND, Unknown),
            ("local", None, LOCAL_SENDER_STEP_KIND, Unknown),
            ("direct", None, "route", Unknown),
        ] {
            let explanation = Explanation {
                outcome: outcome.to_owned(),
                drop_reason: reason.map(str::to_owned),
                steps: vec![ExplainStep { kind: kind.to_owned(), ..ExplainStep::default() }],
                ..Explanation::default()
            };
            assert_eq!(verdict_of(&explanation), expected, "{explanation:?}");
        }
    }
}
