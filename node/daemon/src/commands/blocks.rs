//! Handlers for blocked prefixes (`block` and `unblock`).

use crate::commands::cluster::{PROPOSAL_TIMEOUT, require_cluster};
use crate::commands::error::{ApiError, ApiResult};
use crate::commands::list_confirmation::{
    deliver_block_changes, nodes_carrying_traffic, wait_for_local_workers,
};
use crate::commands::public_addresses::check_block_of_public_address;
use crate::core::journal::event;
use crate::core::list_store::SaveError;
use crate::lists::{
    BLOCK_DISTRIBUTION_TIMEOUT, SAVE_TIMEOUT, describe_save_error, is_block_change, propose_changes,
};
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
    BlockInfo, BlockList, BlockRequest, EmptyBody, Operator, RestoreBlocksRequest, UNRESERVED_BLOCKS_MAX,
    UnblockRequest, validate_block,
};
use tidegate_sync::cluster::lists::{BLOCKED_PREFIXES_MAX, Block, ListChange};
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::unix_ms;

/// Number of restored blocks in one Raft log entry. Applying a much larger entry would stall the Raft task.
const RESTORED_BLOCKS_PER_ENTRY: usize = 128;
/// Timeout for other nodes to report their management connections. It is short, so that a block is not
/// delayed.
const MANAGEMENT_CONNECTIONS_QUERY_TIMEOUT: Duration = Duration::from_millis(300);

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
pub(crate) async fn list_blocks(node: Arc<Node>) -> ApiResult<BlockList> {
    Ok(BlockList {
        blocks: block_infos(&node, node.core.address_lists.active_lists().blocked_prefixes.iter()),
        ..BlockList::default()
    })
}

