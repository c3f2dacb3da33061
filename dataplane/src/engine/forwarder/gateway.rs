//! The tunnel gateway's own packets (B1, B8): clients reach it at the addresses of its group, on the node that holds the
//! group. They belong to no session, and no rule is asked: whoever may come in is for the gateway to say.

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

/// Where the link header ends.
const ETHERNET: usize = 14;

/// Whether another node hands a packet over that is for a tunnel here. It has looked where the packet came from: here it
/// comes by the port between the nodes.
#[cold]
pub(super) fn is_handed_over(book: &Book, w: &Work, out_zone: ZoneId) -> bool {
    let zone = || book.routes.zone_behind(TUNNEL_PORT, w.packet.tuple.dst);
    book.routes.tunnels_by() == Some(w.port) && zone() == Some(out_zone)
}

impl Forwarder {
    /// What becomes of a packet to the gateway; `None`: it is to somebody else.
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

    /// Sends a packet of the gateway on its way to a client. Only the group's holder speaks from its addresses.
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
            // A peer seems to be behind a tunnel, perhaps its own: the packet would go round.
            return Verdict::Drop(DropReason::NoRoute);
        }
        let data = frame.data_mut();
        if data.len() - ETHERNET > egress.mtu as usize {
            // A probe for a longer path (RFC 8899): its loss says that there is none.
            return Verdict::Drop(DropReason::TooBig);
        }
        data[..6].copy_from_slice(&egress.dst_mac.0);
        data[6..12].copy_from_slice(&egress.src_mac.0);
        Verdict::Transmit(egress.port)
    }
}

/// Source and destination of an IP packet in a frame.
fn ends(frame: &[u8]) -> Option<(Addr, Addr)> {
    let packet = frame.get(ETHERNET..)?;
    if packet.first()? >> 4 == 4 {
        let v4 = |at| packet.get(at..)?.first_chunk::<4>().map(|octets| Addr::from(IpAddr::from(*octets)));
        return Some((v4(12)?, v4(16)?));
    }
    let v6 = |at| packet.get(at..)?.first_chunk::<16>().map(|octets| Addr::from(IpAddr::from(*octets)));
    Some((v6(8)?, v6(24)?))
}
