//! NAT in the forwarder: chooses the translated tuple for a new flow, and reverses the translation on
//! replies.

use super::NatSelector;
use super::new_flow::PermittedFlow;
use super::port_order;
use super::prefix_nat::first_packet_tuple;
use crate::addr::{Addr, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::limits::{LimitHit, NewFlow};
use crate::engine::nat::NatReservation;
use crate::engine::packet_context::PacketContext;
use crate::engine::path::FirstHop;
use crate::engine::state::borrowers::{Admission, LimitCheck, NatView};
use crate::engine::{ShardState, Verdict};
use crate::names::ZoneId;
use crate::nat::index::SessionLocation;
use crate::packet::{L4, Packet};
use crate::route::{Egress, PortId, RouteKey, RouteResolution, TUNNEL_PORT};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{NatRules, SourceNatAddress};

const MAX_POOL_ADDRESSES_TRIED: usize = 4;

/// Protocols whose ports the engine does not parse but whose checksum covers the IP addresses: DCCP (RFC
/// 4340) and UDP-Lite (RFC 3828).
const UNTRANSLATABLE_PROTOCOLS: [u8; 2] = [33, 136];
const PORT_TRANSLATED_PROTOCOLS: [u8; 3] = [proto::TCP, proto::UDP, proto::ICMP];

/// The source address of a new flow after NAT.
enum PostNatSourceAddress {
    Unchanged,
    /// A one-to-one mapping that preserves the ports.
    OneToOne(Addr),
    /// One of these shared addresses, with an allocated port.
    Shared(ArrayVec<Addr, MAX_POOL_ADDRESSES_TRIED>),
}

/// The properties of a new flow that affect its NAT mapping: egress zone, interface and next hop, ALG
/// address and replaced session.
pub(in crate::engine) struct NatFlowParams {
    pub(in crate::engine) to_zone: ZoneId,
    pub(in crate::engine) out_port: PortId,
    /// The gateway, or the destination if it is directly connected.
    pub(in crate::engine) next_hop: Addr,
    /// The source address that an ALG pinhole assigns to the flow.
    pub(in crate::engine) alg_source: Option<Addr>,
    /// The session that the new flow replaces.
    pub(in crate::engine) replaced_slot: Option<SlotId>,
}

impl NatFlowParams {
    pub(super) fn new(flow: &PermittedFlow, replaced_slot: Option<SlotId>) -> NatFlowParams {
        let FirstHop { port: out_port, next_hop, zone: to_zone, .. } = flow.hop;
        let alg_source = flow.pinhole_match.as_ref().and_then(|pinhole| pinhole.active_ftp_source());
        NatFlowParams { to_zone, out_port, next_hop, alg_source, replaced_slot }
    }

    /// Returns the parameters that a flow with `tuple` would have if it started now.
    fn predicted(
        state: NatView<'_>,
        key: &RouteKey,
        tuple: &Tuple,
        to_zone: ZoneId,
        out_port: PortId,
    ) -> NatFlowParams {
        let next_hop: Addr = match state.routes.resolve_route(key, state.routes.flow_hash(tuple)) {
            RouteResolution::Routed { next_hop, .. } => next_hop,
            RouteResolution::Drop(_) => key.dst,
        };
        NatFlowParams { to_zone, out_port, next_hop, alg_source: None, replaced_slot: None }
    }
}

impl NatSelector<'_> {
    /// Chooses the source addresses that a new flow may get. A flow that keeps its address but needs a NAT tuple
    /// is mapped to itself.
    #[inline]
    fn plan_nat(
        &self,
        state: NatView<'_>,
        ctx: &PacketContext,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<PostNatSourceAddress, DropReason> {
        use PostNatSourceAddress::{OneToOne, Shared, Unchanged};
        let Some(nat) = state.nat.nat_rules().filter(|_| ctx.tuple.dst.is_v4()) else { return Ok(Unchanged) };
        // Hairpin NAT also needs source NAT, or the server would reply directly to the client on the same
        // link. Tunnels share an interface, but no link.
        let is_hairpin =
            ctx.has_dnat_tuple() && params.out_port == ctx.ingress_port && params.out_port != TUNNEL_PORT;
        let mut source = match self.select_nat_source(state, nat, ctx, params, now)? {
            Unchanged if is_hairpin => Shared(
                [self.snat_address_on_interface(state, &ctx.route_key(), params, now)?].into_iter().collect(),
            ),
            Unchanged if ctx.has_dnat_tuple() || nat.targets_published_server(&ctx.tuple) => {
                OneToOne(ctx.tuple.src)
            }
            source => source,
        };
        let is_translatable: bool = !UNTRANSLATABLE_PROTOCOLS.contains(&ctx.tuple.protocol);
        let is_possible: bool = match &mut source {
            OneToOne(src) => is_translatable || Tuple { src: *src, ..ctx.tuple } == ctx.packet.tuple,
            Shared(addresses) if !PORT_TRANSLATED_PROTOCOLS.contains(&ctx.tuple.protocol) => {
                // Traffic without ports to an interface address belongs to the kernel.
                addresses.retain(|address| !state.nat.is_local_snat_address(state.routes, *address));
                is_translatable && !addresses.is_empty()
            }
            Shared(_) | Unchanged => true,
        };
        if is_possible { Ok(source) } else { Err(DropReason::NatNoPorts) }
    }

    /// Returns true if neither source NAT nor prefix translation applies to a new flow.
    pub(super) fn keeps_source_address(
        &self,
        state: NatView<'_>,
        ctx: &PacketContext,
        flow: &PermittedFlow,
        now: Now,
    ) -> bool {
        let params = NatFlowParams::new(flow, None);
        match self.plan_nat(state, ctx, &params, now) {
            Ok(PostNatSourceAddress::Unchanged) => {
                first_packet_tuple(state.nat, ctx, params.to_zone) == ctx.tuple
            }
            Ok(PostNatSourceAddress::OneToOne(address)) => address == ctx.tuple.src,
            Ok(PostNatSourceAddress::Shared(_)) | Err(_) => false,
        }
    }

    /// Chooses and reserves the translated tuple for a new flow. Returns `None` if the flow is not translated
    /// and no translated flow can collide with it.
    #[inline]
    pub(super) fn allocate_nat_tuple(
        &self,
        state: &mut Admission<'_>,
        ctx: &PacketContext,
        flow: &NewFlow,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<Option<NatReservation>, DropReason> {
        if state.nat.nat_rules().is_none() {
            return Ok(None);
        }
        self.allocate_by_nat_rules(state, ctx, flow, params, now)
    }

    fn allocate_by_nat_rules(
        &self,
        state: &mut Admission<'_>,
        ctx: &PacketContext,
        flow: &NewFlow,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<Option<NatReservation>, DropReason> {
        let replaced = params
            .replaced_slot
            .and_then(|replaced| Some((replaced, state.nat.nat_tuple(state.sessions, replaced)?)));
        let addresses = match self.plan_nat(state.nat_view(), ctx, params, now)? {
            PostNatSourceAddress::Unchanged => return Ok(None),
            PostNatSourceAddress::Shared(addresses) => addresses,
            PostNatSourceAddress::OneToOne(src) => {
                let nat_tuple = Tuple { src, ..ctx.tuple };
                let inherited = replaced
                    .filter(|(_, old_tuple)| *old_tuple == nat_tuple)
                    .and_then(|(old, _)| state.nat.inherit_nat_tuple(state.sessions, old, nat_tuple));
                return inherited
                    .or_else(|| state.nat.reserve_nat_tuple(state.sessions, &ctx.tuple, nat_tuple))
                    .map_or_else(|| reserve_other_source_port(state.nat_view(), &ctx.tuple, nat_tuple), Ok)
                    .map(Some);
            }
        };
        if !PORT_TRANSLATED_PROTOCOLS.contains(&ctx.tuple.protocol) {
            // Without ports, only one host at a time can use a public address for a given protocol and
            // server.
            let reserved = addresses.into_iter().find_map(|src| {
                state.nat.reserve_nat_tuple(state.sessions, &ctx.tuple, Tuple { src, ..ctx.tuple })
            });
            return reserved.map(Some).ok_or(DropReason::NatNoPorts);
        }
        let is_reusable = |old_tuple: &Tuple| {
            addresses.contains(&old_tuple.src)
                && (old_tuple.dst, old_tuple.dst_port) == (ctx.tuple.dst, ctx.tuple.dst_port)
        };
        if let Some((old, old_tuple)) = replaced.filter(|(_, old_tuple)| is_reusable(old_tuple))
            && let Some(reservation) = state.nat.inherit_nat_tuple(state.sessions, old, old_tuple)
        {
            return Ok(Some(reservation));
        }
        if let Some(mapping) =
            state.nat.full_cone_mapping(&ctx.tuple).filter(|it| addresses.contains(&it.address))
            && let Some(reservation) = state.nat.reserve_nat_tuple(
                state.sessions,
                &ctx.tuple,
                Tuple { src: mapping.address, src_port: mapping.port, ..ctx.tuple },
            )
        {
            return Ok(Some(reservation));
        }
        self.allocate_nat_port(state, ctx, flow, &addresses, now).map(Some)
    }

    /// Returns the source address that `allocate_nat_tuple` would give the flow, and a hit if none of its public
    /// addresses has a port for it. Reserves nothing.
    pub(super) fn predict_nat_source(
        &self,
        state: &LimitCheck<'_>,
        ctx: &PacketContext,
        flow: &NewFlow,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<(Option<Addr>, Option<LimitHit>), DropReason> {
        let addresses = match self.plan_nat(state.nat_view(), ctx, params, now)? {
            PostNatSourceAddress::Unchanged => return Ok((None, None)),
            PostNatSourceAddress::OneToOne(address) => return Ok((Some(address), None)),
            PostNatSourceAddress::Shared(addresses) => addresses,
        };
        let mut hit: Option<LimitHit> = None;
        for address in addresses {
            hit = self.predict_port_hit(state, ctx, flow, address, now);
            if hit.is_none() {
                return Ok((Some(address), None));
            }
        }
        Ok((None, hit))
    }

    /// Returns the tuple that NAT would give a packet without a session, which is how the receiver knows the
    /// sender. Reserves nothing. Returns `None` if there is no such tuple or another session uses it.
    pub(super) fn predict_nat_tuple(
        &self,
        state: NatView<'_>,
        ctx: &PacketContext,
        egress: &Egress,
        now: Now,
    ) -> Option<Tuple> {
        let Some(nat) = state.nat.nat_rules().filter(|_| ctx.tuple.dst.is_v4()) else {
            return Some(ctx.tuple);
        };
        let params: NatFlowParams =
            NatFlowParams::predicted(state, &ctx.route_key(), &ctx.tuple, egress.zone?, egress.port);
        let nat_tuple = match self.select_nat_source(state, nat, ctx, &params, now).ok()? {
            PostNatSourceAddress::Unchanged => return Some(ctx.tuple),
            PostNatSourceAddress::OneToOne(src) => Tuple { src, ..ctx.tuple },
            PostNatSourceAddress::Shared(addresses) => {
                let src = *addresses.first()?;
                let range = self.port_range(state, ctx, src, now)?;
                let src_port = self.candidate_nat_ports(state, ctx, &range).next()?;
                Tuple { src, src_port, ..ctx.tuple }
            }
        };
        state.nat.find_by_nat_tuple(state.sessions, &nat_tuple).is_none().then_some(nat_tuple)
    }

    fn select_nat_source(
        &self,
        state: NatView<'_>,
        nat: &NatRules,
        ctx: &PacketContext,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<PostNatSourceAddress, DropReason> {
        if ctx.tuple.is_nat64() {
            let entry = nat.nat64().first_match([ctx.zone, params.to_zone], ctx.packet.tuple.dst, &ctx.tuple);
            let (_, address) = entry.ok_or(DropReason::Nat64Refused)?;
            return self.resolve_nat_source(state, nat, address, &ctx.route_key(), params, now);
        }
        if let Some(address) = params.alg_source {
            return Ok(if address == ctx.tuple.src {
                PostNatSourceAddress::Unchanged
            } else {
                PostNatSourceAddress::OneToOne(address)
            });
        }
        if let Some(address) = nat.static_public_address(params.to_zone, ctx.tuple.src) {
            return Ok(PostNatSourceAddress::OneToOne(address));
        }
        let is_hairpin = ctx.has_dnat_tuple() && params.out_port == ctx.ingress_port;
        match nat.source_nat_address(ctx.zone, params.to_zone, &ctx.tuple) {
            // A hairpin flow to a full-cone mapping must come from the client's public address, because both
            // hosts know each other by the public addresses that they learned from a third party.
            SourceNatAddress::Keep if is_hairpin && nat.is_full_cone(ctx.packet.tuple.dst) => {
                let public_address = state
                    .nat
                    .full_cone_mapping(&ctx.tuple)
                    .map_or(ctx.packet.tuple.dst, |mapping| mapping.address);
                Ok(PostNatSourceAddress::Shared([public_address].into_iter().collect()))
            }
            rule_address => self.resolve_nat_source(state, nat, rule_address, &ctx.route_key(), params, now),
        }
    }

    /// Returns the public addresses that `rule_address`, from a source NAT rule, gives to the host `key.src`.
    fn resolve_nat_source(
        &self,
        state: NatView<'_>,
        nat: &NatRules,
        rule_address: SourceNatAddress,
        key: &RouteKey,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<PostNatSourceAddress, DropReason> {
        Ok(match rule_address {
            SourceNatAddress::Keep => PostNatSourceAddress::Unchanged,
            SourceNatAddress::Group => PostNatSourceAddress::Shared(
                [self.snat_address_on_interface(state, key, params, now)?].into_iter().collect(),
            ),
            SourceNatAddress::Interface => {
                let address: Addr = state
                    .routes
                    .interface_address_towards(key, params.out_port, params.next_hop)
                    .ok_or(DropReason::NatNoAddress)?;
                PostNatSourceAddress::Shared([address].into_iter().collect())
            }
            SourceNatAddress::Pool(pool) => {
                let pool = nat.pool(pool).ok_or(DropReason::NatNoAddress)?;
                // Start from a hash of the client, so that a client keeps the same pool address.
                let first_index = port_order::host_hash(key.src) % u64::from(pool.address_count().max(1));
                let indices =
                    (first_index as u32..).take(MAX_POOL_ADDRESSES_TRIED.min(pool.address_count() as usize));
                PostNatSourceAddress::Shared(indices.map(|index| pool.address(index)).collect())
            }
        })
    }

    /// Returns a shared NAT address on the egress interface: a virtual address, or otherwise the interface's
    /// own address if NAT may use that. Prefers an address in the next hop's subnet.
    fn snat_address_on_interface(
        &self,
        state: NatView<'_>,
        key: &RouteKey,
        params: &NatFlowParams,
        now: Now,
    ) -> Result<Addr, DropReason> {
        let NatFlowParams { out_port, next_hop, .. }: NatFlowParams = *params;
        let may_share = |address: Addr| state.nat.is_tied_to_interface(address);
        let is_in_next_hop_subnet = |address: Addr| state.routes.shares_subnet(out_port, address, next_hop);
        let local_address = || {
            state
                .routes
                .interface_address_towards(key, out_port, next_hop)
                .filter(|address| state.nat.is_local_snat_address(state.routes, *address))
        };
        self.virtual_addresses
            .virtual_snat_address(
                out_port,
                |address| may_share(address) && is_in_next_hop_subnet(address),
                now,
            )
            .or_else(|| self.virtual_addresses.virtual_snat_address(out_port, may_share, now))
            .map(|first| {
                // After a failover, this node has the addresses of several groups, and peers know the host by one of them.
                let flow = Tuple {
                    src: key.src,
                    src_port: key.ports[0],
                    protocol: key.protocol,
                    ..Tuple::default()
                };
                let is_known = |address: Addr| state.nat.usual_port(&flow, address).is_some();
                let is_better = |other: Addr| {
                    other != first
                        && is_known(other)
                        && !is_known(first)
                        && may_share(other)
                        && self.virtual_addresses.is_active_for_address(other, now)
                        && is_in_next_hop_subnet(other) == is_in_next_hop_subnet(first)
                };
                self.virtual_addresses.virtual_snat_address(out_port, is_better, now).unwrap_or(first)
            })
            .or_else(local_address)
            .ok_or(DropReason::NatNoAddress)
    }

    /// Returns true if the session's public source address is still valid on `port`, the egress interface: it
    /// is a virtual or interface address there. Always true without source NAT, and for pool and static NAT
    /// addresses, which are not tied to an interface.
    #[inline]
    pub(super) fn is_nat_valid_on_egress(&self, state: NatView<'_>, slot: SlotId, port: PortId) -> bool {
        let (Some(nat_tuple), Some(nat)) = (state.nat.nat_tuple(state.sessions, slot), state.nat.nat_rules())
        else {
            return true;
        };
        nat_tuple.src == state.sessions.original_tuple(slot).src
            || nat.is_pool_address(nat_tuple.src)
            || nat.is_static_public_address(nat_tuple.src)
            || self.virtual_addresses.is_virtual_address_on(port, nat_tuple.src)
            || nat.uses_interface_addresses() && state.routes.has_interface_address(port, nat_tuple.src)
    }
}

/// Reverses NAT in the parsed headers of a reply or ICMP error, so that the packet matches its session.
/// Returns true if the packet belongs to a translated session, and `Err` with a handover if another
/// worker has that session.
#[inline]
pub(super) fn undo_nat_for_lookup(state: &ShardState, packet: &mut Packet) -> Result<bool, Verdict> {
    if state.nat.nat_rules().is_none() || matches!(packet.l4_info, L4::IcmpOther { .. }) {
        return Ok(false);
    }
    let nat_tuple = translated_request_tuple(packet);
    // An ICMP error must be addressed to the sender of the quoted packet.
    let is_to_sender = !matches!(packet.l4_info, L4::IcmpError(_)) || packet.tuple.dst == nat_tuple.src;
    if !is_to_sender || !state.nat.may_match_nat_session(&state.routes, &nat_tuple) {
        return Ok(false);
    }
    let Some(SessionLocation { shard, slot }) = state.nat.find_by_nat_tuple(&state.sessions, &nat_tuple)
    else {
        return Ok(false);
    };
    if shard != state.config.shard_index {
        return Err(Verdict::Handover(shard));
    }
    let original = state.sessions.original_tuple(slot);
    match &mut packet.l4_info {
        L4::IcmpError(error) => {
            error.quoted_tuple = original;
            packet.tuple.dst = original.src;
            if packet.tuple.src == nat_tuple.dst {
                packet.tuple.src = original.dst;
            }
        }
        _ => packet.tuple = original.reversed(),
    }
    Ok(true)
}

/// Reserves another source port for a flow whose NAT tuple, `taken`, is in use. The source address stays,
/// because the server may base its access control on it.
#[cold]
fn reserve_other_source_port(
    state: NatView<'_>,
    flow: &Tuple,
    taken: Tuple,
) -> Result<NatReservation, DropReason> {
    if !PORT_TRANSLATED_PROTOCOLS.contains(&flow.protocol) {
        return Err(DropReason::NatNoPorts);
    }
    // The client can reach the server through any node, so each node keeps to its own port blocks.
    let ports = state.nat.available_nat_ports(state.cluster_view.as_deref(), false);
    port_order::candidate_ports(flow, ports.ok_or(DropReason::NatNotReady)?, true)
        .find_map(|src_port| state.nat.reserve_nat_tuple(state.sessions, flow, Tuple { src_port, ..taken }))
        .ok_or(DropReason::NatPortsExhausted)
}

/// Returns the tuple, after NAT, of the outgoing packet that `packet` replies to or quotes in an ICMP error.
pub(in crate::engine) fn translated_request_tuple(packet: &Packet) -> Tuple {
    match &packet.l4_info {
        L4::IcmpError(error) => error.quoted_tuple,
        _ => packet.tuple.reversed(),
    }
}
