//! Parks early packets (`docs/internals/replication.md#early-packets`). A packet that would be dropped for
//! having no session is queued briefly if the policy permits and replicates its flow in either direction,
//! because another node may have created the session and not replicated it yet.
//!
//! When the session arrives, its packets are processed normally, in arrival order. On timeout, they are
//! processed as if they had just arrived, including any reset or ICMP error for the sender. A packet that the
//! policy allows to create a session is not parked, unless it may be a reply to a flow that another node
//! translated. A packet that the policy denies in both directions is parked if it may be such a reply, or may
//! belong to a data connection announced to an ALG (J12), because the pinhole may also be in flight.
//!
//! The queue ([`crate::engine::forwarder::room`]) is bounded. When it is full, the oldest packet is evicted
//! and counted under its original drop reason.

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

/// Maximum number of timed-out packets that one sweep call releases. The next call continues.
const EXPIRE_MAX: usize = 128;
/// Maximum number of flows whose session has arrived but whose packets did not fit into the outbox yet.
const DUE_MAX: usize = 256;
/// Maximum number of NAT reply flows that are polled for a session. Packets of any further flows are released
/// on timeout.
const REPLIES_MAX: usize = 256;
/// Round-trip time to the peers that is assumed until one has been measured. It determines the parking time.
const UNMEASURED_US: u64 = 100_000;

/// The outcome of processing a queued packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum Onward {
    /// The packet was consumed or put in the outbox, to be transmitted or returned to the worker.
    Forwarded,
    /// The packet was dropped and counted.
    Dropped,
}

/// Early packets that wait for their session. Exists only if replication is enabled.
pub(in crate::engine) struct Park {
    room: Room<DropReason>,
    /// Parking time in milliseconds. 0 disables parking.
    ms: u64,
    /// True if a peer is alive, and so may have the session.
    others: bool,
    due: ArrayVec<(Key, u64), DUE_MAX>,
    /// Translated tuples for which a reply arrived without a session, each with the key and hash under which
    /// the reply is parked. The session may be replicated to any worker, so these tuples are polled.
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
    /// Allocates the queues for packets that wait on peers, which enables parking and `setup_ack`.
    pub(in crate::engine) fn wait_for_peers(&mut self, book: &Book) {
        if self.park.is_none() {
            self.park = Some(Box::new(Park::new()));
            self.hold = Some(Box::new(SetupQueue::new()));
        }
        self.set_parking(book);
    }

    /// Applies pending notifications from replication, and releases the packets that were waiting for a
    /// session or an acknowledgement.
    pub(in crate::engine) fn heed(&mut self, book: &mut Book, now: Now) {
        book.clock = now;
        self.set_parking(book);
        self.acknowledged(book, now);
        if !book.learned.arrived.is_empty() {
            let mut arrived = std::mem::take(&mut book.learned.arrived);
            arrived.drain(..).for_each(|(key, hash)| self.deliver_parked(book, key, hash, now));
            // Reuse the allocation.
            book.learned.arrived = arrived;
        }
    }

    /// Returns the number of parked packets, and the number of packets held until peers acknowledge their
    /// session.
    pub fn waiting(&self) -> (u32, u32) {
        let parked = self.park.as_ref().map_or(0, |p| p.room.len());
        (parked, self.hold.as_ref().map_or(0, |h| h.len()))
    }

    /// Recomputes the parking settings. Call this when the policy, the cluster view or the round-trip time
    /// changes.
    pub(in crate::engine) fn set_parking(&mut self, book: &Book) {
        let Some(park) = &mut self.park else { return };
        park.others = book.view.as_ref().is_some_and(|v| v.alive().len() > 1);
        let round_trip_us = book.learned.round_trip_us.unwrap_or(UNMEASURED_US);
        park.ms = book.policy.as_ref().map_or(0, |p| p.replication().parking_ms(round_trip_us));
    }

