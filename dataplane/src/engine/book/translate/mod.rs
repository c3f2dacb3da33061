//! Per-session NAT state.
//!
//! A session is keyed by its original tuple, so it is looked up like any other session. Its *NAT tuple* is
//! the tuple of the original direction after translation, which is the reply tuple reversed. NAT tuples are
//! stored in the [`ReplyIndex`], which all workers share. They are replicated with the session, so that every
//! node translates it identically.
//!
//! | Module | Responsibility |
//! |---|---|
//! | This module | Reserving, assigning and looking up NAT tuples |
//! | `quarantine` | Delaying the reuse of NAT tuples |
//! | `tables` | Checking live sessions against a policy's NAT rules |

mod quarantine;
mod tables;

use crate::addr::{Addr, Key, Tuple};
use crate::engine::packet_context::Work;
use crate::engine::{Book, EngineConfig};
use crate::full_cone::PortAt;
use crate::names::ZoneId;
use crate::nat::{EntryPlace, Home, ReplyIndex};
use crate::packet::rewrite::NewEnds;
use crate::planted::{Fault, is_planted};
use crate::port_blocks::PortBlocks;
use crate::session::owner::ClusterView;
use crate::session::record::{SessionId, mark};
use crate::table::SlotId;
use crate::time::Now;
use quarantine::Quarantine;
use std::sync::Arc;
use tidegate_rules::{Nat, Policy, RealDestination};

/// Per-shard NAT state.
pub(in crate::engine) struct Translation {
    nat: Option<Arc<Nat>>,
    replies: Arc<ReplyIndex>,
    quarantine: Quarantine,
    /// Source NAT ports that this node may allocate.
    allocatable: PortBlocks,
    /// True once the node has been in sync since joining the cluster. Until then, peers may have sessions
    /// that use its NAT ports without its knowledge.
    was_in_sync: bool,
    /// Mappings that this node created before this time are invalid, because their ports now belong to other
    /// nodes.
    void_before: Now,
}

/// A NAT tuple reserved for a new flow.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct OutsideEnds {
    ends: Tuple,
    hash: u64,
    place: EntryPlace,
}

/// Returns the tie-breaker for two sessions with the same NAT tuple. On every node, the session with the
/// greater value keeps the tuple.
fn birth_order(id: SessionId) -> u64 {
    id.made_s() << 32 | u64::from(id.origin) << 16 | id.counter & 0xffff
}

impl Translation {
    pub(in crate::engine) fn new(config: &EngineConfig) -> Translation {
        let replies = Arc::new(ReplyIndex::new(config.shards, config.capacity));
        Translation {
            nat: None,
            replies,
            quarantine: Quarantine::default(),
            allocatable: PortBlocks::ALL,
            was_in_sync: false,
            void_before: Now(0),
        }
    }

    pub(in crate::engine) fn set_policy(&mut self, policy: &Policy) {
        self.nat = policy.nat().cloned();
        if self.nat.is_some() {
            self.replies.open();
            self.quarantine.reserve();
        }
    }
}

impl Book {
    /// Sets the reply index shared with the node's other workers. Call this before installing the first
    /// policy.
    pub fn share_reply_index(&mut self, replies: Arc<ReplyIndex>) {
        self.translation.replies = replies;
    }

    /// Sets the source NAT ports that this node may allocate. An empty set also invalidates the node's
    /// existing mappings: it has joined a cluster in which those ports belong to other nodes.
    pub fn set_allocatable_ports(&mut self, ports: PortBlocks) {
        if ports.is_empty() {
            self.translation.void_before = self.clock;
        }
        self.translation.allocatable = ports;
    }

    /// Returns the ports available to new sessions on a public address, or `None` if the node may not
    /// allocate any yet. `is_held` means that only this node uses the address, so all ports are available.
    pub(in crate::engine) fn ports_to_allocate(&self, is_held: bool) -> Option<PortBlocks> {
        let Translation { allocatable, was_in_sync, .. } = self.translation;
        if is_planted(Fault::ForeignPortsDrawn) {
            return Some([5, 6, 7, 8].into_iter().collect());
        }
        let is_ready = self.view.is_none() || was_in_sync || is_planted(Fault::PortsDrawnUnsynced);
        let ports = if is_held { PortBlocks::ALL } else { allocatable };
        (is_ready && !ports.is_empty()).then_some(ports)
    }

