//! Estimates the offset of another node's clock from round trips (Cristian's algorithm). Performs no I/O.

use std::time::Duration;

/// Interval between clock comparisons.
pub(super) const CLOCK_COMPARE_INTERVAL: Duration = Duration::from_secs(2);
/// Clocks are assumed to drift apart by at most one part in `CLOCK_DRIFT_ONE_PART_IN`, which is 100 ppm for two ordinary
/// crystals.
const CLOCK_DRIFT_ONE_PART_IN: u64 = 10_000;

/// The offset to add to another node's timestamps to convert them to the local clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ClockOffset {
    pub(super) offset_us: i64,
    /// Error bound in either direction, valid until the next comparison.
    pub(super) error_bound_us: u64,
    /// Local time at which the error bound was calculated.
    estimated_at_us: i64,
}

impl ClockOffset {
    /// Estimates the offset from one round trip. The remote clock was read at some time between `sent_us`
    /// and `received_us`.
    pub(super) fn from_round_trip(sent_us: i64, remote_us: i64, received_us: i64) -> ClockOffset {
        let drift_margin_us = CLOCK_COMPARE_INTERVAL.as_micros() as u64 / CLOCK_DRIFT_ONE_PART_IN;
        ClockOffset {
            offset_us: sent_us.midpoint(received_us).saturating_sub(remote_us),
            error_bound_us: received_us.abs_diff(sent_us).div_ceil(2) + drift_margin_us,
            estimated_at_us: received_us,
        }
    }

    /// Returns the estimate with the smaller error bound, after adding the drift up to `now_us` to both.
    pub(super) fn pick_more_accurate(self, other: Option<ClockOffset>, now_us: i64) -> ClockOffset {
        let add_drift = |it: ClockOffset| ClockOffset {
            error_bound_us: it.error_bound_us + now_us.abs_diff(it.estimated_at_us) / CLOCK_DRIFT_ONE_PART_IN,
            estimated_at_us: now_us,
            ..it
        };
        let current = add_drift(self);
        other.map(add_drift).filter(|other| other.error_bound_us < current.error_bound_us).unwrap_or(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_bound_covers_asymmetric_round_trips() {
        // Fails if the error bound is less than half the round-trip time.
        for outbound_delay_us in [0, 300, 9_000] {
            let estimate = ClockOffset::from_round_trip(1_000, 1_000 + outbound_delay_us + 77_000, 10_000);
            assert!(estimate.offset_us.abs_diff(-77_000) <= estimate.error_bound_us, "{estimate:?}");
        }
    }

    #[test]
    fn slow_round_trip_replaces_only_old_estimate() {
        // Fails if the latest estimate always wins, or if the first estimate is never replaced.
        let fast = ClockOffset::from_round_trip(0, 0, 100);
        let slow = |at_us| Some(ClockOffset::from_round_trip(at_us - 4_000, 0, at_us));
        assert_eq!(fast.pick_more_accurate(slow(2_000_000), 2_000_000).offset_us, fast.offset_us);
        assert_ne!(fast.pick_more_accurate(slow(60_000_000), 60_000_000).offset_us, fast.offset_us);
        assert!(fast.pick_more_accurate(None, 2_000_000).error_bound_us > fast.error_bound_us);
    }
}
