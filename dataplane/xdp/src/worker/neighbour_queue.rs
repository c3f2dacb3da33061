//! Holds frames until the MAC address of their next hop is resolved.

use crate::area::{PortFrame, UmemConfig};
use crate::io::FrameBatch;
use arrayvec::ArrayVec;
use std::collections::VecDeque;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::BATCH_MAX;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;

/// Maximum number of frames that one worker holds, which is enough for a sweep of a /24.
const MAX_HELD_FRAMES: usize = 256;
/// Maximum number of held frames per next hop, so that one dead host cannot fill the queue. It is large
/// enough for a burst of new connections to an unresolved server, where each drop would delay a client by a
/// second.
pub(super) const MAX_HELD_PER_NEXT_HOP: usize = 32;
/// After this time a held frame is dropped as `neighbour_unresolved`, and its sender gets an ICMP host
/// unreachable error. The kernel sends three probes, one second apart, and a lost probe or reply must not be
/// mistaken for a dead host.
pub(super) const RESOLUTION_TIMEOUT_MS: u64 = 2_500;
/// Interval between retries of the frames that are waiting for neighbour resolution. They are also retried
/// after every control-plane command, because route updates arrive as commands.
pub(super) const HELD_FRAME_RETRY_INTERVAL_MS: u64 = 100;

type NextHopKey = (PortId, Addr);

struct HeldFrame {
    frame: PortFrame,
    next_hop: NextHopKey,
    queued_at: Now,
}

/// A bounded queue of frames that are waiting for neighbour resolution.
pub(super) struct NeighbourQueue {
    held_frames: VecDeque<HeldFrame>,
    capacity: usize,
}

impl NeighbourQueue {
    /// Creates a queue for an eighth of one worker's frames, divided by the number of workers, because all workers
    /// may hold frames of the same receiving worker.
    pub(super) fn new(area: UmemConfig) -> NeighbourQueue {
        let share: usize = area.frames_per_worker as usize / 8 / usize::from(area.worker_count.max(1));
        let capacity: usize = share.clamp(BATCH_MAX, MAX_HELD_FRAMES);
        NeighbourQueue { held_frames: VecDeque::with_capacity(capacity), capacity }
    }

    /// Adds a frame, and returns the frame to drop if a limit is reached. A full queue gives up its oldest frame,
    /// because a live host would most likely have answered by now.
    pub(super) fn push(
        &mut self,
        frame: PortFrame,
        next_hop: NextHopKey,
        queued_at: Now,
    ) -> Option<PortFrame> {
        if self.held_frames.iter().filter(|held| held.next_hop == next_hop).count() >= MAX_HELD_PER_NEXT_HOP {
            return Some(frame);
        }
        let oldest = if self.held_frames.len() < self.capacity { None } else { self.held_frames.pop_front() };
        self.held_frames.push_back(HeldFrame { frame, next_hop, queued_at });
        oldest.map(|held| held.frame)
    }

    /// Moves the first `count` frames to `frames`, and returns the time at which each was first queued.
    pub(super) fn take_batch(&mut self, count: usize, frames: &mut FrameBatch) -> ArrayVec<Now, BATCH_MAX> {
        let mut queued_at: ArrayVec<Now, BATCH_MAX> = ArrayVec::new();
        for held in self.held_frames.drain(..count.min(self.held_frames.len())) {
            frames.push(held.frame);
            queued_at.push(held.queued_at);
        }
        queued_at
    }

    /// Removes a frame that has waited for `RESOLUTION_TIMEOUT_MS` or longer.
    pub(super) fn pop_expired(&mut self, now: Now) -> Option<PortFrame> {
        let index: usize =
            self.held_frames.iter().position(|held| now.ms_since(held.queued_at) >= RESOLUTION_TIMEOUT_MS)?;
        self.held_frames.remove(index).map(|held| held.frame)
    }

    pub(super) fn len(&self) -> usize {
        self.held_frames.len()
    }

    pub(super) fn frames(&self) -> impl Iterator<Item = &PortFrame> {
        self.held_frames.iter().map(|h| &h.frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::area::UmemArea;

    // Fails if a limit is missing, or if the frames for two dead hosts keep those of a sweep out.
    #[test]
    fn full_queue_gives_up_oldest_frames() {
        let config = UmemConfig { worker_count: 1, frames_per_worker: 2048, frame_bytes: 2048 };
        let ((_area, mut pools), mut queue) = (UmemArea::new(config).unwrap(), NeighbourQueue::new(config));
        let mut drops = |host: [u8; 4], at| {
            queue.push(pools[0].pop().unwrap(), (PortId(0), Addr::from_v4(host)), Now(at)).is_some()
        };
        assert_eq!((0..70).filter(|n| drops([10, 0, 0, n % 2], 0)).count(), 70 - 2 * MAX_HELD_PER_NEXT_HOP);
        assert_eq!((1..=254).filter(|n| drops([10, 0, 1, *n], 1)).count(), 62);
        assert_eq!(std::iter::from_fn(|| queue.pop_expired(Now(RESOLUTION_TIMEOUT_MS))).count(), 2);
        assert_eq!(queue.len(), 254);
    }
}
