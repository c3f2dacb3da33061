//! Per-session NAT state.
//!
//! A session is keyed by its original tuple, so it is looked up like any other session. Its *NAT tuple* is
//! the tuple of the original direction after translation, which is the reply tuple reversed. NAT tuples are
//! stored in the [`ReplyIndex`], which all workers share. They are replicated with the session, so that every
//! node translates it identically. A NAT64 session is an IPv6 session with a NAT tuple, which is always IPv4.
//!
//! Call [`NatState::set_policy`] for each policy and [`NatState::update_nat_for_view`] for each cluster view.
//! For a new flow, call [`NatState::reserve_nat_tuple`] and then either [`NatState::assign_nat_tuple`] or
//! [`NatState::cancel_nat_reservation`]. Translate packets with [`NatState::nat_rewrite`]. Call
//! [`NatState::schedule_nat_release`] after a state change, [`NatState::release_nat_mapping`] before removing
//! a session, and [`NatState::expire_nat_quarantine`] from the sweep.
//!
//! | Module | Responsibility |
//! |---|---|
//! | This module | Reserving, assigning and looking up NAT tuples |
//! | `public_address` | The public address with which a session's packets leave |
//! | `quarantine` | Delaying the reuse of NAT tuples |
//! | `rules` | Checking live sessions against a policy's NAT rules |
//! | `server_flows` | Keeping inbound flows off the tuples of a published server's own flows |
//! | `share` | Each host's fair share of the ports |
//! | `usual_port` | The public port that a host's UDP sessions already use |

mod public_address;
mod quarantine;
mod rules;
mod server_flows;
mod share;
mod usual_port;

pub(in crate::engine) use quarantine::is_closed_or_reset;

use crate::addr::{Addr, SessionKey, Tuple, proto};
use crate::engine::EngineConfig;
use crate::engine::limits::SharedLimitState;
use crate::engine::packet_context::PacketContext;
use crate::engine::sessions::Sessions;
use crate::engine::translation::Translation;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::names::ZoneId;
use crate::nat::full_cone::TransportEndpoint;
use crate::nat::index::{ReplyIndex, ReplyIndexPosition, SessionLocation};
use crate::nat::pings::NatPingTable;
use crate::nat::port_blocks::PortBlocks;
use crate::packet::rewrite::NatRewrite;
use crate::route::{PortId, RouteKey, RouteSnapshot};
use crate::session::Direction;
use crate::session::owner::ClusterLivenessView;
use crate::session::record::{SessionId, cold_flag};
use crate::table::SlotId;
use crate::time::Now;
use quarantine::NatTupleQuarantine;
use siphasher::sip::SipHasher13;
use std::sync::Arc;
use tidegate_rules::{Nat64Prefix, NatRules, Policy, TranslatedDestination};

/// Per-shard NAT state.
pub(in crate::engine) struct NatState {
    /// Index of this shard, under which the reply index stores its sessions.
    shard: u16,
    /// The node's incarnation number, which identifies the sessions that it created.
    incarnation: u32,
    rules: Option<Arc<NatRules>>,
    reply_index: Arc<ReplyIndex>,
    /// Holds the counts of the ports that each host uses.
    limit_state: Arc<SharedLimitState>,
    pub(in crate::engine) ping_table: NatPingTable,
    /// Secret, and the same on all workers.
    usual_port_seed: u64,
    quarantine: NatTupleQuarantine,
    /// Source NAT ports that this node may allocate.
    allocatable_ports: PortBlocks,
    /// True once the node has been in sync since joining the cluster. Until then, peers may have sessions
    /// that use its NAT ports without its knowledge.
    was_in_sync: bool,
    /// Mappings that this node created before this time are invalid, because their ports now belong to other
    /// nodes.
    invalid_before: Option<Now>,
}

/// A NAT tuple reserved for a new flow.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct NatReservation {
    tuple: Tuple,
    hash: u64,
    index_entry: ReplyIndexPosition,
}

impl NatReservation {
    pub(in crate::engine) fn tuple(&self) -> Tuple {
        self.tuple
    }
}

/// Returns the tie-breaker for two sessions with the same NAT tuple. On every node, the session with the
/// greater value keeps the tuple.
fn nat_conflict_tie_breaker(id: SessionId) -> u64 {
    id.created_unix_s() << 32 | u64::from(id.origin_node) << 16 | id.creation_time_and_serial & 0xffff
}

