//! Parses the headers of a packet whose end the XDP program cut off, because the frame was too large to
//! receive. The result is used only to address an ICMP error, never to forward the packet.

use super::network::IpHeader;
use super::payload::UpperLayerHeader;
use super::{Fragment, FragmentInfo, Packet, checksum, ethernet, ipv4, ipv6, upper_layer};
use crate::addr::Tuple;

/// Number of bytes of the frame that are parsed. The XDP program keeps this many.
const PARSED_BYTES_MAX: usize = 1280;

/// The headers of a packet that is longer than its frame.
#[derive(Clone, Copy, Debug)]
pub struct TruncatedPacket {
    /// The part of the packet that was received. Its upper-layer checksum is not verified.
    pub packet: Packet,
    /// Length of the whole IP packet in bytes, according to its header.
    pub ip_len: u32,
}

/// Parses a unicast frame that ends before its IP packet does. Returns `None` if the packet is complete, its
/// headers are invalid, or it is an ICMP error.
pub fn parse_truncated(frame: &[u8]) -> Option<TruncatedPacket> {
    let link = ethernet::parse::<false>(frame).ok()?;
    let mut buffer: [u8; PARSED_BYTES_MAX] = [0; PARSED_BYTES_MAX];
    let copy: &mut [u8] = &mut buffer[..frame.len().min(PARSED_BYTES_MAX)];
    copy.copy_from_slice(&frame[..copy.len()]);
    let ip_len: usize = shorten_length_field(copy.get_mut(link.l3_offset..)?, link.is_v4)?;
    if link.l3_offset + ip_len <= frame.len() {
        return None;
    }
    let mut net: IpHeader = match link.is_v4 {
        true => ipv4::parse::<false>(copy, link.l3_offset),
        false => ipv6::parse::<false>(copy, link.l3_offset),
    }
    .ok()?;
    let fragmentation: Fragment = net.fragment;
    if fragmentation == Fragment::Unfragmented {
        // As in a first fragment, the upper-layer length fields and checksum cover bytes that are missing.
        let len: u32 = net.packet_end_offset.saturating_sub(net.l4_offset) as u32;
        let next_header: u8 = net.protocol;
        net.fragment =
            Fragment::First(FragmentInfo { id: 0, offset: 0, len, more_fragments: true, next_header });
    }
    let UpperLayerHeader { src_port, dst_port, l4_info, .. } = upper_layer::parse(copy, &net).ok()?;
    let packet: Packet = Packet {
        l3_offset: net.l3_offset as u16,
        l4_offset: net.l4_offset as u16,
        ip_end_offset: net.packet_end_offset as u16,
        is_v4: net.is_v4,
        ttl: net.ttl,
        dont_fragment: net.dont_fragment,
        has_vlan: link.has_vlan,
        fragmentation,
        tuple: Tuple { src: net.src, dst: net.dst, src_port, dst_port, protocol: net.protocol },
        l4_info,
        pending_checksum: None,
        pending_sctp_crc: None,
    };
    Some(TruncatedPacket { packet, ip_len: ip_len as u32 })
}

/// Lowers the length in the IP header so that the packet ends within `ip`, and returns the previous length of
/// the packet. The length changes by a multiple of eight, so that a fragment stays valid. An IPv4 header
/// checksum stays as right or wrong as it was.
fn shorten_length_field(ip: &mut [u8], is_v4: bool) -> Option<usize> {
    let received_len: usize = ip.len();
    let header: &mut [u8; ipv4::HEADER_LEN] = ip.first_chunk_mut()?;
    let (field_offset, uncounted_len): (usize, usize) = if is_v4 { (2, 0) } else { (4, ipv6::HEADER_LEN) };
    let old: u16 = u16::from_be_bytes([header[field_offset], header[field_offset + 1]]);
    let ip_len: usize = usize::from(old) + uncounted_len;
    let missing_len: usize = ip_len.checked_sub(received_len)?.next_multiple_of(8);
    let new: u16 = old.checked_sub(u16::try_from(missing_len).ok()?)?;
    header[field_offset..field_offset + 2].copy_from_slice(&new.to_be_bytes());
    if is_v4 {
        let field: u16 = u16::from_be_bytes([header[10], header[11]]);
        header[10..12].copy_from_slice(&checksum::update_for_changed_word(field, old, new).to_be_bytes());
    }
    Some(ip_len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::{Mac, proto};
    use crate::packet::build::{FRAME_LEN_MAX, IcmpErrorKind, icmp_error};
    use crate::packet::{L4, ParseOptions, parse};

    /// Returns the first 1,280 bytes of a frame with an IPv6 packet of 9,000 bytes, from port 4000 to 53.
    fn truncated_ipv6_frame(is_first_fragment: bool) -> Vec<u8> {
        let mut frame = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 0x86, 0xdd, 0x60, 0, 0, 0];
        frame.extend(8960u16.to_be_bytes());
        frame.extend([if is_first_fragment { ipv6::FRAGMENT } else { proto::UDP }, 64]);
        frame.extend((0x2001_0db8_u128 << 96 | 1).to_be_bytes());
        frame.extend((0x2001_0db8_u128 << 96 | 2).to_be_bytes());
        if is_first_fragment {
            frame.extend([proto::UDP, 0, 0, 1, 0, 0, 0, 7]);
        }
        frame.extend([4000u16, 53, 8960, 1].map(u16::to_be_bytes).concat());
        frame.resize(1280, 0x5a);
        frame
    }

    #[test]
    fn truncated_ipv6_packet_can_be_answered() {
        for is_first_fragment in [false, true] {
            let frame = truncated_ipv6_frame(is_first_fragment);
            let TruncatedPacket { packet, ip_len } = parse_truncated(&frame).unwrap();
            assert_eq!((ip_len, packet.tuple.src_port, packet.tuple.dst_port), (9000, 4000, 53));
            let (mut out, mac) = ([0; FRAME_LEN_MAX], Mac([2, 0, 0, 0, 0, 3]));
            let kind = IcmpErrorKind::FragmentationNeeded { mtu: 1774 };
            let len = icmp_error(&mut out, &frame, &packet, kind, mac, mac, packet.tuple.dst).unwrap();
            let error = parse(&out[..len], ParseOptions::default()).unwrap();
            assert!(matches!(error.l4_info, L4::IcmpError(error) if error.quoted_tuple == packet.tuple));
        }
    }

    #[test]
    fn frame_without_complete_headers_is_refused() {
        let frame = truncated_ipv6_frame(false);
        assert!((0..62).all(|len| parse_truncated(&frame[..len]).is_none()));
    }
}
