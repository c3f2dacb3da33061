//! Decides which host names this node looks up, in which order, and which names are stale. This module
//! performs no I/O and reads no clock.
//!
//! A node resolves a name unless a live node with a lower number reports that it keeps the name fresh. The
//! report lists fresh names, and not only failures, because a node that has lost contact with the Raft leader
//! does not know of new names. Two nodes may resolve a name for a few seconds, which is harmless because
//! each answer is merged into the known addresses.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tidegate_api::{HostNameReport, StaleHostName};

/// Maximum number of concurrent lookups in each [`Queue`].
const MAX_LOOKUPS_PER_QUEUE: usize = 64;
/// Duration from which a lookup counts as slow.
const SLOW_LOOKUP: Duration = Duration::from_secs(2);
/// Number of consecutive slow failures after which a name moves to [`Queue::Silent`].
const SLOW_FAILURES_BEFORE_SILENT: u32 = 2;
/// Time for which a name stays fresh after its next lookup is due. It covers timeouts at three servers.
const OVERDUE_TOLERANCE: Duration = Duration::from_secs(10);
/// Delay before this node takes over a name, for each live node with a lower number.
const TAKEOVER_DELAY_PER_NODE: Duration = Duration::from_secs(3);
/// Time without a fresh answer after which a name is stale. It covers a first lookup, a restart or a takeover.
const STALE_GRACE_PERIOD: Duration = Duration::from_secs(20);

/// A list name and a host name in that list.
pub(super) type ListAndHostName = (String, String);

/// The answer of another live forwarding node to a survey.
pub(super) struct PeerReport {
    pub(super) id: u16,
    pub(super) name: String,
    /// Empty if the node did not answer.
    pub(super) report: HostNameReport,
}

/// What this node last found out about the cluster.
pub(super) struct ClusterSurvey {
    pub(super) local_id: u16,
    /// The reason why this node can neither commit addresses nor receive those that other nodes commit.
    pub(super) commit_error: Option<String>,
    pub(super) peers: Vec<PeerReport>,
}

impl ClusterSurvey {
    /// Returns the lowest number among the other nodes that keep the name fresh.
    fn lowest_refreshing_peer(&self, (list, host): &ListAndHostName) -> Option<u16> {
        let is_refreshing =
            |peer: &&PeerReport| peer.report.fresh.get(list).is_some_and(|it| it.contains(host));
        self.peers.iter().filter(is_refreshing).map(|peer| peer.id).min()
    }

    fn takeover_delay(&self) -> Duration {
        TAKEOVER_DELAY_PER_NODE * self.peers.iter().filter(|peer| peer.id < self.local_id).count() as u32
    }

    fn peer_failure(&self, (list, host): &ListAndHostName) -> Option<String> {
        self.peers.iter().find_map(|peer| {
            let failure: &String = peer.report.failures.get(list)?.get(host)?;
            Some(format!("on {}: {failure}", peer.name))
        })
    }
}

/// The result of looking up a name and committing its addresses.
pub(super) struct RefreshOutcome {
    pub(super) next_lookup_in: Duration,
    /// The reason why the name is not fresh.
    pub(super) failure: Option<String>,
}

/// Each queue has its own lookup slots, so that names that time out cannot occupy those of healthy names.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    /// The last lookup finished quickly.
    Prompt,
    /// The name is new, or its last lookup was slow.
    Uncertain,
    /// Several lookups in a row were slow and failed.
    Silent,
}

/// The state of a name that no node with a lower number keeps fresh.
struct LocalRefresh {
    /// The time at which the last node with a lower number was found not to keep the name fresh.
    unclaimed_since: Instant,
    due_at: Instant,
    queue: Queue,
    slow_failures: u32,
    /// `None` until the first lookup has finished.
    last_result: Option<Result<(), String>>,
}

impl LocalRefresh {
    fn new(now: Instant) -> LocalRefresh {
        LocalRefresh {
            unclaimed_since: now,
            due_at: now,
            queue: Queue::Uncertain,
            slow_failures: 0,
            last_result: None,
        }
    }

    fn is_fresh(&self, now: Instant) -> bool {
        matches!(self.last_result, Some(Ok(()))) && now < self.due_at + OVERDUE_TOLERANCE
    }

    fn failure(&self) -> Option<&String> {
        self.last_result.as_ref()?.as_ref().err()
    }
}

struct NameState {
    /// The last time at which some node kept the name fresh, or else the time at which the name appeared.
    last_fresh_at: Instant,
    /// `None` while this node leaves the name to another node, or cannot commit.
    local: Option<LocalRefresh>,
}

/// The state of all host names in the lists that the policy declares.
#[derive(Default)]
pub(super) struct HostSchedule {
    names: BTreeMap<ListAndHostName, NameState>,
    /// The lookups in progress, each with its queue and start time.
    running: BTreeMap<ListAndHostName, (Queue, Instant)>,
    /// `None` until the first survey after host names have appeared.
    survey: Option<ClusterSurvey>,
}

impl HostSchedule {
    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub(super) fn set_survey(&mut self, survey: ClusterSurvey) {
        self.survey = Some(survey);
    }

