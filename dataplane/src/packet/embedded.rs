//! Parses the packet that is quoted in an ICMP error.
//!
//! The quoted packet is truncated: RFC 792 guarantees eight bytes of payload, and RFC 4443 as much as fits.
//! Its TTL has also changed, and its checksums may be incomplete. Lengths and checksums are therefore not
//! verified. The fields that are read must be present, and the packet must be of a kind that can trigger an
//! error.

use super::icmp_type::IcmpClass;
use super::{icmp_type, ipv4, ipv6};
use crate::addr::{Addr, Tuple, proto};

/// RFC 792: "the first 64 bits of the original datagram's data".
const QUOTED_PAYLOAD_LEN_MIN: usize = 8;

/// The fields extracted from a quoted packet.
pub(super) struct QuotedPacket {
    pub(super) tuple: Tuple,
    /// TCP sequence number.
    pub(super) tcp_seq: Option<u32>,
}

/// Network header of the quoted packet.
pub(super) struct QuotedIpHeader<'a> {
    src: Addr,
    dst: Addr,
    protocol: u8,
    pub(super) is_later_fragment: bool,
    /// The fragment header of an IPv6 packet.
    pub(super) fragment_header: Option<&'a [u8; 8]>,
    /// The rest of the quote, from the upper-layer header on.
    pub(super) payload: &'a [u8],
}

/// Parses the packet quoted in an ICMP error (if `v4`) or an ICMPv6 error. Returns `None` if it is malformed.
pub(super) fn parse(quote: &[u8], v4: bool) -> Option<QuotedPacket> {
    let QuotedIpHeader { src, dst, protocol, is_later_fragment, payload, .. } = parse_ip_header(quote, v4)?;
    let (src_port, dst_port, tcp_seq) =
        if is_later_fragment { (0, 0, None) } else { parse_ports_and_seq(protocol, v4, payload)? };
    Some(QuotedPacket { tuple: Tuple { src, dst, src_port, dst_port, protocol }, tcp_seq })
}

pub(super) fn parse_ip_header(quote: &[u8], v4: bool) -> Option<QuotedIpHeader<'_>> {
    if v4 { parse_ipv4_header(quote) } else { parse_ipv6_header(quote) }
}

fn parse_ipv4_header(quote: &[u8]) -> Option<QuotedIpHeader<'_>> {
    let h = quote.first_chunk::<{ ipv4::HEADER_LEN }>()?;
    let header_len = usize::from(h[0] & 0x0f) * 4;
    if h[0] >> 4 != 4 || header_len < ipv4::HEADER_LEN {
        return None;
    }
    Some(QuotedIpHeader {
        src: Addr::from_v4([h[12], h[13], h[14], h[15]]),
        dst: Addr::from_v4([h[16], h[17], h[18], h[19]]),
        protocol: h[9],
        is_later_fragment: u16::from_be_bytes([h[6], h[7]]) & 0x1fff != 0,
        fragment_header: None,
        payload: quote.get(header_len..)?,
    })
}

fn parse_ipv6_header(quote: &[u8]) -> Option<QuotedIpHeader<'_>> {
    let (h, mut payload) = quote.split_first_chunk::<{ ipv6::HEADER_LEN }>()?;
    if h[0] >> 4 != 6 {
        return None;
    }
    let src = Addr(u128::from_be_bytes(*h[8..].first_chunk()?));
    let dst = Addr(u128::from_be_bytes(*h[24..].first_chunk()?));
    // An IPv4-mapped address here would match an IPv4 session.
    if src.is_v4() || dst.is_v4() {
        return None;
    }
    let mut protocol = h[6];
    let mut is_later_fragment = false;
    let mut fragment_header: Option<&[u8; 8]> = None;
    let mut extensions = 0;
    while ipv6::is_extension(protocol) && !is_later_fragment {
        if extensions == ipv6::EXTENSION_HEADERS_MAX {
            return None;
        }
        extensions += 1;
        let head = payload.first_chunk::<8>()?;
        fragment_header = fragment_header.or((protocol == ipv6::FRAGMENT).then_some(head));
        is_later_fragment =
            protocol == ipv6::FRAGMENT && u16::from_be_bytes([head[2], head[3]]) & 0xfff8 != 0;
        payload = payload.get(ipv6::extension_len(protocol, head[1])..)?;
        protocol = head[0];
    }
    Some(QuotedIpHeader { src, dst, protocol, is_later_fragment, fragment_header, payload })
}

/// Returns the ports and, for TCP, the sequence number. Returns `None` if the header is truncated, is ICMP of
/// the other IP version, or is itself an ICMP error, because an error never triggers another error (RFC 1122
/// section 3.2.2).
fn parse_ports_and_seq(protocol: u8, v4: bool, payload: &[u8]) -> Option<(u16, u16, Option<u32>)> {
    match protocol {
        proto::TCP | proto::UDP | proto::SCTP => {
            let h = payload.first_chunk::<QUOTED_PAYLOAD_LEN_MIN>()?;
            let seq = u32::from_be_bytes([h[4], h[5], h[6], h[7]]);
            Some((
                u16::from_be_bytes([h[0], h[1]]),
                u16::from_be_bytes([h[2], h[3]]),
                (protocol == proto::TCP).then_some(seq),
            ))
        }
        proto::ICMP | proto::ICMPV6 if v4 != (protocol == proto::ICMP) => None,
        proto::ICMP | proto::ICMPV6 => match icmp_type::classify_icmp_type(protocol, *payload.first()?) {
            IcmpClass::Error => None,
            IcmpClass::Other => Some((0, 0, None)),
            IcmpClass::Query { pseudo_port, is_reply } => {
                let h = payload.first_chunk::<QUOTED_PAYLOAD_LEN_MIN>()?;
                let id = u16::from_be_bytes([h[4], h[5]]);
                let (src_port, dst_port) = icmp_type::query_pseudo_ports(id, pseudo_port, is_reply);
                Some((src_port, dst_port, None))
            }
        },
        _ => Some((0, 0, None)),
    }
}
