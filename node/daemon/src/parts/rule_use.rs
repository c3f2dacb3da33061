//! Tracks each rule's hit count and last hit on this node, and persists them across daemon restarts.

use crate::parts::core::NodeCore;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::moment::unix_ms;
use tidegate_api::{RuleUse, lock};

/// Interval between saves. There is no save at shutdown, so a restart or crash loses the hits since the last
/// one.
const EVERY: Duration = Duration::from_secs(60);

/// Usage of each rule, keyed by source zone, destination zone and rule name as `from/to/name`.
pub(crate) type RuleUses = BTreeMap<String, RuleUse>;

/// Rule usage from earlier runs of the daemon, and the file that stores it.
pub(crate) struct RuleBook {
    file: PathBuf,
    before: Mutex<RuleUses>,
}

impl RuleBook {
    /// Loads the saved usage from `directory`, which also holds the node's identity.
    pub(crate) fn open(directory: &Path) -> RuleBook {
        let file = directory.join("rule-use.json");
        let before = match std::fs::read(&file) {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_else(|error| {
                tracing::warn!("cannot parse {}: {error}; rule hit counts restart from zero", file.display());
                RuleUses::new()
            }),
            // The file does not exist on the first start.
            Err(_) => RuleUses::new(),
        };
        RuleBook { file, before: Mutex::new(before) }
    }

    /// Returns the total usage of each rule in the active policy, and the workers that did not respond.
    pub(crate) async fn now(&self, core: &NodeCore) -> (RuleUses, Vec<u16>) {
        let Some(in_force) = core.policy.current() else { return (RuleUses::new(), Vec::new()) };
        let (names, now_s) = (core.policy.names(), unix_ms() / 1_000);
        let ids: Arc<[_]> = in_force.policy.rules().iter().map(|rule| rule.id).collect();
        let asked = ids.clone();
        let (answers, silent) = core
            .workers
            .all(move |engine, now| {
                let of = |id: &tidegate_dataplane::names::RuleId| RuleUse {
                    since_unix_s: 0,
                    hits: engine.forwarder.rule_hits(Some(*id)),
                    last_unix_s: engine
                        .forwarder
                        .last_rule_hit(*id)
                        .map(|at| now_s - (now.since(at) / 1_000).min(now_s)),
                };
                asked.iter().map(of).collect::<Vec<_>>()
            })
            .await;
        let mut before = lock(&self.before);
        let rules = in_force.policy.rules().iter();
        *before = carried(&before, rules.map(|rule| (names.rule_name(rule.id), rule.enabled)), now_s);
        let of = |(place, id): (usize, &tidegate_dataplane::names::RuleId)| {
            let name = names.rule_name(*id);
            let parts = answers.iter().filter_map(|(_, part)| part.get(place));
            let known = before.get(name).copied().unwrap_or_default();
            (name.to_owned(), parts.fold(known, |sum, part| sum.and(*part)))
        };
        (ids.iter().enumerate().map(of).collect(), silent)
    }

    fn write(&self, uses: &RuleUses) -> std::io::Result<()> {
        let new = self.file.with_extension("new");
        std::fs::write(&new, serde_json::to_vec(uses)?)?;
        std::fs::rename(&new, &self.file)
    }
}

/// Carries the earlier usage over to the rules of the active policy. A rule that is new, restored or disabled
/// has had no chance to match, so its observation period starts at `now_s`.
fn carried<'a>(before: &RuleUses, in_force: impl Iterator<Item = (&'a str, bool)>, now_s: u64) -> RuleUses {
    let of = |(name, enabled): (&str, bool)| {
        let known =
            before.get(name).copied().unwrap_or(RuleUse { since_unix_s: now_s, ..RuleUse::default() });
        let since_unix_s = if enabled { known.since_unix_s } else { now_s };
        (name.to_owned(), RuleUse { since_unix_s, ..known })
    };
    in_force.map(of).collect()
}

/// Saves the rule usage periodically, but skips the save if a worker did not respond. Never returns.
pub(crate) async fn keep(core: Arc<NodeCore>, book: Arc<RuleBook>) {
    let mut last = None;
    loop {
        tokio::time::sleep(EVERY).await;
        let (uses, silent) = book.now(&core).await;
        if !silent.is_empty() || uses.is_empty() || last.as_ref() == Some(&uses) {
            continue;
        }
        match book.write(&uses) {
            Ok(()) => last = Some(uses),
            Err(error) => tracing::warn!("cannot save rule hit counts to {}: {error}", book.file.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_run_and_other_nodes_add_up() {
        // A used rule looks unused if counts reset at each start, or if a node's one-day observation is taken
        // to cover a month.
        let directory = crate::fake::folder("rule-use");
        let book = RuleBook::open(&directory);
        let a = RuleUse { since_unix_s: 100, hits: 3, last_unix_s: Some(150) };
        book.write(&BTreeMap::from([("a/b/c".to_owned(), a)])).unwrap();
        let again = RuleBook::open(&directory);
        assert_eq!(lock(&again.before).get("a/b/c"), Some(&a));
        let later = RuleUse { since_unix_s: 0, hits: 1, last_unix_s: None };
        assert_eq!(a.and(later), RuleUse { hits: 4, ..a });
        let other = RuleUse { since_unix_s: 900, hits: 0, last_unix_s: None };
        assert_eq!(a.with(other), RuleUse { since_unix_s: 900, hits: 3, last_unix_s: Some(150) });
    }
    #[test]
    fn a_rule_that_could_not_match_is_counted_anew() {
        // Fails if a rule that was restored yesterday keeps its old start time, and so looks unused for a
        // month.
        let known = RuleUse { since_unix_s: 100, hits: 3, last_unix_s: Some(150) };
        let before = BTreeMap::from(["kept", "off", "gone"].map(|name| (name.to_owned(), known)));
        let now = carried(&before, [("kept", true), ("off", false)].into_iter(), 900);
        assert_eq!((now["kept"], now["off"].since_unix_s, now.len()), (known, 900, 2));
        let back = carried(&now, [("gone", true)].into_iter(), 950);
        assert_eq!(back["gone"], RuleUse { since_unix_s: 950, ..RuleUse::default() });
    }
}
