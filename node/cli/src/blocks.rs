//! The `block` and `unblock` commands.

use super::OutputFormat;
use super::output::{format_duration, or_dash, print_as_json_or_text, print_json, print_table};
use crate::args::blocks::BlockArgs;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{BlockInfo, BlockList, BlockRequest, UnansweredNode, UnblockRequest, request};

/// Runs `block`, which blocks all traffic from and to a prefix or, without a prefix, lists the blocked
/// prefixes.
pub(super) async fn run_block(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    arguments: BlockArgs,
) -> CommandResult {
    let BlockArgs { prefix, duration, why: reason, if_needed, same_reason, keep_reserve } = arguments;
    let Some(prefix) = prefix else {
        let blocks = client.get(request::Blocks).await?;
        let row = |it: &BlockInfo| {
            let quorum_note = if it.is_committed { "" } else { " (awaiting quorum)" };
            let reason = or_dash(Some(&it.reason).filter(|reason| !reason.is_empty()));
            vec![
                it.id.clone(),
                format!("{}{quorum_note}", it.prefix),
                it.since.clone(),
                format_duration(it.remaining_s),
                it.blocked_by.clone(),
                reason,
            ]
        };
        match output {
            OutputFormat::Json => print_json(&blocks)?,
            _ => print_table(
                &["NUMBER", "BLOCKED", "SINCE", "EXPIRES IN", "BY", "REASON"],
                blocks.blocks.iter().map(row),
            )?,
        }
        return Ok(Exit::Ok);
    };
    let request = BlockRequest {
        prefix,
        duration_s: duration.map(|it| it.as_secs()),
        reason: reason.unwrap_or_default(),
        allow_lockout: yes,
        if_needed,
        same_reason,
        keep_reserve,
    };
    print_block_change(output, &client.query(request::Block, &request).await?, "added")
}

pub(super) async fn run_unblock(
    client: &ControlClient,
    output: OutputFormat,
    target: UnblockRequest,
    reason: Option<String>,
    if_needed: bool,
) -> CommandResult {
    let mut result = BlockList { changed: Some(false), ..BlockList::default() };
    let mut requests: Vec<UnblockRequest> = vec![target.clone()];
    if if_needed || reason.is_some() {
        let active: Vec<BlockInfo> = client.get(request::Blocks).await?.blocks;
        let selected: Vec<UnblockRequest> = active
            .iter()
            .filter(|block| is_target(block, &target) && reason.as_ref().is_none_or(|it| *it == block.reason))
            .map(|block| UnblockRequest::BlockId(block.id.clone()))
            .collect();
        if selected.is_empty() && !if_needed {
            return Err(CommandFailure::error(
                "no block of that address or number has the reason in `--why`\n  help: give the reason exactly as `tidegate block` lists it",
            ));
        }
        if selected.is_empty() || reason.is_some() {
            requests = selected;
        }
        result.overlapping_blocks = active.into_iter().filter(|block| overlaps(block, &target)).collect();
    }
    for request in requests {
        let mut next: BlockList = match client.query(request::Unblock, &request).await {
            Ok(next) => next,
            Err(failure) if !if_needed => return Err(failure),
            // A ban's block expires just when fail2ban removes it.
            Err(failure) => {
                match client.get(request::Blocks).await?.blocks.iter().any(|it| is_target(it, &request)) {
                    true => return Err(failure),
                    false => {
                        result.overlapping_blocks.retain(|it| !is_target(it, &request));
                        continue;
                    }
                }
            }
        };
        next.blocks.splice(..0, result.blocks);
        result = next;
    }
    print_block_change(output, &result, "removed")
}

fn is_target(block: &BlockInfo, target: &UnblockRequest) -> bool {
    match target {
        UnblockRequest::Prefix(prefix) => block.prefix == *prefix,
        UnblockRequest::BlockId(id) => u64::from_str_radix(id, 16) == u64::from_str_radix(&block.id, 16),
    }
}

fn overlaps(block: &BlockInfo, target: &UnblockRequest) -> bool {
    matches!(target, UnblockRequest::Prefix(it) if it.contains(&block.prefix) || block.prefix.contains(it))
}

fn print_block_change(output: OutputFormat, result: &BlockList, action: &str) -> CommandResult {
    print_as_json_or_text(output, result, |result| describe_block_change(result, action))?;
    let is_incomplete: bool =
        result.uncommitted_reason.is_some() || !result.forwarding_without_change.is_empty();
    Ok(if is_incomplete { Exit::Degraded } else { Exit::Ok })
}

fn describe_block_change(result: &BlockList, action: &str) -> String {
    let is_unchanged: bool = result.changed == Some(false);
    let blocks = result.blocks.iter().map(|it| match is_unchanged {
        true => format!("{} is already blocked (block number {}); nothing was changed\n", it.prefix, it.id),
        false => {
            format!("{action} the block on traffic from and to {} (block number {})\n", it.prefix, it.id)
        }
    });
    let no_block: Option<String> =
        result.blocks.is_empty().then(|| "there is no such block; nothing was changed\n".to_owned());
    let remaining = result
        .overlapping_blocks
        .iter()
        .map(|it| format!("{} is still blocked (block number {})\n", it.prefix, it.id));
    let quorum_note = result.uncommitted_reason.iter().map(|_| {
        "the change is already in effect on the reachable nodes. It will be saved cluster-wide \
         once the cluster has a quorum\n"
            .to_owned()
    });
    let warnings = result.warnings.iter().map(|warning| format!("warning: {warning}\n"));
    let unconfirmed: String =
        describe_unconfirmed_nodes(&result.unanswered_nodes, &result.forwarding_without_change);
    blocks.chain(no_block).chain(remaining).chain(quorum_note).chain(warnings).chain([unconfirmed]).collect()
}

/// Returns a line for each node that has not confirmed a change to the blocks or lists.
pub(crate) fn describe_unconfirmed_nodes(nodes: &[UnansweredNode], carrying_traffic: &[String]) -> String {
    let describe = |it: &UnansweredNode| {
        let consequence: &str = match carrying_traffic.contains(&it.node) {
            true => "may be forwarding traffic without it",
            false => "is not active for any group",
        };
        format!("{} has not confirmed the change, and {consequence}: {}\n", it.node, it.reason)
    };
    nodes.iter().map(describe).collect()
}
