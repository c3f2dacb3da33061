//! Implements `explain`, which shows why a flow is forwarded or dropped on each node, under the current or an
//! earlier policy.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `way` | Tracing the engines' decisions for the flow's first packet |
//! | `then` | Tracing under an earlier policy revision |
//! | `itself` | Traffic to the node itself |
//! | `listed` | Blocks and address lists |
//! | `past` | The workers' records of recently failed flows |
//! | `host` | Explaining a single address instead of a flow |
//! | `addresses` | Addresses that are invalid for transit traffic |

mod addresses;
pub(super) mod host;
mod itself;
mod listed;
mod past;
mod then;
mod way;

use super::error::{Answer, ApiError};
use super::everywhere;
use super::query::{Vocabulary, protocol};
use crate::node::Node;
use crate::parts::members::{SOON, ask_each};
use itself::OwnEnd;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::question::ExplainHere;
use tidegate_api::{ExplainQuery, ExplainStep, Explained, Explanation, SessionQuery};
use tidegate_dataplane::addr::{ICMP_ECHO_PORT, Tuple, proto};
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::route::{PortId, TUNNEL_PORT};
use tokio::time::timeout;
use way::{MissingNeighbour, Way, end};

/// The source port that `explain` assumes if none is given: the first port of the dynamic range (RFC 6335
/// section 6).
const ANY_CLIENT_PORT: u16 = 49_152;
/// Time to wait for an ARP or NDP reply.
const NEIGHBOUR_MAX: Duration = Duration::from_secs(1);
/// Maximum number of the flow's sessions to show.
const SESSIONS_MAX: usize = 3;

/// A validated flow to explain, with its ingress interface if the operator specified one.
struct AskedFlow {
    tuple: Tuple,
    input: Option<PortId>,
}

impl AskedFlow {
    fn read(node: &Node, query: &ExplainQuery) -> Result<AskedFlow, ApiError> {
        let number = protocol(&query.protocol)?;
        let (src, dst) = (query.source.into(), query.destination.into());
        let mut tuple = Tuple { src, dst, src_port: 0, dst_port: 0, protocol: number };
        if query.source.is_ipv4() != query.destination.is_ipv4() {
            return Err(ApiError::usage("the source and destination must both be IPv4 or both be IPv6"));
        }
        if tuple.dst.is_multicast() {
            return Err(ApiError::usage(
                "`explain` cannot trace a flow to a multicast group\n  \
                 help: `tidegate session list` shows where multicast packets are forwarded",
            ));
        }
        match (number, query.destination_port) {
            (proto::TCP | proto::UDP | proto::SCTP, Some(port)) => {
                (tuple.src_port, tuple.dst_port) = (query.source_port.unwrap_or(ANY_CLIENT_PORT), port);
            }
            (proto::TCP | proto::UDP | proto::SCTP, None) => {
                return Err(ApiError::usage(format!(
                    "the destination {0} needs a port number\n  help: for example, {1}",
                    query.destination,
                    end(dst, 443)
                )));
            }
            (proto::ICMP | proto::ICMPV6, None) => (tuple.src_port, tuple.dst_port) = (1, ICMP_ECHO_PORT),
            (_, None) => {}
            (_, Some(_)) => {
                return Err(ApiError::usage(format!(
                    "protocol {} does not use port numbers",
                    query.protocol
                )));
            }
        }
        let input = match query.interface.as_deref() {
            Some("tunnel") => Some(TUNNEL_PORT),
            Some(text) => Some(Vocabulary::of(node).interface(text)?),
            None => None,
        };
        Ok(AskedFlow { tuple, input })
    }
}

/// Explains a flow on all forwarding nodes and lists its newest sessions. With `--at`, traces the flow on
/// this node only, under the policy that was active at that time.
pub(super) async fn explain(node: Arc<Node>, query: ExplainQuery) -> Answer<Explained> {
    let flow = AskedFlow::read(&node, &query)?;
    if let Some(at) = &query.at {
        let nodes = vec![then::explain(&node, &flow, at).await?];
        return Ok(Explained { nodes, ..Explained::default() });
    }
    let others = node.others();
    let asked = ask_each(&node.core, &others, ExplainHere, &query, SOON);
    let (here, answers, sessions) = tokio::join!(here(&node, &flow), asked, sessions(&node, &query));
    let there = answers.given.into_iter().map(|(_, explanation)| explanation);
    let nodes = std::iter::once(here).chain(there).collect();
    let mut all = Explained { nodes, sessions: sessions?, unanswered_nodes: answers.silent };
    if query.interface.is_none() {
        pass_by_others(&mut all.nodes);
    }
    Ok(all)
}

