//! Implements `cluster impact`, which predicts the effect of a member failing now.

use super::require_cluster;
use crate::cluster::report::cluster_status_from_member_reports;
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::sessions::cluster_wide;
use crate::node::Node;
use crate::redundancy;
use crate::report::impact;
use std::sync::Arc;
use tidegate_api::{Impact, ImpactQuery, MemberImpact, SessionQuery, SessionsAtRisk};

/// Predicts the effect of each reachable member failing, or only of the member that the query names.
pub(crate) async fn predict_failure_impact(node: Arc<Node>, query: ImpactQuery) -> ApiResult<Impact> {
    let cluster = require_cluster(&node)?;
    let status =
        cluster_status_from_member_reports(&cluster, &node.core.membership.policy_enforcement(), Vec::new());
    let view = node.replication.cluster_view();
    let groups = redundancy::report::group_list(&node.core, &node.redundancy, view.as_deref());
    let readiness = node.cluster_readiness();
    let mut members = impact::member_loss_impacts(&status, &groups, &readiness);
    if let Some(name_or_id) = &query.node {
        let is_selected = |it: &MemberImpact| it.node == *name_or_id || it.node_id.to_string() == *name_or_id;
        members.retain(is_selected);
        if members.is_empty() {
            return Err(ApiError::not_found(format!(
                "no reachable member has the name or number {name_or_id}\n  help: see `tidegate cluster members`"
            )));
        }
    }
    let summary = cluster_wide::summary(&node, &SessionQuery::default()).await?;
    for member in &mut members {
        let node_summary = summary.nodes.iter().find(|it| u64::from(it.node_id) == member.node_id);
        member.sessions = node_summary.and_then(|it| {
            let (excluded_by_policy, too_young) = (it.excluded_by_policy?, it.too_young_to_replicate?);
            let has_synced_peer = readiness.in_sync_node_ids.iter().any(|other| *other != member.node_id);
            let live = if has_synced_peer { it.valid + it.handshake_pending } else { 0 };
            let replicated = live.saturating_sub(excluded_by_policy + too_young);
            Some(SessionsAtRisk { replicated, excluded_by_policy, too_young_to_replicate: too_young })
        });
    }
    Ok(Impact { members, unanswered_nodes: summary.unanswered_nodes })
}
