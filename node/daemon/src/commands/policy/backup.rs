//! Collects the contents of a backup, for `policy backup`.

use super::NO_POLICY_MESSAGE;
use super::peers::records_of;
use crate::cluster::secrets::decrypt_policy_secrets;
use crate::commands::error::{ApiError, ApiResult};
use crate::node::Node;
use crate::policy::ActivePolicy;
use std::borrow::Cow;
use std::sync::Arc;
use tidegate_api::{PolicyBackup, SavedBlock};
use tidegate_policy::peer_records::without_reserved_comments;
use tidegate_policy::secrets::unseal;
use tidegate_sync::cluster::lists::AddressLists;
use tidegate_sync_net::blocking::run_blocking;

/// Returns this node's active policy with its secrets, the entries of its address lists, and the permanent
/// blocks. Needs no quorum, so that the last surviving node can still be backed up.
pub(crate) async fn create_backup(node: Arc<Node>) -> ApiResult<PolicyBackup> {
    let active: Arc<ActivePolicy> =
        node.core.policy.active_policy().ok_or_else(|| ApiError::degraded(NO_POLICY_MESSAGE))?;
    let revision: u32 = active.policy.revision();
    if is_awaiting_confirmation(&node, revision) {
        return Err(ApiError::refused(format!(
            "cannot make a backup while policy revision {revision} is awaiting confirmation, because a \
             restore would make that revision permanent\n  \
             help: run `tidegate policy confirm` or wait for the automatic rollback"
        )));
    }
    let text: Arc<str> = run_blocking(|| match node.core.membership.cluster() {
        Some(cluster) => decrypt_policy_secrets(&cluster, active.policy.source_text()),
        None => active.policy.source_text().clone(),
    });
    if run_blocking(|| has_encrypted_secrets(&text)) {
        return Err(ApiError::conflict(
            "cannot make a backup: this node cannot decrypt the secrets in the policy\n  \
             help: make the backup on another node",
        ));
    }
    let stored: AddressLists = node.core.address_lists.active_lists();
    let entries_of = |name: &str| -> Vec<String> {
        stored.lists.get(name).map_or(Vec::new(), |list| {
            list.prefixes.iter().map(ToString::to_string).chain(list.hosts.keys().cloned()).collect()
        })
    };
    let state = node.core.membership.cluster().map(|cluster| cluster.subscribe_state().borrow().clone());
    let policy: String = run_blocking(|| {
        let text: Cow<'_, str> = without_reserved_comments(&text);
        let records = state.and_then(|state| records_of(&state.policy, revision));
        records.map_or_else(|| text.to_string(), |records| records.append_to(&text))
    });
    Ok(PolicyBackup {
        version: PolicyBackup::VERSION,
        revision,
        policy,
        lists: run_blocking(|| {
            active
                .policy_file
                .address_lists
                .iter()
                .map(|it| (it.name.to_string(), entries_of(&it.name)))
                .collect()
        }),
        blocks: stored
            .blocked_prefixes
            .values()
            .filter(|block| block.expires_unix_ms.is_none())
            .map(|block| SavedBlock { prefix: block.prefix, reason: block.reason.clone() })
            .collect(),
    })
}

fn is_awaiting_confirmation(node: &Node, revision: u32) -> bool {
    let Some(cluster) = node.core.membership.cluster() else {
        return node.commit_confirm.awaiting_confirmation_notice().is_some();
    };
    cluster
        .subscribe_state()
        .borrow()
        .policy
        .awaiting_confirmation()
        .is_some_and(|it| it.0.number == revision)
}

fn has_encrypted_secrets(text: &str) -> bool {
    // `unseal` copies the text only if it finds a value to replace.
    matches!(unseal(text, |_| Some(String::new())), Cow::Owned(_))
}
