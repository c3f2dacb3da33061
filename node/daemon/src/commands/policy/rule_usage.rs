//! Collects rule usage from all nodes for `policy show --unused`.

use super::dry_run::dry_run_on_local_sessions;
use crate::commands::error::{ApiError, ApiResult};
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use crate::policy::ActivePolicy;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_api::request::{self, NoParams};
use tidegate_api::timestamp::rfc3339_from_unix_s;
use tidegate_api::{ClusterRuleUsage, NodeRuleUsage, PolicyDetails, RuleUsageByName};
use tidegate_util::unix_ms;

/// Returns this node's rule usage to another member. Fails if any worker does not answer.
pub(crate) async fn usage_for_member(node: Arc<Node>) -> ApiResult<RuleUsageByName> {
    match collect_local_rule_usage(&node).await {
        (usage, unanswered_workers) if unanswered_workers.is_empty() => Ok(usage),
        (_, unanswered_workers) => {
            Err(ApiError::degraded(format!("workers {unanswered_workers:?} did not answer")))
        }
    }
}

async fn collect_local_rule_usage(node: &Node) -> (RuleUsageByName, Vec<u16>) {
    let Some(active_policy) = node.core.policy.active_policy() else {
        return (RuleUsageByName::new(), Vec::new());
    };
    let ((usage, mut unanswered_workers), (live_sessions, unscanned_workers)) = tokio::join!(
        node.rule_usage.rule_usage_and_unresponsive_workers(&node.core),
        dry_run_on_local_sessions(node, &active_policy.policy, active_policy.policy.contents_hash())
    );
    unanswered_workers.extend(unscanned_workers);
    unanswered_workers.sort_unstable();
    unanswered_workers.dedup();
    let names = node.core.policy.name_registry();
    let live_sessions: BTreeMap<&str, u64> = live_sessions
        .permitted_sessions_by_rule
        .iter()
        .map(|(rule, count)| (names.rule_name(*rule), *count))
        .collect();
    let rule_usage = usage.into_iter().map(|(name, hit_stats)| {
        let sessions = live_sessions.get(name.as_str()).copied().unwrap_or(0);
        (name, NodeRuleUsage { hit_stats, sessions })
    });
    (rule_usage.collect(), unanswered_workers)
}

/// Adds the cluster-wide usage of each rule to `details`, and records the nodes and workers that did not
/// answer.
pub(crate) async fn add_cluster_usage(
    node: &Arc<Node>,
    active_policy: &ActivePolicy,
    details: &mut PolicyDetails,
) {
    let others = node.other_forwarding_nodes();
    let requests = request_from_members(
        &node.core,
        &others,
        request::RuleUsage,
        &NoParams {},
        CHEAP_MEMBER_REQUEST_TIMEOUT,
    );
    let ((mut usage, unanswered_workers), responses) = tokio::join!(collect_local_rule_usage(node), requests);
    for (_, peer_usage) in responses.responses {
        // Report no usage for a rule that the peer does not know, because the rule is new there.
        usage.retain(|name, local_usage| {
            let merged = peer_usage.get(name).map(|peer_usage| {
                // Sessions are replicated, so take the maximum instead of the sum.
                let sessions = local_usage.sessions.max(peer_usage.sessions);
                *local_usage = NodeRuleUsage {
                    hit_stats: local_usage.hit_stats.merge_other_node(peer_usage.hit_stats),
                    sessions,
                };
            });
            merged.is_some()
        });
    }
    details.unanswered_nodes.extend(responses.unanswered_nodes);
    details.unanswered_workers.extend(unanswered_workers);
    details.unanswered_workers.sort_unstable();
    details.unanswered_workers.dedup();
    let now_s = unix_ms() / 1_000;
    let removed_at =
        node.core.membership.cluster().and_then(|it| it.subscribe_state().borrow().last_removal_unix_ms());
    let removed_at_s = removed_at.map_or(0, |ms| ms.div_ceil(1_000));
    for (rule, info) in details.rules.iter_mut().zip(active_policy.policy.rules()) {
        let rule_usage = usage.get(&format!("{}/{}/{}", info.from_zone, info.to_zone, info.name));
        rule.cluster_usage = rule_usage.map(|NodeRuleUsage { hit_stats, sessions }| ClusterRuleUsage {
            hits: hit_stats.hits,
            last_hit_at: hit_stats.last_hit_unix_s.map(rfc3339_from_unix_s),
            last_hit_age_s: hit_stats.last_hit_unix_s.map(|last| now_s.saturating_sub(last)),
            counted_since: rfc3339_from_unix_s(hit_stats.since_unix_s.max(removed_at_s)),
            counting_duration_s: now_s.saturating_sub(hit_stats.since_unix_s.max(removed_at_s)),
            counted_since_removal: removed_at_s > hit_stats.since_unix_s,
            sessions: *sessions,
        });
    }
}
