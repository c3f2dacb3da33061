//! Calculates the effect of a policy on the existing sessions, for `policy apply` and `policy rollback`.

use crate::commands::error::ApiError;
use crate::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::PolicyEffect;
use tidegate_dataplane::engine::{Engine, PolicyDryRunResult};
use tidegate_dataplane::names::NameRegistry;
use tidegate_rules::{Policy, PolicyFile};
use tidegate_sync_net::blocking::run_blocking;

/// Number of session slots that a worker evaluates between two packet batches. Such a slice takes tens of
/// microseconds.
const SESSION_SLOTS_PER_SCAN_SLICE: u32 = 256;
/// The longest time for which a change waits for the workers to count the sessions that it makes expire.
const EXPIRY_COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Evaluates the policy against this node's session table, which includes the replicas of other nodes'
/// sessions. `activated_text` is the text that the nodes would compile, with its secrets. Returns `None` on a witness.
pub(crate) async fn compute_policy_effect(
    node: &Node,
    file: PolicyFile,
    activated_text: &str,
) -> Result<Option<PolicyEffect>, ApiError> {
    if node.is_witness() {
        return Ok(None);
    }
    let unmatchable_rules = file.shadowed_rules.len() as u64;
    let (policy, _) = compile_candidate(node, file)?;
    let contents_hash: u64 = tidegate_rules::contents_hash(activated_text);
    let (result, unanswered_workers) = dry_run_on_local_sessions(node, &policy, contents_hash).await;
    let names = node.core.policy.name_registry();
    let by_rule = result
        .sessions_to_end_by_rule
        .iter()
        .map(|(rule, count)| (names.rule_name(*rule).to_owned(), *count));
    Ok(Some(PolicyEffect {
        sessions: result.permitted_sessions,
        closed_sessions: result.sessions_to_end_by_rule.values().sum(),
        expiring_sessions: result.expiring_sessions,
        closed_sessions_by_rule: by_rule.collect(),
        unmatchable_rules,
        unanswered_workers,
    }))
}

/// Counts the sessions that a policy is about to make expire. Returns `None` on a witness, and if the count is
/// incomplete or slow, because it must never keep the policy from being applied.
pub(crate) async fn count_expiring_sessions(
    node: &Node,
    file: PolicyFile,
    activated_text: &str,
) -> Option<u64> {
    if node.is_witness() {
        return None;
    }
    let contents_hash: u64 = tidegate_rules::contents_hash(activated_text);
    let may_expire =
        move |engine: &mut Engine, _| engine.shard_state.inspector().may_expire_sessions(contents_hash);
    let count = async {
        let (answers, unanswered_workers) = node.core.workers.run_on_all(may_expire).await;
        if answers.iter().all(|(_, may_expire)| !may_expire) {
            return unanswered_workers.is_empty().then_some(0);
        }
        let effect: PolicyEffect = compute_policy_effect(node, file, activated_text).await.ok()??;
        effect.unanswered_workers.is_empty().then_some(effect.expiring_sessions)
    };
    tokio::time::timeout(EXPIRY_COUNT_TIMEOUT, count).await.ok()?
}

/// Compiles a candidate policy against a copy of the name table, and returns both. The IDs of new names exist
/// only in that copy.
pub(crate) fn compile_candidate(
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
pub(crate) async fn dry_run_on_local_sessions(
    node: &Node,
    policy: &Arc<Policy>,
    contents_hash: u64,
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
                contents_hash,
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
