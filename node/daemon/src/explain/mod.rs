//! Implements `explain`, which shows why a flow is forwarded or dropped on each node, now, at
//! another time, or under a policy that is not applied.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `trace` | The steps of a packet, in words |
//! | `prediction` | Asking an engine for its decisions |
//! | `other_time` | Tracing at an earlier or later time |
//! | `candidate` | Tracing under a policy that is not applied |
//! | `caveats` | What such a trace cannot take into account |
//! | `verdict` | Whether a trace amounts to permit or deny |
//! | `local_delivery` | Traffic to the node itself |
//! | `uplink` | The uplink through which a flow most likely arrives |
//! | `balance` | The node that carries a host |
//! | `limits` | The limit that the flow would reach |
//! | `address_lists` | Blocks and address lists |
//! | `nat64` | Refusals of NAT64, and widened rules |
//! | `schedules` | Rules that are active only at some times |
//! | `recent_failures` | The workers' records of recently failed flows |
//! | `host` | Explaining a single address instead of a flow |
//! | `invalid_addresses` | Addresses that are invalid for transit traffic |

mod address_lists;
mod balance;
pub(crate) mod candidate;
mod caveats;
pub(crate) mod host;
mod invalid_addresses;
mod limits;
mod local_delivery;
mod nat64;
mod other_time;
mod prediction;
mod recent_failures;
mod schedules;
mod trace;
mod uplink;
mod verdict;

use crate::commands::error::{ApiError, ApiResult};
use crate::commands::sessions::cluster_wide;
use crate::commands::sessions::query::{SessionFilterNames, parse_protocol};
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use local_delivery::LocalDeliveryState;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::ExplainLocally;
use tidegate_api::{ExplainQuery, ExplainResponse, ExplainStep, Explanation, FlowVerdict, SessionQuery};
use tidegate_dataplane::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use tidegate_dataplane::engine::{Engine, FlowOutcome, Surroundings};
use tidegate_dataplane::route::{PortId, TUNNEL_PORT};

use tidegate_dataplane::drops::DropReason;
use tidegate_rules::{Policy, PolicyFile, ScheduleTime};
use tokio::time::{Instant, sleep};
use trace::{FlowTrace, FlowTracer, format_endpoint};

/// The source port that `explain` assumes if none is given: the first port of the dynamic range (RFC 6335
/// section 6).
const DEFAULT_SOURCE_PORT: u16 = 49_152;
/// Time to wait for an ARP or NDP reply.
const NEIGHBOUR_RESOLUTION_TIMEOUT: Duration = Duration::from_secs(1);
const NEIGHBOUR_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of the flow's sessions to show.
const MAX_SHOWN_SESSIONS: usize = 3;

/// A validated flow to explain, with its ingress interface if the operator specified one.
struct FlowToExplain {
    tuple: Tuple,
    /// True if the operator did not specify the source port or ICMP identifier in `tuple`.
    is_source_port_assumed: bool,
    ingress: Option<PortId>,
}

impl FlowToExplain {
    /// `candidate` replaces the active policy in hints.
    fn from_query(
        node: &Node,
        query: &ExplainQuery,
        candidate: Option<&PolicyFile>,
    ) -> Result<FlowToExplain, ApiError> {
        let protocol_number = parse_protocol(&query.protocol)?;
        let (src, dst) = (query.source.into(), query.destination.into());
        let mut tuple = Tuple { src, dst, src_port: 0, dst_port: 0, protocol: protocol_number };
        if query.source.is_ipv4() != query.destination.is_ipv4() {
            let active = node.core.policy.active_policy();
            let file = candidate.or(active.as_ref().map(|it| &it.policy_file)).filter(|_| tuple.is_nat64());
            let prefix = file.and_then(|it| it.nat64.first().map(|entry| entry.prefix));
            let help =
                prefix.map(|it| format!("\n  help: through NAT64, the destination is {}", it.embed(dst)));
            return Err(ApiError::usage(format!(
                "the source and destination must both be IPv4 or both be IPv6{}",
                help.unwrap_or_default()
            )));
        }
        if tuple.dst.is_multicast() {
            return Err(ApiError::usage(
                "`explain` cannot trace a flow to a multicast group\n  \
                 help: `tidegate session list` shows where multicast packets are forwarded",
            ));
        }
        match (protocol_number, query.destination_port) {
            (proto::TCP | proto::UDP | proto::SCTP, Some(port)) => {
                (tuple.src_port, tuple.dst_port) = (query.source_port.unwrap_or(DEFAULT_SOURCE_PORT), port);
            }
            (proto::TCP | proto::UDP | proto::SCTP, None) => {
                return Err(ApiError::usage(format!(
                    "the destination {0} needs a port number\n  help: for example, {1}",
                    query.destination,
                    format_endpoint(dst, 443)
                )));
            }
            (proto::ICMP | proto::ICMPV6, None) => {
                (tuple.src_port, tuple.dst_port) = (1, ICMP_ECHO_PSEUDO_PORT)
            }
            (_, None) => {}
            (_, Some(_)) => {
                return Err(ApiError::usage(format!(
                    "protocol {} does not use port numbers",
                    query.protocol
                )));
            }
        }
        let ingress = match query.ingress_interface.as_deref() {
            Some("tunnel") => Some(TUNNEL_PORT),
            Some(text) => Some(SessionFilterNames::from_node(node).resolve_interface(text)?),
            None => None,
        };
        let is_source_port_assumed: bool = tuple.src_port != 0 && query.source_port != Some(tuple.src_port);
        Ok(FlowToExplain { tuple, is_source_port_assumed, ingress })
    }
}

