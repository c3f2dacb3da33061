//! Translates ICMP errors and the packets that they quote (RFC 7915 sections 4.2, 4.3, 5.2 and 5.3).

use super::ip_header::{self, FragmentPosition, IpFields, header_growth};
use super::{ipv6_mtu_for, upper_layer, write_headers};
use crate::addr::{Tuple, proto};
use crate::packet::embedded::{self, QuotedIpHeader};
use crate::packet::icmp_type::{ERROR_LEN_MAX_V4, ERROR_LEN_MAX_V6, HEADER_LEN};
use crate::packet::rewrite::NatRewrite;
use crate::packet::{Packet, checksum, ipv4, ipv6};

/// The common MTUs that matter to IPv6, for routers that report none (RFC 1191 section 7).
const MTU_PLATEAUS: [u32; 6] = [32_000, 17_914, 8_166, 4_352, 2_002, 1_492];
/// A quote that extensions follow has at least this length (RFC 4884 section 4).
const EXTENDED_QUOTE_LEN_MIN: usize = 128;

/// The packet that an error quotes.
struct Quote<'a> {
    fields: IpFields,
    addresses: &'a [u8],
    /// The length that the upper layer had in the packet. `payload` is its beginning.
    payload_len: usize,
    payload: &'a [u8],
}

/// Writes the translation of the ICMP error `packet` as a frame, and returns its length. Returns `None` if the
/// other family has no such error. The arguments are like those of [`super::translate`].
///
/// The result has no extensions (RFC 4884), and is truncated to the length that its family allows.
pub fn translate_error(
    out: &mut [u8],
    frame: &[u8],
    packet: &Packet,
    rewrite: &NatRewrite,
    ipv4_id: u16,
    egress_mtu: u32,
) -> Option<usize> {
    let message: &[u8] = frame.get(packet.l4_offset.into()..packet.ip_end_offset.into())?;
    let (old_header, body) = message.split_first_chunk::<HEADER_LEN>()?;
    let quote: Quote<'_> = read_quote(without_extensions(old_header, body, packet.is_v4), packet.is_v4)?;
    let (header, protocol, len_max): ([u8; HEADER_LEN], u8, usize) = match packet.is_v4 {
        true => (icmpv6_header(old_header, &quote, egress_mtu)?, proto::ICMPV6, ERROR_LEN_MAX_V6),
        false => (icmpv4_header(old_header, &quote, egress_mtu)?, proto::ICMP, ERROR_LEN_MAX_V4),
    };
    let (tuple, quoted): (Tuple, Tuple) = (Tuple { protocol, ..rewrite.tuple }, rewrite.quoted_packet_tuple?);
    let mut fields: IpFields = IpFields::read(frame.get(packet.l3_offset.into()..)?)?;
    fields.id = ipv4_id.into();
    let payload_offset: usize = HEADER_LEN + quote.fields.header_len(&quoted);
    let room: usize =
        len_max.min(egress_mtu as usize).checked_sub(fields.header_len(&tuple) + payload_offset)?;
    let payload: &[u8] = quote.payload.get(..room).unwrap_or(quote.payload);

    let len: usize = payload_offset + payload.len();
    let start: usize = write_headers(out, frame.first_chunk()?, &fields, &tuple, len)?;
    let message: &mut [u8] = out.get_mut(start..start + len)?;
    message[..HEADER_LEN].copy_from_slice(&header);
    quote.fields.write(&mut message[HEADER_LEN..], &quoted, quote.payload_len)?;
    message[payload_offset..].copy_from_slice(payload);
    upper_layer::translate_header(
        &mut message[payload_offset..],
        quote.payload_len,
        quote.addresses,
        &quoted,
    )?;
    let pseudo_header: u32 = if packet.is_v4 {
        checksum::pseudo_header_sum(tuple.src, tuple.dst, protocol, len as u32)
    } else {
        0
    };
    let field: u16 = checksum::fold_and_complement(checksum::ones_complement_sum(message) + pseudo_header);
    message[2..4].copy_from_slice(&field.to_be_bytes());
    Some(start + len)
}

fn without_extensions<'a>(header: &[u8; HEADER_LEN], body: &'a [u8], is_v4: bool) -> &'a [u8] {
    let len: usize = match (is_v4, header[0]) {
        (true, _) => 4 * usize::from(header[5]),
        (false, 1 | 3) => 8 * usize::from(header[4]),
        (false, _) => 0,
    };
    body.get(..len).filter(|_| len >= EXTENDED_QUOTE_LEN_MIN).unwrap_or(body)
}

