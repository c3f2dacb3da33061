//! Limits half-open TCP connections to a share of the table (`limits.half_open_percent`) by expiring the
//! oldest.
//!
//! There is no list of half-open connections. The sweep builds a histogram of their idle times. After each
//! pass, the histogram yields a cutoff, and half-open connections idle for longer count as expired.

use crate::session::State;
use crate::table::HotLine;

/// Log2 of the histogram bucket width in milliseconds.
const STEP_BITS: u32 = 8;
/// Number of histogram buckets. The last bucket also holds all longer idle times.
const STEPS: usize = 64;
/// The shortest possible cutoff.
pub(super) const CUTOFF_MIN_MS: u32 = 1 << STEP_BITS;
/// Sentinel for no cutoff.
const NONE: u32 = u32::MAX;

/// The idle time histogram of half-open connections, and the cutoff derived from it.
#[derive(Debug)]
pub(in crate::engine) struct HalfOpen {
    /// Maximum number of half-open connections, or 0 for no limit.
    max: u32,
    by_idle: [u32; STEPS],
    cutoff_ms: u32,
}

impl Default for HalfOpen {
    fn default() -> Self {
        HalfOpen { max: 0, by_idle: [0; STEPS], cutoff_ms: NONE }
    }
}

impl HalfOpen {
    pub(in crate::engine) fn set_max(&mut self, max: u32) {
        self.max = max;
        if max == 0 {
            self.cutoff_ms = NONE;
        }
    }

    pub(in crate::engine) fn is_limited(&self) -> bool {
        self.max > 0
    }

    /// Returns the idle time after which a half-open connection expires, or `u32::MAX` if there is no cutoff.
    #[inline]
    pub(in crate::engine) fn cutoff_ms(&self) -> u32 {
        self.cutoff_ms
    }

    /// Returns true while an idle time cutoff applies, that is, if the half-open limit is or was recently
    /// exceeded.
    pub(in crate::engine) fn is_cut_off(&self) -> bool {
        self.cutoff_ms != NONE
    }

    /// Adds a session to the histogram if it is half-open.
    #[inline]
    pub(in crate::engine) fn pass(&mut self, hot: &HotLine, now_ms32: u32) {
        if matches!(State::from_u8(hot.state), State::SynSent | State::SynReceived) {
            let step = (hot.idle_ms(now_ms32) >> STEP_BITS) as usize;
            self.by_idle[step.min(STEPS - 1)] += 1;
        }
    }

    /// Recomputes the cutoff after a complete pass of the sweep, and resets the histogram. Returns true if
    /// the cutoff changed.
    pub(in crate::engine) fn end_pass(&mut self) -> bool {
        let by_idle = std::mem::replace(&mut self.by_idle, [0; STEPS]);
        if !self.is_limited() {
            return false;
        }
        let mut left = self.max;
        let too_old = by_idle.iter().position(|n| match left.checked_sub(*n) {
            Some(rest) => {
                left = rest;
                false
            }
            None => true,
        });
        let before = self.cutoff_ms;
        self.cutoff_ms = match too_old {
            // Connections in the first bucket have only just started, so always allow at least one bucket
            // width.
            Some(step) => (step.max(1) as u32) << STEP_BITS,
            // Back under the limit. Relax the cutoff gradually, or the flood would refill the table at once.
            None if before < (STEPS as u32) << STEP_BITS => before * 2,
            None => NONE,
        };
        self.cutoff_ms != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(half_open: &mut HalfOpen, idle_ms: impl Iterator<Item = u32>) {
        for idle_ms in idle_ms {
            let hot = HotLine { state: State::SynSent as u8, last_seen_ms: 0, ..HotLine::default() };
            half_open.pass(&hot, idle_ms);
            half_open.pass(&HotLine { state: State::Established as u8, ..hot }, idle_ms);
        }
        half_open.end_pass();
    }

    #[test]
    fn the_oldest_go_and_room_comes_back() {
        // Fails if the cutoff is computed from the wrong end of the histogram, or if established sessions are
        // counted.
        let mut half_open = HalfOpen::default();
        pass(&mut half_open, 0..10_000);
        assert_eq!(half_open.cutoff_ms(), NONE, "no limit, no cutoff");
        half_open.set_max(1_000);
        pass(&mut half_open, 0..900);
        assert_eq!(half_open.cutoff_ms(), NONE);
        // At one connection per millisecond, the limit of 1,000 corresponds to the last second.
        pass(&mut half_open, 0..10_000);
        assert_eq!(half_open.cutoff_ms(), 768);
        pass(&mut half_open, 0..768);
        assert_eq!(half_open.cutoff_ms(), 1_536);
        // Even in a burst, connections that have just started are spared.
        pass(&mut half_open, std::iter::repeat_n(0, 5_000));
        assert_eq!(half_open.cutoff_ms(), 256);
        for _ in 0..8 {
            pass(&mut half_open, 0..10);
        }
        assert_eq!(half_open.cutoff_ms(), NONE);
    }
}
