//! Multicast forwarding (J13). Each stream has one *template* session, and one *leaf* for each egress
//! interface that the policy permits.
//!
//! The template is an ordinary entry in the session table. Its leaves are stored as a set of interfaces,
//! which is recomputed when the policy or the routes change. Leaves have no timeout of their own and end with
//! the template. Every node of a cluster receives the packets, but only the template's owner forwards them
//! (`docs/internals/multicast.md`).

use super::Transmitter;
use crate::addr::{Addr, Mac, proto};
use crate::drops::DropReason;
use crate::engine::forwarder::ipsec::requires_ipsec;
use crate::engine::forwarder::new_flow::FirstPacketEgress;
use crate::engine::forwarder::new_flow::first_packet_drop_reason;
use crate::engine::forwarder::setup::create_session;
use crate::engine::limits::NewFlow;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::counters::EngineCounters;
use crate::engine::state::multicast::{CachedLeaves, MulticastLeaves, cold_flags_for_tuple};
use crate::engine::{Forwarder, Frame, FrameCopyRequest, ShardState, Verdict, shard_for_flow_hash};
use crate::names::TimeoutClassId;
use crate::packet;
use crate::packet::{L4, ParseOptions};
use crate::route::{Egress, EgressId, MulticastRoute, PortId, PortSet, RouteSnapshot};
use crate::session::{Direction, EndReason};
use crate::table::SlotId;
use crate::time::Now;

/// Time that a node waits for a stream's designated node, which a hash of the source and group selects, to
/// create the template. The waiting node then creates the template itself, because the designated node may
/// have no route for the group, or may not receive the stream.
const PEER_MULTICAST_TEMPLATE_WAIT_MS: u64 = 1_000;
/// Number of streams for which this node can wait for another node's template at once. On a hash collision,
/// the later stream takes the entry and the other stream's wait restarts.
const MAX_STREAMS_AWAITING_TEMPLATE: usize = 64;

/// Maximum time for which a node that has just started leaves all streams to its peers.
const FIRST_SYNC_WAIT_MS: u64 = 5_000;

/// Keeps a node that has just started from duplicating the streams of a peer that it has not heard from yet.
#[derive(Default)]
pub(in crate::engine) struct FirstSyncWait {
    first_packet_at: Option<Now>,
    is_over: bool,
}

impl FirstSyncWait {
    /// Returns true once the node has been in sync, or has waited long enough.
    fn poll_over(&mut self, state: &ShardState, now: Now) -> bool {
        self.is_over = self.is_over
            || state.ownership().is_in_sync()
            || now.ms_since(*self.first_packet_at.get_or_insert(now)) >= FIRST_SYNC_WAIT_MS;
        self.is_over
    }
}

/// Streams whose template another node is expected to create. Each entry has the flow hash and the time of
/// the first packet.
pub(in crate::engine) struct StreamsAwaitingTemplate([(u64, Now); MAX_STREAMS_AWAITING_TEMPLATE]);

impl Default for StreamsAwaitingTemplate {
    fn default() -> Self {
        StreamsAwaitingTemplate([(0, Now(0)); MAX_STREAMS_AWAITING_TEMPLATE])
    }
}

impl StreamsAwaitingTemplate {
    fn entry_mut(&mut self, stream_hash: u64) -> &mut (u64, Now) {
        &mut self.0[(stream_hash % MAX_STREAMS_AWAITING_TEMPLATE as u64) as usize]
    }

    /// Returns true once this node has waited `PEER_MULTICAST_TEMPLATE_WAIT_MS` for the designated node to create the
    /// stream's template. The first call for a stream starts the timer.
    fn poll_template_wait_expired(&mut self, stream_hash: u64, now: Now) -> bool {
        let entry = self.entry_mut(stream_hash);
        if entry.0 != stream_hash {
            *entry = (stream_hash, now);
        }
        now.ms_since(entry.1) >= PEER_MULTICAST_TEMPLATE_WAIT_MS
    }

    /// Stops waiting for a stream whose template now exists.
    fn stop_waiting_for_stream(&mut self, stream_hash: u64) {
        let entry = self.entry_mut(stream_hash);
        if entry.0 == stream_hash {
            *entry = (0, Now(0));
        }
    }

    /// Returns true if this node should create the template because the designated node has not done so in
    /// time. The node must be in sync, or it cannot know that a template is missing. If no node is in sync,
    /// any live node qualifies.
    fn poll_should_take_over_template(&mut self, state: &ShardState, stream_hash: u64, now: Now) -> bool {
        let is_owner_candidate =
            state.cluster_view.as_ref().is_none_or(|view| view.owner_candidates().contains(&view.local_node));
        is_owner_candidate && self.poll_template_wait_expired(stream_hash, now)
    }
}

