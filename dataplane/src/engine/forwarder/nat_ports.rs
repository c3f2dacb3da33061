//! Finds a public port for a new flow: a free one, that of a finished session, or one that is held for an
//! unreachable member.

use super::NatSelector;
use super::port_order;
use crate::addr::{Addr, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::limits::{LimitHit, LimitKind, NewFlow, PortRange, Shortage};
use crate::engine::nat::NatReservation;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::{Admission, LimitCheck, NatView};
use crate::nat::port_blocks::PortBlocks;
use crate::time::Now;

impl NatSelector<'_> {
    /// Reserves a port on the first of `addresses` that has one. Displaces a session only if none has.
    pub(super) fn allocate_nat_port(
        &self,
        state: &mut Admission<'_>,
        ctx: &PacketContext,
        flow: &NewFlow,
        addresses: &[Addr],
        now: Now,
    ) -> Result<NatReservation, DropReason> {
        let (mut drop_reason, mut share_hit): (DropReason, Option<LimitHit>) =
            (DropReason::NatNotReady, None);
        for may_displace in [false, true] {
            for address in addresses {
                let Some(range) = self.port_range(state.nat_view(), ctx, *address, now) else { continue };
                // The counts are estimates and omit privileged ports, so only the search can show that no port is left.
                let hit = state
                    .nat
                    .port_share_hit(state.sessions, state.routes, flow, *address, range.ports)
                    .filter(|hit| hit.kind == LimitKind::NatPortShare);
                if hit.is_some()
                    && !(may_displace && state.displace_finished_session(Shortage::PortShare(range)))
                {
                    share_hit = hit;
                    continue;
                }
                drop_reason = DropReason::NatPortsExhausted;
                let takes_held: bool = range.is_active_address
                    && (may_displace || self.virtual_addresses.is_exclusively_active());
                let repeats_search: bool = may_displace
                    && hit.is_none()
                    && (!takes_held || self.virtual_addresses.is_exclusively_active());
                let free =
                    if repeats_search { None } else { self.search_nat_port(state, ctx, &range, takes_held) };
                let found =
                    free.or_else(|| may_displace.then(|| state.take_port_of_finished_session(range))?);
                if let Some(reservation) = found {
                    return Ok(reservation);
                }
            }
        }
        Err(share_hit.map_or(drop_reason, |hit| state.report_limit_hit(hit)))
    }

    /// Returns a hit if `allocate_nat_port` would find no port on `address`.
    pub(super) fn predict_port_hit(
        &self,
        state: &LimitCheck<'_>,
        ctx: &PacketContext,
        flow: &NewFlow,
        address: Addr,
        now: Now,
    ) -> Option<LimitHit> {
        let range: PortRange = self.port_range(state.nat_view(), ctx, address, now)?;
        let hit: LimitHit =
            state.nat.port_share_hit(state.sessions, state.routes, flow, address, range.ports)?;
        let shortage = if hit.kind == LimitKind::NatPortShare {
            Shortage::PortShare(range)
        } else {
            Shortage::Ports(range)
        };
        (!state.has_finished_session(shortage)).then_some(hit)
    }

    pub(super) fn port_range(
        &self,
        state: NatView<'_>,
        ctx: &PacketContext,
        address: Addr,
        now: Now,
    ) -> Option<PortRange> {
        let is_active_address: bool = self.virtual_addresses.is_active_for_address(address, now);
        let available =
            |is_exclusive| state.nat.available_nat_ports(state.cluster_view.as_deref(), is_exclusive);
        // An active node that has no share yet risks a collision rather than refuse every flow.
        let ports: PortBlocks =
            available(is_active_address && !self.virtual_addresses.is_address_borrowed_by_peer(address))
                .or_else(|| available(is_active_address))?;
        let Tuple { dst, dst_port, .. } = ctx.packet.tuple;
        Some(PortRange {
            nat_tuple: Tuple { src: address, src_port: 0, ..ctx.tuple },
            addressed: (dst.embedded_v4(), dst_port),
            ports,
            is_active_address,
        })
    }

    fn search_nat_port(
        &self,
        state: &mut Admission<'_>,
        ctx: &PacketContext,
        range: &PortRange,
        takes_held: bool,
    ) -> Option<NatReservation> {
        let mut tries: u64 = 0;
        let found = self.candidate_nat_ports(state.nat_view(), ctx, range).find_map(|src_port| {
            tries += 1;
            let nat_tuple = Tuple { src_port, ..range.nat_tuple };
            state.nat.reserve_nat_tuple(state.sessions, &ctx.tuple, nat_tuple).or_else(|| {
                takes_held.then(|| state.nat.reserve_held_nat_tuple(state.sessions, &ctx.tuple, nat_tuple))?
            })
        });
        state.counters.nat_port_searches += 1;
        state.counters.nat_ports_tried += tries;
        found
    }

    /// Returns the ports of the range's public address that the flow may use, in order of preference.
    pub(super) fn candidate_nat_ports(
        &self,
        state: NatView<'_>,
        ctx: &PacketContext,
        range: &PortRange,
    ) -> impl Iterator<Item = u16> {
        let (ports, address) = (range.ports, range.nat_tuple.src);
        let (nat, is_local_address) =
            (state.nat.nat_rules(), state.nat.is_local_snat_address(state.routes, address));
        // Privileged ports are in no node's share, so the address's active node always keeps them. Low
        // ICMP identifiers are avoided on interface addresses, because the kernel numbers its own queries
        // from 1.
        let allow_privileged = (range.is_active_address || ports == PortBlocks::ALL)
            && !(is_local_address && ctx.tuple.protocol == proto::ICMP);
        let ports = if is_local_address { ports.usable_on_local_address(ctx.tuple.protocol) } else { ports };
        let is_local_udp_port = move |port: u16| {
            is_local_address && ctx.tuple.protocol == proto::UDP && state.nat.has_local_udp_listener(port)
        };
        // A server's own flows prefer the public port that is forwarded to their source port. A rule that
        // forwards all ports matches any port, so skip those whose replies would go to the kernel.
        let forwarded_port =
            nat.and_then(|nat| nat.public_port_for_server(address, is_local_address, &ctx.tuple));
        let forwarded_port =
            forwarded_port.filter(|port| ctx.tuple.protocol != proto::ICMP && !is_local_udp_port(*port));
        let is_full_cone = nat.is_some_and(|nat| nat.is_full_cone(address));
        let is_free = move |port: &u16| {
            let is_port_forwarded = nat.is_some_and(|nat| {
                nat.is_forwarded_port(address, *port, ctx.tuple.protocol, is_local_address)
            });
            let nat_tuple = Tuple { src: address, src_port: *port, ..ctx.tuple };
            let is_mapped_to_other_host = is_full_cone && state.nat.has_full_cone_mapping(&nat_tuple);
            !(is_port_forwarded
                || is_local_udp_port(*port)
                || is_mapped_to_other_host
                || self.is_vpn_gateway_port(ctx, *port))
        };
        let usual_port: Option<u16> = state
            .nat
            .usual_port(&ctx.tuple, address)
            .filter(|port| ports.contains_port(*port) || self.may_use_foreign_ports(state));
        let others = port_order::candidate_ports(&ctx.tuple, ports, allow_privileged);
        forwarded_port.into_iter().chain(usual_port.into_iter().chain(others).filter(is_free)).filter(
            move |port| {
                !nat.is_some_and(|nat| {
                    nat.collides_with_virtual_service(&Tuple { src: address, src_port: *port, ..ctx.tuple })
                })
            },
        )
    }

    /// Returns false if a member that this node cannot reach may be giving its ports to other hosts.
    fn may_use_foreign_ports(&self, state: NatView<'_>) -> bool {
        self.virtual_addresses.has_virtual_addresses()
            || self.virtual_addresses.is_exclusively_active()
            || state.cluster_view.as_ref().is_none_or(|view| !view.has_unreachable_members)
    }

    /// Returns true if the flow is UDP and the VPN gateway uses `port` on its redundancy group's addresses.
    fn is_vpn_gateway_port(&self, ctx: &PacketContext, port: u16) -> bool {
        ctx.tuple.protocol == proto::UDP && self.gateway_binding.is_some_and(|gateway| gateway.has_port(port))
    }
}
