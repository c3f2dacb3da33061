//! Hands over the blocks of a node that has lost committed changes.
//!
//! A reverted sole voter commits blocks until it meets a peer. That peer then takes the traffic, and will never get
//! those blocks through Raft. It ignores the ones that it has, or has removed.

use super::BLOCK_DISTRIBUTION_TIMEOUT;
use crate::core::NodeCore;
use crate::member_client::{RemoteMember, other_forwarding_nodes};
use crate::replication::NodeReplicationState;
use std::collections::BTreeSet;
use std::time::Duration;
use tidegate_api::request;
use tidegate_sync::cluster::lists::ListChange;

/// The blocks should arrive before the traffic does.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The peer holds the lock on its lists while it applies one request.
const BLOCKS_PER_REQUEST: usize = 128;

/// Never returns.
pub(super) async fn hand_over_blocks(core: &NodeCore, replication: &NodeReplicationState) {
    let mut served = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if core.is_witness() || !core.membership.cluster().is_some_and(|it| it.has_lost_changes()) {
            continue;
        }
        for peer in other_forwarding_nodes(core, replication) {
            if !served.contains(&peer.id) {
                match send_blocks(core, &peer).await {
                    Some(()) => served.extend([peer.id]),
                    None => tokio::time::sleep(BLOCK_DISTRIBUTION_TIMEOUT).await,
                }
            }
        }
    }
}

async fn send_blocks(core: &NodeCore, peer: &RemoteMember) -> Option<()> {
    let blocks = core.address_lists.active_lists().blocked_prefixes;
    let changes: Vec<_> = blocks.iter().map(|(id, block)| ListChange::Block(*id, block.clone())).collect();
    for batch in changes.chunks(BLOCKS_PER_REQUEST) {
        peer.send_request(core, request::StoreBlocks, &batch.to_vec(), BLOCK_DISTRIBUTION_TIMEOUT)
            .await
            .ok()?;
    }
    Some(())
}
