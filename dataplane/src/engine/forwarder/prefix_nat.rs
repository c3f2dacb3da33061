//! Applies IPv6 prefix translation to received and forwarded packets.

use crate::addr::Addr;
use crate::engine::packet_context::PacketContext;
use crate::engine::{Frame, ShardState};
use crate::packet::rewrite::{self, PrefixRewrite};
use crate::packet::{L4, Packet};
use crate::session::Direction;
use crate::table::SlotId;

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
    state: &ShardState,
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
        state.nat.public_ipv6_address(&state.sessions, slot, direction, host).or_else(for_hairpin)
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
    if ctx.is_prefix_translated || public_src.is_some() {
        let prefixes = PrefixRewrite {
            src_dst_addresses: [public_src.unwrap_or(tuple.src), tuple.dst],
            quoted_packet_addresses,
        };
        rewrite::apply_prefix_translation(frame.data_mut(), &ctx.packet, &prefixes);
    }
}
