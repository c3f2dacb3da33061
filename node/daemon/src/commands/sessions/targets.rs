//! Selects the nodes to which a session query is sent.

use super::query::SessionFilterNames;
use crate::commands::error::ApiError;
use crate::member_client::RemoteMember;
use crate::node::Node;
use tidegate_api::SessionQuery;

/// The nodes that a query addresses: optionally this node, and any number of other members.
pub(crate) struct QueryTargets {
    pub(crate) includes_local: bool,
    pub(crate) remote_members: Vec<RemoteMember>,
}

/// Returns all forwarding nodes, or only the node named by `--node` or `--owner`.
pub(crate) fn select_targets(node: &Node, query: &SessionQuery) -> Result<QueryTargets, ApiError> {
    let known = SessionFilterNames::from_node(node);
    let mut selected: Option<u16> = None;
    for (flag, text) in [("node", &query.node), ("owner", &query.owner)] {
        let Some(text) = text else { continue };
        let id = known.resolve_node(flag, text)?;
        if selected.is_some_and(|other| other != id) {
            return Err(ApiError::usage(
                "`--node` and `--owner` both select the node that owns the sessions, but they name \
                 different nodes\n  \
                 help: use only one of the two options",
            ));
        }
        selected = Some(id);
    }
    let is_selected = |id: u16| selected.is_none_or(|w| w == id);
    let remote_members = node.other_forwarding_nodes().into_iter().filter(|m| is_selected(m.id)).collect();
    Ok(QueryTargets { includes_local: is_selected(node.id()), remote_members })
}
