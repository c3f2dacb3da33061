//! Holds a session's first packet until peers have acknowledged the session (`setup_ack = "one"` or `"all"`).
//!
//! The session is created and replicated immediately. Its packet is copied and held until one or all
//! connected peers acknowledge the log sequence number of the creation. Later packets of the flow queue
//! behind it. On timeout, the policy decides: either the packets are forwarded, or they are dropped and the
//! session is deleted on all nodes, so that no partly replicated session remains.
//!
//! Nothing is held while no peer is connected. Flows that do not use `setup_ack` pay no extra cost, because a
//! held session is identified by one flag in its hot line.

use crate::addr::Key;
use crate::drops::DropReason;
use crate::engine::forwarder::room::{Arrival, Room, RoomBound, RoomPlace};
use crate::engine::packet_context::Work;
use crate::engine::{Book, Forwarder, Frame, Verdict, hot_flag};
use crate::session::EndReason;
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{OnTimeout, SetupAck};

/// Metadata of a held packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::engine) struct HeldPacket {
    /// True for the flow's first queued packet. The flow's other packets are released with it.
    leads: bool,
    /// Set if the flow's release has begun but stopped at this packet because the outbox was full.
    released: bool,
    ack: SetupAck,
    /// The log sequence number that peers must acknowledge.
    number: u64,
    session: SessionId,
}

/// Queue of held first packets and the later packets of their flows.
pub(in crate::engine) struct SetupQueue {
    room: Room<HeldPacket>,
    /// The peers' acknowledged log sequence numbers as last read from
    /// [`Learned::held_by`](crate::engine::book::Learned::held_by).
    held_by: (u64, u64),
    /// Set if packets may be ready for release, because an acknowledgement arrived or the outbox was full.
    stirred: bool,
}

impl SetupQueue {
    pub(in crate::engine) fn new() -> Self {
        SetupQueue { room: Room::new(HeldPacket::default()), held_by: (u64::MAX, u64::MAX), stirred: false }
    }

    pub(in crate::engine) fn len(&self) -> u32 {
        self.room.len()
    }

    fn is_acknowledged(&self, ack: SetupAck, number: u64) -> bool {
        match ack {
            SetupAck::None => true,
            SetupAck::One => number < self.held_by.0,
            SetupAck::All => number < self.held_by.1,
        }
    }
}

impl Forwarder {
    /// Releases held packets if peers have acknowledged more changes or the set of connected peers has
    /// changed.
    pub(in crate::engine) fn acknowledged(&mut self, book: &mut Book, now: Now) {
        let Some(hold) = &mut self.hold else { return };
        if hold.held_by != book.learned.held_by {
            hold.held_by = book.learned.held_by;
            hold.stirred = hold.room.len() > 0;
            self.tend_hold(book, now);
        }
    }

