//! Detects that this node has missed an operator's change to a block or an address list.
//!
//! The node compares its [`ListVersion`] with those of all other members. If it stays behind, it gets a readiness
//! issue, which moves its redundancy groups to a node that has the change. Groups can move only between nodes that
//! reach each other directly. If only a witness can provide the change, the node therefore copies the lists from it.

use crate::core::NodeCore;
use crate::member_client::{RemoteMember, other_members, request_from_members};
use crate::replication::NodeReplicationState;
use std::time::{Duration, Instant};
use tidegate_api::ListVersion;
use tidegate_api::request::{self, NoParams};
use tidegate_sync_net::blocking::run_blocking;

/// Polling interval and timeout for the other members' versions.
const VERSION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a change has to reach this node before it counts as missed.
const CHANGE_DELIVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for copying the lists from another member.
pub(super) const LIST_COPY_TIMEOUT: Duration = Duration::from_secs(10);

/// Measures how long a node has been waiting for one change. A node that keeps up with a stream of changes is often
/// behind, but never waits long for the same change.
#[derive(Default)]
struct LagTimer {
    /// The Raft log index of the awaited change, and the time at which a member first reported it.
    awaited: Option<(u64, Instant)>,
}

impl LagTimer {
    /// Records the current versions, and returns true if a change is overdue.
    fn update(&mut self, local: &ListVersion, peers: &[ListVersion], now: Instant) -> bool {
        let newest_missed: Option<u64> =
            peers.iter().filter(|peer| local.is_behind(peer)).map(|peer| peer.change_indices.newest()).max();
        let still_awaited: Option<(u64, Instant)> =
            self.awaited.filter(|(index, _)| local.change_indices.newest() < *index);
        self.awaited = newest_missed.map(|index| still_awaited.unwrap_or((index, now)));
        self.awaited.is_some_and(|(_, since)| now.duration_since(since) >= CHANGE_DELIVERY_TIMEOUT)
    }
}

/// Keeps the list store's record of missed changes up to date. Never returns.
pub(super) async fn monitor_missed_changes(core: &NodeCore, replication: &NodeReplicationState) {
    let mut timer: LagTimer = LagTimer::default();
    loop {
        tokio::time::sleep(VERSION_POLL_INTERVAL).await;
        let has_missed: bool = core.membership.cluster().is_some()
            && !core.is_witness()
            && compare_with_members(core, replication, &mut timer).await;
        if has_missed && !core.address_lists.has_missed_changes() {
            tracing::error!(
                "this node has missed a change to the blocks or address lists. It hands its redundancy groups \
                 to a node that has the change if possible"
            );
        }
        core.address_lists.set_missed_changes(has_missed);
    }
}

/// Returns true if this node has missed a change, and has not been able to copy it from a witness.
async fn compare_with_members(
    core: &NodeCore,
    replication: &NodeReplicationState,
    timer: &mut LagTimer,
) -> bool {
    let members: Vec<RemoteMember> = other_members(core, replication);
    let reports: Vec<(&RemoteMember, ListVersion)> =
        request_from_members(core, &members, request::ListVersion, &NoParams {}, VERSION_POLL_INTERVAL)
            .await
            .responses;
    let local: ListVersion = core.address_lists.version();
    let versions: Vec<ListVersion> = reports.iter().map(|(_, version)| *version).collect();
    if !timer.update(&local, &versions, Instant::now()) {
        return false;
    }
    let ahead: Vec<&RemoteMember> =
        reports.iter().filter(|(_, version)| local.is_behind(version)).map(|(member, _)| *member).collect();
    let nodes: Vec<(u16, String)> = core.forwarding_nodes();
    let is_forwarding_node = |member: &&RemoteMember| nodes.iter().any(|(id, _)| *id == member.id);
    match ahead.first() {
        Some(witness) if !ahead.iter().any(is_forwarding_node) => !copy_lists_from(core, witness).await,
        _ => true,
    }
}

/// Activates the committed lists of `witness` on this node. Returns true on success.
async fn copy_lists_from(core: &NodeCore, witness: &RemoteMember) -> bool {
    let response = witness.send_request(core, request::CommittedLists, &NoParams {}, LIST_COPY_TIMEOUT).await;
    let Ok(committed) = response else { return false };
    run_blocking(|| core.address_lists.adopt_committed_lists(committed.into()));
    tracing::warn!(
        "a change to the blocks or address lists did not arrive from the Raft leader, so this node has copied \
         it from {}",
        witness.name
    );
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::lists::OperatorChangeIndices;

    fn version(last_edit: u64, last_block_change: u64, block_digest: u64) -> ListVersion {
        ListVersion { change_indices: OperatorChangeIndices { last_edit, last_block_change }, block_digest }
    }

    /// Returns the result of the last comparison, with one comparison every two seconds.
    fn is_overdue(comparisons: &[(ListVersion, ListVersion)]) -> bool {
        let (start, mut timer, mut result) = (Instant::now(), LagTimer::default(), false);
        for (round, (local, peer)) in (0..).zip(comparisons) {
            result = timer.update(local, &[*peer], start + Duration::from_secs(2 * round));
        }
        result
    }

    /// Fails if a missed change goes unnoticed, or if a short delay or a directly delivered block moves groups.
    #[test]
    fn only_an_overdue_change_counts_as_missed() {
        let (missed_edit, missed_block) =
            ((version(1, 2, 7), version(3, 2, 7)), (version(1, 2, 7), version(1, 3, 8)));
        assert!(is_overdue(&[missed_edit; 3]) && is_overdue(&[missed_block; 3]));
        assert!(!is_overdue(&[missed_edit; 2]));
        assert!(!is_overdue(&[(version(1, 2, 8), version(1, 3, 8)); 3]), "the block arrived directly");
        assert!(!is_overdue(&[1, 2, 3, 4].map(|n| (version(n, 0, 0), version(n + 1, 0, 0)))), "it keeps up");
        assert!(!is_overdue(&[missed_edit, missed_edit, (version(3, 2, 7), version(3, 2, 7))]));
    }
}
