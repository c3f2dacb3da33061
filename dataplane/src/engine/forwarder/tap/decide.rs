//! Packet processing while taps are attached.
//!
//! A packet is recorded once, when its verdict is final. It is not recorded on handover to another worker, or
//! while it is queued.

use super::Taps;
use super::one::Tap;
use super::take::{PacketFate, Sighting};
use crate::addr::Tuple;
use crate::drops::DropReason;
use crate::engine::book::filter::StrayPacket;
use crate::engine::forwarder::recent::Refusal;
use crate::engine::packet_context::{Work, opens};
use crate::engine::{BATCH_MAX, Book, Forwarder, Frame, FrameBuffer, Outbox, Verdict};
use crate::packet::{L4, glance};
use crate::route::PortId;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;

/// A packet's metadata, with a bitmask (`by`) of the taps that match the packet.
#[derive(Clone, Copy, Default)]
struct Meant {
    by: u8,
    seen: Sighting,
}

impl Forwarder {
    /// The variant of [`Forwarder::process`] that runs while taps are attached.
    #[cold]
    #[inline(never)]
    pub(in crate::engine) fn process_tapped<F: Frame>(
        &mut self,
        book: &mut Book,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        let Some(mut taps) = self.taps.take() else { return };
        taps.read_clock();
        for (index, frame) in frames.iter_mut().take(BATCH_MAX).enumerate() {
            // Use the same frame type as for queued packets, so that the instantiation of `decide` for worker
            // frames keeps a single call site.
            let mut plain = FrameBuffer { port: frame.port(), note: frame.note(), bytes: frame.data_mut() };
            verdicts.push(self.decide_tapped(&mut taps, book, &mut plain, Some(index as u8), now));
            if let Some(note) = plain.note {
                frame.set_note(note);
            }
        }
        self.taps = Some(taps);
        self.forget_left_taps();
    }

    /// Processes a previously queued packet and reports it to the taps. Returns `None`, without processing
    /// it, if there are no taps.
    pub(in crate::engine) fn go_on_tapped(
        &mut self,
        book: &mut Book,
        frame: &mut FrameBuffer<&mut [u8]>,
        now: Now,
    ) -> Option<Verdict> {
        let mut taps = self.taps.take()?;
        taps.read_clock();
        let verdict = self.decide_tapped(&mut taps, book, frame, None, now);
        if matches!(verdict, Verdict::Transmit(_)) {
            // The caller puts the packet in the outbox next. Do not record it there a second time.
            self.outbox.mark_tapped(self.outbox.len());
        }
        self.taps = Some(taps);
        Some(verdict)
    }

    /// Reports to the taps a frame that was dropped outside normal processing, for example because a queue
    /// was full, the next hop was unresolved, or the session ended while the frame was held.
    #[inline]
    pub fn tap_drop<F: Frame>(&mut self, book: &Book, frame: &F, reason: DropReason) {
        if let Some(taps) = &mut self.taps {
            let meant = taps.find(book, frame.data(), frame.port());
            taps.note(&meant, frame.port(), PacketFate::Dropped(reason), frame.data());
        }
    }

    /// Reports to the taps the outbox packets that no packet in a batch caused, such as resets from the
    /// sweep. Call this before transmitting the outbox.
    #[inline]
    pub fn tap_outbox(&mut self, book: &Book) {
        if let Some(taps) = &mut self.taps {
            for (port, data) in self.outbox.take_untapped(0) {
                let meant = taps.find(book, data, port);
                taps.note(&meant, port, PacketFate::Written, data);
            }
        }
    }

