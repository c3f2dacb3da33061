//! Reports the limits that new flows reach to the log and the journal, and keeps the current episodes for
//! `status` and the metrics. The reports have no influence on readiness or on the election of the active node.
//!
//! | Module | Contents |
//! |---|---|
//! | `hit` | The names and messages for one limit hit |
//! | `episodes` | Groups the hits into a bounded number of episodes |
//! | `log` | The rate-limited log lines |

mod episodes;
mod hit;
mod log;

pub(crate) use episodes::Episode;
pub(crate) use hit::NamedHit;

use crate::core::journal::EventJournal;
use crate::policy::PolicyStore;
use episodes::EpisodeTracker;
use log::LimitHitLog;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tidegate_dataplane::engine::LimitHit;
use tidegate_util::lock;

/// Receives the limit hits of all workers.
pub(crate) struct LimitReporter {
    policy: Arc<PolicyStore>,
    journal: Arc<EventJournal>,
    episodes: Mutex<EpisodeTracker>,
    log: LimitHitLog,
}

impl LimitReporter {
    pub(crate) fn new(policy: Arc<PolicyStore>, journal: Arc<EventJournal>) -> LimitReporter {
        LimitReporter { policy, journal, episodes: Mutex::default(), log: LimitHitLog::new() }
    }

    /// Reports that `flows` new flows have reached a limit. A worker can send 1,000 hits per second and kind,
    /// so text is formatted only for the hits that reach the log or the journal.
    pub(crate) fn report(&self, hit: LimitHit, flows: u32, now: Instant) {
        let Some(active_policy) = self.policy.active_policy() else { return };
        let hit: NamedHit = NamedHit::new(hit, &active_policy.policy);
        self.log.write(&hit, flows, now);
        if let Some(episode) = lock(&self.episodes).record(hit, flows, now) {
            self.journal.record(episode.start_event());
        }
    }

    pub(crate) fn current_episodes(&self, now: Instant) -> Vec<Episode> {
        lock(&self.episodes).current(now).cloned().collect()
    }

    /// Returns the number of log lines suppressed by the rate limit since startup.
    pub(crate) fn suppressed_log_lines(&self) -> u64 {
        self.log.suppressed_lines()
    }
}
