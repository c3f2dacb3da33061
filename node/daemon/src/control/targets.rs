//! Selects the nodes to which a session query is sent.

use super::error::ApiError;
use super::query::Vocabulary;
use crate::node::Node;
use crate::parts::members::OtherMember;
use tidegate_api::SessionQuery;

/// The nodes that a query addresses: optionally this node, and any number of other members.
pub(super) struct Targets {
    pub(super) here: bool,
    pub(super) others: Vec<OtherMember>,
}

/// Returns all forwarding nodes, or only the node named by `--node` or `--owner`.
pub(super) fn targets(node: &Node, query: &SessionQuery) -> Result<Targets, ApiError> {
    let known = Vocabulary::of(node);
    let mut wanted: Option<u16> = None;
    for (flag, text) in [("node", &query.node), ("owner", &query.owner)] {
        let Some(text) = text else { continue };
        let id = known.node(flag, text)?;
        if wanted.is_some_and(|other| other != id) {
            return Err(ApiError::usage(
                "`--node` and `--owner` both select the node that owns the sessions, but they name \
                 different nodes\n  \
                 help: use only one of the two options",
            ));
        }
        wanted = Some(id);
    }
    let is_wanted = |id: u16| wanted.is_none_or(|w| w == id);
    let others = node.others().into_iter().filter(|m| is_wanted(m.id)).collect();
    Ok(Targets { here: is_wanted(node.id()), others })
}