/// If a node is itself the packet's sender, changes the other nodes' traces to say that they never see the
/// packet. A node to which the packet is addressed keeps its trace.
fn pass_by_others(nodes: &mut [Explanation]) {
    let is_sender = |it: &Explanation| it.steps.iter().any(|step| step.about == way::SENDER);
    let Some(sender) = nodes.iter().find(|it| is_sender(it)).map(|it| it.node.clone()) else { return };
    for it in nodes.iter_mut().filter(|it| it.outcome != "local") {
        let says = format!("this node never sees the packet, because node {sender} sends it directly");
        let steps = vec![ExplainStep { about: "route".to_owned(), says, fails: false }];
        let (outcome, past) = ("direct".to_owned(), std::mem::take(it));
        *it = Explanation { outcome, steps, drop_reason: None, rule: None, line: None, ..past };
    }
}

/// Explains the flow on this node only, on behalf of another member.
pub(super) async fn own(node: Arc<Node>, query: ExplainQuery) -> Answer<Explanation> {
    let flow = AskedFlow::read(&node, &query)?;
    Ok(here(&node, &flow).await)
}

async fn sessions(
    node: &Arc<Node>,
    query: &ExplainQuery,
) -> Result<Vec<tidegate_api::SessionShow>, ApiError> {
    let query = SessionQuery {
        protocol: Some(query.protocol.clone()),
        source_prefix: Some(query.source.to_string()),
        destination_prefix: Some(query.destination.to_string()),
        source_port: query.source_port.map(|port| port.to_string()),
        destination_port: query.destination_port.map(|port| port.to_string()),
        sort: Some("duration".to_owned()),
        limit: Some(SESSIONS_MAX as u64),
        ..SessionQuery::default()
    };
    // Take the newest sessions of each node and then the newest overall, because the operator has probably
    // just tried to connect.
    let mut found = everywhere::some(node, &query, usize::MAX, |session| session).await?;
    found.sort_by(|a, b| a.age_s.total_cmp(&b.age_s));
    found.truncate(SESSIONS_MAX);
    Ok(found)
}

/// Explains the flow on this node. If the next hop is unresolved, starts neighbour resolution and waits
/// briefly for the result.
async fn here(node: &Node, flow: &AskedFlow) -> Explanation {
    let (mut found, missing) = look(node, flow).await;
    if let Some((port, next_hop)) = missing {
        let mut updates = node.core.mirror.updates().clone();
        node.core.resolver.missing(port, next_hop);
        let answers = updates.wait_for(|update| update.snapshot.has_neighbour(port, next_hop));
        if timeout(NEIGHBOUR_MAX, answers).await.is_ok() {
            found = look(node, flow).await.0;
        }
    }
    (found.node, found.node_id) = (node.name(), node.id());
    let tuple = flow.tuple;
    let between = move |engine: &Engine| engine.forwarder.recent_drops([tuple.src, tuple.dst]);
    found.recent_drops = past::dropped(node, between).await;
    let like_it = move |engine: &Engine| Vec::from_iter(engine.book.unanswered(&tuple));
    found.unanswered = past::unanswered(node, like_it).await.into_iter().next();
    found
}

async fn look(node: &Node, flow: &AskedFlow) -> (Explanation, MissingNeighbour) {
    let numbers = node.core.workers.numbers().await;
    let Some(in_force) = node.core.policy.current() else {
        let reason = tidegate_dataplane::drops::DropReason::NoPolicy;
        let nothing = Explanation {
            outcome: "dropped".to_owned(),
            drop_reason: Some(reason.name().to_owned()),
            ..Explanation::default()
        };
        return (nothing, None);
    };
    let routes = node.core.mirror.updates().borrow().snapshot.clone();
    let source = flow.tuple.src;
    let ask = move |engine: &mut Engine, _| (engine.forwarder.is_behind(), engine.book.sessions_of(source));
    let (answers, _) = node.core.workers.all(ask).await;
    let way = Way {
        routes: &routes,
        names: &node.core.policy.names(),
        policy: &node.core.with_lists(&in_force.policy),
        lists: &node.core.lists.in_force(),
        file: &in_force.file,
        own_end: &OwnEnd::of(node, &flow.tuple),
        is_full: numbers.engines().any(|(_, engine)| engine.summary.is_full || engine.summary.is_crowded),
        is_behind: answers.iter().any(|(_, (is_behind, _))| *is_behind),
        // The workers share one session counter per source address, so do not add up their values.
        of_source: answers.iter().map(|(_, (_, count))| *count).max().unwrap_or_default(),
        is_past: false,
    };
    way.of(&flow.tuple, flow.input)
}