impl Forwarder {
    /// Handles a frame that is not addressed to the interface's own MAC address. Forwards routed multicast,
    /// and returns a drop verdict for everything else. The caller may still answer such a frame if it is a
    /// query for a virtual address.
    #[inline(never)]
    pub(in crate::engine) fn forward_multicast<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        batch_index: u8,
        now: Now,
    ) -> Verdict {
        let (ctx, route) = match self.classify_multicast(state, frame, batch_index, now) {
            Ok(found) => found,
            Err(verdict) => return verdict,
        };
        if ctx.packet.ttl <= 1 {
            // No ICMP errors are sent for multicast packets (RFC 1122 section 3.2.2).
            return Verdict::Drop(DropReason::TtlExpired);
        }
        let leaves = match self.find_or_create_multicast_template(state, frame, &ctx, &route, now) {
            Ok(found) => found,
            Err(reason) => return Verdict::Drop(reason),
        };
        self.transmitter(state).send_to_multicast_leaves(frame, &ctx, leaves)
    }

    /// Parses and validates a multicast frame and looks up its route. Returns a verdict as `Err` if the frame
    /// must be dropped, queued or handed to another shard.
    fn classify_multicast<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        batch_index: u8,
        now: Now,
    ) -> Result<(PacketContext, MulticastRoute), Verdict> {
        let (ingress_port, data) = (frame.port(), frame.data());
        let is_multicast_mac = matches!(data, [0x01, 0x00, 0x5e, ..] | [0x33, 0x33, ..]);
        let info = state
            .routes
            .port(ingress_port)
            .filter(|_| is_multicast_mac && !state.routes.multicast_routes().is_empty());
        let Some(info) = info else { return Err(Verdict::Drop(DropReason::NotForUs)) };
        let options = ParseOptions { accepts_partial_checksums: info.accepts_partial_checksums };
        let mut packet = packet::parse_multicast(data, options).map_err(Verdict::Drop)?;
        let (source, group) = (packet.tuple.src, packet.tuple.dst);
        let route = state.routes.multicast_routes().find(source, group).copied();
        let Some(route) = route.filter(|_| data[..6] == Mac::for_multicast_group(group).0) else {
            return Err(Verdict::Drop(DropReason::NotForUs));
        };
        if route.ingress_port != ingress_port {
            return Err(Verdict::Drop(DropReason::MulticastWrongPort));
        }
        if packet.has_vlan {
            return Err(Verdict::Drop(DropReason::VlanTransit));
        }
        let Some(zone) = info.zone else { return Err(Verdict::Drop(DropReason::NoZone)) };
        if let Some(fragment) = packet.fragmentation.info() {
            packet.tuple = self.resolve_fragment_tuple(state, frame, &packet, &fragment, zone, now)?;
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
        let (key, is_low_to_high) = tuple.key_and_forward_flag();
        let session_key_hash = state.sessions.hash(&key);
        let shard = shard_for_flow_hash(session_key_hash, state.config.shard_count);
        if shard != state.config.shard_index {
            return Err(Verdict::Handover(shard));
        }
        Ok((
            PacketContext {
                packet,
                tuple,
                key,
                is_low_to_high,
                session_key_hash,
                ingress_port,
                zone,
                policy_prefix_position: None,
                batch_index,
                is_nat_undone: false,
                is_prefix_translated: false,
            },
            route,
        ))
    }

    /// Finds or creates the packet's template session and counts the packet. Returns the leaves, or the
    /// reason why this node drops the packet.
    fn find_or_create_multicast_template<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        route: &MulticastRoute,
        now: Now,
    ) -> Result<PortSet, DropReason> {
        if !self.multicast_first_sync.poll_over(state, now) {
            return Err(DropReason::MulticastOtherNode);
        }
        if let Some(slot) = state.sessions.find(&ctx.key, ctx.session_key_hash) {
            if state.sessions.is_expired(slot, now) {
                state.ending().expire_session(slot);
            } else if state.sessions.hot(slot).ingress_zones[Direction::Original] != ctx.zone {
                return Err(DropReason::ZoneMismatch);
            } else if !self.peer_ports.should_forward_stream(state, slot, &ctx.tuple, route) {
                self.streams_awaiting_template.stop_waiting_for_stream(ctx.session_key_hash);
                let leaves: PortSet =
                    self.peer_ports.leaves_in_place_of_owner(state, slot, &ctx.tuple, route);
                return match leaves.is_empty() {
                    true => Err(DropReason::MulticastOtherNode),
                    false if state.tracker().police_packet(slot, Direction::Original, ctx) => Ok(leaves),
                    false => Err(DropReason::BandwidthLimit),
                };
            } else if let Some(leaves) = self.refresh_multicast_leaves(state, slot, ctx, route) {
                state.tracker().track_packet(slot, Direction::Original, ctx, now);
                let is_within: bool = state.tracker().police_counted_packet(slot, Direction::Original, ctx);
                return if is_within { Ok(leaves) } else { Err(DropReason::BandwidthLimit) };
            }
        }
        self.create_multicast_template(state, frame, ctx, route, now)
    }

    /// Returns the template's leaves, recomputing them after a policy or route change. Returns `None` if the
    /// template has ended because it is no longer permitted or has no leaves.
    fn refresh_multicast_leaves(
        &mut self,
        state: &mut ShardState,
        slot: SlotId,
        ctx: &PacketContext,
        route: &MulticastRoute,
    ) -> Option<PortSet> {
        let needs_reevaluation = state.evaluator().needs_reevaluation(slot);
        let cached =
            CachedLeaves::load(&state.sessions.cold_lines(slot).tracking_by_direction[Direction::Original]);
        if !needs_reevaluation && cached.route_generation == state.routes.generation() {
            return Some(cached.ports);
        }
        // Re-evaluate the template like any session, using the zone of its original first leaf.
        if needs_reevaluation && !self.reevaluate_on_packet(state, slot) {
            return None;
        }
        let MulticastLeaves { ports, first_permitted } =
            state.evaluator().multicast_leaves(&ctx.tuple, ctx.zone, route);
        let Some((_, decision)) = first_permitted else {
            state.ending().end_session(slot, EndReason::Closed);
            return None;
        };
        cache_multicast_egress_ports(state, slot, ports, decision.timeout_class);
        Some(ports)
    }

    /// Creates the template for a new stream, if the policy permits at least one leaf and this node is
    /// responsible for the stream. Returns the leaves.
    fn create_multicast_template<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        route: &MulticastRoute,
        now: Now,
    ) -> Result<PortSet, DropReason> {
        if ctx.packet.l4_info == L4::LaterFragment {
            return Err(DropReason::FragmentUntracked);
        }
        if let Some(drop_reason) = first_packet_drop_reason(state, ctx) {
            return Err(drop_reason);
        }
        if super::nat64::has_source_in_prefix(state, &ctx.packet) {
            return Err(DropReason::Nat64Refused);
        }
        if state
            .policy()
            .is_some_and(|policy| state.router().paths().fails_reverse_path_check(policy, ctx, ctx.tuple.dst))
        {
            return Err(DropReason::ReversePath);
        }
        let is_designated = self.peer_ports.is_designated_node(state, &ctx.tuple, route);
        if !is_designated
            && !self.streams_awaiting_template.poll_should_take_over_template(
                state,
                ctx.session_key_hash,
                now,
            )
        {
            return Err(DropReason::MulticastOtherNode);
        }
        let MulticastLeaves { ports, first_permitted } =
            state.evaluator().leaves_under_policy(state.policy.as_deref(), &ctx.tuple, ctx.zone, route);
        // Other nodes never learn of an unreplicated template, so only the designated node may create one.
        if !is_designated && first_permitted.is_none_or(|(_, decision)| !decision.is_replicated) {
            return Err(DropReason::MulticastOtherNode);
        }
        let drop_reason = self.evaluate_policy_per_egress(state, frame, ctx, route, now);
        let Some((to_zone, decision)) = first_permitted else { return Err(drop_reason) };
        let flow: NewFlow = NewFlow { from_zone: ctx.zone, tuple: ctx.tuple, decision };
        state.admission().admit_session(&flow, None)?;
        let Some(slot) = create_session(state, ctx, to_zone, &decision, EgressId::UNRESOLVED, now) else {
            let hit = state.limit_check().table_hit(&flow);
            return Err(state.admission().report_limit_hit(hit));
        };
        state.settings().assign_limit(slot, decision.limit);
        state.sessions.cold_mut(slot).flags |= cold_flags_for_tuple(&ctx.tuple);
        cache_multicast_egress_ports(state, slot, ports, decision.timeout_class);
        state.replication.log_new_session(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            None,
            state.clock,
        );
        // Ignore `min_age_s`, because the other nodes are waiting for this template.
        state.replication.log_ignoring_min_age(
            &state.sessions,
            &mut state.counters.replication,
            slot,
            state.clock,
        );
        self.streams_awaiting_template.stop_waiting_for_stream(ctx.session_key_hash);
        state.tracker().track_packet(slot, Direction::Original, ctx, now);
        state.report_session_created(slot, Some((ctx.ingress_port, frame.data())));
        let is_within: bool = state.tracker().police_counted_packet(slot, Direction::Original, ctx);
        if is_within { Ok(ports) } else { Err(DropReason::BandwidthLimit) }
    }

    /// Evaluates the policy for each leaf, counting and logging as for any first packet. Returns the drop
    /// reason to use if no leaf is permitted.
    fn evaluate_policy_per_egress<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        route: &MulticastRoute,
        now: Now,
    ) -> DropReason {
        let mut drop_reason = DropReason::PortDown;
        for out_port in route.egress_ports.iter() {
            let Some(to_zone) = state.evaluator().leaf_zone(out_port) else { continue };
            let Some(policy) = state.policy() else { return DropReason::NoPolicy };
            match self.decider().evaluate_rules(policy, ctx, FirstPacketEgress { to_zone, out_port }) {
                Ok(decision) => self.rule_hits.count_decision(&decision, now),
                Err(refusal) => {
                    self.refuse_first_packet(state, frame, ctx, refusal, false, now);
                    drop_reason = refusal.drop_reason();
                }
            }
        }
        drop_reason
    }
}