/// Explains a flow on all forwarding nodes and lists its newest sessions. With `--at`, traces the flow on
/// this node only, under the policy and the schedules of that time.
pub(crate) async fn explain(node: Arc<Node>, query: ExplainQuery) -> ApiResult<ExplainResponse> {
    let flow = FlowToExplain::from_query(&node, &query, None)?;
    if let Some(at) = &query.policy_active_at {
        let nodes = vec![sign(&node, other_time::explain_at_time(&node, &flow, at).await?)];
        return Ok(ExplainResponse { nodes, ..ExplainResponse::default() });
    }
    let others = node.other_forwarding_nodes();
    let requests =
        request_from_members(&node.core, &others, ExplainLocally, &query, CHEAP_MEMBER_REQUEST_TIMEOUT);
    let (local, responses, sessions) =
        tokio::join!(explain_local(&node, &flow), requests, newest_matching_sessions(&node, &query));
    let remote = responses.responses.into_iter().map(|(_, explanation)| explanation);
    let nodes = std::iter::once(local?).chain(remote).collect();
    let mut response =
        ExplainResponse { nodes, sessions: sessions?, unanswered_nodes: responses.unanswered_nodes };
    if query.ingress_interface.is_none() {
        mark_traces_not_seeing_packet(&mut response.nodes);
    }
    Ok(response)
}

/// If a node is itself the packet's sender, changes the other nodes' traces to say that they never see the
/// packet. A node to which the packet is addressed keeps its trace.
fn mark_traces_not_seeing_packet(nodes: &mut [Explanation]) {
    let is_sender =
        |it: &Explanation| it.steps.iter().any(|step| step.kind == verdict::LOCAL_SENDER_STEP_KIND);
    let Some(sender) = nodes.iter().find(|it| is_sender(it)).map(|it| it.node.clone()) else { return };
    for it in nodes.iter_mut().filter(|it| it.outcome != "local") {
        let description = format!("this node never sees the packet, because node {sender} sends it directly");
        let steps = vec![ExplainStep { kind: "route".to_owned(), description, fails: false }];
        let (outcome, original) = ("direct".to_owned(), std::mem::take(it));
        *it = Explanation {
            outcome,
            steps,
            verdict: Some(FlowVerdict::Unknown),
            drop_reason: None,
            rule: None,
            rule_line_number: None,
            uplink: None,
            ..original
        };
    }
}

/// Explains the flow on this node only, on behalf of another member.
pub(crate) async fn explain_on_behalf_of_member(
    node: Arc<Node>,
    query: ExplainQuery,
) -> ApiResult<Explanation> {
    let flow = FlowToExplain::from_query(&node, &query, None)?;
    explain_local(&node, &flow).await
}

