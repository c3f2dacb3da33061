//! Finds the [`PeerRecords`] of a revision, and words the refusals and warnings that follow from them.

use crate::commands::error::ApiError;
use tidegate_api::describe_wireguard_peers;
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::peer_records::{PeerRecords, PeerRefusal};
use tidegate_rules::PublicKey;
use tidegate_sync::cluster::{PolicyLog, Revision, RevisionSource, RevisionState};

const ADMISSION_HELP: &str = "to admit a key again, run `tidegate gateway add-peer NAME --public-key KEY --apply`, and then repeat this command";

/// Returns the records of revision `number`, or `None` if the cluster has never needed any. A revision that
/// release 0.10.0 has committed may have none, and then inherits those of its predecessors. A rollback does not
/// change where a peer came from.
pub(super) fn records_of(log: &PolicyLog, number: u32) -> Option<PeerRecords> {
    let revision: &Revision = log.get(number)?;
    let text: &str = revision.text.as_deref()?;
    let ancestors = || stored_texts(log, move |it| it.number < number);
    let records: PeerRecords = match PeerRecords::read(text) {
        Some(own) if !matches!(revision.source, RevisionSource::Rollback(_)) => own,
        own => {
            own.or_else(|| ancestors().find_map(PeerRecords::read))?.with_latest_origins(text, ancestors())
        }
    };
    Some(records.matched_to(text))
}

/// Returns the records of revision `number`, with the origins that later revisions have given to its peers.
pub(super) fn updated_records_of(log: &PolicyLog, number: u32) -> PeerRecords {
    let text: &str = log.get(number).and_then(|it| it.text.as_deref()).unwrap_or_default();
    records_of(log, number)
        .unwrap_or_default()
        .with_latest_origins(text, stored_texts(log, |it| it.number > number))
}

/// Returns the keys in revision `number` that count as added by a command.
pub(super) fn added_keys_of(log: &PolicyLog, number: u32) -> Vec<PublicKey> {
    let text: Option<&str> = log.get(number).and_then(|it| it.text.as_deref());
    text.map_or(Vec::new(), |text| updated_records_of(log, number).added_keys(text))
}

/// Completes the `records` after a restore of `backup`. If that has none, its peers keep their known origins.
/// The first revision is no evidence, because the cluster may have been founded with this backup's text.
pub(super) fn after_restore(log: &PolicyLog, records: PeerRecords, backup: &str) -> PeerRecords {
    if PeerRecords::read(backup).is_some() {
        return records;
    }
    records.with_latest_origins(backup, stored_texts(log, |it| it.source != RevisionSource::ClusterCreation))
}

/// Returns the texts of the wanted revisions that have not expired, newest first.
fn stored_texts(log: &PolicyLog, is_wanted: impl Fn(&Revision) -> bool) -> impl Iterator<Item = &str> {
    let revisions = log.iter().rev().filter(move |it| it.state != RevisionState::Expired && is_wanted(it));
    revisions.filter_map(|it| it.text.as_deref())
}

pub(super) fn active_records(log: &PolicyLog) -> Option<PeerRecords> {
    records_of(log, log.active_revision()?.number)
}

/// Returns `text` without the peers that `records` revoke, and a warning if there were any.
pub(super) fn omit_revoked(records: &PeerRecords, file: &str, text: &str) -> (String, Option<Diagnostic>) {
    let (text, names): (String, Vec<String>) = records.omit_revoked(text);
    let warning: Option<Diagnostic> = (!names.is_empty()).then(|| {
        let message =
            format!("revoked keys stay revoked, so this omits {}", describe_wireguard_peers(&names));
        Diagnostic {
            severity: Severity::Warning,
            ..Diagnostic::error_at(file, (1, 1), message).with_suggestion(ADMISSION_HELP)
        }
    });
    (text, warning)
}

