//! Per-packet state that the stages of batch processing share.

use crate::addr::{Addr, SessionKey, Tuple};
use crate::names::ZoneId;
use crate::packet::{L4, Packet, tcp_flags};
use crate::route::{Egress, PortId, RouteKey, RouteResolution, RouteSnapshot};
use tidegate_rules::{Flow, FlowPrefixPositions};

const IPV6_DESTINATION_OFFSET: usize = 24;

/// A parsed packet with its session key and ingress metadata.
pub(super) struct PacketContext {
    pub(super) packet: Packet,
    /// The tuple for the session lookup: the packet's own, or the one embedded in an ICMP error. For a new
    /// flow with destination NAT or NAT64, this is the tuple with the real server, which rules and routes match.
    pub(super) tuple: Tuple,
    pub(super) key: SessionKey,
    pub(super) is_low_to_high: bool,
    pub(super) session_key_hash: u64,
    pub(super) ingress_port: PortId,
    pub(super) zone: ZoneId,
    /// The result of the policy's prefix lookup, if the flow had no session at the start of the batch.
    pub(super) policy_prefix_position: Option<FlowPrefixPositions>,
    pub(super) batch_index: u8,
    /// True if the packet was addressed to a NAT mapping, and `packet` now holds the session's untranslated
    /// tuple. With NAT64, that is an IPv6 tuple, although `packet.is_v4` is true.
    pub(super) is_nat_undone: bool,
    /// True if the destination was restored by IPv6 prefix translation.
    pub(super) is_prefix_translated: bool,
}

impl PacketContext {
    /// Returns the key for the route lookup. An ICMP error follows the route of the session that it refers
    /// to, so it is routed with the source address, protocol and ports of that session's packets.
    pub(super) fn route_key(&self) -> RouteKey {
        let tuple: Tuple = match &self.packet.l4_info {
            L4::IcmpError(error) => Tuple { dst: self.packet.tuple.dst, ..error.quoted_tuple.reversed() },
            _ => self.tuple,
        };
        RouteKey::new(&tuple, Some(self.ingress_port))
    }

    /// Returns the key for the route of the replies to a first packet, which arrive on `server_port`.
    #[inline]
    pub(super) fn reply_route_key(&self, server_port: Option<PortId>) -> RouteKey {
        RouteKey::of_reply(&self.packet.tuple, &self.tuple, server_port)
    }

    /// Returns the route that the packet takes if it is the first of its flow.
    #[inline]
    pub(super) fn best_route(&self, routes: &RouteSnapshot) -> RouteResolution {
        routes.resolve_route(&self.route_key(), routes.flow_hash(&self.tuple))
    }

    /// Returns the zone into which `best_route` leads.
    pub(super) fn best_egress_zone(&self, routes: &RouteSnapshot) -> Option<ZoneId> {
        let RouteResolution::Routed { port, .. } = self.best_route(routes) else { return None };
        routes.host_zone_by_port_id(port, self.route_key().dst)
    }

    #[inline]
    pub(super) fn exceeds_mtu(&self, egress: &Egress) -> bool {
        u32::from(self.packet.ip_len()) > egress.mtu
    }

    /// Returns the destination of a request before prefix translation and destination NAT.
    #[inline]
    pub(super) fn addressed(&self, frame: &[u8]) -> Addr {
        let on_wire = || {
            frame.get(usize::from(self.packet.l3_offset) + IPV6_DESTINATION_OFFSET..)?.first_chunk().copied()
        };
        self.is_prefix_translated.then(on_wire).flatten().map_or(self.packet.tuple.dst, Addr::from_v6)
    }

    /// Returns a copy with `tuple`, the result of NAT64 or destination NAT, for the first packet of a flow.
    pub(super) fn with_dnat_tuple(&self, tuple: Tuple) -> PacketContext {
        PacketContext { tuple, policy_prefix_position: None, ..*self }
    }

    /// Returns true if `tuple` is the result of destination NAT.
    #[inline]
    pub(super) fn has_dnat_tuple(&self) -> bool {
        self.tuple.is_dnat_of(&self.packet.tuple)
    }

    /// Returns what the rules see of a first packet that would leave into `to_zone`.
    #[inline]
    pub(super) fn flow(&self, to_zone: ZoneId) -> Flow<'_> {
        Flow {
            zones: [self.zone, to_zone],
            tuple: &self.tuple,
            is_dnat: self.is_dnat_or_prefix_translated(),
            addressed: &self.packet.tuple.dst,
        }
    }

    /// Returns true if destination NAT or prefix translation applies to the packet.
    #[inline]
    pub(super) fn is_dnat_or_prefix_translated(&self) -> bool {
        self.is_prefix_translated || self.has_dnat_tuple()
    }
}

/// Returns true if the packet is an initial SYN or an ICMP request. Such a packet can only open a session,
/// and cannot continue one that a peer created.
pub(super) fn is_opening_packet(ctx: &PacketContext) -> bool {
    match &ctx.packet.l4_info {
        L4::Tcp(t) => t.flags & (tcp_flags::SYN | tcp_flags::ACK | tcp_flags::RST) == tcp_flags::SYN,
        L4::IcmpQuery { is_reply } => !is_reply,
        _ => false,
    }
}
