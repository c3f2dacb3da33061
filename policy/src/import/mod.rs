//! Converts the configuration of another firewall to a policy file (`docs/reference/cli.md#policy-import`),
//! so that operators can migrate their existing rules and timeouts.
//!
//! Features that have an equivalent are imported exactly. Otherwise, a deny is widened until it covers at
//! least the original traffic, and a permit is narrowed or omitted. Some features, such as rate limits,
//! screens and Junos interface filters, are not imported at all, so the result may permit traffic that they
//! blocked. Each such difference is reported once.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `words` | Tokenizes the input, handling quotes, comments and terminal artefacts |
//! | `junos/` | Imports Junos flow settings, zones, address books, applications, policies and NAT |
//! | `fortios/` | Imports FortiOS policies, their objects, NAT and `config system session-ttl` |
//! | `netfilter/` | Imports nftables and iptables filter and NAT chains |
//! | `draft` | Models the policy file that is being written |
//! | `report` | Collects the import report |

mod draft;
mod fortios;
mod junos;
mod netfilter;
mod report;
#[cfg(test)]
mod tests;
mod words;

pub use netfilter::find_native_nft_rule;
pub use report::{Effect, ImportFinding, ImportSummary};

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
pub struct Options<'a> {
    /// Junos and FortiOS: the logical system, tenant or VDOM to import instead of the main configuration.
    pub context: Option<&'a str>,
    /// FortiOS: if true, policies that permit traffic with inspection become plain permits instead of denies.
    pub without_inspection: bool,
    /// nftables and iptables: zone names, each with its interfaces.
    pub zones: &'a [(String, Vec<String>)],
    /// nftables and iptables: interface names, each with its addresses. A non-empty list must contain all
    /// addresses of the router.
    pub addresses: &'a [(String, Vec<IpAddr>)],
    /// nftables and iptables: the contents of additional files, in `iptables-save` or `ip6tables-save`
    /// format.
    pub further: &'a [&'a str],
}

/// A report entry about one line of the input.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct LineNote {
    /// The 1-based line number, or 0 for nftables JSON, which has no meaningful lines.
    pub line: u32,
    /// The location if the line number is not sufficient: the table, chain and handle, or the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    /// The text of the line, without surrounding whitespace.
    pub text: String,
    /// The reason why the line was not imported, or the change that was made to import it.
    pub reason: String,
}

/// The result of an import: the policy file and the report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Imported {
    /// The text of the policy file.
    pub policy: String,
    /// A human-readable summary of the policy, such as `2 rules, 3 zones`.
    pub contents: String,
    /// The number of lines that were imported. For nftables and iptables, this is the number of rules in
    /// reachable chains.
    pub lines_taken: u32,
    /// The lines that were not imported, in input order.
    pub not_taken: Vec<LineNote>,
    /// Lines that were imported with a change that the operator should know about.
    pub notes: Vec<LineNote>,
    /// General remarks about the import.
    pub remarks: Vec<String>,
    /// All differences from the original configuration that affect traffic.
    pub findings: Vec<ImportFinding>,
}

/// An error that prevents the import. Displays as one line.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ImportRefusal {
    /// The file that contains the error: 0 is the main file, followed by those in [`Options::further`].
    pub file: usize,
    /// The 1-based line number, or 0 if the error concerns the entire file or a rule or chain in nftables
    /// JSON.
    pub line: u32,
    pub message: String,
    /// Advice on how to fix the error.
    pub help: Option<String>,
}

impl ImportRefusal {
    fn new(line: u32, message: impl Into<String>) -> Self {
        ImportRefusal { file: 0, line, message: clip(&message.into()), help: None }
    }

    fn in_file(self, file: usize) -> Self {
        ImportRefusal { file, ..self }
    }

    fn help(self, help: impl Into<String>) -> Self {
        ImportRefusal { help: Some(clip(&help.into())), ..self }
    }
}

/// Converts a vendor's configuration, or the part that `options` selects, to a policy file. Does not panic on
/// any input. The caller should validate the result with [`super::check()`].
pub fn import(vendor: Vendor, text: &str, options: &Options<'_>) -> Result<Imported, ImportRefusal> {
    if text.trim().is_empty() {
        return Err(ImportRefusal::new(0, "the file is empty").help("export the configuration again"));
    }
    let shown = words::as_shown(text);
    let mut report = report::ImportReport::default();
    let draft = match vendor {
        Vendor::Junos => junos::read(&shown, options.context, &mut report)?,
        Vendor::FortiOs => fortios::read(&shown, options, &mut report)?,
        Vendor::Nftables | Vendor::Iptables => return netfilter::import(vendor, &shown, options),
    };
    Ok(report.finish(&shown, &draft))
}

/// Truncates a message, which may contain arbitrarily long names from the input, and replaces control
/// characters with spaces.
fn clip(message: &str) -> String {
    const CHARACTERS_MAX: usize = 300;
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    let mut clipped = message.chars().take(CHARACTERS_MAX).map(plain).collect::<String>();
    if message.chars().nth(CHARACTERS_MAX).is_some() {
        clipped.push_str("...");
    }
    clipped
}

/// Parses a number within `range`, or returns an error message that states the range.
fn number(text: &str, range: std::ops::RangeInclusive<u32>) -> Result<u32, String> {
    match text.parse() {
        Ok(n) if range.contains(&n) => Ok(n),
        _ => Err(format!("{text} is not a number from {} to {}", range.start(), range.end())),
    }
}
