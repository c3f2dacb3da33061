//! Handlers for address lists and blocked prefixes (`list`, `block` and `unblock`).

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::beside::beside;
use crate::parts::journal::Happening;
use crate::parts::list_store::ListError;
use crate::parts::lists::{is_of_block, spread};
use crate::parts::members::{ask_each, others};
use crate::parts::services::connections;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::moment::{rfc3339_ms, unix_ms};
use tidegate_api::question::{self, Nothing};
use tidegate_api::{
    BlockRequest, BlockShow, Blocks, ListEdit, ListEdited, ListEntry, ListQuery, ListRequest, ListShow,
    ListedHost, ListsShow, NoChoice, Operator, UnblockRequest,
};
use tidegate_sync::cluster::Command;
use tidegate_sync::cluster::lists::{Block, ListChange, ListsFull, PREFIXES_MAX};

/// Maximum length of `--why`, in characters.
const WHY_MAX: usize = 200;
/// Timeout for other nodes to report their management connections. It is short, so that a block is not
/// delayed.
const CONNECTIONS_MAX: Duration = Duration::from_millis(300);

impl From<ListError> for ApiError {
    fn from(error: ListError) -> ApiError {
        match error {
            ListError::Full(_) => ApiError::usage(tidegate_sync::cluster::display_text(&error.to_string())),
            ListError::NoQuorum(why) => ApiError::unreachable(why),
            ListError::Refused(why) => ApiError::conflict(tidegate_sync::cluster::display_text(&why)),
        }
    }
}

/// Returns the names of the address lists that the active policy declares.
fn declared(node: &Node) -> BTreeSet<String> {
    let policy = node.core.policy.current();
    policy.iter().flat_map(|it| &it.file.address_lists).map(|list| list.name.to_string()).collect()
}

fn no_such_list(name: &str) -> ApiError {
    ApiError::not_found(format!(
        "the policy has no address list {name:?}\n  \
         help: `tidegate list show` shows the existing lists; declare a new list with [[address_list]] in \
         the policy"
    ))
}

/// Returns a summary of all address lists, or the entries of the list that the query names.
pub(super) async fn show(node: Arc<Node>, ListQuery { list }: ListQuery) -> Answer<ListsShow> {
    let (declared, held) = (declared(&node), node.core.lists.in_force().lists);
    let names: BTreeSet<&String> = declared.iter().chain(held.keys()).collect();
    if let Some(name) = list.as_ref().filter(|name| !names.contains(name)) {
        return Err(no_such_list(name));
    }
    let show = |name: &String| {
        let entries = held.get(name).cloned().unwrap_or_default();
        let hosts = entries
            .hosts
            .iter()
            .map(|(name, all)| ListedHost { name: name.clone(), addresses: all.keys().copied().collect() });
        ListShow {
            name: name.clone(),
            in_policy: declared.contains(name),
            entries: entries.count() as u64,
            unresolved: hosts
                .clone()
                .filter(|host| host.addresses.is_empty())
                .map(|host| host.name)
                .collect(),
            prefixes: if list.is_some() { entries.prefixes.clone() } else { Vec::new() },
            hosts: hosts.filter(|_| list.is_some()).collect(),
        }
    };
    Ok(ListsShow {
        lists: names
            .into_iter()
            .filter(|name| list.as_ref().is_none_or(|it| it == *name))
            .map(show)
            .collect(),
    })
}

