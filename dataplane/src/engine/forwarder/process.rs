//! The batch pipeline: parses and hashes all packets, prefetches their sessions, then processes the packets
//! one by one.

use super::gateway::is_handed_over;
use super::translate::restore_prefix;
use crate::addr::{Key, Tuple};
use crate::drops::DropReason;
use crate::engine::book::track::Track;
use crate::engine::packet_context::Work;
use crate::engine::{BATCH_MAX, Book, Forwarder, Frame, Verdict, hot_flag};
use crate::packet::{self, L4, ParseOptions, tcp_flags};
use crate::route::{GATEWAY_PORT, WIREGUARD_PORT};
use crate::session::{EndReason, tcp};
use crate::table::{HotLine, SlotId, shard_of};
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::PrefixPlace;

impl Forwarder {
    /// Processes a batch of frames and fills `verdicts` with one verdict per frame, in order. Frames beyond
    /// [`BATCH_MAX`] are ignored. Frames are rewritten in place for transmission, whereas frames that must
    /// wait or go to another worker are not modified.
    pub fn process<F: Frame>(
        &mut self,
        book: &mut Book,
        frames: &mut [F],
        verdicts: &mut ArrayVec<Verdict, BATCH_MAX>,
        now: Now,
    ) {
        book.clock = now;
        book.sessions.expiry.pass_time(now);
        book.sessions.express.begin(now.ms32(), frames.len() < BATCH_MAX);
        verdicts.clear();
        if self.taps.is_some() {
            return self.process_tapped(book, frames, verdicts, now);
        }
        let mut work: ArrayVec<Work, BATCH_MAX> = ArrayVec::new();
        let mut keys: ArrayVec<Key, BATCH_MAX> = ArrayVec::new();
        let mut hashes: ArrayVec<u64, BATCH_MAX> = ArrayVec::new();
        for (index, frame) in frames.iter_mut().take(BATCH_MAX).enumerate() {
            match self.classify(book, frame, index as u8, now) {
                Ok(w) => {
                    // Placeholder, overwritten below.
                    verdicts.push(Verdict::Consumed);
                    keys.push(w.key);
                    hashes.push(w.hash);
                    work.push(w);
                }
                Err(verdict) => {
                    let verdict = self.unless_answered(book, frame, verdict, now);
                    verdicts.push(self.counted(book, verdict));
                }
            }
        }
        let mut slots = [None; BATCH_MAX];
        book.sessions.lookup_batch(&keys, &hashes, &mut slots[..keys.len()]);
        book.sessions.touch_cold(&slots[..keys.len()]);
        slots.iter().flatten().for_each(|slot| book.follow_lane(*slot));
        self.place_new(book, &mut work, &slots);
        let made = book.sessions_made;
        for (w, slot) in work.iter().zip(slots) {
            let i = usize::from(w.index);
            let slot = self.confirm(book, w, slot, made);
            let verdict = self.decide(book, &mut frames[i], w, slot, now);
            if let Verdict::Drop(reason) = verdict {
                self.recent.note(w, reason, now);
            }
            verdicts[i] = self.counted(book, verdict);
        }
    }

