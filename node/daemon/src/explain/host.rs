//! Explains a single host address: its route on each node, its sessions, and its recent dropped or unanswered
//! traffic.

use super::address_lists;
use super::recent_failures::{recent_drops, unanswered_flows};
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::sessions::cluster_wide;
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::request::ExplainHostLocally;
use tidegate_api::{
    ExplainHostResponse, ExplainStep, HostExplanation, HostQuery, SessionDetails, SessionQuery,
};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::route::{RouteKey, RouteResolution};

/// Maximum number of sessions shown. The newest are chosen.
const MAX_SHOWN_SESSIONS: usize = 5;

/// Explains one host address: collects each node's route and recent failed flows for the host, and the host's
/// sessions.
pub(crate) async fn explain(node: Arc<Node>, query: HostQuery) -> ApiResult<ExplainHostResponse> {
    if query.address.is_unspecified() {
        return Err(ApiError::usage(format!(
            "{} is the unspecified address; give the address of one host\n  \
             help: `tidegate drops --follow` shows the dropped packets of all hosts",
            query.address
        )));
    }
    let address = Some(query.address.to_string());
    let from = SessionQuery { source_prefix: address.clone(), ..SessionQuery::default() };
    let to = SessionQuery { destination_prefix: address, ..SessionQuery::default() };
    let others = node.other_forwarding_nodes();
    let requests =
        request_from_members(&node.core, &others, ExplainHostLocally, &query, CHEAP_MEMBER_REQUEST_TIMEOUT);
    let (local, responses, from, to) = tokio::join!(
        explain_local(node.clone(), query),
        requests,
        session_count_and_newest(&node, from),
        session_count_and_newest(&node, to)
    );
    let ((sessions_from, mut sessions), (sessions_to, inbound_sessions)) = (from?, to?);
    sessions.extend(inbound_sessions);
    sessions.sort_by(|a, b| a.age_s.total_cmp(&b.age_s));
    sessions.truncate(MAX_SHOWN_SESSIONS);
    Ok(ExplainHostResponse {
        address: query.address,
        nodes: std::iter::once(local?)
            .chain(responses.responses.into_iter().map(|(_, remote)| remote))
            .collect(),
        sessions_from_host: sessions_from,
        sessions_to_host: sessions_to,
        newest_sessions: sessions,
        unanswered_nodes: responses.unanswered_nodes,
    })
}

/// Returns the number of matching sessions, and the newest ones from each node.
async fn session_count_and_newest(
    node: &Arc<Node>,
    filter: SessionQuery,
) -> ApiResult<(u64, Vec<SessionDetails>)> {
    let count = cluster_wide::summary(node, &filter).await?.matching_sessions.unwrap_or(0);
    let newest_query =
        SessionQuery { sort: Some("duration".to_owned()), limit: Some(MAX_SHOWN_SESSIONS as u64), ..filter };
    Ok((count, cluster_wide::collect_sessions(node, &newest_query, usize::MAX, |session| session).await?))
}

/// Returns this node's information about the host: its route, any `tidegate block` entry that covers it, and
/// its recent dropped or unanswered flows.
pub(crate) async fn explain_local(node: Arc<Node>, query: HostQuery) -> ApiResult<HostExplanation> {
    let host = Addr::from(query.address);
    let mut steps = describe_host_route(&node, host);
    steps.extend(super::balance::balance_step(&node, host));
    let block = address_lists::describe_blocked_prefix(&node.core.address_lists.active_lists(), &[host]);
    steps.extend(block.map(|description| ExplainStep { kind: "block".to_owned(), description, fails: true }));
    Ok(HostExplanation {
        node: node.name(),
        node_id: node.id(),
        steps,
        recent_drops: recent_drops(&node, move |engine: &Engine| {
            engine.forwarder.recent_drops_for_host(host)
        })
        .await,
        unanswered_flows: unanswered_flows(&node, move |engine: &Engine| {
            engine.shard_state.inspector().unanswered_flows_for_host(host)
        })
        .await,
    })
}

/// Describes the route, zone and neighbour entry for `host`. Returns only the route step if the address is
/// virtual, local or multicast, or has no usable route.
fn describe_host_route(node: &Node, host: Addr) -> Vec<ExplainStep> {
    let step =
        |kind: &str, description: String, fails| ExplainStep { kind: kind.to_owned(), description, fails };
    let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    let active_policy = node.core.policy.active_policy();
    let mut groups = active_policy.iter().flat_map(|it| it.policy.groups());
    if let Some(group) =
        groups.find(|group| group.virtual_addresses.iter().any(|(_, address)| Addr::from(*address) == host))
    {
        return vec![step("route", format!("a virtual address of redundancy group {}", group.id.0), false)];
    }
    if routes.is_local_address(host) {
        return vec![step("route", "a local address of this node".to_owned(), false)];
    }
    if host.is_multicast() {
        return vec![step(
            "route",
            "this address is a multicast group; `tidegate session list` shows where its packets \
             go"
            .to_owned(),
            false,
        )];
    }
    let (port, next_hop, egress) = match routes.resolve_route(&RouteKey::between(host, host, None), 0) {
        RouteResolution::Routed { port, next_hop, egress, .. } => {
            (port, next_hop, egress.and_then(|id| routes.resolve_egress(id)))
        }
        RouteResolution::Drop(reason) => {
            return vec![step("route", reason.describe().trim().to_owned(), true)];
        }
    };
    let Some(info) = routes.port(port).filter(|info| info.up) else {
        return vec![step(
            "route",
            "the route to this address uses an interface that is down".to_owned(),
            true,
        )];
    };
    let via_text = if next_hop == host { String::new() } else { format!(", next hop {next_hop}") };
    let zone = match egress.map_or(routes.host_zone(info, host), |egress| egress.zone) {
        Some(zone) => step("zone", node.core.policy.name_registry().zone_name(zone).to_owned(), false),
        None => {
            let description = format!(
                "this address is behind interface {}, which is not in any zone of the policy, so its \
                 traffic is not forwarded",
                info.name
            );
            step("zone", description, true)
        }
    };
    let neighbour = match egress {
        Some(egress) => format!("{next_hop} is at {}", egress.dst_mac),
        None => {
            format!(
                "the MAC address of {next_hop} is unknown: either no traffic was sent to that neighbour \
                 recently, or the neighbour does not answer ARP or NDP"
            )
        }
    };
    vec![
        step("route", format!("interface {}{via_text}", info.name), false),
        zone,
        step("neighbour", neighbour, false),
    ]
}
