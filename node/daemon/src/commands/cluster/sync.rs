//! Handlers for `sync status` and `sync resync`.

use super::require_cluster;
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::sessions::query::SessionFilterNames;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::{ResyncRequest, ResyncResponse, SyncStatus};

pub(crate) async fn status(node: Arc<Node>) -> ApiResult<SyncStatus> {
    require_cluster(&node)?;
    let status = node.sync_status(&node.core.workers.fresh_metrics().await);
    status.ok_or_else(|| ApiError::degraded("session replication is still starting; try again in a moment"))
}

/// Handles `request::Resync`. This node sends all sessions that it owns to its peers, and requests theirs.
pub(crate) async fn resync(node: Arc<Node>, request: ResyncRequest) -> ApiResult<ResyncResponse> {
    require_cluster(&node)?;
    let selected_peer = request
        .peer
        .as_deref()
        .map(|text| SessionFilterNames::from_node(&node).resolve_node("peer", text))
        .transpose()?;
    if selected_peer == Some(node.id()) {
        return Err(ApiError::usage(
            "`--peer` names this node, but a node cannot resync with itself\n  \
             help: name another node, or omit `--peer` to resync with all peers",
        ));
    }
    let status = node.sync_status(&node.core.workers.fresh_metrics().await);
    let status = status
        .ok_or_else(|| ApiError::degraded("session replication is still starting; try again in a moment"))?;
    let mut response = ResyncResponse::default();
    for peer in status.peers.iter().filter(|p| selected_peer.is_none_or(|w| w == p.node_id)) {
        node.replication.start_resync(peer.node_id);
        let list = if peer.connected { &mut response.peers } else { &mut response.unconnected_peers };
        list.push(peer.node.clone());
    }
    tracing::info!(peers = ?response.peers, "operator requested a resync");
    Ok(response)
}