    /// Returns the final verdict for a frame that `classify` did not assign to a flow. This is `verdict`,
    /// unless the frame would be dropped and is an ARP, neighbour discovery or ping message for a virtual
    /// address.
    #[inline]
    pub(in crate::engine) fn unless_answered<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        verdict: Verdict,
        now: Now,
    ) -> Verdict {
        let is_refused = matches!(verdict, Verdict::Drop(_)) && self.has_virtual_addresses();
        if is_refused { self.answer_for_virtual_address(book, frame, verdict, now) } else { verdict }
    }

    /// Looks up the policy prefixes for all new flows at once, so that these cache misses also overlap.
    fn place_new(&self, book: &Book, work: &mut [Work], slots: &[Option<SlotId>]) {
        let Some(policy) = &book.policy else { return };
        let is_new = |(_, slot): &(&mut Work, &Option<SlotId>)| slot.is_none();
        let mut new: ArrayVec<&mut Work, BATCH_MAX> =
            work.iter_mut().zip(slots).filter(is_new).map(|(w, _)| w).collect();
        if new.is_empty() {
            return;
        }
        let tuples: ArrayVec<Tuple, BATCH_MAX> = new.iter().map(|w| w.tuple).collect();
        let mut places = [PrefixPlace::default(); BATCH_MAX];
        policy.place(&tuples, &mut places[..tuples.len()]);
        for (w, place) in new.iter_mut().zip(places) {
            w.place = Some(place);
        }
    }

    pub(in crate::engine) fn counted(&mut self, book: &mut Book, verdict: Verdict) -> Verdict {
        match verdict {
            Verdict::Drop(reason) => book.counters.drops.count(reason),
            Verdict::Handover(_) => book.counters.handovers += 1,
            _ => {}
        }
        verdict
    }

    /// Parses a frame, reverses NAT and computes the session key. Returns `Err` with the verdict if the frame
    /// needs no further session lookup: it is invalid, belongs to another shard, is a fragment that must
    /// wait, or was already handled as multicast or VPN gateway traffic.
    pub(in crate::engine) fn classify<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        index: u8,
        now: Now,
    ) -> Result<Work, Verdict> {
        let port = frame.port();
        if matches!(port, GATEWAY_PORT | WIREGUARD_PORT) {
            return Err(self.send_for_gateway(book, frame, now));
        }
        let Some(info) = book.routes.port(port) else { return Err(Verdict::Drop(DropReason::NoZone)) };
        let data = frame.data();
        if data.len() >= 6 && data[..6] != info.mac.0 {
            return Err(self.take_for_group(book, frame, index, now));
        }
        let options = ParseOptions { partial_checksums: info.partial_checksums };
        let mut packet = packet::parse(data, options).map_err(Verdict::Drop)?;
        if packet.vlan {
            return Err(Verdict::Drop(DropReason::VlanTransit));
        }
        let Some(zone) = book.routes.zone_of(info, packet.tuple.src) else {
            return Err(Verdict::Drop(DropReason::NoZone));
        };
        if let Some(verdict) = self.give_to_gateway(&packet, now) {
            let is_blocked = book.policy.as_ref().is_some_and(|policy| policy.blocks(packet.tuple.src));
            return Err(if is_blocked { Verdict::Drop(DropReason::Blocked) } else { verdict });
        }
        if let Some(piece) = packet.fragment.piece() {
            packet.tuple = self.fragment_tuple(book, frame, &packet, &piece, zone, now)?;
        }
        let by_prefix = restore_prefix(book, &mut packet);
        let is_restored = self.restore_ends(book, &mut packet)?;
        let tuple = match &packet.l4_info {
            L4::IcmpError(e) => e.embedded,
            L4::IcmpOther { .. } => return Err(Verdict::Drop(DropReason::IcmpErrorUnmatched)),
            _ => packet.tuple,
        };
        let (key, forward) = tuple.canonical();
        let hash = book.sessions.hash(&key);
        let shard = shard_of(hash, book.config.shards);
        if shard != book.config.shard {
            return Err(Verdict::Handover(shard));
        }
        Ok(Work { packet, tuple, key, forward, hash, port, zone, place: None, index, is_restored, by_prefix })
    }

    /// Revalidates a lookup from the start of the batch. An earlier packet in the batch may have freed or
    /// reused the slot, or created the session.
    #[inline]
    fn confirm(&self, book: &Book, w: &Work, slot: Option<SlotId>, made_before: u64) -> Option<SlotId> {
        match slot {
            Some(s) if book.sessions.hot(s).holds(&w.key) => Some(s),
            None if book.sessions_made == made_before => None,
            _ => book.sessions.find(&w.key, w.hash),
        }
    }

    pub(in crate::engine) fn decide<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        slot: Option<SlotId>,
        now: Now,
    ) -> Verdict {
        if book.doubts_policy() {
            return Verdict::Drop(DropReason::PolicyDoubtful);
        }
        let slot = match slot {
            Some(s) if book.sessions.is_expired(s, now) => {
                book.expire(s);
                None
            }
            other => other,
        };
        if let L4::IcmpError(e) = w.packet.l4_info {
            return self.pass_icmp_error(book, frame, w, &e, slot, now);
        }
        match slot {
            Some(s) => self.known_session(book, frame, w, s, now),
            None => self.first_packet(book, frame, w, None, now),
        }
    }

    /// Processes a packet of an existing session (J1: both directions use the same session).
    fn known_session<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        slot: SlotId,
        now: Now,
    ) -> Verdict {
        let hot = book.sessions.hot(slot);
        let wing = usize::from(hot.first_forward() != w.forward);
        if hot.zone[wing] != w.zone && !is_handed_over(book, w, hot.zone[1 - wing]) {
            return Verdict::Drop(DropReason::ZoneMismatch);
        }
        let out_zone = hot.zone[1 - wing];
        if hot.flags & hot_flag::HELD != 0
            && let Some(verdict) = self.queue_behind(book, frame, w)
        {
            return verdict;
        }
        if book.needs_judging(slot) && !self.judge_for_packet(book, slot) {
            return Verdict::Drop(DropReason::PolicyRevoked);
        }
        if book.passes_translation_by(slot, wing, w) {
            return Verdict::Drop(DropReason::NatMismatch);
        }
        let egress = match self.way(book, slot, wing, w) {
            Ok(e) => e,
            Err(no) => {
                let key = book.route_key_of(slot, wing, w);
                return self.no_way(book, frame.data(), w, (&key, no), now);
            }
        };
        if wing == 0 && !(self.is_given_out_at(book, slot, egress.port) && book.has_its_ends(slot)) {
            // The session's NAT mapping is no longer usable: replies would arrive on another interface or not
            // at all. Start a new session.
            book.end(slot, EndReason::Denied);
            return self.first_packet(book, frame, w, None, now);
        }
        if egress.zone != Some(out_zone) {
            return Verdict::Drop(DropReason::ZoneMismatch);
        }
        if let Some(refusal) = self.refuse_ttl(book, frame.data(), w, now) {
            return refusal;
        }
        if self.is_too_big(w, &egress) && w.packet.dont_fragment {
            return self.refuse_too_big(book, frame.data(), w, &egress, now);
        }
        if let L4::Tcp(t) = &w.packet.l4_info
            && t.flags & tcp_flags::SYN != 0
            && tcp::answers_another_syn(&book.sessions.cold(slot).wings, wing, t)
            && self.park(book, frame, w, DropReason::TcpOutOfWindow, now)
        {
            // The segment answers a newer connection, whose session a peer has yet to replicate.
            return Verdict::Consumed;
        }
        let HotLine { state: before, last_seen_ms, .. } = *book.sessions.hot(slot);
        let track = book.track(slot, wing, w, now);
        match track {
            Track::Continues => {}
            Track::Read => book.read_control(frame.data(), w, slot, wing, now),
            Track::NewConnection => return self.first_packet(book, frame, w, Some(slot), now),
            Track::Refused(reason) => return Verdict::Drop(reason),
        }
        book.report_change(slot, before);
        let ends = book.new_ends(slot, wing);
        let verdict = self.send(book, frame, w, &egress, ends.as_ref());
        if track == Track::Read && wing == 1 && verdict == Verdict::Transmit(egress.port) {
            book.rename_server(frame.data_mut(), w, slot);
        }
        if verdict == Verdict::Transmit(egress.port) {
            book.offer_lane(slot, w, &egress, now.ms32().wrapping_sub(last_seen_ms));
        }
        book.end_if_over(slot);
        verdict
    }
}
