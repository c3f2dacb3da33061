//! Checks a new WireGuard `public_key` against the private keys that the nodes have.

use crate::commands::error::{ApiError, ApiResult};
use crate::member_client::{
    CHEAP_MEMBER_REQUEST_TIMEOUT, MemberResponses, RemoteMember, request_from_members,
};
use crate::node::Node;
use crate::policy::PolicyLoadError;
use std::sync::Arc;
use tidegate_api::WireGuardKeys;
use tidegate_api::request::{self, NoParams};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_rules::{PolicyFile, PublicKey};
use tidegate_sync_net::blocking::run_blocking;

/// A forwarding node's name and keys. The keys are `None` if the node is unreachable.
type NodeKeys = (String, Option<WireGuardKeys>);

/// Returns this node's WireGuard public keys, for a member that is validating a policy change.
pub(crate) async fn local_wireguard_keys(node: Arc<Node>) -> ApiResult<WireGuardKeys> {
    Ok(run_blocking(|| node.gateway.wireguard_keys(&node.core)))
}

/// Returns warnings about the nodes that may be unable to serve the public key of `new_policy`. Checks nothing
/// if the key is unchanged.
///
/// # Errors
/// Fails if the key replaces a working one and no node has it, unless `is_forced` is set (`--yes`).
pub(super) async fn check_wireguard_key(
    node: &Arc<Node>,
    file: &str,
    text: &str,
    new_policy: &PolicyFile,
    is_forced: bool,
) -> Result<Vec<Diagnostic>, ApiError> {
    let key_of = |policy: &PolicyFile| policy.wireguard.as_ref().map(|settings| settings.public_key);
    let old: Option<PublicKey> = node.core.policy.active_policy().and_then(|it| key_of(&it.policy_file));
    let Some(new) = key_of(new_policy).filter(|new| Some(*new) != old) else { return Ok(Vec::new()) };
    let nodes: Vec<NodeKeys> = fetch_node_keys(node).await;
    if !is_forced && would_lose_working_key(&nodes, old, new) {
        return Err(PolicyLoadError::WouldLoseWireGuardKey.into());
    }
    let offset: usize = text.find(&new.to_string()).unwrap_or(0);
    let to_warning = |message: String| Diagnostic {
        severity: Severity::Warning,
        ..Diagnostic::error(file, text, offset..offset, message)
    };
    Ok(describe_nodes_without_key(&nodes, new).into_iter().map(to_warning).collect())
}

async fn fetch_node_keys(node: &Node) -> Vec<NodeKeys> {
    let others: Vec<RemoteMember> = node.other_forwarding_nodes();
    let remote: MemberResponses<'_, WireGuardKeys> = request_from_members(
        &node.core,
        &others,
        request::WireGuardKeys,
        &NoParams {},
        CHEAP_MEMBER_REQUEST_TIMEOUT,
    )
    .await;
    let mut nodes: Vec<NodeKeys> = Vec::new();
    if !node.is_witness() {
        nodes.push((node.name(), Some(run_blocking(|| node.gateway.wireguard_keys(&node.core)))));
    }
    nodes.extend(remote.responses.into_iter().map(|(member, keys)| (member.name.clone(), Some(keys))));
    nodes.extend(remote.unanswered_nodes.into_iter().map(|it| (it.node, None)));
    nodes
}

/// Returns true if a node serves the `old` key, and every node is known not to have the `new` key.
fn would_lose_working_key(nodes: &[NodeKeys], old: Option<PublicKey>, new: PublicKey) -> bool {
    old.is_some()
        && nodes.iter().any(|(_, keys)| keys.is_some_and(|keys| keys.in_use == old))
        && nodes.iter().all(|(_, keys)| keys.is_some_and(|keys| !keys.contains(new)))
}

fn describe_nodes_without_key(nodes: &[NodeKeys], key: PublicKey) -> Vec<String> {
    let describe = |has_key: Option<bool>, message: &str| {
        let names: Vec<&str> = nodes
            .iter()
            .filter(|(_, keys)| keys.map(|keys| keys.contains(key)) == has_key)
            .map(|(name, _)| name.as_str())
            .collect();
        (!names.is_empty()).then(|| format!("{message}: {}", names.join(", ")))
    };
    [
        describe(Some(false), "the private key for this `public_key` is not installed on these nodes"),
        describe(None, "cannot check that the private key for this `public_key` is installed on these nodes"),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: PublicKey = PublicKey([1; 32]);
    const NEW: PublicKey = PublicKey([2; 32]);

    fn node(name: &str, in_file: Option<PublicKey>, in_use: Option<PublicKey>) -> NodeKeys {
        (name.to_owned(), Some(WireGuardKeys { in_file, in_use }))
    }

    /// Fails if a mistyped key is accepted, or if a first key, a planned change, a rollback or an unreachable member
    /// causes a refusal.
    #[test]
    fn only_losing_a_working_key_is_refused() {
        let working: NodeKeys = node("a", Some(OLD), Some(OLD));
        let is_refused = |other: NodeKeys| would_lose_working_key(&[working.clone(), other], Some(OLD), NEW);
        assert!(is_refused(node("b", None, None)));
        assert!(!is_refused(node("b", Some(NEW), Some(OLD))));
        assert!(!is_refused(node("b", None, Some(NEW))));
        assert!(!is_refused(("b".to_owned(), None)));
        for old in [None, Some(OLD)] {
            assert!(!would_lose_working_key(&[node("a", None, None)], old, NEW));
        }
    }

    /// Fails if a node that could not take over the tunnels goes unmentioned.
    #[test]
    fn warnings_name_nodes_without_the_key() {
        let nodes: [NodeKeys; 3] =
            [node("a", Some(NEW), Some(OLD)), node("b", Some(OLD), Some(OLD)), ("c".to_owned(), None)];
        let warnings: Vec<String> = describe_nodes_without_key(&nodes, NEW);
        assert!(warnings[0].ends_with("not installed on these nodes: b"), "{warnings:?}");
        assert!(warnings[1].starts_with("cannot check") && warnings[1].ends_with(": c"), "{warnings:?}");
        assert!(describe_nodes_without_key(&nodes[..1], NEW).is_empty());
    }
}
