//! Implements `policy check|show|diff|export|reload`.

use super::OutputFormat;
use super::output::{
    or_dash, policy_confirmation_reminder, print, print_as_json_or_text, print_fields, print_json,
    print_table, print_verbatim, warn_unanswered_nodes, warn_unanswered_workers,
};
use super::policy_peers::with_kept_peers;
use crate::args::policy::saturating_millis;
use std::path::Path;
use std::time::Duration;
use tidegate_api::PolicyQuery;
use tidegate_api::PolicyTextQuery;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::files::read_utf8;
use tidegate_api::format_count;
use tidegate_api::request;
use tidegate_api::{
    ClusterRuleUsage, PolicyCheck, PolicyDetails, PolicyDiff, PolicyReload, PolicyText, ReloadRequest,
    RuleDetails,
};
use tidegate_config::local_broadcasts::broadcast_forward_warnings;
use tidegate_config::local_sockets::port_forward_conflict_warnings;
use tidegate_config::policy::diff as diff_texts;
use tidegate_policy::FILE_BYTES_MAX;
use tidegate_policy::diagnostic::{Diagnostic, Severity, render};
use tidegate_policy::peer_records::{without_peer_records, without_reserved_comments};
use tidegate_policy::secrets::redact;
use tidegate_policy::text::TextError;
use tidegate_rules::{PolicyFile, PublicKey};

/// Runs `policy check FILE`, which needs no daemon. The diagnostics are the command's output, so they go to
/// stdout.
pub(super) fn run_check(file: &Path, output: OutputFormat) -> CommandResult {
    let (name, text) = read_policy_name_and_text(file);
    let ((mut diagnostics, checked), text) = match text {
        Ok(text) => (tidegate_config::policy::check_at_current_time(&name, &text), text),
        Err(error @ TextError::Read(_)) => return Err(policy_read_failure(&name, &error)),
        Err(error) => ((vec![Diagnostic::from_text_error(&name, &error)], None), String::new()),
    };
    diagnostics.extend(checked.iter().flat_map(|file| port_forward_conflict_warnings(&name, file)));
    diagnostics.extend(checked.iter().flat_map(|file| broadcast_forward_warnings(&name, file)));
    let count = |s: Severity| diagnostics.iter().filter(|d| d.severity == s).count();
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    let ok = errors == 0;
    if output == OutputFormat::Json {
        print_json(&PolicyCheck { file: name, is_valid: ok, errors, warnings, diagnostics })?;
    } else {
        let mut report = render(&diagnostics, Some(&text));
        let verdict = if ok { "ok" } else { "invalid" };
        let (errors, warnings) =
            (format_count(errors as u64, "error"), format_count(warnings as u64, "warning"));
        report.push_str(&format!("{name}: {verdict} ({errors}, {warnings})\n"));
        report.extend(checked.iter().flat_map(protection_notes).map(|note| note + "\n"));
        print(&report)?;
    }
    Ok(if ok { Exit::Ok } else { Exit::Usage })
}

/// Returns one line for each protection that a valid policy leaves off. These are not warnings, because the
/// choice may be deliberate.
fn protection_notes(file: &PolicyFile) -> Vec<String> {
    let mut notes: Vec<String> = Vec::new();
    if file.limits.is_fair_share_disabled {
        notes.push(
            "fair share is off, so one host without a limit can fill the session table; to turn it on, \
             remove `limits.fair_share`"
                .to_owned(),
        );
    }
    let log_only_limits: Vec<&str> =
        file.named_limits.iter().filter(|limit| limit.is_log_only).map(|limit| &*limit.name).collect();
    if !log_only_limits.is_empty() {
        notes.push(format!(
            "these limits only log, and refuse no flows: {}; to enforce them, remove `log_only`",
            log_only_limits.join(", ")
        ));
    }
    let has_published_servers: bool = file.destination_nat.iter().any(|nat| nat.address.is_some())
        || !file.static_nat.is_empty()
        || !file.prefix_nat.is_empty();
    if has_published_servers && file.named_limits.iter().all(|limit| limit.syn_flood_handshakes == 0) {
        notes.push(
            "SYN floods are forwarded to published servers; to protect a server that has no SYN cookies, \
             set `syn_flood` in a [[limit]]"
                .to_owned(),
        );
    }
    notes
}

