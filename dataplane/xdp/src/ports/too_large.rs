//! Tracks whether an interface has recently dropped frames that were larger than its MTU.

use std::time::{Duration, Instant};

/// How long after the last packet that was too large the port is said to lose such.
const TOO_LARGE_SHOWN: Duration = Duration::from_secs(60);

/// Frames that a device lost because they were larger than its MTU, as of the last look.
pub(super) struct TooLarge {
    count: u64,
    mtu: u32,
    /// When there were more than before, with the MTU that the device has now.
    at: Option<Instant>,
}

impl TooLarge {
    /// None yet, at the MTU with which the device was opened.
    pub(super) fn new(mtu: u32) -> Self {
        TooLarge { count: 0, mtu, at: None }
    }

    /// Takes a look, and says whether such frames were lost lately. Another MTU is a new start.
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
