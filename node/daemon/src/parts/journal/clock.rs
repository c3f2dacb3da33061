//! Timestamps events with the local clock, but always later than every known event. A cause therefore sorts
//! before its effect, even on a node whose clock is behind.

use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum time by which a timestamp may be ahead of the local clock. Later timestamps are ignored as wrong,
/// whether they come from a peer or from the local clock before it was corrected.
const AHEAD_MS_MAX: u64 = 60_000;

/// The time of the newest known event, in Unix milliseconds.
#[derive(Default)]
pub(super) struct EventClock(AtomicU64);

impl EventClock {
    /// Returns the timestamp for a new event and advances the clock.
    pub(super) fn stamp(&self, now_ms: u64) -> u64 {
        let next = |known| now_ms.max(credible(known, now_ms) + 1);
        self.update(next)
    }

    /// Advances the clock to the timestamp of another event, if that timestamp is plausible.
    pub(super) fn hear(&self, ms: u64, now_ms: u64) {
        self.update(|known| credible(known, now_ms).max(credible(ms, now_ms)));
    }

    pub(super) fn latest_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Atomically applies `next` and returns the new value.
    fn update(&self, next: impl Fn(u64) -> u64) -> u64 {
        let mut known = self.latest_ms();
        loop {
            let new = next(known);
            match self.0.compare_exchange_weak(known, new, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return new,
                Err(other) => known = other,
            }
        }
    }
}

/// Returns `ms`, or 0 if it is too far in the future.
fn credible(ms: u64, now_ms: u64) -> u64 {
    if ms > now_ms.saturating_add(AHEAD_MS_MAX) { 0 } else { ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_comes_after_all_that_were_known() {
        // Fails if only the wall clock is used, which would order the second and third events too early.
        let clock = EventClock::default();
        assert_eq!(clock.stamp(1_000_000), 1_000_000);
        assert_eq!(clock.stamp(999_000), 1_000_001);
        clock.hear(1_030_000, 1_000_000);
        assert_eq!((clock.latest_ms(), clock.stamp(1_000_000)), (1_030_000, 1_030_001));
        assert_eq!(clock.stamp(2_000_000), 2_000_000);
    }

    #[test]
    fn a_clock_that_is_wrong_is_not_followed() {
        // Fails if every received timestamp is accepted. One node with its clock set to 2099 would then move
        // all events of the cluster there permanently.
        let clock = EventClock::default();
        clock.stamp(1_000_000);
        clock.hear(1_000_000 + AHEAD_MS_MAX + 1, 1_000_000);
        assert_eq!(clock.stamp(1_000_010), 1_000_010);
        clock.hear(u64::MAX, 1_000_000);
        assert_eq!(clock.stamp(1_000_020), 1_000_020);
        // The local clock was wrong and has been corrected.
        assert_eq!((clock.stamp(9_000_000), clock.stamp(1_000_030)), (9_000_000, 1_000_030));
    }
}
