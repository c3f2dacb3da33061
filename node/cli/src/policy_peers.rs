//! Keeps a policy change from removing WireGuard peers unnoticed, and implements `--keep-peers`.

use super::policy_request::send_apply;
use super::prompt::{can_prompt, confirm};
use std::collections::BTreeSet;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::{
    ApplyRequest, PolicyText, PolicyTextQuery, RollbackRequest, describe_wireguard_peers, request,
};
use tidegate_config::policy::{CheckedPolicy, check_at_current_time, check_committed_policy};
use tidegate_policy::diagnostic::{Severity, render};
use tidegate_policy::origin::origin_headers;
use tidegate_policy::peer_records::PeerMode;
use tidegate_policy::peer_tables::{
    PeerTable, append_peers, append_reservations, missing_peers, peer_tables,
};
use tidegate_rules::PublicKey;

/// The active revision, which is 0 with an empty text if there is none.
#[derive(Default)]
pub(super) struct ActivePolicy {
    pub(super) revision: u32,
    /// The text with its secrets redacted.
    pub(super) text: String,
    /// The keys that commands have added. `None` if the daemon does not record them.
    added_peers: Option<Vec<PublicKey>>,
    export_header: Option<String>,
}

/// Compares the peers of `change` with the active ones. With `keep_peers`, appends those that commands have
/// added. Names the peers that are removed, and asks for confirmation on a terminal. If the result depends on the
/// active revision, makes that revision the base of `change`, so that a concurrent change is not overwritten.
pub(super) async fn review_apply(
    client: &ControlClient,
    change: &mut ApplyRequest,
    keep_peers: bool,
) -> Result<(), CommandFailure> {
    let ActivePolicy { revision, text: active, added_peers, export_header } =
        fetch_active_policy(client).await?;
    let added: &[PublicKey] = added_peers.as_deref().unwrap_or_default();
    let taken: Vec<PeerTable> = taken_over_peers(&change.text, added, export_header.as_deref());
    if !taken.is_empty() && matches!(change.peer_mode, PeerMode::File | PeerMode::RemovePeers) {
        eprintln!(
            "note: from now on, a file that lacks them removes these added peers, even with `--keep-peers` ({})",
            describe_peers(&taken)
        );
    }
    if keep_peers {
        (change.text, change.kept_peers) =
            with_kept_peers(&change.file, &change.text, &active, added_peers.as_deref())?;
    }
    let mut removed: Vec<PeerTable> = removed_peers(&active, &change.text, added);
    if keep_peers {
        // The added peers that are still lost are those whose names the file gives to other keys.
        let replaced: Vec<PeerTable> = only_added(removed.clone(), Some(added));
        if !replaced.is_empty() {
            eprintln!("warning: the file replaces the keys of {}", describe_peers(&replaced));
            removed.retain(|peer| !replaced.contains(peer));
        }
    }
    let may_keep: bool = !keep_peers
        && change.peer_mode == PeerMode::File
        && !only_added(removed.clone(), added_peers.as_deref()).is_empty();
    let help: Option<&str> = may_keep.then_some("`--keep-peers` keeps the peers that commands have added");
    let may_ask: bool = !change.dry_run && !change.allow_lockout && change.peer_mode != PeerMode::RemovePeers;
    let is_confirmed: bool = confirm_removal(&removed, help, may_ask)?;
    // The base revision is pinned below, so this cannot remove a peer that is added meanwhile.
    if (is_confirmed || keep_peers) && change.peer_mode == PeerMode::File {
        change.peer_mode = PeerMode::RemovePeers;
    }
    if !is_confirmed && !keep_peers {
        return Ok(());
    }
    if change.expected_active_revision.is_none() && origin_headers(&change.text).next().is_some() {
        // A base revision disables the daemon's check for an outdated export, so run that check first.
        send_apply(client, &ApplyRequest { dry_run: true, ..change.clone() }).await?;
    }
    pin_base_revision(&mut change.expected_active_revision, revision)
}

/// Like [`review_apply`], for a rollback.
pub(super) async fn review_rollback(
    client: &ControlClient,
    change: &mut RollbackRequest,
) -> Result<(), CommandFailure> {
    let ActivePolicy { revision, text: active, .. } = fetch_active_policy(client).await?;
    if missing_peers(&active, "").is_empty() {
        return Ok(());
    }
    let target: PolicyText =
        client.query(request::PolicyText, &PolicyTextQuery { revision: Some(change.revision) }).await?;
    let help: String = format!(
        "to keep the peers that commands have added, save `tidegate policy export {}`, and apply it with \
         `--keep-peers --base {revision}`",
        change.revision
    );
    if confirm_removal(&missing_peers(&active, &target.text), Some(&help), !change.allow_lockout)? {
        pin_base_revision(&mut change.expected_active_revision, revision)?;
    }
    Ok(())
}

pub(super) async fn fetch_active_policy(client: &ControlClient) -> Result<ActivePolicy, CommandFailure> {
    match client.query(request::PolicyText, &PolicyTextQuery::default()).await {
        Ok(PolicyText { revision, text, added_peers, export_header, .. }) => {
            Ok(ActivePolicy { revision, text, added_peers, export_header })
        }
        Err(failure) if failure.exit_code == Exit::Degraded => Ok(ActivePolicy::default()),
        Err(failure) => Err(failure),
    }
}

