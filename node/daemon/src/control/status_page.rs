//! Serves the status page at `/` on the metrics listener. Fetches the members' load history and events, and
//! renders the page.
//!
//! The page needs no authentication, so it is cached. The load on the members does not depend on the number
//! of clients.

use crate::commands::error::ApiResult;
use crate::commands::events;
use crate::member_client::request_from_members;
use crate::node::Node;
use crate::report::page::{self, EVENTS_REQUESTED_PER_MEMBER, NodeLoadHistory};
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse};
use axum::routing::{MethodRouter, get};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{EventList, LoadQuery, LoadSpan, LoadStep, LocalEventQuery, request};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Time for which a rendered page is cached.
const PAGE_CACHE_TTL: Duration = Duration::from_secs(5);
/// Timeout for fetching a member's load history.
const LOAD_HISTORY_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The cached page for one time span.
#[derive(Default)]
struct PageCache {
    render_time_and_html: Option<(Instant, Bytes)>,
    /// The load history of each node. An unreachable node keeps the history that it last reported.
    load_histories: Vec<NodeLoadHistory>,
}

/// Returns the handler for `/` and `/?span=day`.
pub(super) fn page_handler() -> MethodRouter<Arc<Node>> {
    let caches = Arc::<[Mutex<PageCache>; 2]>::default();
    get(async move |State(node): State<Arc<Node>>, query: Result<Query<LoadQuery>, _>| {
        let Ok(Query(LoadQuery { span })) = query else {
            return (StatusCode::BAD_REQUEST, "`span` must be `hour` or `day`\n").into_response();
        };
        // Render in a separate task, so that a client that disconnects does not make the next client start
        // over.
        let render_task =
            tokio::spawn(async move { caches[span as usize].lock().await.get_or_render(&node, span).await });
        render_task.await.map(Html).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR).into_response()
    })
}

/// Returns this node's load history, for another member's status page.
pub(super) async fn local_load_history(node: Arc<Node>, query: LoadQuery) -> ApiResult<Vec<LoadStep>> {
    Ok(node.load_history.samples(query.span))
}

impl PageCache {
    async fn get_or_render(&mut self, node: &Node, span: LoadSpan) -> Bytes {
        if let Some((_, page)) = self
            .render_time_and_html
            .as_ref()
            .filter(|(rendered_at, _)| rendered_at.elapsed() < PAGE_CACHE_TTL)
        {
            return page.clone();
        }
        let event_query = LocalEventQuery {
            max_newest_events: Some(EVENTS_REQUESTED_PER_MEMBER),
            ..LocalEventQuery::default()
        };
        let events = match node.is_witness() {
            // Nodes do not accept API requests from a witness, so show only the witness's own events.
            true => EventList { events: node.local_events(&event_query).events, ..EventList::default() },
            false => {
                tokio::join!(
                    self.refresh_load_history(node, span),
                    events::collect_all_events(node, &event_query)
                )
                .1
            }
        };
        let page = Bytes::from(page::render_status_page(node, span, &self.load_histories, events).await);
        self.render_time_and_html = Some((Instant::now(), page.clone()));
        page
    }

    async fn refresh_load_history(&mut self, node: &Node, span: LoadSpan) {
        let others = node.other_forwarding_nodes();
        let responses = request_from_members(
            &node.core,
            &others,
            request::Load,
            &LoadQuery { span },
            LOAD_HISTORY_REQUEST_TIMEOUT,
        )
        .await;
        let local = [(node.id(), node.name(), node.load_history.samples(span))];
        let remote = responses
            .responses
            .into_iter()
            .map(|(member, samples)| (member.id, member.name.clone(), samples));
        let mut nodes: Vec<NodeLoadHistory> = remote
            .chain(local)
            .map(|(id, name, samples)| NodeLoadHistory {
                id,
                name,
                load_samples: samples,
                is_unresponsive: false,
            })
            .collect();
        for unanswered in responses.unanswered_nodes {
            let previous = self.load_histories.iter_mut().find(|it| it.id == unanswered.node_id);
            let samples = previous.map(|it| std::mem::take(&mut it.load_samples)).unwrap_or_default();
            nodes.push(NodeLoadHistory {
                id: unanswered.node_id,
                name: unanswered.node,
                load_samples: samples,
                is_unresponsive: true,
            });
        }
        nodes.sort_by_key(|it| it.id);
        self.load_histories = nodes;
    }
}
