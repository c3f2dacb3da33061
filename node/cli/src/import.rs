//! The `policy import` command.

mod active_ruleset;
mod flowtables;
mod namespace;
mod nft_listing;
mod nft_script;
mod source;

use super::output::{print_json, print_verbatim};
use super::{ImportVendor, OutputFormat};
use active_ruleset::read_active_ruleset;
use source::{ImportSource, import_failure, read_source_file};
use std::path::PathBuf;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_import::{ImportError, ImportOptions, ImportResult, LineNote, Vendor, import as convert};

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
    let sources: Vec<ImportSource> = match files {
        [] => read_active_ruleset(vendor)?,
        _ => files.iter().map(|file| read_source_file(file)).collect::<Result<_, _>>()?,
    };
    let texts: Vec<&str> = sources.iter().map(|source| source.text.as_str()).collect();
    let mut script_remarks: Vec<String> = Vec::new();
    let script_json: Option<String> = match files.first() {
        Some(file) if vendor == Vendor::Nftables && nft_script::is_script(texts[0]) => {
            Some(nft_script::convert_to_json(
                file,
                texts[0],
                options.interfaces_by_zone,
                options.time_zone,
                &mut script_remarks,
            )?)
        }
        _ => None,
    };
    let main_text: &str = script_json.as_deref().unwrap_or(texts[0]);
    let options: ImportOptions<'_> = ImportOptions { extra_file_texts: &texts[1..], ..options };
    let mut imported: ImportResult = convert(vendor, main_text, &options).map_err(|error| {
        let ImportError { file_index, line, message, help }: ImportError = error;
        // A line number in the generated JSON is not a line number of the script.
        let line: u32 = if file_index == 0 && script_json.is_some() { 0 } else { line };
        import_failure(&sources[file_index].name, line, &message, help.as_deref())
    })?;
    imported.general_remarks.extend(script_remarks);
    imported.general_remarks.extend(sources.into_iter().filter_map(|source| source.encoding_note));
    if output == OutputFormat::Json {
        print_json(&imported)?;
        return validate_imported_policy(&imported);
    }
    print_verbatim(&imported.policy)?;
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
        (vendor != Vendor::Junos && !options.harmless_statements.is_empty(), "--harmless", "junos"),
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
