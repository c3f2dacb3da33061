//! Verifies that no frame has been leaked or duplicated. All workers pause at a barrier, and each reports the
//! frames that it holds. The audit takes on the order of ten nanoseconds per frame.

use crate::stats::FrameAudit;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// The location in which the audit found a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FrameLocation {
    Free,
    Lent,
    InRing,
    Held,
}

/// The state of one audit, shared by all workers.
pub(crate) struct FrameAuditor {
    total_frames: u32,
    seen_bitmap: Box<[AtomicU64]>,
    duplicate_frame_count: AtomicU32,
    counts_by_location: [AtomicU32; 4],
    barrier: Barrier,
}

impl FrameAuditor {
    pub(crate) fn new(total_frames: u32, workers: usize) -> FrameAuditor {
        FrameAuditor {
            total_frames,
            seen_bitmap: (0..total_frames.div_ceil(64)).map(|_| AtomicU64::new(0)).collect(),
            duplicate_frame_count: AtomicU32::new(0),
            counts_by_location: [const { AtomicU32::new(0) }; 4],
            barrier: Barrier::new(workers),
        }
    }

    /// Blocks until all workers reach the barrier. Called before and after counting.
    pub(crate) fn wait_at_barrier(&self) {
        self.barrier.wait();
    }

    /// Counts a frame. Jumbo frames, whose numbers follow those of the ordinary frames, are not audited.
    pub(crate) fn record_frame(&self, frame: u32, location: FrameLocation) {
        if frame >= self.total_frames {
            return;
        }
        let bit = 1u64 << (frame % 64);
        let before = self.seen_bitmap[frame as usize / 64].fetch_or(bit, Relaxed);
        if before & bit == 0 {
            self.counts_by_location[location as usize].fetch_add(1, Relaxed);
        } else {
            self.duplicate_frame_count.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn result(&self) -> FrameAudit {
        let count_at = |p: FrameLocation| self.counts_by_location[p as usize].load(Relaxed);
        FrameAudit {
            allocated_frames: self.total_frames,
            distinct_frames_found: self.seen_bitmap.iter().map(|w| w.load(Relaxed).count_ones()).sum(),
            duplicate_frames_found: self.duplicate_frame_count.load(Relaxed),
            free_in_pools: count_at(FrameLocation::Free),
            held_by_queues: count_at(FrameLocation::Lent),
            in_handover_rings: count_at(FrameLocation::InRing),
            awaiting_neighbour_or_fragment: count_at(FrameLocation::Held),
        }
    }
}
