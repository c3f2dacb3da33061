//! The report over HTTP: `GET /v1/probe?since_ms=`, and `GET /livez`.

use super::ProbeClientShared;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::ErrorBody;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::serve::{ApiListener, serve};
use tokio::net::TcpListener;
use tokio::sync::watch;

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportQuery {
    #[serde(rename = "since_ms", default)]
    gaps_since_ms: u64,
}

/// Binds the address, and returns the future that serves requests.
pub(super) async fn bind_report_server(
    address: SocketAddr,
    shared: Arc<ProbeClientShared>,
) -> Result<impl Future<Output = ()> + use<>, CommandFailure> {
    let listener = TcpListener::bind(address).await.map_err(|e| {
        CommandFailure::error(format!(
            "cannot serve the report on {address}: {e}\n  help: set `--report` to another address, or to `none`"
        ))
    })?;
    let router = Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/v1/probe", get(get_report))
        .fallback(async || error_response(StatusCode::NOT_FOUND, "no such path; use /v1/probe or /livez"))
        .with_state(shared);
    Ok(async move {
        // The stop channel is never signalled: the task is cancelled when the client is dropped.
        let (_stop_sender, stop) = watch::channel(false);
        serve(ApiListener::Metrics(listener), router, stop).await;
    })
}

async fn get_report(
    State(shared): State<Arc<ProbeClientShared>>,
    query: Result<Query<ReportQuery>, QueryRejection>,
) -> Response {
    let since = match query {
        Ok(Query(query)) => Duration::from_millis(query.gaps_since_ms),
        Err(e) => {
            return error_response(
                StatusCode::BAD_REQUEST,
                &format!("{}; example: since_ms=5000", e.body_text()),
            );
        }
    };
    let report = shared.with_stats(|stats, now| stats.report(now, since));
    // Serialising a thousand flows takes a while, and must not delay incoming chunks.
    match tokio::task::spawn_blocking(move || serde_json::to_vec(&report)).await {
        Ok(Ok(json)) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        _ => error_response(StatusCode::INTERNAL_SERVER_ERROR, "cannot write the report"),
    }
}

fn error_response(status: StatusCode, message: &str) -> Response {
    let exit = if status == StatusCode::BAD_REQUEST { Exit::Usage } else { Exit::Error };
    let body = ErrorBody { exit_code: exit, message: message.to_owned(), diagnostics: Vec::new() };
    (status, Json(body)).into_response()
}
