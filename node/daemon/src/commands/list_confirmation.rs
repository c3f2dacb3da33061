//! Waits until the forwarding nodes enforce a change to the blocks or address lists, and reports those that do not.

use crate::commands::cluster::require_cluster;
use crate::commands::error::{ApiError, ApiResult};
use crate::member_client::{MemberRequestError, RemoteMember};
use crate::node::Node;
use crate::redundancy::ElectionSnapshot;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::{self, ApiRequest, CallableBy, MemberCaller};
use tidegate_api::{AwaitListsQuery, EmptyBody, ListChange, UnansweredNode};
use tidegate_sync::groups::GroupStatus;
use tidegate_sync_net::cluster::{LocalClusterMember, MembershipState};
use tokio::time::Instant;

/// Time that a node has to confirm a change.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a failed request is repeated. A member rejects requests while it has too many at once.
const REQUEST_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends block changes that this node has stored to all other forwarding nodes. Returns the nodes, including this
/// one, that have not confirmed that they enforce the changes.
pub(crate) async fn deliver_block_changes(node: &Node, changes: Vec<ListChange>) -> Vec<UnansweredNode> {
    request_confirmations(node, request::StoreBlocks, &changes).await
}

/// Returns the forwarding nodes, including this one, that have not confirmed that they enforce the current lists.
pub(crate) async fn confirm_list_edit(node: &Node) -> Vec<UnansweredNode> {
    let cluster: Option<LocalClusterMember> = node.core.membership.cluster();
    node.core.address_lists.reconcile_with_cluster(cluster.as_ref());
    // Later entries such as DNS refreshes need not have arrived.
    let log_index: u64 = cluster.as_ref().map_or(0, |cluster| {
        let state = cluster.subscribe_state().borrow().clone();
        Some(state.address_lists.change_indices.last_edit).filter(|it| *it > 0).unwrap_or(state.applied_index)
    });
    request_confirmations(node, request::AwaitLists, &AwaitListsQuery { log_index }).await
}

/// Waits for the local workers, and sends `request` to all other forwarding nodes. Returns the nodes that failed.
async fn request_confirmations<Q>(node: &Node, endpoint: Q, request: &Q::Request) -> Vec<UnansweredNode>
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response = EmptyBody>,
{
    let members: Vec<RemoteMember> = node.other_forwarding_nodes();
    let requests = members.iter().map(|member| request_with_retries(node, member, endpoint, request));
    let (local, remote) = tokio::join!(wait_for_local_workers(node), join_all(requests));
    let local = local.err().map(|reason| UnansweredNode { node: node.name(), node_id: node.id(), reason });
    let remote = members
        .iter()
        .zip(remote)
        .filter_map(|(member, error)| Some(member.to_unanswered_node(error?.into_message())));
    local.into_iter().chain(remote).collect()
}

/// Sends a request until it succeeds or the time is up, and returns the last error. A member that is believed to
/// be down gets one attempt.
async fn request_with_retries<Q>(
    node: &Node,
    member: &RemoteMember,
    endpoint: Q,
    request: &Q::Request,
) -> Option<MemberRequestError>
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response = EmptyBody>,
{
    let deadline: Instant = Instant::now() + CONFIRMATION_TIMEOUT;
    loop {
        match member.send_request(&node.core, endpoint, request, CONFIRMATION_TIMEOUT).await {
            Err(MemberRequestError::Failed(_))
                if member.is_alive() && Instant::now() + REQUEST_RETRY_DELAY < deadline => {}
            result => return result.err(),
        }
        tokio::time::sleep(REQUEST_RETRY_DELAY).await;
    }
}

/// Waits until this node's workers enforce the active lists and blocks.
pub(crate) async fn wait_for_local_workers(node: &Node) -> Result<(), String> {
    match node.core.update_delivery.wait_for_address_list_acks(CONFIRMATION_TIMEOUT).await {
        true => Ok(()),
        false => Err("a worker is not responding".to_owned()),
    }
}

/// Responds to another member once this node enforces the lists as of `log_index`.
pub(crate) async fn await_lists_for_member(
    node: Arc<Node>,
    AwaitListsQuery { log_index }: AwaitListsQuery,
) -> ApiResult<EmptyBody> {
    let cluster: LocalClusterMember = require_cluster(&node)?;
    let mut state = cluster.subscribe_state();
    let has_failed_store: bool =
        matches!(*cluster.subscribe_membership_state().borrow(), MembershipState::StoreFailed { .. });
    if has_failed_store && state.borrow().applied_index < log_index {
        return Err(ApiError::conflict(match cluster.has_lost_changes() {
            true => "it has lost committed changes",
            false => "it cannot save cluster data to disk",
        }));
    }
    let applied = async { state.wait_for(|state| state.applied_index >= log_index).await.is_ok() };
    if !matches!(tokio::time::timeout(CONFIRMATION_TIMEOUT, applied).await, Ok(true)) {
        return Err(ApiError::unreachable("it has not received the change from the Raft leader"));
    }
    node.core.address_lists.reconcile_with_cluster(Some(&cluster));
    wait_for_local_workers(&node).await.map_err(ApiError::unreachable)?;
    Ok(EmptyBody {})
}

/// Returns the names of the `nodes` that carry traffic.
///
/// With redundancy groups, those are the active and the sharing nodes. Without groups, routers may send traffic to any
/// node, and a node that has failed cannot be distinguished from one that is partitioned, so every node counts.
pub(crate) fn nodes_carrying_traffic(node: &Node, nodes: &[UnansweredNode]) -> Vec<String> {
    let election: Arc<ElectionSnapshot> = node.redundancy.watch_election().borrow().clone();
    let may_be_active = |id: u16, group: &GroupStatus| match election.active_node(group.group, node.id()) {
        Some(active) => active == id || group.hosts.nodes.iter().any(|it| it == id),
        // The active node is unknown, and may be on the other side of a partition.
        None => true,
    };
    let carries_traffic =
        |id: u16| election.groups.is_empty() || election.groups.iter().any(|group| may_be_active(id, group));
    nodes.iter().filter(|it| carries_traffic(it.node_id)).map(|it| it.node.clone()).collect()
}
