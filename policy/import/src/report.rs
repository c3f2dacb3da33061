//! Collects and formats the import report. Differences that affect traffic come first, and each appears once.

use super::address_lists::{self, ListToFill};
use super::draft::{DraftPolicy, DraftRule};
use super::{ImportResult, LineNote, truncate_message};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Ends the finding for a policer or shaper. Importing one would be a guess, because its scope and burst differ.
pub(super) const BANDWIDTH_ADVICE: &str =
    "To limit a rate, set `bandwidth` or `bandwidth_per_source` in a `[[limit]]`";

/// The effect of an [`ImportFinding`] on traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TrafficEffect {
    /// The imported rules deny more traffic than the source rules.
    DeniesMore,
    /// Permit rules were imported as deny rules, so that no later rule can permit their traffic.
    #[serde(rename = "denies_instead")]
    ImportedAsDeny,
    /// The imported rules permit less traffic than the source rules.
    PermitsLess,
    /// Permit rules were skipped.
    #[serde(rename = "left_out")]
    PermitSkipped,
    /// Another feature of the source that affects traffic was not imported.
    #[serde(rename = "missing")]
    NotImported,
}

/// A difference between the source and the imported policy that affects traffic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ImportFinding {
    /// Line number in the source, starting at 1. It is 0 for nftables JSON and for findings about an entire
    /// ruleset.
    pub line: u32,
    /// The location, if the line number is not enough: the table, chain and handle, or the file.
    #[serde(rename = "place", skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    pub effect: TrafficEffect,
    /// A description of the construct that could not be imported.
    pub reason: String,
    /// Names of the affected rules.
    #[serde(rename = "rules", skip_serializing_if = "Vec::is_empty")]
    pub affected_rules: Vec<String>,
}

/// Maximum number of findings in each section of a summary, unless all are requested. Findings about lost
/// rules (source rules whose function the policy does not provide) are always shown and do not count.
const MAX_FINDINGS_PER_SECTION: usize = 5;
/// Maximum number of rules listed for one finding in a summary. Rules whose function the imported policy does
/// not provide are always listed in full.
const MAX_RULES_SHOWN_PER_FINDING: usize = 3;

impl ImportFinding {
    /// Returns true if the finding lists lost rules: source rules whose function the imported policy does not
    /// provide.
    fn lists_rules_without_equivalent(&self) -> bool {
        matches!(
            self.effect,
            TrafficEffect::PermitSkipped | TrafficEffect::ImportedAsDeny | TrafficEffect::NotImported
        ) && !self.affected_rules.is_empty()
    }
}

/// Accumulates findings, notes and remarks during an import.
#[derive(Debug, Default)]
pub(crate) struct ImportReport {
    /// Remarks about the import in general.
    pub(crate) remarks: Vec<String>,
    /// Maps each reason and effect to its first line number and the affected rules.
    findings_by_reason_and_effect: BTreeMap<(String, TrafficEffect), (u32, Vec<String>)>,
    pub(crate) reimport_command: Option<String>,
    pub(crate) lines_imported: u32,
    pub(crate) not_imported_lines_with_reasons: Vec<(u32, String)>,
    pub(crate) notes_with_line_numbers: Vec<(u32, String)>,
}

impl ImportReport {
    /// Records a difference that affects traffic, with the affected rule if there is one. Findings with the
    /// same reason and effect are merged.
    pub(crate) fn add_finding(&mut self, line: u32, reason: &str, effect: TrafficEffect, rule: Option<&str>) {
        let (first_line, rules) = self
            .findings_by_reason_and_effect
            .entry((truncate_message(reason), effect))
            .or_insert((line, Vec::new()));
        *first_line = line.min(*first_line);
        if let Some(rule) = rule.map(truncate_message).filter(|rule| rules.last() != Some(rule)) {
            rules.push(rule);
        }
    }

