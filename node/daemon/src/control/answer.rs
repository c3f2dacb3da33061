//! Handles API requests from other cluster members. Responses cover only this node's own state, and requests
//! are never forwarded to further members.

use super::dispatch::Dispatch;
use super::error::ApiError;
use super::lists;
use super::{
    apply, clear, drills, events, explain, faults, gateway, groups, readiness, sessions, usage, verify, watch,
};
use super::{capture, dropped, hosts};
use crate::node::Node;
use crate::parts::neighbours;
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, header};
use futures::{FutureExt, StreamExt};
use std::sync::{Arc, Weak};
use tidegate_api::question::{self, Members};
use tidegate_sync_net::cluster::{NodeAnswer, NodeHandler, NodeRequest};
use tower::util::ServiceExt;

/// Returns the handler for requests from other members. The handler keeps a strong reference to the node only
/// while it serves a request.
pub(crate) fn handler(node: &Arc<Node>) -> NodeHandler {
    let node = Arc::downgrade(node);
    Arc::new(move |_, request| answer(node.clone(), request).boxed())
}

async fn answer(node: Weak<Node>, request: NodeRequest) -> NodeAnswer {
    let plain = |status: u16, text: &'static str| NodeAnswer {
        status,
        body: futures::stream::once(async move { Ok(text.into()) }).boxed(),
    };
    let Some(node) = node.upgrade() else { return plain(503, "the daemon is shutting down") };
    let method = if request.body.is_some() { Method::POST } else { Method::GET };
    let built = Request::builder()
        .method(method)
        .uri(request.path)
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(request.body.unwrap_or_default()));
    let Ok(built) = built else { return plain(400, "invalid request") };
    let Ok(response) = router(node).oneshot(built).await;
    let status = response.status().as_u16();
    let body = response.into_body().into_data_stream();
    NodeAnswer { status, body: body.map(|part| part.map_err(|e| e.to_string())).boxed() }
}

/// Builds the router for the endpoints that members may call.
fn router(node: Arc<Node>) -> Router {
    Dispatch::<Members>::new()
        .stream(question::Sessions, sessions::list_own)
        .answer(question::Session, sessions::show_here)
        .answer(question::SummarizeSessions, sessions::summary_own)
        .answer(question::ClearSessions, clear::clear_own)
        .stream(question::WatchSessions, watch::watch_own)
        .stream(question::WatchDrops, dropped::follow_own)
        .stream_for(question::Capture, capture::capture_own)
        .answer(question::Clock, capture::clock)
        .stream(question::OwnHosts, hosts::top_own)
        .answer(question::ExplainHostHere, explain::host::own)
        .answer(question::SessionDigests, verify::digests)
        .answer(question::DigestedBucket, verify::bucket)
        .answer(question::OwnEvents, events::own)
        .answer(question::ExplainHere, explain::own)
        .answer(question::LookForDrill, drills::look)
        .answer(question::RunDrill, drills::run_for_member)
        .answer(question::DrillReports, drills::own_report)
        .answer(question::EndDrill, drills::end_own)
        .answer(question::BeginFault, faults::begin_for_member)
        .answer(question::EndFaults, faults::end)
        .answer(question::Gateway, gateway::show_here)
        .answer(question::GatewaySessions, gateway::sessions_here)
        .answer(question::ClearGateway, gateway::clear_here)
        .stream(question::GatewayRecords, gateway::records)
        .stream(question::PeerRecords, gateway::peer_records)
        .answer(question::KeepBlocks, lists::keep_blocks)
        .answer(question::WishForGroup, groups::wish)
        .answer(question::Neighbours, async |node: Arc<Node>| Ok(neighbours::own(&node.core)))
        .answer(question::Load, super::page::own_load)
        .answer(question::RuleUses, usage::own)
        .answer(question::Readiness, readiness::told)
        .answer(question::Ports, apply::own_ports)
        .answer(question::OwnConnections, apply::own_connections)
        .into_router()
        .fallback(async || ApiError::not_found("no such path for members"))
        .with_state(node)
}
