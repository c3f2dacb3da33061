//! Compares a proposed policy with the active policy, to detect lost updates and to report the differences.

use super::super::error::ApiError;
use crate::parts::cluster::secrets::sealed;
use crate::parts::view::name_of;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_api::moment::rfc3339_ms;
use tidegate_config::policy::{diff, reveal};
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_policy::hidden::hide;
use tidegate_policy::origin::{Origin, split};
use tidegate_sync::cluster::{ClusterState, Lease, Revision};
use tidegate_sync_net::cluster::Cluster;

/// Maximum size in bytes of the region from the first to the last difference for which a diff is computed
/// during an apply. Two texts that differ throughout such a region take a few tenths of a second.
const COMPARED_MAX: usize = 256 << 10;

/// Replaces the `hidden:` placeholders in `text` with the secrets from the active policy.
fn revealed(in_force: Option<&str>, file: &str, text: Arc<str>) -> Result<Arc<str>, ApiError> {
    match reveal(file, &text, in_force) {
        Ok(Cow::Borrowed(_)) => Ok(text),
        Ok(Cow::Owned(whole)) => Ok(whole.into()),
        Err(findings) => {
            let message = format!(
                "{file} is missing secrets ({} in total); nothing was changed\n  \
                 `tidegate policy export` writes \"hidden:...\" in place of each secret, and the active \
                 policy does not have these secrets\n  \
                 help: write the real password hashes or keys into the file",
                findings.len()
            );
            Err(ApiError::usage(message).with(findings))
        }
    }
}

/// Returns the text to propose to the cluster. Secrets are restored from their `hidden:` placeholders, and
/// encrypted if the cluster supports that. The origin line, in which `policy export` names the source
/// revision, is removed because the text will get a new revision number. If the policy is unchanged, returns
/// the active text.
///
/// # Errors
/// Fails if a placeholder's secret is not in the active policy. Also fails if the file was exported from an
/// older revision and does not contain the changes made since, unless `is_meant` is true (the operator named
/// the active revision with `--base`).
pub(super) fn proposed(
    cluster: &Cluster,
    state: &ClusterState,
    (file, text): (&str, Arc<str>),
    is_meant: bool,
) -> Result<Arc<str>, ApiError> {
    let now = state.policy.in_force();
    let in_force = now.and_then(|revision| revision.text.as_ref());
    let whole = sealed(cluster, revealed(in_force.map(|text| &**text), file, text)?);
    let (origin, bare) = split(&whole);
    // Members that run earlier releases keep the origin line in the policy.
    if let Some(same) = in_force.filter(|text| split(text).1 == bare) {
        return Ok(same.clone());
    }
    let Some(origin) = origin else { return Ok(whole) };
    match now.filter(|now| !is_meant && lacks(state, &origin, now, bare)) {
        Some(now) => Err(ApiError::gate(outdated(state, file, &origin, now))),
        None => Ok(bare.into()),
    }
}

/// Returns a warning if `text` replaces a revision that awaits confirmation. A file that was exported in the
/// meantime contains the unconfirmed changes, and its author may not know that.
pub(super) fn ends_trial(state: &ClusterState, file: &str, text: &str) -> Option<Diagnostic> {
    let (pending, _): (&Revision, Lease) = state.policy.pending()?;
    let fallback: u32 = state.policy.fallback()?.number;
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
        ..Diagnostic::error_at(file, (1, 1), message).suggest(help)
    };
    (pending.text.as_deref() != Some(text)).then_some(warning)
}

/// Returns true if `text`, which was exported at `origin`, is missing changes that were committed since. Also
/// returns true if the history no longer has enough information to tell. Returns false for an export from
/// another cluster.
fn lacks(state: &ClusterState, origin: &Origin<'_>, now: &Revision, text: &str) -> bool {
    if origin.cluster != state.name || origin.revision >= now.number {
        return false;
    }
    let Some(from) = state.policy.get(origin.revision) else { return true };
    match (&from.text, &now.text) {
        _ if from.sha256 == now.sha256 => false,
        (Some(from), Some(now)) => !has_change(split(from).1, split(now).1, text),
        _ => true,
    }
}

/// Returns true if `text` contains all lines that the change from `before` to `after` added, and none that it
/// removed. This lets an operator edit and apply the same file repeatedly without updating the revision
/// number in its first line. A change that only reorders lines cannot be detected, and counts as missing.
fn has_change(before: &str, after: &str, text: &str) -> bool {
    let lines = |text| -> BTreeSet<&str> { str::lines(text).map(str::trim).collect() };
    let (before, after, text) = (lines(before), lines(after), lines(text));
    let mut brought = after.difference(&before).peekable();
    let mut taken = before.difference(&after).peekable();
    (brought.peek().is_some() || taken.peek().is_some())
        && brought.all(|line| text.contains(line))
        && !taken.any(|line| text.contains(line))
}

