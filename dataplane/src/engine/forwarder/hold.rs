//! First packets that wait until peers hold their session (`setup_ack = "one"` or `"all"`).
//!
//! The session is set up and replicated at once; its packet is copied and waits until the number of that news is
//! acknowledged, by one connected peer or by all. What comes of the flow meanwhile queues behind it. When the
//! time is over instead, the policy chooses: the packets go on, or they are dropped and the session ends
//! everywhere, so that none is left half made. With no peer connected nothing waits, and a flow whose
//! policy does not ask for it pays nothing: established ones are known by one bit of the hot line.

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

/// What is known of a packet that waits here.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::engine) struct HeldPacket {
    /// The first packet of its flow here: the others go with it.
    leads: bool,
    /// It may go, but the outbox had no room.
    released: bool,
    ack: SetupAck,
    /// The change whose acknowledgement it waits for.
    number: u64,
    session: SessionId,
}

/// The first packets, and what queues behind them.
pub(in crate::engine) struct SetupQueue {
    room: Room<HeldPacket>,
    /// As [`Learned::held_by`](crate::engine::book::Learned::held_by), when it was heeded last.
    held_by: (u64, u64),
    /// An acknowledgement came, or the outbox was full: there may be something to let go.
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
    /// Peers hold more than they did, or others are connected.
    pub(in crate::engine) fn acknowledged(&mut self, book: &mut Book, now: Now) {
        let Some(hold) = &mut self.hold else { return };
        if hold.held_by != book.learned.held_by {
            hold.held_by = book.learned.held_by;
            hold.stirred = hold.room.len() > 0;
            self.tend_hold(book, now);
        }
    }

    /// Holds the first packet of a session that was set up just now, if its rule asks for that and peers are
    /// there to wait for. `None`: it goes on.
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

    /// A further packet of a flow whose first one waits. `None`: it is the one that goes on just now.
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

    /// Lets go what is acknowledged, and what has waited long enough. Part of the sweep.
    pub(in crate::engine) fn tend_hold(&mut self, book: &mut Book, now: Now) {
        let Some(hold) = &mut self.hold else { return };
        let Some(oldest) = hold.room.oldest() else { return };
        if !hold.stirred && hold.room.until(oldest) > now {
            return;
        }
        hold.stirred = false;
        // Taken out of the forwarder: what is decided meanwhile does not wait again.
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
            // What goes with it is younger: the older one stays where it is.
            let older = hold.room.older(place);
            if !self.let_go_flow(book, &mut hold, place, timed_out, now) {
                break;
            }
            next = older.map_or_else(|| hold.room.oldest(), |older| hold.room.younger(older));
        }
        book.awaited.peers = hold.len() > 0;
        self.hold = Some(hold);
    }

    /// Sends a flow's packets on in their order, or drops them with their session. `false`: the outbox is full.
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
                // It ended while its first packet waited: this must not set it up anew.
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

    /// Whether a session whose peers did not acknowledge it in time is to end: policy says so, it is the very
    /// one, and no other node has reported packets of it.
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
