//! Tracks each rule's hit count and last hit on this node, and persists them across daemon restarts.

use crate::core::NodeCore;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::RuleHitStats;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_util::files::{DEFAULT_MODE, write_durably};
use tidegate_util::{lock, unix_ms};

/// Interval between saves. There is no save at shutdown, so a restart or crash loses the hits since the last
/// one.
const RULE_USAGE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Usage of each rule, keyed by source zone, destination zone and rule name as `from/to/name`.
pub(crate) type HitStatsByRule = BTreeMap<String, RuleHitStats>;

/// Rule usage from earlier runs of the daemon, and the file that stores it.
pub(crate) struct RuleUsageStore {
    file_path: PathBuf,
    usage_from_earlier_runs: Mutex<HitStatsByRule>,
}

impl RuleUsageStore {
    /// Loads the saved usage from `directory`, which also holds the node's identity.
    pub(crate) fn open(directory: &Path) -> RuleUsageStore {
        let file_path = directory.join("rule-use.json");
        let earlier_usage = match std::fs::read(&file_path) {
            Ok(text) => serde_json::from_slice(&text).unwrap_or_else(|error| {
                tracing::warn!(
                    "cannot parse {}: {error}; rule hit counts restart from zero",
                    file_path.display()
                );
                HitStatsByRule::new()
            }),
            // The file does not exist on the first start.
            Err(_) => HitStatsByRule::new(),
        };
        RuleUsageStore { file_path, usage_from_earlier_runs: Mutex::new(earlier_usage) }
    }

    /// Returns the total usage of each rule in the active policy, and the workers that did not respond.
    pub(crate) async fn rule_usage_and_unresponsive_workers(
        &self,
        core: &NodeCore,
    ) -> (HitStatsByRule, Vec<u16>) {
        let Some(active_policy) = core.policy.active_policy() else {
            return (HitStatsByRule::new(), Vec::new());
        };
        let (names, now_s) = (core.policy.name_registry(), unix_ms() / 1_000);
        let ids: Arc<[_]> = active_policy.policy.rules().iter().map(|rule| rule.id).collect();
        let worker_rule_ids = ids.clone();
        let (per_worker, unresponsive) = core
            .workers
            .run_on_all(move |engine, now| {
                let read_stats = |id: &tidegate_dataplane::names::RuleId| RuleHitStats {
                    since_unix_s: 0,
                    hits: engine.forwarder.rule_hits(Some(*id)),
                    last_hit_unix_s: engine
                        .forwarder
                        .last_rule_hit_at(*id)
                        .map(|at| now_s - (now.ms_since(at) / 1_000).min(now_s)),
                };
                worker_rule_ids.iter().map(read_stats).collect::<Vec<_>>()
            })
            .await;
        let mut earlier_usage = lock(&self.usage_from_earlier_runs);
        let rules = active_policy.policy.rules().iter();
        *earlier_usage = carry_over_usage(
            &earlier_usage,
            rules.map(|rule| (names.rule_name(rule.id), rule.enabled)),
            now_s,
        );
        let total_stats = |(index, id): (usize, &tidegate_dataplane::names::RuleId)| {
            let name = names.rule_name(*id);
            let parts = per_worker.iter().filter_map(|(_, part)| part.get(index));
            let earlier = earlier_usage.get(name).copied().unwrap_or_default();
            (name.to_owned(), parts.fold(earlier, |sum, part| sum.merge_later_period(*part)))
        };
        (ids.iter().enumerate().map(total_stats).collect(), unresponsive)
    }

    fn save(&self, usage: &HitStatsByRule) -> std::io::Result<()> {
        run_blocking(|| write_durably(&self.file_path, &serde_json::to_vec(usage)?, DEFAULT_MODE))
    }
}

/// Carries the earlier usage over to the rules of the active policy. A rule that is new, restored or disabled
/// has had no chance to match, so its observation period starts at `now_s`.
fn carry_over_usage<'a>(
    earlier_usage: &HitStatsByRule,
    active_rules: impl Iterator<Item = (&'a str, bool)>,
    now_s: u64,
) -> HitStatsByRule {
    let carry_rule = |(name, enabled): (&str, bool)| {
        let earlier = earlier_usage
            .get(name)
            .copied()
            .unwrap_or(RuleHitStats { since_unix_s: now_s, ..RuleHitStats::default() });
        let since_unix_s = if enabled { earlier.since_unix_s } else { now_s };
        (name.to_owned(), RuleHitStats { since_unix_s, ..earlier })
    };
    active_rules.map(carry_rule).collect()
}

/// Saves the rule usage periodically, but skips the save if a worker did not respond. Never returns.
pub(crate) async fn save_periodically(core: Arc<NodeCore>, store: Arc<RuleUsageStore>) {
    let mut last_saved = None;
    loop {
        tokio::time::sleep(RULE_USAGE_SAVE_INTERVAL).await;
        let (usage, unresponsive) = store.rule_usage_and_unresponsive_workers(&core).await;
        if !unresponsive.is_empty() || usage.is_empty() || last_saved.as_ref() == Some(&usage) {
            continue;
        }
        match store.save(&usage) {
            Ok(()) => last_saved = Some(usage),
            Err(error) => {
                tracing::warn!("cannot save rule hit counts to {}: {error}", store.file_path.display())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_accumulates_across_restarts_and_nodes() {
        // A used rule looks unused if counts reset at each start, or if a node's one-day observation is taken
        // to cover a month.
        let directory = crate::fake::create_temp_dir("rule-use");
        let store = RuleUsageStore::open(directory.path());
        let a = RuleHitStats { since_unix_s: 100, hits: 3, last_hit_unix_s: Some(150) };
        store.save(&BTreeMap::from([("a/b/c".to_owned(), a)])).unwrap();
        let reopened = RuleUsageStore::open(directory.path());
        assert_eq!(lock(&reopened.usage_from_earlier_runs).get("a/b/c"), Some(&a));
        let later = RuleHitStats { since_unix_s: 0, hits: 1, last_hit_unix_s: None };
        assert_eq!(a.merge_later_period(later), RuleHitStats { hits: 4, ..a });
        let other = RuleHitStats { since_unix_s: 900, hits: 0, last_hit_unix_s: None };
        assert_eq!(
            a.merge_other_node(other),
            RuleHitStats { since_unix_s: 900, hits: 3, last_hit_unix_s: Some(150) }
        );
    }
    #[test]
    fn disabled_or_restored_rule_restarts_observation() {
        // Fails if a rule that was restored yesterday keeps its old start time, and so looks unused for a
        // month.
        let earlier = RuleHitStats { since_unix_s: 100, hits: 3, last_hit_unix_s: Some(150) };
        let earlier_usage = BTreeMap::from(["kept", "off", "gone"].map(|name| (name.to_owned(), earlier)));
        let current = carry_over_usage(&earlier_usage, [("kept", true), ("off", false)].into_iter(), 900);
        assert_eq!((current["kept"], current["off"].since_unix_s, current.len()), (earlier, 900, 2));
        let restored = carry_over_usage(&current, [("gone", true)].into_iter(), 950);
        assert_eq!(restored["gone"], RuleHitStats { since_unix_s: 950, ..RuleHitStats::default() });
    }
}