/// Runs `policy show --unused`: lists the enabled rules that have no sessions and have had no hit on any node
/// for at least `period`. Omits rules whose hit counters cover less than that period, and lists none if a node
/// or worker does not respond.
pub(super) async fn run_show_unused_rules(
    client: &ControlClient,
    output: OutputFormat,
    period: Duration,
) -> CommandResult {
    let mut policy: PolicyDetails = client
        .query(request::Policy, &PolicyQuery { include_rule_usage: true, ..PolicyQuery::default() })
        .await?;
    let unanswered = warn_unanswered_workers(&policy.unanswered_workers);
    let exit = match warn_unanswered_nodes(
        &policy.unanswered_nodes,
        "no rules are listed, because that node's hit counts are missing",
    ) {
        Exit::Ok => unanswered,
        exit => exit,
    };
    let period_s = period.as_secs();
    let has_short_history =
        |rule: &&RuleDetails| rule.cluster_usage.as_ref().is_none_or(|it| it.counting_duration_s < period_s);
    let short_history_count =
        policy.rules.iter().filter(|rule| rule.enabled).filter(has_short_history).count();
    let mut short_histories =
        policy.rules.iter().filter(has_short_history).filter_map(|rule| rule.cluster_usage.as_ref());
    if let Some(usage) = short_histories.find(|it| it.counted_since_removal) {
        eprintln!(
            "no rules are listed: a member was removed at {}, and its hit counts left with it",
            usage.counted_since
        );
    }
    let is_unused = |it: &ClusterRuleUsage| {
        it.sessions == 0
            && it.counting_duration_s >= period_s
            && it.last_hit_age_s.is_none_or(|idle| idle >= period_s)
    };
    let has_all_counts = exit == Exit::Ok;
    policy
        .rules
        .retain(|rule| has_all_counts && rule.enabled && rule.cluster_usage.as_ref().is_some_and(is_unused));
    if output == OutputFormat::Json {
        print_json(&policy)?;
        return Ok(exit);
    }
    let has_timed_rules: bool = policy.rules.iter().any(|rule| rule.timing.is_some());
    let mut header: Vec<&str> = vec!["FROM", "TO", "RULE", "ACTION", "LAST HIT"];
    if has_timed_rules {
        header.extend(TIMING_HEADER);
    }
    let rows = policy.rules.iter().map(|rule| {
        let last = rule.cluster_usage.as_ref().and_then(|it| it.last_hit_at.clone());
        let mut row: Vec<String> = vec![
            rule.from_zone.clone(),
            rule.to_zone.clone(),
            rule.name.clone(),
            rule.action.clone(),
            or_dash(last),
        ];
        row.extend(rule.timing.iter().flat_map(timing_cells));
        row.resize(header.len(), "-".to_owned());
        row
    });
    print_table(&header, rows)?;
    if short_history_count > 0 {
        eprintln!(
            "cannot tell whether {short_history_count} of the rules are unused, so they are not listed. On at least one \
             node, their hit counters do not cover the whole `--unused` period"
        );
    }
    Ok(exit)
}

pub(super) async fn run_show(
    client: &ControlClient,
    output: OutputFormat,
    revision: Option<u32>,
    effective: bool,
) -> CommandResult {
    let query = PolicyQuery { include_effective_settings: effective, revision, ..PolicyQuery::default() };
    let policy: PolicyDetails = client.query(request::Policy, &query).await?;
    if output == OutputFormat::Json {
        print_json(&policy)?;
        return Ok(warn_unanswered_workers(&policy.unanswered_workers));
    }
    print_fields(&[
        ("revision", policy.revision.to_string()),
        ("sha-256", policy.sha256.clone()),
        ("source", policy.loaded_from.clone()),
        ("active since", policy.loaded_at.clone().unwrap_or_else(|| "not active on this node".to_owned())),
    ])?;
    print("\n")?;
    let wide = output == OutputFormat::Wide;
    let header: &[&str] = if wide {
        &[
            "FROM",
            "TO",
            "RULE",
            "SOURCE",
            "DESTINATION",
            "APPLICATION",
            "ACTION",
            "TTL",
            "LIMIT",
            "LOG",
            "ENABLED",
            "HITS",
        ]
    } else {
        &["FROM", "TO", "RULE", "APPLICATION", "ACTION", "HITS"]
    };
    let yes_no = |b: bool| if b { "yes" } else { "no" }.to_owned();
    print_table(
        header,
        policy.rules.iter().map(|r| {
            let mut row = vec![r.from_zone.clone(), r.to_zone.clone(), r.name.clone()];
            if wide {
                row.extend([r.source.join(" "), r.destination.join(" ")]);
            }
            row.extend([r.application.join(" "), r.action.clone()]);
            if wide {
                row.extend([
                    or_dash(r.session_ttl.as_deref()),
                    or_dash(r.limit.as_deref()),
                    yes_no(r.log),
                    yes_no(r.enabled),
                ]);
            }
            row.push(if r.enabled { or_dash(r.hits) } else { "disabled".to_owned() });
            row
        }),
    )?;
    print(&match policy.default_deny_hits {
        Some(hits) => format!("default: deny, {hits} hits\n"),
        None => "default: deny\n".to_owned(),
    })?;
    print_timed_rules(&policy.rules)?;
    if !policy.effective_settings.is_empty() {
        print("\n")?;
        print_table(
            &["SETTING", "VALUE", "FROM"],
            policy
                .effective_settings
                .iter()
                .map(|s| vec![s.key.clone(), s.value.clone(), s.value_origin.clone()]),
        )?;
    }
    Ok(warn_unanswered_workers(&policy.unanswered_workers))
}

