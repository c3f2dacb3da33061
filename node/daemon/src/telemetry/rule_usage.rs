//! Tracks each rule's hit count and last hit on this node, and persists them across daemon restarts.

use crate::core::NodeCore;
use crate::policy::sha256;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::RuleHitStats;
use tidegate_rules::{PolicyFile, Rule};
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
                    hits: engine.forwarder.rule_hits(Some(*id)),
                    last_hit_unix_s: engine
                        .forwarder
                        .last_rule_hit_at(*id)
                        .map(|at| now_s - (now.ms_since(at) / 1_000).min(now_s)),
                    ..RuleHitStats::default()
                };
                worker_rule_ids.iter().map(read_stats).collect::<Vec<_>>()
            })
            .await;
        let file: &PolicyFile = &active_policy.policy_file;
        let digests: Vec<u64> = run_blocking(|| file.rules.iter().map(|it| match_digest(file, it)).collect());
        let mut earlier_usage = lock(&self.usage_from_earlier_runs);
        let rules = active_policy.policy.rules().iter().zip(digests);
        *earlier_usage = carry_over_usage(
            &earlier_usage,
            rules.map(|(rule, digest)| (names.rule_name(rule.id), rule.enabled, digest)),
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

/// Returns a digest of the rule's conditions, apart from its zones. Sets, lists, applications and schedules count
/// by name, because an edit of a shared one would otherwise restart the periods of all its rules.
///
/// The digest is stored, so a change to its input restarts every period after an upgrade.
fn match_digest(file: &PolicyFile, rule: &Rule) -> u64 {
    let [source, destination] = file.source_and_destination_names(rule);
    let applications = rule.application.iter().map(|it| file.application_name(*it).to_owned());
    let schedules = rule.timing.iter().flat_map(|it| it.own_schedules(&file.schedules));
    let expiry = rule.timing.iter().filter_map(|it| it.expires_unix_s);
    let conditions: [Vec<String>; 6] = [
        source,
        destination,
        applications.collect(),
        schedules.map(|it| it.name.to_string()).collect(),
        expiry.map(|it| it.to_string()).collect(),
        vec![rule.matches_only_dnat_flows.to_string()],
    ];
    let lines: [String; 6] = conditions.map(|mut entries| {
        entries.sort_unstable();
        entries.join(" ")
    });
    let digest: [u8; 32] = sha256(&lines.join("\n"));
    u64::from_le_bytes(std::array::from_fn(|index| digest[index]))
}

/// Carries the earlier usage over to the rules of the active policy, each given by its name, `enabled` and
/// [`match_digest`]. A rule that is new, restored, disabled or has other conditions has had no chance to match, so
/// its observation period starts at `now_s`.
fn carry_over_usage<'a>(
    earlier_usage: &HitStatsByRule,
    active_rules: impl Iterator<Item = (&'a str, bool, u64)>,
    now_s: u64,
) -> HitStatsByRule {
    let carry_rule = |(name, enabled, digest): (&str, bool, u64)| {
        let earlier = earlier_usage
            .get(name)
            .copied()
            .unwrap_or(RuleHitStats { since_unix_s: now_s, ..RuleHitStats::default() });
        let is_unchanged: bool = earlier.match_digest.is_none_or(|it| it == digest);
        let since_unix_s = if enabled && is_unchanged { earlier.since_unix_s } else { now_s };
        (name.to_owned(), RuleHitStats { since_unix_s, match_digest: Some(digest), ..earlier })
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
        let a =
            RuleHitStats { since_unix_s: 100, hits: 3, last_hit_unix_s: Some(150), match_digest: Some(7) };
        store.save(&BTreeMap::from([("a/b/c".to_owned(), a)])).unwrap();
        let reopened = RuleUsageStore::open(directory.path());
        assert_eq!(lock(&reopened.usage_from_earlier_runs).get("a/b/c"), Some(&a));
        let later = RuleHitStats { since_unix_s: 0, hits: 1, last_hit_unix_s: None, match_digest: None };
        assert_eq!(a.merge_later_period(later), RuleHitStats { hits: 4, ..a });
        let other = RuleHitStats { since_unix_s: 900, hits: 0, last_hit_unix_s: None, match_digest: None };
        assert_eq!(
            a.merge_other_node(other),
            RuleHitStats { since_unix_s: 900, hits: 3, last_hit_unix_s: Some(150), match_digest: Some(7) }
        );
    }
    #[test]
    fn disabled_or_restored_rule_restarts_observation() {
        // Fails if a rule that was restored yesterday keeps its old start time, and so looks unused for a
        // month.
        let earlier =
            RuleHitStats { since_unix_s: 100, hits: 3, last_hit_unix_s: Some(150), match_digest: Some(7) };
        let earlier_usage = BTreeMap::from(["kept", "off", "gone"].map(|name| (name.to_owned(), earlier)));
        let current =
            carry_over_usage(&earlier_usage, [("kept", true, 7), ("off", false, 7)].into_iter(), 900);
        assert_eq!((current["kept"], current["off"].since_unix_s, current.len()), (earlier, 900, 2));
        let restored = carry_over_usage(&current, [("gone", true, 7)].into_iter(), 950);
        assert_eq!(
            restored["gone"],
            RuleHitStats { since_unix_s: 950, match_digest: Some(7), ..RuleHitStats::default() }
        );
    }

    #[test]
    fn only_an_edit_of_the_rules_conditions_restarts_observation() {
        let policy = "zone = [{ name = 'a', services = [] }]
            address_set = [{ name = 'servers', prefixes = ['10.0.0.1'] }]
            schedule = [{ name = 'days', time_zone = 'UTC', weekly = ['mon 08:00-18:00'] }]
            [[rule]]\nname = 'r'\nfrom = 'a'\nto = 'a'\naction = 'permit'\nlog = false
            source = 'any'\ndestination = ['servers', '10.0.0.2']\napplication = 'dns'";
        let observe = |earlier: &HitStatsByRule, text: &str, now_s| {
            let file = tidegate_policy::check(text, "p").parsed_policy.expect(text);
            carry_over_usage(earlier, [("r", true, match_digest(&file, &file.rules[0]))].into_iter(), now_s)
        };
        let without_digest = serde_json::from_str(r#"{"r":{"since_unix_s":100,"hits":0}}"#).unwrap();
        let earlier = observe(&without_digest, policy, 500);
        for (old, new, since) in [
            ("10.0.0.1", "10.0.0.9", 100),
            ("log = false", "log = true", 100),
            ("'servers', '10.0.0.2'", "'10.0.0.2', 'servers'", 100),
            ("10.0.0.2", "10.0.0.9", 900),
            ("'any'", "'servers'", 900),
            ("'dns'", "'ntp'", 900),
            ("log = false", "schedule = 'days'", 900),
            ("log = false", "expires = '2030-01-01T00:00:00Z'", 900),
            ("log = false", "translated = true", 900),
        ] {
            let edited = policy.replace(old, new);
            let usage = observe(&observe(&earlier, &edited, 900), &edited, 950);
            assert_eq!(usage["r"].since_unix_s, since, "{new}");
        }
    }
}
