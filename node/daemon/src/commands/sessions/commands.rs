//! Handlers for the session commands. Each chooses between the local table and a cluster-wide query.

use super::clear::clear_local;
use super::cluster_wide;
use super::local::{
    ValidatedListRequest, is_local_only_query, local_summary, require_session_id, show_local,
    stream_local_listing,
};
use super::ownership::ListScope;
use super::slice::LineFormat;
use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::commands::json_lines::stream_lines;
use crate::core::journal::event;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::{ClearReply, ClearRequest, Operator, SessionDetails, SessionQuery, SessionSummary};

/// Handles `request::Sessions` and `request::SessionRows`. The response has one JSON object per line, and `end`
/// is the last line.
pub(crate) async fn list(node: Arc<Node>, query: SessionQuery, format: LineFormat) -> StreamResult {
    if is_local_only_query(&node, &query)? {
        let listing = ValidatedListRequest::from_query(&node, &query, ListScope::WholeTable, format)?;
        return Ok(stream_lines(move |sender| stream_local_listing(node, listing, sender)));
    }
    let listing = ValidatedListRequest::from_query(&node, &query, ListScope::Owned, format)?;
    cluster_wide::list(node, query, listing)
}

/// Returns one session by ID, from this node's table or from the cluster.
pub(crate) async fn show(node: Arc<Node>, query: SessionQuery) -> ApiResult<SessionDetails> {
    let id = require_session_id(&query)?;
    if is_local_only_query(&node, &query)? {
        return show_local(node, query).await;
    }
    cluster_wide::show(&node, &query, &id).await
}

/// Returns the session counts of this node's table or of the cluster.
pub(crate) async fn summary(node: Arc<Node>, query: SessionQuery) -> ApiResult<SessionSummary> {
    if is_local_only_query(&node, &query)? {
        return local_summary(&node, &query, ListScope::WholeTable).await;
    }
    cluster_wide::summary(&node, &query).await
}

/// Clears the matching sessions, or only counts them for a preview (J10). A request without a filter must set
/// `all`.
pub(crate) async fn clear(
    node: Arc<Node>,
    Operator(by): Operator,
    request: ClearRequest,
) -> ApiResult<ClearReply> {
    if request.query.local_table_only {
        return Err(ApiError::usage(
            "`tidegate session clear` does not support `--local`\n  \
             help: to clear the sessions that one node owns, use `--node NAME`",
        ));
    }
    if request.query.is_unfiltered() && !request.confirm_clear_all {
        return Err(ApiError::usage(
            "no sessions were selected\n  help: give a filter in `query`, or set `\"all\": true`",
        ));
    }
    let reply = match is_local_only_query(&node, &request.query)? {
        true => clear_local(&node, &request).await?,
        false => cluster_wide::clear(&node, &request).await?,
    };
    if !request.preview {
        node.core.journal.record(event::sessions_cleared(reply.cleared, &by));
    }
    Ok(reply)
}