/// Validates an edit of an address list and applies it.
pub(super) async fn edit(
    node: Arc<Node>,
    ListRequest { list, edit, entries }: ListRequest,
) -> Answer<ListEdited> {
    // A list left over from an earlier policy may still be emptied.
    let only_removes = edit == ListEdit::Remove || entries.is_empty();
    let is_left = only_removes && node.core.lists.in_force().lists.contains_key(&list);
    if !is_left && !declared(&node).contains(&list) {
        return Err(no_such_list(&list));
    }
    let (mut prefixes, mut hosts) = (BTreeSet::new(), BTreeSet::new());
    beside(|| {
        entries.iter().try_for_each(|text| {
            match text.parse().map_err(|help| {
                ApiError::usage(format!("{text:.80} is not a valid list entry\n  help: {help}"))
            })? {
                ListEntry::Prefix(prefix) => prefixes.insert(prefix),
                ListEntry::Host(host) => hosts.insert(host),
            };
            Ok::<_, ApiError>(())
        })
    })?;
    if prefixes.len() > PREFIXES_MAX {
        return Err(ListError::Full(ListsFull::Prefixes).into());
    }
    let (prefixes, hosts) = (prefixes.into_iter().collect(), hosts.into_iter().collect());
    let (entries, changed) =
        node.list_editor.change(ListChange::Edit { list: list.clone(), edit, prefixes, hosts }).await?;
    Ok(ListEdited { list, changed, entries: entries as u64 })
}

fn show_blocks<'a>(node: &Node, blocks: impl Iterator<Item = (&'a u64, &'a Block)>) -> Vec<BlockShow> {
    let show = |(number, block): (&u64, &Block)| BlockShow {
        number: format!("{number:016x}"),
        prefix: block.prefix,
        since: rfc3339_ms(block.at_unix_ms),
        left_s: block.until_unix_ms.map(|until| until.saturating_sub(unix_ms()) as f64 / 1e3),
        by: block.by.clone(),
        why: block.why.clone(),
        agreed: node.core.lists.is_agreed(*number),
    };
    let mut all: Vec<_> = blocks.map(show).collect();
    all.sort_by(|a, b| a.since.cmp(&b.since));
    all
}

/// Returns the blocked prefixes that are active on this node, oldest first.
pub(super) async fn blocks(node: Arc<Node>) -> Answer<Blocks> {
    Ok(Blocks { blocks: show_blocks(&node, node.core.lists.in_force().blocks.iter()), ..Blocks::default() })
}

/// Blocks a prefix. Fails if the prefix covers a member's cluster address or, without `--yes`, a client that
/// is connected to a node.
pub(super) async fn block(node: Arc<Node>, Operator(by): Operator, request: BlockRequest) -> Answer<Blocks> {
    let BlockRequest { prefix, for_s, why, yes } = request;
    if prefix != prefix.trunc() {
        return Err(ApiError::usage(format!(
            "{prefix} has host bits set\n  \
             help: write {} for the whole network, or {} for the single host",
            prefix.trunc(),
            prefix.addr()
        )));
    }
    if why.chars().count() > WHY_MAX || why.chars().any(char::is_control) {
        return Err(ApiError::usage(format!(
            "`--why` must be a single line of at most {WHY_MAX} characters"
        )));
    }
    if for_s == Some(0) {
        return Err(ApiError::usage("`--for` must be at least one second"));
    }
    spare_members(&node, prefix)?;
    if !yes {
        spare_operators(&node, prefix).await?;
    }
    let (number, at_unix_ms) = (rand::random(), unix_ms());
    let until_unix_ms = for_s.map(|s| at_unix_ms.saturating_add(s.saturating_mul(1_000)));
    let cause = if why.is_empty() { by.clone() } else { format!("{by}: {why}") };
    let block = Block { prefix, until_unix_ms, why, by: by.clone(), at_unix_ms };
    let answer = change(&node, vec![ListChange::Block(number, block.clone())], &by).await?;
    node.core.journal.note(Happening::Blocked { prefix, is_blocked: true, cause });
    Ok(Blocks { blocks: show_blocks(&node, [(&number, &block)].into_iter()), ..answer })
}

