//! Generates rate-limited ICMP errors and TCP resets for the senders of dropped packets.

use super::Transmitter;
use super::virtual_addresses::VirtualAddressState;
use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use crate::engine::limits::RateLimit;
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, Frame, ShardState};
use crate::packet;
use crate::packet::build::IcmpErrorKind;
use crate::packet::{L4, Packet, ParseOptions, build};
use crate::route::{NextHop, PortId, RouteKey, RouteSnapshot};
use crate::time::Now;

/// Each kind of reply has its own rate, so that a rejected stream cannot starve path MTU discovery or resets.
pub(super) struct ErrorReplyLimits {
    too_big: RateLimit,
    pub(super) resets: RateLimit,
    other_errors: RateLimit,
}

impl ErrorReplyLimits {
    pub(super) fn new(rate_per_s: u32) -> ErrorReplyLimits {
        let limit: RateLimit = RateLimit::new(rate_per_s);
        ErrorReplyLimits { too_big: limit, resets: limit, other_errors: limit }
    }
}

impl Forwarder {
    /// Counts a frame whose neighbour resolution failed, and sends ICMP host unreachable to its sender (RFC
    /// 1812 section 5.2.7.1). The worker frees the frame.
    pub fn handle_neighbour_failure<F: Frame>(&mut self, state: &mut ShardState, frame: &F, now: Now) {
        state.count_drop(DropReason::NeighbourUnresolved);
        self.report_drop_to_taps(state, frame, DropReason::NeighbourUnresolved);
        if let Some(packet) = parse_without_undoing_nat(&state.routes, frame.data(), frame.port()) {
            self.transmitter(state).send_icmp_error(
                frame.data(),
                &packet,
                frame.port(),
                IcmpErrorKind::HostUnreachable,
                now,
            );
        }
    }
}

impl Transmitter<'_> {
    /// Answers a packet with a TCP RST or an ICMP unreachable, subject to the rate limit. Used for `reject`
    /// rules (J1), for flows that NAT64 refuses, and for TCP segments that have no session.
    pub(super) fn send_reset_or_unreachable(&mut self, data: &[u8], ctx: &PacketContext, now: Now) {
        if !matches!(ctx.packet.l4_info, L4::Tcp(_)) {
            let kind = if ctx.packet.l4_info == L4::Udp {
                IcmpErrorKind::PortUnreachable
            } else {
                IcmpErrorKind::AdminProhibited
            };
            return self.send_icmp_error(data, &ctx.packet, ctx.ingress_port, kind, now);
        }
        if !self.error_reply_limits.resets.try_acquire(now) {
            self.shard.counters.error_replies_rate_limited += 1;
            return;
        }
        let Some((own_mac, sender_mac)) = reply_src_and_dst_macs(self.shard.routes, data, ctx.ingress_port)
        else {
            return;
        };
        // Parse the frame again to get the addresses and ports as received.
        let Some(received) = parse_without_undoing_nat(self.shard.routes, data, ctx.ingress_port) else {
            return;
        };
        if self.outbox.push(ctx.ingress_port, |out| build::tcp_reset(out, &received, own_mac, sender_mac)) {
            self.shard.counters.resets_sent += 1;
        }
    }

    /// Sends a rate-limited ICMP error out of the packet's ingress interface, to the neighbour that sent the
    /// packet (RFC 1812 section 4.3.2.8, RFC 4443 section 2.4 f). Sends nothing if neither the node nor a
    /// group on the interface has an address of the packet's family.
    pub(super) fn send_icmp_error(
        &mut self,
        data: &[u8],
        packet: &Packet,
        port: PortId,
        kind: IcmpErrorKind,
        now: Now,
    ) {
        let Some((own_mac, sender_mac)) = reply_src_and_dst_macs(self.shard.routes, data, port) else {
            return;
        };
        // Reversing destination NAT has replaced the source of a server's reply with the public address.
        let mut packet: Packet = *packet;
        let received = packet::peek_tuple(data);
        packet.tuple.src = received.map_or(packet.tuple.src, |received| received.src);
        let key: RouteKey = RouteKey::new(&packet.tuple.reversed(), None);
        let addressed: Addr = received.map_or(packet.tuple.dst, |received| received.dst);
        let Some(source) =
            self.virtual_addresses.icmp_error_source(self.shard.routes, &key, addressed, port, now)
        else {
            return;
        };
        let limit: &mut RateLimit = match kind {
            IcmpErrorKind::FragmentationNeeded { .. } => &mut self.error_reply_limits.too_big,
            _ => &mut self.error_reply_limits.other_errors,
        };
        if !limit.try_acquire(now) {
            self.shard.counters.error_replies_rate_limited += 1;
            return;
        }
        if self
            .outbox
            .push(port, |out| build::icmp_error(out, data, &packet, kind, own_mac, sender_mac, source))
        {
            self.shard.counters.icmp_errors_sent += 1;
        }
    }
}

