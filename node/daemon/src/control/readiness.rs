//! What members tell each other of themselves, and which differences an operator accepts.

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::readiness::{lacks, own};
use std::sync::Arc;
use tidegate_api::{AcceptReply, AcceptRequest, NodeReadiness};

/// `question::Readiness`, asked by members.
pub(super) async fn told(node: Arc<Node>) -> Answer<NodeReadiness> {
    Ok(own(&node))
}

/// `question::Accept`.
pub(super) async fn accept(node: Arc<Node>, request: AcceptRequest) -> Answer<AcceptReply> {
    super::cluster::member(&node)?;
    let AcceptRequest { names, again } = request;
    let is_one = |name: &String| {
        let what = name.split_once(':').filter(|(_, subject)| !subject.is_empty() && !subject.contains('\n'));
        what.is_some_and(|(kind, _)| ["zone", "mtu", "way"].contains(&kind))
    };
    if let Some(name) = names.iter().find(|name| !is_one(name)) {
        return Err(ApiError::usage(format!(
            "`{name}` does not name a configuration difference\n  \
             help: copy the name from `tidegate status`. The forms are `zone:PORT` (an interface's zone), \
             `mtu:PORT` (an interface's MTU) and `way:ZONE` (the route to a zone); PORT is the name of a \
             [[port]]"
        )));
    }
    if !names.is_empty() {
        node.accepted.change(&names, !again).map_err(|error| {
            // The list is full, which has nothing to do with the directory.
            if error.kind() == std::io::ErrorKind::Other {
                return ApiError::conflict(error.to_string());
            }
            let directory = node.core.config.cluster.directory.display();
            ApiError::conflict(format!(
                "cannot save the list of accepted configuration differences in {directory} \
                 (`cluster.directory`): {error}"
            ))
        })?;
    }
    let accepted = node.accepted.names();
    let mut open = lacks(&node);
    open.retain(|lack| lack.name().is_some_and(|name| !accepted.contains(&name)));
    Ok(AcceptReply { node: node.name(), accepted, open })
}