impl NatState {
    pub(in crate::engine) fn new(config: &EngineConfig, limit_state: Arc<SharedLimitState>) -> NatState {
        let reply_index = Arc::new(ReplyIndex::new(config.shard_count, config.slot_count()));
        NatState {
            shard: config.shard_index,
            incarnation: config.incarnation,
            rules: None,
            reply_index,
            limit_state,
            ping_table: NatPingTable(&[]),
            usual_port_seed: SipHasher13::new_with_keys(config.hash_key[0], config.hash_key[1])
                .hash(b"usual port"),
            quarantine: NatTupleQuarantine::default(),
            allocatable_ports: PortBlocks::ALL,
            was_in_sync: false,
            invalid_before: None,
        }
    }

    pub(in crate::engine) fn set_policy(&mut self, policy: &Policy) {
        self.rules = policy.nat_rules().cloned();
        if self.rules.is_some() {
            self.reply_index.allocate_memory();
            self.quarantine.preallocate();
        }
    }
}

impl NatState {
    /// Sets the reply index shared with the node's other workers.
    pub(in crate::engine) fn set_shared_reply_index(&mut self, reply_index: Arc<ReplyIndex>) {
        self.reply_index = reply_index;
    }

    pub(in crate::engine) fn set_shared_limit_state(&mut self, limit_state: Arc<SharedLimitState>) {
        self.limit_state = limit_state;
    }

    pub(in crate::engine) fn set_allocatable_ports(&mut self, ports: PortBlocks, now: Now) {
        if ports.is_empty() {
            self.invalid_before = Some(now);
        }
        self.allocatable_ports = ports;
    }

    /// Returns the ports available to new sessions on a public address, or `None` if the node may not
    /// allocate any yet. `is_exclusive` means that only this node uses the address, so all ports are
    /// available.
    pub(in crate::engine) fn available_nat_ports(
        &self,
        cluster_view: Option<&ClusterLivenessView>,
        is_exclusive: bool,
    ) -> Option<PortBlocks> {
        let NatState { allocatable_ports, was_in_sync, .. } = *self;
        let is_ready =
            cluster_view.is_none() || was_in_sync || is_injected(InjectedBug::PortsAllocatedBeforeSync);
        if is_injected(InjectedBug::ForeignPortsAllocated) {
            return is_ready.then(|| [5, 6, 7, 8].into_iter().collect());
        }
        let ports = if is_exclusive { PortBlocks::ALL } else { allocatable_ports };
        (is_ready && !ports.is_empty()).then_some(ports)
    }

    /// Updates the NAT state for a new cluster view.
    pub(in crate::engine) fn update_nat_for_view(
        &mut self,
        previous_view: Option<&ClusterLivenessView>,
        view: &ClusterLivenessView,
        now: Now,
    ) {
        let has_lost_member = |old: &ClusterLivenessView| {
            old.alive_nodes().iter().any(|incarnation| !view.is_alive(*incarnation))
        };
        let member_lost = previous_view.is_none_or(has_lost_member);
        self.was_in_sync |= view.in_sync_nodes().contains(&view.local_node);
        self.quarantine.handle_view_change(member_lost, view.has_unreachable_members, now);
    }

    /// Returns the NAT rules of the active policy.
    #[inline]
    pub(in crate::engine) fn nat_rules(&self) -> Option<&Arc<NatRules>> {
        self.rules.as_ref()
    }

    /// Returns true if NAT may use `address` as the translated source address of a flow.
    #[inline]
    pub(in crate::engine) fn is_snat_address(&self, routes: &RouteSnapshot, address: Addr) -> bool {
        self.nat_rules().is_some_and(|nat| nat.is_snat_address(address))
            || self.is_local_snat_address(routes, address)
    }

    /// Returns true if `address` is a local address that translated flows share with the node's own sockets.
    #[inline]
    pub(in crate::engine) fn is_local_snat_address(&self, routes: &RouteSnapshot, address: Addr) -> bool {
        self.nat_rules().is_some_and(|nat| nat.uses_interface_addresses()) && routes.is_local_address(address)
    }

    /// Returns true if a reply to `request`, or an ICMP error about it, may belong to a translated session.
    #[inline]
    pub(in crate::engine) fn may_match_nat_session(&self, routes: &RouteSnapshot, request: &Tuple) -> bool {
        self.is_snat_address(routes, request.src)
            || self.nat_rules().is_some_and(|nat| nat.is_real_server_address(request.dst))
    }