    /// Processes one frame and reports it to the matching taps. `index` is its position in the batch, or
    /// `None` for a previously queued packet.
    fn decide_tapped(
        &mut self,
        taps: &mut Taps,
        book: &mut Book,
        frame: &mut FrameBuffer<&mut [u8]>,
        index: Option<u8>,
        now: Now,
    ) -> Verdict {
        taps.came.clear();
        taps.came.extend_from_slice(frame.data());
        let (written, copies) = (self.outbox.len(), self.outbox.copies().len());
        let waiting = (book.counters.waiting.parked, self.waiting().1);
        let (verdict, meant) = match self.classify(book, frame, index.unwrap_or(0), now) {
            Ok(w) => self.decide_flow(taps, book, frame, &w, now),
            Err(verdict) if index.is_some() => (self.unless_answered(book, frame, verdict, now), None),
            Err(verdict) => (verdict, None),
        };
        let fate = match verdict {
            Verdict::Transmit(port) => PacketFate::Forwarded(port),
            Verdict::Drop(reason) => PacketFate::Dropped(reason),
            Verdict::Consumed if waiting == (book.counters.waiting.parked, self.waiting().1) => {
                PacketFate::Taken
            }
            _ => return self.counted(book, verdict),
        };
        let came = std::mem::take(&mut taps.came);
        let mut meant = meant.unwrap_or_else(|| taps.find(book, &came, frame.port));
        meant.seen.has_waited = index.is_none();
        // A ping or neighbour query for a virtual address is rewritten in place into the reply.
        let is_answered = verdict == Verdict::Transmit(frame.port) && meant.seen.session.is_none();
        let (fate, leaves_as) = match is_answered {
            true => (PacketFate::Taken, PacketFate::Written),
            false => (fate, PacketFate::Left(frame.port)),
        };
        if let PacketFate::Forwarded(_) = fate {
            meant.seen.translated = glance(frame.data()).filter(|left| Some(*left) != glance(&came));
        }
        taps.note(&meant, frame.port, fate, &came);
        taps.came = came;
        if let Verdict::Transmit(port) = verdict {
            taps.note(&meant, port, leaves_as, frame.data());
        }
        taps.note_what_follows(&meant, &mut self.outbox, (written, copies), frame);
        self.counted(book, verdict)
    }

    /// Processes a valid packet that belongs to this worker, and determines which taps match it.
    fn decide_flow(
        &mut self,
        taps: &mut Taps,
        book: &mut Book,
        frame: &mut FrameBuffer<&mut [u8]>,
        w: &Work,
        now: Now,
    ) -> (Verdict, Option<Meant>) {
        let slot = book.sessions.find(&w.key, w.hash);
        slot.into_iter().for_each(|slot| book.follow_lane(slot));
        let slot = slot.filter(|slot| book.sessions.hot(*slot).in_use());
        let live = slot.filter(|slot| !book.sessions.is_expired(*slot, now));
        // Match before processing, because the packet may end its session.
        let known = live.map(|slot| taps.meet(book, slot, now));
        let next_rule =
            live.filter(|slot| book.needs_judging(*slot)).and_then(|slot| book.judgement_of(slot));
        let verdict = match live.zip(known).filter(|(_, known)| known.by != 0) {
            Some((slot, known)) => {
                taps.beside_lane(book, slot, known.by, |book| self.decide(book, frame, w, Some(slot), now))
            }
            None => self.decide(book, frame, w, slot, now),
        };
        let refusal = match verdict {
            Verdict::Drop(reason) => self.recent.note(w, reason, now),
            _ => None,
        };
        let is_new =
            |slot: &SlotId| Some(book.sessions.cold(*slot).id()) != known.and_then(|it| it.seen.session);
        let made = book.sessions.find(&w.key, w.hash).filter(is_new).map(|slot| taps.meet(book, slot, now));
        // The parsed tuple has the datagram's ports even for a fragment. After NAT it differs from the tuple
        // on the wire, so read that from the saved frame.
        let came = if w.is_restored || w.by_prefix { glance(&taps.came) } else { Some(w.packet.tuple) };
        let mut meant = made.or(known).unwrap_or_else(|| taps.meet_stray(w, came, refusal.as_ref()));
        meant.seen.tuple = came;
        meant.seen.zones = match meant.seen.zones {
            [first, to] if to == Some(w.zone) => [to, first],
            [_, to] => [Some(w.zone), to],
        };
        let is_datagram =
            matches!(w.packet.l4_info, L4::Udp | L4::Sctp { .. } | L4::Gre | L4::Esp | L4::Other);
        meant.seen.is_first = known.is_none() && (opens(w) || is_datagram);
        match (refusal, verdict) {
            (Some(refusal), _) => meant.seen.rule = refusal.rule,
            (_, Verdict::Drop(DropReason::PolicyRevoked)) => {
                meant.seen.rule = next_rule.and_then(|it| it.rule)
            }
            _ => {}
        }
        (verdict, Some(meant))
    }
}

impl Taps {
    fn those_that(&mut self, mut mean: impl FnMut(&mut Tap) -> bool) -> u8 {
        self.all.iter_mut().enumerate().fold(0, |by, (at, tap)| by | u8::from(mean(tap)) << at)
    }

    fn each(&mut self, by: u8) -> impl Iterator<Item = &mut Tap> {
        self.all.iter_mut().enumerate().filter(move |(at, _)| by >> at & 1 != 0).map(|(_, tap)| tap)
    }

    /// Matches the taps against a packet of the session in `slot`.
    fn meet(&mut self, book: &Book, slot: SlotId, now: Now) -> Meant {
        let cold = book.sessions.cold(slot);
        let seen = Sighting {
            zones: book.sessions.hot(slot).zone.map(Some),
            session: Some(cold.id()),
            rule: Some(cold.rule),
            ..Sighting::default()
        };
        Meant { by: self.those_that(|tap| tap.means_session(book, slot, now)), seen }
    }

