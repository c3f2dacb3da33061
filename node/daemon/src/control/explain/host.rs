//! Explains a single host address: its route on each node, its sessions, and its recent dropped or unanswered
//! traffic.

use super::super::error::{Answer, ApiError};
use super::super::everywhere;
use super::listed;
use super::past::{dropped, unanswered};
use crate::node::Node;
use crate::parts::members::{SOON, ask_each};
use std::sync::Arc;
use tidegate_api::question::ExplainHostHere;
use tidegate_api::{ExplainStep, HostAtNode, HostExplained, HostQuery, SessionQuery, SessionShow};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::route::{Resolution, RouteKey};

/// Maximum number of sessions shown. The newest are chosen.
const SESSIONS_MAX: usize = 5;

/// Explains one host address: collects each node's route and recent failed flows for the host, and the host's
/// sessions.
pub(in crate::control) async fn explain(node: Arc<Node>, query: HostQuery) -> Answer<HostExplained> {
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
    let others = node.others();
    let asked = ask_each(&node.core, &others, ExplainHostHere, &query, SOON);
    let (here, answers, from, to) =
        tokio::join!(own(node.clone(), query), asked, sessions(&node, from), sessions(&node, to));
    let ((sessions_from, mut sessions), (sessions_to, more)) = (from?, to?);
    sessions.extend(more);
    sessions.sort_by(|a, b| a.age_s.total_cmp(&b.age_s));
    sessions.truncate(SESSIONS_MAX);
    Ok(HostExplained {
        address: query.address,
        nodes: std::iter::once(here?).chain(answers.given.into_iter().map(|(_, there)| there)).collect(),
        sessions_from,
        sessions_to,
        sessions,
        unanswered_nodes: answers.silent,
    })
}

/// Returns the number of matching sessions, and the newest ones from each node.
async fn sessions(node: &Arc<Node>, filter: SessionQuery) -> Answer<(u64, Vec<SessionShow>)> {
    let count = everywhere::summary(node, &filter).await?.matching.unwrap_or(0);
    let youngest =
        SessionQuery { sort: Some("duration".to_owned()), limit: Some(SESSIONS_MAX as u64), ..filter };
    Ok((count, everywhere::some(node, &youngest, usize::MAX, |session| session).await?))
}

/// Returns this node's information about the host: its route, any `tidegate block` entry that covers it, and
/// its recent dropped or unanswered flows.
pub(in crate::control) async fn own(node: Arc<Node>, query: HostQuery) -> Answer<HostAtNode> {
    let host = Addr::from(query.address);
    let mut steps = whereabouts(&node, host);
    let block = listed::block(&node.core.lists.in_force(), &[host]);
    steps.extend(block.map(|says| ExplainStep { about: "block".to_owned(), says, fails: true }));
    Ok(HostAtNode {
        node: node.name(),
        node_id: node.id(),
        steps,
        recent_drops: dropped(&node, move |engine: &Engine| engine.forwarder.recent_drops_of(host)).await,
        unanswered: unanswered(&node, move |engine: &Engine| engine.book.unanswered_of(host)).await,
    })
}

/// Describes the route, zone and neighbour entry for `host`. Returns only the route step if the address is
/// virtual, local or multicast, or has no usable route.
fn whereabouts(node: &Node, host: Addr) -> Vec<ExplainStep> {
    let step = |about: &str, says: String, fails| ExplainStep { about: about.to_owned(), says, fails };
    let routes = node.core.mirror.updates().borrow().snapshot.clone();
    let in_force = node.core.policy.current();
    let mut groups = in_force.iter().flat_map(|it| it.policy.groups());
    if let Some(group) = groups.find(|group| group.addresses.iter().any(|(_, its)| Addr::from(*its) == host))
    {
        return vec![step("route", format!("a virtual address of redundancy group {}", group.id.0), false)];
    }
    if routes.is_local(host) {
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
    let (port, next_hop, egress) = match routes.resolve(&RouteKey { src: host, dst: host, input: None }, 0) {
        Resolution::Way { port, next_hop, egress } => {
            (port, next_hop, egress.and_then(|id| routes.egress(id)))
        }
        Resolution::No(reason) => return vec![step("route", reason.describe().trim().to_owned(), true)],
    };
    let Some(info) = routes.port(port).filter(|info| info.up) else {
        return vec![step(
            "route",
            "the route to this address uses an interface that is down".to_owned(),
            true,
        )];
    };
    let by = if next_hop == host { String::new() } else { format!(", next hop {next_hop}") };
    let zone = match egress.map_or(routes.zone_of(info, host), |egress| egress.zone) {
        Some(zone) => step("zone", node.core.policy.names().zone_name(zone).to_owned(), false),
        None => {
            let says = format!(
                "this address is behind interface {}, which is not in any zone of the policy, so its \
                 traffic is not forwarded",
                info.name
            );
            step("zone", says, true)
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
        step("route", format!("interface {}{by}", info.name), false),
        zone,
        step("neighbour", neighbour, false),
    ]
}
