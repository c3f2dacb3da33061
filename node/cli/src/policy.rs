//! Implements `policy check|show|diff|export|reload`.

use super::OutputFormat;
use super::output::{
    note_unanswered, on_trial, or_dash, print, print_facts, print_json, print_table, print_value,
};
use super::session::note_nodes;
use std::path::Path;
use std::time::Duration;
use tidegate_api::PolicyQuery;
use tidegate_api::PolicyTextQuery;
use tidegate_api::client::ControlClient;
use tidegate_api::counted;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::files::read_utf8;
use tidegate_api::question;
use tidegate_api::{
    PolicyCheck, PolicyDiff, PolicyReload, PolicyShow, PolicyText, ReloadRequest, RuleShow, RuleUseShow,
};
use tidegate_config::policy::diff as diff_of;
use tidegate_config::programs::in_the_way;
use tidegate_policy::FILE_BYTES_MAX;
use tidegate_policy::diagnostic::{Diagnostic, Severity, render};
use tidegate_policy::hidden::hide;
use tidegate_policy::origin::split;
use tidegate_policy::text::TextError;

/// Runs `policy check FILE`, which needs no daemon. The diagnostics are the command's output, so they go to
/// stdout.
pub(super) fn check(file: &Path, output: OutputFormat) -> VerbResult {
    let (name, text) = read(file);
    let ((mut found, checked), text) = match text {
        Ok(text) => (tidegate_config::policy::check(&name, &text), text),
        Err(error @ TextError::Read(_)) => return Err(unread(&name, &error)),
        Err(error) => ((vec![Diagnostic::of_text(&name, &error)], None), String::new()),
    };
    found.extend(checked.iter().flat_map(|file| in_the_way(&name, file)));
    let count = |s: Severity| found.iter().filter(|d| d.severity == s).count();
    let (errors, warnings) = (count(Severity::Error), count(Severity::Warning));
    let ok = errors == 0;
    if output == OutputFormat::Json {
        print_json(&PolicyCheck { file: name, ok, errors, warnings, diagnostics: found })?;
    } else {
        let mut all = render(&found, Some(&text));
        let verdict = if ok { "ok" } else { "invalid" };
        let (errors, warnings) = (counted(errors as u64, "error"), counted(warnings as u64, "warning"));
        all.push_str(&format!("{name}: {verdict} ({errors}, {warnings})\n"));
        let open = checked.iter().flat_map(|file| &file.zones).filter(|zone| zone.services.is_none());
        let open: Vec<&str> = open.map(|zone| &*zone.name).collect();
        if !open.is_empty() {
            all.push_str(&format!(
                "hosts in these zones can reach every service that runs on the firewall nodes: {}; to \
                 restrict access, set `services` in each zone\n",
                open.join(", ")
            ));
        }
        if checked.is_some_and(|file| file.limits.half_open_percent == 0) {
            all.push_str(
                "half-open TCP sessions are not limited; set `limits.half_open_percent` to protect against \
                 SYN floods\n",
            );
        }
        print(&all)?;
    }
    Ok(if ok { Exit::Ok } else { Exit::Usage })
}

