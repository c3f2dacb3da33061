//! Rewrites packets in place for forwarding: MAC addresses, TTL or hop limit, the MSS option of a SYN, NAT
//! addresses and ports, and offloaded checksums. Also converts echo requests into replies.

use super::icmp_type::{self, IcmpClass, classify_icmp_type};
use super::{Fragment, Packet, TcpHeaderFields, checksum, ethernet, ipv6, network, payload, sctp, tcp};
use crate::addr::{Addr, Mac, Tuple, proto};

/// Prepares `frame`, from which `packet` was parsed, for its next hop. Sets the MAC addresses, decrements the
/// TTL or hop limit (RFC 1812 section 5.3.1, RFC 8200 section 3), updates the IPv4 header checksum (RFC
/// 1624), and completes an offloaded upper-layer checksum.
///
/// The caller must answer a packet with a TTL below 2 with Time Exceeded instead of forwarding it. The TTL
/// saturates at 0.
#[inline]
pub fn prepare_for_next_hop(frame: &mut [u8], packet: &Packet, src: Mac, dst: Mac) {
    decrement_ttl(frame, packet);
    prepare_for_relay(frame, packet, src, dst);
}

/// Like [`prepare_for_next_hop`], but keeps the TTL, because the packet stays on its link.
#[inline]
pub fn prepare_for_relay(frame: &mut [u8], packet: &Packet, src: Mac, dst: Mac) {
    if let Some(macs) = frame.first_chunk_mut::<12>() {
        macs[..6].copy_from_slice(&dst.0);
        macs[6..].copy_from_slice(&src.0);
    }
    complete_offloaded_checksum(frame, packet, usize::from(packet.l4_offset));
}

/// Clamps the MSS option of a SYN to `max_mss` (J8) and updates the checksum. `packet` must have been parsed
/// from `frame`, and [`prepare_for_next_hop`] must have been applied.
///
/// A value at an odd offset straddles two 16-bit words of the checksum, so its bytes are swapped for the
/// update (RFC 1071 section 2B).
pub fn clamp_mss(frame: &mut [u8], packet: &Packet, segment: &TcpHeaderFields, max_mss: u16) {
    let (value_offset, l4) = (usize::from(segment.mss_offset), usize::from(packet.l4_offset));
    let Some(old) = segment.mss.filter(|old| *old > max_mss && value_offset >= l4 + tcp::HEADER_LEN) else {
        return;
    };
    let checksum_offset = l4 + tcp::CHECKSUM_OFFSET;
    let Some(field) = frame.get(checksum_offset..).and_then(|f| f.first_chunk::<2>()).copied() else {
        return;
    };
    let Some(value) = frame.get_mut(value_offset..value_offset + 2) else { return };
    value.copy_from_slice(&max_mss.to_be_bytes());
    let odd = (value_offset - l4) % 2 == 1;
    let (old, new) = if odd { (old.swap_bytes(), max_mss.swap_bytes()) } else { (old, max_mss) };
    let field = checksum::update_for_changed_word(u16::from_be_bytes(field), old, new);
    frame[checksum_offset..checksum_offset + 2].copy_from_slice(&field.to_be_bytes());
}

/// Overwrites TCP payload bytes at frame offset `offset` with `new`, and updates the checksum. The segment
/// keeps its length. `packet` must have been parsed from `frame`, and [`prepare_for_next_hop`] must have been
/// applied.
pub fn replace_payload(frame: &mut [u8], packet: &Packet, offset: usize, new: &[u8]) {
    let l4 = usize::from(packet.l4_offset);
    let Some(old) = frame.get_mut(offset..offset + new.len()) else { return };
    let mut delta = ChecksumDelta::default();
    for ((offset, old), new) in (offset..).zip(old).zip(new) {
        // Shift the byte to its position in its 16-bit word. The other byte does not affect the difference.
        let in_word = |byte: u8| u16::from(byte) << if (offset - l4).is_multiple_of(2) { 8 } else { 0 };
        delta.0 += u32::from(!in_word(*old)) + u32::from(in_word(*new));
        *old = *new;
    }
    let field = frame.get_mut(l4 + tcp::CHECKSUM_OFFSET..).and_then(|rest| rest.first_chunk_mut::<2>());
    field.into_iter().for_each(|field| delta.apply_to(field));
}

/// The addresses and ports that NAT writes into an IPv4 packet, or with which NAT64 translates a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NatRewrite {
    /// The new addresses and ports. For an ICMP error, only the addresses are used.
    pub tuple: Tuple,
    /// For an ICMP error, the new addresses and ports of the quoted packet.
    pub quoted_packet_tuple: Option<Tuple>,
}

