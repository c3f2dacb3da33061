//! Handles API requests from other cluster members. Responses cover only this node's own state, and requests
//! are never forwarded to further members.

use super::dispatch::RouterBuilder;
use super::faults;
use crate::commands::blocks;
use crate::commands::error::ApiError;
use crate::commands::list_confirmation;
use crate::commands::lists;
use crate::commands::policy::{apply, rule_usage};
use crate::commands::redundancy::readiness;
use crate::commands::sessions::slice::LineFormat;
use crate::commands::sessions::{activity, capture, drop_watch, hosts};
use crate::commands::sessions::{clear, local, verify, watch};

use super::drills;
use crate::commands::events;
use crate::commands::gateway;
use crate::commands::redundancy;
use crate::explain;

use crate::health::min_age;
use crate::neighbours;
use crate::node::Node;
use crate::schedules;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, header};
use futures::{FutureExt, StreamExt};
use std::sync::{Arc, Weak};
use tidegate_api::request::{self, MemberCaller};
use tidegate_api::{AgreedTimeRequest, WallClockQuery};
use tidegate_sync_net::cluster::{NodeRequest, NodeRequestHandler, NodeResponse};
use tower::util::ServiceExt;

/// Returns the handler for requests from other members. The handler keeps a strong reference to the node only
/// while it serves a request.
pub(crate) fn member_request_handler(node: &Arc<Node>) -> NodeRequestHandler {
    let node = Arc::downgrade(node);
    Arc::new(move |_, request| handle_request(node.clone(), request).boxed())
}

async fn handle_request(node: Weak<Node>, request: NodeRequest) -> NodeResponse {
    let plain_response = |status: u16, text: &'static str| NodeResponse {
        status,
        body: futures::stream::once(async move { Ok(text.into()) }).boxed(),
    };
    let Some(node) = node.upgrade() else { return plain_response(503, "the daemon is shutting down") };
    let method = if request.body.is_some() { Method::POST } else { Method::GET };
    let http_request = Request::builder()
        .method(method)
        .uri(request.path)
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(request.body.unwrap_or_default()));
    let Ok(http_request) = http_request else { return plain_response(400, "invalid request") };
    let Ok(response) = member_router(node).oneshot(http_request).await;
    let status = response.status().as_u16();
    let body = response.into_body().into_data_stream();
    NodeResponse { status, body: body.map(|chunk| chunk.map_err(|e| e.to_string())).boxed() }
}

/// Builds the router for the endpoints that members may call.
fn member_router(node: Arc<Node>) -> Router {
    RouterBuilder::<MemberCaller>::new()
        .route_stream(request::Sessions, |node, query| {
            local::list_on_member_request(node, query, LineFormat::Details)
        })
        .route_stream(request::SessionRows, |node, query| {
            local::list_on_member_request(node, query, LineFormat::Rows)
        })
        .route_json(request::Session, local::show_local)
        .route_json(request::SummarizeSessions, local::summary_on_member_request)
        .route_json(request::ClearSessions, clear::clear_on_member_request)
        .route_stream(request::WatchSessions, watch::watch_on_member_request)
        .route_stream(request::WatchDrops, drop_watch::watch_on_member_request)
        .route_stream_with_operator(request::Capture, capture::capture_for_member)
        .route_json(request::Clock, capture::uptime_us_for_member)
        .route_json(request::WallClock, async |node: Arc<Node>, query: WallClockQuery| {
            Ok(schedules::report_wall_clock(&node.core, &query))
        })
        .route_json(request::SetAgreedTime, async |node: Arc<Node>, time: AgreedTimeRequest| {
            schedules::keep_agreed_time(&node.core, &time);
            Ok(())
        })
        .route_stream(request::LocalTopHosts, hosts::top_talkers_on_member_request)
        .route_json(request::ExplainHostLocally, explain::host::explain_local)
        .route_json(request::RecentDrops, async |node: Arc<Node>| Ok(min_age::recent_drops(&node).await))
        .route_json(request::ReportActivity, activity::report_to_owners)
        .route_json(request::SessionDigests, verify::digests_on_member_request)
        .route_json(request::DigestBucket, verify::bucket_sessions_on_member_request)
        .route_json(request::LocalEvents, events::serve_local_events_to_member)
        .route_json(request::ExplainLocally, explain::explain_on_behalf_of_member)
        .route_json(request::PollDrillState, crate::drills::run::member_poll::state_for_member)
        .route_json(request::RunDrill, drills::run_for_member)
        .route_json(request::DrillReports, drills::handle_member_reports_request)
        .route_json(request::EndDrill, drills::stop_locally_coordinated_drill)
        .route_json(request::BeginFault, faults::inject_for_member)
        .route_json(request::EndFaults, faults::remove_all)
        .route_json(request::Gateway, gateway::local_gateway_status)
        .route_json(request::GatewaySessions, gateway::local_sessions)
        .route_json(request::ClearGateway, gateway::clear_local_gateway_sessions)
        .route_stream(request::GatewayRecords, gateway::stream_login_records)
        .route_stream(request::PeerRecords, gateway::stream_wireguard_peer_records)
        .route_json(request::StoreBlocks, blocks::store_blocks_from_member)
        .route_json(request::AwaitLists, list_confirmation::await_lists_for_member)
        .route_json(request::ListVersion, lists::version_for_member)
        .route_json(request::CommittedLists, lists::committed_lists_for_member)
        .route_json(request::RetiredAddressesInUse, lists::retired_addresses_in_use)
        .route_json(request::RequestGroupChange, redundancy::handle_forwarded_group_request)
        .route_json(request::Neighbours, async |node: Arc<Node>| {
            Ok(neighbours::neighbours_to_share(&node.core))
        })
        .route_json(request::ListUpdates, async |node: Arc<Node>| Ok(node.list_freshness.update_times()))
        .route_json(request::HostNames, async |node: Arc<Node>| Ok(node.host_names.report()))
        .route_json(request::Load, crate::control::status_page::local_load_history)
        .route_json(request::RuleUsage, rule_usage::usage_for_member)
        .route_json(request::Readiness, readiness::report_for_member)
        .route_json(request::WireGuardKeys, apply::key_check::local_wireguard_keys)
        .route_json(request::Ports, apply::local_ports)
        .route_json(request::LocalConnections, apply::local_service_connections)
        .into_router()
        .fallback(async || ApiError::not_found("no such path for members"))
        .with_state(node)
}
