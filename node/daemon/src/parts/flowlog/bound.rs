//! A per-second rate limiter that counts the records it suppresses.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_api::lock;

const SECOND: Duration = Duration::from_secs(1);

/// Admits a fixed number of records per second and counts the rest.
#[derive(Debug)]
pub(crate) struct RateBound {
    per_s: u32,
    state: Mutex<BoundState>,
}

#[derive(Debug, Default)]
struct BoundState {
    begin: Option<Instant>,
    used: u32,
    left_out: u64,
}

impl RateBound {
    /// Creates a limiter. A rate of 0 admits nothing.
    pub(crate) fn new(per_s: u32) -> Self {
        RateBound { per_s, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BoundState> {
        lock(&self.state)
    }

    /// Tries to admit one record. Returns the number suppressed since the last admitted record, or `None` if
    /// this one is suppressed too.
    pub(crate) fn admit(&self, now: Instant) -> Option<u64> {
        let mut state = self.lock();
        state.roll(now);
        if state.used >= self.per_s {
            state.left_out += 1;
            return None;
        }
        state.used += 1;
        Some(std::mem::take(&mut state.left_out))
    }

    /// Takes the count of suppressed records once the current one-second window has ended, so that it can be
    /// reported without another record. The report counts against the next window.
    pub(crate) fn owed(&self, now: Instant) -> Option<u64> {
        let mut state = self.lock();
        if state.left_out == 0 || !state.is_over(now) || self.per_s == 0 {
            return None;
        }
        state.roll(now);
        state.used += 1;
        Some(std::mem::take(&mut state.left_out))
    }

    /// Adds records that were dropped elsewhere to the suppressed count.
    pub(crate) fn add_left_out(&self, count: u64) {
        self.lock().left_out += count;
    }
}

impl BoundState {
    fn is_over(&self, now: Instant) -> bool {
        self.begin.is_none_or(|b| now.saturating_duration_since(b) >= SECOND)
    }

    fn roll(&mut self, now: Instant) {
        if self.is_over(now) {
            self.begin = Some(now);
            self.used = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn j14_lines_are_bounded_and_what_was_left_out_is_told() {
        // Without the limit, all four records would be admitted. Without the counter, the last call would
        // return 0.
        let bound = RateBound::new(2);
        let t = Instant::now();
        assert_eq!(bound.admit(t), Some(0));
        assert_eq!(bound.admit(t), Some(0));
        assert_eq!(bound.admit(t), None);
        assert_eq!(bound.admit(t), None);
        assert_eq!(bound.owed(t), None);
        assert_eq!(bound.admit(t + SECOND), Some(2));
    }

    #[test]
    fn what_is_owed_is_told_once_without_a_further_record() {
        // Fails if the suppressed count is reported too early, never, or twice.
        let bound = RateBound::new(1);
        let t = Instant::now();
        bound.admit(t);
        bound.admit(t);
        assert_eq!(bound.owed(t), None);
        assert_eq!(bound.owed(t + SECOND), Some(1));
        assert_eq!(bound.owed(t + 2 * SECOND), None);
    }
}
