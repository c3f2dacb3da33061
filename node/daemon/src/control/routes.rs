//! Maps API paths to their handlers.

use super::dispatch::RouterBuilder;
use super::drills;
use super::faults;
use crate::commands::blocks;
use crate::commands::cluster;
use crate::commands::cluster::{impact, occupancy, sync};
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::events;
use crate::commands::gateway;
use crate::commands::lists;
use crate::commands::policy;
use crate::commands::policy::{apply, candidate};
use crate::commands::redundancy;
use crate::commands::redundancy::readiness;
use crate::commands::remove_stolen;
use crate::commands::sessions::slice::LineFormat;
use crate::commands::sessions::{capture, drop_watch, hosts};
use crate::commands::sessions::{commands, verify, watch};
use crate::explain;

use crate::core::source_route::describe_source_route;
use crate::node::Node;
use crate::report::metrics::MetricsRenderer;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use std::sync::Arc;
use tidegate_api::request::{self, OperatorCaller};
use tidegate_api::{DropReasonCount, DropsResponse, HealthProbe, Version};
use tidegate_dataplane::drops::DropCounters;
use tidegate_dataplane::engine::ReversePathDrop;

/// Builds the router for the control socket, which serves the entire API.
pub(crate) fn control_router(node: Arc<Node>, metrics: Arc<MetricsRenderer>) -> Router {
    let dataplane_routes = RouterBuilder::<OperatorCaller>::new()
        .route_json(request::Ports, apply::local_ports)
        .route_json(request::Drops, drop_counters)
        .route_stream(request::WatchDrops, drop_watch::watch)
        .route_stream_with_operator(request::Capture, capture::capture)
        .route_json(request::TopHosts, hosts::top_talkers)
        .route_json(request::ExplainHost, explain::host::explain)
        .route_json(request::Explain, explain::explain)
        .route_json(request::ExplainCandidate, explain::candidate::explain)
        .route_stream(request::Sessions, |node, query| commands::list(node, query, LineFormat::Details))
        .route_stream(request::SessionRows, |node, query| commands::list(node, query, LineFormat::Rows))
        .route_json(request::Session, commands::show)
        .route_json(request::SummarizeSessions, commands::summary)
        .route_stream(request::WatchSessions, watch::watch)
        .route_json(request::ClearSessions, commands::clear)
        .route_json(request::VerifySessions, verify::verify)
        .route_json(request::Groups, redundancy::list_groups)
        .route_json(request::MoveGroups, redundancy::move_groups)
        .route_json(request::ResetGroup, redundancy::clear_manual_override)
        .route_json(request::ReportService, crate::commands::followers::report_service)
        .route_json(request::Drain, redundancy::drain)
        .route_json(request::AcceptDifferences, readiness::accept_node_differences)
        .route_json(request::Lists, lists::show_address_lists)
        .route_json(request::EditList, lists::edit_address_list)
        .route_json(request::Blocks, blocks::list_blocks)
        .route_json(request::Block, blocks::add_block)
        .route_json(request::RestoreBlocks, blocks::restore_blocks)
        .route_json(request::Unblock, blocks::remove_block)
        .route_json(request::Gateway, gateway::show_status)
        .route_json(request::GatewaySessions, gateway::list_gateway_sessions)
        .route_json(request::ClearGateway, gateway::clear)
        .route_json(request::Impact, impact::predict_failure_impact)
        .route_json(request::Occupancy, occupancy::occupancy)
        .route_stream(request::WatchCandidatePolicy, candidate::watch)
        .route_json(request::BackUpPolicy, policy::backup::create_backup)
        .route_json(request::SyncStatus, sync::status)
        .route_json(request::Resync, sync::resync)
        .route_json(request::Drills, drills::list)
        .route_json(request::PlanDrill, drills::handle_plan_request)
        .route_json(request::RunDrill, drills::run)
        .route_json(request::DrillReports, drills::list_reports)
        .route_json(request::EndDrill, drills::stop)
        .into_router()
        .route_layer(from_fn_with_state(node.clone(), reject_on_witness));
    let general_routes = RouterBuilder::<OperatorCaller>::new()
        .route_json(request::Version, async |_: Arc<Node>| Ok(Version::current()))
        .route_json(request::OpenApi, async |_: Arc<Node>| Ok(tidegate_api::openapi::document()))
        .route_json(request::Status, async |node: Arc<Node>| Ok(node.status().await))
        .route_json(request::Faults, faults::show)
        .route_json(request::BeginFault, faults::inject)
        .route_json(request::EndFaults, faults::remove_all)
        .route_json(request::Events, events::list_events)
        .route_stream(request::WatchEvents, events::watch_events)
        .route_json(request::Policy, policy::show_policy)
        .route_json(request::PolicyText, policy::export_policy_text)
        .route_json(request::PolicyHistory, policy::policy_history)
        .route_json(request::ReloadPolicy, policy::reload_policy)
        .route_json(request::ApplyPolicy, apply::apply)
        .route_json(request::ConfirmPolicy, apply::confirm)
        .route_json(request::RollBackPolicy, apply::rollback)
        .route_json(request::Cluster, cluster::cluster_status)
        .route_json(request::ClusterMembers, cluster::list_members)
        .route_json(request::ClusterHistory, cluster::cluster_history)
        .route_json(request::InitCluster, cluster::init)
        .route_json(request::JoinCluster, cluster::join)
        .route_json(request::RemoveMember, cluster::remove_member)
        .route_json(request::RemoveStolen, remove_stolen::remove)
        .route_json(request::RotateCertificates, cluster::rotate_certificates)
        .route_json(request::RecoverCluster, cluster::recover_cluster)
        .route_json(request::Tokens, cluster::list_tokens)
        .route_json(request::CreateToken, cluster::create_token)
        .route_json(request::RevokeToken, cluster::revoke_token)
        .into_router();
    general_routes
        .merge(dataplane_routes)
        .with_state(node.clone())
        .merge(metrics_router(node, metrics))
        .fallback(async || ApiError::not_found("no such path"))
        .method_not_allowed_fallback(async || {
            ApiError::usage("this path does not support the method; see `GET /v1/openapi.json`")
                .with_status(StatusCode::METHOD_NOT_ALLOWED)
        })
}