const TIMING_HEADER: [&str; 4] = ["SCHEDULE", "EXPIRES", "ACTIVE", "NEXT CHANGE"];

fn timing_cells(timing: &tidegate_api::RuleTimingDetails) -> [String; 4] {
    [
        or_dash(Some(timing.schedule.join(" ")).filter(|it| !it.is_empty())),
        or_dash(timing.expires.as_deref()),
        timing.in_force.map_or("time unknown", |it| if it { "yes" } else { "no" }).to_owned(),
        or_dash(timing.next_change.as_deref()),
    ]
}

fn print_timed_rules(rules: &[RuleDetails]) -> Result<(), CommandFailure> {
    let row = |rule: &RuleDetails| {
        let timing = rule.timing.as_ref().filter(|_| rule.enabled)?;
        let name: String = format!("{}/{}/{}", rule.from_zone, rule.to_zone, rule.name);
        Some(std::iter::once(name).chain(timing_cells(timing)).collect())
    };
    let rows: Vec<Vec<String>> = rules.iter().filter_map(row).collect();
    if rows.is_empty() {
        return Ok(());
    }
    print("\n")?;
    print_table(&[&["RULE"][..], &TIMING_HEADER].concat(), rows)
}

pub(super) async fn run_reload(
    client: &ControlClient,
    output: OutputFormat,
    confirm_within: Option<Duration>,
    yes: bool,
) -> CommandResult {
    let request =
        ReloadRequest { allow_lockout: yes, confirm_within_ms: confirm_within.map(saturating_millis) };
    let reloaded: PolicyReload = client.query(request::ReloadPolicy, &request).await?;
    eprint!("{}", render(&reloaded.warnings, None));
    print_as_json_or_text(output, &reloaded, |reloaded| {
        let reminder = reloaded.confirm_within_s.map_or(String::new(), policy_confirmation_reminder);
        format!(
            "policy revision {} is active, loaded from {}\n{reminder}",
            reloaded.revision, reloaded.policy_file
        )
    })?;
    Ok(warn_unanswered_workers(&reloaded.unanswered_workers))
}

/// Reads a policy file, or stdin if `file` is `-`. Returns the name to use in messages, and the text.
fn read_policy_name_and_text(file: &Path) -> (String, Result<String, TextError>) {
    if file == Path::new("-") {
        let bytes = tidegate_policy::text::read_with_size_limit(std::io::stdin(), FILE_BYTES_MAX);
        return ("stdin".to_owned(), bytes.and_then(tidegate_policy::text::decode_utf8));
    }
    (file.display().to_string(), read_utf8(file, FILE_BYTES_MAX))
}

fn policy_read_failure(name: &str, error: &TextError) -> CommandFailure {
    CommandFailure::usage_error(match error {
        TextError::Read(e) => format!("cannot read {name}: {e}\n  help: specify a policy file"),
        other => Diagnostic::from_text_error(name, other).render(None),
    })
}

/// Reads and validates a policy file, and returns its display name and text. If the policy is invalid, the
/// error message ends with the file name followed by `error_suffix`.
pub(super) fn read_valid_policy(file: &Path, error_suffix: &str) -> Result<(String, String), CommandFailure> {
    let (name, text) = read_policy_name_and_text(file);
    let text = text.map_err(|error| policy_read_failure(&name, &error))?;
    let (diagnostics, checked) = tidegate_config::policy::check_at_current_time(&name, &text);
    if checked.is_none() {
        let errors = diagnostics.iter().filter(|d| d.severity == Severity::Error);
        return Err(CommandFailure::usage_error(format!(
            "{}{name} {error_suffix}",
            render(errors, Some(&text))
        )));
    }
    Ok((name, text))
}

