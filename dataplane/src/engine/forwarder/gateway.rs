//! Handles packets to and from the tunnel gateway itself (B1, B8). Clients reach the gateway at the virtual
//! addresses of its redundancy group, on the active node. These packets have no session and bypass the rules,
//! because the gateway does its own access control.

use super::Transmitter;
use crate::addr::{Addr, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::egress::{EgressError, egress_for_route};
use crate::engine::forwarder::egress::request_neighbour_resolution;
use std::net::IpAddr;

use crate::engine::{Forwarder, Frame, ShardState, Verdict};
use crate::packet::build::{self, IcmpErrorKind};
use crate::packet::{self, Fragment, L4, Packet, ParseOptions};
use crate::route::{Egress, QUIC_GATEWAY_PORT, RouteKey, TUNNEL_PORT, WIREGUARD_PORT};
use crate::session::Direction;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::{GatewayListenConfig, Policy, WireGuardEndpoint};

const ETHERNET_HEADER_LEN: usize = 14;
const ICMPV6_PACKET_TOO_BIG: u8 = 2;

/// Returns true if the VPN gateway does not listen on a virtual address of its group, because static NAT gives
/// the address to a host. The gateway keeps its `endpoint`, and the first IPv4 address of each interface.
pub fn gateway_yields_address(policy: &Policy, address: Addr) -> bool {
    if !policy.nat_rules().is_some_and(|nat| nat.is_static_public_address(address)) {
        return false;
    }
    let ip: IpAddr = address.to_ip();
    let endpoint = policy.wireguard().and_then(|settings| settings.endpoint.as_ref());
    !matches!(endpoint, Some(WireGuardEndpoint::Address(it)) if it.ip() == ip)
        && policy.groups().iter().map(|group| &group.virtual_addresses).any(|all| {
            let at: Option<usize> = all.iter().position(|(_, it)| *it == ip);
            at.is_some_and(|at| all[..at].iter().any(|(port, it)| *port == all[at].0 && it.is_ipv4()))
        })
}

/// Returns true if this node relays the session's requests through an interface outside the session's source zone.
/// Without the session, the gateway's node would apply the wrong rules to them.
pub(super) fn is_relayed_from_other_zone(state: &ShardState, slot: SlotId) -> bool {
    let route = state.router().current_route(slot, Direction::Original);
    let zone = state.sessions.hot(slot).ingress_zones[Direction::Original];
    egress_for_route(&state.routes, route.resolution).is_ok_and(|(_, egress)| {
        egress.is_relay && state.routes.port(egress.port).is_some_and(|port| port.zone != Some(zone))
    })
}

/// Returns true if the packet is an ICMPv6 "packet too big" error about a datagram from the WireGuard port.
#[inline]
fn is_too_big_for_wireguard(packet: &Packet, binding: GatewayListenConfig) -> bool {
    matches!(&packet.l4_info, L4::IcmpError(error)
        if !packet.is_v4
            && error.icmp_type == ICMPV6_PACKET_TOO_BIG
            && error.quoted_tuple.protocol == proto::UDP
            && error.quoted_tuple.src == packet.tuple.dst
            && Some(error.quoted_tuple.src_port) == binding.wireguard_port)
}

impl Forwarder {
    /// Returns the verdict for a UDP packet addressed to a gateway, or for a "packet too big" error addressed
    /// to WireGuard. Returns `None` for any other packet. A fragment must have the ports of its datagram.
    #[inline]
    pub(in crate::engine) fn gateway_ingress_verdict(
        &self,
        state: &ShardState,
        packet: &Packet,
        now: Now,
    ) -> Option<Verdict> {
        let (binding, tuple) = (self.gateway_binding?, &packet.tuple);
        let is_gateway_port = binding.has_port(tuple.dst_port) && tuple.protocol == proto::UDP;
        if !(is_gateway_port || is_too_big_for_wireguard(packet, binding))
            || !self.virtual_addresses.is_group_address(binding.group, tuple.dst)
            || state.policy.as_ref().is_some_and(|policy| gateway_yields_address(policy, tuple.dst))
        {
            return None;
        }
        Some(match self.virtual_addresses.is_active_for_group(binding.group, now) {
            _ if state.policy.as_ref().is_some_and(|policy| policy.is_blocked(tuple.src)) => {
                Verdict::Drop(DropReason::Blocked)
            }
            true if !is_gateway_port || binding.wireguard_port == Some(tuple.dst_port) => {
                Verdict::Transmit(WIREGUARD_PORT)
            }
            true if packet.fragmentation != Fragment::Unfragmented => {
                Verdict::Drop(DropReason::GatewayFragment)
            }
            true => Verdict::Transmit(QUIC_GATEWAY_PORT),
            false => Verdict::Drop(DropReason::VirtualAddress),
        })
    }

    /// Routes a packet from the gateway to a client. Only the group's active node may send from the virtual
    /// addresses.
    pub(in crate::engine) fn forward_from_gateway<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        now: Now,
    ) -> Verdict {
        let Some(tuple @ Tuple { src, dst, .. }) = packet::peek_tuple(frame.data()) else {
            return Verdict::Drop(DropReason::Ipv4Malformed);
        };
        let may_send = |binding: GatewayListenConfig| {
            self.virtual_addresses.is_group_address(binding.group, src)
                && self.virtual_addresses.is_active_for_group(binding.group, now)
        };
        if !self.gateway_binding.is_some_and(may_send) {
            return Verdict::Drop(DropReason::VirtualAddress);
        }
        if state.policy.as_ref().is_some_and(|policy| policy.is_blocked(dst)) {
            return Verdict::Drop(DropReason::Blocked);
        }
        let route = state.router().paths().route_gateway_packet(&RouteKey::new(&tuple, None));
        let egress = match egress_for_route(&state.routes, route) {
            Ok((_, egress)) => egress,
            Err(EgressError::AwaitNeighbour(verdict)) => {
                request_neighbour_resolution(&mut state.on_link(), verdict);
                return verdict;
            }
            Err(EgressError::Drop(reason)) => return Verdict::Drop(reason),
        };
        if egress.port == TUNNEL_PORT && frame.port() == WIREGUARD_PORT {
            // The WireGuard peer's endpoint is routed through a tunnel, possibly its own, so the packet would
            // loop.
            return Verdict::Drop(DropReason::NoRoute);
        }
        let data: &mut [u8] = frame.data_mut();
        data[..6].copy_from_slice(&egress.dst_mac.0);
        data[6..12].copy_from_slice(&egress.src_mac.0);
        if data.len() - ETHERNET_HEADER_LEN <= egress.mtu as usize {
            Verdict::Transmit(egress.port)
        } else if frame.port() == WIREGUARD_PORT {
            self.transmitter(state).handle_oversized_wireguard_packet(frame.data(), &egress)
        } else {
            // This is a path MTU probe (RFC 8899). Dropping it shows the sender that the size is too large.
            Verdict::Drop(DropReason::TooBig)
        }
    }
}

impl Transmitter<'_> {
    /// Handles a WireGuard packet that exceeds the egress MTU as a router on the path would: fragments an
    /// IPv4 packet, and answers an IPv6 packet with "packet too big", after which the gateway fragments.
    #[cold]
    fn handle_oversized_wireguard_packet(&mut self, data: &[u8], egress: &Egress) -> Verdict {
        let packet: Packet = match packet::parse(data, ParseOptions::default()) {
            Ok(packet) => packet,
            Err(reason) => return Verdict::Drop(reason),
        };
        if packet.is_v4 {
            return self.send_fragments(data, &packet, egress);
        }
        let kind: IcmpErrorKind =
            IcmpErrorKind::FragmentationNeeded { mtu: u16::try_from(egress.mtu).unwrap_or(u16::MAX) };
        // The in-process port ignores the MAC addresses.
        self.outbox.push(WIREGUARD_PORT, |out| {
            build::icmp_error(out, data, &packet, kind, egress.src_mac, egress.src_mac, packet.tuple.dst)
        });
        Verdict::Drop(DropReason::TooBig)
    }
}
