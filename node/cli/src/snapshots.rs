//! Snapshot tests of the command-line interface, its exit codes and its reference page.

use crate::Cli;
use clap::{Arg, Args, Command, CommandFactory};
use std::collections::BTreeMap;
use tidegate_api::exit::Exit;
use tidegate_snapshots::Snapshot;

fn record_command(snapshot: &mut Snapshot, path: &str, command: &Command) {
    for argument in command.get_arguments().filter(|it| path == "tidegate" || !it.is_global_set()) {
        let value = if argument.get_action().takes_values() { "=" } else { "" };
        let mut names: Vec<_> = argument
            .get_long()
            .into_iter()
            .chain(argument.get_all_aliases().unwrap_or_default())
            .map(|it| format!("--{it}{value}"))
            .collect();
        names.extend(argument.get_short().map(|it| format!("-{it}{value}")));
        names.extend(argument.get_index().map(|it| format!("<{it}>")));
        names.extend(argument.get_env().map(|it| format!("${}", it.display())));
        names
            .iter()
            .filter(|name| !matches!(&***name, "--help" | "-h"))
            .for_each(|name| snapshot.add(path, name));
        for value in argument.get_possible_values().iter().filter(|_| !value.is_empty()) {
            value
                .get_name_and_aliases()
                .for_each(|value_name| snapshot.add(format!("{path} {}", names[0]), value_name));
        }
    }
    for subcommand in command.get_subcommands().filter(|it| it.get_name() != "help") {
        subcommand.get_all_aliases().chain([subcommand.get_name()]).for_each(|name| snapshot.add(path, name));
        record_command(snapshot, &format!("{path} {}", subcommand.get_name()), subcommand);
    }
}

#[test]
fn snapshot_of_command_line() {
    let (mut snapshot, mut command) = (Snapshot::new("cli"), Cli::command());
    command.build();
    record_command(&mut snapshot, "tidegate", &command);
    for exit in [Exit::Ok, Exit::Error, Exit::Usage, Exit::Unreachable, Exit::Refused, Exit::Degraded] {
        snapshot.add("exit codes", format!("{}={}", serde_json::json!(exit), exit.code()));
    }
    snapshot.check();
}

fn is_session_filter(argument: &Arg) -> bool {
    argument.get_help_heading().is_some_and(|heading| heading.starts_with("Filters"))
}

/// Removes the examples, and the session filters that many commands share.
fn for_reference_page(command: Command) -> Command {
    let has_filters = command.get_arguments().any(is_session_filter);
    command
        .after_long_help(None)
        .after_help(has_filters.then_some("Accepts the [session filters](#session-filters)."))
        .mut_args(|argument| if is_session_filter(&argument) { argument.hide(true) } else { argument })
        .mut_subcommands(for_reference_page)
}

/// Replaces the long description of an option with a link, if an earlier command has the same one.
fn link_repeated_options(
    command: Command,
    path: &str,
    first_paths: &mut BTreeMap<String, String>,
) -> Command {
    const WORDS_TO_REPEAT_MAX: usize = 15;
    let command = command.mut_args(|argument| {
        let help =
            argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
        let is_long: bool = help.split_whitespace().count() > WORDS_TO_REPEAT_MAX;
        match first_paths.entry(help).or_insert_with(|| path.to_owned()) {
            first if is_long && first != path => {
                argument.long_help(format!("As in [`{first}`](#{})", first.replace(' ', "-")))
            }
            _ => argument,
        }
    });
    command.mut_subcommands(|nested| {
        let path: String = format!("{path} {nested}");
        link_repeated_options(nested, &path, first_paths)
    })
}

/// Returns clap-markdown's text from the first command on, without its subheadings, its lists of subcommands,
/// and usage lines that only repeat the heading.
fn markdown(command: &Command) -> String {
    let options = clap_markdown::MarkdownOptions::new().show_footer(false).show_table_of_contents(false);
    let text = clap_markdown::help_markdown_command_custom(command, &options).replace("` — ", "`: ");
    let mut paragraphs =
        text.split("\n\n").map(|it| it.trim_matches('\n')).skip_while(|it| !it.starts_with("## "));
    let mut kept = Vec::new();
    while let Some(paragraph) = paragraphs.next() {
        if paragraph.contains("**Subcommands:**") {
            paragraphs.next();
        } else if paragraph.starts_with("**Usage:**") {
            // clap-markdown puts the parent commands before an `override_usage` too.
            let usage: String = paragraph
                .split_once(" tidegate ")
                .map_or(paragraph.to_owned(), |(_, own)| format!("**Usage:** `tidegate {own}"));
            if usage.replace("[OPTIONS]", "").replace("<COMMAND>", "").contains(['<', '[']) {
                kept.push(usage);
            }
        } else if !paragraph.is_empty() && !paragraph.starts_with("######") {
            kept.push(paragraph.to_owned());
        }
    }
    kept.join("\n\n")
}

fn grouped_index(root: &Command) -> String {
    let mut table = "| Group | Command | Purpose | Subcommands |\n|---|---|---|---|".to_owned();
    for (mut heading, names) in crate::help::COMMAND_GROUPS {
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let nested = command.get_subcommands().filter(|nested| !nested.is_hide_set());
            let links: Vec<_> =
                nested.map(|nested| format!("[{nested}](#tidegate-{command}-{nested})")).collect();
            table += &format!(
                "\n| {} | [`{command}`](#tidegate-{command}) | {} | {} |",
                std::mem::take(&mut heading),
                command.get_about().unwrap(),
                links.join(", ")
            );
        }
    }
    table
}

#[test]
fn snapshot_of_command_page() {
    let filters = markdown(&tidegate_api::SessionQuery::augment_args(Command::new("filters")));
    let filters = filters[filters.find("\n* ").unwrap()..].to_owned();
    let root = link_repeated_options(for_reference_page(Cli::command()), "tidegate", &mut BTreeMap::new());
    let commands = markdown(&root);
    tidegate_snapshots::manual::check_page(
        "reference/cli.md",
        [("index", grouped_index(&Cli::command())), ("filters", filters), ("commands", commands)],
    );
}
