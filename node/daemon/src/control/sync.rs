//! Handlers for `sync status` and `sync resync`.

use super::cluster::member;
use super::error::{Answer, ApiError};
use super::query::Vocabulary;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::{ResyncBegun, ResyncRequest, SyncStatus};

/// Handles `question::SyncStatus`.
pub(super) async fn status(node: Arc<Node>) -> Answer<SyncStatus> {
    member(&node)?;
    let status = node.replication.status(&node.core, &node.core.workers.numbers().await);
    status.ok_or_else(|| ApiError::degraded("session replication is still starting; try again in a moment"))
}

/// Handles `question::Resync`. This node sends all sessions that it owns to its peers, and requests theirs.
pub(super) async fn resync(node: Arc<Node>, request: ResyncRequest) -> Answer<ResyncBegun> {
    member(&node)?;
    let wanted = request.peer.as_deref().map(|text| Vocabulary::of(&node).node("peer", text)).transpose()?;
    if wanted == Some(node.id()) {
        return Err(ApiError::usage(
            "`--peer` names this node, but a node cannot resync with itself\n  \
             help: name another node, or omit `--peer` to resync with all peers",
        ));
    }
    let status = node.replication.status(&node.core, &node.core.workers.numbers().await);
    let status = status
        .ok_or_else(|| ApiError::degraded("session replication is still starting; try again in a moment"))?;
    let mut begun = ResyncBegun::default();
    for peer in status.peers.iter().filter(|p| wanted.is_none_or(|w| w == p.node_id)) {
        node.replication.resync(peer.node_id);
        let list = if peer.connected { &mut begun.peers } else { &mut begun.unconnected };
        list.push(peer.node.clone());
    }
    tracing::info!(peers = ?begun.peers, "operator requested a resync");
    Ok(begun)
}
