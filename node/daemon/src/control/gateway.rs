//! Implements `gateway sessions|show|clear`. Requests are forwarded to the node on which the VPN gateway is
//! active.

use super::error::{Answer, ApiError, StreamAnswer};
use super::lines::lines;
use crate::node::Node;
use crate::parts::journal::Happening;
use crate::parts::members::{NoMemberAnswer, OtherMember, WALK_MAX};
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tidegate_api::Operator;
use tidegate_api::question::{self, AskedBy, Members, Nothing, Question};
use tidegate_api::{GatewayClear, GatewayCleared, GatewaySessions, GatewayShow};

/// Returns the member on which the VPN gateway is active, or `None` if that is this node, no node or an
/// unknown member. Fails if the policy has no gateway.
fn elsewhere(node: &Node) -> Result<Option<OtherMember>, ApiError> {
    let policy = node.core.policy.current();
    let group = policy.as_ref().and_then(|in_force| in_force.policy.gateway_place()).map(|place| place.group);
    let group = group.ok_or_else(|| {
        ApiError::conflict(
            "the policy has no VPN gateway\n  \
             help: add [wireguard] or [gateway] to the policy (see docs/operating/wireguard.md or \
             tunnel-gateway.md)",
        )
    })?;
    let holder = node.redundancy.shown().borrow().group(group).and_then(|group| group.claim.holder);
    let holder = holder.filter(|holder| holder.node != node.id());
    Ok(holder.and_then(|holder| node.others().into_iter().find(|member| member.id == holder.node)))
}

async fn ask<Q>(node: &Node, member: &OtherMember, question: Q, request: &Q::Request) -> Answer<Q::Answer>
where
    Q: AskedBy<Members> + Question<Answer: DeserializeOwned>,
{
    let answer = member.ask(&node.core, question, request, WALK_MAX).await;
    let why = |why: NoMemberAnswer| {
        ApiError::unreachable(format!(
            "the request to the active VPN gateway on node {} failed: {}",
            member.name,
            why.why()
        ))
    };
    answer.map_err(why)
}

/// Returns the VPN sessions from the node on which the gateway is active.
pub(super) async fn sessions(node: Arc<Node>) -> Answer<GatewaySessions> {
    match elsewhere(&node)? {
        Some(member) => ask(&node, &member, question::GatewaySessions, &Nothing {}).await,
        None => sessions_here(node).await,
    }
}

/// Returns this node's gateway sessions, without forwarding the request.
pub(super) async fn sessions_here(node: Arc<Node>) -> Answer<GatewaySessions> {
    Ok(node.gateway.sessions(node.name()))
}

/// Returns the VPN gateway's status from the node on which it is active.
pub(super) async fn show(node: Arc<Node>) -> Answer<GatewayShow> {
    match elsewhere(&node)? {
        Some(member) => ask(&node, &member, question::Gateway, &Nothing {}).await,
        None => show_here(node).await,
    }
}

/// Returns this node's gateway status, without forwarding the request.
pub(super) async fn show_here(node: Arc<Node>) -> Answer<GatewayShow> {
    node.gateway
        .report(&node.core, &node.redundancy)
        .ok_or_else(|| ApiError::conflict("the policy has no VPN gateway"))
}

/// Disconnects the selected VPN clients or WireGuard peer on the node on which the gateway is active.
pub(super) async fn clear(
    node: Arc<Node>,
    Operator(by): Operator,
    wanted: GatewayClear,
) -> Answer<GatewayCleared> {
    let wanted = GatewayClear { by: Some(by), ..wanted };
    let names_some = wanted.id.is_some() || wanted.user.is_some();
    if [wanted.all, names_some, wanted.peer.is_some()].iter().filter(|is_given| **is_given).count() != 1 {
        return Err(ApiError::usage(
            "select the VPN sessions to clear with `--id`, `--user`, `--peer` or `--all`\n  \
             help: give exactly one of these options, or `--id` together with `--user`",
        ));
    }
    let policy = node.core.policy.current();
    let peers = policy.iter().filter_map(|it| it.policy.wireguard()).flat_map(|it| &it.peers);
    if let Some(name) = wanted.peer.as_deref().filter(|name| peers.clone().all(|peer| *peer.name != **name)) {
        return Err(ApiError::usage(format!(
            "there is no WireGuard peer `{name}`\n  help: `tidegate gateway sessions` lists all peers"
        )));
    }
    match elsewhere(&node)? {
        Some(member) => ask(&node, &member, question::ClearGateway, &wanted).await,
        None => clear_here(node, wanted).await,
    }
}

/// Clears gateway sessions on this node, without forwarding the request.
pub(super) async fn clear_here(node: Arc<Node>, wanted: GatewayClear) -> Answer<GatewayCleared> {
    let cleared = node.gateway.clear(&wanted);
    let (federations, cause) = (cleared.federations, wanted.by.unwrap_or_default());
    tracing::info!(
        federations,
        tunnels = cleared.tunnels,
        by = cause,
        "an operator disconnected VPN clients: {} tunnels were closed, and {federations} logins were ended",
        cleared.tunnels
    );
    // A WireGuard peer has no login (federation), so count its tunnel instead.
    let federations = if wanted.peer.is_some() { cleared.tunnels } else { federations };
    node.core.journal.note(Happening::GatewayCleared { federations, cause });
    Ok(cleared)
}

/// Streams this node's records of VPN logins (federations) to another member, followed by any changes.
pub(super) async fn records(node: Arc<Node>, _: Nothing) -> StreamAnswer {
    let gateway = Arc::clone(&node.gateway);
    Ok(lines(move |sender| gateway.tell(sender)))
}

/// Streams this node's WireGuard peer records to another member, followed by any changes.
pub(super) async fn peer_records(node: Arc<Node>, _: Nothing) -> StreamAnswer {
    let gateway = Arc::clone(&node.gateway);
    Ok(lines(move |sender| gateway.tell_of_peers(sender)))
}
