//! Lends receive buffers to the kernel through the fill ring.

use crate::area::{FrameMetadata, PortFrame, RawBuffer, WorkerArea, raw_frame_number};
use crate::ledger::FrameLedger;
use afxdp::umem::UmemFillQueue;
use tidegate_dataplane::engine::BATCH_MAX;

/// Moves up to `max_frames` frames from `pool` into the fill ring and records them in `lent`. Returns the
/// number moved. Frames that are not of `area` stay in the pool.
pub(super) fn lend_to_fill_ring(
    area: &WorkerArea,
    fill: &mut UmemFillQueue<'static, FrameMetadata>,
    lent: &mut FrameLedger,
    pool: &mut Vec<PortFrame>,
    scratch: &mut Vec<RawBuffer>,
    max_frames: u32,
) -> u32 {
    let mut given = 0;
    while given < max_frames {
        debug_assert!(scratch.is_empty());
        let step = ((max_frames - given) as usize).min(BATCH_MAX).min(pool.len());
        if step == 0 {
            break;
        }
        for frame in area.take_own_frames(pool, step) {
            lent.insert(raw_frame_number(&frame.0));
            scratch.push(frame.0);
        }
        // All or nothing: the ring takes all frames of `scratch`, or none if it has too little space.
        let taken = fill.fill(scratch, step).unwrap_or(0);
        for buffer in scratch.drain(..) {
            lent.remove(raw_frame_number(&buffer));
            pool.push(PortFrame(buffer));
        }
        given += taken as u32;
        if taken == 0 {
            break;
        }
    }
    given
}
