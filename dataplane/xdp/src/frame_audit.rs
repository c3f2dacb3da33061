//! Verifies that no frame has been leaked or duplicated. All workers pause at a barrier, and each reports the
//! frames that it holds. The audit takes on the order of ten nanoseconds per frame.

use crate::stats::FrameAudit;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

/// The location in which the audit found a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FramePlace {
    Free,
    Lent,
    Ring,
    Held,
}

/// The state of one audit, shared by all workers.
pub(crate) struct FrameCount {
    total: u32,
    seen: Box<[AtomicU64]>,
    duplicates: AtomicU32,
    places: [AtomicU32; 4],
    barrier: Barrier,
}

impl FrameCount {
    pub(crate) fn new(total: u32, workers: usize) -> FrameCount {
        FrameCount {
            total,
            seen: (0..total.div_ceil(64)).map(|_| AtomicU64::new(0)).collect(),
            duplicates: AtomicU32::new(0),
            places: [const { AtomicU32::new(0) }; 4],
            barrier: Barrier::new(workers),
        }
    }

    /// Blocks until all workers reach the barrier. Called before and after counting.
    pub(crate) fn meet(&self) {
        self.barrier.wait();
    }

    pub(crate) fn report(&self, frame: u32, place: FramePlace) {
        let bit = 1u64 << (frame % 64);
        let before = self.seen[frame as usize / 64].fetch_or(bit, Relaxed);
        if before & bit == 0 {
            self.places[place as usize].fetch_add(1, Relaxed);
        } else {
            self.duplicates.fetch_add(1, Relaxed);
        }
    }

    pub(crate) fn result(&self) -> FrameAudit {
        let place = |p: FramePlace| self.places[p as usize].load(Relaxed);
        FrameAudit {
            total: self.total,
            found: self.seen.iter().map(|w| w.load(Relaxed).count_ones()).sum(),
            duplicates: self.duplicates.load(Relaxed),
            free: place(FramePlace::Free),
            lent: place(FramePlace::Lent),
            in_rings: place(FramePlace::Ring),
            held: place(FramePlace::Held),
        }
    }
}
