//! What an import has to say: differences that decide about traffic first, each once.

use super::draft::Draft;
use super::{Imported, LineNote, clip};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// What a [`ImportFinding`] does to the traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// Rules deny more than in the source.
    DeniesMore,
    /// Rules permit in the source and deny here, so that no later rule lets their traffic pass.
    DeniesInstead,
    /// Rules permit less than in the source.
    PermitsLess,
    /// Rules are left out: they permit in the source.
    LeftOut,
    /// Something else decides about traffic in the source, and is not here.
    Missing,
}

/// A difference from the source that decides about traffic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ImportFinding {
    /// Line in the source, from 1.
    pub line: u32,
    /// Where it is, if the line does not tell: table, chain and handle, or which file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    /// What it does.
    pub effect: Effect,
    /// What cannot be taken over.
    pub reason: String,
    /// The rules that it changes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
}

/// Findings of each kind in a summary, beside those of lost rules: these are all named.
const SHOWN_MAX: usize = 5;
/// Rules named for one finding in a summary, unless they are lost.
const RULES_SHOWN_MAX: usize = 3;

impl ImportFinding {
    /// Whether it names rules whose work is not done here.
    fn loses_rules(&self) -> bool {
        matches!(self.effect, Effect::LeftOut | Effect::DeniesInstead | Effect::Missing)
            && !self.rules.is_empty()
    }
}

/// Collects what an import has to say.
#[derive(Debug, Default)]
pub(super) struct ImportReport {
    /// What holds for the whole import.
    pub(super) remarks: Vec<String>,
    /// By reason, with the first line of each.
    findings: BTreeMap<(String, Effect), (u32, Vec<String>)>,
    pub(super) lines_taken: u32,
    pub(super) not_taken: Vec<(u32, String)>,
    pub(super) notes: Vec<(u32, String)>,
}

impl ImportReport {
    /// Something that decides about traffic is different, in that rule if there is one.
    pub(super) fn finding(&mut self, line: u32, reason: &str, effect: Effect, rule: Option<&str>) {
        let (first, rules) = self.findings.entry((clip(reason), effect)).or_insert((line, Vec::new()));
        *first = line.min(*first);
        if let Some(rule) = rule.map(clip).filter(|rule| rules.last() != Some(rule)) {
            rules.push(rule);
        }
    }

    /// Everything, with the lines of the source that it is about.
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

/// Rules that permit, and that one before them which denies more than in the source covers.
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

/// Adds to each note what its line says, in the order of the source.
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
    /// Whether everything that decides about traffic in the source does so here.
    pub fn is_complete(&self) -> bool {
        self.findings.is_empty()
    }

    /// What to tell a person: every rule that is lost and the first of the other differences, or everything.
    pub fn summary(&self, everything: bool) -> ImportSummary<'_> {
        ImportSummary { imported: self, everything }
    }
}

/// Displays as lines.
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
