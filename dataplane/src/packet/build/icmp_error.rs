//! Builds ICMP and ICMPv6 errors (RFC 792, RFC 1812 section 4.3.2, RFC 4443 section 2.4).

use super::FrameHeaders;
use crate::addr::{Addr, Mac, proto};
use crate::packet::network::DEFAULT_TTL;
use crate::packet::{Fragment, L4, Packet, checksum, ethernet, icmp_type, ipv4, ipv6, rewrite};

/// Errors are sent with precedence 6, internetwork control (RFC 1812 section 4.3.2.5).
const ERROR_TRAFFIC_CLASS: u8 = 0xc0;

/// The reason that an ICMP error gives for not delivering a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IcmpErrorKind {
    /// The TTL or hop limit expired.
    TimeExceeded,
    /// The packet exceeds the egress MTU: Fragmentation Needed (RFC 1191), or Packet Too Big in IPv6.
    FragmentationNeeded {
        /// MTU of the egress link, in bytes of IP packet.
        mtu: u16,
    },
    /// There is no route to the destination.
    NetUnreachable,
    /// The next hop does not respond.
    HostUnreachable,
    /// Nothing is listening on the destination port.
    PortUnreachable,
    /// A rule rejected the packet (RFC 1812 section 5.2.7.1).
    AdminProhibited,
}

impl IcmpErrorKind {
    /// Returns the ICMP type, the code, and the four header bytes that follow the checksum.
    fn type_code_rest_of_header(self, v4: bool) -> (u8, u8, [u8; 4]) {
        let (kind, code) = match (self, v4) {
            (IcmpErrorKind::TimeExceeded, true) => (11, 0),
            (IcmpErrorKind::TimeExceeded, false) => (3, 0),
            (IcmpErrorKind::FragmentationNeeded { .. }, true) => (3, 4),
            (IcmpErrorKind::FragmentationNeeded { .. }, false) => (2, 0),
            (IcmpErrorKind::NetUnreachable, true) => (3, 0),
            (IcmpErrorKind::NetUnreachable, false) => (1, 0),
            (IcmpErrorKind::HostUnreachable, true) => (3, 1),
            (IcmpErrorKind::HostUnreachable, false) => (1, 3),
            (IcmpErrorKind::PortUnreachable, true) => (3, 3),
            (IcmpErrorKind::PortUnreachable, false) => (1, 4),
            (IcmpErrorKind::AdminProhibited, true) => (3, 13),
            (IcmpErrorKind::AdminProhibited, false) => (1, 1),
        };
        let mtu = match self {
            IcmpErrorKind::FragmentationNeeded { mtu } => u32::from(mtu),
            _ => 0,
        };
        (kind, code, mtu.to_be_bytes())
    }
}

/// Writes an ICMP error about `packet`, from the address `source` to the packet's sender. `original` is the
/// frame as received, before [`rewrite::prepare_for_next_hop`].
///
/// The error quotes the packet as received, except that an offloaded checksum is completed, because the
/// sender's stack accepts no other value. Returns `None` for packets that must not trigger an error: ICMP
/// errors and redirects, non-first fragments, and link-layer or IP multicast and broadcast.
pub fn icmp_error(
    out: &mut [u8],
    original: &[u8],
    packet: &Packet,
    kind: IcmpErrorKind,
    src_mac: Mac,
    dst_mac: Mac,
    source: Addr,
) -> Option<usize> {
    if !is_icmp_error_allowed(original, packet) || source.is_v4() != packet.is_v4 {
        return None;
    }
    let (protocol, ip_header_len, len_max) = if packet.is_v4 {
        (proto::ICMP, ipv4::HEADER_LEN, icmp_type::ERROR_LEN_MAX_V4)
    } else {
        (proto::ICMPV6, ipv6::HEADER_LEN, icmp_type::ERROR_LEN_MAX_V6)
    };
    let quote_max = len_max - ip_header_len - icmp_type::HEADER_LEN;
    let ip_packet = original.get(usize::from(packet.l3_offset)..usize::from(packet.ip_end_offset))?;
    let quote = ip_packet.get(..quote_max).unwrap_or(ip_packet);

    let headers = FrameHeaders {
        src_mac,
        dst_mac,
        src: source,
        dst: packet.tuple.src,
        protocol,
        traffic_class: ERROR_TRAFFIC_CLASS,
        hop_limit: DEFAULT_TTL,
    };
    let message_len = icmp_type::HEADER_LEN + quote.len();
    let start = headers.write(out, message_len)?;
    let message = out.get_mut(start..start + message_len)?;
    let (kind, code, rest) = kind.type_code_rest_of_header(packet.is_v4);
    let (header, body) = message.split_first_chunk_mut::<{ icmp_type::HEADER_LEN }>()?;
    header[..4].copy_from_slice(&[kind, code, 0, 0]);
    header[4..].copy_from_slice(&rest);
    body.copy_from_slice(quote);
    rewrite::complete_offloaded_checksum(body, packet, usize::from(packet.l4_offset - packet.l3_offset));

    let pseudo = if packet.is_v4 { 0 } else { headers.pseudo_header_sum(message_len) };
    let field = checksum::fold_and_complement(checksum::ones_complement_sum(message) + pseudo);
    message.get_mut(2..4)?.copy_from_slice(&field.to_be_bytes());
    Some(start + message_len)
}

/// Returns true if an ICMP error may be sent about this packet (RFC 1122 section 3.2.2, RFC 1812 section
/// 4.3.2.7, RFC 4443 section 2.4 (e)). The parser has already rejected source and destination addresses that
/// are not unicast.
fn is_icmp_error_allowed(original: &[u8], packet: &Packet) -> bool {
    let is_multicast = original.first().is_none_or(|first| first & 1 != 0);
    let is_error_or_redirect = match packet.l4_info {
        L4::IcmpError(_) => true,
        // Types 5 (IPv4) and 137 (IPv6) are redirects. Every ICMPv6 type below 128 is an error, even if
        // unknown.
        L4::IcmpOther { icmp_type, .. } if packet.is_v4 => icmp_type == 5,
        L4::IcmpOther { icmp_type, .. } => icmp_type < 128 || icmp_type == 137,
        _ => false,
    };
    !is_multicast
        && !is_error_or_redirect
        && !matches!(packet.fragmentation, Fragment::Later(_))
        && usize::from(packet.l3_offset) >= ethernet::HEADER_LEN
        && packet.l4_offset >= packet.l3_offset
}
