//! The `list`, `block` and `unblock` commands.

use super::OutputFormat;
use super::args_lists::{BlockArgs, ListEntries, ListVerb};
use super::ask::{confirm, gate};
use super::output::{duration, or_dash, print, print_json, print_table, print_value};
use std::path::Path;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::{
    BlockRequest, BlockShow, Blocks, ListEdit, ListEdited, ListEntry, ListQuery, ListRequest, ListShow,
    UnblockRequest, question,
};
use tidegate_policy::{FILE_BYTES_MAX, text};

/// Runs a `list` subcommand.
pub(super) async fn list(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    verb: ListVerb,
) -> VerbResult {
    let (edit, ListEntries { name, mut entries, file }) = match verb {
        ListVerb::Show { name } => return show(client, output, name).await,
        ListVerb::Add(entries) => (ListEdit::Add, entries),
        ListVerb::Remove(entries) => (ListEdit::Remove, entries),
        ListVerb::Replace(entries) => (ListEdit::Replace, entries),
    };
    if let Some(file) = &file {
        entries.extend(read(file)?);
    }
    if entries.is_empty() && edit == ListEdit::Replace {
        // Require confirmation, because a failed download may leave an empty file.
        gate(yes, &format!("this command empties the list {name}"))?;
        confirm(yes, &format!("Empty the list {name}?"))?;
    } else if entries.is_empty() && file.is_none() {
        return Err(VerbFailure::usage(
            "no entries given\n  help: add the entries after the list name, or use `--file`",
        ));
    }
    let edited = client.ask(question::EditList, &ListRequest { list: name, edit, entries }).await?;
    print_value(output, &edited, |ListEdited { list, changed, entries }| {
        let (noun, how) =
            (if *entries == 1 { "entry" } else { "entries" }, if *changed { "now" } else { "(unchanged)" });
        format!("list {list} has {entries} {noun} {how}\n")
    })?;
    Ok(Exit::Ok)
}

fn read(file: &Path) -> Result<Vec<String>, VerbFailure> {
    let name = file.display();
    let bytes = match file == Path::new("-") {
        true => text::read(std::io::stdin(), FILE_BYTES_MAX),
        false => {
            let opened = std::fs::File::open(file)
                .map_err(|e| VerbFailure::usage(format!("cannot read {name}: {e}")))?;
            text::read(opened, FILE_BYTES_MAX)
        }
    };
    let refuse = |why: String| VerbFailure::usage(format!("{name}:{why}"));
    let (text, _) = bytes.and_then(text::any).map_err(|e| refuse(format!(" {e}; nothing was changed")))?;
    entries(&text).map_err(refuse)
}

/// Parses the entries of a list file. The error names the first invalid line and includes a hint.
fn entries(text: &str) -> Result<Vec<String>, String> {
    let lines = (1..)
        .zip(text.lines())
        .map(|(number, line)| (number, line.split(['#', ';']).next().unwrap_or_default().trim()));
    let entry = |(number, line): (u32, &str)| match line.parse::<ListEntry>() {
        Ok(_) => Ok(line.to_owned()),
        Err(help) => {
            let line: String = line.chars().take(60).collect();
            Err(format!(
                "{number}: {line:?} is not a valid entry; nothing was changed\n  help: {help}, one per line"
            ))
        }
    };
    lines.filter(|(_, line)| !line.is_empty()).map(entry).collect()
}

async fn show(client: &ControlClient, output: OutputFormat, list: Option<String>) -> VerbResult {
    let is_one = list.is_some();
    let shown = client.ask(question::Lists, &ListQuery { list }).await?;
    if output == OutputFormat::Json {
        print_json(&shown)?;
    } else if is_one {
        shown.lists.iter().try_for_each(|list| print(&as_file(list)))?;
    } else {
        let row = |list: &ListShow| {
            let unresolved =
                (!list.unresolved.is_empty()).then(|| format!("unresolved: {}", list.unresolved.join(", ")));
            let note = if list.in_policy { unresolved } else { Some("not in the policy".to_owned()) };
            vec![list.name.clone(), list.entries.to_string(), or_dash(note)]
        };
        print_table(&["LIST", "ENTRIES", "NOTE"], shown.lists.iter().map(row))?;
    }
    Ok(Exit::Ok)
}

/// Formats a list in the syntax that `--file` accepts.
fn as_file(list: &ListShow) -> String {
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
pub(super) async fn block(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    arguments: BlockArgs,
) -> VerbResult {
    let BlockArgs { prefix, lasts, why } = arguments;
    let Some(prefix) = prefix else {
        let all = client.get(question::Blocks).await?;
        let row = |it: &BlockShow| {
            let waits = if it.agreed { "" } else { " (awaiting quorum)" };
            let why = or_dash(Some(&it.why).filter(|why| !why.is_empty()));
            vec![
                it.number.clone(),
                format!("{}{waits}", it.prefix),
                it.since.clone(),
                duration(it.left_s),
                it.by.clone(),
                why,
            ]
        };
        match output {
            OutputFormat::Json => print_json(&all)?,
            _ => print_table(
                &["NUMBER", "BLOCKED", "SINCE", "EXPIRES IN", "BY", "REASON"],
                all.blocks.iter().map(row),
            )?,
        }
        return Ok(Exit::Ok);
    };
    let request =
        BlockRequest { prefix, for_s: lasts.map(|it| it.as_secs()), why: why.unwrap_or_default(), yes };
    report(output, &client.ask(question::Block, &request).await?, "added")
}

/// Runs `unblock`.
pub(super) async fn unblock(
    client: &ControlClient,
    output: OutputFormat,
    which: UnblockRequest,
) -> VerbResult {
    report(output, &client.ask(question::Unblock, &which).await?, "removed")
}

fn report(output: OutputFormat, changed: &Blocks, does: &str) -> VerbResult {
    print_value(output, changed, |Blocks { blocks, not_agreed, unanswered_nodes, remaining }| {
        let blocks = blocks.iter().map(|it| {
            format!("{does} the block on traffic from and to {} (block number {})\n", it.prefix, it.number)
        });
        let remaining = remaining
            .iter()
            .map(|it| format!("{} is still blocked (block number {})\n", it.prefix, it.number));
        let waits = not_agreed.iter().map(|_| {
            "the change is already in effect on the reachable nodes. It will be saved cluster-wide \
             once the cluster has a quorum\n"
                .to_owned()
        });
        let silent = unanswered_nodes
            .iter()
            .map(|it| format!("{} has not received the change: {}\n", it.node, it.why));
        blocks.chain(remaining).chain(waits).chain(silent).collect()
    })?;
    Ok(if changed.not_agreed.is_some() { Exit::Degraded } else { Exit::Ok })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the comments in a published list are parsed as entries, or if an error page is accepted as a
    /// list.
    #[test]
    fn a_file_is_taken_whole_or_not_at_all() {
        let published =
            "; Last-Modified: today\r\n192.0.2.0/24 ; SBL1\r\n\r\n  2001:db8::1  # why\r\ndeb.example.org";
        assert_eq!(entries(published).unwrap(), ["192.0.2.0/24", "2001:db8::1", "deb.example.org"]);
        assert!(
            entries("192.0.2.1\n<html>\n").unwrap_err().starts_with("2: \"<html>\" is not a valid entry")
        );
    }
}
