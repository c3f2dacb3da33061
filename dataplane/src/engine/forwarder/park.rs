//! Early packets (`docs/internals/replication.md#early-packets`): what would be dropped for want of a session, of a
//! flow that policy permits in one of its directions, waits a moment, in case its session was made on another node
//! and is on its way here.
//!
//! When the session comes, its packets go the way of any packet, in the order of their arrival. When it does not,
//! they are decided as if they had come by then, with the answers that their senders are due. A packet
//! that policy lets open a session itself never waits. One that policy denies does if it may be announced to a helper (J12):
//! the gate may be on its way too. The store is bounded ([`crate::engine::forwarder::room`]): when
//! it is full the oldest packet makes room, and is dropped for what it would have been dropped for.

use crate::addr::{Key, Tuple};
use crate::drops::DropReason;
use crate::engine::forwarder::hold::SetupQueue;
use crate::engine::forwarder::room::{Arrival, Room, RoomBound, RoomPlace};
use crate::engine::forwarder::translate::answered;
use crate::engine::packet_context::Work;
use crate::engine::packet_context::opens;
use crate::engine::{Book, Forwarder, Frame, FrameBuffer, Returned, Verdict};
use crate::packet::L4;
use crate::route::Resolution;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Action, Policy};

/// Packets that one call of the sweep lets go for lack of a session; the next call goes on.
const EXPIRE_MAX: usize = 128;
/// Flows whose session has come, but for whose packets the outbox had no room yet.
const DUE_MAX: usize = 256;
/// Flows to outside ends that are looked for: packets of more go on when their time is over.
const REPLIES_MAX: usize = 256;
/// Parking time while nobody has measured the round trip to the peers.
const UNMEASURED_US: u64 = 100_000;

/// What became of a packet that waited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Onward {
    /// It is in the outbox: it leaves, or waits for its next hop.
    Forwarded,
    /// It is dropped, and counted.
    Dropped,
}

/// The early packets of an engine that replicates.
pub(in crate::engine) struct Park {
    room: Room<DropReason>,
    /// How long a packet waits; 0: parking is off.
    ms: u64,
    /// Whether another node is there that may have the session.
    others: bool,
    due: ArrayVec<(Key, u64), DUE_MAX>,
    /// Outside ends that packets came to while no session here had them, with the flow that the packets wait as. Any worker
    /// may get the session.
    replies: ArrayVec<(Tuple, Key, u64), REPLIES_MAX>,
}

impl Park {
    pub(in crate::engine) fn new() -> Self {
        Park {
            room: Room::new(DropReason::TcpNoSession),
            ms: 0,
            others: false,
            due: ArrayVec::new(),
            replies: ArrayVec::new(),
        }
    }
}

impl Forwarder {
    /// Packets may wait for other nodes from now on.
    pub(in crate::engine) fn wait_for_peers(&mut self, book: &Book) {
        if self.park.is_none() {
            self.park = Some(Box::new(Park::new()));
            self.hold = Some(Box::new(SetupQueue::new()));
        }
        self.set_parking(book);
    }

    /// Takes what replication has learned: packets that waited for it go on.
    pub(in crate::engine) fn heed(&mut self, book: &mut Book, now: Now) {
        book.clock = now;
        self.set_parking(book);
        self.acknowledged(book, now);
        if !book.learned.arrived.is_empty() {
            let mut arrived = std::mem::take(&mut book.learned.arrived);
            arrived.drain(..).for_each(|(key, hash)| self.deliver_parked(book, key, hash, now));
            // Its memory serves again.
            book.learned.arrived = arrived;
        }
    }

    /// Packets that wait here: early ones, and those whose session peers have yet to acknowledge.
    pub fn waiting(&self) -> (u32, u32) {
        let parked = self.park.as_ref().map_or(0, |p| p.room.len());
        (parked, self.hold.as_ref().map_or(0, |h| h.len()))
    }

    /// Policy, view or round trip is another one.
    pub(in crate::engine) fn set_parking(&mut self, book: &Book) {
        let Some(park) = &mut self.park else { return };
        park.others = book.view.as_ref().is_some_and(|v| v.alive().len() > 1);
        let round_trip_us = book.learned.round_trip_us.unwrap_or(UNMEASURED_US);
        park.ms = book.policy.as_ref().map_or(0, |p| p.replication().parking_ms(round_trip_us));
    }