    /// Updates the NAT state for a new cluster view. Call this before replacing `self.view`.
    pub(in crate::engine) fn translate_by(&mut self, view: &ClusterView) {
        let has_lost = |old: &ClusterView| old.alive().iter().any(|boot| !view.is_alive(*boot));
        let is_quieter = self.view.as_deref().is_none_or(has_lost);
        self.translation.was_in_sync |= view.in_sync().contains(&view.me);
        self.translation.quarantine.heed(is_quieter, view.lacks_members, self.clock);
    }

    /// Returns the NAT rules of the active policy.
    #[inline]
    pub(in crate::engine) fn nat(&self) -> Option<&Arc<Nat>> {
        self.translation.nat.as_ref()
    }

    /// Returns true if NAT may use `address` as the translated source address of a flow.
    #[inline]
    pub(in crate::engine) fn gives_out(&self, address: Addr) -> bool {
        self.nat().is_some_and(|nat| nat.gives_out(address)) || self.shares(address)
    }

    /// Returns true if `address` is a local address that translated flows share with the node's own sockets.
    #[inline]
    pub(in crate::engine) fn shares(&self, address: Addr) -> bool {
        self.nat().is_some_and(|nat| nat.shares_interfaces()) && self.routes.is_local(address)
    }

    /// Returns true if a reply to `answered`, or an ICMP error about it, may belong to a translated session.
    #[inline]
    pub(in crate::engine) fn may_be_translated(&self, answered: &Tuple) -> bool {
        self.gives_out(answered.src) || self.nat().is_some_and(|nat| nat.leads_to(answered.dst))
    }

    /// Returns true if a packet without a session may be a reply to a flow that another node has translated
    /// but not yet replicated. `real` is the destination NAT that would apply to the packet as a new flow.
    pub(in crate::engine) fn may_answer_unknown(&self, w: &Work, real: Option<&RealDestination>) -> bool {
        let Some(nat) = self.nat().filter(|_| !w.is_restored) else { return false };
        let Tuple { src, dst, src_port, protocol, .. } = w.tuple;
        self.gives_out(dst) && real.is_none_or(|real| real.is_shared)
            || nat.is_forwarded_to(src, src_port, protocol)
    }

    /// Returns the destination of a new flow after destination NAT, or `None` if it is not translated.
    pub(in crate::engine) fn real_destination(&self, w: &Work, now: Now) -> Option<RealDestination> {
        self.nat().filter(|_| w.packet.v4 && !w.is_restored)?;
        self.announced_destination(w, now).or_else(|| self.destination(w.zone, &w.tuple))
    }

    /// Returns the shard and slot of the session with the NAT tuple `ends`.
    pub(in crate::engine) fn find_outside(&self, ends: &Tuple) -> Option<(u16, SlotId)> {
        self.translation.replies.find(self.sessions.hash(&ends.canonical().0), ends)
    }

    /// Reserves the NAT tuple `ends` for the new flow `of`. Returns `None` if the tuple may be in use, is
    /// quarantined for another host, or does not fit into the reply index.
    pub(in crate::engine) fn take_ends(&self, of: &Tuple, ends: Tuple) -> Option<OutsideEnds> {
        let hash = self.sessions.hash(&ends.canonical().0);
        let place = self.translation.replies.take(hash, self.host_hash(of))?;
        Some(OutsideEnds { ends, hash, place })
    }

    /// Hashes a flow's source address, source port and protocol. The hash is keyed, so that a host cannot
    /// force a collision with another host.
    fn host_hash(&self, of: &Tuple) -> u64 {
        let Tuple { src, src_port, protocol, .. } = *of;
        self.sessions.hash(&Key { low: src, high: src, low_port: src_port, high_port: 0, protocol })
    }

    /// Returns true if a local program is listening on this UDP port.
    pub(in crate::engine) fn is_of_program(&self, port: u16) -> bool {
        self.translation.replies.is_of_program(port)
    }

