//! The `policy apply`, `rollback`, `confirm` and `history` commands.

use super::cluster_status::warn_if_output_stale;
use super::missed_change::warn_member_missed_change;
use super::output::{policy_confirmation_reminder, print, print_json, print_table};
use super::policy::read_valid_policy;
use super::policy_peers::{review_apply, review_rollback};
use super::policy_request::send_apply;
use super::{OutputFormat, candidate};
use crate::args::policy::saturating_millis;
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{
    ApplyRequest, CandidateRequest, ConfirmRequest, PolicyChangeResponse, PolicyEffect, PolicyHistory,
    RollbackRequest,
};
use tidegate_policy::diagnostic::{Diagnostic, render};
use tidegate_policy::peer_records::PeerMode;

/// Maximum number of diff lines printed after a change.
const DIFF_LINES_SHOWN_MAX: usize = 100;

/// Arguments of `policy apply`.
pub(super) struct ApplyArgs<'a> {
    pub(super) file: &'a Path,
    pub(super) dry_run: bool,
    pub(super) watch_duration: Option<Duration>,
    pub(super) confirm_within: Option<Duration>,
    pub(super) base_revision: Option<u32>,
    pub(super) keep_peers: bool,
    pub(super) peer_mode: PeerMode,
    pub(super) comment: Option<String>,
    pub(super) yes: bool,
}

impl ApplyArgs<'_> {
    fn to_request(&self) -> Result<ApplyRequest, CommandFailure> {
        let (file, text) = read_valid_policy(self.file, "is not a valid policy; nothing was changed")?;
        Ok(ApplyRequest {
            file,
            text,
            expected_active_revision: self.base_revision,
            dry_run: self.dry_run,
            confirm_within_ms: to_millis(self.confirm_within),
            allow_lockout: self.yes,
            comment: self.comment.clone(),
            is_stored_policy: false,
            peer_mode: self.peer_mode,
            kept_peers: Vec::new(),
        })
    }
}

fn to_millis(duration: Option<Duration>) -> Option<u64> {
    duration.map(saturating_millis)
}

/// Runs `policy apply FILE`. Validates the file locally first, so that diagnostics can show the offending
/// line.
pub(super) async fn run_apply(
    client: &ControlClient,
    output: OutputFormat,
    args: ApplyArgs<'_>,
) -> CommandResult {
    let mut request = args.to_request()?;
    review_apply(client, &mut request, args.keep_peers).await?;
    let mut applied: PolicyChangeResponse = send_apply(client, &request).await?;
    print_warnings(&applied.warnings, Some(&request.text));
    let Some(watch_duration) = args.watch_duration else {
        return print_policy_change_outcome(output, &applied, "applied");
    };
    if output != OutputFormat::Json {
        print_policy_change_outcome(output, &applied, "applied")?;
    }
    let candidate = CandidateRequest { file: request.file, text: request.text };
    let (watched, result) = candidate::evaluate_on_live_traffic(client, &candidate, watch_duration).await?;
    match output {
        OutputFormat::Json => {
            applied.watched_flows = Some(watched);
            print_json(&applied)?;
        }
        _ => eprint!("{}", candidate::describe_candidate_denials(&watched)),
    }
    result
}

/// Shows the diff and the effect of a change on stderr. The daemon runs all of its checks.
pub(super) async fn preview(client: &ControlClient, args: &ApplyArgs<'_>) -> Result<(), CommandFailure> {
    let request = ApplyRequest { dry_run: true, ..args.to_request()? };
    let result = send_apply(client, &request).await?;
    print_warnings(&result.warnings, Some(&request.text));
    let effect = result.effect_on_sessions.as_ref().map(describe_effect_on_sessions);
    eprint!("{}{}", result.diff.unwrap_or_default(), effect.unwrap_or_default());
    Ok(())
}

pub(super) async fn run_rollback(
    client: &ControlClient,
    output: OutputFormat,
    revision: u32,
    confirm_within: Option<Duration>,
    base: Option<u32>,
    yes: bool,
) -> CommandResult {
    let mut request: RollbackRequest = RollbackRequest {
        revision,
        expected_active_revision: base,
        confirm_within_ms: to_millis(confirm_within),
        allow_lockout: yes,
    };
    review_rollback(client, &mut request).await?;
    let applied: PolicyChangeResponse = client.query(request::RollBackPolicy, &request).await?;
    print_warnings(&applied.warnings, None);
    print_policy_change_outcome(output, &applied, &format!("rollback to revision {revision}"))
}