    /// Renders the policy and builds the import result. Notes quote their lines from the source `text`.
    pub(crate) fn finish(mut self, text: &str, draft: &DraftPolicy) -> ImportResult {
        let findings = self.findings_by_reason_and_effect.into_iter();
        let findings = findings.map(|((reason, effect), (line, rules))| ImportFinding {
            line,
            location: None,
            effect,
            reason,
            affected_rules: rules,
        });
        let mut findings = findings.collect::<Vec<_>>();
        findings.sort_by_key(|finding| finding.line);
        let policy = draft.to_toml();
        let shadowed_rules: BTreeMap<u32, Option<u32>> = find_shadowed_rules(&policy, draft);
        let shadowed: Vec<String> = permits_behind_widened_denies(&shadowed_rules, draft);
        if let Some(first) = shadowed.first() {
            let more =
                if shadowed.len() > 1 { format!(" and {} more", shadowed.len() - 1) } else { String::new() };
            let message = format!(
                "Some deny rules were made broader during import, and now shadow these later permit rules: \
                 {first}{more}"
            );
            self.remarks.push(message);
        }
        ImportResult {
            policy,
            policy_summary: draft.describe_contents(),
            lines_imported: self.lines_imported,
            not_imported: quote_source_lines(&mut self.not_imported_lines_with_reasons, text),
            notes: quote_source_lines(&mut self.notes_with_line_numbers, text),
            general_remarks: self.remarks.iter().map(|remark| truncate_message(remark)).collect(),
            findings,
            zones_without_traffic: zones_without_traffic(&shadowed_rules, draft),
            address_lists: draft.address_list.iter().map(ListToFill::from).collect(),
            reimport_command: self.reimport_command,
        }
    }
}

/// Returns the indexes of the rules that never match, each with the rule that shadows it, if there is one.
fn find_shadowed_rules(policy: &str, draft: &DraftPolicy) -> BTreeMap<u32, Option<u32>> {
    // Checking a large policy takes seconds, and only a deny can take all traffic from a permit.
    if draft.rule.iter().all(|rule| rule.action == "permit") {
        return BTreeMap::new();
    }
    tidegate_policy::check(policy, "import").parsed_policy.map(|file| file.shadowed_rules).unwrap_or_default()
}

/// Returns the zones that are neither the source nor the destination of a permit rule that can match.
fn zones_without_traffic(shadowed_rules: &BTreeMap<u32, Option<u32>>, draft: &DraftPolicy) -> Vec<String> {
    let is_effective = |(index, rule): &(u32, &DraftRule)| {
        rule.action == "permit" && rule.enabled != Some(false) && !shadowed_rules.contains_key(index)
    };
    let permitted: BTreeSet<&str> = (0..)
        .zip(&draft.rule)
        .filter(is_effective)
        .flat_map(|(_, rule)| [rule.from_zone.as_str(), rule.to_zone.as_str()])
        .collect();
    let names = draft.zones.iter().map(|zone| &zone.name);
    names.filter(|name| !permitted.contains("any") && !permitted.contains(name.as_str())).cloned().collect()
}

/// Returns the permit rules that are shadowed by an earlier deny rule that the import widened.
fn permits_behind_widened_denies(
    shadowed_rules: &BTreeMap<u32, Option<u32>>,
    draft: &DraftPolicy,
) -> Vec<String> {
    let is_widened = |shadowing_rule: u32| {
        draft.rule.get(shadowing_rule as usize).is_some_and(|rule| rule.denies_more_than_original)
    };
    let shadowed = shadowed_rules.iter().filter(|(_, shadowing_rule)| shadowing_rule.is_some_and(is_widened));
    let shadowed = shadowed.filter_map(|(rule, _)| draft.rule.get(*rule as usize));
    shadowed
        .filter(|rule| rule.action == "permit")
        .map(|rule| format!("{} ({} to {})", rule.name, rule.from_zone, rule.to_zone))
        .collect()
}

/// Cuts a source line off after a keyword that introduces a credential, or the URL of a feed, which may contain one.
fn without_credentials(line: &str) -> String {
    const KEYWORD_ENDINGS: [&str; 5] =
        ["password", "passwd", "secret", "pre-shared-key", "authentication-key"];
    let words: Vec<&str> = line.split_whitespace().collect();
    let keyword: Option<usize> = match words[..] {
        ["set", "resource" | "username" | "user-agent", ..] => Some(1),
        _ => words.iter().position(|word| KEYWORD_ENDINGS.iter().any(|ending| word.ends_with(ending))),
    };
    match keyword {
        Some(at) if at + 1 < words.len() => format!("{} ...", words[..=at].join(" ")),
        _ => line.to_owned(),
    }
}

/// Sorts the notes by line number and attaches the text of the source line to each.
fn quote_source_lines(notes: &mut [(u32, String)], text: &str) -> Vec<LineNote> {
    notes.sort_by_key(|(line, _)| *line);
    let mut lines = (1..).zip(text.lines()).peekable();
    let quoted = notes.iter().map(|(line, reason)| {
        while lines.next_if(|(number, _)| number < line).is_some() {}
        let text = lines.peek().map_or("", |(_, text)| text.trim());
        LineNote {
            line: *line,
            location: None,
            text: truncate_message(&without_credentials(text)),
            reason: truncate_message(reason),
        }
    });
    quoted.collect()
}

