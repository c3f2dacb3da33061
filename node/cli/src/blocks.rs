//! The `block` and `unblock` commands.

use super::OutputFormat;
use super::output::{format_duration, or_dash, print_as_json_or_text, print_json, print_table};
use crate::args::blocks::BlockArgs;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandResult, Exit};
use tidegate_api::{BlockInfo, BlockList, BlockRequest, UnansweredNode, UnblockRequest, request};

/// Runs `block`, which blocks all traffic from and to a prefix or, without a prefix, lists the blocked
/// prefixes.
pub(super) async fn run_block(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    arguments: BlockArgs,
) -> CommandResult {
    let BlockArgs { prefix, duration, why: reason, if_needed } = arguments;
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
    };
    print_block_change(output, &client.query(request::Block, &request).await?, "added")
}

pub(super) async fn run_unblock(
    client: &ControlClient,
    output: OutputFormat,
    target: UnblockRequest,
    if_needed: bool,
) -> CommandResult {
    if if_needed && let Some(unchanged) = result_if_not_blocked(client.get(request::Blocks).await?, &target) {
        return print_block_change(output, &unchanged, "removed");
    }
    print_block_change(output, &client.query(request::Unblock, &target).await?, "removed")
}

/// Returns the result of `unblock --if-needed` if none of the `active` blocks matches `target`.
fn result_if_not_blocked(active: BlockList, target: &UnblockRequest) -> Option<BlockList> {
    let mut blocks: Vec<BlockInfo> = active.blocks;
    let parse_id = |text: &str| u64::from_str_radix(text, 16);
    let is_target = |block: &BlockInfo| match target {
        UnblockRequest::Prefix(prefix) => block.prefix == *prefix,
        UnblockRequest::BlockId(id) => parse_id(id) == parse_id(&block.id),
    };
    if blocks.iter().any(is_target) {
        return None;
    }
    blocks.retain(|block| {
        matches!(target, UnblockRequest::Prefix(it) if it.contains(&block.prefix) || block.prefix.contains(it))
    });
    Some(BlockList { overlapping_blocks: blocks, changed: Some(false), ..BlockList::default() })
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