    /// Whether this node may tell a sender that there is no session: it may not while it lacks sessions.
    pub(in crate::engine) fn may_answer(&self, book: &Book) -> bool {
        book.view.as_ref().is_none_or(|v| v.in_sync().contains(&v.me))
    }

    /// Parks a packet that is about to be dropped for that reason, if it may be an early one.
    #[cold]
    pub(in crate::engine) fn park<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        reason: DropReason,
        now: Now,
    ) -> bool {
        let Some(park) = &self.park else { return false };
        if !park.others || park.ms == 0 {
            return false;
        }
        let may_be_announced = book.may_be_announced(w);
        if opens(w) && !may_be_announced {
            return false;
        }
        let source = self.source_hash(book, w);
        // The bound first: a flood is not to cost two looks at the policy for each packet.
        if park.room.source_is_full(source) {
            book.counters.waiting.park_refused += 1;
            return false;
        }
        // Who is behind outside ends is not known before the session comes, nor what policy says.
        let answered = answered(&w.packet);
        let is_reply = !w.is_restored && book.may_be_translated(&answered);
        let is_early = |policy| is_reply || self.may_be_early(book, policy, w);
        if !may_be_announced && !book.policy.as_ref().is_some_and(|policy| is_early(policy)) {
            return false;
        }
        let until = Now(now.0 + park.ms);
        let Some(park) = &mut self.park else { return false };
        for _ in 0..=crate::engine::forwarder::room::CHUNKS_OF_ONE_MAX {
            let arrival = Arrival {
                key: w.key,
                hash: w.hash,
                source,
                port: w.port,
                note: frame.note(),
                until,
                tag: reason,
                data: frame.data(),
            };
            match park.room.push(arrival) {
                Ok(()) => {
                    if is_reply {
                        let _ = park.replies.try_push((answered, w.key, w.hash));
                        book.awaited.replies = true;
                    }
                    book.counters.waiting.parked += 1;
                    book.awaited.sessions = true;
                    return true;
                }
                Err(RoomBound::Flow | RoomBound::Source) => {
                    book.counters.waiting.park_refused += 1;
                    return false;
                }
                Err(RoomBound::Length) => return false,
                Err(RoomBound::Room) => {
                    let Some(oldest) = park.room.oldest() else { return false };
                    book.counters.waiting.park_evicted += 1;
                    book.counters.drops.count(park.room.tag(oldest));
                    park.room.remove(oldest);
                }
            }
        }
        false
    }

    /// Keyed, so that nobody can choose whose bound is shared.
    pub(in crate::engine) fn source_hash(&self, book: &Book, w: &Work) -> u64 {
        book.sessions.hash(&Key { low: w.packet.tuple.src, high: w.packet.tuple.src, ..Key::default() })
    }

    /// Whether policy permits, and replicates, sessions of the packet's flow in one of the two directions.
    fn may_be_early(&self, book: &Book, policy: &Policy, w: &Work) -> bool {
        if book.routes.is_local(w.packet.tuple.dst) {
            return false;
        }
        let Resolution::Way { port, .. } = book.routes.resolve(&w.route_key(), w.hash) else { return false };
        let Some(to) = book.routes.zone_behind(port, w.route_key().dst) else { return false };
        // An ICMP error runs against the packet that it is about.
        let flow = if matches!(w.packet.l4_info, L4::IcmpError(_)) { w.tuple.reversed() } else { w.tuple };
        [(w.zone, to, flow), (to, w.zone, flow.reversed())].iter().any(|(from, to, tuple)| {
            // Whether it was led there is not known: it may wait in vain.
            let judgement = policy.evaluate_dnat(*from, *to, tuple, true);
            judgement.action == Action::Permit && judgement.sync
        })
    }

    /// A session has come from another node: packets that waited for it go on.
    fn deliver_parked(&mut self, book: &mut Book, key: Key, hash: u64, now: Now) {
        // Taken out of the forwarder: what is decided meanwhile is not parked again.
        let Some(mut park) = self.park.take() else { return };
        while let Some(place) = park.room.first_of(&key, hash) {
            if self.outbox.room() == 0 {
                // What finds no place in the list goes on when its time is over.
                let _ = park.due.try_push((key, hash));
                break;
            }
            match self.go_on(book, &mut park.room, place, now) {
                Onward::Forwarded => book.counters.waiting.park_delivered += 1,
                Onward::Dropped => book.counters.waiting.park_undelivered += 1,
            }
            park.room.remove(place);
        }
        self.park = Some(park);
    }

    /// What waited for room in the outbox, or for a session that has not come. Part of the sweep.
    pub(in crate::engine) fn tend_park(&mut self, book: &mut Book, now: Now) {
        let Some(park) = &mut self.park else { return };
        if !park.due.is_empty() {
            for (key, hash) in std::mem::take(&mut park.due) {
                self.deliver_parked(book, key, hash, now);
            }
        }
        self.deliver_replies(book, now);
        for _ in 0..EXPIRE_MAX {
            if self.outbox.room() == 0 {
                return;
            }
            let Some(mut park) = self.park.take() else { return };
            if let Some(oldest) = park.room.oldest().filter(|p| park.room.until(*p) <= now) {
                match self.go_on(book, &mut park.room, oldest, now) {
                    Onward::Forwarded => book.counters.waiting.park_delivered += 1,
                    Onward::Dropped => book.counters.waiting.park_expired += 1,
                }
                park.room.remove(oldest);
                self.park = Some(park);
            } else {
                self.park = Some(park);
                return;
            }
        }
    }

    /// Lets packets to outside ends go on whose sessions have come, to whichever worker.
    fn deliver_replies(&mut self, book: &mut Book, now: Now) {
        let Some(park) = self.park.as_mut().filter(|park| !park.replies.is_empty()) else { return };
        for (ends, key, hash) in std::mem::take(&mut park.replies) {
            if book.find_outside(&ends).is_some() {
                self.deliver_parked(book, key, hash, now);
            } else if let Some(park) = self.park.as_mut().filter(|p| p.room.first_of(&key, hash).is_some()) {
                // As many as there were.
                let _ = park.replies.try_push((ends, key, hash));
            }
        }
        book.awaited.replies = self.park.as_ref().is_some_and(|park| !park.replies.is_empty());
    }

    /// Decides about a packet that waited, now: the way of any packet. It is forwarded by the outbox,
    /// which has room.
    pub(in crate::engine) fn go_on<T: Copy>(
        &mut self,
        book: &mut Book,
        room: &mut Room<T>,
        place: RoomPlace,
        now: Now,
    ) -> Onward {
        let mut frame = room.take_out(place);
        match self.decide_copy(book, &mut frame, now) {
            Verdict::Transmit(port) => {
                let data = frame.data();
                self.outbox.push(port, |out| {
                    out.get_mut(..data.len())?.copy_from_slice(data);
                    Some(data.len())
                });
                Onward::Forwarded
            }
            Verdict::Consumed => Onward::Forwarded,
            // A reply to outside ends is steered once more, by its session.
            verdict @ (Verdict::AwaitNeighbour { .. } | Verdict::Handover(_)) => {
                let returned = Returned { came_by: frame.port(), note: frame.note(), verdict };
                self.outbox.give_back(returned, frame.data());
                Onward::Forwarded
            }
            Verdict::AwaitFragment { .. } => {
                // Cannot be: it was noted when it came.
                book.count_drop(DropReason::FragmentUntracked);
                Onward::Dropped
            }
            Verdict::Drop(_) => Onward::Dropped,
        }
    }

    fn decide_copy(&mut self, book: &mut Book, frame: &mut FrameBuffer<&mut [u8]>, now: Now) -> Verdict {
        if let Some(verdict) = self.go_on_tapped(book, frame, now) {
            return verdict;
        }
        let w = match self.classify(book, frame, 0, now) {
            Ok(w) => w,
            Err(verdict) => return self.counted(book, verdict),
        };
        let slot = book.sessions.find(&w.key, w.hash);
        let verdict = self.decide(book, frame, &w, slot, now);
        if let Verdict::Drop(reason) = verdict {
            self.recent.note(&w, reason, now);
        }
        self.counted(book, verdict)
    }
}