    /// Replaces the set of names, and returns those to look up now. The name that has waited longest goes
    /// first. The caller must pass each returned name to [`HostSchedule::finish_lookup`].
    pub(super) fn start_due_lookups<'a>(
        &mut self,
        names: impl Iterator<Item = &'a ListAndHostName>,
        now: Instant,
    ) -> Vec<ListAndHostName> {
        self.set_names(&names.collect(), now);
        self.apply_survey(now);
        let Some(takeover_delay) = self.survey.as_ref().map(ClusterSurvey::takeover_delay) else {
            return Vec::new();
        };
        let mut due: Vec<(Instant, Queue, &ListAndHostName)> = Vec::new();
        for (key, state) in &self.names {
            if let Some(local) = &state.local
                && now >= local.due_at.max(local.unclaimed_since + takeover_delay)
                && !self.running.contains_key(key)
            {
                due.push((local.due_at, local.queue, key));
            }
        }
        due.sort_unstable();
        let mut used_slots: BTreeMap<Queue, usize> = BTreeMap::new();
        for (queue, _) in self.running.values() {
            *used_slots.entry(*queue).or_default() += 1;
        }
        let mut started: Vec<ListAndHostName> = Vec::new();
        for (_, queue, key) in due {
            let used: &mut usize = used_slots.entry(queue).or_default();
            if *used < MAX_LOOKUPS_PER_QUEUE {
                *used += 1;
                self.running.insert(key.clone(), (queue, now));
                started.push(key.clone());
            }
        }
        started
    }

    fn set_names(&mut self, names: &BTreeSet<&ListAndHostName>, now: Instant) {
        self.names.retain(|key, _| names.contains(key));
        for &key in names {
            self.names.entry(key.clone()).or_insert(NameState { last_fresh_at: now, local: None });
        }
        if names.is_empty() {
            self.survey = None;
        }
    }

    /// Takes over names, hands them back, and records which names are fresh.
    fn apply_survey(&mut self, now: Instant) {
        let Some(survey) = &self.survey else { return };
        for (key, state) in &mut self.names {
            if survey.commit_error.is_some() {
                state.local = None;
                continue;
            }
            let peer: Option<u16> = survey.lowest_refreshing_peer(key);
            if peer.is_some_and(|id| id < survey.local_id) {
                state.local = None;
            } else if state.local.is_none() {
                state.local = Some(LocalRefresh::new(now));
            }
            if peer.is_some() || state.local.as_ref().is_some_and(|local| local.is_fresh(now)) {
                state.last_fresh_at = now;
            }
        }
    }

    /// Records the outcome of a lookup. Returns true if the lookup failed and the previous one did not.
    pub(super) fn finish_lookup(
        &mut self,
        key: &ListAndHostName,
        outcome: &RefreshOutcome,
        now: Instant,
    ) -> bool {
        let Some((_, started_at)) = self.running.remove(key) else { return false };
        let Some(local) = self.names.get_mut(key).and_then(|state| state.local.as_mut()) else {
            return false;
        };
        let is_slow: bool = now >= started_at + SLOW_LOOKUP;
        let is_new_failure: bool = outcome.failure.is_some() && local.failure().is_none();
        local.slow_failures =
            if is_slow && outcome.failure.is_some() { local.slow_failures.saturating_add(1) } else { 0 };
        local.queue = match is_slow {
            false => Queue::Prompt,
            true if local.slow_failures < SLOW_FAILURES_BEFORE_SILENT => Queue::Uncertain,
            true => Queue::Silent,
        };
        local.due_at = now + outcome.next_lookup_in;
        local.last_result = Some(outcome.failure.clone().map_or(Ok(()), Err));
        is_new_failure
    }

    /// Returns the names that this node keeps fresh, and those that it has failed to refresh.
    pub(super) fn report(&self, now: Instant) -> HostNameReport {
        let mut report: HostNameReport = HostNameReport::default();
        for ((list, host), state) in &self.names {
            let Some(local) = &state.local else { continue };
            if local.is_fresh(now) {
                report.fresh.entry(list.clone()).or_default().insert(host.clone());
            } else if let Some(failure) = local.failure() {
                report.failures.entry(list.clone()).or_default().insert(host.clone(), failure.clone());
            }
        }
        report
    }

    /// Returns the stale names of every list that has host names.
    pub(super) fn stale_names_by_list(&self, now: Instant) -> BTreeMap<String, Vec<StaleHostName>> {
        let mut by_list: BTreeMap<String, Vec<StaleHostName>> = BTreeMap::new();
        for (key, state) in &self.names {
            let stale: &mut Vec<StaleHostName> = by_list.entry(key.0.clone()).or_default();
            if let Some(stale_for) = now.checked_duration_since(state.last_fresh_at + STALE_GRACE_PERIOD) {
                let reason: String = self
                    .failure_reason(key, state)
                    .unwrap_or_else(|| "the name is waiting for the lookups of other names".to_owned());
                stale.push(StaleHostName {
                    name: key.1.clone(),
                    stale_for_s: stale_for.as_secs_f64(),
                    reason,
                });
            }
        }
        by_list
    }

    fn failure_reason(&self, key: &ListAndHostName, state: &NameState) -> Option<String> {
        let survey: &ClusterSurvey = self.survey.as_ref()?;
        let local_failure: Option<&String> = state.local.as_ref().and_then(LocalRefresh::failure);
        survey.commit_error.as_ref().or(local_failure).cloned().or_else(|| survey.peer_failure(key))
    }
}
