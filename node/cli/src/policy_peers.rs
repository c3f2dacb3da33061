//! Keeps a policy change from removing WireGuard peers unnoticed, and implements `--keep-peers`.

use super::prompt::{can_prompt, confirm};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::{ApplyRequest, PolicyText, PolicyTextQuery, RollbackRequest, format_count, request};
use tidegate_config::policy::{CheckedPolicy, check_at_current_time, check_committed_policy};
use tidegate_policy::diagnostic::{Severity, render};
use tidegate_policy::origin::origin_headers;
use tidegate_policy::peer_tables::{PeerTable, append_peers, append_reservations, missing_peers};

/// Maximum number of peers that a message names.
const PEER_NAMES_SHOWN_MAX: usize = 50;

/// Compares the peers of `change` with the active ones. With `keep_peers`, adds the missing peers to the text.
/// Otherwise names them, and asks for confirmation on a terminal. If the result depends on the active
/// revision, makes that revision the base of `change`, so that a concurrent change is not overwritten.
pub(super) async fn review_apply(
    client: &ControlClient,
    change: &mut ApplyRequest,
    keep_peers: bool,
) -> Result<(), CommandFailure> {
    let (revision, active): (u32, String) = fetch_active_policy(client).await?;
    if keep_peers {
        change.text = with_kept_peers(&change.file, &change.text, &active)?;
    } else {
        let help: &str = "to keep the peers, apply the policy with `tidegate policy apply --keep-peers`";
        let may_ask: bool = !change.dry_run && !change.allow_lockout;
        if !confirm_removal(&missing_peers(&active, &change.text), help, may_ask)? {
            return Ok(());
        }
    }
    if change.expected_active_revision.is_none() && origin_headers(&change.text).next().is_some() {
        // A base revision disables the daemon's check for an outdated export, so run that check first.
        client.query(request::ApplyPolicy, &ApplyRequest { dry_run: true, ..change.clone() }).await?;
    }
    pin_base_revision(&mut change.expected_active_revision, revision)
}

/// Like [`review_apply`], for a rollback.
pub(super) async fn review_rollback(
    client: &ControlClient,
    change: &mut RollbackRequest,
) -> Result<(), CommandFailure> {
    let (revision, active): (u32, String) = fetch_active_policy(client).await?;
    if missing_peers(&active, "").is_empty() {
        return Ok(());
    }
    let target: PolicyText =
        client.query(request::PolicyText, &PolicyTextQuery { revision: Some(change.revision) }).await?;
    let help: String = format!(
        "to keep the peers, save `tidegate policy export {} --no-header`, and apply it with `--keep-peers`",
        change.revision
    );
    if confirm_removal(&missing_peers(&active, &target.text), &help, !change.allow_lockout)? {
        pin_base_revision(&mut change.expected_active_revision, revision)?;
    }
    Ok(())
}

/// Returns the number and the redacted text of the active revision, or 0 and an empty text if there is none.
pub(super) async fn fetch_active_policy(client: &ControlClient) -> Result<(u32, String), CommandFailure> {
    match client.query(request::PolicyText, &PolicyTextQuery::default()).await {
        Ok(policy) => Ok((policy.revision, policy.text)),
        Err(failure) if failure.exit_code == Exit::Degraded => Ok((0, String::new())),
        Err(failure) => Err(failure),
    }
}

fn pin_base_revision(base: &mut Option<u32>, active: u32) -> Result<(), CommandFailure> {
    match *base.get_or_insert(active) {
        base if base == active => Ok(()),
        base => Err(CommandFailure::error(format!(
            "`--base` names revision {base}, but revision {active} is active on this node; nothing was changed"
        ))),
    }
}

/// Names the `removed` peers on stderr. Returns true if the operator was asked and agreed, and fails with exit
/// code 4 if the operator declined.
fn confirm_removal(removed: &[PeerTable], help: &str, may_ask: bool) -> Result<bool, CommandFailure> {
    if removed.is_empty() {
        return Ok(false);
    }
    eprintln!("warning: this change removes {}\n  help: {help}", describe_peers(removed));
    let should_ask: bool = may_ask && can_prompt();
    confirm(!should_ask, "Remove these peers?")?;
    Ok(should_ask)
}

fn describe_peers(peers: &[PeerTable]) -> String {
    let names: Vec<&str> = peers.iter().take(PEER_NAMES_SHOWN_MAX).map(|peer| peer.name.as_str()).collect();
    let rest: String = match peers.len() - names.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("{}: {}{rest}", format_count(peers.len() as u64, "WireGuard peer"), names.join(", "))
}

/// Returns `text` with the peers that only `active` has, and names these peers on stderr. Their preshared keys
/// stay placeholders, which the daemon fills in. Fails if the result is not a valid policy.
pub(super) fn with_kept_peers(name: &str, text: &str, active: &str) -> Result<String, CommandFailure> {
    let kept: Vec<PeerTable> = missing_peers(active, text);
    if kept.is_empty() {
        return Ok(text.to_owned());
    }
    let merged: String = append_reservations(&append_peers(text, &kept), active);
    let (diagnostics, parsed): CheckedPolicy = check_at_current_time(name, &merged);
    if parsed.is_some() {
        eprintln!("keeping {}", describe_peers(&kept));
        return Ok(merged);
    }
    if check_committed_policy(name, text).1.is_some_and(|policy| policy.wireguard.is_none()) {
        return Err(CommandFailure::usage_error(format!(
            "cannot keep the peers, because {name} has no [wireguard] section; nothing was changed\n  \
             help: add the section, or leave out `--keep-peers` to remove the peers"
        )));
    }
    Err(CommandFailure::usage_error(format!(
        "{}{name} conflicts with the peers that `--keep-peers` appends after line {}; nothing was changed\n  \
         help: correct the file, or remove the peer with `tidegate gateway remove-peer`",
        render(diagnostics.iter().filter(|it| it.severity == Severity::Error), Some(&merged)),
        text.lines().count()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if peers that were read from one revision can be applied on top of another.
    #[test]
    fn base_is_the_revision_that_was_read() {
        let mut base: Option<u32> = None;
        pin_base_revision(&mut base, 7).unwrap();
        assert_eq!(base, Some(7));
        assert_eq!(pin_base_revision(&mut base, 8).unwrap_err().exit_code, Exit::Error);
    }

    /// Fails if the operator gets errors about a section that the file does not have.
    #[test]
    fn keeping_peers_needs_a_wireguard_section() {
        let active: &str = "[wireguard]\n[[wireguard.peer]]\nname = \"ann\"\npublic_key = \"A\"\n";
        let failure: CommandFailure = with_kept_peers("p", "[limits]\n", active).unwrap_err();
        assert!(failure.message.contains("p has no [wireguard] section"), "{failure}");
    }
}
