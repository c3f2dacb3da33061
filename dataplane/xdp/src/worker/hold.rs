//! Holds frames until the MAC address of their next hop is resolved.

use crate::area::PortFrame;
use crate::io::Batch;
use arrayvec::ArrayVec;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::BATCH_MAX;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;

/// Maximum number of frames that one worker holds, chosen so that a single batch can retry them all. Further
/// frames are dropped as `neighbour_queue_full`, and their senders must retransmit.
pub(super) const HELD_MAX: usize = BATCH_MAX;
/// Maximum number of held frames per next hop, so that one dead host cannot fill the queue. It is large
/// enough for a burst of new connections to an unresolved server, where each drop would delay a client by a
/// second.
pub(super) const HELD_PER_HOP: usize = HELD_MAX / 2;
/// After this time a held frame is dropped as `neighbour_unresolved`, and its sender gets an ICMP host
/// unreachable error. The kernel sends three probes, one second apart, and a lost probe or reply must not be
/// mistaken for a dead host.
pub(super) const HELD_MS: u64 = 2_500;
/// Interval between retries of the frames that are waiting for neighbour resolution. They are also retried
/// after every control-plane command, because route updates arrive as commands.
pub(super) const RETRY_MS: u64 = 100;

type HopKey = (PortId, Addr);

struct HeldFrame {
    frame: PortFrame,
    next_hop: HopKey,
    since: Now,
}

/// A bounded queue of frames that are waiting for neighbour resolution.
#[derive(Default)]
pub(super) struct NeighbourQueue {
    waiting: ArrayVec<HeldFrame, HELD_MAX>,
}

impl NeighbourQueue {
    /// Adds a frame. Returns it as the error if the queue is full or the limit for its next hop is reached.
    pub(super) fn push(&mut self, frame: PortFrame, next_hop: HopKey, since: Now) -> Result<(), PortFrame> {
        let same = self.waiting.iter().filter(|h| h.next_hop == next_hop).count();
        if self.waiting.is_full() || same >= HELD_PER_HOP {
            return Err(frame);
        }
        self.waiting.push(HeldFrame { frame, next_hop, since });
        Ok(())
    }

    /// Moves all frames to `frames` in arrival order, and the time at which each was first queued to `since`.
    pub(super) fn take(&mut self, frames: &mut Batch, since: &mut ArrayVec<Now, BATCH_MAX>) {
        for held in self.waiting.drain(..) {
            frames.push(held.frame);
            since.push(held.since);
        }
    }

    /// Moves all frames that have waited for `HELD_MS` or longer to `out`.
    pub(super) fn take_expired(&mut self, now: Now, out: &mut Batch) {
        let mut i = 0;
        while i < self.waiting.len() {
            if now.since(self.waiting[i].since) >= HELD_MS {
                out.push(self.waiting.remove(i).frame);
            } else {
                i += 1;
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn frames(&self) -> impl Iterator<Item = &PortFrame> {
        self.waiting.iter().map(|h| &h.frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::area::{Area, AreaConfig};

    // Fails if the per-hop limit or the total limit is missing.
    #[test]
    fn places_are_bounded_by_hop_and_in_all() {
        let (_area, mut pools) =
            Area::new(AreaConfig { workers: 1, frames_per_worker: 128, frame_bytes: 2048 }).unwrap();
        let mut hold = NeighbourQueue::default();
        let hop = |n: u8| (PortId(0), Addr::from(std::net::IpAddr::from([10, 0, 0, n])));
        for n in 0..HELD_PER_HOP {
            let frame = pools[0].pop().unwrap();
            assert!(hold.push(frame, hop(1), Now(n as u64)).is_ok());
        }
        assert!(hold.push(pools[0].pop().unwrap(), hop(1), Now(9)).is_err());
        for n in HELD_PER_HOP..HELD_MAX {
            let frame = pools[0].pop().unwrap();
            assert!(hold.push(frame, hop((2 + n / HELD_PER_HOP) as u8), Now(n as u64)).is_ok());
        }
        assert!(hold.push(pools[0].pop().unwrap(), hop(200), Now(99)).is_err());
        let mut expired = Batch::new();
        hold.take_expired(Now(HELD_MS + 3), &mut expired);
        assert_eq!(expired.len(), 4, "those of 0 to 3 ms");
        assert_eq!(hold.len(), HELD_MAX - 4);
    }
}