    /// Returns true if a packet without a session may be a reply to a flow that another node has translated
    /// but not yet replicated. `real` is the destination NAT that would apply to the packet as a new flow.
    #[inline]
    pub(in crate::engine) fn may_be_unreplicated_nat_reply(
        &self,
        routes: &RouteSnapshot,
        ctx: &PacketContext,
        real: Option<&TranslatedDestination>,
    ) -> bool {
        let Some(nat) = self.nat_rules().filter(|_| !ctx.is_nat_undone) else { return false };
        let Tuple { src, dst, src_port, protocol, .. } = ctx.tuple;
        self.is_snat_address(routes, dst) && real.is_none_or(|real| real.may_be_snat_endpoint)
            || nat.is_dnat_target(src, src_port, protocol)
    }

    /// Returns the shard and slot of the session with the NAT tuple `nat_tuple`.
    pub(in crate::engine) fn find_by_nat_tuple(
        &self,
        sessions: &Sessions,
        nat_tuple: &Tuple,
    ) -> Option<SessionLocation> {
        self.reply_index.find(sessions.hash(&nat_tuple.key_and_forward_flag().0), nat_tuple)
    }

    /// Reserves the NAT tuple `nat_tuple` for the new flow `flow`. Returns `None` if the tuple may be in use,
    /// is quarantined for another host, or does not fit into the reply index.
    pub(in crate::engine) fn reserve_nat_tuple(
        &self,
        sessions: &Sessions,
        flow: &Tuple,
        nat_tuple: Tuple,
    ) -> Option<NatReservation> {
        let hash = sessions.hash(&nat_tuple.key_and_forward_flag().0);
        self.reply_index.prefetch_buckets(hash);
        let index_entry = self.reply_index.reserve_tuple(hash, source_endpoint_hash(sessions, flow))?;
        Some(NatReservation { tuple: nat_tuple, hash, index_entry })
    }

    /// Returns true if a local program is listening on this UDP port.
    pub(in crate::engine) fn has_local_udp_listener(&self, port: u16) -> bool {
        self.reply_index.is_local_udp_port(port)
    }

    /// Returns the existing full-cone mapping (public address and port) of the flow's source.
    pub(in crate::engine) fn full_cone_mapping(&self, flow: &Tuple) -> Option<TransportEndpoint> {
        self.reply_index.full_cone_mappings.public_endpoint(&TransportEndpoint::source(flow)?)
    }

    /// Returns true if the source address and port of `nat_tuple` already have a full-cone mapping.
    pub(in crate::engine) fn has_full_cone_mapping(&self, nat_tuple: &Tuple) -> bool {
        TransportEndpoint::source(nat_tuple)
            .is_some_and(|public| self.reply_index.full_cone_mappings.private_endpoint(&public).is_some())
    }

    /// Transfers the NAT tuple of session `old`, which is about to end, to a reservation for the session that
    /// replaces it.
    pub(in crate::engine) fn inherit_nat_tuple(
        &self,
        sessions: &Sessions,
        old: SlotId,
        nat_tuple: Tuple,
    ) -> Option<NatReservation> {
        let hash = sessions.hash(&nat_tuple.key_and_forward_flag().0);
        let index_entry = self.reply_index.unbind_from_session(hash, self.session_location(old))?;
        Some(NatReservation { tuple: nat_tuple, hash, index_entry })
    }

    /// Cancels the reservation of a flow for which no session was created.
    pub(in crate::engine) fn cancel_nat_reservation(&self, reservation: &NatReservation) {
        self.reply_index.free_entry(reservation.index_entry);
    }

    /// Assigns a reserved NAT tuple to the session.
    pub(in crate::engine) fn assign_nat_tuple(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        reservation: &NatReservation,
    ) {
        let NatReservation { tuple: nat_tuple, hash, index_entry } = reservation;
        let order = nat_conflict_tie_breaker(sessions.cold_lines(slot).id());
        self.reply_index.bind_to_session(*index_entry, *hash, self.session_location(slot), nat_tuple, order);
        sessions.cold_mut(slot).flags |= cold_flag::HAS_NAT;
        self.count_port(sessions, slot, nat_tuple);
        self.register_full_cone(sessions, slot);
    }

    /// Assigns the NAT tuple chosen by another node to a newly inserted replica.
    pub(in crate::engine) fn assign_replica_nat_tuple(
        &mut self,
        sessions: &mut Sessions,
        slot: SlotId,
        nat_tuple: &Tuple,
    ) {
        let (hash, order) = (
            sessions.hash(&nat_tuple.key_and_forward_flag().0),
            nat_conflict_tie_breaker(sessions.cold_lines(slot).id()),
        );
        self.reply_index.insert_replica(hash, self.session_location(slot), nat_tuple, order);
        sessions.cold_mut(slot).flags |= cold_flag::HAS_NAT;
        self.count_port(sessions, slot, nat_tuple);
        self.register_full_cone(sessions, slot);
    }

