//! Holds frames until the MAC address of their next hop is resolved.

use crate::area::PortFrame;
use crate::io::FrameBatch;
use arrayvec::ArrayVec;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::BATCH_MAX;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;

/// Maximum number of frames that one worker holds, chosen so that a single batch can retry them all. Further
/// frames are dropped as `neighbour_queue_full`, and their senders must retransmit.
pub(super) const MAX_HELD_FRAMES: usize = BATCH_MAX;
/// Maximum number of held frames per next hop, so that one dead host cannot fill the queue. It is large
/// enough for a burst of new connections to an unresolved server, where each drop would delay a client by a
/// second.
pub(super) const MAX_HELD_PER_NEXT_HOP: usize = MAX_HELD_FRAMES / 2;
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
#[derive(Default)]
pub(super) struct NeighbourQueue {
    held_frames: ArrayVec<HeldFrame, MAX_HELD_FRAMES>,
}

impl NeighbourQueue {
    /// Adds a frame. Returns it as the error if the queue is full or the limit for its next hop is reached.
    pub(super) fn push(
        &mut self,
        frame: PortFrame,
        next_hop: NextHopKey,
        queued_at: Now,
    ) -> Result<(), PortFrame> {
        let held_for_hop = self.held_frames.iter().filter(|h| h.next_hop == next_hop).count();
        if self.held_frames.is_full() || held_for_hop >= MAX_HELD_PER_NEXT_HOP {
            return Err(frame);
        }
        self.held_frames.push(HeldFrame { frame, next_hop, queued_at });
        Ok(())
    }

    /// Moves all frames to `frames` in arrival order, and the time at which each was first queued to
    /// `queued_at`.
    pub(super) fn take_all(&mut self, frames: &mut FrameBatch, queued_at: &mut ArrayVec<Now, BATCH_MAX>) {
        for held in self.held_frames.drain(..) {
            frames.push(held.frame);
            queued_at.push(held.queued_at);
        }
    }

    /// Moves all frames that have waited for `RESOLUTION_TIMEOUT_MS` or longer to `out`.
    pub(super) fn take_expired(&mut self, now: Now, out: &mut FrameBatch) {
        let mut i = 0;
        while i < self.held_frames.len() {
            if now.ms_since(self.held_frames[i].queued_at) >= RESOLUTION_TIMEOUT_MS {
                out.push(self.held_frames.remove(i).frame);
            } else {
                i += 1;
            }
        }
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
    use crate::area::{UmemArea, UmemConfig};

    // Fails if the per-hop limit or the total limit is missing.
    #[test]
    fn per_hop_and_total_limits_apply() {
        let (_area, mut pools) =
            UmemArea::new(UmemConfig { worker_count: 1, frames_per_worker: 128, frame_bytes: 2048 }).unwrap();
        let mut queue = NeighbourQueue::default();
        let hop = |n: u8| (PortId(0), Addr::from(std::net::IpAddr::from([10, 0, 0, n])));
        for n in 0..MAX_HELD_PER_NEXT_HOP {
            let frame = pools[0].pop().unwrap();
            assert!(queue.push(frame, hop(1), Now(n as u64)).is_ok());
        }
        assert!(queue.push(pools[0].pop().unwrap(), hop(1), Now(9)).is_err());
        for n in MAX_HELD_PER_NEXT_HOP..MAX_HELD_FRAMES {
            let frame = pools[0].pop().unwrap();
            assert!(queue.push(frame, hop((2 + n / MAX_HELD_PER_NEXT_HOP) as u8), Now(n as u64)).is_ok());
        }
        assert!(queue.push(pools[0].pop().unwrap(), hop(200), Now(99)).is_err());
        let mut expired = FrameBatch::new();
        queue.take_expired(Now(RESOLUTION_TIMEOUT_MS + 3), &mut expired);
        assert_eq!(expired.len(), 4, "those of 0 to 3 ms");
        assert_eq!(queue.len(), MAX_HELD_FRAMES - 4);
    }
}
