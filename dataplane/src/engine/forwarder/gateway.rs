//! Handles packets to and from the tunnel gateway itself (B1, B8). Clients reach the gateway at the virtual
//! addresses of its redundancy group, on the active node. These packets have no session and bypass the rules,
//! because the gateway does its own access control.

use crate::addr::{Addr, proto};
use crate::drops::DropReason;
use crate::engine::book::way::NoWay;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Forwarder, Frame, Verdict};
use crate::names::ZoneId;
use crate::packet::{Fragment, Packet};
use crate::route::{GATEWAY_PORT, RouteKey, TUNNEL_PORT, WIREGUARD_PORT};
use crate::time::Now;
use std::net::IpAddr;
use tidegate_rules::GatewayPlace;

/// Length of the Ethernet header.
const ETHERNET: usize = 14;

/// Returns true if another node handed this packet over for a tunnel that terminates here. That node has
/// already checked the source zone. Here the packet arrives on the interface between the nodes.
#[cold]
pub(super) fn is_handed_over(book: &Book, w: &Work, out_zone: ZoneId) -> bool {
    let zone = || book.routes.zone_behind(TUNNEL_PORT, w.packet.tuple.dst);
    book.routes.tunnels_by() == Some(w.port) && zone() == Some(out_zone)
}

impl Forwarder {
    /// Returns the verdict for a UDP packet addressed to the tunnel gateway, or `None` for any other packet
    /// and for non-first fragments.
    #[inline]
    pub(in crate::engine) fn give_to_gateway(&self, packet: &Packet, now: Now) -> Option<Verdict> {
        let (place, tuple) = (self.gateway?, &packet.tuple);
        let may_be = place.has_port(tuple.dst_port) && tuple.protocol == proto::UDP;
        if !may_be
            || matches!(packet.fragment, Fragment::Later(_))
            || !self.is_address_of(place.group, tuple.dst)
        {
            return None;
        }
        Some(match self.holds(place.group, now) {
            true if packet.fragment != Fragment::Whole => Verdict::Drop(DropReason::GatewayFragment),
            true if place.wireguard == Some(tuple.dst_port) => Verdict::Transmit(WIREGUARD_PORT),
            true => Verdict::Transmit(GATEWAY_PORT),
            false => Verdict::Drop(DropReason::VirtualAddress),
        })
    }

    /// Routes a packet from the gateway to a client. Only the group's active node may send from the virtual
    /// addresses.
    pub(in crate::engine) fn send_for_gateway<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        now: Now,
    ) -> Verdict {
        let Some((src, dst)) = ends(frame.data()) else { return Verdict::Drop(DropReason::Ipv4Malformed) };
        let is_its_own =
            |place: GatewayPlace| self.is_address_of(place.group, src) && self.holds(place.group, now);
        if !self.gateway.is_some_and(is_its_own) {
            return Verdict::Drop(DropReason::VirtualAddress);
        }
        let egress = match book.resolve(&RouteKey { src, dst, input: None }, 0) {
            Ok((_, egress)) => egress,
            Err(NoWay::Await(verdict)) => {
                self.ask_for_neighbour(book, verdict);
                return verdict;
            }
            Err(NoWay::Drop(reason)) => return Verdict::Drop(reason),
        };
        if egress.port == TUNNEL_PORT && frame.port() == WIREGUARD_PORT {
            // The WireGuard peer's endpoint is routed through a tunnel, possibly its own, so the packet would
            // loop.
            return Verdict::Drop(DropReason::NoRoute);
        }
        let data = frame.data_mut();
        if data.len() - ETHERNET > egress.mtu as usize {
            // This is a path MTU probe (RFC 8899). Dropping it shows the sender that the size is too large.
            return Verdict::Drop(DropReason::TooBig);
        }
        data[..6].copy_from_slice(&egress.dst_mac.0);
        data[6..12].copy_from_slice(&egress.src_mac.0);
        Verdict::Transmit(egress.port)
    }
}

/// Returns the source and destination IP addresses of an Ethernet frame.
fn ends(frame: &[u8]) -> Option<(Addr, Addr)> {
    let packet = frame.get(ETHERNET..)?;
    if packet.first()? >> 4 == 4 {
        let v4 = |at| packet.get(at..)?.first_chunk::<4>().map(|octets| Addr::from(IpAddr::from(*octets)));
        return Some((v4(12)?, v4(16)?));
    }
    let v6 = |at| packet.get(at..)?.first_chunk::<16>().map(|octets| Addr::from(IpAddr::from(*octets)));
    Some((v6(8)?, v6(24)?))
}
