//! Parsing and building of IP and UDP headers. The gateway exchanges its own traffic with the dataplane as
//! complete IP packets.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use tidegate_dataplane::addr::{Addr, proto};
use tidegate_dataplane::packet::checksum;

pub(crate) const UDP_HEADER_LEN: usize = 8;
pub(crate) const IPV4_HEADER_LEN: usize = 20;
pub(crate) const IPV6_HEADER_LEN: usize = 40;
/// Maximum number of header bytes that [`DatagramHeader::write`] writes.
pub const MAX_HEADER_LEN: usize = IPV6_HEADER_LEN + UDP_HEADER_LEN;
const TTL: u8 = 64;
/// The DF flag in byte 6 of the IPv4 header.
const DONT_FRAGMENT: u8 = 0x40;

/// The IP and UDP header fields that the gateway uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatagramHeader {
    pub src: SocketAddr,
    pub dst: SocketAddr,
    /// The two ECN bits (RFC 3168).
    pub ecn: u8,
}

impl DatagramHeader {
    /// Parses an IP packet that the dataplane has already validated, and returns the header fields and the
    /// byte range of the UDP payload. Returns `None` if the packet is not UDP, is truncated, is a fragment
    /// or has IPv6 extension headers.
    pub fn parse(packet: &[u8]) -> Option<(DatagramHeader, Range<usize>)> {
        let (src, dst, ecn, udp_offset) = if packet.first()? >> 4 == 4 {
            let header = packet.first_chunk::<IPV4_HEADER_LEN>()?;
            let ip = |at: usize| IpAddr::from([header[at], header[at + 1], header[at + 2], header[at + 3]]);
            let length = usize::from(header[0] & 0xf) * 4;
            let is_fragment: bool = header[6] & 0x3f != 0 || header[7] != 0;
            (header[9] == proto::UDP && !is_fragment).then_some((ip(12), ip(16), header[1] & 3, length))?
        } else {
            let header = packet.first_chunk::<IPV6_HEADER_LEN>()?;
            let ip = |at: usize| header[at..].first_chunk::<16>().map(|octets| IpAddr::from(*octets));
            (header[6] == proto::UDP).then_some((ip(8)?, ip(24)?, header[1] >> 4 & 3, IPV6_HEADER_LEN))?
        };
        let header = packet.get(udp_offset..)?.first_chunk::<UDP_HEADER_LEN>()?;
        let read_u16 = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
        let end = udp_offset + usize::from(read_u16(4));
        let payload = udp_offset + UDP_HEADER_LEN..end;
        packet.get(payload.clone())?;
        let (src, dst) = (SocketAddr::new(src, read_u16(0)), SocketAddr::new(dst, read_u16(2)));
        Some((DatagramHeader { src, dst, ecn }, payload))
    }

    /// Writes the IP and UDP headers for `payload` to `out`, and returns their length. Returns `None` if the
    /// payload is too long, or if the source and destination have different address families.
    ///
    /// An IPv4 header has DF set, because QUIC does its own path MTU discovery (RFC 9000 section 14).
    pub fn write(&self, payload: &[u8], out: &mut [u8; MAX_HEADER_LEN]) -> Option<usize> {
        self.write_headers(None, payload, out)
    }

    /// Writes the headers like [`DatagramHeader::write`], but an IPv4 header has DF clear and carries
    /// `identification`, so that routers can fragment the packet. WireGuard does not probe the path MTU.
    pub fn write_fragmentable(
        &self,
        identification: u16,
        payload: &[u8],
        out: &mut [u8; MAX_HEADER_LEN],
    ) -> Option<usize> {
        self.write_headers(Some(identification), payload, out)
    }

