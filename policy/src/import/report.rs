//! Collects and formats the import report. Differences that affect traffic come first, and each appears once.

use super::draft::Draft;
use super::{Imported, LineNote, clip};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// The effect of an [`ImportFinding`] on traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// The imported rules deny more traffic than the source rules.
    DeniesMore,
    /// Permit rules were imported as deny rules, so that no later rule can permit their traffic.
    DeniesInstead,
    /// The imported rules permit less traffic than the source rules.
    PermitsLess,
    /// Permit rules were skipped.
    LeftOut,
    /// Another feature of the source that affects traffic was not imported.
    Missing,
}

/// A difference between the source and the imported policy that affects traffic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ImportFinding {
    /// Line number in the source, starting at 1. It is 0 for nftables JSON and for findings about an entire
    /// ruleset.
    pub line: u32,
    /// The location, if the line number is not enough: the table, chain and handle, or the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    pub effect: Effect,
    /// A description of the construct that could not be imported.
    pub reason: String,
    /// Names of the affected rules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
}

/// Maximum number of findings in each section of a summary, unless all are requested. Findings about lost
/// rules (source rules whose function the policy does not provide) are always shown and do not count.
const SHOWN_MAX: usize = 5;
/// Maximum number of rules listed for one finding in a summary. Rules whose function the imported policy does
/// not provide are always listed in full.
const RULES_SHOWN_MAX: usize = 3;

impl ImportFinding {
    /// Returns true if the finding lists lost rules: source rules whose function the imported policy does not
    /// provide.
    fn loses_rules(&self) -> bool {
        matches!(self.effect, Effect::LeftOut | Effect::DeniesInstead | Effect::Missing)
            && !self.rules.is_empty()
    }
}

/// Accumulates findings, notes and remarks during an import.
#[derive(Debug, Default)]
pub(super) struct ImportReport {
    /// Remarks about the import in general.
    pub(super) remarks: Vec<String>,
    /// Maps each reason and effect to its first line number and the affected rules.
    findings: BTreeMap<(String, Effect), (u32, Vec<String>)>,
    pub(super) lines_taken: u32,
    pub(super) not_taken: Vec<(u32, String)>,
    pub(super) notes: Vec<(u32, String)>,
}

impl ImportReport {
    /// Records a difference that affects traffic, with the affected rule if there is one. Findings with the
    /// same reason and effect are merged.
    pub(super) fn finding(&mut self, line: u32, reason: &str, effect: Effect, rule: Option<&str>) {
        let (first, rules) = self.findings.entry((clip(reason), effect)).or_insert((line, Vec::new()));
        *first = line.min(*first);
        if let Some(rule) = rule.map(clip).filter(|rule| rules.last() != Some(rule)) {
            rules.push(rule);
        }
    }

    /// Renders the policy and builds the import result. Notes quote their lines from the source `text`.
    pub(super) fn finish(mut self, text: &str, draft: &Draft) -> Imported {
        let findings = self.findings.into_iter();
        let findings = findings.map(|((reason, effect), (line, rules))| ImportFinding {
            line,
            place: None,
            effect,
            reason,
            rules,
        });
        let mut findings = findings.collect::<Vec<_>>();
        findings.sort_by_key(|finding| finding.line);
        let policy = draft.text();
        let lost = without_effect(&policy, draft);
        if let Some(first) = lost.first() {
            let more = if lost.len() > 1 { format!(" and {} more", lost.len() - 1) } else { String::new() };
            let said = format!(
                "Some deny rules were made broader during import, and now shadow these later permit rules: \
                 {first}{more}"
            );
            self.remarks.push(said);
        }
        Imported {
            policy,
            contents: draft.contents(),
            lines_taken: self.lines_taken,
            not_taken: quote(&mut self.not_taken, text),
            notes: quote(&mut self.notes, text),
            remarks: self.remarks.iter().map(|remark| clip(remark)).collect(),
            findings,
        }
    }
}

