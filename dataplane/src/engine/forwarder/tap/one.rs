//! A single tap: its filter, and the sessions that it excludes from the XDP fast path.

use super::take::{PacketFate, Sighting, TapTake};
use crate::addr::Tuple;
use crate::engine::book::filter::StrayPacket;
use crate::engine::{Book, SessionFilter};
use crate::route::PortId;
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::{Now, Started};
use std::sync::{Arc, Weak};

/// The reader's handle to a tap. Engines remove the tap once the last clone is dropped, so a reader cannot
/// leak a tap.
#[derive(Clone, Debug, Default)]
pub struct TapOwner(Arc<()>);

/// Selects which packets a tap records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TapKind {
    /// Records every matching packet, at both ingress and egress.
    Capture {
        /// Snap length: the maximum number of bytes copied per packet.
        snap: u16,
        /// Maximum number of sessions to exclude from the XDP fast path.
        sessions_max: usize,
    },
    /// Records only the metadata of dropped IP packets.
    Drops,
}

/// A tap on one engine.
#[derive(Debug)]
pub struct Tap {
    owner: Weak<()>,
    kind: TapKind,
    filter: Arc<SessionFilter>,
    pub(super) clock: Started,
    pub(super) take: TapTake,
    /// Sessions excluded from the XDP fast path, sorted by slot.
    kept: Vec<(SlotId, SessionId)>,
    /// The original and translated tuples of the session that the filter selects by ID. They match resets and
    /// late packets after the session has ended.
    named: Option<[Tuple; 2]>,
}

impl Tap {
    /// Creates a tap with `take` as its first buffer.
    pub fn new(
        owner: &TapOwner,
        kind: TapKind,
        filter: Arc<SessionFilter>,
        clock: Started,
        take: TapTake,
    ) -> Tap {
        let kept = match kind {
            TapKind::Capture { sessions_max, .. } => Vec::with_capacity(sessions_max),
            TapKind::Drops => Vec::new(),
        };
        Tap { owner: Arc::downgrade(&owner.0), kind, filter, clock, take, kept, named: None }
    }

    pub(super) fn is_of(&self, owner: &TapOwner) -> bool {
        self.owner.as_ptr() == Arc::as_ptr(&owner.0)
    }

    pub(super) fn has_owner(&self) -> bool {
        self.owner.strong_count() > 0
    }

    pub(super) fn is_capture(&self) -> bool {
        self.kind != TapKind::Drops
    }

    pub(super) fn means_session(&mut self, book: &Book, slot: SlotId, now: Now) -> bool {
        let is_meant = book.matches(slot, &self.filter, now);
        if is_meant && self.filter.id.is_some() {
            let first = book.sessions.first_tuple(slot);
            self.named = Some([first, book.outside_ends(slot).unwrap_or(first)]);
        }
        is_meant
    }

    /// Returns true if the filter matches a packet without a session. The packet's direction is unknown, so a
    /// capture matches both directions.
    pub(super) fn means_stray(&self, packet: &StrayPacket) -> bool {
        let Some(tuple) = packet.tuple else {
            return self.is_capture() && self.filter.fits_stray(packet);
        };
        if let Some(named) = &self.named {
            return named.contains(&tuple) || named.contains(&tuple.reversed());
        }
        let reply = || StrayPacket { tuple: Some(tuple.reversed()), ..*packet };
        self.filter.fits_stray(packet) || self.is_capture() && self.filter.fits_stray(&reply())
    }

    /// Returns the result of a binary search for `slot` in `kept`. Returns `None` if the slot is absent and
    /// `kept` is full, or if this tap is not a capture.
    fn place(&self, slot: SlotId) -> Option<Result<usize, usize>> {
        let TapKind::Capture { sessions_max, .. } = self.kind else { return None };
        let place = self.kept.binary_search_by_key(&slot, |(slot, _)| *slot);
        (place.is_ok() || self.kept.len() < sessions_max).then_some(place)
    }

    /// Returns true if this tap is a capture that already excludes the session from the XDP fast path, or can
    /// do so without exceeding `sessions_max`.
    pub(super) fn may_keep(&self, slot: SlotId) -> bool {
        self.place(slot).is_some()
    }

    /// Records that this tap excludes the session from the XDP fast path. Returns false if `sessions_max` is
    /// reached or this tap is not a capture.
    pub(super) fn keep(&mut self, book: &Book, slot: SlotId) -> bool {
        let session = (slot, book.sessions.cold(slot).id());
        match self.place(slot) {
            Some(Ok(at)) => self.kept[at] = session,
            Some(Err(at)) => self.kept.insert(at, session),
            None => {
                self.take.is_lane_limit_reached |= self.is_capture();
                return false;
            }
        }
        true
    }

    /// Removes ended sessions from `kept`, but only when it is full.
    pub(super) fn forget_ended(&mut self, book: &Book) {
        if matches!(self.kind, TapKind::Capture { sessions_max, .. } if self.kept.len() >= sessions_max) {
            self.kept.retain(|(slot, id)| {
                book.sessions.hot(*slot).in_use() && book.sessions.cold(*slot).id() == *id
            });
        }
    }

    /// Records a matching packet if this kind of tap wants it. Returns the copied bytes, which may be empty.
    pub(super) fn note(&mut self, at: (u64, PortId, PacketFate), seen: &Sighting, frame: &[u8]) -> &mut [u8] {
        match (self.kind, at.2) {
            (TapKind::Capture { snap, .. }, _) => self.take.push(at, seen, frame, snap),
            (TapKind::Drops, PacketFate::Dropped(_)) => self.take.push(at, seen, frame, 0),
            (TapKind::Drops, _) => &mut [],
        }
    }
}
