//! Exchanges blocks between a node that has lost committed changes and its peers.
//!
//! A reverted sole voter commits blocks until it meets a peer. That peer then takes the traffic, and will never get
//! those blocks through Raft. It ignores the ones that it has, or has removed. The reverted node gets the lost blocks
//! back, in case it must forward again.

use super::BLOCK_DISTRIBUTION_TIMEOUT;
use super::lag::LIST_COPY_TIMEOUT;
use crate::core::NodeCore;
use crate::member_client::{RemoteMember, other_forwarding_nodes};
use crate::replication::NodeReplicationState;
use std::collections::BTreeSet;
use std::time::Duration;
use tidegate_api::request::{self, NoParams};
use tidegate_sync::cluster::lists::{AddressLists, ListChange};
use tidegate_sync_net::blocking::run_blocking;

/// The blocks should arrive before the traffic does.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node holds the lock on its lists while it applies one batch.
const BLOCKS_PER_BATCH: usize = 128;

/// Never returns.
pub(super) async fn exchange_blocks(core: &NodeCore, replication: &NodeReplicationState) {
    let mut served = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if core.is_witness() || !core.membership.has_lost_changes() {
            served.clear();
            continue;
        }
        for peer in other_forwarding_nodes(core, replication) {
            if !served.contains(&peer.id) {
                match exchange_with(core, &peer).await {
                    Some(()) => served.extend([peer.id]),
                    None => tokio::time::sleep(BLOCK_DISTRIBUTION_TIMEOUT).await,
                }
            }
        }
    }
}

async fn exchange_with(core: &NodeCore, peer: &RemoteMember) -> Option<()> {
    let blocks = core.address_lists.active_lists().blocked_prefixes;
    let changes: Vec<_> = blocks.iter().map(|(id, block)| ListChange::Block(*id, block.clone())).collect();
    for batch in changes.chunks(BLOCKS_PER_BATCH) {
        peer.send_request(core, request::StoreBlocks, &batch.to_vec(), BLOCK_DISTRIBUTION_TIMEOUT)
            .await
            .ok()?;
    }
    let committed = peer.send_request(core, request::CommittedLists, &NoParams {}, LIST_COPY_TIMEOUT).await;
    let committed = AddressLists::from(committed.ok()?);
    let removed = committed.removed_block_ids.iter().filter(|id| blocks.contains_key(id));
    let lost = committed.blocked_prefixes.iter().filter(|(id, _)| !blocks.contains_key(id));
    let changes: Vec<_> = removed
        .copied()
        .map(ListChange::Unblock)
        .chain(lost.map(|(id, block)| ListChange::Block(*id, block.clone())))
        .collect();
    for batch in changes.chunks(BLOCKS_PER_BATCH) {
        run_blocking(|| core.address_lists.store_block_changes(batch)).ok()?;
    }
    Some(())
}
