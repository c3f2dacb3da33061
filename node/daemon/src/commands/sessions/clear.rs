//! Implements `session clear`. Each worker removes the matching sessions in slices between packet batches. A
//! preview only counts them, so that the operator can confirm first.

use super::local::{build_filter, build_filter_for_member_request, count_matching, find_first_session};
use super::ownership::ListScope;
use super::query;
use super::query::SessionFilterNames;
use crate::commands::error::{ApiError, ApiResult};
use crate::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{ClearReply, ClearRequest, NodeClearCount, SessionDetails, SessionQuery};
use tidegate_dataplane::engine::{ChildSessionFilter, Engine, SessionFilter};

/// Number of session slots that a worker scans and clears per command. The engine's event queue has enough
/// capacity for the events of one such slice.
const SLOTS_PER_CLEAR_COMMAND: u32 = 1_024;
/// Maximum wait for a starting node's saved sessions. It is shorter than the timeout of a member's request.
const RESTORE_WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Clears sessions on this node on behalf of another member.
pub(crate) async fn clear_on_member_request(node: Arc<Node>, request: ClearRequest) -> ApiResult<ClearReply> {
    let filter = build_filter_for_member_request(&node, &request.query);
    Ok(clear_matching(&node, &request, filter).await)
}

/// Clears the matching sessions that this node owns, or only counts them for a preview.
pub(crate) async fn clear_local(node: &Node, request: &ClearRequest) -> Result<ClearReply, ApiError> {
    let filter = build_filter(node, &request.query, ListScope::Owned)?;
    Ok(clear_matching(node, request, filter).await)
}

/// Decides how the query treats sessions that an ALG opened. They are cleared by the `resource_manager`
/// filter, by ID, or together with their parent session. An unfiltered clear leaves them running (J10).
fn alg_child_filter(query: &SessionQuery) -> ChildSessionFilter {
    // Selecting a node does not count as a filter.
    let query = &SessionQuery { node: None, owner: None, ..query.clone() };
    match query {
        SessionQuery { resource_manager: true, .. } => ChildSessionFilter::Only,
        SessionQuery { id: Some(_), .. } => ChildSessionFilter::Included,
        _ if query.is_unfiltered() => ChildSessionFilter::Excluded,
        _ => ChildSessionFilter::ClearedWithParent,
    }
}

async fn clear_matching(node: &Node, request: &ClearRequest, filter: SessionFilter) -> ClearReply {
    let filter = SessionFilter { child_session_filter: alg_child_filter(&request.query), ..filter };
    // Sessions that are still to be restored would escape the command.
    if tokio::time::timeout(RESTORE_WAIT_TIMEOUT, node.replication.wait_for_restore()).await.is_err() {
        let unanswered_workers: Vec<u16> = (0..node.core.workers.worker_count()).collect();
        return ClearReply {
            nodes: local_clear_counts(node, 0),
            unanswered_workers,
            ..ClearReply::default()
        };
    }
    if request.preview {
        return preview_clear(node, filter, request.operator_ssh_connection.as_ref()).await;
    }
    let filter = Arc::new(filter);
    let mut reply = ClearReply::default();
    for worker in 0..node.core.workers.worker_count() {
        let filter = filter.clone();
        let slice = move |engine: &mut Engine, now, cursor| {
            let (next, cleared) = engine.forwarder.clear_sessions(
                &mut engine.shard_state,
                cursor,
                SLOTS_PER_CLEAR_COMMAND,
                &filter,
                now,
            );
            (cleared, next)
        };
        let scan_result = node
            .core
            .workers
            .scan_table_in_steps(worker, slice, |cleared| reply.cleared += u64::from(cleared))
            .await;
        reply.unanswered_workers.extend(scan_result.err().map(|_| worker));
    }
    reply.nodes = local_clear_counts(node, reply.cleared);
    tracing::info!(cleared = reply.cleared, query = ?request.query, "sessions cleared by an operator");
    reply
}

async fn preview_clear(node: &Node, filter: SessionFilter, connection: Option<&[String; 4]>) -> ClearReply {
    let mut unanswered_workers = Vec::new();
    let cleared = count_matching(node, &filter, &mut unanswered_workers).await.live_count();
    let operator_connection = match connection {
        Some(connection) => find_operator_ssh_session(node, &filter, connection).await,
        None => None,
    };
    ClearReply {
        cleared,
        nodes: local_clear_counts(node, cleared),
        operator_ssh_session: operator_connection.map(Box::new),
        unanswered_workers,
        unanswered_nodes: Vec::new(),
    }
}

fn local_clear_counts(node: &Node, cleared: u64) -> Vec<NodeClearCount> {
    vec![NodeClearCount { node: node.name(), node_id: node.id(), cleared }]
}

/// Returns the session of the operator's SSH connection, if it exists and matches `filter`.
async fn find_operator_ssh_session(
    node: &Node,
    filter: &SessionFilter,
    [client, client_port, server, server_port]: &[String; 4],
) -> Option<SessionDetails> {
    let connection_query = SessionQuery {
        protocol: Some("tcp".to_owned()),
        source_prefix: Some(client.clone()),
        source_port: Some(client_port.clone()),
        destination_prefix: Some(server.clone()),
        destination_port: Some(server_port.clone()),
        ..SessionQuery::default()
    };
    // An address with a scope (fe80::1%eth0) does not parse. It is link-local, so it never has a transit
    // session.
    let Ok(connection_filter) = query::parse_filter(&connection_query, &SessionFilterNames::from_node(node))
    else {
        return None;
    };
    let (Some(session), _) = find_first_session(node, connection_filter).await else { return None };
    let Ok(id) = session.id.parse() else { return None };
    if filter.id.is_some_and(|filter_id| filter_id != id) {
        return None;
    }
    let filter_with_id = SessionFilter { id: Some(id), ..filter.clone() };
    find_first_session(node, filter_with_id).await.0
}