pub(super) async fn run_confirm(
    client: &ControlClient,
    output: OutputFormat,
    revision: Option<u32>,
) -> CommandResult {
    let applied: PolicyChangeResponse =
        client.query(request::ConfirmPolicy, &ConfirmRequest { revision }).await?;
    print_policy_change_outcome(output, &applied, "confirmed")
}

fn print_warnings(warnings: &[Diagnostic], text: Option<&str>) {
    eprint!("{}", render(warnings, text));
}

fn print_policy_change_outcome(
    output: OutputFormat,
    applied: &PolicyChangeResponse,
    action: &str,
) -> CommandResult {
    if output == OutputFormat::Json {
        print_json(applied)?;
    } else if applied.dry_run {
        print(applied.diff.as_deref().unwrap_or_default())?;
        let verdict = if applied.unchanged { "no changes" } else { "the policy can be applied" };
        eprintln!("dry run against active revision {}: {verdict}", applied.revision);
        applied
            .effect_on_sessions
            .iter()
            .for_each(|effect| eprint!("{}", describe_effect_on_sessions(effect)));
    } else {
        print(&(format_truncated_diff(applied) + &describe_applied_revision(applied, action)))?;
    }
    Ok(warn_nodes_not_enforcing_revision(applied))
}

/// Reports on stderr the members that missed the change. Returns `Exit::Degraded` if a connected node does not
/// enforce the revision yet.
pub(super) fn warn_nodes_not_enforcing_revision(applied: &PolicyChangeResponse) -> Exit {
    for n in applied.nodes.iter().filter(|n| !n.enforces_revision) {
        let reason = n.problem.as_deref().unwrap_or("no answer");
        match n.connected {
            true => eprintln!(
                "tidegate: revision {} is committed, but node {} has not confirmed that it enforces that \
                 revision ({reason})",
                applied.revision, n.node
            ),
            false => eprintln!(
                "tidegate: node {} is not connected to the cluster ({reason}). It will load revision {} when \
                 it reconnects. If it is still running, it enforces its previous policy until then",
                n.node, applied.revision
            ),
        }
    }
    for member in &applied.unanswered_nodes {
        let is_reported: bool = applied.nodes.iter().any(|n| n.node == member.node && !n.enforces_revision);
        if !is_reported {
            warn_member_missed_change(
                &member.node,
                &member.reason,
                "A node that misses a confirmation rolls the policy back when its timer expires",
            );
        }
    }
    let has_lagging_node = applied.nodes.iter().any(|n| n.connected && !n.enforces_revision);
    if has_lagging_node { Exit::Degraded } else { Exit::Ok }
}

/// Formats the diff from the previous revision, truncated to `DIFF_LINES_SHOWN_MAX` lines.
fn format_truncated_diff(applied: &PolicyChangeResponse) -> String {
    let Some(previous_revision) = applied.previous_revision else { return String::new() };
    let diff_hint = format!("`tidegate policy diff {previous_revision} {}` shows", applied.revision);
    let Some(diff) = &applied.diff else { return format!("{diff_hint} the changes\n") };
    match diff.lines().count().checked_sub(DIFF_LINES_SHOWN_MAX + 1) {
        None => diff.clone(),
        Some(more) => {
            let start: String = diff.split_inclusive('\n').take(DIFF_LINES_SHOWN_MAX).collect();
            format!("{start}... {} more lines: {diff_hint} the full diff\n", more + 1)
        }
    }
}

const EXPIRY_CAUSE: &str = "because this policy restores an earlier, shorter timeout";

fn describe_effect_on_sessions(effect: &PolicyEffect) -> String {
    let PolicyEffect {
        sessions,
        closed_sessions,
        expiring_sessions,
        closed_sessions_by_rule: by_rule,
        unmatchable_rules,
        ..
    } = effect;
    let unmatchable_note = match unmatchable_rules {
        0 => String::new(),
        1 => "1 rule can never match any traffic (see the warnings above)\n".to_owned(),
        more => format!("{more} rules can never match any traffic (see the warnings above)\n"),
    };
    let expiry_note: String = match expiring_sessions {
        0 => String::new(),
        count => format!("{count} of them would expire at once, {EXPIRY_CAUSE}\n"),
    };
    format!(
        "this policy would close {closed_sessions} of {sessions} existing firewall sessions\n{}{expiry_note}{unmatchable_note}",
        candidate::format_denials_per_rule(by_rule)
    )
}

