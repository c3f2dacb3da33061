//! The `policy import` command.

use super::output::{print, print_json};
use super::{ImportVendor, OutputFormat};
use std::path::{Path, PathBuf};
use std::process::Command;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_import::{
    ImportError, ImportOptions, ImportResult, LineNote, Vendor, find_native_nft_rule, import as convert,
};
use tidegate_policy::FILE_BYTES_MAX;
use tidegate_policy::text;

/// Directories of administrative programs, which may be missing from a non-root user's `PATH`.
const SBIN_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];

/// A configuration to import, read from a file or from a program's output.
struct ImportSource {
    name: String,
    text: String,
    /// A note on how the text's encoding was converted.
    encoding_note: Option<String>,
}

/// Runs `policy import --from VENDOR [FILE]...`. Prints the policy to stdout, and the summary and notes to
/// stderr.
pub(super) fn run(
    from: ImportVendor,
    options: ImportOptions<'_>,
    files: &[PathBuf],
    verbose: bool,
    output: OutputFormat,
) -> CommandResult {
    let vendor = match from {
        ImportVendor::Junos => Vendor::Junos,
        ImportVendor::Fortios => Vendor::FortiOs,
        ImportVendor::Nftables => Vendor::Nftables,
        ImportVendor::Iptables => Vendor::Iptables,
    };
    reject_flags_of_other_vendors(vendor, &options, files)?;
    let sources = match files {
        [] => read_active_ruleset(vendor)?,
        _ => files.iter().map(|file| read_source_file(file)).collect::<Result<_, _>>()?,
    };
    let texts: Vec<_> = sources.iter().map(|source| source.text.as_str()).collect();
    let mut imported = convert(vendor, texts[0], &ImportOptions { extra_file_texts: &texts[1..], ..options })
        .map_err(|ImportError { file_index, line, message, help }| {
            import_failure(&sources[file_index].name, line, &message, help.as_deref())
        })?;
    imported.general_remarks.extend(sources.into_iter().filter_map(|source| source.encoding_note));
    if output == OutputFormat::Json {
        print_json(&imported)?;
        return validate_imported_policy(&imported);
    }
    print(&imported.policy)?;
    if verbose {
        eprint!(
            "{}{}",
            format_notes("changed", &imported.notes),
            format_notes("not imported", &imported.not_imported)
        );
    }
    eprint!("{}", imported.summary(verbose));
    let exit = validate_imported_policy(&imported)?;
    eprint!("{NEXT_STEPS_HELP}");
    Ok(exit)
}

const NEXT_STEPS_HELP: &str = "\
Save the policy as policy.toml, then:
  1. set the zone of each [[port]] in the node configuration files
  2. run `tidegate policy check policy.toml` to find rules that never match
  3. on a node, run `tidegate policy apply policy.toml --dry-run` to see the changes and affected sessions
";

/// Rejects arguments that do not apply to the selected vendor.
fn reject_flags_of_other_vendors(
    vendor: Vendor,
    options: &ImportOptions<'_>,
    files: &[PathBuf],
) -> Result<(), CommandFailure> {
    let is_linux = matches!(vendor, Vendor::Nftables | Vendor::Iptables);
    let linux_vendors = "nftables and iptables";
    let misplaced = [
        (is_linux && options.logical_system_or_vdom.is_some(), "--context", "junos and fortios"),
        (vendor != Vendor::FortiOs && options.permit_without_inspection, "--without-inspection", "fortios"),
        (!is_linux && !options.interfaces_by_zone.is_empty(), "--zone", linux_vendors),
        (!is_linux && !options.addresses_by_interface.is_empty(), "--address", linux_vendors),
        (!is_linux && files.len() > 1, "a second file", linux_vendors),
    ];
    match misplaced.into_iter().find(|(is_given, ..)| *is_given) {
        Some((_, argument, vendors)) => Err(CommandFailure::usage_error(format!(
            "{argument} applies only to imports from {vendors}; nothing was imported\n  \
             help: remove that argument"
        ))),
        None => Ok(()),
    }
}

fn read_source_file(file: &Path) -> Result<ImportSource, CommandFailure> {
    let name = file.display().to_string();
    let opened = std::fs::File::open(file).map_err(|e| {
        CommandFailure::usage_error(format!(
            "cannot read {name}: {e}\n  help: specify a text file that contains the configuration"
        ))
    })?;
    decode_source(name, opened)
}

fn decode_source(name: String, bytes: impl std::io::Read) -> Result<ImportSource, CommandFailure> {
    let (text, encoding_note) = text::read_with_size_limit(bytes, FILE_BYTES_MAX)
        .and_then(text::decode_detecting_encoding)
        .map_err(|e| import_failure(&name, 0, &e.to_string(), e.help()))?;
    Ok(ImportSource { name, text, encoding_note: encoding_note.map(|note| note.to_string()) })
}

/// Reads this machine's active ruleset. Each tool shows only part of it, so several are run. An additional
/// tool that is not installed is assumed to have created no rules.
fn read_active_ruleset(vendor: Vendor) -> Result<Vec<ImportSource>, CommandFailure> {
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

fn import_failure(name: &str, line: u32, reason: &str, help: Option<&str>) -> CommandFailure {
    let location = if line > 0 { format!("{name}:{line}") } else { name.to_owned() };
    let help = help.map(|help| format!("\n  help: {help}")).unwrap_or_default();
    CommandFailure::usage_error(format!("{location}: {reason}; nothing was imported{help}"))
}

/// Validates the imported policy like any other, so that an import that cannot be applied does not appear
/// successful. Returns `Exit::Degraded` if the policy is valid but the conversion is not exact.
fn validate_imported_policy(imported: &ImportResult) -> CommandResult {
    let policy = &imported.policy;
    let (diagnostics, _) = tidegate_config::policy::check_at_current_time("imported policy", policy);
    let errors: String = diagnostics
        .iter()
        .filter(|d| d.severity == tidegate_policy::diagnostic::Severity::Error)
        .map(|d| d.render(Some(policy)))
        .collect();
    match errors.is_empty() {
        true if imported.has_no_traffic_differences() => Ok(Exit::Ok),
        true => Ok(Exit::Degraded),
        false => Err(CommandFailure::error(format!(
            "the imported policy has errors; fix them before applying it:\n{errors}"
        ))),
    }
}

fn format_notes(label: &str, notes: &[LineNote]) -> String {
    let line = |note: &LineNote| {
        let location = note.location.clone().unwrap_or_else(|| format!("line {}", note.line));
        format!("{location}: {label}: {}\n  {}\n", note.reason, note.text)
    };
    notes.iter().map(line).collect()
}
