//! Calculates the effect of a policy on the existing sessions, for `policy apply --dry-run`.

use crate::control::http::error::ApiError;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::PolicyEffect;
use tidegate_dataplane::engine::{Engine, PolicyDryRunResult};
use tidegate_dataplane::names::NameRegistry;
use tidegate_rules::{Policy, PolicyFile};
use tidegate_sync_net::blocking::run_blocking;

/// Number of session slots that a worker evaluates between two packet batches. Such a slice takes tens of
/// microseconds.
const SESSION_SLOTS_PER_SCAN_SLICE: u32 = 256;

/// Evaluates the policy against this node's session table, which includes the replicas of other nodes'
/// sessions. Returns `None` on a witness.
pub(in crate::control) async fn compute_policy_effect(
    node: &Node,
    file: PolicyFile,
) -> Result<Option<PolicyEffect>, ApiError> {
    if node.is_witness() {
        return Ok(None);
    }
    let unmatchable_rules = file.shadowed_rules.len() as u64;
    let (policy, _) = compile_candidate(node, file)?;
    let (result, unanswered_workers) = dry_run_on_local_sessions(node, &policy).await;
    let names = node.core.policy.name_registry();
    let by_rule = result
        .sessions_to_end_by_rule
        .iter()
        .map(|(rule, count)| (names.rule_name(*rule).to_owned(), *count));
    Ok(Some(PolicyEffect {
        sessions: result.permitted_sessions,
        closed_sessions: result.sessions_to_end_by_rule.values().sum(),
        closed_sessions_by_rule: by_rule.collect(),
        unmatchable_rules,
        unanswered_workers,
    }))
}

/// Compiles a candidate policy against a copy of the name table, and returns both. The IDs of new names exist
/// only in that copy.
pub(in crate::control) fn compile_candidate(
    node: &Node,
    file: PolicyFile,
) -> Result<(Arc<Policy>, NameRegistry), ApiError> {
    let mut names = NameRegistry::clone(&node.core.policy.name_registry());
    let compiled = run_blocking(|| tidegate_rules::compile(&file, 0, &mut names));
    compiled
        .map(|policy| {
            (
                Arc::new(node.core.policy_with_current_address_lists(&policy, node.core.time_for_queries())),
                names,
            )
        })
        .map_err(|error| ApiError::usage(error.to_string()))
}

/// Evaluates a policy against all sessions on this node. Also returns the workers that did not respond, whose
/// sessions are missing from the result.
pub(in crate::control) async fn dry_run_on_local_sessions(
    node: &Node,
    policy: &Arc<Policy>,
) -> (PolicyDryRunResult, Vec<u16>) {
    let (mut total, mut unanswered_workers) = (PolicyDryRunResult::default(), Vec::new());
    for worker in 0..node.core.workers.worker_count() {
        let policy = policy.clone();
        let slice = move |engine: &mut Engine, now, cursor| {
            let mut part = PolicyDryRunResult::default();
            let next = engine.shard_state.inspector().dry_run_policy(
                cursor,
                SESSION_SLOTS_PER_SCAN_SLICE,
                &policy,
                now,
                &mut part,
            );
            (part, next)
        };
        if node.core.workers.scan_table_in_steps(worker, slice, |part| total.add(part)).await.is_err() {
            unanswered_workers.push(worker);
        }
    }
    (total, unanswered_workers)
}