/// Writes the NAT addresses and ports into an IPv4 packet. `packet` must have been parsed from `frame`, and
/// [`prepare_for_next_hop`] must have been applied. Checksums are updated incrementally (RFC 3022 section
/// 4.2), so a corrupted packet still fails verification.
pub fn apply_nat(frame: &mut [u8], packet: &Packet, nat: &NatRewrite) {
    let (header_len, end) =
        (usize::from(packet.l4_offset - packet.l3_offset), usize::from(packet.ip_end_offset));
    let Some(ip_packet) = frame.get_mut(usize::from(packet.l3_offset)..end) else { return };
    let has_ports = !matches!(packet.fragmentation, Fragment::Later(_)) && nat.quoted_packet_tuple.is_none();
    write_ipv4_tuple(ip_packet, header_len, has_ports, &nat.tuple);
    if let (Some(quoted), Some(message)) = (&nat.quoted_packet_tuple, ip_packet.get_mut(header_len..)) {
        let quote = message.get_mut(icmp_type::HEADER_LEN..).unwrap_or(&mut []);
        let header_len = quote.first().map_or(0, |first| usize::from(first & 0x0f) * 4);
        write_ipv4_tuple(quote, header_len, true, quoted);
        recompute_icmp_checksum(message);
    }
}

/// The addresses of an IPv6 packet after prefix translation. The translation is checksum-neutral (RFC 6296),
/// so no checksum changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PrefixRewrite {
    /// Source and destination.
    pub src_dst_addresses: [Addr; 2],
    /// For an ICMP error, the new source and destination of the quoted packet.
    pub quoted_packet_addresses: Option<[Addr; 2]>,
}

/// Writes the translated IPv6 addresses into `frame`, from which `packet` was parsed.
pub fn apply_prefix_translation(frame: &mut [u8], packet: &Packet, prefixes: &PrefixRewrite) {
    let quote_offset = usize::from(packet.l4_offset) + icmp_type::HEADER_LEN;
    let quoted = prefixes.quoted_packet_addresses.map(|addresses| (quote_offset, addresses));
    for (header_offset, [src, dst]) in
        [(usize::from(packet.l3_offset), prefixes.src_dst_addresses)].into_iter().chain(quoted)
    {
        let address_fields = frame
            .get_mut(header_offset + ipv6::SOURCE_ADDRESS_OFFSET..)
            .and_then(|rest| rest.first_chunk_mut::<32>());
        if let Some(address_fields) = address_fields {
            address_fields[..16].copy_from_slice(&src.0.to_be_bytes());
            address_fields[16..].copy_from_slice(&dst.0.to_be_bytes());
        }
    }
}