async fn newest_matching_sessions(
    node: &Arc<Node>,
    query: &ExplainQuery,
) -> Result<Vec<tidegate_api::SessionDetails>, ApiError> {
    let query = SessionQuery {
        protocol: Some(query.protocol.clone()),
        source_prefix: Some(query.source.to_string()),
        destination_prefix: Some(query.destination.to_string()),
        source_port: query.source_port.map(|port| port.to_string()),
        destination_port: query.destination_port.map(|port| port.to_string()),
        sort: Some("duration".to_owned()),
        limit: Some(MAX_SHOWN_SESSIONS as u64),
        ..SessionQuery::default()
    };
    // Take the newest sessions of each node and then the newest overall, because the operator has probably
    // just tried to connect.
    let mut found = cluster_wide::collect_sessions(node, &query, usize::MAX, |session| session).await?;
    found.sort_by(|a, b| a.age_s.total_cmp(&b.age_s));
    found.truncate(MAX_SHOWN_SESSIONS);
    Ok(found)
}

/// Explains the flow on this node. If the next hop is unresolved, starts neighbour resolution and waits
/// briefly for the result.
async fn explain_local(node: &Node, flow: &FlowToExplain) -> ApiResult<Explanation> {
    let FlowTrace { mut explanation, next_hop, .. }: FlowTrace = trace_flow(node, flow).await?;
    let is_unresolved =
        |it: &Explanation| it.drop_reason.as_deref() == Some(DropReason::NeighbourUnresolved.name());
    if let Some((port, next_hop)) = next_hop.filter(|_| is_unresolved(&explanation)) {
        node.core.neighbour_resolver.request_resolution(port, next_hop);
        let deadline: Instant = Instant::now() + NEIGHBOUR_RESOLUTION_TIMEOUT;
        while is_unresolved(&explanation) && Instant::now() < deadline {
            sleep(NEIGHBOUR_POLL_INTERVAL).await;
            explanation = trace_flow(node, flow).await?.explanation;
        }
    }
    let tuple = flow.tuple;
    explanation.steps.splice(..0, balance::balance_step(node, tuple.src));
    let drops_between_hosts =
        move |engine: &Engine| engine.forwarder.recent_drops_between([tuple.src, tuple.dst]);
    explanation.recent_drops = recent_failures::recent_drops(node, drops_between_hosts).await;
    let unanswered_flows =
        move |engine: &Engine| Vec::from_iter(engine.shard_state.inspector().find_unanswered(&tuple));
    explanation.last_unanswered_flow =
        recent_failures::unanswered_flows(node, unanswered_flows).await.into_iter().next();
    Ok(sign(node, explanation))
}

/// Completes a trace with its verdict and the node's name.
fn sign(node: &Node, explanation: Explanation) -> Explanation {
    let verdict: Option<FlowVerdict> = Some(verdict::verdict_of(&explanation));
    Explanation { node: node.name(), node_id: node.id(), verdict, ..explanation }
}

/// Traces the flow under the active policy.
async fn trace_flow(node: &Node, flow: &FlowToExplain) -> ApiResult<FlowTrace> {
    let Some(active_policy) = node.core.policy.active_policy() else {
        return Ok(FlowTrace::without_policy());
    };
    let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    let time: ScheduleTime = node.core.schedule_clock.now();
    let policy: Arc<Policy> =
        Arc::new(node.core.policy_with_current_address_lists(&active_policy.policy, time));
    let tracer: FlowTracer<'_> = FlowTracer {
        routes: &routes,
        names: &node.core.policy.name_registry(),
        policy: &policy,
        time,
        address_lists: &node.core.address_lists.active_lists(),
        policy_file: &active_policy.policy_file,
        local_delivery_state: &LocalDeliveryState::new(node, &active_policy.policy_file, &flow.tuple),
    };
    let (mut trace, query) = tracer.trace_to_engine(flow);
    let Some(query) = query else { return Ok(trace) };
    let prediction = match prediction::predict_on_workers(&node.core.workers, query).await {
        Some(prediction) => prediction,
        None => {
            trace.add_uncertainty("the worker did not respond, so this trace ignores sessions and limits");
            let lists = node.core.address_lists.subscribe_addresses().borrow().clone();
            prediction::predict_under_policy(&policy, lists, &routes, Surroundings::default(), &query)?
        }
    };
    tracer.describe_prediction(flow, &query, &prediction, &mut trace);
    if prediction.outcome == FlowOutcome::Forwarded
        && let Some((TUNNEL_PORT, _)) = trace.next_hop
        && let Some(settings) = active_policy.policy.wireguard()
        && let Some(reason) = node.gateway.missing_tunnel_reason(settings, trace.real.dst.to_ip())
    {
        trace.drop_without_tunnel(reason);
    }
    Ok(trace)
}
