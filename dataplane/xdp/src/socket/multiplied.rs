//! When a queue sends by its multiplier. Neither way begins before the other has handed all its frames to the driver.

use super::XskQueue;
use crate::area::PortFrame;
use crate::multiplier::{BATCH_MAX, Multiplier};
use crate::sys;
use tidegate_dataplane::engine::Frame;

/// Copied frames that wait to be taken back; with more, AF_XDP sends.
pub(super) const COPIED_MAX: usize = 2 * BATCH_MAX;

impl XskQueue {
    /// Has that one from now on, or none. The one before is to be dropped where nothing waits for the kernel.
    pub(crate) fn set_multiplier(&mut self, multiplier: Option<Box<Multiplier>>) -> Option<Box<Multiplier>> {
        std::mem::replace(&mut self.multiplier, multiplier)
    }

    /// `true`: there is nothing for AF_XDP to send now.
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