impl Transmitter<'_> {
    /// Sends the packet to every leaf. The original frame goes to the last leaf that needs no fragmentation,
    /// and the worker makes copies for the others.
    fn send_to_multicast_leaves<F: Frame>(
        &mut self,
        frame: &mut F,
        ctx: &PacketContext,
        leaves: PortSet,
    ) -> Verdict {
        let dst_mac = Mac::for_multicast_group(ctx.packet.tuple.dst);
        packet::rewrite::prepare_for_next_hop(frame.data_mut(), &ctx.packet, Mac::default(), dst_mac);
        let mut last_unfragmented: Option<Egress> = None;
        for port in leaves.iter() {
            let Some(egress) = multicast_egress(self.shard.routes, port, ctx.packet.tuple.dst, dst_mac)
            else {
                self.shard.counters.drops.increment(DropReason::PortDown);
                continue;
            };
            if requires_ipsec(self.shard.routes, ctx, port) {
                self.shard.counters.drops.increment(DropReason::IpsecRequired);
            } else if ctx.exceeds_mtu(&egress) {
                self.send_multicast_leaf_fragments(frame, ctx, &egress);
            } else if let Some(previous) = last_unfragmented.replace(egress) {
                self.queue_multicast_copy(ctx, &previous);
            }
        }
        let Some(egress) = last_unfragmented else { return Verdict::Consumed };
        set_src_mac(frame.data_mut(), egress.src_mac);
        count_forwarded_packet(self.shard.counters, ctx);
        Verdict::Transmit(egress.port)
    }

    fn queue_multicast_copy(&mut self, ctx: &PacketContext, egress: &Egress) {
        let copy =
            FrameCopyRequest { frame_index: ctx.batch_index, port: egress.port, src_mac: egress.src_mac };
        if self.outbox.request_frame_copy(copy) {
            count_forwarded_packet(self.shard.counters, ctx);
        } else {
            self.shard.counters.drops.increment(DropReason::MulticastCopyLost);
        }
    }

    /// Fragments a packet that exceeds one leaf's MTU, or counts a drop if it must not be fragmented. Other
    /// leaves are not affected.
    fn send_multicast_leaf_fragments<F: Frame>(
        &mut self,
        frame: &mut F,
        ctx: &PacketContext,
        egress: &Egress,
    ) {
        if ctx.packet.dont_fragment {
            return self.shard.counters.drops.increment(DropReason::TooBig);
        }
        set_src_mac(frame.data_mut(), egress.src_mac);
        match self.send_fragments(frame.data(), &ctx.packet, egress) {
            Verdict::Drop(reason) => self.shard.counters.drops.increment(reason),
            _ => count_forwarded_packet(self.shard.counters, ctx),
        }
    }
}

