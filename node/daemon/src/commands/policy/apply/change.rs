//! Compares a proposed policy with the active policy, to detect lost updates and to report the differences.

use crate::cluster::secrets::encrypt_policy_secrets;
use crate::commands::error::ApiError;
use crate::commands::policy::peers::{active_records, added_keys_of, after_restore, refusal};
use crate::core::display::member_name;
use std::borrow::Cow;
use std::sync::Arc;
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_config::policy::{diff, fill_in_secret_placeholders};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::lost_update::{LaterRevision, reverts_later_change};
use tidegate_policy::origin::{ExportOrigin, origin_headers};
use tidegate_policy::peer_records::{
    PeerChange, PeerMode, PeerRecords, PeerRefusal, without_reserved_comments,
};
use tidegate_policy::secrets::redact;
use tidegate_rules::PublicKey;
use tidegate_sync::cluster::{
    ClusterState, ConfirmTimeout, PolicyLog, ProposalRefusal, Revision, RevisionSource, RevisionState,
};
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::LocalClusterMember;

/// Maximum size in bytes of the region from the first to the last difference for which a diff is computed
/// during an apply. Two texts that differ throughout such a region take a few tenths of a second.
const MAX_DIFF_REGION_BYTES: usize = 256 << 10;

/// Replaces the `hidden:` placeholders in `text` with the secrets from the active policy.
fn fill_in_secrets_from_active(
    active_text: Option<&str>,
    file: &str,
    text: Arc<str>,
) -> Result<Arc<str>, ApiError> {
    match fill_in_secret_placeholders(file, &text, active_text) {
        Ok(Cow::Borrowed(_)) => Ok(text),
        Ok(Cow::Owned(full_text)) => Ok(full_text.into()),
        Err(diagnostics) => {
            let message = format!(
                "{file} is missing secrets ({} in total); nothing was changed\n  \
                 `tidegate policy export` writes \"hidden:...\" in place of each secret, and the active \
                 policy does not have these secrets\n  \
                 help: write the real password hashes or keys into the file",
                diagnostics.len()
            );
            Err(ApiError::usage(message).with_diagnostics(diagnostics))
        }
    }
}

/// Returns the text to propose to the cluster. Secrets are restored from their `hidden:` placeholders, and
/// encrypted if the cluster supports that. The origin line, in which `policy export` names the source
/// revision, is removed because the text will get a new revision number. If the policy is unchanged, returns
/// the active text. The peer records are always the cluster's own, whatever the text claims.
///
/// # Errors
/// Fails if a placeholder's secret is not in the active policy. Also fails if the file was exported from an
/// older revision and does not contain the changes made since, unless `has_explicit_base` is true (the operator named
/// the active revision with `--base`), or if it would revive a revoked WireGuard peer or remove an added one.
pub(super) fn prepare_policy_for_proposal(
    cluster: &LocalClusterMember,
    state: &ClusterState,
    file: &str,
    text: Arc<str>,
    has_explicit_base: bool,
    user: &str,
    (mode, kept): (PeerMode, &[PublicKey]),
) -> Result<Arc<str>, ApiError> {
    let active = state.policy.active_revision();
    let active_text = active.and_then(|revision| revision.text.as_ref());
    let exported_number: Option<u32> =
        origin_headers(&text).find(|it| it.cluster == state.name).map(|origin| origin.revision);
    let exported: Option<&str> = exported_number
        .map(|number| state.policy.get(number).and_then(|it| it.text.as_deref()).unwrap_or_default());
    let mut kept: Vec<PublicKey> = kept.to_vec();
    kept.extend(exported_number.into_iter().flat_map(|it| run_blocking(|| added_keys_of(&state.policy, it))));
    let stored_records: Option<PeerRecords> = run_blocking(|| active_records(&state.policy));
    let old_records: PeerRecords = stored_records.clone().unwrap_or_default();
    let change = PeerChange { text: &text, mode, kept: &kept, exported };
    let records = run_blocking(|| -> Result<PeerRecords, PeerRefusal> {
        let records: PeerRecords = old_records.after(active_text.map_or("", |text| &**text), change)?;
        Ok(if mode == PeerMode::Restore { after_restore(&state.policy, records, &text) } else { records })
    });
    // The preshared key of a revoked peer is missing too, but that error would mislead.
    if let Err(reason @ PeerRefusal::Revoked(_)) = &records {
        return Err(refusal(file, reason));
    }
    let full_text = encrypt_policy_secrets(
        cluster,
        fill_in_secrets_from_active(active_text.map(|text| &**text), file, text)?,
    );
    let without_origin = without_reserved_comments(&full_text);
    // A stored revision may include its origin line.
    if let Some(same) = active_text.filter(|text| without_reserved_comments(text) == without_origin)
        && records.as_ref() == Ok(&old_records)
    {
        return Ok(same.clone());
    }
    if !has_explicit_base
        && let Some(active) = active
        && active_text.is_none_or(|text| without_reserved_comments(text) != without_origin)
        && let Some(origin) = origin_headers(&full_text).find(|origin| origin.cluster == state.name)
        && run_blocking(|| {
            is_missing_changes_since_export(state, origin.revision, active, &without_origin, user)
        })
    {
        return Err(ApiError::refused(describe_outdated_policy_export(state, file, &origin, active)));
    }
    let records: PeerRecords = records.map_err(|reason| refusal(file, &reason))?;
    if stored_records.is_none() && records == old_records {
        return Ok(without_origin.into());
    }
    let text: String = records.append_to(&without_origin);
    check_policy_size(&text)?;
    Ok(text.into())
}

