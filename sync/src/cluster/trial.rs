//! The commit-confirm countdown for a policy revision.
//!
//! When the leader's countdown expires, the leader proposes a log entry that rolls the revision back on all
//! members at once. Every member runs the countdown, because any member may become the next leader. Wall
//! clocks are never compared: they can be arbitrarily wrong, and can be stepped during the countdown.

use super::policy::PolicyLog;

/// One member's commit-confirm countdown for the newest revision.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrialCount {
    /// The revision number and its deadline on this member's monotonic clock, in ms.
    running: Option<(u32, u64)>,
}

impl TrialCount {
    /// Updates the countdown from `log`. Returns the revision that is awaiting confirmation and the
    /// milliseconds left, or `None` if there is no such revision. `now_ms` must come from a monotonic clock.
    pub fn left_ms(&mut self, log: &PolicyLog, now_ms: u64) -> Option<(u32, u64)> {
        let agreed = log.pending().map(|(r, lease)| (r.number, now_ms.saturating_add(lease.within_ms)));
        self.running = match (self.running, agreed) {
            // Use the earlier deadline, which comes from the member that started counting first.
            (Some((revision, end)), Some((same, agreed))) if revision == same => {
                Some((revision, end.min(agreed)))
            }
            (_, agreed) => agreed,
        };
        self.running.map(|(revision, end)| (revision, end.saturating_sub(now_ms)))
    }
}
