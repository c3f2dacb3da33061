//! The steps that `gateway add-peer`, `remove-peer` and `import` share: validating and applying an edited
//! copy of the active policy.

use super::policy_request::send_apply;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::{ApplyRequest, PolicyChangeResponse, PolicyHistory, PolicyText, PolicyTextQuery, request};
use tidegate_config::policy::{CheckedPolicy, check_committed_policy};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::peer_records::PeerMode;
use tidegate_rules::{PolicyFile, WireGuardSettings};

/// Returns the text of the active policy, in which secrets are redacted, and the parsed policy.
pub(super) async fn fetch_active_policy(
    client: &ControlClient,
) -> Result<(PolicyText, PolicyFile), CommandFailure> {
    let active: PolicyText = client.query(request::PolicyText, &PolicyTextQuery { revision: None }).await?;
    let file: PolicyFile = parse_policy(
        &active.text,
        "nothing was changed, because this command cannot read the active policy. The command and the \
         daemon may be different releases. The policy error is",
    )?;
    Ok((active, file))
}

pub(super) fn require_wireguard(file: &PolicyFile) -> Result<&WireGuardSettings, CommandFailure> {
    file.wireguard.as_deref().ok_or_else(|| {
        CommandFailure::usage_error(
            "the policy has no [wireguard] section\n  help: see docs/operating/wireguard.md for the setup",
        )
    })
}

/// Parses and validates a policy. An error message starts with `error_prefix` and has no line number, because
/// `text` is not a file that the operator could open.
pub(super) fn parse_policy(text: &str, error_prefix: &str) -> Result<PolicyFile, CommandFailure> {
    let (diagnostics, file): CheckedPolicy = check_committed_policy("the policy", text);
    let first_error: Option<&Diagnostic> = diagnostics.iter().find(|it| it.severity == Severity::Error);
    let help: String = first_error
        .and_then(|it| it.suggestion.as_ref())
        .map_or(String::new(), |help| format!("\n  help: {help}"));
    file.ok_or_else(|| {
        CommandFailure::usage_error(format!(
            "{error_prefix}: {}{help}",
            first_error.map_or("", |it| &it.message)
        ))
    })
}

/// Returns `policy` followed by `tables`, which start on a new line.
pub(super) fn append_tables(policy: &str, tables: &str) -> String {
    format!("{policy}{}{tables}", if policy.ends_with('\n') { "" } else { "\n" })
}

/// Formats `text` as a TOML string.
pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Applies `text`, an edited copy of revision `base`, and records `command` as its source. Fails if `base` is
/// no longer active.
///
/// Also fails if `base` awaits confirmation, because applying a copy would make that revision permanent. The
/// check is not racy: a confirmed revision stays confirmed.
pub(super) async fn apply_edited_policy(
    client: &ControlClient,
    command: String,
    base: u32,
    text: String,
    peer_mode: PeerMode,
    allow_lockout: bool,
) -> Result<PolicyChangeResponse, CommandFailure> {
    let history: PolicyHistory = client.get(request::PolicyHistory).await?;
    if history.revisions.iter().any(|it| it.revision == base && it.confirmation_state == "pending") {
        let message: String = format!(
            "cannot change the peers while policy revision {base} is awaiting confirmation. The change \
             would make that revision permanent. Nothing was changed\n  help: run `tidegate policy \
             confirm` or wait for the automatic rollback, then repeat the command"
        );
        return Err(CommandFailure::new(Exit::Refused, message));
    }
    let request: ApplyRequest = ApplyRequest {
        comment: None,
        file: command,
        text,
        expected_active_revision: Some(base),
        dry_run: false,
        confirm_within_ms: None,
        allow_lockout,
        is_stored_policy: true,
        peer_mode,
        kept_peers: Vec::new(),
    };
    send_apply(client, &request).await
}
