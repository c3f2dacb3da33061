//! Helps users find commands in ways that clap lacks: headings in the top-level help, and suggestions of nested commands.

use clap::Command;
use clap::builder::styling::Style;
use clap::error::{ContextKind, ContextValue};

/// The headings in display order, each with the names of its commands.
pub(super) const COMMAND_GROUPS: [(&str, &[&str]); 7] = [
    ("Run", &["run", "port", "namespace"]),
    ("Monitor", &["status", "top", "events", "session"]),
    ("Troubleshoot", &["explain", "drops", "probe", "support-bundle"]),
    ("Policy", &["policy", "list", "block", "unblock"]),
    ("Cluster and failover", &["cluster", "group", "node", "sync", "drill"]),
    ("VPN", &["gateway", "tunnel"]),
    ("Other", &["completions", "schema", "version", "help"]),
];

/// The summary of `help`, which is not part of the definition: clap adds that command while parsing.
const HELP_COMMAND_SUMMARY: &str = "Print this message, or the help for a command";

/// Returns `root` with a help template that lists its commands by group.
pub(super) fn with_grouped_help(root: Command) -> Command {
    let header: Style = *root.get_styles().get_header();
    let literal: Style = *root.get_styles().get_literal();
    let width: usize =
        COMMAND_GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template: String = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in COMMAND_GROUPS {
        template.push_str(&format!("{header}{heading}:{header:#}\n"));
        for name in names {
            template.push_str(&format!(
                "  {literal}{name:width$}{literal:#}  {}\n",
                command_summary(&root, name)
            ));
        }
        template.push('\n');
    }
    template.push_str(&format!("{header}Options:{header:#}\n{{options}}{{after-help}}"));
    root.help_template(template)
}

/// If an unknown command exists below another one, suggests that instead of a similar name.
pub(super) fn suggest_nested_commands(root: &Command, error: &mut clap::Error) {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return };
    let parents = root
        .get_subcommands()
        .filter(|parent| parent.find_subcommand(typed).is_some_and(|it| !it.is_hide_set()));
    let paths: Vec<String> = parents.map(|parent| format!("{root} {parent} {typed}")).collect();
    // A name such as `show` is too common to tell what the user means.
    if let [path] = &paths[..] {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(path.clone()));
    }
}

/// Returns the one-line description of a top-level command.
fn command_summary(root: &Command, name: &str) -> String {
    match name {
        "help" => HELP_COMMAND_SUMMARY.to_owned(),
        _ => root
            .find_subcommand(name)
            .and_then(Command::get_about)
            .map(ToString::to_string)
            .unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use clap::CommandFactory;

    /// Returns the help that `tidegate` prints for these arguments.
    fn help_for(arguments: &[&str]) -> String {
        let command_line: Vec<&str> = [&["tidegate"], arguments].concat();
        with_grouped_help(Cli::command()).try_get_matches_from(command_line).unwrap_err().to_string()
    }

    fn assert_fits_80_columns(command: &Command, path: &[&str]) {
        for line in help_for(&[path, &["-h"]].concat()).lines() {
            assert!(line.chars().count() <= 80, "{path:?}: {line}");
        }
        for subcommand in command.get_subcommands() {
            assert_fits_80_columns(subcommand, &[path, &[subcommand.get_name()]].concat());
        }
    }

    #[test]
    fn every_visible_command_is_listed_once() {
        let mut root: Command = Cli::command();
        root.build();
        let mut visible: Vec<&str> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        visible.sort_unstable();
        for arguments in [&["-h"][..], &["--help"], &["help"], &[]] {
            let help: String = help_for(arguments);
            let (_, after_usage): (&str, &str) = help.split_once("Usage:").unwrap();
            let (commands, _): (&str, &str) = after_usage.split_once("Options:").unwrap();
            let rows: Vec<(&str, &str)> =
                commands.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  ")).collect();
            let mut listed: Vec<&str> = rows.iter().map(|(name, _)| *name).collect();
            listed.sort_unstable();
            assert_eq!(listed, visible, "{arguments:?}");
            for (name, text) in rows.into_iter().filter(|(name, _)| *name != "help") {
                assert_eq!(text.trim(), root.find_subcommand(name).unwrap().get_about().unwrap().to_string());
            }
        }
    }

    #[test]
    fn nested_commands_are_suggested() {
        for (typed, suggestion) in [
            ("drain", "'tidegate node drain'"),
            ("cluster drain", "'tidegate node drain'"),
            ("failover", "'tidegate cluster failover'"),
            ("switchover --to fw-2", "'tidegate cluster switchover'"),
            ("-o json capture", "'tidegate session capture'"),
            ("dril", "'drill'"),
        ] {
            let words = ["tidegate"].into_iter().chain(typed.split(' '));
            let mut error = Cli::command().try_get_matches_from(words).unwrap_err();
            suggest_nested_commands(&Cli::command(), &mut error);
            assert!(error.to_string().contains(suggestion), "{error}");
        }
    }

    #[test]
    fn subcommands_keep_their_own_help() {
        let help: String = help_for(&["help", "cluster"]);
        assert!(help.contains("Commands:") && help.contains("  switchover  "), "{help}");
        assert!(!help.contains("Troubleshoot:"), "{help}");
    }

    #[test]
    fn short_help_fits_80_columns() {
        assert_fits_80_columns(&Cli::command(), &[]);
    }
}