    /// Matches the taps against a packet without a session. A tap can match the received tuple, the tuple
    /// after destination NAT, or the tuple quoted in an ICMP error.
    fn meet_stray(&mut self, w: &Work, came: Option<Tuple>, refusal: Option<&Refusal>) -> Meant {
        let packet = StrayPacket {
            tuple: came,
            zones: [Some(w.zone), refusal.map(|it| it.to)],
            ports: [Some(w.port), refusal.map(|it| it.out)],
            rule: refusal.and_then(|it| it.rule),
            application: refusal.map(|it| it.application),
        };
        let other = StrayPacket { tuple: Some(refusal.map_or(w.tuple, |it| it.real)), ..packet };
        let by =
            self.those_that(|tap| tap.means_stray(&packet) || other != packet && tap.means_stray(&other));
        Meant { by, seen: Sighting { zones: packet.zones, ..Sighting::default() } }
    }

    /// Looks up the session of an incoming or outgoing frame that the engine has not classified, and matches
    /// the taps against it.
    #[inline(never)]
    fn find(&mut self, book: &Book, frame: &[u8], port: PortId) -> Meant {
        let tuple = glance(frame);
        let own = |tuple: Tuple| {
            let key = tuple.canonical().0;
            book.sessions.find(&key, book.sessions.hash(&key))
        };
        let translated = |ends: Tuple| {
            let found = book.nat().and_then(|_| book.find_outside(&ends));
            found.filter(|(shard, _)| *shard == book.config.shard).map(|(_, slot)| slot)
        };
        let slot =
            tuple.and_then(|it| own(it).or_else(|| translated(it)).or_else(|| translated(it.reversed())));
        let zones = [book.routes.zone_behind(port, tuple.map(|it| it.src).unwrap_or_default()), None];
        let Meant { by, seen } = match slot {
            Some(slot) => self.meet(book, slot, book.clock),
            None => {
                let packet =
                    StrayPacket { tuple, zones, ports: [Some(port), None], rule: None, application: None };
                Meant { by: self.those_that(|tap| tap.means_stray(&packet)), ..Meant::default() }
            }
        };
        self.at_us = self.at_us.max(book.clock.0.saturating_mul(1_000));
        Meant { by, seen: Sighting { tuple, zones, ..seen } }
    }

    /// Runs `decide` for a packet whose session matches the taps in the bitmask `by`. Keeps the session out
    /// of the XDP fast path, where a capture would not see its packets, if a matching capture already
    /// excludes it or is below its `sessions_max`. The session counts towards that limit only if it would
    /// otherwise have been offloaded.
    fn beside_lane(
        &mut self,
        book: &mut Book,
        slot: SlotId,
        by: u8,
        decide: impl FnOnce(&mut Book) -> Verdict,
    ) -> Verdict {
        let is_barred = self.each(by).any(|tap| tap.may_keep(slot));
        let had_lane = book.sessions.express.holds(slot);
        if is_barred {
            book.sessions.leave_lane(slot);
            book.sessions.express.bar();
        }
        let verdict = decide(book);
        let was_refused = book.sessions.express.lift_bar();
        if had_lane || was_refused || book.sessions.express.holds(slot) {
            let keeps = |tap: &&mut Tap| !is_barred || tap.may_keep(slot);
            self.each(by).filter(keeps).for_each(|tap| _ = tap.keep(book, slot));
        }
        verdict
    }

    fn note(&mut self, meant: &Meant, port: PortId, fate: PacketFate, frame: &[u8]) {
        let at = (self.at_us, port, fate);
        self.each(meant.by).for_each(|tap| _ = tap.note(at, &meant.seen, frame));
    }

    /// Records the copies and generated packets that one packet caused. `written` and `copies` are the
    /// outbox's packet and copy counts before that packet was processed.
    fn note_what_follows(
        &mut self,
        meant: &Meant,
        outbox: &mut Outbox,
        (written, copies): (usize, usize),
        frame: &FrameBuffer<&mut [u8]>,
    ) {
        for copy in outbox.copies().iter().skip(copies) {
            let at = (self.at_us, copy.port, PacketFate::Left(frame.port));
            for tap in self.each(meant.by) {
                if let Some(source) = tap.note(at, &meant.seen, frame.data()).get_mut(6..12) {
                    source.copy_from_slice(&copy.src_mac.0);
                }
            }
        }
        for (port, data) in outbox.take_untapped(written) {
            self.note(meant, port, PacketFate::Written, data);
        }
    }
}