    fn write_headers(
        &self,
        identification: Option<u16>,
        payload: &[u8],
        out: &mut [u8; MAX_HEADER_LEN],
    ) -> Option<usize> {
        let length = u16::try_from(UDP_HEADER_LEN + payload.len()).ok()?;
        let ip_header_len = match (self.src.ip(), self.dst.ip()) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => {
                let header = out.first_chunk_mut::<IPV4_HEADER_LEN>()?;
                header.fill(0);
                (header[0], header[1]) = (0x45, self.ecn & 3);
                header[2..4].copy_from_slice(&length.checked_add(IPV4_HEADER_LEN as u16)?.to_be_bytes());
                match identification {
                    Some(identification) => header[4..6].copy_from_slice(&identification.to_be_bytes()),
                    None => header[6] = DONT_FRAGMENT,
                }
                (header[8], header[9]) = (TTL, proto::UDP);
                header[12..16].copy_from_slice(&src.octets());
                header[16..].copy_from_slice(&dst.octets());
                let sum = checksum::fold_and_complement(checksum::sum_ipv4_header(header));
                header[10..12].copy_from_slice(&sum.to_be_bytes());
                IPV4_HEADER_LEN
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                let header = out.first_chunk_mut::<IPV6_HEADER_LEN>()?;
                header.fill(0);
                (header[0], header[1]) = (0x60, (self.ecn & 3) << 4);
                header[4..6].copy_from_slice(&length.to_be_bytes());
                (header[6], header[7]) = (proto::UDP, TTL);
                header[8..24].copy_from_slice(&src.octets());
                header[24..].copy_from_slice(&dst.octets());
                IPV6_HEADER_LEN
            }
            _ => return None,
        };
        let header = out.get_mut(ip_header_len..ip_header_len + UDP_HEADER_LEN)?;
        header[..2].copy_from_slice(&self.src.port().to_be_bytes());
        header[2..4].copy_from_slice(&self.dst.port().to_be_bytes());
        header[4..6].copy_from_slice(&length.to_be_bytes());
        header[6..].fill(0);
        let (src, dst) = (Addr::from(self.src.ip()), Addr::from(self.dst.ip()));
        let pseudo = checksum::pseudo_header_sum(src, dst, proto::UDP, length.into());
        let sum = checksum::fold_and_complement(
            pseudo + checksum::ones_complement_sum(header) + checksum::ones_complement_sum(payload),
        );
        // Zero means "no checksum", so it is sent as all ones (RFC 768).
        header[6..].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
        Some(ip_header_len + UDP_HEADER_LEN)
    }
}

/// Returns the source and destination addresses of an IP packet.
#[inline]
pub fn src_and_dst_addresses(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    match packet.first()? >> 4 {
        4 => {
            let header = packet.first_chunk::<20>()?;
            let ip = |at: usize| IpAddr::from([header[at], header[at + 1], header[at + 2], header[at + 3]]);
            Some((ip(12), ip(16)))
        }
        6 => {
            let header = packet.first_chunk::<40>()?;
            let ip = |at: usize| header[at..].first_chunk::<16>().map(|octets| IpAddr::from(*octets));
            Some((ip(8)?, ip(24)?))
        }
        _ => None,
    }
}

/// Strips trailing padding from an IP packet. Returns `None` if the packet is shorter than its length field
/// states.
#[inline]
pub fn strip_padding(padded: &[u8]) -> Option<&[u8]> {
    let read_u16 =
        |at: usize| padded.get(at..)?.first_chunk().map(|bytes| usize::from(u16::from_be_bytes(*bytes)));
    let length = if padded.first()? >> 4 == 4 { read_u16(2)? } else { IPV6_HEADER_LEN + read_u16(4)? };
    padded.get(..length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::packet::{ParseOptions, parse};

    #[test]
    fn headers_round_trip_and_pass_dataplane_validation() {
        // Fails if a field or checksum is wrong. A client's kernel would silently drop every packet.
        for (src, dst) in
            [("192.0.2.1:443", "198.51.100.7:5000"), ("[2001:db8::1]:443", "[2001:db8::2]:5000")]
        {
            let header = DatagramHeader { src: src.parse().unwrap(), dst: dst.parse().unwrap(), ecn: 2 };
            for payload in [&b"odd"[..], &[7; 1350]] {
                let mut out = [0xff; MAX_HEADER_LEN];
                let length = header.write(payload, &mut out).unwrap();
                let packet = [&out[..length], payload].concat();
                assert_eq!(DatagramHeader::parse(&packet), Some((header, length..length + payload.len())));
                let ethertype: [u8; 2] = if src.starts_with('[') { [0x86, 0xdd] } else { [8, 0] };
                let frame = [&[2; 12][..], &ethertype, &packet].concat();
                assert!(parse(&frame, ParseOptions::default()).unwrap().dont_fragment);
            }
        }
    }

    #[test]
    fn invalid_datagrams_are_rejected() {
        let header = DatagramHeader {
            src: "192.0.2.1:1".parse().unwrap(),
            dst: "192.0.2.2:2".parse().unwrap(),
            ecn: 0,
        };
        let mut out = [0; MAX_HEADER_LEN];
        let length = header.write(&[1; 9], &mut out).unwrap();
        let packet = [&out[..length], &[1; 9]].concat();
        (0..packet.len()).for_each(|end| assert_eq!(DatagramHeader::parse(&packet[..end]), None, "{end}"));
        let mixed = DatagramHeader { dst: "[::1]:1".parse().unwrap(), ..header };
        assert_eq!(mixed.write(&[], &mut out), None);
        assert_eq!(header.write(&[0; 65_530], &mut out), None);
    }
}
