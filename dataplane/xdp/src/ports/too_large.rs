//! Tracks whether an interface has recently dropped frames that were larger than its MTU.

use std::time::{Duration, Instant};

/// Time for which the fault is reported after the last oversized frame.
const TOO_LARGE_SHOWN: Duration = Duration::from_secs(60);

/// An interface's count of dropped oversized frames, and its MTU, as of the last call to `lately`.
pub(super) struct TooLarge {
    count: u64,
    mtu: u32,
    /// The time at which the count last increased under the current MTU.
    at: Option<Instant>,
}

impl TooLarge {
    /// Starts with no drops, at the MTU with which the interface was opened.
    pub(super) fn new(mtu: u32) -> Self {
        TooLarge { count: 0, mtu, at: None }
    }

    /// Records the current count and MTU. Returns true if oversized frames were dropped within
    /// `TOO_LARGE_SHOWN`. An MTU change clears the condition.
    pub(super) fn lately(&mut self, count: u64, mtu: u32) -> bool {
        if mtu != self.mtu {
            self.at = None;
        } else if count > self.count {
            self.at = Some(Instant::now());
        }
        (self.count, self.mtu) = (count, mtu);
        self.at.is_some_and(|at| at.elapsed() < TOO_LARGE_SHOWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn losses_count_for_the_mtu_at_which_they_happened() {
        let mut lost = TooLarge::new(3000);
        assert!(lost.lately(1, 3000));
        assert!(lost.lately(1, 3000));
        assert!(!lost.lately(2, 1500), "they were lost before the change");
        assert!(!lost.lately(2, 1500));
        assert!(lost.lately(3, 1500));
    }
}
