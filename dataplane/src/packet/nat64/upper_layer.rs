//! Translates TCP, UDP and echo headers in place (RFC 7915 sections 4.2, 4.5, 5.2 and 5.5).

use crate::addr::{Tuple, proto};
use crate::packet::checksum::{self, ones_complement_sum};
use crate::packet::{payload, tcp};

const ICMP_CHECKSUM_OFFSET: usize = 2;

/// Writes the ports of `tuple` into the header at the start of `upper`, and updates the checksum. `upper` may be only
/// the beginning of a message of `len` bytes. `old_addresses` are the address bytes of the received IP header.
#[inline]
pub(super) fn translate_header(
    upper: &mut [u8],
    len: usize,
    old_addresses: &[u8],
    tuple: &Tuple,
) -> Option<()> {
    let header: &mut [u8; 8] = upper.first_chunk_mut()?;
    let (old_header, old_addresses): (u32, u32) =
        (ones_complement_sum(header), ones_complement_sum(old_addresses));
    let new_addresses: u32 = checksum::pseudo_header_sum(tuple.src, tuple.dst, 0, 0);
    // Each pair has the changing part of the old and of the new pseudo-header.
    let (checksum_offset, (removed, added)): (usize, (u32, u32)) = match tuple.protocol {
        proto::TCP | proto::UDP => {
            header[..2].copy_from_slice(&tuple.src_port.to_be_bytes());
            header[2..4].copy_from_slice(&tuple.dst_port.to_be_bytes());
            let is_tcp: bool = tuple.protocol == proto::TCP;
            (
                if is_tcp { tcp::CHECKSUM_OFFSET } else { payload::UDP_CHECKSUM_OFFSET },
                (old_addresses, new_addresses),
            )
        }
        protocol => {
            let (kind, id): (u8, u16) = match (protocol, header[0]) {
                (proto::ICMP, 128) => (8, tuple.src_port),
                (proto::ICMP, 129) => (0, tuple.dst_port),
                (proto::ICMPV6, 8) => (128, tuple.src_port),
                (proto::ICMPV6, 0) => (129, tuple.dst_port),
                _ => return None,
            };
            header[0] = kind;
            header[4..6].copy_from_slice(&id.to_be_bytes());
            // Only ICMPv6 has a pseudo-header.
            let rest: u32 = u32::from(proto::ICMPV6) + len as u32;
            let is_to_v4: bool = protocol == proto::ICMP;
            (
                ICMP_CHECKSUM_OFFSET,
                if is_to_v4 { (old_addresses + rest, 0) } else { (0, new_addresses + rest) },
            )
        }
    };
    let [removed, added]: [u16; 2] =
        [removed + old_header, added + ones_complement_sum(header)].map(checksum::fold);
    // An ICMP error need not quote the checksum of TCP.
    let Some(field) = upper.get_mut(checksum_offset..).and_then(|rest| rest.first_chunk_mut::<2>()) else {
        return Some(());
    };
    let old: u16 = u16::from_be_bytes(*field);
    // In UDP, 0 means that there is no checksum (RFC 768).
    if old != 0 || tuple.protocol != proto::UDP {
        let new: u16 = checksum::update_for_changed_word(old, removed, added);
        // ICMP has no pseudo-header, so a message can be all zeros. Only 0xffff is then valid.
        let avoids_zero: bool = matches!(tuple.protocol, proto::UDP | proto::ICMP);
        *field = if new == 0 && avoids_zero { u16::MAX } else { new }.to_be_bytes();
    }
    Some(())
}

/// Computes the checksum of a UDP datagram that has none, because IPv6 hosts require it. Returns `None` if that takes
/// more bytes than `datagram` has.
#[inline]
pub(super) fn add_missing_udp_checksum(datagram: &mut [u8], tuple: &Tuple) -> Option<()> {
    if let [_, _, _, _, high, low, 0, 0] = *datagram.first_chunk::<8>()? {
        let len: u16 = u16::from_be_bytes([high, low]);
        let sum: u32 = ones_complement_sum(datagram.get(..len.into())?)
            + checksum::pseudo_header_sum(tuple.src, tuple.dst, proto::UDP, len.into());
        datagram[payload::UDP_CHECKSUM_OFFSET..][..2]
            .copy_from_slice(&payload::finish_checksum(proto::UDP, sum).to_be_bytes());
    }
    Some(())
}