/// Stores the template's leaves and sets their common timeout class.
fn cache_multicast_egress_ports(state: &mut ShardState, slot: SlotId, ports: PortSet, class: TimeoutClassId) {
    let leaves = CachedLeaves { ports, route_generation: state.routes.generation() };
    leaves.store(&mut state.sessions.cold_mut(slot).tracking_by_direction[Direction::Original]);
    state.settings().set_service_timeout_class(slot, class);
    state.settings().update_timeout_class(slot);
}

fn set_src_mac(frame: &mut [u8], mac: Mac) {
    if let Some(field) = frame.get_mut(6..12) {
        field.copy_from_slice(&mac.0);
    }
}

fn count_forwarded_packet(counters: &mut EngineCounters, ctx: &PacketContext) {
    counters.forwarded_packets += 1;
    counters.forwarded_bytes += u64::from(ctx.packet.ip_len());
}

fn multicast_egress(routes: &RouteSnapshot, port: PortId, group: Addr, dst_mac: Mac) -> Option<Egress> {
    let info = routes.port(port).filter(|info| info.up)?;
    let mtu: u32 = routes.ipv6_mtu_towards(port, group).map_or(info.mtu, |mtu| mtu.min(info.mtu));
    Some(Egress { port, dst_mac, src_mac: info.mac, mtu, zone: info.zone, is_relay: false })
}