/// Runs `policy show --unused`: lists the enabled rules that have no sessions and have had no hit on any node
/// for at least `since`. Omits rules whose hit counters cover less than that period, and lists none if a node
/// or worker does not respond.
pub(super) async fn unused(client: &ControlClient, output: OutputFormat, since: Duration) -> VerbResult {
    let mut p: PolicyShow =
        client.ask(question::Policy, &PolicyQuery { usage: true, ..PolicyQuery::default() }).await?;
    let unanswered = note_unanswered(&p.unanswered_workers);
    let exit = match note_nodes(
        &p.unanswered_nodes,
        "no rules are listed, because that node's hit counts are missing",
    ) {
        Exit::Ok => unanswered,
        exit => exit,
    };
    let since_s = since.as_secs();
    let is_young = |rule: &&RuleShow| rule.cluster.as_ref().is_none_or(|it| it.counted_s < since_s);
    let young = p.rules.iter().filter(|rule| rule.enabled).filter(is_young).count();
    let is_unused = |it: &RuleUseShow| {
        it.sessions == 0 && it.counted_s >= since_s && it.idle_s.is_none_or(|idle| idle >= since_s)
    };
    let is_known = exit == Exit::Ok;
    p.rules.retain(|rule| is_known && rule.enabled && rule.cluster.as_ref().is_some_and(is_unused));
    if output == OutputFormat::Json {
        print_json(&p)?;
        return Ok(exit);
    }
    let rows = p.rules.iter().map(|rule| {
        let last = rule.cluster.as_ref().and_then(|it| it.last_hit_at.clone());
        vec![rule.from.clone(), rule.to.clone(), rule.name.clone(), rule.action.clone(), or_dash(last)]
    });
    print_table(&["FROM", "TO", "RULE", "ACTION", "LAST HIT"], rows)?;
    if young > 0 {
        eprintln!(
            "cannot tell whether {young} of the rules are unused, so they are not listed. On at least one \
             node, their hit counters do not cover the whole `--unused` period"
        );
    }
    Ok(exit)
}

/// Runs `policy show`.
pub(super) async fn show(
    client: &ControlClient,
    output: OutputFormat,
    revision: Option<u32>,
    effective: bool,
) -> VerbResult {
    let query = PolicyQuery { effective, revision, ..PolicyQuery::default() };
    let p: PolicyShow = client.ask(question::Policy, &query).await?;
    if output == OutputFormat::Json {
        print_json(&p)?;
        return Ok(note_unanswered(&p.unanswered_workers));
    }
    print_facts(&[
        ("revision", p.revision.to_string()),
        ("sha-256", p.sha256.clone()),
        ("source", p.source.clone()),
        ("active since", p.loaded_at.clone().unwrap_or_else(|| "not active on this node".to_owned())),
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
            "LOG",
            "ENABLED",
            "HITS",
        ]
    } else {
        &["FROM", "TO", "RULE", "APPLICATION", "ACTION", "HITS"]
    };
    let yes = |b: bool| if b { "yes" } else { "no" }.to_owned();
    print_table(
        header,
        p.rules.iter().map(|r| {
            let mut row = vec![r.from.clone(), r.to.clone(), r.name.clone()];
            if wide {
                row.extend([r.source.join(" "), r.destination.join(" ")]);
            }
            row.extend([r.application.join(" "), r.action.clone()]);
            if wide {
                row.extend([or_dash(r.session_ttl.as_deref()), yes(r.log), yes(r.enabled)]);
            }
            row.push(if r.enabled { or_dash(r.hits) } else { "disabled".to_owned() });
            row
        }),
    )?;
    print(&match p.default_deny_hits {
        Some(hits) => format!("default: deny, {hits} hits\n"),
        None => "default: deny\n".to_owned(),
    })?;
    if !p.effective.is_empty() {
        print("\n")?;
        print_table(
            &["SETTING", "VALUE", "FROM"],
            p.effective.iter().map(|s| vec![s.key.clone(), s.value.clone(), s.from.clone()]),
        )?;
    }
    Ok(note_unanswered(&p.unanswered_workers))
}

/// Runs `policy reload`.
pub(super) async fn reload(
    client: &ControlClient,
    output: OutputFormat,
    confirm_within: Option<Duration>,
    yes: bool,
) -> VerbResult {
    let request = ReloadRequest { yes, confirm_within_ms: confirm_within.map(|d| d.as_millis() as u64) };
    let r: PolicyReload = client.ask(question::ReloadPolicy, &request).await?;
    eprint!("{}", render(&r.warnings, None));
    print_value(output, &r, |r| {
        let trial = r.confirm_within_s.map_or(String::new(), on_trial);
        format!("policy revision {} is active, loaded from {}\n{trial}", r.revision, r.source)
    })?;
    Ok(note_unanswered(&r.unanswered_workers))
}

