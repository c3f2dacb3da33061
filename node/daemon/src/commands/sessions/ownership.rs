//! Decides which node reports a session in a cluster-wide query: the owner according to the requesting node's
//! cluster view, which is that node's list of the live nodes.
//!
//! Views can differ briefly after a node fails or joins. If each node used its own view, some sessions would
//! be reported twice and others not at all.

use crate::node::Node;
use std::sync::Arc;
use tidegate_api::SessionQuery;
use tidegate_dataplane::engine::OwnerFilter;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};

/// Parsing limit, larger than the maximum cluster size.
const MAX_CLUSTER_VIEW_ENTRIES: usize = 64;

/// Encodes this node's cluster view for a request, as a comma-separated list with one `NODE.INCARNATION`
/// entry for each incarnation (one run of a node's daemon) that may own sessions.
pub(crate) fn encode_cluster_view(node: &Node) -> Option<String> {
    let view = node.replication.cluster_view()?;
    let text: Vec<String> =
        view.owner_candidates().iter().map(|b| format!("{}.{}", b.node, b.incarnation)).collect();
    Some(text.join(","))
}

/// Returns the ownership filter for a query on this node. Ownership follows the requester's cluster view in
/// the query. If that view is missing or cannot be parsed, for example because it comes from another release,
/// this node's own view applies.
pub(crate) fn owner_filter_for(node: &Node, query: &SessionQuery, scope: ListScope) -> OwnerFilter {
    let local_view = match scope {
        ListScope::WholeTable => return OwnerFilter::Any,
        ListScope::Owned => node.replication.cluster_view(),
    };
    let views = local_view.as_ref().zip(query.possible_owners.as_deref());
    match views.and_then(|(local_view, text)| parse_cluster_view(text, local_view.local_node)) {
        Some(view) => OwnerFilter::ThisNodeInView(Arc::new(view)),
        None => OwnerFilter::ThisNode,
    }
}

/// Parses a view encoded by `encode_cluster_view`. Returns `None` if the text is malformed.
fn parse_cluster_view(text: &str, local_node: NodeIncarnation) -> Option<ClusterLivenessView> {
    let parse_incarnation = |text: &str| {
        let (node, incarnation) = text.split_once('.')?;
        Some(NodeIncarnation { node: node.parse().ok()?, incarnation: incarnation.parse().ok()? })
    };
    let owners = text
        .split(',')
        .take(MAX_CLUSTER_VIEW_ENTRIES)
        .map(parse_incarnation)
        .collect::<Option<Vec<NodeIncarnation>>>()?;
    Some(ClusterLivenessView::new(local_node, [], owners, 0))
}

/// Selects which sessions of its table a node reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ListScope {
    /// Only the sessions that the node owns, so that the results of all nodes add up without duplicates.
    Owned,
    /// All sessions, including replicas.
    WholeTable,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_view_parses_and_malformed_is_rejected() {
        let (a, b) = (
            NodeIncarnation { node: 1, incarnation: 7 },
            NodeIncarnation { node: 65535, incarnation: u32::MAX },
        );
        let view = parse_cluster_view("1.7,65535.4294967295", a).unwrap();
        assert_eq!(view.owner_candidates(), [a, b]);
        for text in ["", "1", "1.7,", "1.7,2", "70000.1", "1.-7", "x.y"] {
            assert!(parse_cluster_view(text, a).is_none(), "{text}");
        }
    }

    /// A node that is absent from the requester's view owns nothing, and other nodes report its sessions.
    #[test]
    fn node_absent_from_view_owns_nothing() {
        use tidegate_dataplane::session::record::SessionId;
        let (a, b) =
            (NodeIncarnation { node: 1, incarnation: 7 }, NodeIncarnation { node: 2, incarnation: 9 });
        let view = parse_cluster_view("1.7", b).unwrap();
        assert!((0..100).all(|creation_time_and_serial| view.owner(SessionId {
            origin_node: 2,
            incarnation: 9,
            creation_time_and_serial
        }) == a));
    }
}