/// Rejects dataplane requests on a witness. An empty response would look like an idle firewall.
async fn reject_on_witness(State(node): State<Arc<Node>>, request: Request, next: Next) -> Response {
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
        .route("/livez", get(async |State(node): State<Arc<Node>>| health_response(node.liveness_probe())))
        .route("/readyz", get(async |State(node): State<Arc<Node>>| health_response(node.readiness_probe())))
        .route("/", crate::control::status_page::page_handler())
        .with_state(node.clone())
        .route(
            "/metrics",
            get(async move || {
                let text = metrics.render(&node).await;
                ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text)
            }),
        )
}

fn health_response(probe: HealthProbe) -> Response {
    let status = if probe.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(probe)).into_response()
}

async fn drop_counters(node: Arc<Node>) -> ApiResult<DropsResponse> {
    let metrics = node.core.workers.fresh_metrics().await;
    let mut sum = DropCounters::default();
    metrics.engine_metrics_by_worker().for_each(|(_, n)| sum.add(&n.counters.drops));
    let kernel_drops = node.core.port_control.metrics(&metrics.metrics_by_worker).kernel_drops();
    let engine_drops = sum.iter().map(|(reason, packets)| (reason.name(), packets, reason.describe().trim()));
    let reasons: Vec<DropReasonCount> = engine_drops
        .chain(kernel_drops)
        .chain([node.zone_services_status.drop_reason_count_and_description()])
        .map(|(reason, packets, description)| DropReasonCount {
            reason: reason.to_owned(),
            packets,
            description: description.to_owned(),
        })
        .collect();
    let total = reasons.iter().map(|drop| drop.packets).sum();
    let latest = metrics.engine_metrics_by_worker().filter_map(|(_, it)| it.counters.last_reverse_path_drop);
    let last_reverse_path_drop =
        latest.max_by_key(|it| it.at).map(|it| describe_reverse_path_drop(&node, &it));
    Ok(DropsResponse { total, reasons, last_reverse_path_drop, unanswered_workers: metrics.stalled_workers })
}

fn describe_reverse_path_drop(node: &Node, dropped: &ReversePathDrop) -> String {
    let ReversePathDrop { at, received, real, ingress_port } = dropped;
    let (routes, names) =
        (node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone(), node.name_resolver());
    format!(
        "{} s ago on interface {}: {}",
        node.core.clock.now().0.saturating_sub(at.0) / 1_000,
        routes.port(*ingress_port).map_or("unknown", |port| &port.name),
        describe_source_route(
            &routes,
            &names.name_registry,
            names.policy.as_deref(),
            [received, real],
            *ingress_port
        )
    )
}
