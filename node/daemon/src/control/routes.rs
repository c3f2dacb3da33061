//! Maps API paths to their handlers.

use super::dispatch::Dispatch;
use super::error::{Answer, ApiError};
use super::lists;
use super::{
    apply, candidate, cluster, drills, events, explain, faults, gateway, groups, impact, occupancy, policy,
    readiness, session_verbs, stolen, sync, verify, watch,
};
use super::{capture, dropped, hosts};
use crate::node::Node;
use crate::report::metrics::MetricsRenderer;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use std::sync::Arc;
use tidegate_api::question::{self, Operators};
use tidegate_api::{Drop, Drops, HealthProbe, Version};
use tidegate_dataplane::drops::DropCounters;

/// Builds the router for the control socket, which serves the entire API.
pub(crate) fn control_router(node: Arc<Node>, metrics: Arc<MetricsRenderer>) -> Router {
    let dataplane = Dispatch::<Operators>::new()
        .answer(question::Ports, apply::own_ports)
        .answer(question::Drops, drops)
        .stream(question::WatchDrops, dropped::follow)
        .stream_for(question::Capture, capture::capture)
        .answer(question::Hosts, hosts::top)
        .answer(question::ExplainHost, explain::host::explain)
        .answer(question::Explain, explain::explain)
        .stream(question::Sessions, session_verbs::list)
        .answer(question::Session, session_verbs::show)
        .answer(question::SummarizeSessions, session_verbs::summary)
        .stream(question::WatchSessions, watch::watch)
        .answer(question::ClearSessions, session_verbs::clear)
        .answer(question::VerifySessions, verify::verify)
        .answer(question::Groups, groups::list)
        .answer(question::MoveGroups, groups::shift)
        .answer(question::ResetGroup, groups::reset)
        .answer(question::Drain, groups::drain)
        .answer(question::Accept, readiness::accept)
        .answer(question::Lists, lists::show)
        .answer(question::EditList, lists::edit)
        .answer(question::Blocks, lists::blocks)
        .answer(question::Block, lists::block)
        .answer(question::Unblock, lists::unblock)
        .answer(question::Gateway, gateway::show)
        .answer(question::GatewaySessions, gateway::sessions)
        .answer(question::ClearGateway, gateway::clear)
        .answer(question::Impact, impact::show)
        .answer(question::Occupancy, occupancy::occupancy)
        .stream(question::TryPolicy, candidate::watch)
        .answer(question::SyncStatus, sync::status)
        .answer(question::Resync, sync::resync)
        .answer(question::Drills, drills::list)
        .answer(question::PlanDrill, drills::plan)
        .answer(question::RunDrill, drills::run)
        .answer(question::DrillReports, drills::report)
        .answer(question::EndDrill, drills::end)
        .into_router()
        .route_layer(from_fn_with_state(node.clone(), needs_a_dataplane));
    #[cfg(feature = "corrupt")]
    let dataplane = dataplane.route("/v1/test/corrupt", axum::routing::post(verify::corrupt));
    let verbs = Dispatch::<Operators>::new()
        .answer(question::Version, async |_: Arc<Node>| Ok(Version::current()))
        .answer(question::Status, async |node: Arc<Node>| Ok(node.status().await))
        .answer(question::Faults, faults::show)
        .answer(question::BeginFault, faults::begin)
        .answer(question::EndFaults, faults::end)
        .answer(question::Events, events::list)
        .stream(question::WatchEvents, events::watch)
        .answer(question::Policy, policy::show)
        .answer(question::PolicyText, policy::text)
        .answer(question::PolicyHistory, policy::history)
        .answer(question::ReloadPolicy, policy::reload)
        .answer(question::ApplyPolicy, apply::apply)
        .answer(question::ConfirmPolicy, apply::confirm)
        .answer(question::RollBackPolicy, apply::rollback)
        .answer(question::Cluster, cluster::status)
        .answer(question::ClusterMembers, cluster::members)
        .answer(question::ClusterHistory, cluster::history)
        .answer(question::InitCluster, cluster::init)
        .answer(question::JoinCluster, cluster::join)
        .answer(question::RemoveMember, cluster::remove)
        .answer(question::RemoveStolen, stolen::remove)
        .answer(question::RotateCertificates, cluster::rotate)
        .answer(question::RecoverCluster, cluster::recover)
        .answer(question::Tokens, cluster::tokens)
        .answer(question::CreateToken, cluster::create_token)
        .answer(question::RevokeToken, cluster::revoke_token)
        .into_router();
    verbs
        .merge(dataplane)
        .with_state(node.clone())
        .merge(metrics_router(node, metrics))
        .fallback(async || ApiError::not_found("no such path"))
}

/// Rejects dataplane requests on a witness. An empty response would look like an idle firewall.
async fn needs_a_dataplane(State(node): State<Arc<Node>>, request: Request, next: Next) -> Response {
    if node.is_witness() {
        return ApiError::conflict(
            "this member is a witness: it only votes, and has no forwarding interfaces or sessions\n  \
             help: run the command on a forwarding node (see `tidegate cluster members`)",
        )
        .into_response();
    }
    next.run(request).await
}

/// Builds the router for the metrics listener. It is read-only and exposes no individual flows.
pub(crate) fn metrics_router(node: Arc<Node>, metrics: Arc<MetricsRenderer>) -> Router {
    Router::new()
        .route("/livez", get(async |State(node): State<Arc<Node>>| probe(node.livez())))
        .route("/readyz", get(async |State(node): State<Arc<Node>>| probe(node.readyz())))
        .route("/", super::page::route())
        .with_state(node.clone())
        .route(
            "/metrics",
            get(async move || {
                let text = metrics.render(&node).await;
                ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text)
            }),
        )
}

fn probe(probe: HealthProbe) -> Response {
    let status = if probe.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(probe)).into_response()
}

async fn drops(node: Arc<Node>) -> Answer<Drops> {
    let numbers = node.core.workers.numbers().await;
    let mut sum = DropCounters::default();
    numbers.engines().for_each(|(_, n)| sum.add(&n.counters.drops));
    let below = node.core.ports.numbers(&numbers.workers).lost_below();
    let of_engines = sum.iter().map(|(reason, packets)| (reason.name(), packets, reason.describe().trim()));
    let reasons: Vec<Drop> = of_engines
        .chain(below)
        .chain([node.services.refused()])
        .map(|(reason, packets, description)| Drop {
            reason: reason.to_owned(),
            packets,
            description: description.to_owned(),
        })
        .collect();
    let total = reasons.iter().map(|drop| drop.packets).sum();
    Ok(Drops { total, reasons, unanswered_workers: numbers.silent })
}