    /// Holds the first packet of a new session until peers acknowledge the session as `ack` requires. Returns
    /// `None` if the packet should be forwarded now. If the queue is full, applies `setup_ack_on_timeout`
    /// immediately.
    #[cold]
    pub(in crate::engine) fn hold_first<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        slot: SlotId,
        ack: SetupAck,
        now: Now,
    ) -> Option<Verdict> {
        self.hold.as_ref()?;
        let number = book.send_at_once(slot)?;
        let settings = *book.policy.as_ref()?.replication();
        let source = self.source_hash(book, w);
        let session = book.sessions.cold(slot).id();
        let hold = self.hold.as_mut()?;
        if hold.is_acknowledged(ack, number) {
            return None;
        }
        let tag = HeldPacket { leads: true, released: false, ack, number, session };
        let until = Now(now.0 + u64::from(settings.setup_ack_timeout_ms));
        if hold.room.push(arrival(frame, w, source, until, tag)).is_ok() {
            book.counters.waiting.setup_held += 1;
            book.awaited.peers = true;
            book.sessions.hot_mut(slot).flags |= hot_flag::HELD;
            return Some(Verdict::Consumed);
        }
        book.counters.waiting.setup_not_held += 1;
        match settings.setup_ack_on_timeout {
            OnTimeout::Release => None,
            OnTimeout::Drop => {
                book.end(slot, EndReason::Unacknowledged);
                Some(Verdict::Drop(DropReason::SetupUnacknowledged))
            }
        }
    }

    /// Queues a packet behind the held first packet of its flow, or drops it if it does not fit into the
    /// queue. Returns `None` if the flow has no held packet, or if held packets are currently being released.
    #[cold]
    pub(in crate::engine) fn queue_behind<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
    ) -> Option<Verdict> {
        let source = self.source_hash(book, w);
        let hold = self.hold.as_mut()?;
        let first = hold.room.first_of(&w.key, w.hash)?;
        let (until, tag) = (hold.room.until(first), HeldPacket { leads: false, ..hold.room.tag(first) });
        match hold.room.push(arrival(frame, w, source, until, tag)) {
            Ok(()) => Some(Verdict::Consumed),
            Err(RoomBound::Room | RoomBound::Flow | RoomBound::Source | RoomBound::Length) => {
                Some(Verdict::Drop(DropReason::SetupQueueFull))
            }
        }
    }

    /// Releases the flows that have been acknowledged, and handles those that have timed out. Part of the
    /// sweep.
    pub(in crate::engine) fn tend_hold(&mut self, book: &mut Book, now: Now) {
        let Some(hold) = &mut self.hold else { return };
        let Some(oldest) = hold.room.oldest() else { return };
        if !hold.stirred && hold.room.until(oldest) > now {
            return;
        }
        hold.stirred = false;
        // Take the queue out of the forwarder, so that released packets are not held again.
        let Some(mut hold) = self.hold.take() else { return };
        let mut next = Some(oldest);
        while let Some(place) = next {
            let held = hold.room.tag(place);
            let over = hold.room.until(place) <= now;
            if !held.leads || !(held.released || over || hold.is_acknowledged(held.ack, held.number)) {
                next = hold.room.younger(place);
                continue;
            }
            if self.outbox.room() == 0 {
                hold.stirred = true;
                break;
            }
            let timed_out = !held.released && !hold.is_acknowledged(held.ack, held.number);
            // Releasing the flow removes only this entry and newer ones, so the preceding entry stays valid.
            let older = hold.room.older(place);
            if !self.let_go_flow(book, &mut hold, place, timed_out, now) {
                break;
            }
            next = older.map_or_else(|| hold.room.oldest(), |older| hold.room.younger(older));
        }
        book.awaited.peers = hold.len() > 0;
        self.hold = Some(hold);
    }

    /// Forwards a flow's held packets in order, or drops them with their session. Returns false if the outbox
    /// is full.
    fn let_go_flow(
        &mut self,
        book: &mut Book,
        hold: &mut SetupQueue,
        first: RoomPlace,
        timed_out: bool,
        now: Now,
    ) -> bool {
        let (key, hash) = hold.room.flow(first);
        let held = hold.room.tag(first);
        let mut session = book.sessions.find(&key, hash);
        book.counters.waiting.setup_timeouts += u64::from(timed_out);
        if let Some(slot) = session
            && timed_out
            && self.is_to_be_dropped(book, slot, held.session)
        {
            book.end(slot, EndReason::Unacknowledged);
            session = None;
        }
        while let Some(place) = hold.room.first_of(&key, hash) {
            if session.is_none() {
                // The session ended while the packet was held. Forwarding the packet would recreate the
                // session.
                book.count_drop(DropReason::SetupUnacknowledged);
                self.tap_drop(book, &hold.room.take_out(place), DropReason::SetupUnacknowledged);
            } else if self.outbox.room() == 0 {
                let tag = hold.room.tag_mut(place);
                (tag.leads, tag.released) = (true, true);
                hold.stirred = true;
                return false;
            } else {
                self.go_on(book, &mut hold.room, place, now);
            }
            hold.room.remove(place);
        }
        if let Some(slot) = book.sessions.find(&key, hash) {
            book.sessions.hot_mut(slot).flags &= !hot_flag::HELD;
        }
        true
    }

    /// Returns true if a session that peers did not acknowledge in time must be ended: `setup_ack_on_timeout`
    /// says to drop, the slot still holds session `id`, and no other node has reported the session.
    fn is_to_be_dropped(&self, book: &Book, slot: SlotId, id: SessionId) -> bool {
        let drops = |p: &std::sync::Arc<tidegate_rules::Policy>| {
            p.replication().setup_ack_on_timeout == OnTimeout::Drop
        };
        book.policy.as_ref().is_some_and(drops)
            && book.sessions.cold(slot).id() == id
            && !book.sessions.is_shared(slot)
    }
}

fn arrival<'a, F: Frame>(
    frame: &'a F,
    w: &Work,
    source: u64,
    until: Now,
    tag: HeldPacket,
) -> Arrival<'a, HeldPacket> {
    let key: Key = w.key;
    Arrival { key, hash: w.hash, source, port: w.port, note: frame.note(), until, tag, data: frame.data() }
}
