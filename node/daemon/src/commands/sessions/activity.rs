//! Brings the owners of sessions up to date before they list them. Other nodes may forward a session, and would
//! otherwise report its packets only every 30 s.

use super::local::build_filter_for_member_request;
use crate::commands::error::ApiResult;
use crate::member_client::{RemoteMember, request_from_members};
use crate::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{EmptyBody, SessionQuery, request};
use tidegate_dataplane::engine::{OwnerFilter, SessionFilter};

/// A listing that has waited this long continues with what the owners know.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Limits the replication traffic that one listing causes.
const SESSIONS_PER_WORKER_MAX: u32 = 10_000;

/// Makes all live nodes report the packets of the matching sessions.
pub(super) async fn update_owners(node: &Arc<Node>, query: &SessionQuery) {
    let query = SessionQuery { node: None, owner: None, limit: None, sort: None, ..query.clone() };
    let peers: Vec<RemoteMember> =
        node.other_forwarding_nodes().into_iter().filter(RemoteMember::is_alive).collect();
    // The listing itself names the nodes that do not answer.
    _ = tokio::join!(
        request_from_members(&node.core, &peers, request::ReportActivity, &query, TIMEOUT),
        report_to_owners(node.clone(), query.clone())
    );
}

/// Handles `request::ReportActivity`.
pub(crate) async fn report_to_owners(node: Arc<Node>, query: SessionQuery) -> ApiResult<EmptyBody> {
    let filter = SessionFilter {
        session_owner_filter: OwnerFilter::Any,
        ..build_filter_for_member_request(&node, &query)
    };
    let flush =
        node.replication.flush_unsent_session_activity(Some(Arc::new(filter)), SESSIONS_PER_WORKER_MAX);
    _ = tokio::time::timeout(TIMEOUT, flush).await;
    Ok(EmptyBody::default())
}