fn describe_applied_revision(applied: &PolicyChangeResponse, action: &str) -> String {
    let mut text = match applied.unchanged {
        true => format!("unchanged: revision {} is already active\n", applied.revision),
        false => format!("revision {} is active ({action})\n", applied.revision),
    };
    for n in applied.nodes.iter().filter(|n| n.enforces_revision) {
        text.push_str(&format!("node {} is enforcing this revision\n", n.node));
    }
    if let Some(count @ 1..) = applied.expiring_sessions {
        let verb: &str = if count == 1 { "expires" } else { "expire" };
        let when: &str = if applied.confirm_within_s.is_some() { "when you confirm" } else { "at once" };
        let sessions: String = tidegate_api::format_count(count, "idle session");
        text.push_str(&format!("{sessions} {verb} {when}, {EXPIRY_CAUSE}\n"));
    }
    if let Some(remaining_s) = applied.confirm_within_s {
        text.push_str(&policy_confirmation_reminder(remaining_s));
    }
    text
}

pub(super) async fn run_history(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let history: PolicyHistory = client.get(request::PolicyHistory).await?;
    if output == OutputFormat::Json {
        print_json(&history)?;
        warn_if_output_stale(history.is_up_to_date);
        return Ok(Exit::Ok);
    }
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["REVISION", "STATE", "SOURCE", "TIME", "BY", "NODE"];
    if wide {
        header.extend(["BYTES", "TEXT", "SHA-256"]);
    }
    let has_comments = history.revisions.iter().any(|it| it.comment.is_some());
    header.extend(has_comments.then_some("COMMENT"));
    print_table(
        &header,
        history.revisions.iter().map(|r| {
            let state = match (r.is_active, r.confirmation_state.as_str()) {
                (true, "confirmed") => "active".to_owned(),
                (true, "pending") => "active, awaiting confirmation".to_owned(),
                (true, confirmation_state) => format!("active, {confirmation_state}"),
                (false, "confirmed") => "superseded".to_owned(),
                (false, "expired") => "not confirmed in time".to_owned(),
                (false, confirmation_state) => confirmation_state.to_owned(),
            };
            let source = r.rollback_to.map_or(r.change_kind.clone(), |to| format!("rollback to {to}"));
            let mut row = vec![
                r.revision.to_string(),
                state,
                source,
                r.changed_at.clone(),
                r.changed_by.clone(),
                r.via_node.clone(),
            ];
            if wide {
                let text_state = if r.text_kept { "stored" } else { "pruned" };
                row.extend([r.text_size_bytes.to_string(), text_state.to_owned(), r.sha256.clone()]);
            }
            row.extend(has_comments.then(|| r.comment.clone().unwrap_or_default()));
            row
        }),
    )?;
    warn_if_output_stale(history.is_up_to_date);
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_revision_names_expiring_sessions() {
        let text = |count, confirm_within_s| {
            let applied = PolicyChangeResponse {
                expiring_sessions: Some(count),
                confirm_within_s,
                ..Default::default()
            };
            describe_applied_revision(&applied, "applied")
        };
        assert!(text(10, None).contains("10 idle sessions expire at once"));
        assert!(text(1, Some(60.0)).contains("1 idle session expires when you confirm"));
        assert!(!text(0, None).contains("idle"));
    }

    #[test]
    fn long_diff_is_truncated_with_hint() {
        // Fails if a change silently removes a colleague's rule, or if a very long diff hides the outcome of
        // the change.
        let applied = |lines: Option<usize>| PolicyChangeResponse {
            revision: 42,
            previous_revision: Some(40),
            diff: lines.map(|lines| "-gone\n".repeat(lines)),
            ..PolicyChangeResponse::default()
        };
        assert_eq!(format_truncated_diff(&applied(Some(2))), "-gone\n-gone\n");
        let long = format_truncated_diff(&applied(Some(DIFF_LINES_SHOWN_MAX + 3)));
        assert_eq!(long.matches("-gone").count(), DIFF_LINES_SHOWN_MAX);
        assert!(
            long.ends_with("... 3 more lines: `tidegate policy diff 40 42` shows the full diff\n"),
            "{long}"
        );
        assert_eq!(format_truncated_diff(&applied(None)), "`tidegate policy diff 40 42` shows the changes\n");
        assert_eq!(format_truncated_diff(&PolicyChangeResponse::default()), "", "nothing was changed");
    }
}
