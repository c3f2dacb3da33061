//! Estimates the excess transit delay of a received batch. The ages in a batch do not advance while it waits
//! in a queue, on a broken link or for a stalled node, so the receiver adds the excess delay to them.
//!
//! The clocks of two nodes are unrelated, but the difference between receive time and send time grows with
//! the transit delay. The minimum difference is the baseline. The baseline rises slowly, because clocks drift
//! and may step backwards when a VM is migrated.

use tidegate_dataplane::time::Now;

/// Excess delay that is ignored, because the items of a batch may be this far apart and clocks have
/// millisecond resolution. This margin ensures that a corrected age never exceeds the true age.
pub(super) const USUAL_MS: u64 = 20;
/// The baseline rises by 1 ms in this many milliseconds.
const CREEP: i64 = 64;

/// The baseline delay from one peer incarnation to this shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UsualDelay {
    /// The minimum clock difference in units of 1/[`CREEP`] ms, and the time of its last update.
    least: Option<(i64, Now)>,
}

impl UsualDelay {
    /// Updates the baseline, and returns the excess delay of a batch sent at `sent_at` on the peer's clock.
    pub(super) fn late_ms(&mut self, sent_at: Now, now: Now) -> u32 {
        let took = (now.0.wrapping_sub(sent_at.0) as i64).saturating_mul(CREEP);
        let crept = |(least, at): (i64, Now)| least.saturating_add_unsigned(now.since(at));
        let least = self.least.map_or(took, |known| took.min(crept(known)));
        self.least = Some((least, now));
        let late_ms = took.saturating_sub(least) / CREEP;
        u32::try_from(late_ms).unwrap_or(u32::MAX).saturating_sub(USUAL_MS as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a delayed batch counts as just sent, or a batch with the usual delay counts as late.
    #[test]
    fn late_is_what_takes_longer_than_others_whatever_the_clocks_say() {
        for ahead_ms in [0, 5_000_000] {
            let mut way = UsualDelay::default();
            let mut late_ms = |told: u64, now: u64| way.late_ms(Now(told + ahead_ms), Now(now));
            assert_eq!(late_ms(1_000, 9_003), 0);
            assert_eq!(late_ms(1_010, 9_011), 0);
            assert_eq!(late_ms(1_020, 9_035), 0);
            let late = late_ms(1_030, 12_031);
            assert!((2_900..=3_000).contains(&late), "{late}");
            assert_eq!(late_ms(4_040, 12_041), 0);
        }
    }

    /// Fails if a backward step of the peer's clock makes all its later batches appear late forever.
    #[test]
    fn a_way_that_stays_longer_becomes_the_usual_one() {
        let mut way = UsualDelay::default();
        way.late_ms(Now(0), Now(0));
        let late: Vec<u32> = (1..=120).map(|s| way.late_ms(Now(s * 1_000), Now(s * 1_000 + 1_000))).collect();
        assert!(late[0] > 900 && late[119] == 0, "{late:?}");
    }
}
