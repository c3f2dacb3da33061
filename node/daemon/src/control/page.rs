//! Serves the status page at `/` on the metrics listener. Fetches the members' load history and events, and
//! renders the page.
//!
//! The page needs no authentication, so it is cached. The load on the members does not depend on the number
//! of clients.

use super::error::Answer;
use super::events;
use crate::node::Node;
use crate::parts::members::ask_each;
use crate::report::page::{self, EVENTS, NodeLoad};
use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse};
use axum::routing::{MethodRouter, get};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{EventList, LoadQuery, LoadSpan, LoadStep, OwnEventQuery, question};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Time for which a rendered page is cached.
const SHARED_FOR: Duration = Duration::from_secs(5);
/// Timeout for fetching a member's load history.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The cached page for one time span.
#[derive(Default)]
struct Drawn {
    page: Option<(Instant, Bytes)>,
    /// The load history of each node. An unreachable node keeps the history that it last reported.
    nodes: Vec<NodeLoad>,
}

/// Returns the handler for `/` and `/?span=day`.
pub(super) fn route() -> MethodRouter<Arc<Node>> {
    let drawn = Arc::<[Mutex<Drawn>; 2]>::default();
    get(async move |State(node): State<Arc<Node>>, query: Result<Query<LoadQuery>, _>| {
        let Ok(Query(LoadQuery { span })) = query else {
            return (StatusCode::BAD_REQUEST, "`span` must be `hour` or `day`\n").into_response();
        };
        // Render in a separate task, so that a client that disconnects does not make the next client start
        // over.
        let drawing = tokio::spawn(async move { drawn[span as usize].lock().await.page(&node, span).await });
        drawing.await.map(Html).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR).into_response()
    })
}

/// Returns this node's load history, for another member's status page.
pub(super) async fn own_load(node: Arc<Node>, query: LoadQuery) -> Answer<Vec<LoadStep>> {
    Ok(node.load.steps(query.span))
}

impl Drawn {
    async fn page(&mut self, node: &Node, span: LoadSpan) -> Bytes {
        if let Some((_, page)) = self.page.as_ref().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
            return page.clone();
        }
        let last = OwnEventQuery { last: Some(EVENTS), ..OwnEventQuery::default() };
        let events = match node.is_witness() {
            // Nodes do not accept API requests from a witness, so show only the witness's own events.
            true => EventList { events: node.events_here(&last).events, ..EventList::default() },
            false => tokio::join!(self.ask_nodes(node, span), events::gather(node, &last)).1,
        };
        let page = Bytes::from(page::page(node, span, &self.nodes, events).await);
        self.page = Some((Instant::now(), page.clone()));
        page
    }

    async fn ask_nodes(&mut self, node: &Node, span: LoadSpan) {
        let others = node.others();
        let answers = ask_each(&node.core, &others, question::Load, &LoadQuery { span }, ANSWER_MAX).await;
        let own = [(node.id(), node.name(), node.load.steps(span))];
        let given = answers.given.into_iter().map(|(member, steps)| (member.id, member.name.clone(), steps));
        let mut nodes: Vec<NodeLoad> = given
            .chain(own)
            .map(|(id, name, steps)| NodeLoad { id, name, steps, is_silent: false })
            .collect();
        for silent in answers.silent {
            let before = self.nodes.iter_mut().find(|it| it.id == silent.node_id);
            let steps = before.map(|it| std::mem::take(&mut it.steps)).unwrap_or_default();
            nodes.push(NodeLoad { id: silent.node_id, name: silent.node, steps, is_silent: true });
        }
        nodes.sort_by_key(|it| it.id);
        self.nodes = nodes;
    }
}