    /// Registers the session's full-cone mappings, if its public addresses are in a full-cone pool. Any
    /// remote host can then reach the inside host through them.
    pub(in crate::engine) fn register_full_cone(&mut self, sessions: &mut Sessions, slot: SlotId) {
        let Some(nat) = self.nat_rules().filter(|nat| nat.has_full_cone()).cloned() else { return };
        if sessions.cold_lines(slot).flags & (cold_flag::FULL_CONE | cold_flag::HAS_NAT) != cold_flag::HAS_NAT
        {
            return;
        }
        let cones = &self.reply_index.full_cone_mappings;
        let is_in_full_cone_pool =
            |(public, _): &(TransportEndpoint, TransportEndpoint)| nat.is_full_cone(public.address);
        let mappings = self
            .public_and_inside_endpoint_pairs(sessions, slot)
            .into_iter()
            .flatten()
            .filter(is_in_full_cone_pool);
        if mappings.fold(false, |any, (public, host)| cones.add_session(public, host) | any) {
            sessions.cold_mut(slot).flags |= cold_flag::FULL_CONE;
        }
    }

    /// Releases the session's full-cone mappings, if it has any.
    fn release_full_cone(&mut self, sessions: &mut Sessions, slot: SlotId) {
        if sessions.cold_lines(slot).flags & cold_flag::FULL_CONE != 0 {
            let ports = self.public_and_inside_endpoint_pairs(sessions, slot).into_iter().flatten();
            ports.for_each(|(public, host)| self.reply_index.full_cone_mappings.remove_session(public, host));
            sessions.cold_mut(slot).flags &= !cold_flag::FULL_CONE;
        }
    }

    /// Returns the (public, inside) endpoint pairs of the session's initiator and responder. An entry is
    /// `None` if that side's address is not translated.
    fn public_and_inside_endpoint_pairs(
        &self,
        sessions: &Sessions,
        slot: SlotId,
    ) -> [Option<(TransportEndpoint, TransportEndpoint)>; 2] {
        let Some(nat_tuple) = self.nat_tuple(sessions, slot) else { return [None; 2] };
        let original = sessions.original_tuple(slot);
        let initiator = TransportEndpoint::source(&nat_tuple)
            .zip(TransportEndpoint::source(&original))
            .filter(|_| nat_tuple.src != original.src);
        let responder = TransportEndpoint::destination(&original)
            .zip(TransportEndpoint::destination(&nat_tuple))
            .filter(|_| nat_tuple.dst != original.dst);
        [initiator, responder]
    }

    /// Returns true if translated sessions may exist, because the reply index has been allocated.
    pub(in crate::engine) fn may_have_nat_sessions(&self) -> bool {
        self.reply_index.is_memory_allocated()
    }

    /// Allocates the reply index if necessary, and returns false if that fails. Replicas of translated
    /// sessions need the index even if the local policy has no NAT.
    pub(in crate::engine) fn ensure_reply_index(&self) -> bool {
        self.reply_index.allocate_memory()
    }

    fn session_location(&self, slot: SlotId) -> SessionLocation {
        SessionLocation { shard: self.shard, slot }
    }

    /// Returns the session's NAT tuple (the original direction after translation), or `None` if the session
    /// is not translated.
    #[inline]
    pub(in crate::engine) fn nat_tuple(&self, sessions: &Sessions, slot: SlotId) -> Option<Tuple> {
        match sessions.cold_lines(slot).flags & cold_flag::HAS_NAT {
            0 => None,
            _ => self.reply_index.nat_tuple_of(self.session_location(slot)),
        }
    }

    /// Lets the cache misses for a batch's NAT tuples overlap.
    pub(in crate::engine) fn prefetch_nat_tuples(&self, sessions: &Sessions, slots: &[Option<SlotId>]) {
        let is_translated = |slot: &&SlotId| sessions.cold_lines(**slot).flags & cold_flag::HAS_NAT != 0;
        let translated = slots.iter().flatten().filter(is_translated);
        self.reply_index.prefetch_nat_tuples(translated.map(|slot| self.session_location(*slot)));
    }

