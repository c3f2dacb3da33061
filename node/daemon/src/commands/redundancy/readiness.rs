//! Handlers for the readiness reports that members exchange, and for `node accept`, with which an operator
//! accepts differences between nodes.

use crate::commands::error::{ApiError, ApiResult};
use crate::health;
use crate::node::Node;
use crate::readiness::{current_node_wide_issues, local_readiness};
use std::sync::Arc;
use tidegate_api::{AcceptReply, AcceptRequest, ForwardingFitness, NodeReadiness};
use tidegate_health::verdict;
use tidegate_util::lock;

/// Returns this node's readiness report to another member.
pub(crate) async fn report_for_member(node: Arc<Node>) -> ApiResult<NodeReadiness> {
    let fitness: ForwardingFitness = verdict::fitness(&health::collect(&node, None).conditions);
    let port_probes = lock(&node.port_probes).report(node.core.clock.now());
    Ok(NodeReadiness { fitness, port_probes, ..local_readiness(&node) })
}

/// Accepts the named differences between nodes as intended, or withdraws that acceptance if `undo` is set.
/// Returns the accepted differences and those that are still open.
pub(crate) async fn accept_node_differences(
    node: Arc<Node>,
    request: AcceptRequest,
) -> ApiResult<AcceptReply> {
    crate::commands::cluster::require_cluster(&node)?;
    let AcceptRequest { difference_names: names, undo } = request;
    let is_valid_name = |name: &String| {
        let parts =
            name.split_once(':').filter(|(_, subject)| !subject.is_empty() && !subject.contains('\n'));
        parts.is_some_and(|(kind, subject)| match kind {
            "table" => subject.parse().is_ok_and(|id: u32| id.to_string() == subject),
            _ => ["zone", "mtu", "way", "service", "silent"].contains(&kind),
        })
    };
    if let Some(name) = names.iter().find(|name| !is_valid_name(name)) {
        return Err(ApiError::usage(format!(
            "invalid argument `{name}`: name the difference between the nodes that you want to accept\n  \
             help: write `zone:PORT` for an interface's zone, `mtu:PORT` for its MTU, `way:ZONE` for \
             the route to a zone, `table:NUMBER` for a routing table, `service:NAME` for a virtual service, or `silent:PORT` for an isolated port. `tidegate status` shows the exact names"
        )));
    }
    if !names.is_empty() {
        node.accepted_peer_differences.set_accepted(&names, !undo).map_err(|error| {
            // This error means that the list of accepted differences is full, so do not mention the
            // directory.
            if error.kind() == std::io::ErrorKind::Other {
                return ApiError::conflict(error.to_string());
            }
            let directory = node.core.config.cluster.state_directory.display();
            ApiError::conflict(format!(
                "`tidegate node accept` cannot save your change in the directory {directory} \
                 (`cluster.directory`): {error}"
            ))
        })?;
    }
    let accepted = node.accepted_peer_differences.names();
    let mut unaccepted = current_node_wide_issues(&node);
    unaccepted.extend(node.redundancy.readiness_comparison().unanswered_services.values().flatten().cloned());
    unaccepted.retain(|issue| issue.accept_command_argument().is_some() && !issue.is_accepted(&accepted));
    Ok(AcceptReply { node: node.name(), accepted_differences: accepted, unaccepted })
}
