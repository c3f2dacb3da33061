//! The `policy apply`, `rollback`, `confirm` and `history` commands.

use super::cluster::note_old;
use super::output::{on_trial, print, print_json, print_table};
use super::policy::read_valid;
use super::{OutputFormat, candidate};
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    ApplyRequest, CandidateRequest, ConfirmRequest, PolicyApplied, PolicyEffect, PolicyHistory,
    RollbackRequest,
};
use tidegate_policy::diagnostic::{Diagnostic, render};

/// Maximum number of diff lines printed after a change.
const DIFF_LINES_MAX: usize = 100;

/// Arguments of `policy apply`.
pub(super) struct Apply<'a> {
    pub(super) file: &'a Path,
    pub(super) dry_run: bool,
    pub(super) watch: Option<Duration>,
    pub(super) confirm_within: Option<Duration>,
    pub(super) base: Option<u32>,
    pub(super) yes: bool,
}

fn ms(duration: Option<Duration>) -> Option<u64> {
    duration.map(|d| d.as_millis() as u64)
}

/// Runs `policy apply FILE`. Validates the file locally first, so that diagnostics can show the offending
/// line.
pub(super) async fn apply(client: &ControlClient, output: OutputFormat, asked: Apply<'_>) -> VerbResult {
    let Apply { file, dry_run, watch, confirm_within, base, yes } = asked;
    let (file, text) = read_valid(file, "is not a valid policy; nothing was changed")?;
    let confirm_within_ms = ms(confirm_within);
    let request = ApplyRequest { file, text: text.clone(), base, dry_run, confirm_within_ms, yes };
    let mut applied: PolicyApplied = client.ask(question::ApplyPolicy, &request).await?;
    say_warnings(&applied.warnings, Some(&text));
    let Some(within) = watch else {
        return report(output, &applied, "applied");
    };
    if output != OutputFormat::Json {
        report(output, &applied, "applied")?;
    }
    let candidate = CandidateRequest { file: request.file, text };
    let (seen, ended) = candidate::watch(client, &candidate, within).await?;
    match output {
        OutputFormat::Json => {
            applied.watched = Some(seen);
            print_json(&applied)?;
        }
        _ => eprint!("{}", candidate::in_words(&seen)),
    }
    ended
}

/// Runs `policy rollback REV`.
pub(super) async fn rollback(
    client: &ControlClient,
    output: OutputFormat,
    revision: u32,
    (confirm_within, base): (Option<Duration>, Option<u32>),
    yes: bool,
) -> VerbResult {
    let request = RollbackRequest { revision, base, confirm_within_ms: ms(confirm_within), yes };
    let applied: PolicyApplied = client.ask(question::RollBackPolicy, &request).await?;
    say_warnings(&applied.warnings, None);
    report(output, &applied, &format!("rollback to revision {revision}"))
}

/// Runs `policy confirm [REV]`.
pub(super) async fn confirm(
    client: &ControlClient,
    output: OutputFormat,
    revision: Option<u32>,
) -> VerbResult {
    let applied: PolicyApplied = client.ask(question::ConfirmPolicy, &ConfirmRequest { revision }).await?;
    report(output, &applied, "confirmed")
}

fn say_warnings(warnings: &[Diagnostic], text: Option<&str>) {
    eprint!("{}", render(warnings, text));
}

fn report(output: OutputFormat, a: &PolicyApplied, how: &str) -> VerbResult {
    if output == OutputFormat::Json {
        print_json(a)?;
    } else if a.dry_run {
        print(a.diff.as_deref().unwrap_or_default())?;
        let verdict = if a.unchanged { "no changes" } else { "the policy can be applied" };
        eprintln!("dry run against active revision {}: {verdict}", a.revision);
        a.effect.iter().for_each(|effect| eprint!("{}", effect_in_words(effect)));
    } else {
        print(&(changes(a) + &in_words(a, how)))?;
    }
    Ok(say_who_is_late(a))
}

/// Reports on stderr the nodes that do not enforce the revision yet. Returns `Exit::Degraded` if any of them
/// is connected.
pub(super) fn say_who_is_late(a: &PolicyApplied) -> Exit {
    for n in a.nodes.iter().filter(|n| !n.enforced) {
        let why = n.problem.as_deref().unwrap_or("no answer");
        match n.connected {
            true => eprintln!(
                "tidegate: revision {} is committed, but node {} has not confirmed that it enforces that \
                 revision ({why})",
                a.revision, n.node
            ),
            false => eprintln!(
                "tidegate: node {} is not connected to the cluster ({why}). It will load revision {} when \
                 it reconnects. If it is still running, it enforces its previous policy until then",
                n.node, a.revision
            ),
        }
    }
    let late = a.nodes.iter().any(|n| n.connected && !n.enforced);
    if late { Exit::Degraded } else { Exit::Ok }
}