fn spare_members(node: &Node, prefix: IpNet) -> Result<(), ApiError> {
    let Some(cluster) = node.core.membership.cluster() else { return Ok(()) };
    let state = cluster.state().borrow().clone();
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

async fn spare_operators(node: &Node, prefix: IpNet) -> Result<(), ApiError> {
    let members = others(&node.core, &node.replication);
    let told = ask_each(&node.core, &members, question::OwnConnections, &Nothing {}, CONNECTIONS_MAX).await;
    let there = told
        .given
        .iter()
        .flat_map(|(member, all)| all.iter().map(|it| (it.source, it.port, member.name.clone())));
    let here = connections::served().into_iter().map(|it| (it.remote.ip(), it.local.port(), node.name()));
    match here.chain(there).find(|(source, ..)| prefix.contains(source) && !source.is_loopback()) {
        Some((source, port, name)) => Err(ApiError::gate(format!(
            "the block could lock you out: it covers {source}, and that address has a connection to TCP port \
             {port} on node {name}; nothing was changed\n  \
             help: if this is not your own connection, pass `--yes` to add the block anyway"
        ))),
        None => Ok(()),
    }
}

/// Removes the blocks with the given prefix or number, and reports any overlapping blocks that remain.
pub(super) async fn unblock(
    node: Arc<Node>,
    Operator(by): Operator,
    request: UnblockRequest,
) -> Answer<Blocks> {
    let all = node.core.lists.in_force().blocks;
    let (meant, others): (Vec<_>, Vec<_>) = all.iter().partition(|(number, block)| match &request {
        UnblockRequest::Prefix(prefix) => block.prefix == *prefix,
        UnblockRequest::Number(text) => u64::from_str_radix(text, 16) == Ok(**number),
    });
    let Some(prefix) = meant.first().map(|(_, block)| block.prefix) else {
        return Err(ApiError::not_found(
            "no blocked address matches that prefix or number\n  \
             help: give the block's prefix or number exactly as `tidegate block` lists it",
        ));
    };
    let answer =
        change(&node, meant.iter().map(|(number, _)| ListChange::Unblock(**number)).collect(), &by).await?;
    node.core.journal.note(Happening::Blocked { prefix, is_blocked: false, cause: by });
    let overlaps =
        |(_, block): &(&u64, &Block)| block.prefix.contains(&prefix) || prefix.contains(&block.prefix);
    let blocks = show_blocks(&node, meant.into_iter())
        .into_iter()
        .map(|it| BlockShow { agreed: answer.not_agreed.is_none(), ..it });
    Ok(Blocks {
        blocks: blocks.collect(),
        remaining: show_blocks(&node, others.into_iter().filter(overlaps)),
        ..answer
    })
}

/// Adds or removes blocks on this node first, and then distributes the changes if this node is a cluster
/// member. The local change stays active even if the cluster cannot commit it.
async fn change(node: &Node, changes: Vec<ListChange>, by: &str) -> Answer<Blocks> {
    let Some(cluster) = node.core.membership.cluster() else {
        return Ok(beside(|| node.core.lists.keep(&changes)).map(|()| Blocks::default())?);
    };
    let (format, needed) =
        (cluster.state().borrow().format, Command::ChangeLists { changes: Vec::new() }.format());
    if format < needed {
        return Err(ApiError::gate(format!(
            "blocking an address needs cluster format version {needed}, but the cluster still uses version \
             {format}\n  \
             help: upgrade all members; until then, deny the address with a [[rule]]"
        )));
    }
    let kept = beside(|| node.core.lists.keep(&changes));
    if let Err(full @ ListError::Full(_)) = kept {
        return Err(full.into());
    }
    match (spread(&node.core, &node.replication, &cluster, changes, by).await, kept) {
        (Ok(()), _) => Ok(Blocks::default()),
        (Err((why, unanswered_nodes)), Ok(())) => {
            Ok(Blocks { not_agreed: Some(why.to_string()), unanswered_nodes, ..Blocks::default() })
        }
        (Err(_), Err(why)) => Err(why.into()),
    }
}

/// Applies and saves the block changes that another member sends directly, without waiting for the cluster to
/// commit them. Other list changes are ignored.
pub(super) async fn keep_blocks(node: Arc<Node>, mut changes: Vec<ListChange>) -> Answer<NoChoice> {
    changes.retain(is_of_block);
    beside(|| node.core.lists.keep(&changes))?;
    Ok(NoChoice {})
}
