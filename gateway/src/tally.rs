//! Current, peak and cumulative counts of federations (shared logins) (B4).

use crate::stage::Stage;

/// A gauge that also tracks its peak value and the total number of increments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tally {
    pub current: u64,
    pub peak: u64,
    pub total: u64,
}

impl Tally {
    /// Increments the current count and the total, and updates the peak.
    pub fn add(&mut self) {
        self.current += 1;
        self.total += 1;
        self.peak = self.peak.max(self.current);
    }

    /// Decrements the current count.
    pub fn take(&mut self) {
        self.current = self.current.saturating_sub(1);
    }
}

/// Federation counts per lifecycle state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StageTallies {
    pub cached: Tally,
    pub dormant: Tally,
}

impl StageTallies {
    /// Records a state transition of one federation. `None` means that the federation does not exist before
    /// or after the transition.
    pub(crate) fn step(&mut self, from: Option<Stage>, to: Option<Stage>) {
        if from == to {
            return;
        }
        if let Some(left) = self.of(from) {
            left.take();
        }
        if let Some(entered) = self.of(to) {
            entered.add();
        }
    }

    fn of(&mut self, stage: Option<Stage>) -> Option<&mut Tally> {
        match stage? {
            Stage::Cached => Some(&mut self.cached),
            Stage::Dormant => Some(&mut self.dormant),
            Stage::ShortLived | Stage::Destroyed => None,
        }
    }
}
