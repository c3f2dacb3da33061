//! Publishes the time to the XDP fast path, and paces the polls for its TCP state changes
//! (`docs/internals/fast-path.md`).

use crate::engine::sessions::Sessions;
use crate::time::Now;

/// Limits the polls for TCP state changes in the fast path to one per millisecond.
#[derive(Default)]
pub(in crate::engine) struct FastPathPoller {
    /// Time at which TCP state changes were last collected from the XDP fast path.
    polled_at: Now,
}

impl FastPathPoller {
    #[inline]
    pub(in crate::engine) fn is_due(&self, now: Now) -> bool {
        self.polled_at != now
    }

    /// Records the time of a poll, and merges the last counters of sessions that have left the fast path.
    pub(in crate::engine) fn begin_poll(&mut self, sessions: &mut Sessions, now: Now) {
        self.polled_at = now;
        sessions.merge_unoffloaded_counters();
    }
}

/// Publishes the current time and the generation of valid entries to the fast path. If an idle timeout has
/// shrunk, first invalidates all entries.
#[inline]
pub(in crate::engine) fn publish_time_and_generation(sessions: &mut Sessions, now: Now) {
    if sessions.expiry_mut().take_timeout_shrunk_flag() {
        sessions.fastpath_mut().invalidate_all();
    }
    sessions.merge_unoffloaded_counters();
    sessions.fastpath_mut().begin_batch(now.wrapping_ms_u32(), false);
}
