//! Routes that damage the session table, so that tests have a fault to detect. Only
//! [`run_with_test_routes`](crate::run_with_test_routes) serves them, and the `tidegate` binary does not link it.

use crate::commands::error::ApiError;
use crate::node::Node;
use axum::extract::{Query, State};
use axum::routing::post;
use axum::{Json, Router};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_dataplane::engine::CorruptibleField;
use tidegate_dataplane::injected_bug::{InjectedBug, inject};

pub(crate) fn test_router(node: Arc<Node>) -> Router {
    Router::new()
        .route("/v1/test/corrupt", post(corrupt_session))
        .route("/v1/test/forget", post(forget_sessions))
        .with_state(node)
}

/// Handles `POST /v1/test/corrupt?id=&field=`, which corrupts one field of one session in this node's memory.
async fn corrupt_session(
    State(node): State<Arc<Node>>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Json<bool>, ApiError> {
    // The difference must last until the test has seen it.
    let _ = inject(InjectedBug::RepairSkipped);
    let id = query.get("id").and_then(|id| id.parse().ok()).ok_or_else(|| ApiError::usage("no id"))?;
    let field = query.get("field").and_then(|f| CorruptibleField::from_name(f));
    let field = field.ok_or_else(|| ApiError::usage("no such field"))?;
    let (responses, _) =
        node.core.workers.run_on_all(move |engine, _| engine.shard_state.corrupt_session(id, field)).await;
    Ok(Json(responses.into_iter().any(|(_, found)| found)))
}

/// Handles `POST /v1/test/forget?port=&count=`, which silently removes sessions from each worker's table.
async fn forget_sessions(
    State(node): State<Arc<Node>>,
    Query(query): Query<BTreeMap<String, u16>>,
) -> Result<Json<usize>, ApiError> {
    let (&port, &count) =
        query.get("port").zip(query.get("count")).ok_or_else(|| ApiError::usage("no port or count"))?;
    let (responses, _) = node
        .core
        .workers
        .run_on_all(move |engine, _| engine.shard_state.forget_sessions(port, count.into()))
        .await;
    Ok(Json(responses.into_iter().map(|(_, removed)| removed).sum()))
}
