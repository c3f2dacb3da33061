//! Multicast forwarding (J13). Each stream has one *template* session, and one *leaf* for each egress
//! interface that the policy permits.
//!
//! The template is an ordinary entry in the session table. Its leaves are stored as a set of interfaces,
//! which is recomputed when the policy or the routes change. Leaves have no timeout of their own and end with
//! the template. Every node of a cluster receives the packets, but only the template's owner forwards them
//! (`docs/internals/multicast.md`).

use crate::addr::{Mac, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::book::leaves::{KeptLeaves, Leaves, marks_of};
use crate::engine::packet_context::Work;
use crate::engine::shard_of;
use crate::engine::{Book, Forwarder, Frame, FrameCopy, Verdict};
use crate::names::ClassId;
use crate::packet::{self, L4, ParseOptions};
use crate::route::{Egress, EgressId, MulticastWay, PortId, PortSet};
use crate::session::EndReason;
use crate::table::SlotId;
use crate::time::Now;

/// Time that a node waits for a stream's designated node, which a hash of the source and group selects, to
/// create the template. The waiting node then creates the template itself, because the designated node may
/// have no route for the group, or may not receive the stream.
const BEGIN_WAIT_MS: u64 = 1_000;
/// Number of streams for which this node can wait for another node's template at once. On a hash collision,
/// the later stream takes the entry and the other stream's wait restarts.
const WAITED_MAX: usize = 64;

/// Streams whose template another node is expected to create. Each entry has the flow hash and the time of
/// the first packet.
pub(in crate::engine) struct WaitingStreams([(u64, Now); WAITED_MAX]);

impl Default for WaitingStreams {
    fn default() -> Self {
        WaitingStreams([(0, Now(0)); WAITED_MAX])
    }
}

impl WaitingStreams {
    fn place(&mut self, stream: u64) -> &mut (u64, Now) {
        &mut self.0[(stream % WAITED_MAX as u64) as usize]
    }

    /// Returns true once this node has waited `BEGIN_WAIT_MS` for the designated node to create the stream's
    /// template. The first call for a stream starts the timer.
    fn is_over(&mut self, stream: u64, now: Now) -> bool {
        let place = self.place(stream);
        if place.0 != stream {
            *place = (stream, now);
        }
        now.since(place.1) >= BEGIN_WAIT_MS
    }

    /// Stops waiting for a stream whose template now exists.
    fn forget(&mut self, stream: u64) {
        let place = self.place(stream);
        if place.0 == stream {
            *place = (0, Now(0));
        }
    }
}

impl Forwarder {
    /// Handles a frame that is not addressed to the interface's own MAC address. Forwards routed multicast,
    /// and returns a drop verdict for everything else. The caller may still answer such a frame if it is a
    /// query for a virtual address.
    #[inline(never)]
    pub(in crate::engine) fn take_for_group<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        index: u8,
        now: Now,
    ) -> Verdict {
        let (w, way) = match self.classify_to_group(book, frame, index, now) {
            Ok(found) => found,
            Err(verdict) => return verdict,
        };
        if w.packet.ttl <= 1 {
            // No ICMP errors are sent for multicast packets (RFC 1122 section 3.2.2).
            return Verdict::Drop(DropReason::TtlExpired);
        }
        let leaves = match self.template(book, frame, &w, &way, now) {
            Ok(found) => found,
            Err(reason) => return Verdict::Drop(reason),
        };
        self.send_to_leaves(book, frame, &w, leaves)
    }

    /// Parses and validates a multicast frame and looks up its route. Returns a verdict as `Err` if the frame
    /// must be dropped, queued or handed to another shard.
    fn classify_to_group<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        index: u8,
        now: Now,
    ) -> Result<(Work, MulticastWay), Verdict> {
        let (port, data) = (frame.port(), frame.data());
        let is_group = matches!(data, [0x01, 0x00, 0x5e, ..] | [0x33, 0x33, ..]);
        let info = book.routes.port(port).filter(|_| is_group && !book.routes.multicast().is_empty());
        let Some(info) = info else { return Err(Verdict::Drop(DropReason::NotForUs)) };
        let options = ParseOptions { partial_checksums: info.partial_checksums };
        let mut packet = packet::parse_to_group(data, options).map_err(Verdict::Drop)?;
        let (source, group) = (packet.tuple.src, packet.tuple.dst);
        let way = book.routes.multicast().find(source, group).copied();
        let Some(way) = way.filter(|_| data[..6] == Mac::of_group(group).0) else {
            return Err(Verdict::Drop(DropReason::NotForUs));
        };
        if way.input != port {
            return Err(Verdict::Drop(DropReason::MulticastWrongPort));
        }
        if packet.vlan {
            return Err(Verdict::Drop(DropReason::VlanTransit));
        }
        let Some(zone) = info.zone else { return Err(Verdict::Drop(DropReason::NoZone)) };
        if let Some(piece) = packet.fragment.piece() {
            packet.tuple = self.fragment_tuple(book, frame, &packet, &piece, zone, now)?;
        }
        match packet.l4_info {
            L4::IcmpError(_) | L4::IcmpOther { .. } => {
                return Err(Verdict::Drop(DropReason::IcmpErrorUnmatched));
            }
            // TCP is unicast only (RFC 9293 section 3.9.2.3).
            _ if packet.tuple.protocol == proto::TCP => return Err(Verdict::Drop(DropReason::Martian)),
            _ => {}
        }
        let tuple = packet.tuple;
        let (key, forward) = tuple.canonical();
        let hash = book.sessions.hash(&key);
        let shard = shard_of(hash, book.config.shards);
        if shard != book.config.shard {
            return Err(Verdict::Handover(shard));
        }
        Ok((
            Work {
                packet,
                tuple,
                key,
                forward,
                hash,
                port,
                zone,
                place: None,
                index,
                is_restored: false,
                by_prefix: false,
            },
            way,
        ))
    }

    /// Finds or creates the packet's template session and counts the packet. Returns the leaves, or the
    /// reason why this node drops the packet.
    fn template<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        way: &MulticastWay,
        now: Now,
    ) -> Result<PortSet, DropReason> {
        if let Some(slot) = book.sessions.find(&w.key, w.hash) {
            if book.sessions.is_expired(slot, now) {
                book.expire(slot);
            } else if !self.sends_on(book, slot, &w.tuple) {
                self.waited.forget(w.hash);
                return Err(DropReason::MulticastOtherNode);
            } else if book.sessions.hot(slot).zone[0] != w.zone {
                return Err(DropReason::ZoneMismatch);
            } else if let Some(leaves) = self.leaves_now(book, slot, w, way) {
                book.track(slot, 0, w, now);
                return Ok(leaves);
            }
        }
        self.begin_stream(book, frame, w, way, now)
    }

    /// Returns true if this node forwards the template's packets. Normally the owner does. An unreplicated
    /// template has an owner on every node, so the stream's designated node forwards instead.
    fn sends_on(&self, book: &Book, slot: SlotId, tuple: &Tuple) -> bool {
        if book.sessions.is_unsynced(slot) { self.is_first_for(book, tuple) } else { book.is_mine(slot) }
    }

    fn is_first_for(&self, book: &Book, tuple: &Tuple) -> bool {
        book.view.as_ref().is_none_or(|view| view.first_for(tuple.src, tuple.dst) == view.me)
    }

    /// Returns the template's leaves, recomputing them after a policy or route change. Returns `None` if the
    /// template has ended because it is no longer permitted or has no leaves.
    fn leaves_now(&mut self, book: &mut Book, slot: SlotId, w: &Work, way: &MulticastWay) -> Option<PortSet> {
        let judge = book.needs_judging(slot);
        let known = KeptLeaves::of(&book.sessions.cold(slot).wings[0]);
        if !judge && known.generation == book.routes.generation() {
            return Some(known.ports);
        }
        // Re-evaluate the template like any session, using the zone of its original first leaf.
        if judge && !self.judge_for_packet(book, slot) {
            return None;
        }
        let Leaves { ports, first } = book.leaves(&w.tuple, w.zone, way);
        let Some((_, judgement)) = first else {
            book.end(slot, EndReason::Closed);
            return None;
        };
        self.set_leaves(book, slot, ports, judgement.class);
        Some(ports)
    }

    /// Stores the template's leaves and sets their common timeout class.
    fn set_leaves(&mut self, book: &mut Book, slot: SlotId, ports: PortSet, class: ClassId) {
        let leaves = KeptLeaves { ports, generation: book.routes.generation() };
        leaves.keep(&mut book.sessions.cold_mut(slot).wings[0]);
        book.set_service_class(slot, class);
        book.set_class(slot);
    }

    /// Creates the template for a new stream, if the policy permits at least one leaf and this node is
    /// responsible for the stream. Returns the leaves.
    fn begin_stream<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        way: &MulticastWay,
        now: Now,
    ) -> Result<PortSet, DropReason> {
        if w.packet.l4_info == L4::LaterFragment {
            return Err(DropReason::FragmentUntracked);
        }
        if let Some(refusal) = self.refuse_stray(book, w) {
            return Err(refusal);
        }
        let is_first = self.is_first_for(book, &w.tuple);
        if !is_first && !self.stands_in(book, w.hash, now) {
            return Err(DropReason::MulticastOtherNode);
        }
        let Leaves { ports, first } = book.leaves(&w.tuple, w.zone, way);
        // Other nodes never learn of an unreplicated template, so only the designated node may create one.
        if !is_first && first.is_none_or(|(_, judgement)| !judgement.sync) {
            return Err(DropReason::MulticastOtherNode);
        }
        let refusal = self.judge_leaves(book, frame, w, way, now);
        let Some((to, judgement)) = first else { return Err(refusal) };
        if let Some(reason) = book.sessions.refuse_new(w.tuple.src, judgement.critical) {
            return Err(self.no_room(book, w, reason));
        }
        let Some(slot) = self.create(book, w, to, &judgement, EgressId::NONE, now) else {
            return Err(self.no_room(book, w, DropReason::TableFull));
        };
        book.sessions.cold_mut(slot).marks |= marks_of(&w.tuple);
        self.set_leaves(book, slot, ports, judgement.class);
        book.log_birth(slot, None);
        // Ignore `min_age_s`, because the other nodes are waiting for this template.
        book.send_at_once(slot);
        self.waited.forget(w.hash);
        book.track(slot, 0, w, now);
        book.report_created(slot);
        Ok(ports)
    }

    /// Returns true if this node should create the template because the designated node has not done so in
    /// time. The node must be in sync, or it cannot know that a template is missing. If no node is in sync,
    /// any live node qualifies.
    fn stands_in(&mut self, book: &mut Book, stream: u64, now: Now) -> bool {
        let holds_all = book.view.as_ref().is_none_or(|view| view.owners().contains(&view.me));
        holds_all && self.waited.is_over(stream, now)
    }

    /// Evaluates the policy for each leaf, counting and logging as for any first packet. Returns the drop
    /// reason to use if no leaf is permitted.
    fn judge_leaves<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        way: &MulticastWay,
        now: Now,
    ) -> DropReason {
        let mut refusal = DropReason::PortDown;
        for out in way.outputs.iter() {
            let Some(to) = book.leaf_zone(out) else { continue };
            match self.judge_first(book, frame, w, (to, out), false, now) {
                Ok((judgement, _)) => self.hit(&judgement, now),
                Err(Verdict::Drop(reason)) => refusal = reason,
                Err(_) => {}
            }
        }
        refusal
    }

    /// Sends the packet to every leaf. The original frame goes to the last leaf that needs no fragmentation,
    /// and the worker makes copies for the others.
    fn send_to_leaves<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        leaves: PortSet,
    ) -> Verdict {
        let dst_mac = Mac::of_group(w.packet.tuple.dst);
        packet::rewrite::forward(frame.data_mut(), &w.packet, Mac::default(), dst_mac);
        let mut whole: Option<Egress> = None;
        for port in leaves.iter() {
            let Some(egress) = self.group_egress(book, port, dst_mac) else {
                book.count_drop(DropReason::PortDown);
                continue;
            };
            if self.is_too_big(w, &egress) {
                self.send_in_pieces(book, frame, w, &egress);
            } else if let Some(before) = whole.replace(egress) {
                self.copy_to(book, w, &before);
            }
        }
        let Some(egress) = whole else { return Verdict::Consumed };
        set_source(frame.data_mut(), egress.src_mac);
        self.count_forwarded(book, w);
        Verdict::Transmit(egress.port)
    }

    fn group_egress(&self, book: &Book, port: PortId, dst_mac: Mac) -> Option<Egress> {
        let info = book.routes.port(port).filter(|info| info.up)?;
        Some(Egress { port, dst_mac, src_mac: info.mac, mtu: info.mtu, zone: info.zone })
    }

    fn copy_to(&mut self, book: &mut Book, w: &Work, egress: &Egress) {
        let copy = FrameCopy { frame: w.index, port: egress.port, src_mac: egress.src_mac };
        if self.outbox.copy(copy) {
            self.count_forwarded(book, w);
        } else {
            book.count_drop(DropReason::MulticastCopyLost);
        }
    }

    /// Fragments a packet that exceeds one leaf's MTU, or counts a drop if it must not be fragmented. Other
    /// leaves are not affected.
    fn send_in_pieces<F: Frame>(&mut self, book: &mut Book, frame: &mut F, w: &Work, egress: &Egress) {
        if w.packet.dont_fragment {
            return book.count_drop(DropReason::TooBig);
        }
        set_source(frame.data_mut(), egress.src_mac);
        match self.send_fragments(book, frame.data(), w, egress) {
            Verdict::Drop(reason) => book.count_drop(reason),
            _ => self.count_forwarded(book, w),
        }
    }

    fn count_forwarded(&mut self, book: &mut Book, w: &Work) {
        book.counters.forwarded_packets += 1;
        book.counters.forwarded_bytes += u64::from(w.packet.ip_len());
    }
}

fn set_source(frame: &mut [u8], mac: Mac) {
    if let Some(field) = frame.get_mut(6..12) {
        field.copy_from_slice(&mac.0);
    }
}
