//! Applies IPv6 prefix translation to received and forwarded packets.

use super::virtual_addresses::VirtualAddressState;
use crate::addr::{Addr, Tuple, proto};
use crate::engine::egress::egress_for_route;
use crate::engine::nat::NatState;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::Outgoing;
use crate::engine::{Forwarder, Frame, ShardState};
use crate::group::VirtualAddresses;
use crate::names::ZoneId;
use crate::packet::rewrite::{self, PrefixRewrite};
use crate::packet::{L4, Packet};
use crate::route::{PortId, RouteResolution};
use crate::session::Direction;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::Action;

/// Reverses IPv6 prefix translation in the parsed headers of a packet to a host's public address. Returns
/// true if the destination was translated.
#[inline]
pub(in crate::engine) fn reverse_prefix_translation(state: &ShardState, packet: &mut Packet) -> bool {
    let Some(nat) = state.nat.nat_rules().filter(|nat| !packet.is_v4 && nat.has_prefix_nat()) else {
        return false;
    };
    let Some(host) = nat.prefix_nat_to_private(packet.tuple.dst) else { return false };
    packet.tuple.dst = host;
    if let L4::IcmpError(error) = &mut packet.l4_info {
        error.quoted_tuple.src =
            nat.prefix_nat_to_private(error.quoted_tuple.src).unwrap_or(error.quoted_tuple.src);
    }
    true
}

/// Applies IPv6 prefix translation to the frame, including the packet quoted in an ICMP error.
#[inline]
pub(in crate::engine) fn apply_prefix_translation<F: Frame>(
    state: &Outgoing<'_>,
    frame: &mut F,
    ctx: &PacketContext,
    slot: SlotId,
    direction: Direction,
) {
    let Some(nat) = state.nat.nat_rules().filter(|nat| !ctx.packet.is_v4 && nat.has_prefix_nat()) else {
        return;
    };
    // A packet to a public address is hairpin traffic if it comes from an inside host, whatever its zone.
    let to_public = |host: Addr| {
        let for_hairpin = || nat.prefix_nat_to_public_zoneless(host).filter(|_| ctx.is_prefix_translated);
        state.nat.public_ipv6_address(state.sessions, slot, direction, host).or_else(for_hairpin)
    };
    let tuple = ctx.packet.tuple;
    let quoted_packet_addresses = match ctx.packet.l4_info {
        L4::IcmpError(error) => Some([
            error.quoted_tuple.src,
            to_public(error.quoted_tuple.dst).unwrap_or(error.quoted_tuple.dst),
        ]),
        _ => None,
    };
    let public_src = to_public(tuple.src);
    // An inside router can send an error about a translated host from an address outside the prefix.
    if ctx.is_prefix_translated || public_src.is_some() || quoted_packet_addresses.is_some() {
        let prefixes = PrefixRewrite {
            src_dst_addresses: [public_src.unwrap_or(tuple.src), tuple.dst],
            quoted_packet_addresses,
        };
        rewrite::apply_prefix_translation(frame.data_mut(), &ctx.packet, &prefixes);
    }
}

/// Returns the tuple with which the first packet of a flow leaves into `to_zone`, apart from IPv4 source NAT.
pub(super) fn first_packet_tuple(nat: &NatState, ctx: &PacketContext, to_zone: ZoneId) -> Tuple {
    let public_source = nat.nat_rules().and_then(|nat| match ctx.is_prefix_translated {
        true => nat.prefix_nat_to_public_zoneless(ctx.tuple.src),
        false => nat.prefix_nat_to_public(to_zone, ctx.tuple.src),
    });
    Tuple { src: public_source.unwrap_or(ctx.tuple.src), ..ctx.tuple }
}

impl Forwarder {
    /// Returns true if a UDP packet without a session may answer a flow that another node has accepted at a public
    /// address, and a session of its own would give it another source address or uplink.
    #[inline]
    pub(super) fn may_be_unreplicated_prefix_reply(&self, state: &ShardState, ctx: &PacketContext) -> bool {
        if ctx.packet.is_v4 || ctx.tuple.protocol != proto::UDP || !state.replication.is_enabled() {
            return false;
        }
        let nat =
            state.nat.nat_rules().filter(|nat| nat.prefix_nat_to_public_zoneless(ctx.tuple.src).is_some());
        let (Some(nat), Some(policy)) = (nat, &state.policy) else { return false };
        let permits_request_from = |zone: ZoneId| {
            let decision = policy.evaluate_with_dnat_flag(zone, ctx.zone, &ctx.tuple.reversed(), true);
            decision.action == Action::Permit && decision.is_replicated
        };
        let route: RouteResolution = ctx.best_route(&state.routes);
        if let Ok((_, egress)) = egress_for_route(&state.routes, route)
            && egress.is_relay
        {
            return egress.zone.is_some_and(permits_request_from);
        }
        state.routes.ports().any(|arrival| {
            let Some(zone) = arrival.zone else { return false };
            let Some(public) = nat.prefix_nat_to_public(zone, ctx.tuple.src) else { return false };
            !matches!(route, RouteResolution::Routed { port, .. } if port == arrival.id)
                && !self.virtual_addresses.receives_all_traffic_on(
                    &state.routing.virtual_addresses,
                    arrival.id,
                    state.clock,
                )
                && permits_request_from(zone)
                && state.routes.provider_hop(&ctx.route_key(), public, |port| port.id == arrival.id).is_some()
        })
    }
}

impl VirtualAddressState {
    /// Returns true if the interface has virtual addresses, and only this node answers for them.
    fn receives_all_traffic_on(&self, all: &VirtualAddresses, port: PortId, now: Now) -> bool {
        let mut addresses = all.addresses.iter().filter(|it| it.port == port).peekable();
        addresses.peek().is_some()
            && !self.are_hosts_shared_on(port)
            && addresses.all(|it| self.is_active_for_group(it.group, now))
    }
}