/// Reads a policy file, or stdin if `file` is `-`. Returns the name to use in messages, and the text.
fn read(file: &Path) -> (String, Result<String, TextError>) {
    if file == Path::new("-") {
        let bytes = tidegate_policy::text::read(std::io::stdin(), FILE_BYTES_MAX);
        return ("stdin".to_owned(), bytes.and_then(tidegate_policy::text::utf8));
    }
    (file.display().to_string(), read_utf8(file, FILE_BYTES_MAX))
}

fn unread(name: &str, error: &TextError) -> VerbFailure {
    VerbFailure::usage(match error {
        TextError::Read(e) => format!("cannot read {name}: {e}\n  help: specify a policy file"),
        other => Diagnostic::of_text(name, other).render(None),
    })
}

/// Reads and validates a policy file, and returns its display name and text. If the policy is invalid, the
/// error message ends with the file name followed by `what_else`.
pub(super) fn read_valid(file: &Path, what_else: &str) -> Result<(String, String), VerbFailure> {
    let (name, text) = read(file);
    let text = text.map_err(|error| unread(&name, &error))?;
    let (found, checked) = tidegate_config::policy::check(&name, &text);
    if checked.is_none() {
        let errors = found.iter().filter(|d| d.severity == Severity::Error);
        return Err(VerbFailure::usage(format!("{}{name} {what_else}", render(errors, Some(&text)))));
    }
    Ok((name, text))
}

/// One of the two policies that `policy diff` compares.
struct DiffSide {
    label: String,
    revision: Option<u32>,
    file: Option<String>,
    text: String,
}

async fn revision(client: &ControlClient, number: Option<u32>) -> Result<DiffSide, VerbFailure> {
    let query = PolicyTextQuery { revision: number };
    let p: PolicyText = client.ask(question::PolicyText, &query).await?;
    let in_force = if number.is_none() { " (active)" } else { "" };
    Ok(DiffSide {
        label: format!("revision {}{in_force}", p.revision),
        revision: Some(p.revision),
        file: None,
        text: p.text,
    })
}

/// Runs `policy diff FILE|REV [REV]`.
pub(super) async fn diff(
    client: &ControlClient,
    output: OutputFormat,
    first: &str,
    second: Option<u32>,
) -> VerbResult {
    let named = match first.parse() {
        Ok(number) => revision(client, Some(number)).await?,
        Err(_) if second.is_some() => {
            return Err(VerbFailure::usage(format!(
                "cannot compare the file `{first}` with a numbered revision\n  help: to compare the file \
                 with the active policy, leave out the revision number"
            )));
        }
        Err(_) => {
            let (name, text) = read_valid(Path::new(first), "is not a valid policy")?;
            // Strip the header comment that `policy export` adds, and redact secrets, as the daemon does for
            // its revisions, so that the diff shows only real changes.
            let text = hide(split(&text).1).into_owned();
            DiffSide { label: name.clone(), revision: None, file: Some(name), text }
        }
    };
    let (before, after) = match second {
        Some(second) => (named, revision(client, Some(second)).await?),
        None => (revision(client, None).await?, named),
    };
    let diff = diff_of((&before.label, &before.text), (&after.label, &after.text));
    let (revision, with_revision) = (before.revision.unwrap_or_default(), after.revision);
    let changed = before.text != after.text;
    let found = PolicyDiff { revision, file: after.file, with_revision, changed, diff };
    print_value(output, &found, |found| found.diff.clone())?;
    Ok(Exit::Ok)
}

/// Runs `policy export [REV]`.
pub(super) async fn export(
    client: &ControlClient,
    output: OutputFormat,
    revision: Option<u32>,
) -> VerbResult {
    let query = PolicyTextQuery { revision };
    let policy: PolicyText = client.ask(question::PolicyText, &query).await?;
    print_value(output, &policy, |policy| {
        let origin = policy.origin.as_ref().map_or(String::new(), |line| format!("{line}\n"));
        origin + &policy.text
    })?;
    Ok(Exit::Ok)
}
