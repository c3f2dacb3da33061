//! Limits the rate of the daemon's own log lines, and counts what it suppresses.

use crate::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Allows a number of lines per interval for each subject, and for all subjects together.
pub struct LogRateLimiter {
    interval: Duration,
    lines_per_subject: u32,
    total_lines: u32,
    state: Mutex<LimiterState>,
}

#[derive(Default)]
struct LimiterState {
    total: Window,
    subjects: BTreeMap<String, Subject>,
}

#[derive(Default)]
struct Subject {
    window: Window,
    suppressed_events: u64,
}

#[derive(Default)]
struct Window {
    started_at: Option<Instant>,
    lines: u32,
}

impl Window {
    fn has_ended(&self, length: Duration, now: Instant) -> bool {
        self.started_at.is_none_or(|at| now.saturating_duration_since(at) >= length)
    }

    /// Starts a new window, and returns true, if this one has ended.
    fn advance(&mut self, length: Duration, now: Instant) -> bool {
        let has_ended: bool = self.has_ended(length, now);
        if has_ended {
            *self = Window { started_at: Some(now), lines: 0 };
        }
        has_ended
    }
}

impl LogRateLimiter {
    /// Returns a limiter for a fixed set of subjects.
    pub fn per_second(lines_per_subject: u32) -> LogRateLimiter {
        let interval = Duration::from_secs(1);
        LogRateLimiter { interval, lines_per_subject, total_lines: u32::MAX, state: Mutex::default() }
    }

    /// Returns a limiter for subjects that strangers can choose. Each gets one line per interval, and `total_lines` also
    /// bounds the memory.
    pub fn with_total(interval: Duration, total_lines: u32) -> LogRateLimiter {
        LogRateLimiter { interval, lines_per_subject: 1, total_lines, state: Mutex::default() }
    }

    /// Returns `None` if the line must be suppressed. Otherwise, returns the number of the subject's events that have had no
    /// line since its last one. That number omits the events that exceeded the total.
    pub fn try_acquire(&self, subject: &str, now: Instant) -> Option<u64> {
        self.try_acquire_for_several(subject, 0, now)
    }

    /// Like `try_acquire`, for an event that stands for `other_events` more, which get no line in any case.
    pub fn try_acquire_for_several(&self, subject: &str, other_events: u64, now: Instant) -> Option<u64> {
        let LimiterState { total, subjects } = &mut *lock(&self.state);
        if total.advance(self.interval, now) && self.total_lines != u32::MAX {
            subjects.retain(|_, it| !it.window.has_ended(2 * self.interval, now));
        }
        if total.lines >= self.total_lines {
            return None;
        }
        if !subjects.contains_key(subject) {
            subjects.insert(subject.to_owned(), Subject::default());
        }
        let Subject { window, suppressed_events } = subjects.get_mut(subject)?;
        window.advance(self.interval, now);
        *suppressed_events += other_events;
        if window.lines >= self.lines_per_subject {
            *suppressed_events += 1;
            return None;
        }
        window.lines += 1;
        total.lines += 1;
        Some(std::mem::take(suppressed_events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "only differences between the times matter")]
    fn allows_one_message_per_subject_and_interval() {
        let limiter = LogRateLimiter::with_total(Duration::from_secs(10), 100);
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        assert_eq!(limiter.try_acquire("a", at(0)), Some(0));
        assert_eq!(limiter.try_acquire("a", at(1)), None);
        assert_eq!(limiter.try_acquire("b", at(1)), Some(0));
        assert_eq!(limiter.try_acquire("a", at(9)), None);
        assert_eq!(limiter.try_acquire("a", at(10)), Some(2));
        // Fails without the total, which stops unauthenticated peers from growing the map and the log without bound.
        let allowed = (0..10_000).filter(|n| limiter.try_acquire(&n.to_string(), at(25)).is_some()).count();
        assert_eq!(allowed, 100);
        assert!(lock(&limiter.state).subjects.len() <= 102);
        assert_eq!(limiter.try_acquire("a", at(40)), Some(0));
    }
}
