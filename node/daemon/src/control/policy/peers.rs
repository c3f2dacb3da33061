//! Finds the [`PeerRecords`] of a revision, and words the refusals and warnings that follow from them.

use crate::control::http::error::ApiError;
use tidegate_api::describe_wireguard_peers;
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::peer_records::{PeerRecords, PeerRefusal};
use tidegate_sync::cluster::{PolicyLog, Revision, RevisionSource, RevisionState};

const ADMISSION_HELP: &str =
    "to admit a key again, run `tidegate gateway add-peer NAME --public-key KEY --apply`";

/// Returns the records of revision `number`, or `None` if the cluster has never needed any. A revision that an
/// older release has committed may have none, and then inherits those of its predecessors.
pub(super) fn records_of(log: &PolicyLog, number: u32) -> Option<PeerRecords> {
    let text: &str = log.get(number)?.text.as_deref()?;
    let first: Option<&Revision> = log.get(1).filter(|it| it.source == RevisionSource::ClusterCreation);
    let is_ancestor = |it: &&Revision| it.number < number && it.state != RevisionState::Expired;
    let mut lineage = log.get(number).into_iter().chain(log.iter().rev().filter(is_ancestor));
    let records: PeerRecords = lineage.find_map(|revision| {
        let text: &str = revision.text.as_deref()?;
        if first.is_some_and(|first| first.sha256 == revision.sha256) {
            return Some(PeerRecords::of_first_policy(text)).filter(|it| *it != PeerRecords::default());
        }
        PeerRecords::read(text)
    })?;
    Some(records.matched_to(text))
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
             help: to keep the peers, add them to the file, or pass `--keep-peers` if the file does not use \
             their names. To remove them, pass `--remove-peers`, or run `tidegate gateway remove-peer NAME --apply`",
            describe_wireguard_peers(names)
        ),
    })
}