/// Returns the `added` peers that count as from a file once `text` is applied. An export of the cluster that
/// `active_header` names takes over none.
fn taken_over_peers(text: &str, added: &[PublicKey], active_header: Option<&str>) -> Vec<PeerTable> {
    let cluster: Option<&str> = origin_headers(active_header.unwrap_or_default()).next().map(|it| it.cluster);
    if added.is_empty() || origin_headers(text).any(|it| Some(it.cluster) == cluster) {
        return Vec::new();
    }
    only_added(peer_tables(text), Some(added))
}

/// Returns the peers that `text` lacks, and the `added` ones whose names it gives to other keys.
fn removed_peers(active: &str, text: &str, added: &[PublicKey]) -> Vec<PeerTable> {
    let missing: BTreeSet<String> = missing_peers(active, text).into_iter().map(|peer| peer.name).collect();
    let present: BTreeSet<PublicKey> = peer_tables(text).iter().filter_map(PeerTable::key).collect();
    let lost: BTreeSet<&PublicKey> = added.iter().filter(|key| !present.contains(key)).collect();
    let mut peers: Vec<PeerTable> = peer_tables(active);
    peers.retain(|peer| missing.contains(&peer.name) || peer.key().is_some_and(|key| lost.contains(&key)));
    peers
}

/// Returns those of `peers` that commands have added, or all of them if the daemon cannot tell.
fn only_added(mut peers: Vec<PeerTable>, added: Option<&[PublicKey]>) -> Vec<PeerTable> {
    if let Some(added) = added.map(BTreeSet::from_iter) {
        peers.retain(|peer| peer.key().is_some_and(|key| added.contains(&key)));
    }
    peers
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
fn confirm_removal(removed: &[PeerTable], help: Option<&str>, may_ask: bool) -> Result<bool, CommandFailure> {
    if removed.is_empty() {
        return Ok(false);
    }
    let help: String = help.map_or(String::new(), |help| format!("\n  help: {help}"));
    eprintln!("warning: this change removes {}{help}", describe_peers(removed));
    let should_ask: bool = may_ask && can_prompt();
    confirm(!should_ask, "Remove these peers?")?;
    Ok(should_ask)
}

fn describe_peers(peers: &[PeerTable]) -> String {
    describe_wireguard_peers(&peers.iter().map(|peer| peer.name.clone()).collect::<Vec<String>>())
}

/// Returns `text` with the `added` peers that only `active` has, and their keys. Names these peers on stderr.
/// Their preshared keys stay placeholders, which the daemon fills in. Fails if the result is not a valid policy.
pub(super) fn with_kept_peers(
    name: &str,
    text: &str,
    active: &str,
    added: Option<&[PublicKey]>,
) -> Result<(String, Vec<PublicKey>), CommandFailure> {
    let kept: Vec<PeerTable> = only_added(missing_peers(active, text), added);
    if kept.is_empty() {
        return Ok((text.to_owned(), Vec::new()));
    }
    let merged: String = append_reservations(&append_peers(text, &kept), active);
    let (diagnostics, parsed): CheckedPolicy = check_at_current_time(name, &merged);
    if parsed.is_some() {
        eprintln!("keeping {}", describe_peers(&kept));
        return Ok((merged, kept.iter().filter_map(PeerTable::key).collect()));
    }
    if check_committed_policy(name, text).1.is_some_and(|policy| policy.wireguard.is_none()) {
        return Err(CommandFailure::usage_error(format!(
            "cannot keep the peers, because {name} has no [wireguard] section; nothing was changed\n  \
             help: add the section, or pass `--remove-peers` in place of `--keep-peers`"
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
    use tidegate_policy::origin::ExportOrigin;

    fn peer(name: &str, key: u8) -> String {
        format!("[[wireguard.peer]]\nname = \"{name}\"\npublic_key = \"{}\"\n", PublicKey([key; 32]))
    }

    /// Fails if a file takes over an added peer unnoticed, or if an export of this cluster is said to.
    #[test]
    fn only_a_file_takes_over_added_peers() {
        let header = |cluster| ExportOrigin { revision: 3, cluster }.to_string();
        let taken = |start: &str| {
            let text: String = format!("{start}\n{}{}", peer("ann", 1), peer("phone", 2));
            taken_over_peers(&text, &[PublicKey([2; 32])], Some(&header("edge")))
        };
        assert_eq!(describe_peers(&taken("")), "1 WireGuard peer: phone");
        assert_eq!((taken(&header("edge")).len(), taken(&header("other")).len()), (0, 1));
    }

    /// Fails if `--keep-peers` duplicates a peer to which the file gives a new key, or does not name it.
    #[test]
    fn file_replaces_a_peer_of_the_same_name() {
        let (active, file, added) = (peer("bob", 1), peer("bob", 2), [PublicKey([1; 32])]);
        assert_eq!(with_kept_peers("p", &file, &active, Some(&added)).unwrap(), (file.clone(), Vec::new()));
        assert_eq!(removed_peers(&active, &file, &added), peer_tables(&active));
    }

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
        let failure: CommandFailure = with_kept_peers("p", "[limits]\n", active, None).unwrap_err();
        assert!(failure.message.contains("p has no [wireguard] section"), "{failure}");
    }
}
