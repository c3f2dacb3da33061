//! Tracks when each list was last replaced, to report a feed that has stopped.
//!
//! An unchanged download commits nothing, so the times are not in the Raft state. Each node saves them, and adopts
//! newer ones from the other nodes.

use crate::core::NodeCore;
use crate::member_client::{other_forwarding_nodes, request_from_members};
use crate::replication::NodeReplicationState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::request::{self, NoParams};
use tidegate_rules::AddressList;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_util::files::write_state_file;
use tidegate_util::{lock, unix_ms};

/// File name in the cluster directory.
const FILE_NAME: &str = "list-updates.json";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A time that lies further in the future comes from a wrong clock, and would hide a stopped feed.
const CLOCK_SKEW_MAX_MS: u64 = 300_000;

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Times {
    /// The Unix time in milliseconds of each list's last successful `list replace`.
    replaced: BTreeMap<String, u64>,
    /// When this node first saw each list's `max_age_s`. A list that has never been replaced ages from then.
    watched_since: BTreeMap<String, u64>,
}

impl Times {
    fn refresh(&mut self, declared: &[AddressList], reports: Vec<BTreeMap<String, u64>>, now_ms: u64) {
        let is_plausible = |time: &u64| *time <= now_ms + CLOCK_SKEW_MAX_MS;
        let previous: Times = std::mem::take(self);
        for list in declared {
            let name: &str = &list.name;
            let known =
                reports.iter().chain([&previous.replaced]).filter_map(|times| times.get(name).copied());
            self.replaced.extend(known.filter(is_plausible).max().map(|time| (name.to_owned(), time)));
            let since: u64 = previous.watched_since.get(name).copied().filter(is_plausible).unwrap_or(now_ms);
            self.watched_since.extend(list.max_age_s.map(|_| (name.to_owned(), since)));
        }
    }

    /// Returns `None` if the list has no `max_age_s`.
    fn is_outdated(&self, list: &AddressList, now_ms: u64) -> Option<bool> {
        let max_age_ms: u64 = u64::from(list.max_age_s?) * 1_000;
        let since: Option<&u64> = self.replaced.get(&*list.name).or(self.watched_since.get(&*list.name));
        Some(since.is_some_and(|since| now_ms.saturating_sub(*since) > max_age_ms))
    }
}

pub(crate) struct ListFreshness {
    file: PathBuf,
    times: Mutex<Times>,
    /// The content of the file. Only writers take this lock, so that `status` never waits for the disk.
    saved: Mutex<Times>,
}

impl ListFreshness {
    /// Loads the saved times. Without them, the lists age from now, unless another node knows better.
    pub(crate) fn open(directory: &Path) -> ListFreshness {
        let file: PathBuf = directory.join(FILE_NAME);
        let times: Times = std::fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        ListFreshness { file, saved: Mutex::new(times.clone()), times: Mutex::new(times) }
    }

    pub(crate) fn record_replacement(&self, list: &str) {
        lock(&self.times).replaced.insert(list.to_owned(), unix_ms());
        self.save();
    }

    pub(crate) fn update_times(&self) -> BTreeMap<String, u64> {
        lock(&self.times).replaced.clone()
    }

    /// Returns whether each list with a `max_age_s` has exceeded it.
    pub(crate) fn outdated_by_list(&self, core: &NodeCore) -> BTreeMap<String, bool> {
        let policy = core.policy.active_policy().filter(|_| !core.is_witness());
        let (times, now_ms) = (lock(&self.times), unix_ms());
        let declared = policy.iter().flat_map(|it| &it.policy_file.address_lists);
        declared.filter_map(|list| Some((list.name.to_string(), times.is_outdated(list, now_ms)?))).collect()
    }

    /// Follows the policy and the other nodes' times. Never returns.
    pub(crate) async fn follow_members(
        self: Arc<Self>,
        core: Arc<NodeCore>,
        replication: Arc<NodeReplicationState>,
    ) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(policy) = core.policy.active_policy().filter(|_| !core.is_witness()) else { continue };
            let declared: &[AddressList] = &policy.policy_file.address_lists;
            let members =
                if declared.is_empty() { Vec::new() } else { other_forwarding_nodes(&core, &replication) };
            let answers =
                request_from_members(&core, &members, request::ListUpdates, &NoParams {}, POLL_INTERVAL)
                    .await;
            let reports: Vec<BTreeMap<String, u64>> =
                answers.responses.into_iter().map(|(_, times)| times).collect();
            // The policy may have declared another list in the meantime.
            let policy = core.policy.active_policy().unwrap_or(policy);
            lock(&self.times).refresh(&policy.policy_file.address_lists, reports, unix_ms());
            self.save();
        }
    }

    /// Saves the times if they have changed. After an error, the next poll tries again.
    fn save(&self) {
        run_blocking(|| {
            let mut saved = lock(&self.saved);
            let times: Times = lock(&self.times).clone();
            let write = || write_state_file(&self.file, &serde_json::to_vec(&times)?);
            if times != *saved && write().is_ok() {
                *saved = times;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_plausible_time_counts() {
        let lists =
            [AddressList { name: "a".into(), dns_servers: Vec::new(), max_age_s: Some(10), text_offset: 0 }];
        let mut times = Times::default();
        for (now_s, reported_s, is_outdated) in [
            (100, &[][..], false),
            (111, &[], true),
            (112, &[50, 105], false),
            (115, &[50], false),
            (116, &[9_999], true),
        ] {
            let reports = reported_s.iter().map(|s| [("a".to_owned(), s * 1_000)].into()).collect();
            times.refresh(&lists, reports, now_s * 1_000);
            assert_eq!(times.is_outdated(&lists[0], now_s * 1_000), Some(is_outdated), "at {now_s} s");
        }
    }

    #[tokio::test]
    async fn times_survive_a_restart() {
        let directory = crate::fake::create_temp_dir("list-updates");
        ListFreshness::open(directory.path()).record_replacement("a");
        assert!(ListFreshness::open(directory.path()).update_times().contains_key("a"));
    }
}