/// Returns `None` for a later fragment, which has no ports by which a session could be found.
fn read_quote(bytes: &[u8], is_v4: bool) -> Option<Quote<'_>> {
    let QuotedIpHeader { fragment_header, payload, is_later_fragment, .. } =
        embedded::parse_ip_header(bytes, is_v4)?;
    let (h, mut fields): (&[u8; 8], IpFields) =
        (bytes.first_chunk().filter(|_| !is_later_fragment)?, IpFields::read(bytes)?);
    let word = |at: usize| u16::from_be_bytes([h[at], h[at + 1]]);
    let (total_len, has_more): (usize, bool) = match is_v4 {
        true => (word(2).into(), word(6) & ipv4::FLAG_MORE_FRAGMENTS != 0),
        false => (ipv6::HEADER_LEN + usize::from(word(4)), fragment_header.is_some_and(|it| it[3] & 1 != 0)),
    };
    if let Some([.., a, b, c, d]) = fragment_header {
        fields.id = u32::from_be_bytes([*a, *b, *c, *d]);
    }
    fields.fragment = has_more.then_some(FragmentPosition { offset: 0, has_more });
    let payload_len: usize = total_len.checked_sub(bytes.len() - payload.len())?;
    // A short packet may be padded.
    let payload: &[u8] = payload.get(..payload_len).unwrap_or(payload);
    Some(Quote { fields, addresses: ip_header::addresses(bytes)?, payload_len, payload })
}

/// Returns the ICMPv6 header for an ICMP header, without its checksum.
fn icmpv6_header(old: &[u8; HEADER_LEN], quote: &Quote<'_>, egress_mtu: u32) -> Option<[u8; HEADER_LEN]> {
    const NEXT_HEADER_OFFSET: u32 = 6;
    Some(match (old[0], old[1]) {
        (3, 0 | 1 | 5..=8 | 11 | 12) => header(1, 0, 0),
        (3, 2) => header(4, 1, NEXT_HEADER_OFFSET),
        (3, 3) => header(1, 4, 0),
        (3, 4) => {
            let is_below_packet = |mtu: &u32| (*mtu as usize) < ipv4::HEADER_LEN + quote.payload_len;
            let mtu: u32 = match u16::from_be_bytes([old[6], old[7]]) {
                0 => MTU_PLATEAUS.into_iter().find(is_below_packet).unwrap_or(0),
                mtu => mtu.into(),
            };
            header(2, 0, ipv6_mtu_for(mtu.min(egress_mtu.saturating_sub(header_growth(false)))))
        }
        (3, 9 | 10 | 13 | 15) => header(1, 1, 0),
        (11, code) => header(3, code, 0),
        (12, 0 | 2) => {
            let pointer: u32 = match old[4] {
                same @ (0 | 1) => same.into(),
                2 | 3 => 4,
                8 => 7,
                9 => NEXT_HEADER_OFFSET,
                12..=15 => 8,
                16..=19 => 24,
                _ => return None,
            };
            header(4, 0, pointer)
        }
        _ => return None,
    })
}

/// Returns the ICMP header for an ICMPv6 header, without its checksum.
fn icmpv4_header(old: &[u8; HEADER_LEN], quote: &Quote<'_>, egress_mtu: u32) -> Option<[u8; HEADER_LEN]> {
    let value: u32 = u32::from_be_bytes([old[4], old[5], old[6], old[7]]);
    Some(match (old[0], old[1]) {
        (1, 0 | 2 | 3) => header(3, 1, 0),
        (1, 1) => header(3, 10, 0),
        (1, 4) => header(3, 3, 0),
        (2, _) => {
            // A lower value is invalid (RFC 8201 section 4).
            let mtu: u32 = value.max(super::IPV6_MTU_MIN) - header_growth(quote.fields.fragment.is_some());
            header(3, 4, mtu.min(egress_mtu).min(u16::MAX.into()))
        }
        (3, code) => header(11, code, 0),
        (4, 0) => {
            let pointer: u32 = match value {
                0 | 1 => value,
                4 | 5 => 2,
                6 => 9,
                7 => 8,
                8..=23 => 12,
                24..=39 => 16,
                _ => return None,
            };
            header(12, 0, pointer << 24)
        }
        (4, 1) => header(3, 2, 0),
        _ => return None,
    })
}

fn header(kind: u8, code: u8, rest: u32) -> [u8; HEADER_LEN] {
    let [a, b, c, d] = rest.to_be_bytes();
    [kind, code, 0, 0, a, b, c, d]
}
