//! Chooses between AF_XDP and XDP batch transmit. Neither path starts until the other has handed all its
//! frames to the driver.

use super::XskQueue;
use crate::area::PortFrame;
use crate::multiplier::{BATCH_MAX, Multiplier};
use crate::sys;
use tidegate_dataplane::engine::Frame;

/// Maximum number of frames that XDP batch transmit has copied and that `complete` has not yet returned to
/// the worker. A batch that would exceed this is sent through AF_XDP.
pub(super) const COPIED_MAX: usize = 2 * BATCH_MAX;

impl XskQueue {
    /// Replaces the batch transmitter and returns the previous one. Dropping that one waits for the kernel,
    /// so drop it outside the worker.
    pub(crate) fn set_multiplier(&mut self, multiplier: Option<Box<Multiplier>>) -> Option<Box<Multiplier>> {
        std::mem::replace(&mut self.multiplier, multiplier)
    }

    /// Sends the staged frames by batch transmit if they qualify. Returns true if AF_XDP must not send now,
    /// because the frames were sent here or an earlier batch is still in flight.
    #[inline]
    pub(super) fn flush_by_multiplier(&mut self) -> bool {
        let Some(multiplier) = &mut self.multiplier else { return false };
        if multiplier.is_sending() {
            multiplier.go_on(sys::monotonic_ns());
            self.stats.tx_full += multiplier.take_lost();
            if multiplier.is_sending() {
                return true;
            }
        }
        let frames = self.staged.len();
        if !multiplier.takes(frames, self.longest) || self.copied.len() + frames > COPIED_MAX {
            return false;
        }
        if self.undrained && self.tx_lent > 0 {
            self.kick();
            if self.undrained {
                return false;
            }
        }
        let Some(multiplier) = &mut self.multiplier else { return false };
        for frame in self.staged.drain(..).map(PortFrame) {
            multiplier.put(frame.data());
            self.copied.push(frame);
        }
        multiplier.send();
        self.stats.tx_multiplied += frames as u64;
        true
    }
}
