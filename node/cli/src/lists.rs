//! The `list`, `block` and `unblock` commands.

use super::OutputFormat;
use super::output::{format_duration, or_dash, print, print_as_json_or_text, print_json, print_table};
use super::prompt::{confirm, require_yes_or_terminal};
use crate::args::lists::{BlockArgs, ListCommand, ListEntries};
use std::path::Path;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{
    AddressListEntry, AddressListInfo, BlockInfo, BlockList, BlockRequest, ListEdit, ListEditRequest,
    ListEditResponse, ListQuery, UnblockRequest, request,
};
use tidegate_policy::{FILE_BYTES_MAX, text};

pub(super) async fn run_address_list_command(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    command: ListCommand,
) -> CommandResult {
    let (edit, ListEntries { name, mut entries, file }) = match command {
        ListCommand::Show { name } => return run_show(client, output, name).await,
        ListCommand::Add(entries) => (ListEdit::Add, entries),
        ListCommand::Remove(entries) => (ListEdit::Remove, entries),
        ListCommand::Replace(entries) => (ListEdit::Replace, entries),
    };
    if let Some(file) = &file {
        entries.extend(read_entries_file(file)?);
    }
    if entries.is_empty() && edit == ListEdit::Replace {
        // Require confirmation, because a failed download may leave an empty file.
        require_yes_or_terminal(yes, &format!("this command empties the list {name}"))?;
        confirm(yes, &format!("Empty the list {name}?"))?;
    } else if entries.is_empty() && file.is_none() {
        return Err(CommandFailure::usage_error(
            "no entries given\n  help: add the entries after the list name, or use `--file`",
        ));
    }
    let edited = client.query(request::EditList, &ListEditRequest { list: name, edit, entries }).await?;
    print_as_json_or_text(output, &edited, |ListEditResponse { list, changed, entry_count: entries }| {
        let (noun, qualifier) =
            (if *entries == 1 { "entry" } else { "entries" }, if *changed { "now" } else { "(unchanged)" });
        format!("list {list} has {entries} {noun} {qualifier}\n")
    })?;
    Ok(Exit::Ok)
}

fn read_entries_file(file: &Path) -> Result<Vec<String>, CommandFailure> {
    let name = file.display();
    let bytes = match file == Path::new("-") {
        true => text::read_with_size_limit(std::io::stdin(), FILE_BYTES_MAX),
        false => {
            let opened = std::fs::File::open(file)
                .map_err(|e| CommandFailure::usage_error(format!("cannot read {name}: {e}")))?;
            text::read_with_size_limit(opened, FILE_BYTES_MAX)
        }
    };
    let file_error = |reason: String| CommandFailure::usage_error(format!("{name}:{reason}"));
    let (text, _) = bytes
        .and_then(text::decode_detecting_encoding)
        .map_err(|e| file_error(format!(" {e}; nothing was changed")))?;
    parse_entries(&text).map_err(file_error)
}

/// Parses the entries of a list file. The error names the first invalid line and includes a hint.
fn parse_entries(text: &str) -> Result<Vec<String>, String> {
    let lines = (1..)
        .zip(text.lines())
        .map(|(number, line)| (number, line.split(['#', ';']).next().unwrap_or_default().trim()));
    let parse_entry = |(number, line): (u32, &str)| match line.parse::<AddressListEntry>() {
        Ok(_) => Ok(line.to_owned()),
        Err(help) => {
            let line: String = line.chars().take(60).collect();
            Err(format!(
                "{number}: {line:?} is not a valid entry; nothing was changed\n  help: {help}, one per line"
            ))
        }
    };
    lines.filter(|(_, line)| !line.is_empty()).map(parse_entry).collect()
}

async fn run_show(client: &ControlClient, output: OutputFormat, list: Option<String>) -> CommandResult {
    let is_single_list = list.is_some();
    let response = client.query(request::Lists, &ListQuery { list }).await?;
    if output == OutputFormat::Json {
        print_json(&response)?;
    } else if is_single_list {
        response.lists.iter().try_for_each(|list| print(&format_as_entries_file(list)))?;
    } else {
        let row = |list: &AddressListInfo| {
            let unresolved = (!list.unresolved_host_names.is_empty())
                .then(|| format!("unresolved: {}", list.unresolved_host_names.join(", ")));
            let note = if list.in_policy { unresolved } else { Some("not in the policy".to_owned()) };
            vec![list.name.clone(), list.entry_count.to_string(), or_dash(note)]
        };
        print_table(&["LIST", "ENTRIES", "NOTE"], response.lists.iter().map(row))?;
    }
    Ok(Exit::Ok)
}

/// Formats a list in the syntax that `--file` accepts.
fn format_as_entries_file(list: &AddressListInfo) -> String {
    let hosts = list.hosts.iter().map(|host| {
        let addresses: Vec<String> = host.addresses.iter().map(ToString::to_string).collect();
        format!(
            "{}  # {}\n",
            host.name,
            if addresses.is_empty() { "unresolved".to_owned() } else { addresses.join(" ") }
        )
    });
    list.prefixes.iter().map(|prefix| format!("{prefix}\n")).chain(hosts).collect()
}

/// Runs `block`, which blocks all traffic from and to a prefix or, without a prefix, lists the blocked
/// prefixes.
pub(super) async fn run_block(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    arguments: BlockArgs,
) -> CommandResult {
    let BlockArgs { prefix, duration, why: reason } = arguments;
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
    };
    print_block_change(output, &client.query(request::Block, &request).await?, "added")
}

pub(super) async fn run_unblock(
    client: &ControlClient,
    output: OutputFormat,
    target: UnblockRequest,
) -> CommandResult {
    print_block_change(output, &client.query(request::Unblock, &target).await?, "removed")
}

fn print_block_change(output: OutputFormat, changed: &BlockList, action: &str) -> CommandResult {
    print_as_json_or_text(
        output,
        changed,
        |BlockList { blocks, uncommitted_reason, unanswered_nodes, overlapping_blocks: remaining }| {
            let blocks = blocks.iter().map(|it| {
                format!("{action} the block on traffic from and to {} (block number {})\n", it.prefix, it.id)
            });
            let remaining = remaining
                .iter()
                .map(|it| format!("{} is still blocked (block number {})\n", it.prefix, it.id));
            let quorum_note = uncommitted_reason.iter().map(|_| {
                "the change is already in effect on the reachable nodes. It will be saved cluster-wide \
             once the cluster has a quorum\n"
                    .to_owned()
            });
            let unanswered = unanswered_nodes
                .iter()
                .map(|it| format!("{} has not received the change: {}\n", it.node, it.reason));
            blocks.chain(remaining).chain(quorum_note).chain(unanswered).collect()
        },
    )?;
    Ok(if changed.uncommitted_reason.is_some() { Exit::Degraded } else { Exit::Ok })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the comments in a published list are parsed as entries, or if an error page is accepted as a
    /// list.
    #[test]
    fn list_file_skips_comments_and_rejects_invalid_lines() {
        let published =
            "; Last-Modified: today\r\n192.0.2.0/24 ; SBL1\r\n\r\n  2001:db8::1  # why\r\ndeb.example.org";
        assert_eq!(parse_entries(published).unwrap(), ["192.0.2.0/24", "2001:db8::1", "deb.example.org"]);
        assert!(
            parse_entries("192.0.2.1\n<html>\n")
                .unwrap_err()
                .starts_with("2: \"<html>\" is not a valid entry")
        );
    }
}
