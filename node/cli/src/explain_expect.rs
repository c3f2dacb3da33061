//! `explain --expect`: turns the nodes' verdicts into an exit code.

use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{ExplainResponse, Explanation, FlowVerdict};

use crate::args::explain::Expectation;

/// Succeeds only if every node in the flow's path has the expected verdict. Only a contrary verdict has the exit code 5.
pub(super) fn check(response: &ExplainResponse, expectation: Expectation) -> CommandResult {
    let (contrary, mismatch): (FlowVerdict, &str) = match expectation {
        Expectation::Permit => (FlowVerdict::Deny, "expected permit, but the flow is denied"),
        Expectation::Deny => (FlowVerdict::Permit, "expected deny, but the flow is permitted"),
    };
    let in_path = || response.nodes.iter().filter(|it| it.outcome != "direct");
    if let Some(it) = in_path().find(|it| it.verdict == Some(contrary)) {
        return Err(CommandFailure::new(Exit::Degraded, format!("{mismatch} on node {}", it.node)));
    }
    let doubt: Option<String> = in_path()
        .find_map(describe_doubt)
        .or_else(|| response.unanswered_nodes.first().map(|it| format!("node {} did not respond", it.node)))
        .or_else(|| in_path().next().is_none().then(|| "it does not pass through the firewall".to_owned()));
    doubt.map_or(Ok(Exit::Ok), |doubt| {
        Err(CommandFailure::error(format!("cannot tell whether the policy permits the flow: {doubt}")))
    })
}

/// Keeps a failed request from looking like a mismatch.
pub(super) fn as_error(failure: CommandFailure) -> CommandFailure {
    if failure.exit_code == Exit::Degraded { CommandFailure::error(failure.message) } else { failure }
}

fn describe_doubt(explanation: &Explanation) -> Option<String> {
    let Explanation { node, steps, drop_reason, .. } = explanation;
    match explanation.verdict {
        Some(FlowVerdict::Permit | FlowVerdict::Deny) => None,
        Some(FlowVerdict::Unknown) => {
            let step = steps.iter().find(|it| it.kind == "uncertain" || it.kind == "sender" || it.fails);
            let cause: Option<&String> = step.map(|it| &it.description).or(drop_reason.as_ref());
            Some(format!("on node {node}, {}", cause.map_or("the trace is incomplete", |it| it)))
        }
        None => Some(format!("node {node} runs a release without `--expect`\n  help: upgrade that node")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FlowVerdict::{Deny, Permit, Unknown};
    use tidegate_api::UnansweredNode;

    /// Fails if anything but agreement meets an expectation, or if a doubt has the exit code of a mismatch.
    #[test]
    fn doubts_meet_no_expectation() {
        let node = |verdict| Explanation { verdict, ..Explanation::default() };
        let bypassed = || Explanation { outcome: "direct".to_owned(), ..node(Some(Unknown)) };
        for (nodes, has_silent_node, codes) in [
            (vec![node(Some(Permit)), node(Some(Permit))], false, [0, 5]),
            (vec![node(Some(Deny)), bypassed()], false, [5, 0]),
            (vec![node(Some(Permit)), node(Some(Deny))], false, [5, 5]),
            (vec![node(Some(Permit)), node(Some(Unknown))], false, [1, 5]),
            (vec![node(Some(Deny))], true, [5, 1]),
            (vec![node(None)], false, [1, 1]),
            (vec![bypassed()], false, [1, 1]),
            (vec![], false, [1, 1]),
        ] {
            let silent = UnansweredNode { node: "fw-2".to_owned(), node_id: 2, reason: String::new() };
            let unanswered_nodes = Vec::from_iter(has_silent_node.then_some(silent));
            let response = ExplainResponse { nodes, unanswered_nodes, ..ExplainResponse::default() };
            let code = |expectation| check(&response, expectation).unwrap_or_else(|it| it.exit_code).code();
            assert_eq!([Expectation::Permit, Expectation::Deny].map(code), codes, "{response:?}");
        }
        assert_eq!(as_error(CommandFailure::new(Exit::Degraded, "")).exit_code, Exit::Error);
    }
}
