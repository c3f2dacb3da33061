//! Handlers for address lists and blocked prefixes (`list`, `block` and `unblock`).

use super::http::error::{ApiError, ApiResult};
use crate::core::blocking::run_blocking;
use crate::core::journal::JournalEvent;
use crate::core::list_store::ListError;
use crate::lists::{distribute_changes, is_block_change};
use crate::member_client::{other_forwarding_nodes, request_from_members};
use crate::node::Node;
use crate::services::connections;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::{self, NoParams};
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_api::{
    AddressListEntry, AddressListInfo, AddressListsResponse, BlockInfo, BlockList, BlockRequest, EmptyBody,
    ListEdit, ListEditRequest, ListEditResponse, ListQuery, ListedHost, Operator, UnblockRequest,
};
use tidegate_sync::cluster::Command;
use tidegate_sync::cluster::lists::{Block, ListChange, ListLimitError, TOTAL_LIST_PREFIXES_MAX};
use tidegate_util::unix_ms;

/// Maximum length of `--why`, in characters.
const MAX_BLOCK_REASON_CHARS: usize = 200;
/// Timeout for other nodes to report their management connections. It is short, so that a block is not
/// delayed.
const MANAGEMENT_CONNECTIONS_QUERY_TIMEOUT: Duration = Duration::from_millis(300);

impl From<ListError> for ApiError {
    fn from(error: ListError) -> ApiError {
        match error {
            ListError::LimitExceeded(_) => {
                ApiError::usage(tidegate_sync::cluster::stored_text_for_display(&error.to_string()))
            }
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
         the policy"
    ))
}