impl ImportResult {
    /// Returns true if the import found no differences that affect traffic.
    pub fn has_no_traffic_differences(&self) -> bool {
        self.findings.is_empty()
    }

    /// Returns a summary for the user. It lists every source rule whose function was lost and the first few
    /// other differences, or all differences if `verbose` is set.
    pub fn summary(&self, verbose: bool) -> ImportSummary<'_> {
        ImportSummary { import_result: self, verbose }
    }
}

/// A multi-line summary of an import, formatted through `Display`.
#[derive(Clone, Copy, Debug)]
pub struct ImportSummary<'i> {
    import_result: &'i ImportResult,
    verbose: bool,
}

impl fmt::Display for ImportSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ImportResult {
            general_remarks: remarks,
            findings,
            policy_summary: contents,
            lines_imported,
            not_imported,
            notes,
            zones_without_traffic,
            address_lists,
            reimport_command,
            ..
        } = self.import_result;
        if !zones_without_traffic.is_empty() {
            writeln!(
                f,
                "The imported policy permits no traffic from or to {}: {}",
                if zones_without_traffic.len() == 1 { "this zone" } else { "these zones" },
                zones_without_traffic.join(", ")
            )?;
        }
        remarks.iter().try_for_each(|remark| writeln!(f, "{remark}"))?;
        let (missing, changed): (Vec<_>, Vec<_>) =
            findings.iter().partition(|finding| finding.effect == TrafficEffect::NotImported);
        self.write_section(
            f,
            "Some rules were skipped or made stricter, so traffic that worked before may now fail:",
            &changed,
        )?;
        self.write_section(
            f,
            "These features were not imported, or work differently in Tidegate:",
            &missing,
        )?;
        if let Some(command) = reimport_command {
            writeln!(
                f,
                "If you have checked that these unknown statements deny nothing, import again with:"
            )?;
            writeln!(f, "  {command}")?;
        }
        address_lists::write_instructions(f, address_lists)?;
        write!(
            f,
            "Imported {contents} from {lines_imported} line{}",
            if *lines_imported == 1 { "" } else { "s" }
        )?;
        match not_imported.len() + notes.len() {
            0 => writeln!(f),
            n if self.verbose => writeln!(f, "; input lines changed or not imported: {n}"),
            n => writeln!(f, "; input lines changed or not imported: {n} (`--verbose` lists them)"),
        }
    }
}

impl ImportSummary<'_> {
    fn write_section(
        &self,
        f: &mut fmt::Formatter<'_>,
        title: &str,
        findings: &[&ImportFinding],
    ) -> fmt::Result {
        let limit = |limit: usize| if self.verbose { usize::MAX } else { limit };
        if !findings.is_empty() {
            writeln!(f, "{title}")?;
        }
        let mut last_reason = None;
        let mut minor_findings = 0;
        for finding in findings {
            minor_findings += usize::from(!finding.lists_rules_without_equivalent());
            if !finding.lists_rules_without_equivalent() && minor_findings > limit(MAX_FINDINGS_PER_SECTION) {
                continue;
            }
            if last_reason.replace(&finding.reason) != Some(&finding.reason) {
                let location = finding.location.clone().unwrap_or_else(|| format!("line {}", finding.line));
                writeln!(f, "  {location}: {}", finding.reason)?;
            }
            let effect_label = match finding.effect {
                TrafficEffect::DeniesMore => "made stricter (denies more)",
                TrafficEffect::ImportedAsDeny => "imported as a deny rule",
                TrafficEffect::PermitsLess => "made stricter (permits less)",
                TrafficEffect::PermitSkipped => "skipped",
                TrafficEffect::NotImported if finding.affected_rules.is_empty() => continue,
                TrafficEffect::NotImported => "affected rules",
            };
            let total = finding.affected_rules.len();
            let shown = if finding.lists_rules_without_equivalent() {
                total
            } else {
                total.min(limit(MAX_RULES_SHOWN_PER_FINDING))
            };
            write!(f, "    {effect_label}: {}", finding.affected_rules[..shown].join(", "))?;
            match total - shown {
                0 => writeln!(f)?,
                more => writeln!(f, " and {more} more")?,
            }
        }
        match minor_findings.saturating_sub(limit(MAX_FINDINGS_PER_SECTION)) {
            0 => Ok(()),
            more => writeln!(f, "  and {more} more (`--verbose` lists them)"),
        }
    }
}