    /// Returns true if this node may answer a packet that has no session with a reset or an ICMP error. A
    /// node that is not in sync must not, because it may be missing sessions.
    pub(in crate::engine) fn may_answer(&self, book: &Book) -> bool {
        book.view.as_ref().is_none_or(|v| v.in_sync().contains(&v.me))
    }

    /// Parks a packet that is about to be dropped for `reason`, if it may be an early packet. Returns true if
    /// the packet was parked.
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
        // Check the per-source limit first, so that a flood does not cost two policy lookups per packet.
        if park.room.source_is_full(source) {
            book.counters.waiting.park_refused += 1;
            return false;
        }
        // For a reply to a translated tuple, the inside host is unknown until the session arrives, so the
        // policy cannot be evaluated.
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

    /// Hashes the source address. The hash is keyed, so an attacker cannot choose which source to share a
    /// limit with.
    pub(in crate::engine) fn source_hash(&self, book: &Book, w: &Work) -> u64 {
        book.sessions.hash(&Key { low: w.packet.tuple.src, high: w.packet.tuple.src, ..Key::default() })
    }

    /// Returns true if the policy permits and replicates sessions for the packet's flow in either direction.
    fn may_be_early(&self, book: &Book, policy: &Policy, w: &Work) -> bool {
        if book.routes.is_local(w.packet.tuple.dst) {
            return false;
        }
        let Resolution::Way { port, .. } = book.routes.resolve(&w.route_key(), w.hash) else { return false };
        let Some(to) = book.routes.zone_behind(port, w.route_key().dst) else { return false };
        // An ICMP error travels in the opposite direction to the packet that it quotes.
        let flow = if matches!(w.packet.l4_info, L4::IcmpError(_)) { w.tuple.reversed() } else { w.tuple };
        [(w.zone, to, flow), (to, w.zone, flow.reversed())].iter().any(|(from, to, tuple)| {
            // Assume destination NAT, since it cannot be ruled out. At worst the packet is parked needlessly.
            let judgement = policy.evaluate_dnat(*from, *to, tuple, true);
            judgement.action == Action::Permit && judgement.sync
        })
    }

    /// Releases the parked packets of a flow whose session has arrived from a peer.
    fn deliver_parked(&mut self, book: &mut Book, key: Key, hash: u64, now: Now) {
        // Detach the queue from the forwarder, so that the released packets cannot be parked again.
        let Some(mut park) = self.park.take() else { return };
        while let Some(place) = park.room.first_of(&key, hash) {
            if self.outbox.room() == 0 {
                // If `due` is full, the packets are released on timeout instead.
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

    /// Releases packets that were waiting for outbox space or a NAT session, and packets that have timed out.
    /// Called by the sweep.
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

    /// Releases parked NAT replies whose session has arrived on any worker.
    fn deliver_replies(&mut self, book: &mut Book, now: Now) {
        let Some(park) = self.park.as_mut().filter(|park| !park.replies.is_empty()) else { return };
        for (ends, key, hash) in std::mem::take(&mut park.replies) {
            if book.find_outside(&ends).is_some() {
                self.deliver_parked(book, key, hash, now);
            } else if let Some(park) = self.park.as_mut().filter(|p| p.room.first_of(&key, hash).is_some()) {
                // Cannot overflow: the entry came from this list.
                let _ = park.replies.try_push((ends, key, hash));
            }
        }
        book.awaited.replies = self.park.as_ref().is_some_and(|park| !park.replies.is_empty());
    }

    /// Processes a queued packet like a newly received one, and forwards it through the outbox. The caller
    /// must ensure that the outbox has space, and must remove the packet from the queue.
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
            // A NAT reply may be steered again, to the worker that has its session.
            verdict @ (Verdict::AwaitNeighbour { .. } | Verdict::Handover(_)) => {
                let returned = Returned { came_by: frame.port(), note: frame.note(), verdict };
                self.outbox.give_back(returned, frame.data());
                Onward::Forwarded
            }
            Verdict::AwaitFragment { .. } => {
                // Unreachable: the fragment got its `FragmentNote` on arrival.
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
