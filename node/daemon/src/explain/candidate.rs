//! Explains a flow under a policy that is not applied. A temporary engine decides, with the routes that this node would
//! have under that policy, so no session is consulted and nothing changes.

use super::caveats::Caveats;
use super::local_delivery::LocalDeliveryState;
use super::other_time::parse_at_ms;
use super::prediction::{ask_for_surroundings, predict_under_policy};
use super::trace::{FlowTrace, FlowTracer};
use super::{FlowToExplain, sign};
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::policy::dry_run::compile_candidate;
use crate::core::NodeCore;
use crate::core::display::timeout_source_name;
use crate::gateway::tunnel_routes;
use crate::node::Node;
use crate::policy::{PolicyOrigin, sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_api::{ExplainCandidateRequest, ExplainResponse, ExplainStep, Explanation};
use tidegate_config::policy::check_at_current_time;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{FlowOutcome, FlowPrediction, FlowQuery, FlowStep, Surroundings};
use tidegate_dataplane::route::RouteSnapshot;
use tidegate_netlink::{ForwardingState, build_snapshot};
use tidegate_rules::{Policy, PolicyFile, ScheduleTime};
use tidegate_sync_net::blocking::run_blocking;

/// Stands in for the address of a next hop that the kernel has not resolved.
const ASSUMED_MAC: Mac = Mac([2, 0, 0, 0, 0, 0]);

pub(crate) async fn explain(node: Arc<Node>, request: ExplainCandidateRequest) -> ApiResult<ExplainResponse> {
    let surroundings: Surroundings = ask_for_surroundings(&node.core.workers).await?;
    let explanation: Explanation = run_blocking(|| trace_candidate(&node, &request, &surroundings))?;
    Ok(ExplainResponse { nodes: vec![sign(&node, explanation)], ..ExplainResponse::default() })
}

fn trace_candidate(
    node: &Node,
    request: &ExplainCandidateRequest,
    surroundings: &Surroundings,
) -> ApiResult<Explanation> {
    let (file, zones_with_unknown_services) = parse_candidate(node, request)?;
    let flow = FlowToExplain::from_query(node, &request.flow, Some(&file))?;
    let time: ScheduleTime = match &request.flow.policy_active_at {
        Some(at) => Some((parse_at_ms(at, SystemTime::now())? / 1_000) as i64),
        None => node.core.time_for_queries(),
    };
    let (policy, names) = compile_candidate(node, file.clone())?;
    let policy: Arc<Policy> = Arc::new(policy.at_time(time));
    let forwarding: ForwardingState = forwarding_state_under(&node.core, &policy);
    let routes: Arc<RouteSnapshot> = Arc::new(build_snapshot(&forwarding, 1));
    let has_services = |zone: &str| {
        file.zones.iter().any(|it| *it.name == *zone) && !zones_with_unknown_services.contains(zone)
    };
    let tracer = FlowTracer {
        routes: &routes,
        names: &names,
        policy: &policy,
        time,
        address_lists: &node.core.address_lists.active_lists(),
        policy_file: &file,
        local_delivery_state: &LocalDeliveryState {
            kept_services: node
                .zone_services_status
                .kept_services_unless(&node.core, |port| has_services(&port.zone)),
            ..LocalDeliveryState::new(node, &file, &flow.tuple)
        },
    };
    let (mut trace, query) = tracer.trace_to_engine(&flow);
    if let Some(query) = query {
        let lists = node.core.address_lists.subscribe_addresses().borrow().clone();
        let predict = |routes: &Arc<RouteSnapshot>, query: &FlowQuery| {
            predict_under_policy(&policy, lists.clone(), routes, surroundings.clone(), query)
        };
        let mut prediction: FlowPrediction = predict(&routes, &query)?;
        let resolved: Option<RouteSnapshot> = with_next_hop_resolved(&forwarding, &prediction);
        let is_neighbour_assumed: bool = resolved.is_some();
        if let Some(resolved) = resolved {
            prediction = predict(&Arc::new(resolved), &query)?;
            prediction.steps.retain(|step| !matches!(step, FlowStep::Neighbour(_)));
        }
        tracer.describe_prediction(&flow, &query, &prediction, &mut trace);
        add_timeout(&policy, &mut trace);
        if let Some((_, next_hop)) = trace.next_hop.filter(|_| is_neighbour_assumed) {
            trace.add_assumption(format!("{next_hop} answers ARP or NDP; its MAC address is not known now"));
        }
    }
    let active = node.core.policy.active_policy();
    let caveats = Caveats {
        candidate: &file,
        active: active.as_ref().map(|it| &it.policy_file),
        lists: tracer.address_lists,
        connected_networks: &forwarding.connected_networks,
    };
    caveats.add_to(&flow.tuple, &names, &mut trace);
    let mut explanation: Explanation = trace.explanation;
    explanation.steps.insert(0, describe_candidate(&request.file, time));
    Ok(explanation)
}

/// Also returns the zones whose ports would keep their current `services`.
fn parse_candidate(
    node: &Node,
    ExplainCandidateRequest { file: name, text, .. }: &ExplainCandidateRequest,
) -> ApiResult<(PolicyFile, BTreeSet<String>)> {
    let (diagnostics, file) = check_at_current_time(name, text);
    let mut file: PolicyFile = file.ok_or_else(|| {
        ApiError::usage(format!("{name}: the policy has errors")).with_diagnostics(diagnostics)
    })?;
    let origin: PolicyOrigin =
        if node.core.membership.cluster().is_some() { PolicyOrigin::Cluster } else { PolicyOrigin::File };
    let zones: BTreeSet<String> = node.core.policy.resolve_omitted_services(&mut file, &sha256(text), origin);
    Ok((file, zones))
}

/// Returns the kernel's state with the zones and tunnels of `policy`, as if this node were the active VPN gateway.
fn forwarding_state_under(core: &NodeCore, policy: &Policy) -> ForwardingState {
    let current: Arc<ForwardingState> =
        core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    let mut state: ForwardingState = ForwardingState::clone(&current);
    let bindings = NodeCore::port_bindings(&core.config, Some(policy));
    for port in &mut state.port_infos {
        port.zone = bindings.iter().find(|it| it.id == port.id).and_then(|it| it.zone);
    }
    state.tunnel_routes = tunnel_routes(core, policy, true);
    state
}

/// Returns routes with which the trace can continue, if it has stopped at an unresolved next hop. Whether a host is
/// running says nothing about a policy.
fn with_next_hop_resolved(
    forwarding: &ForwardingState,
    prediction: &FlowPrediction,
) -> Option<RouteSnapshot> {
    if prediction.outcome != FlowOutcome::Dropped(DropReason::NeighbourUnresolved) {
        return None;
    }
    let neighbour = prediction.steps.iter().find_map(|step| match *step {
        FlowStep::Route { port, next_hop } => Some((port, next_hop)),
        _ => None,
    })?;
    let mut forwarding: ForwardingState = forwarding.clone();
    forwarding.neighbour_macs.set(neighbour, Some(ASSUMED_MAC));
    Some(build_snapshot(&forwarding, 1))
}

/// Adds the idle timeout of a forwarded flow, for which no `session show` can be asked.
fn add_timeout(policy: &Policy, trace: &mut FlowTrace) {
    let decision = trace.decision.filter(|_| trace.explanation.drop_reason.is_none());
    let Some(class) = decision.and_then(|it| policy.timeout_classes().get(usize::from(it.timeout_class.0)))
    else {
        return;
    };
    let timeout: String = class.timeout_ms.map_or("never".to_owned(), |ms| format!("after {}s", ms / 1_000));
    trace.add_step(
        "timeout",
        format!("an idle session ends {timeout} ({})", timeout_source_name(class.source)),
    );
}

fn describe_candidate(name: &str, time: ScheduleTime) -> ExplainStep {
    let at: String = time
        .map(|unix_s| format!(", at {}", rfc3339_from_unix_ms(unix_s as u64 * 1_000)))
        .unwrap_or_default();
    let description: String = format!(
        "the candidate {name}{at}, with this node's current routes, lists and blocks. Existing sessions are \
         ignored, also in limits and NAT"
    );
    ExplainStep { kind: "policy".to_owned(), description, fails: false }
}
