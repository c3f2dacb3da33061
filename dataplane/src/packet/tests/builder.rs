//! A simple, independent packet builder for tests. It shares no code with the parser or the builders under
//! test.

use crate::addr::proto;
use std::net::IpAddr;

/// Source and destination of a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddressPair {
    pub(crate) src: IpAddr,
    pub(crate) dst: IpAddr,
}

pub(crate) fn address_pair(src: &str, dst: &str) -> AddressPair {
    AddressPair { src: src.parse().unwrap(), dst: dst.parse().unwrap() }
}

pub(crate) fn v4_addrs() -> AddressPair {
    address_pair("192.0.2.1", "198.51.100.2")
}

pub(crate) fn v6_addrs() -> AddressPair {
    address_pair("2001:db8:1::1", "2001:db8:2::2")
}

impl AddressPair {
    pub(crate) fn reversed(self) -> AddressPair {
        AddressPair { src: self.dst, dst: self.src }
    }
}

/// The value to write into a checksum field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChecksumMode {
    Correct,
    /// Only the pseudo-header sum, as with checksum offload.
    Partial,
    Wrong,
    Exact(u16),
}

/// Returns the one's complement sum (RFC 1071).
pub(crate) fn ones_complement_sum(bytes: &[u8]) -> u16 {
    !tidegate_test_support::checksum::checksum(bytes)
}

fn octets(addr: IpAddr) -> Vec<u8> {
    match addr {
        IpAddr::V4(a) => a.octets().to_vec(),
        IpAddr::V6(a) => a.octets().to_vec(),
    }
}

fn pseudo_header(addrs: AddressPair, protocol: u8, len: usize) -> Vec<u8> {
    let mut bytes = octets(addrs.src);
    bytes.extend(octets(addrs.dst));
    bytes.extend((len as u32).to_be_bytes());
    bytes.extend([0, 0, 0, protocol]);
    bytes
}

/// Writes the checksum of an upper-layer packet that uses a pseudo-header. `field` is the byte offset of the
/// checksum in `l4`.
pub(crate) fn with_checksum(
    addrs: AddressPair,
    protocol: u8,
    mut l4: Vec<u8>,
    field: usize,
    checksum: ChecksumMode,
) -> Vec<u8> {
    l4[field..field + 2].fill(0);
    let pseudo = pseudo_header(addrs, protocol, l4.len());
    let correct = !ones_complement_sum(&[pseudo.clone(), l4.clone()].concat());
    let correct = if protocol == proto::UDP && correct == 0 { 0xffff } else { correct };
    let value = match checksum {
        ChecksumMode::Correct => correct,
        ChecksumMode::Partial => ones_complement_sum(&pseudo),
        ChecksumMode::Wrong => correct ^ 0x0101,
        ChecksumMode::Exact(value) => value,
    };
    l4[field..field + 2].copy_from_slice(&value.to_be_bytes());
    l4
}

pub(crate) fn tcp_segment(
    addrs: AddressPair,
    flags: u8,
    options: &[u8],
    payload: &[u8],
    checksum: ChecksumMode,
) -> Vec<u8> {
    let mut l4 = vec![0x30, 0x39, 0x00, 0x50, 0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88];
    l4.extend([((20 + options.len()) / 4 * 16) as u8, flags, 0x72, 0x10, 0, 0, 0, 0]);
    l4.extend(options);
    l4.extend(payload);
    with_checksum(addrs, proto::TCP, l4, 16, checksum)
}

/// The SYN options that Linux sends: MSS 1460, SACK permitted, timestamps and window scale 7.
pub(crate) const SYN_OPTIONS: [u8; 20] = [2, 4, 5, 0xb4, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7];

pub(crate) fn udp_datagram(addrs: AddressPair, payload: &[u8], checksum: ChecksumMode) -> Vec<u8> {
    let mut l4 = vec![0x30, 0x39, 0x00, 0x35];
    l4.extend((8 + payload.len() as u16).to_be_bytes());
    l4.extend([0, 0]);
    l4.extend(payload);
    with_checksum(addrs, proto::UDP, l4, 6, checksum)
}

/// Builds an ICMP or ICMPv6 message, depending on the address family. `rest` is the data after the checksum.
pub(crate) fn icmp_message(addrs: AddressPair, kind: u8, code: u8, rest: &[u8]) -> Vec<u8> {
    let mut l4 = vec![kind, code, 0, 0];
    l4.extend(rest);
    match addrs.src {
        IpAddr::V6(_) => with_checksum(addrs, proto::ICMPV6, l4, 2, ChecksumMode::Correct),
        IpAddr::V4(_) => {
            let sum = !ones_complement_sum(&l4);
            l4[2..4].copy_from_slice(&sum.to_be_bytes());
            l4
        }
    }
}

pub(crate) fn icmp_protocol(addrs: AddressPair) -> u8 {
    if addrs.src.is_ipv4() { proto::ICMP } else { proto::ICMPV6 }
}