    /// Returns the existing full-cone mapping (public address and port) of the flow's source.
    pub(in crate::engine) fn cone_mapping(&self, of: &Tuple) -> Option<PortAt> {
        self.translation.replies.cones.outside(&PortAt::source(of)?)
    }

    /// Returns true if the source address and port of `ends` already have a full-cone mapping.
    pub(in crate::engine) fn is_mapped(&self, ends: &Tuple) -> bool {
        PortAt::source(ends).is_some_and(|outside| self.translation.replies.cones.host(&outside).is_some())
    }

    /// Transfers the NAT tuple of session `old`, which is about to end, to a reservation for the session that
    /// replaces it.
    pub(in crate::engine) fn inherit_ends(&self, old: SlotId, ends: Tuple) -> Option<OutsideEnds> {
        let hash = self.sessions.hash(&ends.canonical().0);
        let place = self.translation.replies.take_from(hash, self.home(old))?;
        Some(OutsideEnds { ends, hash, place })
    }

    /// Cancels the reservation of a flow for which no session was created.
    pub(in crate::engine) fn give_back(&self, outside: &OutsideEnds) {
        self.translation.replies.give_back(outside.place);
    }

    /// Assigns a reserved NAT tuple to the session.
    pub(in crate::engine) fn set_outside_ends(&mut self, slot: SlotId, outside: &OutsideEnds) {
        let OutsideEnds { ends, hash, place } = outside;
        let born = birth_order(self.sessions.cold(slot).id());
        self.translation.replies.lead(*place, *hash, self.home(slot), ends, born);
        self.sessions.cold_mut(slot).marks |= mark::TRANSLATED;
        self.join_cone(slot);
    }

    /// Assigns the NAT tuple chosen by another node to a newly inserted replica.
    pub(in crate::engine) fn take_outside_ends(&mut self, slot: SlotId, ends: &Tuple) {
        let (hash, born) =
            (self.sessions.hash(&ends.canonical().0), birth_order(self.sessions.cold(slot).id()));
        self.translation.replies.enter(hash, self.home(slot), ends, born);
        self.sessions.cold_mut(slot).marks |= mark::TRANSLATED;
        self.join_cone(slot);
    }

    /// Registers the session's full-cone mappings, if its public addresses are in a full-cone pool. Any
    /// remote host can then reach the inside host through them.
    pub(in crate::engine) fn join_cone(&mut self, slot: SlotId) {
        let Some(nat) = self.nat().filter(|nat| nat.has_full_cone()).cloned() else { return };
        if self.sessions.cold(slot).marks & (mark::FULL_CONE | mark::TRANSLATED) != mark::TRANSLATED {
            return;
        }
        let cones = &self.translation.replies.cones;
        let of_pool = |(outside, _): &(PortAt, PortAt)| nat.is_full_cone(outside.address);
        let joined = self.cone_ports(slot).into_iter().flatten().filter(of_pool);
        if joined.fold(false, |any, (outside, host)| cones.join(outside, host) | any) {
            self.sessions.cold_mut(slot).marks |= mark::FULL_CONE;
        }
    }

    /// Releases the session's full-cone mappings, if it has any.
    fn leave_cone(&mut self, slot: SlotId) {
        if self.sessions.cold(slot).marks & mark::FULL_CONE != 0 {
            let ports = self.cone_ports(slot).into_iter().flatten();
            ports.for_each(|(outside, host)| self.translation.replies.cones.leave(outside, host));
            self.sessions.cold_mut(slot).marks &= !mark::FULL_CONE;
        }
    }

    /// Returns the (public, inside) endpoint pairs of the session's initiator and responder. An entry is
    /// `None` if that side's address is not translated.
    fn cone_ports(&self, slot: SlotId) -> [Option<(PortAt, PortAt)>; 2] {
        let Some(outside) = self.outside_ends(slot) else { return [None; 2] };
        let first = self.sessions.first_tuple(slot);
        let caller =
            PortAt::source(&outside).zip(PortAt::source(&first)).filter(|_| outside.src != first.src);
        let called = PortAt::destination(&first)
            .zip(PortAt::destination(&outside))
            .filter(|_| outside.dst != first.dst);
        [caller, called]
    }