/// Recomputes the checksum of a modified ICMP message (IPv4 only). The checksum must have been valid before
/// the modification.
fn recompute_icmp_checksum(message: &mut [u8]) {
    if let Some(field) = message.get_mut(2..4) {
        field.fill(0);
        let sum = checksum::fold_and_complement(checksum::ones_complement_sum(message));
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
}

/// Accumulates the checksum adjustment for a series of changed 16-bit words (RFC 1624 equation 3).
#[derive(Clone, Copy, Default)]
struct ChecksumDelta(u32);

impl ChecksumDelta {
    /// Overwrites `words` with `new` and adds the change to the adjustment.
    fn replace_words(&mut self, words: &mut [u8], new: &[u8]) {
        for (old, new) in words.as_chunks_mut().0.iter_mut().zip(new.as_chunks().0) {
            self.0 += u32::from(!u16::from_be_bytes(*old)) + u32::from(u16::from_be_bytes(*new));
            *old = *new;
        }
    }

    /// Applies the adjustment to a checksum field.
    fn apply_to(self, field: &mut [u8; 2]) {
        let sum = u32::from(!u16::from_be_bytes(*field)) + self.0;
        *field = checksum::fold_and_complement(sum).to_be_bytes();
    }
}

/// Writes the addresses of `tuple` into an IPv4 packet, and the ports too if `has_ports` is set, and updates
/// the checksums. A quoted packet may be truncated, so missing fields are skipped.
fn write_ipv4_tuple(ip_packet: &mut [u8], header_len: usize, has_ports: bool, tuple: &Tuple) {
    let (Some(src), Some(dst)) = (tuple.src.to_v4(), tuple.dst.to_v4()) else { return };
    let Some((header, upper)) = ip_packet.split_at_mut_checked(header_len) else { return };
    let mut address_delta = ChecksumDelta::default();
    let Some(fixed) = header.first_chunk_mut::<20>() else { return };
    address_delta.replace_words(&mut fixed[12..16], &src);
    address_delta.replace_words(&mut fixed[16..20], &dst);
    if let Some(field) = fixed[10..].first_chunk_mut() {
        address_delta.apply_to(field);
    }
    if !has_ports {
        return;
    }
    // The TCP and UDP checksums also cover the addresses, through the pseudo-header.
    let mut delta = address_delta;
    let checksum_offset = match tuple.protocol {
        proto::TCP | proto::UDP => {
            let ports = upper.get_mut(..4).unwrap_or(&mut []);
            delta.replace_words(
                ports,
                &(u32::from(tuple.src_port) << 16 | u32::from(tuple.dst_port)).to_be_bytes(),
            );
            if tuple.protocol == proto::TCP { tcp::CHECKSUM_OFFSET } else { payload::UDP_CHECKSUM_OFFSET }
        }
        proto::ICMP => {
            let Some(IcmpClass::Query { is_reply, .. }) =
                upper.first().map(|kind| classify_icmp_type(proto::ICMP, *kind))
            else {
                return;
            };
            let id = if is_reply { tuple.dst_port } else { tuple.src_port };
            delta = ChecksumDelta::default();
            delta.replace_words(upper.get_mut(4..6).unwrap_or(&mut []), &id.to_be_bytes());
            2
        }
        _ => return,
    };
    let Some(field) = upper.get_mut(checksum_offset..).and_then(|rest| rest.first_chunk_mut::<2>()) else {
        return;
    };
    // In UDP, 0 means that there is no checksum (RFC 768).
    let is_udp = tuple.protocol == proto::UDP;
    if is_udp && *field == [0; 2] {
        return;
    }
    delta.apply_to(field);
    if is_udp && *field == [0; 2] {
        *field = [0xff; 2];
    }
}

/// Converts an echo request in place into the echo reply to its sender (RFC 792, RFC 4443 section 4.2). `l4`
/// is the offset of the ICMP header, and the frame must have no VLAN tag. Returns `None`, with the frame
/// unchanged, if it is not an echo request.
pub fn convert_to_echo_reply(frame: &mut [u8], l4: usize) -> Option<()> {
    let (front, message) = frame.split_at_mut_checked(l4)?;
    let (link, ip) = front.split_first_chunk_mut::<{ ethernet::HEADER_LEN }>()?;
    let icmp = message.first_chunk_mut::<4>()?;
    let old = u16::from_be_bytes([icmp[0], icmp[1]]);
    let new = match (ip.first()? >> 4, old) {
        (4, 0x0800) => {
            let h = ip.first_chunk_mut::<20>()?;
            let (src, dst) = h[12..].split_at_mut(4);
            src.swap_with_slice(dst);
            let before = u16::from_be_bytes([h[8], h[9]]);
            h[8] = network::DEFAULT_TTL;
            let field = checksum::update_for_changed_word(
                u16::from_be_bytes([h[10], h[11]]),
                before,
                u16::from_be_bytes([h[8], h[9]]),
            );
            h[10..12].copy_from_slice(&field.to_be_bytes());
            0
        }
        (6, 0x8000) => {
            let h = ip.first_chunk_mut::<{ ipv6::HEADER_LEN }>()?;
            let (src, dst) = h[8..].split_at_mut(16);
            src.swap_with_slice(dst);
            h[7] = network::DEFAULT_TTL;
            0x8100
        }
        _ => return None,
    };
    let field = checksum::update_for_changed_word(u16::from_be_bytes([icmp[2], icmp[3]]), old, new);
    icmp[..2].copy_from_slice(&new.to_be_bytes());
    icmp[2..].copy_from_slice(&field.to_be_bytes());
    let (dst, src) = link[..12].split_at_mut(6);
    dst.swap_with_slice(src);
    Some(())
}

#[inline(always)]
fn decrement_ttl(frame: &mut [u8], packet: &Packet) {
    let header = frame.get_mut(usize::from(packet.l3_offset)..).unwrap_or(&mut []);
    if !packet.is_v4 {
        if let Some(h) = header.first_chunk_mut::<8>() {
            h[7] = h[7].saturating_sub(1);
        }
    } else if let Some(h) = header.first_chunk_mut::<12>() {
        let old = u16::from_be_bytes([h[8], h[9]]);
        h[8] = h[8].saturating_sub(1);
        let new = u16::from_be_bytes([h[8], h[9]]);
        let field = checksum::update_for_changed_word(u16::from_be_bytes([h[10], h[11]]), old, new);
        h[10..12].copy_from_slice(&field.to_be_bytes());
    }
}

/// Writes the offloaded checksum that the parser computed for `packet`, if any, into `bytes`. `l4` is the
/// offset of the upper-layer header. Does nothing if the field lies outside `bytes`.
#[inline]
pub(super) fn complete_offloaded_checksum(bytes: &mut [u8], packet: &Packet, l4: usize) {
    if let Some(missing) = packet.pending_checksum {
        let field = l4 + usize::from(missing.field_offset);
        if let Some(field) = bytes.get_mut(field..field + 2) {
            field.copy_from_slice(&missing.completed_checksum.to_be_bytes());
        }
    }
    if let Some(crc) = packet.pending_sctp_crc {
        let field = l4 + sctp::CHECKSUM_OFFSET;
        if let Some(field) = bytes.get_mut(field..field + 4) {
            field.copy_from_slice(&crc.to_le_bytes());
        }
    }
}
