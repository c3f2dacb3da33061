//! Taps: packet copies for captures, and drop records for live monitoring.
//!
//! Without taps, the engine pays for one check per batch. With taps, it processes the packets of a batch one
//! at a time, and inspects each before and after. A tap writes into a buffer that its reader supplies, and
//! the engine never waits for the reader: packets that do not fit are only counted. The reader swaps the
//! buffer between batches.
//!
//! | Module | Contents |
//! |---|---|
//! | `take` | The buffer of packets recorded since the last swap |
//! | `one` | A single tap: its filter, and the sessions that it excludes from the XDP fast path |
//! | `decide` | Packet processing while taps are attached |

mod decide;
mod one;
mod take;

pub use one::{Tap, TapKind, TapOwner};
pub use take::{PacketFate, Sighting, TapTake, TappedPacket};

use crate::engine::{Book, Forwarder};
use crate::time::Now;
use arrayvec::ArrayVec;

/// Maximum number of concurrent taps per engine. The taps that match a packet are stored as a `u8` bitmask.
pub const TAPS_MAX: usize = 8;
/// Maximum frame length in bytes.
const FRAME_MAX: usize = u16::MAX as usize;

/// The taps attached to an engine.
pub(in crate::engine) struct Taps {
    all: ArrayVec<Tap, TAPS_MAX>,
    /// A copy of the current frame as it was received.
    came: Vec<u8>,
    /// Start time of the batch, in microseconds on the engine clock. Never decreases.
    at_us: u64,
}

impl Taps {
    fn read_clock(&mut self) {
        let now_us = self.all.first().map_or(0, |tap| tap.clock.elapsed().as_micros() as u64);
        self.at_us = self.at_us.max(now_us);
    }

    fn of(&mut self, owner: &TapOwner) -> Option<&mut Tap> {
        self.all.iter_mut().find(|tap| tap.is_of(owner))
    }
}

impl Forwarder {
    /// Attaches a tap until its owner is dropped. Returns false if [`TAPS_MAX`] taps are already attached.
    pub fn add_tap(&mut self, tap: Tap) -> bool {
        self.forget_left_taps();
        let new = || Box::new(Taps { all: ArrayVec::new(), came: Vec::with_capacity(FRAME_MAX), at_us: 0 });
        self.taps.get_or_insert_with(new).all.try_push(tap).is_ok()
    }

    /// Replaces the tap's buffer with `empty` and returns the old buffer, or `None` if `owner` has no tap.
    pub fn swap_take(&mut self, book: &Book, owner: &TapOwner, empty: TapTake) -> Option<TapTake> {
        let taps = self.taps.as_mut()?;
        taps.read_clock();
        let until_us = taps.at_us;
        let tap = taps.of(owner)?;
        tap.forget_ended(book);
        let mut take = std::mem::replace(&mut tap.take, empty);
        take.until_us = until_us;
        Some(take)
    }

    /// Removes the sessions that a capture matches from the XDP fast path, up to the capture's
    /// `sessions_max`. Scans `scan_max` slots from `cursor`. Returns the next cursor, or `None` at the end of
    /// the table or if `owner` has no tap.
    pub fn call_from_lanes(
        &mut self,
        book: &mut Book,
        owner: &TapOwner,
        (cursor, scan_max): (u32, u32),
        now: Now,
    ) -> Option<u32> {
        let tap = self.taps.as_mut()?.of(owner)?;
        let (end, next) = book.sessions.slice(cursor, scan_max);
        let mut from = cursor;
        while let Some(slot) = book.sessions.express.next_held(from, end) {
            if tap.means_session(book, slot, now) && tap.keep(book, slot) {
                book.sessions.leave_lane(slot);
            }
            from = slot.0 + 1;
        }
        next
    }

    fn forget_left_taps(&mut self) {
        let Some(taps) = &mut self.taps else { return };
        taps.all.retain(|tap| tap.has_owner());
        if taps.all.is_empty() {
            self.taps = None;
        }
    }
}
