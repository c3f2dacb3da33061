//! Estimates the offset of another node's clock from round trips (Cristian's algorithm). Performs no I/O.

use std::time::Duration;

/// Interval between clock comparisons.
pub(super) const COMPARE_EVERY: Duration = Duration::from_secs(2);
/// Clocks are assumed to drift apart by at most one part in `DRIFT`, which is 100 ppm for two ordinary
/// crystals.
const DRIFT: u64 = 10_000;

/// The offset to add to another node's timestamps to convert them to the local clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ClockOffset {
    pub(super) offset_us: i64,
    /// Error bound in either direction, valid until the next comparison.
    pub(super) error_us: u64,
    /// Local time at which the error bound was calculated.
    at_us: i64,
}

impl ClockOffset {
    /// Estimates the offset from one round trip. The remote clock was read at some time between `asked_us`
    /// and `answered_us`.
    pub(super) fn of_round_trip(asked_us: i64, theirs_us: i64, answered_us: i64) -> ClockOffset {
        let until_next = COMPARE_EVERY.as_micros() as u64 / DRIFT;
        ClockOffset {
            offset_us: asked_us.midpoint(answered_us).saturating_sub(theirs_us),
            error_us: answered_us.abs_diff(asked_us).div_ceil(2) + until_next,
            at_us: answered_us,
        }
    }

    /// Returns the estimate with the smaller error bound, after adding the drift up to `now_us` to both.
    pub(super) fn or_better(self, other: Option<ClockOffset>, now_us: i64) -> ClockOffset {
        let aged = |it: ClockOffset| ClockOffset {
            error_us: it.error_us + now_us.abs_diff(it.at_us) / DRIFT,
            at_us: now_us,
            ..it
        };
        let own = aged(self);
        other.map(aged).filter(|other| other.error_us < own.error_us).unwrap_or(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_truth_is_within_the_error_however_the_round_trip_is_divided() {
        // Fails if the error bound is less than half the round-trip time.
        for there in [0, 300, 9_000] {
            let found = ClockOffset::of_round_trip(1_000, 1_000 + there + 77_000, 10_000);
            assert!(found.offset_us.abs_diff(-77_000) <= found.error_us, "{found:?}");
        }
    }

    #[test]
    fn a_slow_round_trip_replaces_a_fast_one_only_when_that_is_old() {
        // Fails if the latest estimate always wins, or if the first estimate is never replaced.
        let fast = ClockOffset::of_round_trip(0, 0, 100);
        let slow = |at_us| Some(ClockOffset::of_round_trip(at_us - 4_000, 0, at_us));
        assert_eq!(fast.or_better(slow(2_000_000), 2_000_000).offset_us, fast.offset_us);
        assert_ne!(fast.or_better(slow(60_000_000), 60_000_000).offset_us, fast.offset_us);
        assert!(fast.or_better(None, 2_000_000).error_us > fast.error_us);
    }
}