pub(super) fn check_policy_size(text: &str) -> Result<(), ApiError> {
    let (bytes, limit) = (text.len(), PolicyLog::POLICY_BYTES_MAX);
    if bytes > limit { Err(ProposalRefusal::PolicyTooLarge { bytes, limit }.into()) } else { Ok(()) }
}

/// Returns a warning if `text` replaces a revision that awaits confirmation. A file that was exported in the
/// meantime contains the unconfirmed changes, and its author may not know that.
pub(super) fn unconfirmed_revision_warning(
    state: &ClusterState,
    file: &str,
    text: &str,
) -> Option<Diagnostic> {
    let (pending, _): (&Revision, ConfirmTimeout) = state.policy.awaiting_confirmation()?;
    let fallback: u32 = state.policy.last_confirmed_revision()?.number;
    let message: String = format!(
        "revision {} is awaiting confirmation. Applying this file replaces it and cancels the automatic \
         rollback",
        pending.number
    );
    let help: String = format!(
        "run `tidegate policy diff {fallback} {}` to see the unconfirmed changes. Check that this file has \
         only the ones that you want to keep",
        pending.number
    );
    let warning: Diagnostic = Diagnostic {
        severity: Severity::Warning,
        ..Diagnostic::error_at(file, (1, 1), message).with_suggestion(help)
    };
    (pending.text.as_deref() != Some(text)).then_some(warning)
}