/// Returns a summary of all address lists, or the entries of the list that the query names.
pub(super) async fn show_address_lists(
    node: Arc<Node>,
    ListQuery { list }: ListQuery,
) -> ApiResult<AddressListsResponse> {
    let (declared, stored) = (declared_list_names(&node), node.core.address_lists.active_lists().lists);
    let names: BTreeSet<&String> = declared.iter().chain(stored.keys()).collect();
    if let Some(name) = list.as_ref().filter(|name| !names.contains(name)) {
        return Err(unknown_list_error(name));
    }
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

/// Validates an edit of an address list and applies it.
pub(super) async fn edit_address_list(
    node: Arc<Node>,
    ListEditRequest { list, edit, entries }: ListEditRequest,
) -> ApiResult<ListEditResponse> {
    // A list left over from an earlier policy may still be emptied.
    let only_removes = edit == ListEdit::Remove || entries.is_empty();
    let is_leftover_list = only_removes && node.core.address_lists.active_lists().lists.contains_key(&list);
    if !is_leftover_list && !declared_list_names(&node).contains(&list) {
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
    if prefixes.len() > TOTAL_LIST_PREFIXES_MAX {
        return Err(ListError::LimitExceeded(ListLimitError::TooManyPrefixes).into());
    }
    let (prefixes, hosts) = (prefixes.into_iter().collect(), hosts.into_iter().collect());
    let (entries, changed) = node
        .list_editor
        .submit_and_wait(ListChange::Edit { list: list.clone(), edit, prefixes, hosts })
        .await?;
    Ok(ListEditResponse { list, changed, entry_count: entries as u64 })
}

fn block_infos<'a>(node: &Node, blocks: impl Iterator<Item = (&'a u64, &'a Block)>) -> Vec<BlockInfo> {
    let to_info = |(number, block): (&u64, &Block)| BlockInfo {
        id: format!("{number:016x}"),
        prefix: block.prefix,
        since: rfc3339_from_unix_ms(block.created_unix_ms),
        remaining_s: block.expires_unix_ms.map(|until| until.saturating_sub(unix_ms()) as f64 / 1e3),
        blocked_by: block.created_by.clone(),
        reason: block.reason.clone(),
        is_committed: node.core.address_lists.is_address_block_committed(*number),
    };
    let mut infos: Vec<_> = blocks.map(to_info).collect();
    infos.sort_by(|a, b| a.since.cmp(&b.since));
    infos
}

/// Returns the blocked prefixes that are active on this node, oldest first.
pub(super) async fn list_blocks(node: Arc<Node>) -> ApiResult<BlockList> {
    Ok(BlockList {
        blocks: block_infos(&node, node.core.address_lists.active_lists().blocked_prefixes.iter()),
        ..BlockList::default()
    })
}

/// Blocks a prefix. Fails if the prefix covers a member's cluster address or, without `--yes`, a client that
/// is connected to a node.
pub(super) async fn add_block(
    node: Arc<Node>,
    Operator(by): Operator,
    request: BlockRequest,
) -> ApiResult<BlockList> {
    let BlockRequest { prefix, duration_s, reason, allow_lockout: yes } = request;
    if prefix != prefix.trunc() {
        return Err(ApiError::usage(format!(
            "{prefix} has host bits set\n  \
             help: write {} for the whole network, or {} for the single host",
            prefix.trunc(),
            prefix.addr()
        )));
    }
    if reason.chars().count() > MAX_BLOCK_REASON_CHARS || reason.chars().any(char::is_control) {
        return Err(ApiError::usage(format!(
            "`--why` must be a single line of at most {MAX_BLOCK_REASON_CHARS} characters"
        )));
    }
    if duration_s == Some(0) {
        return Err(ApiError::usage("`--for` must be at least one second"));
    }
    check_members_not_blocked(&node, prefix)?;
    if !yes {
        check_operators_not_blocked(&node, prefix).await?;
    }
    let (number, at_unix_ms) = (rand::random(), unix_ms());
    let until_unix_ms = duration_s.map(|s| at_unix_ms.saturating_add(s.saturating_mul(1_000)));
    let cause = if reason.is_empty() { by.clone() } else { format!("{by}: {reason}") };
    let block = Block {
        prefix,
        expires_unix_ms: until_unix_ms,
        reason,
        created_by: by.clone(),
        created_unix_ms: at_unix_ms,
    };
    let response = apply_block_changes(&node, vec![ListChange::Block(number, block.clone())], &by).await?;
    node.core.journal.record(JournalEvent::BlockChanged { prefix, is_blocked: true, cause });
    Ok(BlockList { blocks: block_infos(&node, [(&number, &block)].into_iter()), ..response })
}

fn check_members_not_blocked(node: &Node, prefix: IpNet) -> Result<(), ApiError> {
    let Some(cluster) = node.core.membership.cluster() else { return Ok(()) };
    let state = cluster.subscribe_state().borrow().clone();
    let mut addresses =
        state.members.values().flat_map(|member| member.addresses.iter().map(move |it| (member, it.ip())));
    match addresses.find(|(_, address)| prefix.contains(address)) {
        Some((member, address)) => Err(ApiError::usage(format!(
            "cannot block {prefix}: it contains {address}, the cluster address of member {}\n  \
             help: block a narrower prefix, or remove the member with `tidegate cluster remove`",
            member.name
        ))),
        None => Ok(()),
    }
}

async fn check_operators_not_blocked(node: &Node, prefix: IpNet) -> Result<(), ApiError> {
    let members = other_forwarding_nodes(&node.core, &node.replication);
    let responses = request_from_members(
        &node.core,
        &members,
        request::LocalConnections,
        &NoParams {},
        MANAGEMENT_CONNECTIONS_QUERY_TIMEOUT,
    )
    .await;
    let remote = responses.responses.iter().flat_map(|(member, member_connections)| {
        member_connections.iter().map(|it| (it.source, it.local_port, member.name.clone()))
    });
    let local = connections::inbound_tcp_sockets()
        .into_iter()
        .map(|it| (it.remote.ip(), it.local.port(), node.name()));
    match local.chain(remote).find(|(source, ..)| prefix.contains(source) && !source.is_loopback()) {
        Some((source, port, name)) => Err(ApiError::refused(format!(
            "the block could lock you out: it covers {source}, and that address has a connection to TCP port \
             {port} on node {name}; nothing was changed\n  \
             help: if this is not your own connection, pass `--yes` to add the block anyway"
        ))),
        None => Ok(()),
    }
}

/// Removes the blocks with the given prefix or number, and reports any overlapping blocks that remain.
pub(super) async fn remove_block(
    node: Arc<Node>,
    Operator(by): Operator,
    request: UnblockRequest,
) -> ApiResult<BlockList> {
    let active_blocks = node.core.address_lists.active_lists().blocked_prefixes;
    let (selected, others): (Vec<_>, Vec<_>) =
        active_blocks.iter().partition(|(number, block)| match &request {
            UnblockRequest::Prefix(prefix) => block.prefix == *prefix,
            UnblockRequest::BlockId(text) => u64::from_str_radix(text, 16) == Ok(**number),
        });
    let Some(prefix) = selected.first().map(|(_, block)| block.prefix) else {
        return Err(ApiError::not_found(
            "no blocked address matches that prefix or number\n  \
             help: give the block's prefix or number exactly as `tidegate block` lists it",
        ));
    };
    let response = apply_block_changes(
        &node,
        selected.iter().map(|(number, _)| ListChange::Unblock(**number)).collect(),
        &by,
    )
    .await?;
    node.core.journal.record(JournalEvent::BlockChanged { prefix, is_blocked: false, cause: by });
    let overlaps =
        |(_, block): &(&u64, &Block)| block.prefix.contains(&prefix) || prefix.contains(&block.prefix);
    let blocks = block_infos(&node, selected.into_iter())
        .into_iter()
        .map(|it| BlockInfo { is_committed: response.uncommitted_reason.is_none(), ..it });
    Ok(BlockList {
        blocks: blocks.collect(),
        overlapping_blocks: block_infos(&node, others.into_iter().filter(overlaps)),
        ..response
    })
}

/// Adds or removes blocks on this node first, and then distributes the changes if this node is a cluster
/// member. The local change stays active even if the cluster cannot commit it.
async fn apply_block_changes(node: &Node, changes: Vec<ListChange>, by: &str) -> ApiResult<BlockList> {
    let Some(cluster) = node.core.membership.cluster() else {
        return Ok(run_blocking(|| node.core.address_lists.store_local_changes(&changes))
            .map(|()| BlockList::default())?);
    };
    let (format, needed) = (
        cluster.subscribe_state().borrow().format,
        Command::ChangeLists { changes: Vec::new() }.min_format(),
    );
    if format < needed {
        return Err(ApiError::refused(format!(
            "blocking an address needs cluster format version {needed}, but the cluster still uses version \
             {format}\n  \
             help: upgrade all members; until then, deny the address with a [[rule]]"
        )));
    }
    let store_result = run_blocking(|| node.core.address_lists.store_local_changes(&changes));
    if let Err(full @ ListError::LimitExceeded(_)) = store_result {
        return Err(full.into());
    }
    match (distribute_changes(&node.core, &node.replication, &cluster, changes, by).await, store_result) {
        (Ok(()), _) => Ok(BlockList::default()),
        (Err((error, unanswered_nodes)), Ok(())) => Ok(BlockList {
            uncommitted_reason: Some(error.to_string()),
            unanswered_nodes,
            ..BlockList::default()
        }),
        (Err(_), Err(error)) => Err(error.into()),
    }
}

/// Applies and saves the block changes that another member sends directly, without waiting for the cluster to
/// commit them. Other list changes are ignored.
pub(super) async fn store_uncommitted_blocklist_changes(
    node: Arc<Node>,
    mut changes: Vec<ListChange>,
) -> ApiResult<EmptyBody> {
    changes.retain(is_block_change);
    run_blocking(|| node.core.address_lists.store_local_changes(&changes))?;
    Ok(EmptyBody {})
}
