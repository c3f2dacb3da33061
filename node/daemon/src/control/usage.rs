//! Collects rule usage from all nodes for `policy show --unused`.

use super::effect::judged;
use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::members::{SOON, ask_each};
use crate::parts::policy::PolicyInForce;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_api::moment::{rfc3339_s, unix_ms};
use tidegate_api::question::{self, Nothing};
use tidegate_api::{KnownRuleUse, KnownRuleUses, PolicyShow, RuleUseShow};

/// Returns this node's rule usage to another member. Fails if any worker does not answer.
pub(super) async fn own(node: Arc<Node>) -> Answer<KnownRuleUses> {
    match here(&node).await {
        (uses, silent) if silent.is_empty() => Ok(uses),
        (_, silent) => Err(ApiError::degraded(format!("workers {silent:?} did not answer"))),
    }
}

async fn here(node: &Node) -> (KnownRuleUses, Vec<u16>) {
    let Some(in_force) = node.core.policy.current() else { return (KnownRuleUses::new(), Vec::new()) };
    let ((uses, mut silent), (live, unjudged)) =
        tokio::join!(node.rule_book.now(&node.core), judged(node, &in_force.policy));
    silent.extend(unjudged);
    silent.sort_unstable();
    silent.dedup();
    let names = node.core.policy.names();
    let live: BTreeMap<&str, u64> =
        live.by_rule.iter().map(|(rule, count)| (names.rule_name(*rule), *count)).collect();
    let known = uses.into_iter().map(|(name, matched)| {
        let sessions = live.get(name.as_str()).copied().unwrap_or(0);
        (name, KnownRuleUse { matched, sessions })
    });
    (known.collect(), silent)
}

/// Adds the cluster-wide usage of each rule to `shown`, and records the nodes and workers that did not
/// answer.
pub(super) async fn add(node: &Arc<Node>, in_force: &PolicyInForce, shown: &mut PolicyShow) {
    let others = node.others();
    let asked = ask_each(&node.core, &others, question::RuleUses, &Nothing {}, SOON);
    let ((mut uses, silent), answers) = tokio::join!(here(node), asked);
    for (_, theirs) in answers.given {
        // Report no usage for a rule that the peer does not know, because the rule is new there.
        uses.retain(|name, mine| {
            let known = theirs.get(name).map(|theirs| {
                // Sessions are replicated, so take the maximum instead of the sum.
                let sessions = mine.sessions.max(theirs.sessions);
                *mine = KnownRuleUse { matched: mine.matched.with(theirs.matched), sessions };
            });
            known.is_some()
        });
    }
    shown.unanswered_nodes.extend(answers.silent);
    shown.unanswered_workers.extend(silent);
    shown.unanswered_workers.sort_unstable();
    shown.unanswered_workers.dedup();
    let now_s = unix_ms() / 1_000;
    for (rule, info) in shown.rules.iter_mut().zip(in_force.policy.rules()) {
        let known = uses.get(&format!("{}/{}/{}", info.from, info.to, info.name));
        rule.cluster = known.map(|KnownRuleUse { matched, sessions }| RuleUseShow {
            hits: matched.hits,
            last_hit_at: matched.last_unix_s.map(rfc3339_s),
            idle_s: matched.last_unix_s.map(|last| now_s.saturating_sub(last)),
            counted_since: rfc3339_s(matched.since_unix_s),
            counted_s: now_s.saturating_sub(matched.since_unix_s),
            sessions: *sessions,
        });
    }
}
