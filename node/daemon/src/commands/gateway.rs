//! Implements `gateway sessions|show|clear`. Requests are forwarded to the node on which the VPN gateway is
//! active.

use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::commands::json_lines::stream_lines;
use crate::core::journal::event;
use crate::member_client::{
    MemberRequestError, RemoteMember, SESSION_SCAN_REQUEST_TIMEOUT, request_from_members,
};
use crate::node::Node;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::Operator;
use tidegate_api::request::{self, ApiRequest, CallableBy, MemberCaller, NoParams};
use tidegate_api::{
    GatewayClearRequest, GatewayClearResponse, GatewaySessions, GatewayStatus, UnansweredNode,
};

/// Time that the other nodes get to show that they are reachable after `gateway clear`.
const REACHABILITY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns the member on which the VPN gateway is active, or `None` if that is this node, no node or an
/// unknown member. Fails if the policy has no gateway.
fn active_gateway_node_if_remote(node: &Node) -> Result<Option<RemoteMember>, ApiError> {
    let policy = node.core.policy.active_policy();
    let group = policy
        .as_ref()
        .and_then(|active_policy| active_policy.policy.gateway_binding())
        .map(|binding| binding.group);
    if policy.is_none() {
        return Err(ApiError::conflict(
            "this node has not loaded a policy yet\n  help: `tidegate status` shows what the node is waiting for",
        ));
    }
    let group = group.ok_or_else(|| {
        ApiError::conflict(
            "the policy has no VPN gateway\n  \
             help: add [wireguard] or [gateway] to the policy (see docs/operating/wireguard.md or \
             tunnel-gateway.md)",
        )
    })?;
    let active_node = node
        .redundancy
        .watch_election()
        .borrow()
        .group(group)
        .and_then(|group| group.active_node_claim.active_node);
    let active_node = active_node.filter(|active_node| active_node.node != node.id());
    Ok(active_node.and_then(|active_node| {
        node.other_forwarding_nodes().into_iter().find(|member| member.id == active_node.node)
    }))
}

async fn forward_request<Q>(
    node: &Node,
    member: &RemoteMember,
    endpoint: Q,
    request: &Q::Request,
) -> ApiResult<Q::Response>
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response: DeserializeOwned>,
{
    let response = member.send_request(&node.core, endpoint, request, SESSION_SCAN_REQUEST_TIMEOUT).await;
    let error = |error: MemberRequestError| {
        ApiError::unreachable(format!(
            "the request to the active VPN gateway on node {} failed: {}",
            member.name,
            error.into_message()
        ))
    };
    response.map_err(error)
}

/// Returns the VPN sessions from the node on which the gateway is active.
pub(crate) async fn list_gateway_sessions(node: Arc<Node>) -> ApiResult<GatewaySessions> {
    match active_gateway_node_if_remote(&node)? {
        Some(member) => forward_request(&node, &member, request::GatewaySessions, &NoParams {}).await,
        None => local_sessions(node).await,
    }
}

/// Returns this node's gateway sessions, without forwarding the request.
pub(crate) async fn local_sessions(node: Arc<Node>) -> ApiResult<GatewaySessions> {
    Ok(node.gateway.sessions_report(node.name()))
}

/// Returns the VPN gateway's status from the node on which it is active.
pub(crate) async fn show_status(node: Arc<Node>) -> ApiResult<GatewayStatus> {
    match active_gateway_node_if_remote(&node)? {
        Some(member) => forward_request(&node, &member, request::Gateway, &NoParams {}).await,
        None => local_gateway_status(node).await,
    }
}

/// Returns this node's gateway status, without forwarding the request.
pub(crate) async fn local_gateway_status(node: Arc<Node>) -> ApiResult<GatewayStatus> {
    node.gateway
        .status(&node.core, &node.redundancy)
        .ok_or_else(|| ApiError::conflict("the policy has no VPN gateway"))
}

/// Disconnects the selected VPN clients or WireGuard peer on the node on which the gateway is active.
pub(crate) async fn clear(
    node: Arc<Node>,
    Operator(by): Operator,
    request: GatewayClearRequest,
) -> ApiResult<GatewayClearResponse> {
    let request = GatewayClearRequest { requested_by: Some(by), ..request };
    let has_id_or_user = request.federation_id.is_some() || request.user.is_some();
    if [request.all, has_id_or_user, request.wireguard_peer.is_some()]
        .iter()
        .filter(|is_given| **is_given)
        .count()
        != 1
    {
        return Err(ApiError::usage(
            "select the VPN sessions to clear with `--id`, `--user`, `--peer` or `--all`\n  \
             help: give exactly one of these options, or `--id` together with `--user`",
        ));
    }
    let policy = node.core.policy.active_policy();
    let peers = policy.iter().filter_map(|it| it.policy.wireguard()).flat_map(|it| &it.peers);
    if let Some(name) =
        request.wireguard_peer.as_deref().filter(|name| peers.clone().all(|peer| *peer.name != **name))
    {
        return Err(ApiError::usage(format!(
            "there is no WireGuard peer `{name}`\n  help: `tidegate gateway sessions` lists all peers"
        )));
    }
    match active_gateway_node_if_remote(&node)? {
        Some(member) => forward_request(&node, &member, request::ClearGateway, &request).await,
        None => clear_local_gateway_sessions(node, request).await,
    }
}

/// Clears gateway sessions on this node, without forwarding the request.
pub(crate) async fn clear_local_gateway_sessions(
    node: Arc<Node>,
    request: GatewayClearRequest,
) -> ApiResult<GatewayClearResponse> {
    let cleared = node.gateway.log_out_clients(&request);
    if let Some(peer_name) = &request.wireguard_peer {
        node.gateway.reset_wireguard_timestamp(peer_name);
    }
    let (federations, cause) = (cleared.ended_federations, request.requested_by.unwrap_or_default());
    tracing::info!(
        federations,
        tunnels = cleared.closed_tunnels,
        by = cause,
        "an operator disconnected VPN clients: {} tunnels were closed, and {federations} logins were ended",
        cleared.closed_tunnels
    );
    // A WireGuard peer has no login (federation), so count its tunnel instead.
    let federations = if request.wireguard_peer.is_some() { cleared.closed_tunnels } else { federations };
    node.core.journal.record(event::gateway_cleared(federations, &cause));
    // The logouts reach the other nodes through streams that have no acknowledgements. The streams use the same
    // links as this request, and do not depend on the Raft store.
    let others: Vec<RemoteMember> = node.other_forwarding_nodes();
    let unanswered_nodes: Vec<UnansweredNode> =
        request_from_members(&node.core, &others, request::Readiness, &NoParams {}, REACHABILITY_TIMEOUT)
            .await
            .unanswered_nodes;
    Ok(GatewayClearResponse { unanswered_nodes, ..cleared })
}

/// Streams this node's records of VPN logins (federations) to another member, followed by any changes.
pub(crate) async fn stream_login_records(node: Arc<Node>, _: NoParams) -> StreamResult {
    let gateway = Arc::clone(&node.gateway);
    Ok(stream_lines(move |sender| gateway.stream_federations(sender)))
}

/// Streams this node's WireGuard peer records to another member, followed by any changes.
pub(crate) async fn stream_wireguard_peer_records(node: Arc<Node>, _: NoParams) -> StreamResult {
    let gateway = Arc::clone(&node.gateway);
    Ok(stream_lines(move |sender| gateway.stream_wireguard_updates(sender)))
}
