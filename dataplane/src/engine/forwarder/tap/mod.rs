//! Taps: copies of packets for a capture, and notes of drops for whoever follows them.
//!
//! An engine without a tap asks once for each batch whether it has one. With one it decides the packets of a batch one after the
//! other, and looks at each before and after. A tap writes into memory that it was given, and nobody waits for its reader: what
//! finds no room is counted. The reader swaps that memory between two batches.
//!
//! | file | holds |
//! |---|---|
//! | `take` | what a tap has taken since the last swap |
//! | `one` | one tap: which packets it means, and which sessions it keeps out of the express lane |
//! | `decide` | the way of a packet through an engine that has taps |

mod decide;
mod one;
mod take;

pub use one::{Tap, TapKind, TapOwner};
pub use take::{PacketFate, Sighting, TapTake, TappedPacket};

use crate::engine::{Book, Forwarder};
use crate::time::Now;
use arrayvec::ArrayVec;

/// Taps of one engine at a time. A packet notes in one byte which of them mean it.
pub const TAPS_MAX: usize = 8;
/// No frame is longer.
const FRAME_MAX: usize = u16::MAX as usize;

/// The taps of an engine that has some.
pub(in crate::engine) struct Taps {
    all: ArrayVec<Tap, TAPS_MAX>,
    /// The frame that is being decided about, as it came.
    came: Vec<u8>,
    /// When the batch began, in microseconds of the engines' clock. It never goes back.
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
    /// Adds a tap, until its owner is dropped. `false`: there are [`TAPS_MAX`] already.
    pub fn add_tap(&mut self, tap: Tap) -> bool {
        self.forget_left_taps();
        let new = || Box::new(Taps { all: ArrayVec::new(), came: Vec::with_capacity(FRAME_MAX), at_us: 0 });
        self.taps.get_or_insert_with(new).all.try_push(tap).is_ok()
    }

    /// Gives out what a tap has taken; it goes on in `empty`. `None`: there is no such tap.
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

    /// Takes the sessions that a capture means out of the express lane, among the next `scan_max` slots from `cursor`. Returns
    /// the cursor to go on with, or `None` at the end of the table.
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