fn outdated(state: &ClusterState, file: &str, origin: &Origin<'_>, now: &Revision) -> String {
    let (from, number) = (origin.revision, now.number);
    let kept = state.policy.get(from).is_some_and(|it| it.text.is_some());
    let see = if kept { format!("policy diff {from} {number}") } else { "policy history".to_owned() };
    format!(
        "{file} is based on revision {from} (see its first line) and would undo later changes; nothing was \
         changed\n  \
         the active policy is revision {number}, applied by {} on {} at {}\n  \
         help: `tidegate {see}` shows the later changes; merge them into the file, or pass \
         `--base {number}` to apply the file as it is and lose those changes",
        now.by,
        name_of(state, now.via),
        rfc3339_ms(now.at_unix_ms)
    )
}

/// Returns the diff between two policies with secrets redacted, or `None` if it would be too slow to compute.
pub(super) fn short_diff(before: (&str, &str), after: (&str, &str)) -> Option<String> {
    let texts = [before.1, after.1].map(|text| hide(split(text).1));
    let pairs = || texts[0].bytes().zip(texts[1].bytes());
    let start = pairs().take_while(|(a, b)| a == b).count();
    let back = texts[0].bytes().rev().zip(texts[1].bytes().rev());
    let end = back.take_while(|(a, b)| a == b).count();
    let longer = texts[0].len().max(texts[1].len());
    let is_short = longer.saturating_sub(start + end) <= COMPARED_MAX;
    is_short.then(|| diff((before.0, &texts[0]), (after.0, &texts[1])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::{ClusterId, Command, Founding, NodeId, Proposal, RequestId, StoreId};

    fn founded(text: &str) -> ClusterState {
        ClusterState::founded(Founding {
            cluster: ClusterId([7; 16]),
            name: "edge".to_owned(),
            node: "a".to_owned(),
            addresses: vec![],
            store: StoreId([1; 16]),
            key_sha256: [1; 32],
            not_after_unix_s: 0,
            by: "root".to_owned(),
            at_unix_ms: 1_000,
            policy: Some(text.into()),
        })
    }

    #[test]
    fn a_file_lacks_what_came_in_force_after_its_revision() {
        // Fails if an outdated file is accepted, or if a file is rejected although it comes from another
        // cluster or from a revision with the same text as the active one.
        let mut state = founded("one");
        for (index, text) in [(1, "two"), (2, "one")] {
            let command = Command::ApplyPolicy { base: index, text: text.into(), lease: None };
            let (id, by, via) = (RequestId([index as u8; 16]), "root".to_owned(), NodeId(1));
            state.apply(index.into(), &Proposal { id, by, via, at_unix_ms: 1_000, command });
        }
        let now = state.policy.in_force().unwrap();
        let lacks = |revision, cluster| lacks(&state, &Origin { revision, cluster }, now, "mine");
        assert_eq!([1, 2, 3, 4].map(|revision| lacks(revision, "edge")), [false, true, false, false]);
        assert!(!lacks(2, "lab"));
        let said = outdated(&state, "p.toml", &Origin { revision: 2, cluster: "edge" }, now);
        assert!(
            said.contains("policy diff 2 3") && said.contains("--base 3") && said.contains("root"),
            "{said}"
        );
    }

    #[test]
    fn a_file_with_what_came_since_may_be_applied() {
        // Fails if an operator's second edit of the same file is rejected, or if a file is accepted that
        // undoes a colleague's addition or removal of a rule.
        let has = |text| has_change("a\nb\n", "a\nc\n", text);
        assert_eq!([has("a\nc\nd"), has("a\n d"), has("a\nb\nc"), has("c")], [true, false, false, true]);
        assert!(!has_change("a\nb\n", "b\na\n", "b\na\nc"));
    }

    #[test]
    fn a_difference_is_shown_unless_it_would_take_long_to_find() {
        // Fails if a one-line change in a long policy is not shown, or if a large, completely different
        // policy delays the response.
        let long = "same\n".repeat(COMPARED_MAX / 4);
        let texts = ["old", "new"].map(|word| format!("{long}{word}\n{long}"));
        let diff = short_diff(("a", &texts[0]), ("b", &texts[1])).unwrap();
        assert!(diff.contains("-old\n+new\n"), "{diff}");
        assert_eq!(short_diff(("a", &long), ("b", &long.replace("same", "else"))), None);
        let origin = Origin { revision: 1, cluster: "edge" };
        assert_eq!(short_diff(("a", "x\n"), ("b", &format!("{origin}\nx\n"))).as_deref(), Some(""));
    }
}
