//! Judges the loss of one peer's heartbeats at one cluster address.
//!
//! A resync that saturates a network also displaces heartbeats. The network is therefore blamed only if it keeps losing
//! them while the replication link is quiet. A busy link on a faulty network has such moments, because QUIC stalls.

use std::collections::VecDeque;

/// Loss is sustained once it has lasted for this many samples.
const WINDOW_SAMPLES: usize = 4;
/// Replication works well enough with less loss.
const HEAVY_LOSS_PERCENT: u64 = 30;
/// A sample with less loss is sound.
const NOTABLE_LOSS_PERCENT: u64 = 10;
/// Fewer losses on a quiet link may be the remains of a burst.
const QUIET_LOSSES_MIN: u64 = 6;

#[derive(Clone, Copy, Default, Debug)]
pub struct HeartbeatCounts {
    pub received: u64,
    pub lost: u64,
}

impl HeartbeatCounts {
    fn loss_percent(self) -> Option<u64> {
        self.lost.saturating_mul(100).checked_div(self.received.saturating_add(self.lost))
    }

    fn add_difference(&mut self, earlier: HeartbeatCounts, later: HeartbeatCounts) {
        self.received = self.received.saturating_add(later.received.saturating_sub(earlier.received));
        self.lost = self.lost.saturating_add(later.lost.saturating_sub(earlier.lost));
    }
}

#[derive(Clone, Default, Debug)]
pub struct PathLoss {
    totals: HeartbeatCounts,
    sample: HeartbeatCounts,
    /// Counted since the last sound sample.
    while_quiet: HeartbeatCounts,
    /// The loss in the latest samples, oldest first. Silence clears it, because that is a different fault.
    window_percent: VecDeque<u64>,
    is_lossy: bool,
}

impl PathLoss {
    /// Takes the running totals, and whether the replication link has been quiet since the previous call.
    pub fn record(&mut self, totals: HeartbeatCounts, was_link_quiet: bool) {
        self.sample.add_difference(self.totals, totals);
        if was_link_quiet && self.is_suspect() {
            self.while_quiet.add_difference(self.totals, totals);
        }
        self.totals = totals;
    }

    pub fn end_sample(&mut self) {
        let Some(percent) = std::mem::take(&mut self.sample).loss_percent() else {
            *self = PathLoss { totals: self.totals, ..PathLoss::default() };
            return;
        };
        if self.window_percent.len() == WINDOW_SAMPLES {
            self.window_percent.pop_front();
        }
        self.window_percent.push_back(percent);
        if !self.is_suspect() {
            self.while_quiet = HeartbeatCounts::default();
        }
        let is_heavy = self.is_every_sample(|it| it >= NOTABLE_LOSS_PERCENT)
            && self.window_percent.iter().sum::<u64>() >= HEAVY_LOSS_PERCENT * WINDOW_SAMPLES as u64;
        self.is_lossy = is_heavy || self.is_lossy && !self.is_sound();
    }

    fn is_every_sample(&self, test: fn(u64) -> bool) -> bool {
        self.window_percent.len() == WINDOW_SAMPLES && self.window_percent.iter().copied().all(test)
    }

    /// Returns true if the latest sample had notable loss.
    pub fn is_suspect(&self) -> bool {
        self.window_percent.back().is_some_and(|it| *it >= NOTABLE_LOSS_PERCENT)
    }

    pub fn is_sound(&self) -> bool {
        self.is_every_sample(|it| it < NOTABLE_LOSS_PERCENT)
    }

    /// Returns true from sustained, heavy loss until the path is sound again, whatever the cause.
    pub fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    /// Returns true if the path is lossy, and the link's own traffic is not the cause.
    pub fn is_faulty(&self) -> bool {
        self.is_lossy
            && self.while_quiet.lost >= QUIET_LOSSES_MIN
            && self.while_quiet.loss_percent() >= Some(HEAVY_LOSS_PERCENT / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sample has 90 heartbeats on a busy link and 10 on a quiet one, of which the given numbers are lost.
    fn after(samples: &[(u64, u64)]) -> PathLoss {
        let (mut path, mut totals) = (PathLoss::default(), HeartbeatCounts::default());
        for (busy, quiet) in samples {
            for (sent, lost, is_quiet) in [(90, busy, false), (10, quiet, true)] {
                totals =
                    HeartbeatCounts { received: totals.received + sent - lost, lost: totals.lost + lost };
                path.record(totals, is_quiet);
            }
            path.end_sample();
        }
        path
    }

    #[test]
    fn only_sustained_heavy_loss_is_a_fault() {
        assert!(after(&[(36, 4); 4]).is_faulty());
        assert!(!after(&[(36, 4); 3]).is_lossy() && !after(&[(18, 2); 20]).is_lossy());
        assert!(!after(&[(0, 0), (80, 9), (80, 9), (0, 0), (80, 9)]).is_lossy(), "brief outages");
    }

    #[test]
    fn own_traffic_is_no_fault() {
        let path = after(&[(60, 0); 30]);
        assert!(path.is_lossy() && !path.is_faulty());
    }

    #[test]
    fn path_is_sound_only_after_a_clean_window() {
        let samples = [[(36, 4); 4], [(0, 0); 4]].concat();
        assert!(after(&samples[..7]).is_lossy() && !after(&samples[..7]).is_faulty());
        let mut path = after(&samples);
        assert!(path.is_sound() && !path.is_lossy());
        path.end_sample();
        assert!(!path.is_sound(), "a silent path is no alternative");
    }
}
