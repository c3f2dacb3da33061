//! Parsing and building of the IP fragments of UDP datagrams (RFC 791 section 3.2, RFC 8200 section 4.5).

use crate::datagram::{
    IPV4_HEADER_LEN, IPV6_HEADER_LEN, MAX_HEADER_LEN, UDP_HEADER_LEN, src_and_dst_addresses, strip_padding,
};
use std::net::IpAddr;
use tidegate_dataplane::addr::proto;

/// The Next Header value of the IPv6 fragment header.
pub(super) const IPV6_FRAGMENT: u8 = 44;
pub(super) const FRAGMENT_HEADER_LEN: usize = 8;

/// The source address, destination address and identification that the fragments of a datagram share.
pub(super) type DatagramKey = (IpAddr, IpAddr, u32);

/// A received fragment of a UDP datagram.
pub struct DatagramFragment<'a> {
    pub(super) key: DatagramKey,
    /// The offset of `data` in bytes from the start of the UDP header.
    pub(super) offset: usize,
    pub(super) is_last: bool,
    pub(super) ecn: u8,
    pub(super) data: &'a [u8],
}

impl<'a> DatagramFragment<'a> {
    /// Parses an IP packet. Returns `None` if it is not a fragment of a UDP datagram, or if it has other IPv6
    /// extension headers.
    pub fn parse(packet: &'a [u8]) -> Option<DatagramFragment<'a>> {
        let packet: &[u8] = strip_padding(packet)?;
        let (src, dst): (IpAddr, IpAddr) = src_and_dst_addresses(packet)?;
        if src.is_ipv4() {
            let header: &[u8; IPV4_HEADER_LEN] = packet.first_chunk()?;
            let flags_and_offset: u16 = u16::from_be_bytes([header[6], header[7]]);
            return (header[9] == proto::UDP && flags_and_offset & 0x3fff != 0).then_some(DatagramFragment {
                key: (src, dst, u16::from_be_bytes([header[4], header[5]]).into()),
                offset: usize::from(flags_and_offset & 0x1fff) * 8,
                is_last: flags_and_offset & 0x2000 == 0,
                ecn: header[1] & 3,
                data: packet.get(usize::from(header[0] & 0xf) * 4..)?,
            });
        }
        let (header, data): (&[u8; FRAGMENT_HEADER_LEN], &[u8]) =
            packet.get(IPV6_HEADER_LEN..)?.split_first_chunk()?;
        let offset_and_flags: u16 = u16::from_be_bytes([header[2], header[3]]);
        (packet[6] == IPV6_FRAGMENT && header[0] == proto::UDP).then_some(DatagramFragment {
            key: (src, dst, u32::from_be_bytes([header[4], header[5], header[6], header[7]])),
            offset: usize::from(offset_and_flags & 0xfff8),
            is_last: offset_and_flags & 1 == 0,
            ecn: packet[1] >> 4 & 3,
            data,
        })
    }
}

/// Splits the datagram with these IPv6 and UDP `headers` into fragments of at most `mtu` bytes, which must be
/// at least 1,280. Passes each fragment to `send` in two parts. Stops and returns false if `send` does.
pub fn send_ipv6_fragments(
    headers: &[u8; MAX_HEADER_LEN],
    payload: &[u8],
    mtu: usize,
    identification: u32,
    mut send: impl FnMut([&[u8]; 2]) -> bool,
) -> bool {
    const DATA_OFFSET: usize = IPV6_HEADER_LEN + FRAGMENT_HEADER_LEN;
    let mut head: [u8; DATA_OFFSET + UDP_HEADER_LEN] = [0; DATA_OFFSET + UDP_HEADER_LEN];
    head[..IPV6_HEADER_LEN].copy_from_slice(&headers[..IPV6_HEADER_LEN]);
    (head[6], head[IPV6_HEADER_LEN]) = (IPV6_FRAGMENT, proto::UDP);
    head[IPV6_HEADER_LEN + 4..DATA_OFFSET].copy_from_slice(&identification.to_be_bytes());
    head[DATA_OFFSET..].copy_from_slice(&headers[IPV6_HEADER_LEN..]);
    let (total_len, max_len): (usize, usize) = (UDP_HEADER_LEN + payload.len(), (mtu - DATA_OFFSET) & !7);
    (0..total_len).step_by(max_len).all(|offset| {
        let end: usize = total_len.min(offset + max_len);
        let offset_and_flags: u16 = offset as u16 | u16::from(end < total_len);
        head[4..6].copy_from_slice(&((FRAGMENT_HEADER_LEN + end - offset) as u16).to_be_bytes());
        head[IPV6_HEADER_LEN + 2..IPV6_HEADER_LEN + 4].copy_from_slice(&offset_and_flags.to_be_bytes());
        // Only the first fragment has the UDP header.
        let head_len: usize = if offset == 0 { head.len() } else { DATA_OFFSET };
        send([&head[..head_len], &payload[offset.saturating_sub(UDP_HEADER_LEN)..end - UDP_HEADER_LEN]])
    })
}
