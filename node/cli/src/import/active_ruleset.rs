//! Reads the netfilter ruleset that is loaded on this machine.

use super::source::{ImportSource, SBIN_DIRECTORIES, decode_source, import_failure};
use std::path::{Path, PathBuf};
use std::process::Command;
use tidegate_api::exit::CommandFailure;
use tidegate_import::{Vendor, find_native_nft_rule};

/// Reads this machine's active ruleset. Each tool shows only part of it, so several are run. An additional
/// tool that is not installed is assumed to have created no rules.
pub(super) fn read_active_ruleset(vendor: Vendor) -> Result<Vec<ImportSource>, CommandFailure> {
    let main_command = if vendor == Vendor::Nftables { "nft -j list ruleset" } else { "iptables-save -c" };
    let not_installed_error = || {
        CommandFailure::usage_error(format!(
            "cannot run `{main_command}` because the program is not installed; nothing was imported\n  help: run \
             `{main_command}` on the router, save its output to a file, and import that file"
        ))
    };
    let mut sources = vec![read_command_output(main_command)?.ok_or_else(not_installed_error)?];
    let mut extra_commands = vec!["iptables-legacy-save -c", "ip6tables-legacy-save -c"];
    // Skip legacy tables that the kernel has not loaded, because querying them would load them.
    extra_commands.retain(|command| {
        let tables = if command.starts_with("ip6") { "ip6_tables_names" } else { "ip_tables_names" };
        std::fs::read(Path::new("/proc/net").join(tables)).is_ok_and(|names| !names.is_empty())
    });
    if vendor == Vendor::Iptables {
        refuse_native_nft_tables()?;
        extra_commands.push("ip6tables-save -c");
    } else if sources[0].text.contains("{\"xt\":") {
        extra_commands.extend(["iptables-nft-save -c", "ip6tables-nft-save -c"]);
    }
    for command in extra_commands {
        sources.extend(read_command_output(command)?);
    }
    if vendor == Vendor::Iptables {
        // Put non-empty output first: with `iptables-legacy`, the first command prints nothing.
        sources.sort_by_key(|source| !source.text.contains("COMMIT"));
    }
    Ok(sources)
}

/// Fails if `nft` has created tables that `iptables-save` does not show, because the import would lose their
/// drop rules.
fn refuse_native_nft_tables() -> Result<(), CommandFailure> {
    // Skip the check if `nft` is not installed or fails, as it does on a kernel without nftables.
    let Ok(Some(tables)) = read_command_output("nft list tables") else { return Ok(()) };
    let is_known_table = |line: &&str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        matches!(
            fields[..],
            [_, "ip" | "ip6", "filter" | "nat" | "mangle" | "raw" | "security"]
                | [_, "inet", "tidegate" | "tidegate_running"]
        )
    };
    match tables.text.lines().find(|line| line.starts_with("table ") && !is_known_table(line)) {
        Some(table) => Err(CommandFailure::usage_error(format!(
            "nothing was imported, because `iptables-save` does not show the rules in the nftables \
             {table}\n  help: use `--from nftables`, which reads both nftables and iptables rules"
        ))),
        None => refuse_native_nft_rules(),
    }
}

/// Fails if `nft` has added rules to the iptables tables. `iptables-save` prints such rules without the
/// conditions that it does not understand.
fn refuse_native_nft_rules() -> Result<(), CommandFailure> {
    // Skip the check if `nft` is not installed or fails, as it does if it was built without JSON support.
    let Ok(Some(ruleset)) = read_command_output("nft -j list ruleset") else { return Ok(()) };
    match find_native_nft_rule(&ruleset.text) {
        Ok(None) => Ok(()),
        Ok(Some(rule)) => Err(CommandFailure::usage_error(format!(
            "nothing was imported, because `iptables-save` may omit parts of a rule that was added with \
             `nft` (chain {rule})\n  help: use `--from nftables`, which reads both nftables and iptables \
             rules"
        ))),
        Err(error) => Err(import_failure(&ruleset.name, error.line, &error.message, error.help.as_deref())),
    }
}

/// Runs a command and returns its output, or `None` if the program is not installed.
fn read_command_output(command: &str) -> Result<Option<ImportSource>, CommandFailure> {
    let (program, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let command_error = |reason: &str| {
        CommandFailure::usage_error(format!(
            "`{command}` failed ({reason}); nothing was imported\n  help: run the import as root, or save the \
             output of `{command}` to a file and import that file"
        ))
    };
    for path in [PathBuf::from(program)]
        .into_iter()
        .chain(SBIN_DIRECTORIES.map(|directory| Path::new(directory).join(program)))
    {
        match Command::new(path).args(arguments.split(' ')).output() {
            Ok(output) if output.status.success() => {
                return decode_source(command.to_owned(), &output.stdout[..]).map(Some);
            }
            Ok(output) => {
                return Err(command_error(
                    String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("the command failed"),
                ));
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => return Err(command_error(&e.to_string())),
        }
    }
    Ok(None)
}
