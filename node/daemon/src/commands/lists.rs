//! Handlers for address lists (`list`), including the requests with which members compare their lists.

use crate::commands::cluster::require_cluster;
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::list_confirmation::{confirm_list_edit, nodes_carrying_traffic};
use crate::core::journal::event;
use crate::core::list_store::{ListError, version_of};
use crate::lists::retired::local_addresses_in_use;
use crate::node::Node;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::{
    AddressListEntry, AddressListInfo, AddressListsResponse, CommittedLists, ListEdit, ListEditRequest,
    ListEditResponse, ListQuery, ListVersion, ListedHost, Operator, UnansweredNode,
};
use tidegate_policy::reader::check_name_syntax;
use tidegate_sync::cluster::lists::{LIST_PREFIXES_MAX, ListChange, ListLimitError};
use tidegate_sync_net::blocking::run_blocking;
use tidegate_util::unix_ms;

impl From<ListError> for ApiError {
    fn from(error: ListError) -> ApiError {
        match error {
            ListError::LimitExceeded(_) => {
                ApiError::usage(tidegate_sync::cluster::stored_text_for_display(&error.to_string()))
            }
            ListError::FormatTooOld(reason) => ApiError::refused(reason),
            ListError::NoQuorum(reason) => ApiError::unreachable(reason),
            ListError::Refused(reason) => {
                ApiError::conflict(tidegate_sync::cluster::stored_text_for_display(&reason))
            }
        }
    }
}

/// Returns the names of the address lists that the active policy declares.
fn declared_list_names(node: &Node) -> BTreeSet<String> {
    let policy = node.core.policy.active_policy();
    policy.iter().flat_map(|it| &it.policy_file.address_lists).map(|list| list.name.to_string()).collect()
}

fn unknown_list_error(name: &str) -> ApiError {
    ApiError::not_found(format!(
        "the policy has no address list {name:?}\n  \
         help: `tidegate list show` shows the existing lists; declare a new list with [[address_list]] in \
         the policy, or fill it in advance with `--undeclared`"
    ))
}

/// Returns a summary of all address lists, or the entries of the list that the query names.
pub(crate) async fn show_address_lists(
    node: Arc<Node>,
    ListQuery { list }: ListQuery,
) -> ApiResult<AddressListsResponse> {
    let (declared, stored) = (declared_list_names(&node), node.core.address_lists.active_lists().lists);
    let names: BTreeSet<&String> = declared.iter().chain(stored.keys()).collect();
    if let Some(name) = list.as_ref().filter(|name| !names.contains(name)) {
        return Err(unknown_list_error(name));
    }
    let (replaced, outdated) =
        (node.list_freshness.update_times(), node.list_freshness.outdated_by_list(&node.core));
    let to_info = |name: &String| {
        let entries = stored.get(name).cloned().unwrap_or_default();
        let hosts = entries.hosts.iter().map(|(name, addresses)| ListedHost {
            name: name.clone(),
            addresses: addresses.keys().copied().collect(),
        });
        AddressListInfo {
            name: name.clone(),
            in_policy: declared.contains(name),
            entry_count: entries.prefix_and_host_count() as u64,
            unresolved_host_names: hosts
                .clone()
                .filter(|host| host.addresses.is_empty())
                .map(|host| host.name)
                .collect(),
            stale: node.host_names.stale_names(name),
            age_s: replaced.get(name).map(|at| unix_ms().saturating_sub(*at) / 1_000),
            outdated: outdated.get(name) == Some(&true),
            prefixes: if list.is_some() { entries.prefixes.clone() } else { Vec::new() },
            hosts: hosts.filter(|_| list.is_some()).collect(),
        }
    };
    Ok(AddressListsResponse {
        lists: names
            .into_iter()
            .filter(|name| list.as_ref().is_none_or(|it| it == *name))
            .map(to_info)
            .collect(),
    })
}

/// Validates an edit of an address list and applies it. Reports the nodes that have not confirmed the result.
pub(crate) async fn edit_address_list(
    node: Arc<Node>,
    Operator(by): Operator,
    ListEditRequest { list, edit, entries, allow_undeclared }: ListEditRequest,
) -> ApiResult<ListEditResponse> {
    // A list left over from an earlier policy may still be emptied.
    let only_removes = edit == ListEdit::Remove || entries.is_empty();
    let is_leftover_list = only_removes && node.core.address_lists.active_lists().lists.contains_key(&list);
    if allow_undeclared {
        check_name_syntax(&list).map_err(|help| {
            ApiError::usage(format!("{list:.80} is not a valid list name\n  help: {help}"))
        })?;
    } else if !is_leftover_list && !declared_list_names(&node).contains(&list) {
        return Err(unknown_list_error(&list));
    }
    let (mut prefixes, mut hosts) = (BTreeSet::new(), BTreeSet::new());
    run_blocking(|| {
        entries.iter().try_for_each(|text| {
            match text.parse().map_err(|help| {
                ApiError::usage(format!("{text:.80} is not a valid list entry\n  help: {help}"))
            })? {
                AddressListEntry::Prefix(prefix) => prefixes.insert(prefix),
                AddressListEntry::Host(host) => hosts.insert(host),
            };
            Ok::<_, ApiError>(())
        })
    })?;
    if prefixes.len() > LIST_PREFIXES_MAX {
        return Err(ListError::LimitExceeded(ListLimitError::ListTooLarge).into());
    }
    let (prefixes, hosts) = (prefixes.into_iter().collect(), hosts.into_iter().collect());
    let edited = node
        .list_editor
        .submit_and_wait(ListChange::Edit { list: list.clone(), edit, prefixes, hosts })
        .await?;
    let difference: Option<String> = run_blocking(|| edited.describe());
    if let Some(difference) = &difference {
        let text: String = format!("address list {list}: {difference}");
        tracing::info!(by, "{text}");
        node.core.journal.record(event::list_edited(text, &by));
    }
    if edit == ListEdit::Replace {
        node.list_freshness.record_replacement(&list);
    }
    let unanswered_nodes: Vec<UnansweredNode> = confirm_list_edit(&node).await;
    Ok(ListEditResponse {
        list,
        changed: difference.is_some(),
        entry_count: edited.after.prefix_and_host_count() as u64,
        forwarding_without_change: nodes_carrying_traffic(&node, &unanswered_nodes),
        unanswered_nodes,
    })
}

pub(crate) async fn version_for_member(node: Arc<Node>) -> ApiResult<ListVersion> {
    if node.core.membership.has_lost_changes() {
        // This member has reused log indices, so higher ones do not show that a peer is behind.
        return Ok(ListVersion::default());
    }
    // A witness enforces no lists, and has them only in its Raft state.
    Ok(match node.is_witness() {
        true => version_of(&require_cluster(&node)?.subscribe_state().borrow().address_lists),
        false => node.core.address_lists.version(),
    })
}

pub(crate) async fn committed_lists_for_member(node: Arc<Node>) -> ApiResult<CommittedLists> {
    Ok(require_cluster(&node)?.subscribe_state().borrow().address_lists.clone().into())
}

pub(crate) async fn retired_addresses_in_use(node: Arc<Node>) -> ApiResult<Vec<IpAddr>> {
    match local_addresses_in_use(&node.core).await {
        Ok(in_use) => Ok(in_use.into_iter().collect()),
        Err(_) => Err(ApiError::unreachable("a worker is not responding")),
    }
}
