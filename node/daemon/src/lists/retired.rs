//! Discards [retired addresses](tidegate_sync::cluster::retired_addresses) once no session uses them.
//!
//! A retired address admits no new flows, so an address that is found to be unused stays unused.

use super::edits::ListEditor;
use crate::core::NodeCore;
use crate::member_client::{
    RemoteMember, SESSION_SCAN_REQUEST_TIMEOUT, other_forwarding_nodes, request_from_members,
};
use crate::replication::NodeReplicationState;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::{self, NoParams};
use tidegate_rules::AddressRanges;
use tidegate_sync::cluster::lists::ListChange;
use tidegate_workers::WorkerUnresponsive;

/// Interval between two searches for unused addresses.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// Number of session slots that a worker scans per call, to bound packet latency.
const SESSION_SLOTS_PER_SCAN_STEP: u32 = 4_096;

/// Discards unused retired addresses while this node is the Raft leader or is standalone. Never returns.
pub(super) async fn forget_unused_periodically(
    core: &NodeCore,
    replication: &NodeReplicationState,
    editor: &ListEditor,
) {
    loop {
        // Only addresses that have been retired for a whole interval are candidates, so every node knows them.
        let candidates: BTreeSet<IpAddr> = core.address_lists.active_lists().retired_addresses.all();
        tokio::time::sleep(SEARCH_INTERVAL).await;
        let is_responsible: bool = !core.is_witness()
            && core.membership.cluster().is_none_or(|it| it.health().leader == Some(it.local_node_id()));
        if candidates.is_empty() || !is_responsible {
            continue;
        }
        let Some(in_use) = addresses_in_use_on_all_nodes(core, replication).await else { continue };
        let unused: Vec<IpAddr> = candidates.difference(&in_use).copied().collect();
        if !unused.is_empty() {
            // After a failure, the next search finds the same addresses.
            let _ = editor.submit_and_wait(ListChange::ForgetRetiredAddresses(unused)).await;
        }
    }
}

/// Returns the retired addresses that a session on any live node uses, or `None` if such a node did not respond.
async fn addresses_in_use_on_all_nodes(
    core: &NodeCore,
    replication: &NodeReplicationState,
) -> Option<BTreeSet<IpAddr>> {
    let mut members: Vec<RemoteMember> = other_forwarding_nodes(core, replication);
    members.retain(RemoteMember::is_alive);
    let (endpoint, timeout) = (request::RetiredAddressesInUse, SESSION_SCAN_REQUEST_TIMEOUT);
    let remote = request_from_members(core, &members, endpoint, &NoParams {}, timeout).await;
    let mut in_use: BTreeSet<IpAddr> = local_addresses_in_use(core).await.ok()?;
    in_use.extend(remote.responses.into_iter().flat_map(|(_, addresses)| addresses));
    remote.unanswered_nodes.is_empty().then_some(in_use)
}

/// Returns the retired addresses that sessions in this node's table use.
pub(crate) async fn local_addresses_in_use(core: &NodeCore) -> Result<BTreeSet<IpAddr>, WorkerUnresponsive> {
    let prefixes: Vec<IpNet> =
        core.address_lists.active_lists().retired_addresses.all().into_iter().map(IpNet::from).collect();
    let retired: Arc<AddressRanges> = Arc::new(AddressRanges::from_prefixes(&prefixes));
    let mut in_use: BTreeSet<IpAddr> = BTreeSet::new();
    for worker in 0..core.workers.worker_count() {
        let mut next_slot: Option<u32> = Some(0);
        while let Some(cursor) = next_slot {
            let retired: Arc<AddressRanges> = retired.clone();
            let step = core.workers.run_on_worker(worker, move |engine, _| {
                engine.shard_state.inspector().scan_addresses_in_use(
                    &retired,
                    cursor,
                    SESSION_SLOTS_PER_SCAN_STEP,
                )
            });
            let (found, next): (Vec<IpAddr>, Option<u32>) = step.await?;
            in_use.extend(found);
            next_slot = next;
        }
    }
    Ok(in_use)
}
