//! Implements `cluster impact`, which predicts the effect of a member failing now.

use super::cluster::member;
use super::error::{Answer, ApiError};
use super::everywhere;
use crate::node::Node;
use crate::parts::cluster::report::status_with;
use crate::parts::groups;
use crate::report::impact;
use std::sync::Arc;
use tidegate_api::{Impact, ImpactQuery, MemberImpact, SessionQuery, SessionsAtRisk};

/// Predicts the effect of each reachable member failing, or only of the member that the query names.
pub(super) async fn show(node: Arc<Node>, query: ImpactQuery) -> Answer<Impact> {
    let cluster = member(&node)?;
    let status = status_with(&cluster, &node.core.membership.view(), Vec::new());
    let view = node.replication.view();
    let groups = groups::report::list(&node.core, &node.redundancy, view.as_deref());
    let facts = node.node_facts();
    let mut members = impact::of_each(&status, &groups, &facts);
    if let Some(which) = &query.node {
        let is_it = |it: &MemberImpact| it.node == *which || it.node_id.to_string() == *which;
        members.retain(is_it);
        if members.is_empty() {
            return Err(ApiError::not_found(format!(
                "no reachable member has the name or number {which}\n  help: see `tidegate cluster members`"
            )));
        }
    }
    let summary = everywhere::summary(&node, &SessionQuery::default()).await?;
    for member in &mut members {
        let of_node = summary.nodes.iter().find(|it| u64::from(it.node_id) == member.node_id);
        member.sessions = of_node.and_then(|it| {
            let (kept_by_policy, too_young) = (it.kept_by_policy?, it.too_young?);
            let is_held = facts.in_sync.iter().any(|other| *other != member.node_id);
            let live = if is_held { it.valid + it.pending } else { 0 };
            let go_on = live.saturating_sub(kept_by_policy + too_young);
            Some(SessionsAtRisk { go_on, kept_by_policy, too_young })
        });
    }
    Ok(Impact { members, unanswered_nodes: summary.unanswered_nodes })
}
