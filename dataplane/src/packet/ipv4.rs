//! Parses IPv4 (RFC 791) headers, options and fragment fields.

use super::checksum;
use super::icmp_type::{IcmpClass, classify_icmp_type};
use super::network::{FragmentFields, IpHeader, reject_martian_v4};
use crate::addr::{Addr, proto};
use crate::drops::DropReason;

/// Length of a header without options.
pub(super) const HEADER_LEN: usize = 20;

pub(super) const FLAG_DONT_FRAGMENT: u16 = 0x4000;
pub(super) const FLAG_MORE_FRAGMENTS: u16 = 0x2000;
pub(super) const FRAGMENT_OFFSET_MASK: u16 = 0x1fff;

const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_LOOSE_SOURCE_ROUTE: u8 = 131;
const OPTION_STRICT_SOURCE_ROUTE: u8 = 137;

/// Parses and validates the IPv4 header at offset `l3_offset`.
#[inline]
pub(super) fn parse<const MULTICAST: bool>(frame: &[u8], l3_offset: usize) -> Result<IpHeader, DropReason> {
    let packet = frame.get(l3_offset..).unwrap_or(&[]);
    let h = packet.first_chunk::<HEADER_LEN>().ok_or(DropReason::Ipv4Malformed)?;
    let header_len = usize::from(h[0] & 0x0f) * 4;
    let total_len = usize::from(u16::from_be_bytes([h[2], h[3]]));
    let packet_end_offset = l3_offset + total_len;
    if h[0] >> 4 != 4
        || header_len < HEADER_LEN
        || total_len < header_len
        || total_len > packet.len()
        || packet_end_offset > usize::from(u16::MAX)
    {
        return Err(DropReason::Ipv4Malformed);
    }
    let options = packet.get(HEADER_LEN..header_len).ok_or(DropReason::Ipv4Malformed)?;
    let options_sum = if options.is_empty() { 0 } else { checksum::ones_complement_sum(options) };
    if checksum::fold(checksum::sum_ipv4_header(h) + options_sum) != 0xffff {
        return Err(DropReason::Ipv4Checksum);
    }
    check_options(options)?;
    let src = [h[12], h[13], h[14], h[15]];
    let dst = [h[16], h[17], h[18], h[19]];
    let flags = u16::from_be_bytes([h[6], h[7]]);
    let is_icmp_error = || {
        h[9] == proto::ICMP
            && flags & (FLAG_MORE_FRAGMENTS | FRAGMENT_OFFSET_MASK) == 0
            && packet
                .get(header_len)
                .is_some_and(|kind| matches!(classify_icmp_type(proto::ICMP, *kind), IcmpClass::Error))
    };
    reject_martian_v4::<MULTICAST>(src, dst, is_icmp_error)?;

    let fragment = FragmentFields {
        id: u32::from(u16::from_be_bytes([h[4], h[5]])),
        offset: u32::from(flags & FRAGMENT_OFFSET_MASK) * 8,
        more_fragments: flags & FLAG_MORE_FRAGMENTS != 0,
        payload_len: (total_len - header_len) as u32,
        reassembled_header_len: header_len as u32,
        protocol: h[9],
    }
    .validate()?;
    Ok(IpHeader {
        is_v4: true,
        l3_offset,
        l4_offset: l3_offset + header_len,
        packet_end_offset,
        protocol: h[9],
        src: Addr::from_v4(src),
        dst: Addr::from_v4(dst),
        ttl: h[8],
        dont_fragment: flags & FLAG_DONT_FRAGMENT != 0,
        fragment,
    })
}

/// Checks that each option lies within the header, and rejects source routing (RFC 7126 sections 4.3 and
/// 4.4).
fn check_options(options: &[u8]) -> Result<(), DropReason> {
    let mut rest = options;
    while let [kind, tail @ ..] = rest {
        rest = match *kind {
            OPTION_END => return Ok(()),
            OPTION_NOP => tail,
            kind => {
                let len = usize::from(*tail.first().ok_or(DropReason::Ipv4Options)?);
                if len < 2 || len > rest.len() {
                    return Err(DropReason::Ipv4Options);
                }
                if matches!(kind, OPTION_LOOSE_SOURCE_ROUTE | OPTION_STRICT_SOURCE_ROUTE) {
                    return Err(DropReason::Ipv4SourceRoute);
                }
                rest.get(len..).unwrap_or(&[])
            }
        };
    }
    Ok(())
}