    /// Applies the active policy's destination NAT to a flow from zone `from`. Returns `None` if the
    /// destination is not translated.
    pub(in crate::engine) fn dnat_destination(
        &self,
        routes: &RouteSnapshot,
        from: ZoneId,
        tuple: &Tuple,
    ) -> Option<TranslatedDestination> {
        self.dnat_destination_with_rules(routes, self.nat_rules()?, from, tuple)
    }

    /// Returns the flow's tuple after destination NAT, that is, with the real addresses of both hosts.
    pub(in crate::engine) fn tuple_after_dnat(
        &self,
        routes: &RouteSnapshot,
        from: ZoneId,
        tuple: Tuple,
    ) -> Tuple {
        self.dnat_destination(routes, from, &tuple).map_or(tuple, |real| real.tuple)
    }

    /// Returns the tuple that rules, lists and limits see: the original direction, with the real addresses of both hosts.
    /// With NAT64, they are of two families.
    #[inline(always)]
    pub(in crate::engine) fn policy_tuple(&self, sessions: &Sessions, slot: SlotId) -> Tuple {
        let original = sessions.original_tuple(slot);
        match self.nat_tuple(sessions, slot) {
            Some(nat_tuple) => Tuple { src: original.src, src_port: original.src_port, ..nat_tuple },
            None => original,
        }
    }

    /// Returns the key by which the packets are routed that the session receives in `direction` on `ingress_port`.
    #[inline]
    pub(in crate::engine) fn route_key(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        ingress_port: Option<PortId>,
    ) -> RouteKey {
        let real: Tuple = self.policy_tuple(sessions, slot);
        match direction {
            Direction::Original => RouteKey::new(&real, ingress_port),
            Direction::Reply => RouteKey::of_reply(&sessions.original_tuple(slot), &real, ingress_port),
        }
    }

    /// Returns the addresses and ports to write into a packet in `direction`, or `None` if the session is not
    /// translated.
    #[inline]
    pub(in crate::engine) fn nat_rewrite(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
    ) -> Option<NatRewrite> {
        let nat_tuple = self.nat_tuple(sessions, slot)?;
        let tuple = if direction == Direction::Original {
            nat_tuple
        } else {
            sessions.original_tuple(slot).reversed()
        };
        Some(NatRewrite { tuple, quoted_packet_tuple: None })
    }

    /// Returns the addresses and ports to write into an ICMP error that travels in `direction` and into the
    /// packet that it quotes, or `None` if the session is not translated. If NAT hides the addresses on the
    /// side that the error comes from, the error's source address is rewritten too, even if it is a router's.
    pub(in crate::engine) fn nat_rewrite_for_icmp_error(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> Option<NatRewrite> {
        let (nat_tuple, original) = (self.nat_tuple(sessions, slot)?, sessions.original_tuple(slot));
        let error_src = ctx.packet.tuple.src;
        let (src, dst, quoted) = match direction {
            Direction::Original => (
                if nat_tuple.src == original.src { error_src } else { nat_tuple.src },
                nat_tuple.dst,
                nat_tuple.reversed(),
            ),
            // An IPv4 router appears in the prefix, so that traceroute shows it.
            Direction::Reply
                if sessions.translation(slot) == Translation::Nat64
                    && nat_tuple.dst == original.dst.embedded_v4() =>
            {
                (Nat64Prefix::of(original.dst).embed(error_src), original.src, original)
            }
            Direction::Reply => {
                (if nat_tuple.dst == original.dst { error_src } else { original.dst }, original.src, original)
            }
        };
        Some(NatRewrite { tuple: Tuple { src, dst, ..ctx.packet.tuple }, quoted_packet_tuple: Some(quoted) })
    }

    /// Returns true if a reply bypassed the session's NAT mapping, or was translated although the session has
    /// no mapping. The caller must drop the packet.
    #[inline]
    pub(in crate::engine) fn is_nat_mismatch(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> bool {
        let is_translated = sessions.cold_lines(slot).flags & cold_flag::HAS_NAT != 0;
        direction == Direction::Reply
            && is_translated != ctx.is_nat_undone
            && self.nat_tuple(sessions, slot) != Some(sessions.original_tuple(slot))
    }
}

/// Hashes a flow's source address, source port and protocol. The hash is keyed, so that a host cannot
/// force a collision with another host.
fn source_endpoint_hash(sessions: &Sessions, flow: &Tuple) -> u64 {
    let (Tuple { src, src_port, .. }, protocol) = (*flow, proto::in_ipv4(flow.protocol));
    sessions.hash(&SessionKey { low_addr: src, high_addr: src, low_port: src_port, high_port: 0, protocol })
}
