//! The way of a packet through an engine that has taps.
//!
//! A packet is noted once, when its fate is known: not while it is handed to another worker, and not while it waits.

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

/// A packet, and the taps that mean it: a bit for each.
#[derive(Clone, Copy, Default)]
struct Meant {
    by: u8,
    seen: Sighting,
}

impl Forwarder {
    /// [`Forwarder::process`] while there are taps.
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
            // As the type of packets that have waited: `decide` keeps its one caller for the frames of workers.
            let mut plain = FrameBuffer { port: frame.port(), note: frame.note(), bytes: frame.data_mut() };
            verdicts.push(self.decide_tapped(&mut taps, book, &mut plain, Some(index as u8), now));
            if let Some(note) = plain.note {
                frame.set_note(note);
            }
        }
        self.taps = Some(taps);
        self.forget_left_taps();
    }

    /// Decides about a packet that has waited; `None`: there are no taps.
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
            // It leaves by the outbox, and is noted already.
            self.outbox.mark_tapped(self.outbox.len());
        }
        self.taps = Some(taps);
        Some(verdict)
    }

    /// Tells the taps of a frame that is dropped where no rule is asked: for want of room, or of a neighbour.
    #[inline]
    pub fn tap_drop<F: Frame>(&mut self, book: &Book, frame: &F, reason: DropReason) {
        if let Some(taps) = &mut self.taps {
            let meant = taps.find(book, frame.data(), frame.port());
            taps.note(&meant, frame.port(), PacketFate::Dropped(reason), frame.data());
        }
    }

    /// Tells the taps of what is in the outbox and was written for no packet of a batch, such as the resets of the sweep. To be
    /// called before it leaves.
    #[inline]
    pub fn tap_outbox(&mut self, book: &Book) {
        if let Some(taps) = &mut self.taps {
            for (port, data) in self.outbox.take_untapped(0) {
                let meant = taps.find(book, data, port);
                taps.note(&meant, port, PacketFate::Written, data);
            }
        }
    }

    /// `index`: its place in the batch; `None`: it has waited.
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
        // A ping of a virtual address, or a question for one, becomes its own answer.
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

    /// Decides about a packet that is sound and this worker's, and finds out who means it.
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
        // Now: the packet may end its session.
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
        // Fragments have the ports of their datagram, and translated packets other ends than they came with.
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

    /// A packet of that session.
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

    /// A packet of no session. It is meant by the ends that it came with, by those that it leads to, and as an ICMP error by
    /// those that it is about.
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

    /// A frame that the engine has not looked up, as it comes or as it leaves.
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

    /// Lets the engine decide about a packet of a session that these taps mean. The session gets no lane if a capture may keep it
    /// out; it takes one of a capture's places only when it would have got a lane.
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

    /// What the engine has asked for because of a packet, since the outbox had so many packets and so many copies.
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
