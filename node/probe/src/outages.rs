//! Measures for how long new connections fail.

use super::flow::to_rounded_ms;
use super::longest_span::LongestSpanTracker;
use std::time::Duration;
use tidegate_api::ProbeNewConnections;

/// With multipath routing, an outage affects only some connections. It ends once this many in a row have succeeded.
const SUCCESSES_AFTER_OUTAGE: u32 = 15;

#[derive(Clone, Debug, Default)]
pub(crate) struct OutageTracker {
    succeeded: u64,
    failed: u64,
    successes_in_a_row: u32,
    outage_started_at: Option<Duration>,
    outages: LongestSpanTracker,
}

impl OutageTracker {
    /// Call this in the order in which the attempts started. Each stands for the `interval` after its start.
    pub(crate) fn record(&mut self, started_at: Duration, interval: Duration, has_succeeded: bool) {
        if has_succeeded {
            (self.succeeded, self.successes_in_a_row) =
                (self.succeeded + 1, self.successes_in_a_row.saturating_add(1));
            self.outage_started_at.take_if(|_| self.successes_in_a_row >= SUCCESSES_AFTER_OUTAGE);
        } else {
            (self.failed, self.successes_in_a_row) = (self.failed + 1, 0);
            let end: Duration = started_at + interval;
            self.outages.add(end, end - *self.outage_started_at.get_or_insert(started_at));
        }
    }

    pub(crate) fn report(&self, since: Duration) -> ProbeNewConnections {
        // The part of an outage before `since` does not count, so a later one may be longer.
        let longest: Duration =
            self.outages.longest_span_since(since).map_or(Duration::ZERO, |(end, duration)| {
                duration
                    .min(end - since)
                    .max(self.outages.longest_duration_since(end + Duration::from_nanos(1)))
            });
        ProbeNewConnections {
            succeeded: self.succeeded,
            failed: self.failed,
            outage_max_ms: to_rounded_ms(longest),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_outage_counts_whole_and_separate_outages_do_not_add_up() {
        let (mut tracker, interval) = (OutageTracker::default(), Duration::from_millis(100));
        for n in 0..200 {
            tracker.record(interval * n, interval, !(n < 80 && n % 3 == 0 || (100..105).contains(&n)));
        }
        let outage_ms = |since| tracker.report(interval * since).outage_max_ms;
        assert_eq!([0, 50, 78, 110].map(outage_ms), [7_900.0, 2_900.0, 500.0, 0.0]);
        assert_eq!(tracker.report(Duration::ZERO).failed, 32);
    }
}
