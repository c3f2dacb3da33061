//! Unfinished handshakes, kept to a share of the table: beyond it the oldest go (`limits.half_open_percent`).
//!
//! There is no list of them. The sweep counts them by how long they have been idle; after each pass the idle time is known
//! beyond which those lie that are too many, and what is older than that counts as expired.

use crate::session::State;
use crate::table::HotLine;

/// Width of a step of idle time, as a power of two of milliseconds.
const STEP_BITS: u32 = 8;
/// Steps; the last one holds all that is older.
const STEPS: usize = 64;
/// No cutoff is shorter.
pub(super) const CUTOFF_MIN_MS: u32 = 1 << STEP_BITS;
/// No cutoff.
const NONE: u32 = u32::MAX;

/// What the sweep knows of unfinished handshakes.
#[derive(Debug)]
pub(in crate::engine) struct HalfOpen {
    /// Most that there may be; 0 is no limit.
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

    /// Idle time beyond which an unfinished handshake is over.
    #[inline]
    pub(in crate::engine) fn cutoff_ms(&self) -> u32 {
        self.cutoff_ms
    }

    /// Whether they are too many, or were a moment ago.
    pub(in crate::engine) fn is_cut_off(&self) -> bool {
        self.cutoff_ms != NONE
    }

    /// The sweep passes a session.
    #[inline]
    pub(in crate::engine) fn pass(&mut self, hot: &HotLine, now_ms32: u32) {
        if matches!(State::from_u8(hot.state), State::SynSent | State::SynReceived) {
            let step = (hot.idle_ms(now_ms32) >> STEP_BITS) as usize;
            self.by_idle[step.min(STEPS - 1)] += 1;
        }
    }

    /// The sweep has passed them all. Returns whether the cutoff is another one now.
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
            // Those of the first step have just begun: one step is theirs in any case.
            Some(step) => (step.max(1) as u32) << STEP_BITS,
            // Enough have gone. Room comes back by and by, or the flood would fill it at once.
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
        // Cut by another end, or count sessions that are established, and the numbers are others.
        let mut half_open = HalfOpen::default();
        pass(&mut half_open, 0..10_000);
        assert_eq!(half_open.cutoff_ms(), NONE, "no limit, no cutoff");
        half_open.set_max(1_000);
        pass(&mut half_open, 0..900);
        assert_eq!(half_open.cutoff_ms(), NONE);
        // One a millisecond: a thousand are those of the last second.
        pass(&mut half_open, 0..10_000);
        assert_eq!(half_open.cutoff_ms(), 768);
        pass(&mut half_open, 0..768);
        assert_eq!(half_open.cutoff_ms(), 1_536);
        // All at once: what has just begun may go on.
        pass(&mut half_open, std::iter::repeat_n(0, 5_000));
        assert_eq!(half_open.cutoff_ms(), 256);
        for _ in 0..8 {
            pass(&mut half_open, 0..10);
        }
        assert_eq!(half_open.cutoff_ms(), NONE);
    }
}