/// Formats the diff from the previous revision, truncated to `DIFF_LINES_MAX` lines.
fn changes(a: &PolicyApplied) -> String {
    let Some(before) = a.previous_revision else { return String::new() };
    let whole = format!("`tidegate policy diff {before} {}` shows", a.revision);
    let Some(diff) = &a.diff else { return format!("{whole} the changes\n") };
    match diff.lines().count().checked_sub(DIFF_LINES_MAX + 1) {
        None => diff.clone(),
        Some(more) => {
            let start: String = diff.split_inclusive('\n').take(DIFF_LINES_MAX).collect();
            format!("{start}... {} more lines: {whole} the full diff\n", more + 1)
        }
    }
}

fn effect_in_words(effect: &PolicyEffect) -> String {
    let PolicyEffect { sessions, ends, by_rule, never_match, .. } = effect;
    let never = match never_match {
        0 => String::new(),
        1 => "1 rule can never match any traffic (see the warnings above)\n".to_owned(),
        more => format!("{more} rules can never match any traffic (see the warnings above)\n"),
    };
    format!(
        "this policy would close {ends} of {sessions} existing firewall sessions\n{}{never}",
        candidate::by_rule(by_rule)
    )
}

fn in_words(a: &PolicyApplied, how: &str) -> String {
    let mut text = match a.unchanged {
        true => format!("unchanged: revision {} is already active\n", a.revision),
        false => format!("revision {} is active ({how})\n", a.revision),
    };
    for n in a.nodes.iter().filter(|n| n.enforced) {
        text.push_str(&format!("node {} is enforcing this revision\n", n.node));
    }
    if let Some(s) = a.confirm_within_s {
        text.push_str(&on_trial(s));
    }
    text
}

/// Runs `policy history`.
pub(super) async fn history(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let h: PolicyHistory = client.get(question::PolicyHistory).await?;
    if output == OutputFormat::Json {
        print_json(&h)?;
        note_old(h.current);
        return Ok(Exit::Ok);
    }
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["REVISION", "STATE", "SOURCE", "TIME", "BY", "NODE"];
    if wide {
        header.extend(["BYTES", "TEXT", "SHA-256"]);
    }
    print_table(
        &header,
        h.revisions.iter().map(|r| {
            let state = match (r.in_force, r.standing.as_str()) {
                (true, "confirmed") => "active".to_owned(),
                (true, "pending") => "active, awaiting confirmation".to_owned(),
                (true, standing) => format!("active, {standing}"),
                (false, "confirmed") => "superseded".to_owned(),
                (false, "expired") => "not confirmed in time".to_owned(),
                (false, standing) => standing.to_owned(),
            };
            let from = r.rollback_to.map_or(r.source.clone(), |to| format!("rollback to {to}"));
            let mut row =
                vec![r.revision.to_string(), state, from, r.at.clone(), r.by.clone(), r.via.clone()];
            if wide {
                let kept = if r.text_kept { "stored" } else { "pruned" };
                row.extend([r.bytes.to_string(), kept.to_owned(), r.sha256.clone()]);
            }
            row
        }),
    )?;
    note_old(h.current);
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_shows_what_it_changes_and_a_long_one_where_to_see_it() {
        // Fails if a change silently removes a colleague's rule, or if a very long diff hides the outcome of
        // the change.
        let applied = |lines: Option<usize>| PolicyApplied {
            revision: 42,
            previous_revision: Some(40),
            diff: lines.map(|lines| "-gone\n".repeat(lines)),
            ..PolicyApplied::default()
        };
        assert_eq!(changes(&applied(Some(2))), "-gone\n-gone\n");
        let long = changes(&applied(Some(DIFF_LINES_MAX + 3)));
        assert_eq!(long.matches("-gone").count(), DIFF_LINES_MAX);
        assert!(
            long.ends_with("... 3 more lines: `tidegate policy diff 40 42` shows the full diff\n"),
            "{long}"
        );
        assert_eq!(changes(&applied(None)), "`tidegate policy diff 40 42` shows the changes\n");
        assert_eq!(changes(&PolicyApplied::default()), "", "nothing was changed");
    }
}
