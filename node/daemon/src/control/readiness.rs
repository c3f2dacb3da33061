//! Handlers for the readiness reports that members exchange, and for `node accept`, with which an operator
//! accepts differences between nodes.

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::readiness::{lacks, own};
use std::sync::Arc;
use tidegate_api::{AcceptReply, AcceptRequest, NodeReadiness};

/// Returns this node's readiness report to another member.
pub(super) async fn told(node: Arc<Node>) -> Answer<NodeReadiness> {
    Ok(own(&node))
}

/// Accepts the named differences between nodes as intended, or withdraws that acceptance if `again` is set.
/// Returns the accepted differences and those that are still open.
pub(super) async fn accept(node: Arc<Node>, request: AcceptRequest) -> Answer<AcceptReply> {
    super::cluster::member(&node)?;
    let AcceptRequest { names, again } = request;
    let is_one = |name: &String| {
        let what = name.split_once(':').filter(|(_, subject)| !subject.is_empty() && !subject.contains('\n'));
        what.is_some_and(|(kind, _)| ["zone", "mtu", "way"].contains(&kind))
    };
    if let Some(name) = names.iter().find(|name| !is_one(name)) {
        return Err(ApiError::usage(format!(
            "invalid argument `{name}`: name the difference between the nodes that you want to accept\n  \
             help: write `zone:PORT` for an interface's zone, `mtu:PORT` for its MTU, or `way:ZONE` for \
             the route to a zone. `tidegate status` shows the exact names"
        )));
    }
    if !names.is_empty() {
        node.accepted.change(&names, !again).map_err(|error| {
            // This error means that the list of accepted differences is full, so do not mention the
            // directory.
            if error.kind() == std::io::ErrorKind::Other {
                return ApiError::conflict(error.to_string());
            }
            let directory = node.core.config.cluster.directory.display();
            ApiError::conflict(format!(
                "`tidegate node accept` cannot save your change in the directory {directory} \
                 (`cluster.directory`): {error}"
            ))
        })?;
    }
    let accepted = node.accepted.names();
    let mut open = lacks(&node);
    open.retain(|lack| lack.name().is_some_and(|name| !accepted.contains(&name)));
    Ok(AcceptReply { node: node.name(), accepted, open })
}