/// One of the two policies that `policy diff` compares.
struct DiffSide {
    label: String,
    revision: Option<u32>,
    file_name: Option<String>,
    text: String,
    added_peers: Option<Vec<PublicKey>>,
}

async fn fetch_revision(client: &ControlClient, number: Option<u32>) -> Result<DiffSide, CommandFailure> {
    let query = PolicyTextQuery { revision: number };
    let policy: PolicyText = client.query(request::PolicyText, &query).await?;
    let active_note = if number.is_none() { " (active)" } else { "" };
    Ok(DiffSide {
        label: format!("revision {}{active_note}", policy.revision),
        revision: Some(policy.revision),
        file_name: None,
        // A daemon of 0.10.0 does not hide the peer records that other members write.
        text: without_peer_records(&policy.text).into_owned(),
        added_peers: policy.added_peers,
    })
}

/// Runs `policy diff`. With `fail_if_different`, a difference gives exit code 1, as in `git diff --exit-code`.
pub(super) async fn run_diff(
    client: &ControlClient,
    output: OutputFormat,
    first: &str,
    second: Option<u32>,
    fail_if_different: bool,
    keep_peers: bool,
) -> CommandResult {
    let first_side = match first.parse() {
        Ok(number) => fetch_revision(client, Some(number)).await?,
        Err(_) if second.is_some() => {
            return Err(CommandFailure::usage_error(format!(
                "cannot compare the file `{first}` with a numbered revision\n  help: to compare the file \
                 with the active policy, leave out the revision number"
            )));
        }
        Err(_) => {
            let (name, text) = read_valid_policy(Path::new(first), "is not a valid policy")?;
            // Strip the header comment that `policy export` adds, and redact secrets, as the daemon does for
            // its revisions, so that the diff shows only real changes.
            let text = redact(&without_reserved_comments(&text)).into_owned();
            DiffSide { label: name.clone(), revision: None, file_name: Some(name), text, added_peers: None }
        }
    };
    let (before, mut after) = match second {
        Some(second) => (first_side, fetch_revision(client, Some(second)).await?),
        None => (fetch_revision(client, None).await?, first_side),
    };
    if keep_peers {
        after.text =
            with_kept_peers(&after.label, &after.text, &before.text, before.added_peers.as_deref())?.0;
    }
    let diff = diff_texts(&before.label, &before.text, &after.label, &after.text);
    let (revision, with_revision) = (before.revision.unwrap_or_default(), after.revision);
    let changed = before.text != after.text;
    let result = PolicyDiff {
        old_revision: revision,
        new_file: after.file_name,
        new_revision: with_revision,
        changed,
        diff,
    };
    print_as_json_or_text(output, &result, |result| result.diff.clone())?;
    Ok(if fail_if_different && changed { Exit::Error } else { Exit::Ok })
}

pub(super) async fn run_export(
    client: &ControlClient,
    output: OutputFormat,
    revision: Option<u32>,
    omit_header: bool,
) -> CommandResult {
    let query = PolicyTextQuery { revision };
    let mut policy: PolicyText = client.query(request::PolicyText, &query).await?;
    policy.text = without_peer_records(&policy.text).into_owned();
    if omit_header {
        policy.export_header = None;
    }
    if output == OutputFormat::Json {
        print_json(&policy)?;
    } else {
        let origin = policy.export_header.as_ref().map_or(String::new(), |line| format!("{line}\n"));
        print_verbatim(&(origin + &policy.text))?;
    }
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::protection_notes;

    /// Fails if a note is missing, or if it appears although the policy has the protection.
    #[test]
    fn notes_name_protections_that_are_off() {
        let port_forward = "[[destination_nat]]\nname = \"web\"\nfrom = \"any\"\n\
                            destination = \"192.0.2.1\"\naddress = \"10.0.0.1\"\n";
        let limit = "[[limit]]\nname = \"public\"\nsyn_flood = 500\n";
        for (text, expected) in [
            ("[limits]\n".to_owned(), None),
            ("[[zone]]\nname = \"tunnel\"\n".to_owned(), None),
            ("[limits]\nfair_share = false\n".to_owned(), Some("fair share is off")),
            (format!("{limit}log_only = true\n"), Some("refuse no flows: public;")),
            (port_forward.to_owned(), Some("set `syn_flood`")),
            (format!("{port_forward}{limit}"), None),
        ] {
            let report = tidegate_policy::check(&text, "p");
            let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
            let notes = protection_notes(&file);
            assert_eq!(notes.len(), usize::from(expected.is_some()), "{text}{notes:?}");
            assert!(expected.is_none_or(|part| notes[0].contains(part)), "{text}{notes:?}");
        }
    }
}