    /// Returns true if translated sessions may exist, because the reply index has been allocated.
    pub(in crate::engine) fn has_translated(&self) -> bool {
        self.translation.replies.is_open()
    }

    /// Allocates the reply index if necessary, and returns false if that fails. Replicas of translated
    /// sessions need the index even if the local policy has no NAT.
    pub(in crate::engine) fn has_room_for_ends(&self) -> bool {
        self.translation.replies.open()
    }

    fn home(&self, slot: SlotId) -> Home {
        (self.config.shard, slot)
    }

    /// Returns the session's NAT tuple (the original direction after translation), or `None` if the session
    /// is not translated.
    #[inline]
    pub(in crate::engine) fn outside_ends(&self, slot: SlotId) -> Option<Tuple> {
        match self.sessions.cold(slot).marks & mark::TRANSLATED {
            0 => None,
            _ => self.translation.replies.ends_of(self.home(slot)),
        }
    }

    /// Applies the active policy's destination NAT to a flow from zone `from`. Returns `None` if the
    /// destination is not translated.
    pub(in crate::engine) fn destination(&self, from: ZoneId, tuple: &Tuple) -> Option<RealDestination> {
        self.destination_by(self.nat()?, from, tuple)
    }

    /// Returns the flow's tuple after destination NAT, that is, with the real addresses of both hosts.
    pub(in crate::engine) fn real_flow(&self, from: ZoneId, tuple: Tuple) -> Tuple {
        self.destination(from, &tuple).map_or(tuple, |real| real.tuple)
    }

    /// Returns the tuple of the original direction with the real addresses of both hosts. Rules and route
    /// lookups use this tuple.
    #[inline]
    pub(in crate::engine) fn real_tuple(&self, slot: SlotId) -> Tuple {
        let first = self.sessions.first_tuple(slot);
        match self.outside_ends(slot) {
            Some(Tuple { dst, dst_port, .. }) => Tuple { dst, dst_port, ..first },
            None => first,
        }
    }

    /// Returns the addresses and ports to write into a packet in direction `wing`, or `None` if the session
    /// is not translated.
    #[inline]
    pub(in crate::engine) fn new_ends(&self, slot: SlotId, wing: usize) -> Option<NewEnds> {
        let outside = self.outside_ends(slot)?;
        let ends = if wing == 0 { outside } else { self.sessions.first_tuple(slot).reversed() };
        Some(NewEnds { ends, quoted: None })
    }

    /// Returns the addresses and ports to write into an ICMP error that travels in direction `back` and into
    /// the packet that it quotes, or `None` if the session is not translated. If NAT hides the addresses on
    /// the side that the error comes from, the error's source address is rewritten too, even if it is a
    /// router's.
    pub(in crate::engine) fn new_ends_of_error(
        &self,
        slot: SlotId,
        back: usize,
        w: &Work,
    ) -> Option<NewEnds> {
        let (outside, first) = (self.outside_ends(slot)?, self.sessions.first_tuple(slot));
        let own = w.packet.tuple.src;
        let (src, dst, quoted) = match back {
            0 => (if outside.src == first.src { own } else { outside.src }, outside.dst, outside.reversed()),
            _ => (if outside.dst == first.dst { own } else { first.dst }, first.src, first),
        };
        Some(NewEnds { ends: Tuple { src, dst, ..w.packet.tuple }, quoted: Some(quoted) })
    }

    /// Returns true if a reply bypassed the session's NAT mapping, or was translated although the session has
    /// no mapping. The caller must drop the packet.
    #[inline]
    pub(in crate::engine) fn passes_translation_by(&self, slot: SlotId, wing: usize, w: &Work) -> bool {
        let is_translated = self.sessions.cold(slot).marks & mark::TRANSLATED != 0;
        wing == 1
            && is_translated != w.is_restored
            && self.outside_ends(slot) != Some(self.sessions.first_tuple(slot))
    }
}
