//! Tracks the longest time span (a gap between replies, or a stall) since any given moment, in bounded
//! memory, for runs that last weeks.
//!
//! Only a span that is longer than all later ones can be a result. The list is therefore kept in decreasing
//! order of duration: a new span removes the earlier ones that are not longer. Of `n` random spans, about
//! ln(n) remain.

use std::time::Duration;

/// Maximum number of spans. Beyond it, the two closest in duration merge into one with the longer duration
/// and the later end, so a result is never too short.
const SPANS_MAX: usize = 64;

/// The spans that can still be the longest since some moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct LongestSpanTracker {
    /// Ordered by end time. Each is shorter than its predecessor.
    longest_span_candidates: Vec<TimeSpan>,
}

#[derive(Clone, Copy, Debug)]
struct TimeSpan {
    end: Duration,
    duration: Duration,
}

impl LongestSpanTracker {
    /// Adds a span. `end` must not precede the end of the previous span.
    pub(crate) fn add(&mut self, end: Duration, duration: Duration) {
        while self.longest_span_candidates.pop_if(|last| last.duration <= duration).is_some() {}
        self.longest_span_candidates.push(TimeSpan { end, duration });
        if self.longest_span_candidates.len() > SPANS_MAX {
            self.merge_closest_spans();
        }
    }

    /// Returns the longest duration among the spans that ended at or after `from`, or zero if there is none.
    pub(crate) fn longest_duration_since(&self, from: Duration) -> Duration {
        self.longest_span_since(from).map_or(Duration::ZERO, |(_, duration)| duration)
    }

    /// Returns the end and duration of the longest span that ended at or after `from`.
    pub(crate) fn longest_span_since(&self, from: Duration) -> Option<(Duration, Duration)> {
        let first = self.longest_span_candidates.partition_point(|span| span.end < from);
        self.longest_span_candidates.get(first).map(|span| (span.end, span.duration))
    }

    fn merge_closest_spans(&mut self) {
        let differences =
            self.longest_span_candidates.windows(2).map(|pair| pair[0].duration - pair[1].duration);
        if let Some((at, _)) = differences.enumerate().min_by_key(|(_, difference)| *difference) {
            let later = self.longest_span_candidates.remove(at + 1);
            self.longest_span_candidates[at].end = later.end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Fails if a longer span hides a later one, or if a span that ends exactly at the queried time is
    /// missed.
    #[test]
    fn results_match_exhaustive_search() {
        // Generate spans, and compare the results with a search of all spans.
        let (mut rng, mut now, mut all_spans, mut tracker) =
            (tidegate_test_support::SeededRng::new(1), 0, Vec::new(), LongestSpanTracker::default());
        for _ in 0..2_000 {
            let duration = rng.range(1, 501);
            now += duration;
            all_spans.push((now, duration));
            tracker.add(ms(now), ms(duration));
        }
        for from in (0..=now + 1).step_by(97).chain([now, now + 1]) {
            let expected =
                all_spans.iter().filter(|(end, _)| *end >= from).map(|(_, duration)| *duration).max();
            assert_eq!(tracker.longest_duration_since(ms(from)), ms(expected.unwrap_or(0)), "since {from}");
            assert!(tracker.longest_span_since(ms(from)).is_none_or(|(end, _)| end >= ms(from)));
        }
    }

    /// Fails if ever shorter spans grow memory without bound, or if merging shortens a result.
    #[test]
    fn merging_bounds_memory_without_shortening_results() {
        let mut tracker = LongestSpanTracker::default();
        for number in 1..=1_000 {
            tracker.add(ms(number * 2_000), ms(2_000 - number));
        }
        assert!(tracker.longest_span_candidates.len() <= SPANS_MAX);
        for number in 1..=1_000 {
            let (reported, actual) = (tracker.longest_duration_since(ms(number * 2_000)), ms(2_000 - number));
            assert!(
                reported >= actual && reported <= actual + ms(40),
                "{number}: {reported:?} instead of {actual:?}"
            );
        }
    }
}