/// Blocks a prefix. Fails if the prefix covers a member's cluster address, is a public NAT address or,
/// without `--yes`, covers a client that is connected to a node.
pub(crate) async fn add_block(
    node: Arc<Node>,
    Operator(by): Operator,
    request: BlockRequest,
) -> ApiResult<BlockList> {
    let BlockRequest { prefix, duration_s, reason, allow_lockout: yes, if_needed, same_reason, keep_reserve } =
        request;
    validate_block(prefix, &reason).map_err(ApiError::usage)?;
    if duration_s == Some(0) {
        return Err(ApiError::usage("`--for` must be at least one second"));
    }
    check_members_not_blocked(&node, prefix)?;
    let nat_warnings: Vec<String> = check_block_of_public_address(&node, prefix, yes)?;
    let active = node.core.address_lists.active_lists().blocked_prefixes;
    let is_long_enough = |block: &Block| {
        block
            .expires_unix_ms
            .is_none_or(|end| Some(end.saturating_sub(block.created_unix_ms) / 1_000) >= duration_s)
    };
    let is_equivalent = |block: &Block| {
        block.prefix == prefix
            && (duration_s.is_some() || block.expires_unix_ms.is_none())
            && (!same_reason || block.reason == reason && is_long_enough(block))
    };
    if if_needed && let Some((number, block)) = active.iter().find(|(_, block)| is_equivalent(block)) {
        // fail2ban repeats thousands of bans at its start, which must not each wait for an absent peer.
        if same_reason && node.core.address_lists.is_address_block_committed(*number) {
            let blocks = block_infos(&node, [(number, block)].into_iter());
            return Ok(BlockList { blocks, changed: Some(false), ..BlockList::default() });
        }
        return confirm_existing_block(&node, *number, block.clone()).await;
    }
    if keep_reserve && active.len() >= UNRESERVED_BLOCKS_MAX {
        return Err(ApiError::refused(format!(
            "cannot block {prefix}: there are {} blocks, and `--keep-reserve` leaves the rest for operators\n  \
             help: shorten the bans, or move them to an address list",
            active.len()
        )));
    }
    if !yes {
        check_operators_not_blocked(&node, &[prefix]).await?;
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
    let mut response: BlockList =
        apply_block_changes(&node, vec![ListChange::Block(number, block.clone())], &by).await?;
    response.warnings.extend(nat_warnings);
    node.core.journal.record(event::block_changed(prefix, true, &cause));
    Ok(BlockList { blocks: block_infos(&node, [(&number, &block)].into_iter()), ..response })
}

/// Adds those blocks of a backup that are missing, after checking all of them. They were valid when they were
/// made, so one that covers a member or a public NAT address only causes a warning.
pub(crate) async fn restore_blocks(
    node: Arc<Node>,
    Operator(by): Operator,
    RestoreBlocksRequest { mut blocks, allow_lockout }: RestoreBlocksRequest,
) -> ApiResult<BlockList> {
    let cluster: LocalClusterMember = require_cluster(&node)?;
    cluster.check_may_propose()?;
    cluster.linearizable_read(PROPOSAL_TIMEOUT).await?;
    blocks.iter().try_for_each(|it| validate_block(it.prefix, &it.reason)).map_err(ApiError::usage)?;
    let active = node.core.address_lists.active_lists().blocked_prefixes;
    let mut permanent: BTreeSet<IpNet> =
        active.values().filter(|it| it.expires_unix_ms.is_none()).map(|it| it.prefix).collect();
    blocks.retain(|saved| permanent.insert(saved.prefix));
    if active.len() + blocks.len() > BLOCKED_PREFIXES_MAX {
        return Err(ApiError::usage(format!(
            "the backup would add {} blocks to the existing {}, but the limit is {BLOCKED_PREFIXES_MAX}; nothing \
             was changed\n  help: remove blocks with `tidegate unblock`",
            blocks.len(),
            active.len()
        )));
    }
    let prefixes: Vec<IpNet> = blocks.iter().map(|saved| saved.prefix).collect();
    if !allow_lockout {
        check_operators_not_blocked(&node, &prefixes).await?;
    }
    let mut response = BlockList { changed: Some(false), ..BlockList::default() };
    for batch in blocks.chunks(RESTORED_BLOCKS_PER_ENTRY) {
        let changes = batch.iter().map(|saved| {
            let (prefix, reason, created_by) = (saved.prefix, saved.reason.clone(), by.clone());
            let block =
                Block { prefix, expires_unix_ms: None, reason, created_by, created_unix_ms: unix_ms() };
            ListChange::Block(rand::random(), block)
        });
        response = apply_block_changes(&node, changes.collect(), &by).await?;
        for saved in batch {
            let cause: String = format!("{by}: restored from a backup");
            node.core.journal.record(event::block_changed(saved.prefix, true, &cause));
        }
        if let Some(reason) = response.uncommitted_reason {
            return Err(ApiError::unreachable(format!("cannot commit the blocks: {reason}")));
        }
    }
    for prefix in prefixes {
        if check_members_not_blocked(&node, prefix).is_err() {
            response
                .warnings
                .push(format!("the block of {prefix} covers a member, whose cluster traffic is exempt"));
        }
        if check_block_of_public_address(&node, prefix, false).is_err() {
            response.warnings.push(format!(
                "the block of {prefix} covers a public NAT address, but not the hosts behind it"
            ));
        }
    }
    Ok(response)
}

/// Reports a block that already exists, with the nodes that do not confirm that they enforce it.
async fn confirm_existing_block(node: &Node, number: u64, block: Block) -> ApiResult<BlockList> {
    let blocks: Vec<BlockInfo> = block_infos(node, [(&number, &block)].into_iter());
    let (saved, unanswered_nodes) = tokio::join!(
        node.core.address_lists.save(SAVE_TIMEOUT),
        deliver_block_changes(node, vec![ListChange::Block(number, block)])
    );
    Ok(BlockList {
        blocks,
        warnings: saved.err().iter().map(describe_save_error).collect(),
        forwarding_without_change: nodes_carrying_traffic(node, &unanswered_nodes),
        unanswered_nodes,
        changed: Some(false),
        ..BlockList::default()
    })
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

async fn check_operators_not_blocked(node: &Node, prefixes: &[IpNet]) -> Result<(), ApiError> {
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
    match local
        .chain(remote)
        .find(|(source, ..)| prefixes.iter().any(|it| it.contains(source)) && !source.is_loopback())
    {
        Some((source, port, name)) => Err(ApiError::refused(format!(
            "the block could lock you out: it covers {source}, and that address has a connection to TCP port \
             {port} on node {name}; nothing was changed\n  \
             help: if this is not your own connection, pass `--yes` to add the block anyway"
        ))),
        None => Ok(()),
    }
}

/// Removes the blocks with the given prefix or number, and reports any overlapping blocks that remain.
pub(crate) async fn remove_block(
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
    node.core.journal.record(event::block_changed(prefix, false, &by));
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
/// member. The local change stays active even if it cannot be saved or committed.
async fn apply_block_changes(node: &Node, changes: Vec<ListChange>, by: &str) -> ApiResult<BlockList> {
    let cluster: Option<LocalClusterMember> = node.core.membership.cluster();
    if let Some(cluster) = &cluster {
        cluster.check_format_permits_changes().await?;
    }
    run_blocking(|| node.core.address_lists.store_block_changes(&changes))?;
    let mut response: BlockList = BlockList { changed: Some(true), ..BlockList::default() };
    let distribution = async {
        match &cluster {
            Some(cluster) => {
                let (unanswered_nodes, committed) = tokio::join!(
                    deliver_block_changes(node, changes.clone()),
                    propose_changes(&node.core, cluster, changes, by, BLOCK_DISTRIBUTION_TIMEOUT)
                );
                response.unanswered_nodes = unanswered_nodes;
                response.uncommitted_reason = committed.err().map(|error| error.to_string());
            }
            None => response.unanswered_nodes = deliver_block_changes(node, changes).await,
        }
    };
    let (saved, ()) = tokio::join!(node.core.address_lists.save(SAVE_TIMEOUT), distribution);
    response.forwarding_without_change = nodes_carrying_traffic(node, &response.unanswered_nodes);
    if let Err(error) = saved
        && (cluster.is_none()
            || response.uncommitted_reason.is_some()
            || matches!(error, SaveError::Stalled(_)))
    {
        response.warnings.push(describe_save_error(&error));
    }
    Ok(response)
}

/// Applies the block changes that another member sends directly, without waiting for the cluster to commit
/// them. Responds once the workers enforce them. Other list changes are ignored.
pub(crate) async fn store_blocks_from_member(
    node: Arc<Node>,
    mut changes: Vec<ListChange>,
) -> ApiResult<EmptyBody> {
    changes.retain(is_block_change);
    run_blocking(|| node.core.address_lists.store_block_changes(&changes))?;
    // A stalled disk must not make the member think that this node lacks the changes. `status` reports it.
    drop(node.core.address_lists.save(BLOCK_DISTRIBUTION_TIMEOUT / 2).await);
    wait_for_local_workers(&node).await.map_err(ApiError::unreachable)?;
    Ok(EmptyBody {})
}