impl VirtualAddressState {
    /// Returns the source address of an error to `key.dst`, which is the node's own address or its group's. Providers
    /// filter private sources, so a public address wins. Otherwise, the node's does if it is in the next hop's subnet.
    /// `addressed` is the destination of the packet that caused the error.
    pub(in crate::engine) fn icmp_error_source(
        &self,
        routes: &RouteSnapshot,
        key: &RouteKey,
        addressed: Addr,
        port: PortId,
        now: Now,
    ) -> Option<Addr> {
        // A packet from the Internet reaches a private address only through a router that translates it. That router
        // expects a private source, and not the public address of another uplink.
        let is_behind_nat: bool = key.dst.is_public() && !addressed.is_public();
        if is_behind_nat && self.nearest_address(port, addressed, false, now) == Some(addressed) {
            return Some(addressed);
        }
        let prefers_public: bool = key.dst.is_public() && !is_behind_nat;
        let hop: Option<&NextHop> = routes.reply_hop(key, key.src, |candidate| candidate.id == port);
        let next_hop: Addr = hop.and_then(|hop| hop.gateway).unwrap_or(key.dst);
        let own: Option<Addr> = routes.interface_address_towards(key, port, next_hop);
        // A link-local gateway does not show which subnet is valid beyond the link, but the destination does.
        let is_subnet_known: bool = hop.is_some() && !next_hop.is_ipv6_link_local();
        let target: Addr = if is_subnet_known { next_hop } else { key.dst };
        let Some(shared) = self.nearest_address(port, target, prefers_public, now) else { return own };
        let is_on_link = |address: Addr| routes.shares_subnet(port, address, address);
        let is_own_valid: bool = own.is_some_and(|own| match (own.is_public(), shared.is_public()) {
            (true, false) => prefers_public || is_on_link(own),
            (false, true) if prefers_public => false,
            _ => is_on_link(if is_subnet_known { next_hop } else { own }),
        });
        if is_own_valid { own } else { Some(shared) }
    }
}

/// Parses a frame as it was received, without reversing NAT.
pub(super) fn parse_without_undoing_nat(routes: &RouteSnapshot, data: &[u8], port: PortId) -> Option<Packet> {
    let accepts_partial_checksums = routes.port(port).is_some_and(|port| port.accepts_partial_checksums);
    packet::parse(data, ParseOptions { accepts_partial_checksums }).ok()
}

/// Returns the source and destination MAC addresses for a reply to a received frame.
pub(super) fn reply_src_and_dst_macs(
    routes: &RouteSnapshot,
    data: &[u8],
    port: PortId,
) -> Option<(Mac, Mac)> {
    let own_mac = routes.port(port)?.mac;
    let sender_mac = data.get(6..12)?.try_into().ok()?;
    Some((own_mac, Mac(sender_mac)))
}
