//! A policy that is proposed, and the one in force: whether it lacks a change that came first, and what it changes.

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

/// Most that may lie between the first difference and the last one of two texts that are compared beside a change: two
/// that differ in all of it take some tenths of a second.
const COMPARED_MAX: usize = 256 << 10;

/// The text with the password hashes that are hidden in it, as the policy in force has them.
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

/// The text of a file as the cluster is to agree on it: without the line that says which revision it comes from, for its
/// next revision is another one. `is_meant`: the operator has named the revision in force.
///
/// # Errors
/// The file comes from an older revision than the one in force, and lacks what came since.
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
    // Members of earlier releases keep that line in the policy.
    if let Some(same) = in_force.filter(|text| split(text).1 == bare) {
        return Ok(same.clone());
    }
    let Some(origin) = origin else { return Ok(whole) };
    match now.filter(|now| !is_meant && lacks(state, &origin, now, bare)) {
        Some(now) => Err(ApiError::gate(outdated(state, file, &origin, now))),
        None => Ok(bare.into()),
    }
}

/// Returns a warning if `text` replaces a revision that awaits confirmation. A file that was exported during the trial contains
/// the unconfirmed changes, and its author may not know that.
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

/// Whether a text of that origin lacks what came in force since.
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

/// Whether a text has the lines that a change brought, and none that it took away: so nobody who edits one file again and again
/// is told to write a number into it. A change that only moves lines cannot be seen in this way, and counts as missing.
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

/// What differs between the policy that was in force and the next one, as others may see it; `None` if it would take long
/// to find out.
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
        // Red when an old file is taken for a new one, or one of another cluster, or with the same text, is refused.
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
        // Red when an operator's second change of the same file is refused, or a colleague's rule is undone or comes back.
        let has = |text| has_change("a\nb\n", "a\nc\n", text);
        assert_eq!([has("a\nc\nd"), has("a\n d"), has("a\nb\nc"), has("c")], [true, false, false, true]);
        assert!(!has_change("a\nb\n", "b\na\n", "b\na\nc"));
    }

    #[test]
    fn a_difference_is_shown_unless_it_would_take_long_to_find() {
        // Red when one changed line in a long policy is not shown, or a new policy of megabytes delays the answer.
        let long = "same\n".repeat(COMPARED_MAX / 4);
        let texts = ["old", "new"].map(|word| format!("{long}{word}\n{long}"));
        let diff = short_diff(("a", &texts[0]), ("b", &texts[1])).unwrap();
        assert!(diff.contains("-old\n+new\n"), "{diff}");
        assert_eq!(short_diff(("a", &long), ("b", &long.replace("same", "else"))), None);
        let origin = Origin { revision: 1, cluster: "edge" };
        assert_eq!(short_diff(("a", "x\n"), ("b", &format!("{origin}\nx\n"))).as_deref(), Some(""));
    }
}