/// Computes CRC32c bit by bit, with the reflected polynomial 0x82f63b78 (RFC 9260 appendix A).
fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = !0u32;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 != 0 { crc >> 1 ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

pub(crate) fn sctp_packet(tag: u32, chunks: &[u8], checksum: ChecksumMode) -> Vec<u8> {
    let mut l4 = vec![0x30, 0x39, 0x0b, 0x59];
    l4.extend(tag.to_be_bytes());
    l4.extend([0; 4]);
    l4.extend(chunks);
    let crc = match checksum {
        ChecksumMode::Correct => crc32c(&l4),
        ChecksumMode::Partial => 0,
        _ => crc32c(&l4) ^ 1,
    };
    l4[8..12].copy_from_slice(&crc.to_le_bytes());
    l4
}

/// An SCTP INIT chunk with 16 bytes of parameters.
pub(crate) const SCTP_INIT: [u8; 20] = [1, 0, 0, 20, 1, 2, 3, 4, 0, 1, 0, 0, 0, 10, 0, 10, 9, 8, 7, 6];

/// The IP header fields that a test can vary.
#[derive(Clone, Debug)]
pub(crate) struct IpBuilder {
    pub(crate) addrs: AddressPair,
    pub(crate) protocol: u8,
    pub(crate) ttl: u8,
    /// The IPv4 flags and fragment offset, in wire format.
    pub(crate) fragment_field: u16,
    /// IPv4 options (a multiple of four bytes), or IPv6 extension headers in wire form.
    pub(crate) options_or_extensions: Vec<u8>,
}

pub(crate) const IPV4_ID: u16 = 0x1234;

impl IpBuilder {
    pub(crate) fn new(addrs: AddressPair, protocol: u8) -> IpBuilder {
        IpBuilder { addrs, protocol, ttl: 64, fragment_field: 0, options_or_extensions: Vec::new() }
    }

    /// Wraps `l4` in an IP packet. For IPv6 with `options_or_extensions`, `protocol` is the type of the first extension
    /// header.
    pub(crate) fn packet(&self, l4: &[u8]) -> Vec<u8> {
        let mut packet = Vec::new();
        if self.addrs.src.is_ipv4() {
            packet.extend([0x45 + (self.options_or_extensions.len() / 4) as u8, 0]);
            packet.extend(((20 + self.options_or_extensions.len() + l4.len()) as u16).to_be_bytes());
            packet.extend(IPV4_ID.to_be_bytes());
            packet.extend(self.fragment_field.to_be_bytes());
            packet.extend([self.ttl, self.protocol, 0, 0]);
        } else {
            packet.extend([0x60, 0, 0, 0]);
            packet.extend(((self.options_or_extensions.len() + l4.len()) as u16).to_be_bytes());
            packet.extend([self.protocol, self.ttl]);
        }
        packet.extend(octets(self.addrs.src));
        packet.extend(octets(self.addrs.dst));
        packet.extend(&self.options_or_extensions);
        if self.addrs.src.is_ipv4() {
            update_ipv4_checksum(&mut packet);
        }
        packet.extend(l4);
        packet
    }

    pub(crate) fn frame(&self, l4: &[u8]) -> Vec<u8> {
        ethernet_frame(if self.addrs.src.is_ipv4() { 0x0800 } else { 0x86dd }, &self.packet(l4))
    }
}

/// Writes the header checksum of an IPv4 packet.
pub(crate) fn update_ipv4_checksum(packet: &mut [u8]) {
    let header_len = usize::from(packet[0] & 15) * 4;
    packet[10..12].fill(0);
    let sum = !ones_complement_sum(&packet[..header_len.min(packet.len())]);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
}

pub(crate) const DST_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
pub(crate) const SRC_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];

pub(crate) fn ethernet_frame(ethertype: u16, packet: &[u8]) -> Vec<u8> {
    [&DST_MAC[..], &SRC_MAC[..], &ethertype.to_be_bytes()[..], packet].concat()
}

/// Builds a complete TCP frame with default headers. The next two functions do the same for UDP and ICMP.
pub(crate) fn tcp_frame(addrs: AddressPair, flags: u8, options: &[u8], payload: &[u8]) -> Vec<u8> {
    IpBuilder::new(addrs, proto::TCP).frame(&tcp_segment(
        addrs,
        flags,
        options,
        payload,
        ChecksumMode::Correct,
    ))
}

pub(crate) fn udp_frame(addrs: AddressPair, payload: &[u8]) -> Vec<u8> {
    IpBuilder::new(addrs, proto::UDP).frame(&udp_datagram(addrs, payload, ChecksumMode::Correct))
}

pub(crate) fn icmp_frame(addrs: AddressPair, kind: u8, code: u8, rest: &[u8]) -> Vec<u8> {
    IpBuilder::new(addrs, icmp_protocol(addrs)).frame(&icmp_message(addrs, kind, code, rest))
}

/// Builds an ICMP error that quotes `packet`, sent from the packet's destination to its source.
pub(crate) fn icmp_error_frame(quoted_addrs: AddressPair, kind: u8, code: u8, packet: &[u8]) -> Vec<u8> {
    icmp_frame(quoted_addrs.reversed(), kind, code, &[&[0; 4][..], packet].concat())
}

/// Builds an IPv6 fragment header with the next header `next_header`. `offset` is in bytes.
pub(crate) fn fragment_header(next_header: u8, offset: u16, more: bool) -> [u8; 8] {
    let field = (offset | u16::from(more)).to_be_bytes();
    [next_header, 0, field[0], field[1], 0xde, 0xad, 0xbe, 0xef]
}

/// Builds an 8-byte options header (hop-by-hop or destination) that contains only padding.
pub(crate) fn options_header(next_header: u8) -> [u8; 8] {
    [next_header, 0, 1, 4, 0, 0, 0, 0]
}
