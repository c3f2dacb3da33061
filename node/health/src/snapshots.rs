//! Generates the reference page for conditions and readiness issues.

use crate::condition::Condition;
use crate::issue::ReadinessIssue;
use crate::severity::Severity;
use std::collections::BTreeSet;
use strum::{EnumMessage, IntoEnumIterator};
use tidegate_snapshots::manual::{check_page, table};

fn row(code: &str, severity: Severity, meaning: Option<&str>, remedy: &str) -> [String; 3] {
    let meaning = meaning.unwrap_or_else(|| panic!("{code} needs a doc comment"));
    let (initial, rest) = remedy.split_at(1);
    [
        format!("`{code}`"),
        severity.into_str().to_owned(),
        format!("{meaning} {}{rest}.", initial.to_uppercase()),
    ]
}

#[test]
fn snapshot_of_conditions_page() {
    let conditions: BTreeSet<_> = Condition::iter()
        .filter(|it| !matches!(it, Condition::Issue(_) | Condition::GroupIssue { .. }))
        .map(|it| (it.describe(), it.get_documentation()))
        .filter(|(it, _)| it.severity != Severity::Hidden)
        .map(|(it, meaning)| row(it.code, it.severity, meaning, it.remedy))
        .collect();
    let issues: BTreeSet<_> = ReadinessIssue::iter()
        .map(|it| (it.properties(), it.get_documentation()))
        .map(|(it, meaning)| row(it.code, it.severity, meaning, it.remedy))
        .collect();
    let headings = ["Code", "Severity", "Meaning and remedy"];
    check_page(
        "reference/conditions.md",
        [("conditions", table(headings, conditions)), ("issues", table(headings, issues))],
    );
}
