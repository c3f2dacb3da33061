//! Parses the output of `iptables-save` and `ip6tables-save`, and hand-written files for `iptables-restore`.

use super::super::ImportError;
use super::encoding::IpFamily;
use super::iptables_guards::FileFacts;
use super::iptables_table::{TableBuilder, TableLine};
use super::ruleset::{Ruleset, Table};
use std::collections::BTreeSet;

const EXPORT_HELP: &str = "run `iptables-save -c` as root and import its output";
const REPEATED_TABLE_HELP: &str = "`iptables-restore` keeps only the last section for a table. Merge the sections, \
    or move the IPv6 tables to a second file";

/// Adds the tables of a file to `ruleset`, and returns the address families that the file covers.
pub(super) fn parse(
    text: &str,
    file_index: usize,
    ruleset: &mut Ruleset,
) -> Result<Vec<IpFamily>, ImportError> {
    let mut family = detect_family(text, file_index, ruleset);
    let mut families = Vec::new();
    let mut is_from_iptables_nft: bool = false;
    let facts: FileFacts = FileFacts::scan(text);
    let mut tables_since_header: BTreeSet<&str> = BTreeSet::new();
    let mut open_table: Option<(TableBuilder<'_>, u32)> = None;
    for (line_number, line) in (1..).zip(text.lines().map(str::trim)) {
        if let Some(comment) = line.strip_prefix('#') {
            reject_incomplete_export(comment, line_number, ruleset)?;
            if let Some(header_family) = family_in_header(line) {
                (family, is_from_iptables_nft) = (header_family, line.contains("(nf_tables)"));
                tables_since_header.clear();
            }
            continue;
        }
        let Some((builder, _)) = &mut open_table else {
            if let Some(name) = line.strip_prefix('*') {
                let table = Table {
                    name: name.into(),
                    family: Some(family),
                    is_from_iptables_save: true,
                    is_from_iptables_nft,
                    ..Table::default()
                };
                let builder: TableBuilder<'_> = TableBuilder::new(table, &facts)
                    .ok_or_else(|| line_error(line_number, &format!("unknown iptables table `{name}`")))?;
                if !tables_since_header.insert(name) {
                    let message: String = format!("table `{name}` appears twice");
                    return Err(ImportError::new(line_number, message).with_help(REPEATED_TABLE_HELP));
                }
                open_table = Some((builder, line_number));
            } else if is_rule_or_command(line) {
                return Err(line_error(
                    line_number,
                    "this line is outside a table (expected a header such as `*filter` before it)",
                ));
            }
            // Ignore prompts and other terminal output outside a table.
            continue;
        };
        if line == "COMMIT" {
            ruleset.tables.extend(open_table.take().map(|(builder, _)| builder.table));
            families.push(family);
        } else if !line.is_empty() {
            builder
                .apply_line(&TableLine { file_index, line_number, text: line, family }, ruleset)
                .map_err(|message| line_error(line_number, &message))?;
        }
    }
    if let Some((builder, line)) = open_table {
        let message: String =
            format!("the file ends inside table `{}`, before its COMMIT", builder.table.name);
        return Err(ImportError::new(line, message).with_help(EXPORT_HELP));
    }
    // `iptables-save` prints nothing if the family has no rules, so an additional file may be empty.
    let is_blank = text.lines().all(|line| line.trim().is_empty() || line.starts_with('#'));
    if families.is_empty() && !(is_blank && file_index > 0) {
        let help =
            if text.contains("\"nftables\"") { "import it with `--from nftables`" } else { EXPORT_HELP };
        return Err(ImportError::new(0, "the file is not iptables-save output").with_help(help));
    }
    families.push(family);
    Ok(families)
}

/// Returns true if a line defines or changes rules, unlike a prompt or other terminal output.
fn is_rule_or_command(line: &str) -> bool {
    line.starts_with(['-', ':'])
        || line.starts_with('[') && line.contains("] -A ")
        || ["iptables -", "ip6tables -"].iter().any(|command| line.starts_with(command))
            && line.contains(" -j ")
}

fn line_error(line_number: u32, message: &str) -> ImportError {
    ImportError::new(line_number, message).with_help(EXPORT_HELP)
}

/// Fails if a comment is a warning from `iptables-save` that some of the firewall's rules are not in the file.
fn reject_incomplete_export(comment: &str, line_number: u32, ruleset: &Ruleset) -> Result<(), ImportError> {
    // A table that iptables cannot display is not an error if the nftables JSON contains that table.
    if (comment.contains("is incompatible") || comment.contains("contains incompatible"))
        && !ruleset
            .tables
            .iter()
            .any(|table| !table.is_from_iptables_save && comment.contains(&format!("`{}'", table.name)))
    {
        let message = "this table was modified with nft, and iptables-save cannot show it";
        let help: &str = "save the output of `nft -j list ruleset` to a file. Then import both \
            files with `--from nftables`, and list the nft file first";
        return Err(ImportError::new(line_number, message).with_help(help));
    }
    if comment.contains("iptables-legacy tables present")
        || comment.contains("ip6tables-legacy tables present")
    {
        let help = "save those rules to a second file with `iptables-legacy-save`. Then delete the \
            warning, and import both files together";
        return Err(ImportError::new(
            line_number,
            "this file is incomplete: the warning on this line says that the firewall also has \
             iptables-legacy rules",
        )
        .with_help(help));
    }
    Ok(())
}

fn family_in_header(line: &str) -> Option<IpFamily> {
    let program = line.strip_prefix("# Generated by ")?;
    [("ip6tables", IpFamily::V6), ("iptables", IpFamily::V4)]
        .into_iter()
        .find(|(name, _)| program.starts_with(name))
        .map(|(_, family)| family)
}

/// Determines the file's address family from its header, or else from the addresses in its rules. Without
/// either, a file that follows an IPv4 file is assumed to be IPv6.
fn detect_family(text: &str, file: usize, ruleset: &Ruleset) -> IpFamily {
    let by_address = || {
        let rules = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let tokens: Vec<_> = rules.flat_map(str::split_whitespace).collect();
        let address =
            tokens.windows(2).find(|pair| matches!(pair[0], "-s" | "-d" | "--source" | "--destination"))?[1];
        Some(if address.contains(':') { IpFamily::V6 } else { IpFamily::V4 })
    };
    let has_v4 =
        ruleset.tables.iter().any(|table| table.is_from_iptables_save && table.family == Some(IpFamily::V4));
    let by_order = if file > 0 && has_v4 { IpFamily::V6 } else { IpFamily::V4 };
    text.lines().find_map(family_in_header).or_else(by_address).unwrap_or(by_order)
}
