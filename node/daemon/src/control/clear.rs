//! Implements `session clear`. Each worker removes the matching sessions in slices between packet batches. A
//! preview only counts them, so that the operator can confirm first.

use super::error::{Answer, ApiError};
use super::query;
use super::query::Vocabulary;
use super::sessions::{first, meant, meant_by_member, tally};
use super::whose::ListScope;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::{ClearReply, ClearRequest, NodeCleared, SessionQuery, SessionShow};
use tidegate_dataplane::engine::{Children, Engine, SessionFilter};

/// Number of session slots that a worker scans and clears per command. The engine's event queue has enough
/// capacity for the events of one such slice.
const CLEAR_SLICE: u32 = 1_024;

/// Clears sessions on this node on behalf of another member.
pub(super) async fn clear_own(node: Arc<Node>, request: ClearRequest) -> Answer<ClearReply> {
    let filter = meant_by_member(&node, &request.query);
    Ok(clear_meant(&node, &request, filter).await)
}

/// Clears the matching sessions that this node owns, or only counts them for a preview.
pub(super) async fn clear_here(node: &Node, request: &ClearRequest) -> Result<ClearReply, ApiError> {
    let filter = meant(node, &request.query, ListScope::Owned)?;
    Ok(clear_meant(node, request, filter).await)
}

/// Decides how the query treats sessions that an ALG opened. They are cleared by the `resource_manager`
/// filter, by ID, or together with their parent session. An unfiltered clear leaves them running (J10).
fn children(query: &SessionQuery) -> Children {
    // Selecting a node does not count as a filter.
    let query = &SessionQuery { node: None, owner: None, ..query.clone() };
    match query {
        SessionQuery { resource_manager: true, .. } => Children::Only,
        SessionQuery { id: Some(_), .. } => Children::Included,
        _ if query.is_unfiltered() => Children::LeftAlone,
        _ => Children::WithParent,
    }
}

async fn clear_meant(node: &Node, request: &ClearRequest, filter: SessionFilter) -> ClearReply {
    let filter = SessionFilter { children: children(&request.query), ..filter };
    if request.preview {
        return preview(node, filter, request.own_connection.as_ref()).await;
    }
    let filter = Arc::new(filter);
    let mut reply = ClearReply::default();
    for worker in 0..node.core.workers.count() {
        let filter = filter.clone();
        let slice = move |engine: &mut Engine, now, at| {
            let (next, cleared) = engine.book.clear(at, CLEAR_SLICE, &filter, now);
            (cleared, next)
        };
        let walked =
            node.core.workers.walk(worker, slice, |cleared| reply.cleared += u64::from(cleared)).await;
        reply.unanswered_workers.extend(walked.err().map(|_| worker));
    }
    reply.nodes = per_node(node, reply.cleared);
    tracing::info!(cleared = reply.cleared, query = ?request.query, "sessions cleared by an operator");
    reply
}

async fn preview(node: &Node, filter: SessionFilter, own: Option<&[String; 4]>) -> ClearReply {
    let mut silent = Vec::new();
    let cleared = tally(node, &filter, &mut silent).await.live();
    let own_connection = match own {
        Some(own) => own_session(node, &filter, own).await,
        None => None,
    };
    ClearReply {
        cleared,
        nodes: per_node(node, cleared),
        own_connection: own_connection.map(Box::new),
        unanswered_workers: silent,
        unanswered_nodes: Vec::new(),
    }
}

fn per_node(node: &Node, cleared: u64) -> Vec<NodeCleared> {
    vec![NodeCleared { node: node.name(), node_id: node.id(), cleared }]
}

/// Returns the session of the operator's SSH connection, if it exists and matches `filter`.
async fn own_session(
    node: &Node,
    filter: &SessionFilter,
    [client, client_port, server, server_port]: &[String; 4],
) -> Option<SessionShow> {
    let own = SessionQuery {
        protocol: Some("tcp".to_owned()),
        source_prefix: Some(client.clone()),
        source_port: Some(client_port.clone()),
        destination_prefix: Some(server.clone()),
        destination_port: Some(server_port.clone()),
        ..SessionQuery::default()
    };
    // An address with a scope (fe80::1%eth0) does not parse. It is link-local, so it never has a transit
    // session.
    let Ok(own) = query::filter(&own, &Vocabulary::of(node)) else { return None };
    let (Some(session), _) = first(node, own).await else { return None };
    let Ok(id) = session.id.parse() else { return None };
    if filter.id.is_some_and(|wanted| wanted != id) {
        return None;
    }
    let meant = SessionFilter { id: Some(id), ..filter.clone() };
    first(node, meant).await.0
}
