//! One tap: which packets it means, and which sessions it keeps out of the express lane.

use super::take::{PacketFate, Sighting, TapTake};
use crate::addr::Tuple;
use crate::engine::book::filter::StrayPacket;
use crate::engine::{Book, SessionFilter};
use crate::route::PortId;
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::{Now, Started};
use std::sync::{Arc, Weak};

/// Whoever reads a tap. When the last clone is dropped, engines forget the tap: no reader can leave one behind.
#[derive(Clone, Debug, Default)]
pub struct TapOwner(Arc<()>);

/// What a tap is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TapKind {
    /// Every packet, as it comes and as it leaves.
    Capture {
        /// Bytes that are copied of each, at most.
        snap: u16,
        /// Sessions that it keeps out of the express lane, at most.
        sessions_max: usize,
    },
    /// IP packets that are dropped, without their bytes.
    Drops,
}

/// One tap of one engine.
#[derive(Debug)]
pub struct Tap {
    owner: Weak<()>,
    kind: TapKind,
    filter: Arc<SessionFilter>,
    pub(super) clock: Started,
    pub(super) take: TapTake,
    /// Sessions that are kept out of the lane, by slot.
    kept: Vec<(SlotId, SessionId)>,
    /// Both tuples of the session that the filter names by its id: resets and late packets come when it has ended.
    named: Option<[Tuple; 2]>,
}

impl Tap {
    /// A tap that begins with the memory of `take`.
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

    /// Nobody knows which direction of its flow such a packet is. A capture wants both.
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

    /// Where a session stands in `kept`, or would; `None`: there is no room for it.
    fn place(&self, slot: SlotId) -> Option<Result<usize, usize>> {
        let TapKind::Capture { sessions_max, .. } = self.kind else { return None };
        let place = self.kept.binary_search_by_key(&slot, |(slot, _)| *slot);
        (place.is_ok() || self.kept.len() < sessions_max).then_some(place)
    }

    /// Whether it could keep that session out of the lane.
    pub(super) fn may_keep(&self, slot: SlotId) -> bool {
        self.place(slot).is_some()
    }

    /// Notes that a session stays out of the lane for this tap; `false`: it may not.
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

    /// Sessions that have ended make room, once there is none.
    pub(super) fn forget_ended(&mut self, book: &Book) {
        if matches!(self.kind, TapKind::Capture { sessions_max, .. } if self.kept.len() >= sessions_max) {
            self.kept.retain(|(slot, id)| {
                book.sessions.hot(*slot).in_use() && book.sessions.cold(*slot).id() == *id
            });
        }
    }

    /// Takes a packet that it means, if it is of its kind. Returns the copy.
    pub(super) fn note(&mut self, at: (u64, PortId, PacketFate), seen: &Sighting, frame: &[u8]) -> &mut [u8] {
        match (self.kind, at.2) {
            (TapKind::Capture { snap, .. }, _) => self.take.push(at, seen, frame, snap),
            (TapKind::Drops, PacketFate::Dropped(_)) => self.take.push(at, seen, frame, 0),
            (TapKind::Drops, _) => &mut [],
        }
    }
}