pub(super) fn refusal(file: &str, reason: &PeerRefusal) -> ApiError {
    ApiError::refused(match reason {
        PeerRefusal::Revoked(names) => format!(
            "{file} would bring back {}; nothing was changed\n  \
             `gateway remove-peer` has revoked these keys\n  \
             help: delete the peers from the file, or give them new keys; {ADMISSION_HELP}",
            describe_wireguard_peers(names)
        ),
        PeerRefusal::WouldRemoveAdded(names) => format!(
            "{file} would remove {}; nothing was changed\n  \
             these keys were added on the cluster or before release 0.11.0, and the file does not have them\n  \
             help: to keep the peers, add them to the file, or pass `--keep-peers`, which lets the file replace \
             only those whose names it uses. To remove them all, pass `--remove-peers`. To remove one, run `tidegate gateway remove-peer NAME --apply`",
            describe_wireguard_peers(names)
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_policy::peer_records::with_founding_records;
    use tidegate_sync::cluster::{
        BootstrapParams, ClusterId, ClusterState, Command, NodeId, Proposal, RequestId, StoreId,
    };

    const KEY: PublicKey = PublicKey([7; 32]);

    fn with_peer() -> String {
        format!("[[wireguard.peer]]\nname = \"ann\"\npublic_key = \"{KEY}\"\n")
    }

    /// Returns a history with these `texts`, followed by a rollback to `rollback_to`.
    fn history(texts: &[&str], rollback_to: Option<u32>) -> ClusterState {
        let mut state = ClusterState::bootstrap(BootstrapParams {
            cluster: ClusterId([7; 16]),
            cluster_name: "edge".to_owned(),
            first_node_name: "a".to_owned(),
            addresses: vec![],
            store: StoreId([1; 16]),
            key_sha256: [1; 32],
            certificate_not_after_unix_s: 0,
            created_by: "root".to_owned(),
            at_unix_ms: 1_000,
            policy: Some(texts[0].into()),
        });
        for base_revision in 1..=texts.len() as u32 {
            let command = match (texts.get(base_revision as usize), rollback_to) {
                (Some(&text), _) => {
                    Command::ApplyPolicy { base_revision, text: text.into(), confirm_timeout: None }
                }
                (None, Some(target_revision)) => {
                    Command::RollbackPolicy { base_revision, target_revision, confirm_timeout: None }
                }
                (None, None) => break,
            };
            let (id, requested_by) = (RequestId([base_revision as u8; 16]), "root".to_owned());
            let proposal = Proposal { id, requested_by, via_node: NodeId(1), at_unix_ms: 1_000, command };
            state.apply_proposal(base_revision.into(), &proposal);
        }
        state
    }

    /// Fails if a deployment may delete the peers of a first revision that release 0.10.0 has written.
    #[test]
    fn first_revision_without_records_has_added_peers() {
        assert_eq!(added_keys_of(&history(&[&with_peer()], None).policy, 1), [KEY]);
    }

    /// Fails if a rollback to a revision from before the upgrade lets `--keep-peers` keep a deleted peer.
    #[test]
    fn rollback_keeps_a_peer_from_a_file() {
        let (old, deleted) = (with_peer(), PeerRecords::default().append_to(""));
        let state = history(&[&old, &with_founding_records(&old).unwrap(), &deleted], Some(1));
        assert_eq!(state.policy.active_revision().unwrap().number, 4);
        assert!(active_records(&state.policy).unwrap().added_keys(&old).is_empty());
        assert!(added_keys_of(&state.policy, 1).is_empty());
    }

    /// Fails if the export of a revision turns a peer that a rollback has dropped into one from a file.
    #[test]
    fn dropped_peer_stays_added() {
        let state = history(&["", &PeerRecords::default().append_to(&with_peer())], Some(1));
        assert_eq!(added_keys_of(&state.policy, 2), [KEY]);
    }

    /// Fails if a backup without records inherits origins from the founding file, or loses later ones.
    #[test]
    fn older_backup_ignores_the_founding_file() {
        let (backup, from_file) = (with_peer(), with_founding_records(&with_peer()).unwrap());
        let added = |texts: &[&str]| {
            after_restore(&history(texts, None).policy, PeerRecords::default(), &backup).added_keys(&backup)
        };
        assert_eq!(added(&[&from_file]), [KEY]);
        assert!(added(&["", &from_file]).is_empty());
    }
}
