//! Decides which node reports a session in a cluster-wide query: the owner according to the requesting node's
//! cluster view.
//!
//! Views can differ briefly after a node fails or joins. If each node used its own view, some sessions would
//! be reported twice and others not at all.

use crate::node::Node;
use std::sync::Arc;
use tidegate_api::SessionQuery;
use tidegate_dataplane::engine::Whose;
use tidegate_dataplane::session::owner::{Boot, ClusterView};

/// Parsing limit, larger than the maximum cluster size.
const NODES_MAX: usize = 64;

/// Encodes this node's cluster view for a request, as a comma-separated list with one `node.boot` entry for
/// each incarnation that may own sessions.
pub(super) fn belief(node: &Node) -> Option<String> {
    let view = node.replication.view()?;
    let text: Vec<String> = view.owners().iter().map(|b| format!("{}.{}", b.node, b.boot)).collect();
    Some(text.join(","))
}

/// Returns the ownership filter for a query on this node. Ownership follows the requester's cluster view in
/// the query. If that view is missing or cannot be parsed, for example because it comes from another release,
/// this node's own view applies.
pub(super) fn whose(node: &Node, query: &SessionQuery, scope: ListScope) -> Whose {
    let own = match scope {
        ListScope::Table => return Whose::Anybodys,
        ListScope::Owned => node.replication.view(),
    };
    let believed = own.as_ref().zip(query.view.as_deref());
    match believed.and_then(|(own, text)| read(text, own.me)) {
        Some(view) => Whose::OwnBy(Arc::new(view)),
        None => Whose::Own,
    }
}

/// Parses a view encoded by `belief`. Returns `None` if the text is malformed.
fn read(text: &str, me: Boot) -> Option<ClusterView> {
    let boot = |text: &str| {
        let (node, boot) = text.split_once('.')?;
        Some(Boot { node: node.parse().ok()?, boot: boot.parse().ok()? })
    };
    let owners = text.split(',').take(NODES_MAX).map(boot).collect::<Option<Vec<Boot>>>()?;
    Some(ClusterView::new(me, [], owners, 0))
}

/// Selects which sessions of its table a node reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ListScope {
    /// Only the sessions that the node owns, so that the results of all nodes add up without duplicates.
    Owned,
    /// All sessions, including replicas.
    Table,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_belief_is_read_as_it_was_written_and_what_is_none_is_not_taken_for_one() {
        let (a, b) = (Boot { node: 1, boot: 7 }, Boot { node: 65535, boot: u32::MAX });
        let view = read("1.7,65535.4294967295", a).unwrap();
        assert_eq!(view.owners(), [a, b]);
        for text in ["", "1", "1.7,", "1.7,2", "70000.1", "1.-7", "x.y"] {
            assert!(read(text, a).is_none(), "{text}");
        }
    }

    /// A node that is absent from the requester's view owns nothing, and other nodes report its sessions.
    #[test]
    fn who_is_not_believed_in_owns_nothing() {
        use tidegate_dataplane::session::record::SessionId;
        let (a, b) = (Boot { node: 1, boot: 7 }, Boot { node: 2, boot: 9 });
        let view = read("1.7", b).unwrap();
        assert!((0..100).all(|counter| view.owner(SessionId { origin: 2, boot: 9, counter }) == a));
    }
}
