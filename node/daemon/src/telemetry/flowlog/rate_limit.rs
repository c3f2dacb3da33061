//! A per-second rate limiter that counts the records it suppresses.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_dataplane::engine::EngineEvent;
use tidegate_util::lock;

const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(1);

/// Anyone can cause denials at any rate, so they get only the capacity that other records leave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordPriority {
    Normal,
    Denial,
}

impl RecordPriority {
    pub(super) fn of_event(event: &EngineEvent) -> RecordPriority {
        if matches!(event, EngineEvent::Refused(_)) { RecordPriority::Denial } else { RecordPriority::Normal }
    }

    /// Returns true if a record may enter a queue with this many free slots. Denials leave the last quarter free.
    pub(super) fn fits_queue(self, free_slots: usize, capacity: usize) -> bool {
        free_slots > if self == RecordPriority::Denial { capacity / 4 } else { 0 }
    }
}

/// Admits a fixed number of records per second and counts the rest. Normal records are admitted even if denials have
/// used up the second. The denials of the next second then make up for the excess.
#[derive(Debug)]
pub(super) struct RateLimiter {
    rate_per_s: u32,
    state: Mutex<RateLimitState>,
}

#[derive(Debug, Default)]
struct RateLimitState {
    window_start: Option<Instant>,
    /// All records of this window, and the excess of the previous one.
    admitted_in_window: u32,
    normal_in_window: u32,
    unreported_suppressed_records: u64,
}

impl RateLimiter {
    /// Creates a limiter. A rate of 0 admits nothing.
    pub(super) fn new(rate_per_s: u32) -> Self {
        RateLimiter { rate_per_s, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, RateLimitState> {
        lock(&self.state)
    }

    /// Tries to admit one record. Returns the number suppressed since the last admitted record, or `None` if
    /// this one is suppressed too.
    pub(super) fn try_admit_taking_suppressed_count(
        &self,
        priority: RecordPriority,
        now: Instant,
    ) -> Option<u64> {
        let mut state = self.lock();
        state.advance_window(self.rate_per_s, now);
        let is_normal: bool = priority == RecordPriority::Normal;
        let used: u32 = if is_normal { state.normal_in_window } else { state.admitted_in_window };
        if used >= self.rate_per_s {
            state.unreported_suppressed_records += 1;
            return None;
        }
        state.normal_in_window += u32::from(is_normal);
        state.admitted_in_window += 1;
        Some(std::mem::take(&mut state.unreported_suppressed_records))
    }

    /// Takes the count of suppressed records once the current one-second window has ended, so that it can be
    /// reported without another record. The report counts as a denial of the next window.
    pub(super) fn take_suppressed_count_after_window(&self, now: Instant) -> Option<u64> {
        let mut state = self.lock();
        if state.unreported_suppressed_records == 0 || !state.is_window_expired(now) || self.rate_per_s == 0 {
            return None;
        }
        state.advance_window(self.rate_per_s, now);
        state.admitted_in_window += 1;
        Some(std::mem::take(&mut state.unreported_suppressed_records))
    }

    /// Adds records that were dropped elsewhere to the suppressed count.
    pub(super) fn add_to_suppressed_count(&self, count: u64) {
        self.lock().unreported_suppressed_records += count;
    }
}

impl RateLimitState {
    fn is_window_expired(&self, now: Instant) -> bool {
        self.window_start.is_none_or(|start| now.saturating_duration_since(start) >= RATE_LIMIT_WINDOW)
    }

    fn advance_window(&mut self, rate_per_s: u32, now: Instant) {
        if self.is_window_expired(now) {
            let is_next: bool = self.window_start.is_some_and(|start| now < start + 2 * RATE_LIMIT_WINDOW);
            let excess: u32 = self.admitted_in_window.saturating_sub(rate_per_s).min(rate_per_s);
            self.admitted_in_window = if is_next { excess } else { 0 };
            (self.window_start, self.normal_in_window) = (Some(now), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RecordPriority::{Denial, Normal};
    use super::*;

    #[test]
    fn j14_rate_limit_counts_suppressed_records() {
        // Without the limit, all four records would be admitted. Without the counter, the last call would
        // return 0.
        let limiter = RateLimiter::new(2);
        let t = Instant::now();
        assert_eq!(limiter.try_admit_taking_suppressed_count(Normal, t), Some(0));
        assert_eq!(limiter.try_admit_taking_suppressed_count(Normal, t), Some(0));
        assert_eq!(limiter.try_admit_taking_suppressed_count(Normal, t), None);
        assert_eq!(limiter.try_admit_taking_suppressed_count(Normal, t), None);
        assert_eq!(limiter.take_suppressed_count_after_window(t), None);
        assert_eq!(limiter.try_admit_taking_suppressed_count(Normal, t + RATE_LIMIT_WINDOW), Some(2));
    }

    /// Fails if denials take the place of other records, leave part of the rate unused, or raise the average.
    #[test]
    fn denials_get_the_rate_that_other_records_leave() {
        for (normal_per_s, denials_per_s) in [(0, 100), (40, 60), (100, 0)] {
            let (limiter, start) = (RateLimiter::new(100), Instant::now());
            let admit = |priority, ms| {
                limiter
                    .try_admit_taking_suppressed_count(priority, start + Duration::from_millis(ms))
                    .is_some()
            };
            let admitted_in_second = |second: u64| {
                let denials = (0..500).filter(|ms| admit(Denial, second * 1000 + ms)).count();
                (
                    (0..normal_per_s).filter(|ms| admit(Normal, second * 1000 + 500 + ms)).count() as u64,
                    denials,
                )
            };
            assert_eq!(admitted_in_second(0), (normal_per_s, 100));
            for second in 1..5 {
                assert_eq!(admitted_in_second(second), (normal_per_s, denials_per_s));
            }
        }
    }

    #[test]
    fn suppressed_count_is_reported_once_after_window() {
        // Fails if the suppressed count is reported too early, never, or twice.
        let limiter = RateLimiter::new(1);
        let t = Instant::now();
        limiter.try_admit_taking_suppressed_count(Normal, t);
        limiter.try_admit_taking_suppressed_count(Normal, t);
        assert_eq!(limiter.take_suppressed_count_after_window(t), None);
        assert_eq!(limiter.take_suppressed_count_after_window(t + RATE_LIMIT_WINDOW), Some(1));
        assert_eq!(limiter.take_suppressed_count_after_window(t + 2 * RATE_LIMIT_WINDOW), None);
    }
}