/// Returns the permit rules that are shadowed by an earlier deny rule that the import broadened.
fn without_effect(policy: &str, draft: &Draft) -> Vec<String> {
    let denies_more = |by: u32| draft.rule.get(by as usize).is_some_and(|rule| rule.widened);
    if !draft.rule.iter().any(|rule| rule.widened) {
        return Vec::new();
    }
    let Some(file) = super::super::check(policy, "import").file else { return Vec::new() };
    let covered = file.shadowed.iter().filter(|(_, by)| by.is_some_and(denies_more));
    let covered = covered.filter_map(|(rule, _)| draft.rule.get(*rule as usize));
    covered
        .filter(|rule| rule.action == "permit")
        .map(|rule| format!("{} ({} to {})", rule.name, rule.from, rule.to))
        .collect()
}

/// Sorts the notes by line number and attaches the text of the source line to each.
fn quote(notes: &mut [(u32, String)], text: &str) -> Vec<LineNote> {
    notes.sort_by_key(|(line, _)| *line);
    let mut lines = (1..).zip(text.lines()).peekable();
    let quoted = notes.iter().map(|(line, reason)| {
        while lines.next_if(|(number, _)| number < line).is_some() {}
        let text = lines.peek().map_or("", |(_, text)| text.trim());
        LineNote { line: *line, place: None, text: clip(text), reason: clip(reason) }
    });
    quoted.collect()
}

impl Imported {
    /// Returns true if the import found no differences that affect traffic.
    pub fn is_complete(&self) -> bool {
        self.findings.is_empty()
    }

    /// Returns a summary for the user. It lists every source rule whose function was lost and the first few
    /// other differences, or all differences if `everything` is set.
    pub fn summary(&self, everything: bool) -> ImportSummary<'_> {
        ImportSummary { imported: self, everything }
    }
}

/// A multi-line summary of an import, formatted through `Display`.
#[derive(Clone, Copy, Debug)]
pub struct ImportSummary<'i> {
    imported: &'i Imported,
    everything: bool,
}

impl fmt::Display for ImportSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Imported { remarks, findings, contents, lines_taken, not_taken, notes, .. } = self.imported;
        remarks.iter().try_for_each(|remark| writeln!(f, "{remark}"))?;
        let (missing, changed): (Vec<_>, Vec<_>) =
            findings.iter().partition(|finding| finding.effect == Effect::Missing);
        self.section(
            f,
            "Some rules were skipped or made stricter, so traffic that worked before may now fail:",
            &changed,
        )?;
        self.section(f, "These features were not imported, or work differently in Tidegate:", &missing)?;
        write!(f, "Imported {contents} from {lines_taken} line{}", if *lines_taken == 1 { "" } else { "s" })?;
        match not_taken.len() + notes.len() {
            0 => writeln!(f),
            n if self.everything => writeln!(f, "; input lines changed or not imported: {n}"),
            n => writeln!(f, "; input lines changed or not imported: {n} (`--verbose` lists them)"),
        }
    }
}

impl ImportSummary<'_> {
    fn section(&self, f: &mut fmt::Formatter<'_>, title: &str, findings: &[&ImportFinding]) -> fmt::Result {
        let most = |most: usize| if self.everything { usize::MAX } else { most };
        if !findings.is_empty() {
            writeln!(f, "{title}")?;
        }
        let mut reason = None;
        let mut others = 0;
        for finding in findings {
            others += usize::from(!finding.loses_rules());
            if !finding.loses_rules() && others > most(SHOWN_MAX) {
                continue;
            }
            if reason.replace(&finding.reason) != Some(&finding.reason) {
                let place = finding.place.clone().unwrap_or_else(|| format!("line {}", finding.line));
                writeln!(f, "  {place}: {}", finding.reason)?;
            }
            let what = match finding.effect {
                Effect::DeniesMore => "made stricter (denies more)",
                Effect::DeniesInstead => "imported as a deny rule",
                Effect::PermitsLess => "made stricter (permits less)",
                Effect::LeftOut => "skipped",
                Effect::Missing if finding.rules.is_empty() => continue,
                Effect::Missing => "affected rules",
            };
            let all = finding.rules.len();
            let shown = if finding.loses_rules() { all } else { all.min(most(RULES_SHOWN_MAX)) };
            write!(f, "    {what}: {}", finding.rules[..shown].join(", "))?;
            match all - shown {
                0 => writeln!(f)?,
                more => writeln!(f, " and {more} more")?,
            }
        }
        match others.saturating_sub(most(SHOWN_MAX)) {
            0 => Ok(()),
            more => writeln!(f, "  and {more} more (`--verbose` lists them)"),
        }
    }
}
