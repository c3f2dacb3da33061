//! Handles packets to and from the tunnel gateway itself (B1, B8). Clients reach the gateway at the virtual
//! addresses of its redundancy group, on the active node. These packets have no session and bypass the rules,
//! because the gateway does its own access control.

use crate::addr::{Addr, proto};
use crate::drops::DropReason;
use crate::engine::egress::{EgressError, resolve_egress};
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, Frame, ShardState, Verdict};
use crate::names::ZoneId;
use crate::packet::build::{self, IcmpErrorKind};
use crate::packet::{self, Fragment, L4, Packet, ParseOptions};
use crate::route::{Egress, QUIC_GATEWAY_PORT, RouteKey, TUNNEL_PORT, WIREGUARD_PORT};
use crate::time::Now;
use std::net::IpAddr;
use tidegate_rules::GatewayListenConfig;

const ETHERNET_HEADER_LEN: usize = 14;
const ICMPV6_PACKET_TOO_BIG: u8 = 2;

/// Returns true if another node handed this packet over for a tunnel that terminates here. That node has
/// already checked the source zone. Here the packet arrives on the interface between the nodes.
#[cold]
pub(super) fn is_relayed_to_local_tunnel(state: &ShardState, ctx: &PacketContext, out_zone: ZoneId) -> bool {
    let tunnel_zone = || state.routes.host_zone_by_port_id(TUNNEL_PORT, ctx.packet.tuple.dst);
    state.routes.tunnel_relay_port() == Some(ctx.ingress_port) && tunnel_zone() == Some(out_zone)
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
    pub(in crate::engine) fn gateway_ingress_verdict(&self, packet: &Packet, now: Now) -> Option<Verdict> {
        let (binding, tuple) = (self.gateway_binding?, &packet.tuple);
        let is_gateway_port = binding.has_port(tuple.dst_port) && tuple.protocol == proto::UDP;
        if !(is_gateway_port || is_too_big_for_wireguard(packet, binding))
            || !self.is_group_address(binding.group, tuple.dst)
        {
            return None;
        }
        Some(match self.is_active_for_group(binding.group, now) {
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
        let Some((src, dst)) = src_and_dst_addresses(frame.data()) else {
            return Verdict::Drop(DropReason::Ipv4Malformed);
        };
        let may_send = |binding: GatewayListenConfig| {
            self.is_group_address(binding.group, src) && self.is_active_for_group(binding.group, now)
        };
        if !self.gateway_binding.is_some_and(may_send) {
            return Verdict::Drop(DropReason::VirtualAddress);
        }
        if state.policy.as_ref().is_some_and(|policy| policy.is_blocked(dst)) {
            return Verdict::Drop(DropReason::Blocked);
        }
        let egress = match resolve_egress(&state.routes, &RouteKey { src, dst, ingress_port: None }, 0) {
            Ok((_, egress)) => egress,
            Err(EgressError::AwaitNeighbour(verdict)) => {
                self.request_neighbour_resolution(state, verdict);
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
            self.handle_oversized_wireguard_packet(state, frame.data(), &egress)
        } else {
            // This is a path MTU probe (RFC 8899). Dropping it shows the sender that the size is too large.
            Verdict::Drop(DropReason::TooBig)
        }
    }

    /// Handles a WireGuard packet that exceeds the egress MTU as a router on the path would: fragments an
    /// IPv4 packet, and answers an IPv6 packet with "packet too big", after which the gateway fragments.
    #[cold]
    fn handle_oversized_wireguard_packet(
        &mut self,
        state: &mut ShardState,
        data: &[u8],
        egress: &Egress,
    ) -> Verdict {
        let packet: Packet = match packet::parse(data, ParseOptions::default()) {
            Ok(packet) => packet,
            Err(reason) => return Verdict::Drop(reason),
        };
        if packet.is_v4 {
            return self.send_fragments(state, data, &packet, egress);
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

/// Returns the source and destination IP addresses of an Ethernet frame.
fn src_and_dst_addresses(frame: &[u8]) -> Option<(Addr, Addr)> {
    let packet = frame.get(ETHERNET_HEADER_LEN..)?;
    if packet.first()? >> 4 == 4 {
        let read_v4 =
            |at| packet.get(at..)?.first_chunk::<4>().map(|octets| Addr::from(IpAddr::from(*octets)));
        return Some((read_v4(12)?, read_v4(16)?));
    }
    let read_v6 = |at| packet.get(at..)?.first_chunk::<16>().map(|octets| Addr::from(IpAddr::from(*octets)));
    Some((read_v6(8)?, read_v6(24)?))
}
