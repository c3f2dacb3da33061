//! Keeps the frames that a multi-buffer socket has lent to the kernel.

use crate::area::{PortFrame, WorkerArea, raw_frame_number};
use std::sync::Arc;

/// A table with one slot for each frame of an area. A frame stays in its slot while the kernel uses its
/// memory, so a ring can neither duplicate a frame nor lose one.
pub(super) struct LentFrames {
    area: Arc<WorkerArea>,
    slots: Box<[Option<PortFrame>]>,
    frame_size_log2: u32,
}

impl LentFrames {
    pub(super) fn new(area: &Arc<WorkerArea>) -> LentFrames {
        LentFrames {
            area: Arc::clone(area),
            slots: (0..area.frame_count()).map(|_| None).collect(),
            frame_size_log2: area.frame_bytes().trailing_zeros(),
        }
    }

    /// Stores a frame, which must be of the table's area, and returns its address for a ring.
    pub(super) fn lend(&mut self, frame: PortFrame) -> u64 {
        let address: u64 = self.area.ring_address(&frame);
        if let Some(slot) = self.slots.get_mut((address >> self.frame_size_log2) as usize) {
            *slot = Some(frame);
        }
        address
    }

    /// Removes and returns the frame that contains `address`, or `None` if that frame is not lent.
    pub(super) fn reclaim(&mut self, address: u64) -> Option<PortFrame> {
        self.slots.get_mut((address >> self.frame_size_log2) as usize)?.take()
    }

    pub(super) fn frame_numbers(&self) -> impl Iterator<Item = u32> {
        self.slots.iter().flatten().map(|frame| raw_frame_number(&frame.0))
    }

    /// Returns all frames. The socket must have been closed.
    pub(super) fn into_frames(self) -> Vec<PortFrame> {
        self.slots.into_vec().into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::area::{UmemArea, UmemConfig};

    // Fails if an address that the kernel returns twice, or never had, yields a frame.
    #[test]
    fn lent_frame_is_reclaimed_once() {
        let config = UmemConfig { worker_count: 2, frames_per_worker: 8, frame_bytes: 2048 };
        let (area, mut pools) = UmemArea::new(config).unwrap();
        let mut lent = LentFrames::new(&area.worker_areas()[1]);
        let [last, _] = [(); 2].map(|()| lent.lend(pools[1].pop().unwrap()));
        assert_eq!(area.frame_number(&lent.reclaim(last).unwrap()), 15);
        assert!([last, 0, u64::MAX].iter().all(|address| lent.reclaim(*address).is_none()));
        assert_eq!(lent.frame_numbers().collect::<Vec<_>>(), [14]);
        assert_eq!(lent.into_frames().len(), 1);
    }
}
