//! The `policy import` command.

use super::output::{print, print_json};
use super::{ImportVendor, OutputFormat};
use std::path::{Path, PathBuf};
use std::process::Command;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_policy::FILE_BYTES_MAX;
use tidegate_policy::import::{
    ImportRefusal, Imported, LineNote, Options, Vendor, find_native_nft_rule, import as convert,
};
use tidegate_policy::text;

/// Directories of administrative programs, which may be missing from a non-root user's `PATH`.
const SBIN: [&str; 2] = ["/usr/sbin", "/sbin"];

/// A configuration to import, read from a file or from a program's output.
struct ImportSource {
    name: String,
    text: String,
    /// A note on how the text's encoding was converted.
    remark: Option<String>,
}

/// Runs `policy import --from VENDOR [FILE]...`. Prints the policy to stdout, and the summary and notes to
/// stderr.
pub(super) fn import(
    (from, options): (ImportVendor, Options<'_>),
    files: &[PathBuf],
    verbose: bool,
    output: OutputFormat,
) -> VerbResult {
    let vendor = match from {
        ImportVendor::Junos => Vendor::Junos,
        ImportVendor::Fortios => Vendor::FortiOs,
        ImportVendor::Nftables => Vendor::Nftables,
        ImportVendor::Iptables => Vendor::Iptables,
    };
    check_flags(vendor, &options, files)?;
    let sources = match files {
        [] => in_force(vendor)?,
        _ => files.iter().map(|file| read(file)).collect::<Result<_, _>>()?,
    };
    let texts: Vec<_> = sources.iter().map(|source| source.text.as_str()).collect();
    let mut imported = convert(vendor, texts[0], &Options { further: &texts[1..], ..options }).map_err(
        |ImportRefusal { file, line, message, help }| {
            refusal(&sources[file].name, line, &message, help.as_deref())
        },
    )?;
    imported.remarks.extend(sources.into_iter().filter_map(|source| source.remark));
    if output == OutputFormat::Json {
        print_json(&imported)?;
        return verdict(&imported);
    }
    print(&imported.policy)?;
    if verbose {
        eprint!("{}{}", list("changed", &imported.notes), list("not imported", &imported.not_taken));
    }
    eprint!("{}", imported.summary(verbose));
    let exit = verdict(&imported)?;
    eprint!("{NEXT}");
    Ok(exit)
}

const NEXT: &str = "\
Save the policy as policy.toml, then:
  1. set the zone of each [[port]] in the node configuration files
  2. run `tidegate policy check policy.toml` to find rules that never match
  3. on a node, run `tidegate policy apply policy.toml --dry-run` to see the changes and affected sessions
";

/// Rejects arguments that do not apply to the selected vendor.
fn check_flags(vendor: Vendor, options: &Options<'_>, files: &[PathBuf]) -> Result<(), VerbFailure> {
    let is_linux = matches!(vendor, Vendor::Nftables | Vendor::Iptables);
    let linux = "nftables and iptables";
    let misplaced = [
        (is_linux && options.context.is_some(), "--context", "junos and fortios"),
        (vendor != Vendor::FortiOs && options.without_inspection, "--without-inspection", "fortios"),
        (!is_linux && !options.zones.is_empty(), "--zone", linux),
        (!is_linux && !options.addresses.is_empty(), "--address", linux),
        (!is_linux && files.len() > 1, "a second file", linux),
    ];
    match misplaced.into_iter().find(|(is_given, ..)| *is_given) {
        Some((_, what, sources)) => Err(VerbFailure::usage(format!(
            "{what} applies only to imports from {sources}; nothing was imported\n  \
             help: remove that argument"
        ))),
        None => Ok(()),
    }
}

fn read(file: &Path) -> Result<ImportSource, VerbFailure> {
    let name = file.display().to_string();
    let opened = std::fs::File::open(file).map_err(|e| {
        VerbFailure::usage(format!(
            "cannot read {name}: {e}\n  help: specify a text file that contains the configuration"
        ))
    })?;
    decode(name, opened)
}

fn decode(name: String, bytes: impl std::io::Read) -> Result<ImportSource, VerbFailure> {
    let (text, recoded) = text::read(bytes, FILE_BYTES_MAX)
        .and_then(text::any)
        .map_err(|e| refusal(&name, 0, &e.to_string(), e.help()))?;
    Ok(ImportSource { name, text, remark: recoded.map(|note| note.to_string()) })
}

/// Reads this machine's active ruleset. Each tool shows only part of it, so several are run. An additional
/// tool that is not installed is assumed to have created no rules.
fn in_force(vendor: Vendor) -> Result<Vec<ImportSource>, VerbFailure> {
    let first = if vendor == Vendor::Nftables { "nft -j list ruleset" } else { "iptables-save -c" };
    let missing = || {
        VerbFailure::usage(format!(
            "cannot run `{first}` because the program is not installed; nothing was imported\n  help: run \
             `{first}` on the router, save its output to a file, and import that file"
        ))
    };
    let mut sources = vec![run(first)?.ok_or_else(missing)?];
    let mut further = vec!["iptables-legacy-save -c", "ip6tables-legacy-save -c"];
    // Skip legacy tables that the kernel has not loaded, because querying them would load them.
    further.retain(|command| {
        let tables = if command.starts_with("ip6") { "ip6_tables_names" } else { "ip_tables_names" };
        std::fs::read(Path::new("/proc/net").join(tables)).is_ok_and(|names| !names.is_empty())
    });
    if vendor == Vendor::Iptables {
        refuse_tables_of_nft()?;
        further.push("ip6tables-save -c");
    } else if sources[0].text.contains("{\"xt\":") {
        further.extend(["iptables-nft-save -c", "ip6tables-nft-save -c"]);
    }
    for command in further {
        sources.extend(run(command)?);
    }
    if vendor == Vendor::Iptables {
        // Put non-empty output first: with `iptables-legacy`, the first command prints nothing.
        sources.sort_by_key(|source| !source.text.contains("COMMIT"));
    }
    Ok(sources)
}

/// Fails if `nft` has created tables that `iptables-save` does not show, because the import would lose their
/// drop rules.
fn refuse_tables_of_nft() -> Result<(), VerbFailure> {
    // Skip the check if `nft` is not installed or fails, as it does on a kernel without nftables.
    let Ok(Some(tables)) = run("nft list tables") else { return Ok(()) };
    let is_shown = |line: &&str| {
        let words: Vec<_> = line.split_whitespace().collect();
        matches!(
            words[..],
            [_, "ip" | "ip6", "filter" | "nat" | "mangle" | "raw" | "security"]
                | [_, "inet", "tidegate" | "tidegate_running"]
        )
    };
    match tables.text.lines().find(|line| line.starts_with("table ") && !is_shown(line)) {
        Some(table) => Err(VerbFailure::usage(format!(
            "nothing was imported, because `iptables-save` does not show the rules in the nftables \
             {table}\n  help: use `--from nftables`, which reads both nftables and iptables rules"
        ))),
        None => refuse_native_nft_rules(),
    }
}

/// Fails if `nft` has added rules to the iptables tables. `iptables-save` prints such rules without the
/// conditions that it does not understand.
fn refuse_native_nft_rules() -> Result<(), VerbFailure> {
    // Skip the check if `nft` is not installed or fails, as it does if it was built without JSON support.
    let Ok(Some(ruleset)) = run("nft -j list ruleset") else { return Ok(()) };
    match find_native_nft_rule(&ruleset.text) {
        Ok(None) => Ok(()),
        Ok(Some(rule)) => Err(VerbFailure::usage(format!(
            "nothing was imported, because `iptables-save` may omit parts of a rule that was added with \
             `nft` (chain {rule})\n  help: use `--from nftables`, which reads both nftables and iptables \
             rules"
        ))),
        Err(error) => Err(refusal(&ruleset.name, error.line, &error.message, error.help.as_deref())),
    }
}

/// Runs a command and returns its output, or `None` if the program is not installed.
fn run(command: &str) -> Result<Option<ImportSource>, VerbFailure> {
    let (program, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let failure = |why: &str| {
        VerbFailure::usage(format!(
            "`{command}` failed ({why}); nothing was imported\n  help: run the import as root, or save the \
             output of `{command}` to a file and import that file"
        ))
    };
    for path in [PathBuf::from(program)].into_iter().chain(SBIN.map(|folder| Path::new(folder).join(program)))
    {
        match Command::new(path).args(arguments.split(' ')).output() {
            Ok(done) if done.status.success() => {
                return decode(command.to_owned(), &done.stdout[..]).map(Some);
            }
            Ok(done) => {
                return Err(failure(
                    String::from_utf8_lossy(&done.stderr).lines().next().unwrap_or("the command failed"),
                ));
            }
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => return Err(failure(&e.to_string())),
        }
    }
    Ok(None)
}

fn refusal(name: &str, line: u32, why: &str, help: Option<&str>) -> VerbFailure {
    let place = if line > 0 { format!("{name}:{line}") } else { name.to_owned() };
    let help = help.map(|help| format!("\n  help: {help}")).unwrap_or_default();
    VerbFailure::usage(format!("{place}: {why}; nothing was imported{help}"))
}

/// Validates the imported policy like any other, so that an import that cannot be applied does not appear
/// successful. Returns `Exit::Degraded` if the policy is valid but the conversion is not exact.
fn verdict(imported: &Imported) -> VerbResult {
    let policy = &imported.policy;
    let (found, _) = tidegate_config::policy::check("imported policy", policy);
    let errors: String = found
        .iter()
        .filter(|d| d.severity == tidegate_policy::diagnostic::Severity::Error)
        .map(|d| d.render(Some(policy)))
        .collect();
    match errors.is_empty() {
        true if imported.is_complete() => Ok(Exit::Ok),
        true => Ok(Exit::Degraded),
        false => Err(VerbFailure::error(format!(
            "the imported policy has errors; fix them before applying it:\n{errors}"
        ))),
    }
}

fn list(what: &str, notes: &[LineNote]) -> String {
    let line = |note: &LineNote| {
        let place = note.place.clone().unwrap_or_else(|| format!("line {}", note.line));
        format!("{place}: {what}: {}\n  {}\n", note.reason, note.text)
    };
    notes.iter().map(line).collect()
}
