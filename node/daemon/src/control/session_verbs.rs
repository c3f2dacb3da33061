//! Handlers for the session commands. Each chooses between the local table and a cluster-wide query.

use super::clear::clear_here;
use super::error::{Answer, ApiError, StreamAnswer};
use super::everywhere;
use super::lines::lines;
use super::sessions::{CheckedListing, only_here, send_own, show_here, summary_here, which};
use super::whose::ListScope;
use crate::node::Node;
use crate::parts::journal::Happening;
use std::sync::Arc;
use tidegate_api::{ClearReply, ClearRequest, Operator, SessionQuery, SessionShow, SessionSummary};

/// Handles `question::Sessions`. The response has one JSON object per line, and `end` is the last line.
pub(super) async fn list(node: Arc<Node>, query: SessionQuery) -> StreamAnswer {
    if only_here(&node, &query)? {
        let asked = CheckedListing::read(&node, &query, ListScope::Table)?;
        return Ok(lines(move |sender| send_own(node, asked, sender)));
    }
    let asked = CheckedListing::read(&node, &query, ListScope::Owned)?;
    everywhere::list(node, query, asked)
}

/// Returns one session by ID, from this node's table or from the cluster.
pub(super) async fn show(node: Arc<Node>, query: SessionQuery) -> Answer<SessionShow> {
    let id = which(&query)?;
    if only_here(&node, &query)? {
        return show_here(node, query).await;
    }
    everywhere::show(&node, &query, &id).await
}

/// Returns the session counts of this node's table or of the cluster.
pub(super) async fn summary(node: Arc<Node>, query: SessionQuery) -> Answer<SessionSummary> {
    if only_here(&node, &query)? {
        return summary_here(&node, &query, ListScope::Table).await;
    }
    everywhere::summary(&node, &query).await
}

/// Clears the matching sessions, or only counts them for a preview (J10). A request without a filter must set
/// `all`.
pub(super) async fn clear(
    node: Arc<Node>,
    Operator(by): Operator,
    request: ClearRequest,
) -> Answer<ClearReply> {
    if request.query.local {
        return Err(ApiError::usage(
            "`tidegate session clear` does not support `--local`\n  \
             help: to clear the sessions that one node owns, use `--node NAME`",
        ));
    }
    if request.query.is_unfiltered() && !request.all {
        return Err(ApiError::usage(
            "no sessions were selected\n  help: give a filter in `query`, or set `\"all\": true`",
        ));
    }
    let reply = match only_here(&node, &request.query)? {
        true => clear_here(&node, &request).await?,
        false => everywhere::clear(&node, &request).await?,
    };
    if !request.preview {
        node.core.journal.note(Happening::SessionsCleared { sessions: reply.cleared, cause: by });
    }
    Ok(reply)
}
