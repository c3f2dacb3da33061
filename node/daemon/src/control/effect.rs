//! Calculates the effect of a policy on the existing sessions, for `policy apply --dry-run`.

use super::error::ApiError;
use crate::node::Node;
use crate::parts::beside::beside;
use std::sync::Arc;
use tidegate_api::PolicyEffect;
use tidegate_dataplane::engine::{Engine, PolicyTrial};
use tidegate_dataplane::names::Names;
use tidegate_rules::{Policy, PolicyFile};

/// Number of session slots that a worker evaluates between two packet batches. Such a slice takes tens of
/// microseconds.
const SLICE: u32 = 256;

/// Evaluates the policy against this node's session table, which includes the replicas of other nodes'
/// sessions. Returns `None` on a witness.
pub(super) async fn effect(node: &Node, file: PolicyFile) -> Result<Option<PolicyEffect>, ApiError> {
    if node.is_witness() {
        return Ok(None);
    }
    let never_match = file.shadowed.len() as u64;
    let (policy, _) = compiled(node, file)?;
    let (found, unanswered_workers) = judged(node, &policy).await;
    let names = node.core.policy.names();
    let by_rule = found.ends.iter().map(|(rule, count)| (names.rule_name(*rule).to_owned(), *count));
    Ok(Some(PolicyEffect {
        sessions: found.sessions,
        ends: found.ends.values().sum(),
        by_rule: by_rule.collect(),
        never_match,
        unanswered_workers,
    }))
}

/// Compiles a candidate policy against a copy of the name table, and returns both. The IDs of new names exist
/// only in that copy.
pub(super) fn compiled(node: &Node, file: PolicyFile) -> Result<(Arc<Policy>, Names), ApiError> {
    let mut names = Names::clone(&node.core.policy.names());
    let compiled = beside(|| tidegate_rules::compile(&file, 0, &mut names));
    compiled
        .map(|policy| (Arc::new(node.core.with_lists(&policy)), names))
        .map_err(|why| ApiError::usage(why.to_string()))
}

/// Evaluates a policy against all sessions on this node. Also returns the workers that did not respond, whose
/// sessions are missing from the result.
pub(super) async fn judged(node: &Node, policy: &Arc<Policy>) -> (PolicyTrial, Vec<u16>) {
    let (mut sum, mut silent) = (PolicyTrial::default(), Vec::new());
    for worker in 0..node.core.workers.count() {
        let policy = policy.clone();
        let slice = move |engine: &mut Engine, now, at| {
            let mut part = PolicyTrial::default();
            let next = engine.book.try_policy(at, SLICE, &policy, now, &mut part);
            (part, next)
        };
        if node.core.workers.walk(worker, slice, |part| sum.add(part)).await.is_err() {
            silent.push(worker);
        }
    }
    (sum, silent)
}
