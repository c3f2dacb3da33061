//! Converts the configuration of another firewall to a policy file (`docs/reference/cli.md#tidegate-policy-import`),
//! so that operators can migrate their existing rules and timeouts.
//!
//! Every construct is converted, is known not to affect a verdict, or is reported. If a reported construct can
//! deny traffic, a deny is widened until it covers at least the original traffic, and a permit is narrowed or
//! omitted. Marks, helpers and limits without an equivalent are only reported. Each difference is reported once.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `tokenizer` | Tokenizes the input, handling quotes, comments and terminal artefacts |
//! | `junos/` | Imports Junos flow settings, zones, address books, applications, policies and NAT |
//! | `fortios/` | Imports FortiOS policies, their objects, NAT and `config system session-ttl` |
//! | `netfilter/` | Imports nftables and iptables filter and NAT chains |
//! | `draft` | Models the policy file that is being written |
//! | `prefixes` | Converts address ranges and wildcards to prefixes |
//! | `schedules` | Writes schedules |
//! | `address_lists` | Explains how to fill the address lists of the policy |
//! | `report` | Collects the import report |
//!
//! Call [`import`] with the text of the configuration. This crate must not perform I/O.
#![forbid(unsafe_code)]

mod address_lists;
mod draft;
mod fortios;
mod junos;
mod netfilter;
pub(crate) mod prefixes;
mod report;
mod schedules;
#[cfg(test)]
mod tests;
mod tokenizer;

pub use address_lists::ListToFill;
pub use netfilter::find_native_nft_rule;
pub use report::{ImportFinding, ImportSummary, TrafficEffect};

use serde::Serialize;
use std::net::IpAddr;

/// The type of configuration to import.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Vendor {
    /// Juniper Junos, in `set` or curly-brace format.
    Junos,
    /// Fortinet FortiOS.
    FortiOs,
    /// The output of `nft -j list ruleset`.
    Nftables,
    /// The output of `iptables-save` or `ip6tables-save`.
    Iptables,
}

/// Vendor-specific options of an import.
#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions<'a> {
    /// Junos and FortiOS: the logical system, tenant or VDOM to import instead of the main configuration.
    pub logical_system_or_vdom: Option<&'a str>,
    /// FortiOS: if true, policies that permit traffic with inspection become plain permits instead of denies.
    pub permit_without_inspection: bool,
    /// If true, ipsets, host names and denied Internet services become address lists for the operator to fill.
    pub use_address_lists: bool,
    /// The IANA name of the time zone for local times, unless the configuration states its own.
    pub time_zone: Option<&'a str>,
    /// Junos: the paths of unknown statements that deny nothing, according to the operator.
    pub harmless_statements: &'a [String],
    /// Junos: the name of the imported file, for [`ImportResult::reimport_command`].
    pub file_name: &'a str,
    /// nftables and iptables: zone names, each with its interfaces.
    pub interfaces_by_zone: &'a [(String, Vec<String>)],
    /// nftables and iptables: interface names, each with its addresses. A non-empty list must contain all
    /// addresses of the router.
    pub addresses_by_interface: &'a [(String, Vec<IpAddr>)],
    /// nftables and iptables: the contents of additional files, in `iptables-save` or `ip6tables-save`
    /// format.
    pub extra_file_texts: &'a [&'a str],
}

/// A report entry about one line of the input.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct LineNote {
    /// The 1-based line number, or 0 for nftables JSON, which has no meaningful lines.
    pub line: u32,
    /// The location if the line number is not sufficient: the table, chain and handle, or the file.
    #[serde(rename = "place", skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// The text of the line, without surrounding whitespace or a password.
    pub text: String,
    /// The reason why the line was not imported, or the change that was made to import it.
    pub reason: String,
}

/// The result of an import: the policy file and the report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ImportResult {
    /// The text of the policy file.
    pub policy: String,
    /// A human-readable summary of the policy, such as `2 rules, 3 zones`.
    #[serde(rename = "contents")]
    pub policy_summary: String,
    /// The number of lines that were imported. For nftables and iptables, this is the number of rules in
    /// reachable chains.
    #[serde(rename = "lines_taken")]
    pub lines_imported: u32,
    /// The lines that were not imported, in input order.
    #[serde(rename = "not_taken")]
    pub not_imported: Vec<LineNote>,
    /// Lines that were imported with a change that the operator should know about.
    pub notes: Vec<LineNote>,
    /// General remarks about the import.
    #[serde(rename = "remarks")]
    pub general_remarks: Vec<String>,
    /// All differences from the original configuration that affect traffic.
    pub findings: Vec<ImportFinding>,
    /// The zones that no effective permit rule leads from or to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones_without_traffic: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub address_lists: Vec<ListToFill>,
    /// The shell command that repeats a Junos import with all unknown statements declared harmless.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reimport_command: Option<String>,
}

/// An error that prevents the import. Displays as one line.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ImportError {
    /// The file that contains the error: 0 is the main file, followed by those in [`ImportOptions::extra_file_texts`].
    pub file_index: usize,
    /// The 1-based line number, or 0 if the error concerns the entire file or a rule or chain in nftables
    /// JSON.
    pub line: u32,
    pub message: String,
    /// Advice on how to fix the error.
    pub help: Option<String>,
}

impl ImportError {
    fn new(line: u32, message: impl Into<String>) -> Self {
        ImportError { file_index: 0, line, message: truncate_message(&message.into()), help: None }
    }

    fn in_file(self, file_index: usize) -> Self {
        ImportError { file_index, ..self }
    }

    fn with_help(self, help: impl Into<String>) -> Self {
        ImportError { help: Some(truncate_message(&help.into())), ..self }
    }
}

/// Converts a vendor's configuration, or the part that `options` selects, to a policy file. Does not panic on
/// any input. The caller should validate the result with [`tidegate_policy::check()`].
pub fn import(vendor: Vendor, text: &str, options: &ImportOptions<'_>) -> Result<ImportResult, ImportError> {
    // The nftables parser has more specific advice for an empty file.
    if text.trim().is_empty() && vendor != Vendor::Nftables {
        return Err(ImportError::new(0, "the file is empty").with_help("export the configuration again"));
    }
    let clean_text = tokenizer::strip_terminal_artefacts(text);
    let mut report = report::ImportReport::default();
    let draft = match vendor {
        Vendor::Junos => junos::import(&clean_text, options, &mut report)?,
        Vendor::FortiOs => fortios::import(&clean_text, options, &mut report)?,
        Vendor::Nftables | Vendor::Iptables => return netfilter::import(vendor, &clean_text, options),
    };
    Ok(report.finish(&clean_text, &draft))
}

/// Truncates a message, which may contain arbitrarily long names from the input, and replaces control
/// characters with spaces.
fn truncate_message(message: &str) -> String {
    const MAX_MESSAGE_CHARS: usize = 300;
    let replace_control = |c: char| if c.is_control() { ' ' } else { c };
    let mut truncated = message.chars().take(MAX_MESSAGE_CHARS).map(replace_control).collect::<String>();
    if message.chars().nth(MAX_MESSAGE_CHARS).is_some() {
        truncated.push_str("...");
    }
    truncated
}

/// Parses a number within `range`, or returns an error message that states the range.
fn parse_number(text: &str, range: std::ops::RangeInclusive<u32>) -> Result<u32, String> {
    match text.parse() {
        Ok(n) if range.contains(&n) => Ok(n),
        _ => Err(format!("{text} is not a number from {} to {}", range.start(), range.end())),
    }
}
