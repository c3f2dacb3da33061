//! Turns the configuration of other firewalls into a policy file (`docs/reference/cli.md#policy-import`).
//!
//! Why it exists: operators bring timeouts and rules that have grown for years. The result never lets pass what the
//! source denies. What has a counterpart is taken over exactly. Of the rest, a deny is widened until it denies at least
//! what it denies in the source, and a permit is narrowed or left out. Each such thing is named once.
//!
//! | file | holds |
//! |---|---|
//! | `words` | words, quotes, comments, and what a terminal leaves in a text |
//! | `junos/` | Junos: flow settings, zones, address books, applications, policies |
//! | `fortios` | FortiOS: `config system session-ttl` |
//! | `netfilter/` | nftables and iptables: filter and NAT chains |
//! | `draft` | the policy file that is being written |
//! | `report` | what there is to say about it |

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

/// Whose configuration it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Vendor {
    /// Juniper Junos, as `set` lines or in braces.
    Junos,
    /// Fortinet FortiOS.
    FortiOs,
    /// What `nft -j list ruleset` prints.
    Nftables,
    /// What `iptables-save` or `ip6tables-save` prints.
    Iptables,
}

/// What an import is told beside the configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options<'a> {
    /// Junos and FortiOS: the logical system, tenant or VDOM to import, in place of the main one.
    pub context: Option<&'a str>,
    /// FortiOS: rules that permit with inspection become plain permits.
    pub without_inspection: bool,
    /// nftables and iptables: zones, each with its interfaces.
    pub zones: &'a [(String, Vec<String>)],
    /// nftables and iptables: interfaces, each with its addresses. If there are any, the router has no others.
    pub addresses: &'a [(String, Vec<IpAddr>)],
    /// nftables and iptables: the texts of further files, as `iptables-save` or `ip6tables-save` prints them.
    pub further: &'a [&'a str],
}

/// A line of the source, and what there is to say about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct LineNote {
    /// Line in the source, from 1.
    pub line: u32,
    /// Where it is, if the line does not tell: table, chain and handle, or which file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    /// The line, without the blanks around it.
    pub text: String,
    /// Why it was not taken, or what was changed in taking it.
    pub reason: String,
}

/// What an import made.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Imported {
    /// The policy file.
    pub policy: String,
    /// How much of what it holds, for people.
    pub contents: String,
    /// Lines that were taken over.
    pub lines_taken: u32,
    /// Every line that was not, in the order of the source.
    pub not_taken: Vec<LineNote>,
    /// Lines that were taken over with a change that an operator should know of.
    pub notes: Vec<LineNote>,
    /// What holds for the whole import.
    pub remarks: Vec<String>,
    /// Every difference from the source that decides about traffic.
    pub findings: Vec<ImportFinding>,
}

/// Why nothing is imported. Displays as one line.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct ImportRefusal {
    /// Which file it is about: 0 is the first, then those of [`Options::further`].
    pub file: usize,
    /// Line in the source, from 1; 0 if it is about the whole.
    pub line: u32,
    /// The reason.
    pub message: String,
    /// What to do about it.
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

/// Reads a vendor's configuration, or the part of it that the options name. Whatever
/// the text, it never panics; the result is a file for [`super::check()`].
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

/// A message at a sensible length, whatever names the source has, and without control characters.
fn clip(message: &str) -> String {
    const CHARACTERS_MAX: usize = 300;
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    let mut clipped = message.chars().take(CHARACTERS_MAX).map(plain).collect::<String>();
    if message.chars().nth(CHARACTERS_MAX).is_some() {
        clipped.push_str("...");
    }
    clipped
}

/// A number in a range, as a vendor's manual bounds it; else why not.
fn number(text: &str, range: std::ops::RangeInclusive<u32>) -> Result<u32, String> {
    match text.parse() {
        Ok(n) if range.contains(&n) => Ok(n),
        _ => Err(format!("{text} is not a number from {} to {}", range.start(), range.end())),
    }
}
