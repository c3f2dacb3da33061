//! The priorities of records, and the per-second limiter for stderr, which counts the records that it suppresses.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};
use tidegate_util::lock;

const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(1);
/// One record in this many is reserved for repeated denials.
pub(super) const RESERVED_SHARE_DIVISOR: u32 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordPriority {
    /// The start of a session, or any record of a tunnel.
    Normal,
    /// The end of a session. A whole table can end at once.
    Closing,
    /// A denied flow that has continued since its last record, and so is no part of a quick scan.
    RepeatedDenial,
    /// Anyone can cause denials at any rate, so they get little more than the capacity that other records leave.
    Denial,
}

impl RecordPriority {
    pub(super) fn of_event(event: &EngineEvent) -> RecordPriority {
        match event {
            EngineEvent::Refused(flow) if flow.is_repeat => RecordPriority::RepeatedDenial,
            EngineEvent::Refused(_) => RecordPriority::Denial,
            EngineEvent::Session(it) if matches!(it.kind, SessionEventKind::Ended(_)) => {
                RecordPriority::Closing
            }
            _ => RecordPriority::Normal,
        }
    }

    pub(super) fn is_denial(self) -> bool {
        matches!(self, RecordPriority::RepeatedDenial | RecordPriority::Denial)
    }

    /// Returns true if a record may enter a queue with this many free slots. The rest is left to higher priorities.
    pub(super) fn fits_queue(self, free_slots: usize, capacity: usize) -> bool {
        free_slots
            > match self {
                RecordPriority::Normal => 0,
                RecordPriority::Closing | RecordPriority::RepeatedDenial => capacity / 8,
                RecordPriority::Denial => capacity / 4,
            }
    }
}

/// Admits a fixed number of records per second and counts the rest. Records of sessions, and a share of repeated
/// denials, are admitted even if denials have used up the second. The denials of the next second then make up for the
/// excess.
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
    /// The number of repeated denials that this window still admits beyond the rate.
    reserved_for_repeats: u32,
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
        let is_normal: bool = !priority.is_denial();
        let used: u32 = if is_normal { state.normal_in_window } else { state.admitted_in_window };
        if priority == RecordPriority::RepeatedDenial && state.reserved_for_repeats > 0 {
            state.reserved_for_repeats -= 1;
        } else if used >= self.rate_per_s {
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
            self.reserved_for_repeats =
                rate_per_s.div_ceil(RESERVED_SHARE_DIVISOR).min(rate_per_s - self.admitted_in_window);
            (self.window_start, self.normal_in_window) = (Some(now), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RecordPriority::{Denial, Normal, RepeatedDenial};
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

    /// Fails if a scan crowds out repeated denials, or if their share costs a session's record or raises the average.
    #[test]
    fn repeated_denials_have_a_tenth_of_the_rate() {
        for (normal_per_s, expected) in [(0, [90, 10, 0]), (40, [50, 10, 40]), (100, [0, 0, 100])] {
            let (limiter, start) = (RateLimiter::new(100), Instant::now());
            let admitted_in_second = |second| {
                let now = start + Duration::from_secs(second);
                [(Denial, 500), (RepeatedDenial, 50), (Normal, normal_per_s)].map(|(priority, count)| {
                    (0..count)
                        .filter_map(|_| limiter.try_admit_taking_suppressed_count(priority, now))
                        .count()
                })
            };
            assert_eq!((0..5).map(admitted_in_second).collect::<Vec<_>>()[4], expected);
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