/// Returns true if `text`, which was exported at revision `exported`, is missing changes that were committed
/// since. Also returns true if the history no longer has enough information to tell.
fn is_missing_changes_since_export(
    state: &ClusterState,
    exported: u32,
    active: &Revision,
    text: &str,
    user: &str,
) -> bool {
    if exported >= active.number {
        return false;
    }
    let Some(exported) = state.policy.get(exported) else { return true };
    let Some(exported_text) = &exported.text else { return exported.sha256 != active.sha256 };
    let texts: Vec<(&Revision, Cow<'_, str>)> = (exported.number + 1..=active.number)
        .filter_map(|number| state.policy.get(number))
        .filter(|revision| revision.state != RevisionState::Expired)
        .filter_map(|revision| Some((revision, without_reserved_comments(revision.text.as_ref()?))))
        .collect();
    let later: Vec<LaterRevision<'_>> = texts
        .iter()
        .map(|(revision, text)| LaterRevision {
            text,
            is_by_same_user: revision.requested_by == user,
            is_rollback: matches!(revision.source, RevisionSource::Rollback(_)),
        })
        .collect();
    reverts_later_change(&without_reserved_comments(exported_text), &later, text)
}

fn describe_outdated_policy_export(
    state: &ClusterState,
    file: &str,
    origin: &ExportOrigin<'_>,
    active: &Revision,
) -> String {
    let (exported_number, number) = (origin.revision, active.number);
    let has_text = state.policy.get(exported_number).is_some_and(|it| it.text.is_some());
    let hint_command = if has_text {
        format!("policy diff {exported_number} {number}")
    } else {
        "policy history".to_owned()
    };
    format!(
        "{file} is based on revision {exported_number} (see its header) and would undo later changes; nothing was \
         changed\n  \
         the active policy is revision {number}, applied by {} on {} at {}\n  \
         help: `tidegate {hint_command}` shows the later changes; merge them into the file, or pass \
         `--base {number}` to apply the file as it is and lose those changes",
        active.requested_by,
        member_name(state, active.via_node),
        rfc3339_from_unix_ms(active.at_unix_ms)
    )
}

/// Returns the diff between two policies with secrets redacted, or `None` if it would be too slow to compute.
pub(super) fn diff_if_small(
    before_name: &str,
    before: &str,
    after_name: &str,
    after: &str,
) -> Option<String> {
    let texts = [before, after].map(|text| redact(&without_reserved_comments(text)).into_owned());
    let pairs = || texts[0].bytes().zip(texts[1].bytes());
    let common_prefix_len = pairs().take_while(|(a, b)| a == b).count();
    let reversed_pairs = texts[0].bytes().rev().zip(texts[1].bytes().rev());
    let common_suffix_len = reversed_pairs.take_while(|(a, b)| a == b).count();
    let max_len = texts[0].len().max(texts[1].len());
    let is_short = max_len.saturating_sub(common_prefix_len + common_suffix_len) <= MAX_DIFF_REGION_BYTES;
    is_short.then(|| diff(before_name, &texts[0], after_name, &texts[1]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::{BootstrapParams, ClusterId, Command, NodeId, Proposal, RequestId, StoreId};

    fn new_cluster_state(text: &str) -> ClusterState {
        ClusterState::bootstrap(BootstrapParams {
            cluster: ClusterId([7; 16]),
            cluster_name: "edge".to_owned(),
            first_node_name: "a".to_owned(),
            addresses: vec![],
            store: StoreId([1; 16]),
            key_sha256: [1; 32],
            certificate_not_after_unix_s: 0,
            created_by: "root".to_owned(),
            at_unix_ms: 1_000,
            policy: Some(text.into()),
        })
    }

    #[test]
    fn export_from_older_revision_is_outdated() {
        // Fails if an outdated file is accepted, or if a file is rejected although it comes from a
        // revision with the same text as the active one.
        let mut state = new_cluster_state("one");
        for (index, text) in [(1, "two"), (2, "one")] {
            let command =
                Command::ApplyPolicy { base_revision: index, text: text.into(), confirm_timeout: None };
            let (id, by, via) = (RequestId([index as u8; 16]), "root".to_owned(), NodeId(1));
            state.apply_proposal(
                index.into(),
                &Proposal { id, requested_by: by, via_node: via, at_unix_ms: 1_000, command },
            );
        }
        let active = state.policy.active_revision().unwrap();
        let is_outdated =
            |revision| is_missing_changes_since_export(&state, revision, active, "mine", "root");
        assert_eq!([1, 2, 3, 4].map(is_outdated), [false, true, false, false]);
        let message = describe_outdated_policy_export(
            &state,
            "p.toml",
            &ExportOrigin { revision: 2, cluster: "edge" },
            active,
        );
        assert!(
            message.contains("policy diff 2 3") && message.contains("--base 3") && message.contains("root"),
            "{message}"
        );
    }

    #[test]
    fn diff_is_omitted_only_for_large_changes() {
        // Fails if a one-line change in a long policy is not shown, or if a large, completely different
        // policy delays the response.
        let long = "same\n".repeat(MAX_DIFF_REGION_BYTES / 4);
        let texts = ["old", "new"].map(|word| format!("{long}{word}\n{long}"));
        let diff = diff_if_small("a", &texts[0], "b", &texts[1]).unwrap();
        assert!(diff.contains("-old\n+new\n"), "{diff}");
        assert_eq!(diff_if_small("a", &long, "b", &long.replace("same", "else")), None);
        let origin = ExportOrigin { revision: 1, cluster: "edge" };
        assert_eq!(diff_if_small("a", "x\n", "b", &format!("{origin}\nx\n")).as_deref(), Some(""));
    }
}
