//! Packet egress: header rewriting, MSS clamping, fragmentation, and the TTL and MTU checks.

use super::Transmitter;
use super::prefix_nat::apply_prefix_translation;
use crate::drops::DropReason;
use crate::engine::packet_context::PacketContext;
use crate::engine::translation::Translation;
use crate::engine::{Forwarder, Frame, ShardState, Verdict};
use crate::packet::build::{self, IcmpErrorKind};
use crate::packet::rewrite::NatRewrite;
use crate::packet::{self, L4, Packet};
use crate::route::{Egress, TUNNEL_PORT};
use crate::session::Direction;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::TcpPolicy;

impl Transmitter<'_> {
    /// Rewrites the frame's headers and counts it as forwarded. A packet that exceeds the egress MTU is
    /// fragmented if allowed. `nat_rewrite` holds the translated addresses and ports, or is `None` without
    /// NAT.
    pub(super) fn forward_packet<F: Frame>(
        &mut self,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        egress: &Egress,
        nat_rewrite: Option<&NatRewrite>,
        clamped_mss: Option<u16>,
    ) -> Verdict {
        packet::rewrite::prepare_for_next_hop(frame.data_mut(), &ctx.packet, egress.src_mac, egress.dst_mac);
        if let (Some(max_mss), L4::Tcp(segment)) = (clamped_mss, &ctx.packet.l4_info) {
            packet::rewrite::clamp_mss(frame.data_mut(), &ctx.packet, segment, max_mss);
        }
        if let Some(rewrite) = nat_rewrite.filter(|it| it.tuple.dst.is_v4() != ctx.packet.is_v4) {
            return self.send_translated(frame.data_mut(), &ctx.packet, egress, rewrite);
        }
        // The gateway's node finds the session by the original headers, and translates them itself.
        if !egress.is_relay {
            if let Some(nat_rewrite) = nat_rewrite {
                packet::rewrite::apply_nat(frame.data_mut(), &ctx.packet, nat_rewrite);
            }
            apply_prefix_translation(&self.shard, frame, ctx, slot, direction);
        }
        if ctx.exceeds_mtu(egress) {
            let verdict = self.send_fragments(frame.data(), &ctx.packet, egress);
            if verdict != Verdict::Consumed {
                return verdict;
            }
        }
        self.shard.counters.forwarded_packets += 1;
        self.shard.counters.forwarded_bytes += u64::from(ctx.packet.ip_len());
        if ctx.exceeds_mtu(egress) { Verdict::Consumed } else { Verdict::Transmit(egress.port) }
    }

    /// Fragments an IPv4 packet that is already rewritten for egress, and queues the fragments in the outbox
    /// (RFC 791 section 3.2).
    pub(super) fn send_fragments(&mut self, data: &[u8], packet: &Packet, egress: &Egress) -> Verdict {
        self.shard.counters.packets_fragmented += 1;
        let mtu = u16::try_from(egress.mtu).unwrap_or(u16::MAX);
        let Some(mut fragments) = build::ipv4_fragments(data, packet, mtu) else {
            return Verdict::Drop(DropReason::TooBig);
        };
        if fragments.remaining_fragment_count() > self.outbox.free_forwarding_slots() {
            return Verdict::Drop(DropReason::TransmitFull);
        }
        while self.outbox.push_forwarded(egress.port, |out| fragments.write_next(out)) {}
        Verdict::Consumed
    }

    /// Sends an ICMP error and fails with a drop verdict if the TTL or hop limit expires here (RFC 1812 section 5.3.1,
    /// RFC 4443 section 3.3), or if the packet exceeds the egress MTU and must not be fragmented (RFC 1191, RFC 8201).
    #[inline(always)]
    pub(super) fn check_ttl_and_mtu(
        &mut self,
        data: &[u8],
        ctx: &PacketContext,
        egress: &Egress,
        translation: Translation,
        now: Now,
    ) -> Result<(), Verdict> {
        let (kind, reason) = if ctx.packet.ttl <= 1 {
            (IcmpErrorKind::TimeExceeded, DropReason::TtlExpired)
        } else if let Some(mtu) = translation.mtu_to_report(&ctx.packet, egress.mtu) {
            (
                IcmpErrorKind::FragmentationNeeded { mtu: u16::try_from(mtu).unwrap_or(u16::MAX) },
                DropReason::TooBig,
            )
        } else {
            return Ok(());
        };
        self.send_icmp_error(data, &ctx.packet, ctx.ingress_port, kind, now);
        Err(Verdict::Drop(reason))
    }
}

impl Forwarder {
    /// Forwards a packet of a session, with the session's NAT and the MSS clamp of its path.
    #[inline(always)]
    pub(super) fn forward_in_session<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        ctx: &PacketContext,
        (slot, direction): (SlotId, Direction),
        egress: &Egress,
    ) -> Verdict {
        let nat_rewrite = state.nat.nat_rewrite(&state.sessions, slot, direction);
        let mut clamped_mss = None;
        if let L4::Tcp(segment) = &ctx.packet.l4_info
            && let Some(mss) = segment.mss
            && let Some(max_mss) = mss_limit(state, ctx, (slot, direction), egress).filter(|it| *it < mss)
        {
            // The session shows the value that the receiver saw.
            state.sessions.cold_mut(slot).tracking_by_direction[direction].mss = max_mss;
            clamped_mss = Some(max_mss);
        }
        self.transmitter(state).forward_packet(
            frame,
            ctx,
            (slot, direction),
            egress,
            nat_rewrite.as_ref(),
            clamped_mss,
        )
    }
}

/// Returns the MSS clamp for a SYN on this path (J8), or `None` if there is none. If the path enters or
/// leaves a VPN tunnel, the MSS is also clamped to fit the tunnel MTU, because the hosts of a site-to-site
/// VPN are unaware of the tunnel. The same applies to an interface that forwards less than its link's MTU.
fn mss_limit(
    state: &ShardState,
    ctx: &PacketContext,
    (slot, direction): (SlotId, Direction),
    egress: &Egress,
) -> Option<u16> {
    let (tcp, routes): (&TcpPolicy, _) = (state.policy.as_ref()?.tcp(), &state.routes);
    let (from_tunnel, to_tunnel) = (ctx.ingress_port == TUNNEL_PORT, egress.port == TUNNEL_PORT);
    let route_back = || state.router().current_route(slot, direction.opposite()).resolution;
    let mtus: [Option<u32>; 5] = [
        routes.mtu_limit(ctx.ingress_port),
        routes.mtu_limit(egress.port),
        from_tunnel.then(|| routes.tunnel_to(ctx.packet.tuple.src)).flatten().map(|tunnel| tunnel.mtu.into()),
        (to_tunnel || tcp.mss_fits_mtu).then_some(egress.mtu),
        tcp.mss_fits_mtu.then(|| routes.mtu_of(route_back())).flatten(),
    ];
    // In both directions of NAT64, the tuple is IPv6, where the headers are longer.
    let headers_len: u32 = if ctx.packet.tuple.src.is_v4() { 40 } else { 60 };
    let fitting_mss =
        mtus.into_iter().flatten().min().and_then(|mtu| mtu.saturating_sub(headers_len).try_into().ok());
    let configured_mss = tcp.mss_tunnel.filter(|_| from_tunnel || to_tunnel).or(tcp.mss_max);
    fitting_mss.into_iter().chain(configured_mss).min()
}
