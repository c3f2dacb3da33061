//! Finds the nodes that missed a change of a redundancy group. These changes travel in heartbeats and not
//! through Raft, so a node with a failed Raft store still receives them.

use super::HEARTBEAT_PROPAGATION_TIMEOUT;
use crate::member_client::RemoteMember;
use crate::node::Node;
use crate::redundancy::ElectionSnapshot;
use std::sync::Arc;
use tidegate_api::UnansweredNode;
use tokio::sync::watch;
use tokio::time::timeout;

/// Waits briefly until the heartbeats of the other nodes repeat this node's newest claim for every group.
/// Returns the nodes whose heartbeats do not, and the nodes that are unreachable.
pub(super) async fn nodes_missing_group_change(node: &Node) -> Vec<UnansweredNode> {
    let others: Vec<RemoteMember> = node.other_forwarding_nodes();
    let mut updates: watch::Receiver<Arc<ElectionSnapshot>> = node.redundancy.watch_election();
    let is_settled =
        |election: &Arc<ElectionSnapshot>| !others.iter().any(|other| has_older_claim(election, other.id));
    drop(timeout(HEARTBEAT_PROPAGATION_TIMEOUT, updates.wait_for(is_settled)).await);
    let election: Arc<ElectionSnapshot> = updates.borrow().clone();
    others
        .iter()
        .filter_map(|other| {
            if election.groups.iter().any(|status| election.advert(other.id, status.group).is_none()) {
                return Some(
                    other.to_unanswered_node("its heartbeats do not arrive, or do not list the group"),
                );
            }
            has_older_claim(&election, other.id).then(|| {
                other.to_unanswered_node("its heartbeats still show the previous state of the group")
            })
        })
        .collect()
}

/// Returns true if node `id` advertises an older claim than this node knows for any group.
fn has_older_claim(election: &ElectionSnapshot, id: u16) -> bool {
    election.groups.iter().any(|status| {
        election.advert(id, status.group).is_some_and(|advert| {
            advert.winning_claim.sequence_number < status.active_node_claim.sequence_number
        })
    })
}
