//! The `list` command.

mod checks;
mod entries;
mod line;

use super::OutputFormat;
use super::output::{format_duration, or_dash, print, print_as_json_or_text, print_json, print_table};
use super::prompt::{confirm, require_yes_or_terminal};
use crate::args::lists::{FeedChecks, ListCommand, ListEntries};
use crate::blocks::describe_unconfirmed_nodes;
use entries::collect_entries;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{
    AddressListInfo, ListEdit, ListEditRequest, ListEditResponse, ListQuery, ListedHost, request,
};

pub(super) async fn run_address_list_command(
    client: &ControlClient,
    output: OutputFormat,
    yes: bool,
    command: ListCommand,
) -> CommandResult {
    let (edit, ListEntries { name, entries, file, undeclared }, checks) = match command {
        ListCommand::Show { name } => return run_show(client, output, name).await,
        ListCommand::Add(entries) => (ListEdit::Add, entries, FeedChecks::default()),
        ListCommand::Remove(entries) => (ListEdit::Remove, entries, FeedChecks::default()),
        ListCommand::Replace { entries, checks } => (ListEdit::Replace, entries, checks),
    };
    let entries: Vec<String> = collect_entries(edit, &entries, &file, checks)?;
    let current: u64 =
        if checks.max_shrink.is_some() { current_entry_count(client, &name).await? } else { 0 };
    checks.check_size(current, entries.len() as u64).map_err(CommandFailure::usage_error)?;
    if entries.is_empty() && edit == ListEdit::Replace {
        // Require confirmation, because a failed download may leave an empty file.
        require_yes_or_terminal(yes, &format!("this command empties the list {name}"))?;
        confirm(yes, &format!("Empty the list {name}?"))?;
    } else if entries.is_empty() && file.is_empty() {
        return Err(CommandFailure::usage_error(
            "no entries given\n  help: add the entries after the list name, or use `--file`",
        ));
    }
    let change = ListEditRequest { list: name, edit, entries, allow_undeclared: undeclared };
    let edited = client.query(request::EditList, &change).await?;
    print_as_json_or_text(output, &edited, format_edit)?;
    Ok(exit_code_of_edit(&edited))
}

async fn current_entry_count(client: &ControlClient, name: &str) -> Result<u64, CommandFailure> {
    let lists: Vec<AddressListInfo> = client.query(request::Lists, &ListQuery::default()).await?.lists;
    Ok(lists.iter().find(|list| list.name == name).map_or(0, |list| list.entry_count))
}

fn format_edit(edited: &ListEditResponse) -> String {
    let noun: &str = if edited.entry_count == 1 { "entry" } else { "entries" };
    let qualifier: &str = if edited.changed { "now" } else { "(unchanged)" };
    let unconfirmed: String =
        describe_unconfirmed_nodes(&edited.unanswered_nodes, &edited.forwarding_without_change);
    format!("list {} has {} {noun} {qualifier}\n{unconfirmed}", edited.list, edited.entry_count)
}

fn exit_code_of_edit(edited: &ListEditResponse) -> Exit {
    if edited.forwarding_without_change.is_empty() { Exit::Ok } else { Exit::Degraded }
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
            let age: Option<String> = list.age_s.map(|seconds| format_duration(Some(seconds as f64)));
            vec![list.name.clone(), list.entry_count.to_string(), or_dash(age), or_dash(format_note(list))]
        };
        print_table(&["LIST", "ENTRIES", "AGE", "NOTE"], response.lists.iter().map(row))?;
    }
    Ok(Exit::Ok)
}

/// Formats the `NOTE` column of a list.
fn format_note(list: &AddressListInfo) -> Option<String> {
    if !list.in_policy {
        return Some("not in the policy".to_owned());
    }
    let unresolved: Vec<&str> = list.unresolved_host_names.iter().map(String::as_str).collect();
    let stale: Vec<&str> = list.stale.iter().map(|host| host.name.as_str()).collect();
    let notes: Vec<String> = [("unresolved", unresolved), ("stale", stale)]
        .iter()
        .filter(|(_, names)| !names.is_empty())
        .map(|(label, names)| format!("{label}: {}", names.join(", ")))
        .chain(list.outdated.then(|| "older than max_age_s".to_owned()))
        .collect();
    (!notes.is_empty()).then(|| notes.join("; "))
}

/// Formats a list in the syntax that `--file` accepts.
fn format_as_entries_file(list: &AddressListInfo) -> String {
    let format_host = |host: &ListedHost| {
        let addresses: Vec<String> = host.addresses.iter().map(ToString::to_string).collect();
        let resolved: String =
            if addresses.is_empty() { "unresolved".to_owned() } else { addresses.join(" ") };
        let stale: Option<String> = list.stale.iter().find(|it| it.name == host.name).map(|it| {
            // A line break in the reason would end the comment.
            let reason: String = it.reason.replace(char::is_control, " ");
            format!(" (stale for {}: {reason})", format_duration(Some(it.stale_for_s)))
        });
        format!("{}  # {resolved}{}\n", host.name, stale.unwrap_or_default())
    };
    list.prefixes
        .iter()
        .map(|prefix| format!("{prefix}\n"))
        .chain(list.hosts.iter().map(format_host))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Fails if `list show` hides a stale name, or prints it in a form that `--file` refuses.
    #[test]
    fn show_reports_stale_names() {
        let list: AddressListInfo = serde_json::from_value(json!({
            "name": "mirrors", "in_policy": true, "entries": 2, "prefixes": [],
            "unresolved": ["b.example"],
            "stale": [{"name": "a.example", "stale_for_s": 90.0, "why": "no\nanswer"}],
            "hosts": [{"name": "a.example", "addresses": ["192.0.2.1"]}, {"name": "b.example", "addresses": []}],
        }))
        .unwrap();
        assert_eq!(format_note(&list).unwrap(), "unresolved: b.example; stale: a.example");
        let file: String = format_as_entries_file(&list);
        assert_eq!(file, "a.example  # 192.0.2.1 (stale for 1m30s: no answer)\nb.example  # unresolved\n");
        assert!(file.lines().all(|text| line::parse_line(text).is_ok_and(|it| it.warnings.is_empty())));
    }

    /// Fails if a node without the change is not named, or if the exit code ignores whether it carries traffic.
    #[test]
    fn edit_reports_nodes_without_the_change() {
        let mut edited: ListEditResponse = ListEditResponse {
            list: "bad".to_owned(),
            changed: true,
            entry_count: 1,
            unanswered_nodes: vec![tidegate_api::UnansweredNode {
                node: "fw-2".into(),
                node_id: 2,
                reason: "timed out".into(),
            }],
            forwarding_without_change: Vec::new(),
        };
        assert!(format_edit(&edited).starts_with("list bad has 1 entry now\n"));
        assert!(format_edit(&edited).contains("fw-2"));
        assert_eq!(exit_code_of_edit(&edited), Exit::Ok);
        edited.forwarding_without_change.push("fw-2".to_owned());
        assert_eq!(exit_code_of_edit(&edited), Exit::Degraded);
    }
}
