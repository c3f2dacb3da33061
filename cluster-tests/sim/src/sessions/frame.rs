//! Builds and parses the frames of the simulated hosts, independently of the product's packet code.

use std::net::Ipv6Addr;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::route::PortId;
use tidegate_test_support::checksum::{fold_checksum, sum_words};

/// The interface of each node that faces the clients. `SERVER_SIDE` faces the servers.
pub(super) const CLIENT_SIDE: PortId = PortId(0);
pub(super) const SERVER_SIDE: PortId = PortId(1);
/// The additional interface in runs with two uplinks. It faces the clients or the servers.
pub(super) const SECOND_UPLINK: PortId = PortId(2);

/// The first byte of the addresses of the clients that use NAT64.
pub(super) const IPV6_CLIENT_NETWORK: u8 = 11;
/// Both prefixes have 96 bits.
pub(super) const IPV6_CLIENT_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd00, 1, 0, 0, 0, 0, 0, 0);
pub(super) const NAT64_PREFIX: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x64, 0, 0, 0, 0, 0, 0);
const UDP_HEADER_AND_NUMBER_LEN: u16 = 10;

/// The TTL with which the hosts and the nodes send their own packets.
const INITIAL_TTL: u8 = 64;

/// Returns the MAC address of an interface. It is the same on every node, because the simulated routing
/// selects the node that receives a frame.
pub(super) fn port_mac(port: PortId) -> [u8; 6] {
    [2, 0xf, 0, 0, 0, port.0]
}

/// Returns the MAC address of the only next hop on an interface.
pub(super) fn next_hop_mac(port: PortId) -> [u8; 6] {
    [2, 0xc, 0, 0, 0, port.0]
}

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

pub(super) const FIN: u8 = 1;
pub(super) const SYN: u8 = 2;
pub(super) const RST: u8 = 4;
pub(super) const ACK: u8 = 16;

/// The 5-tuple of a flow. The client is behind `CLIENT_SIDE` and the server is behind `SERVER_SIDE`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct FlowTuple {
    pub(super) protocol: u8,
    pub(super) client: ([u8; 4], u16),
    pub(super) server: ([u8; 4], u16),
}

/// The TCP header fields and payload length of a packet. UDP uses only `len`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SimSegment {
    pub(super) flags: u8,
    pub(super) seq: u32,
    pub(super) ack: u32,
    pub(super) len: u16,
}

impl SimSegment {
    /// Returns a UDP datagram with `len` bytes of payload.
    pub(super) fn datagram(len: u16) -> Self {
        SimSegment { flags: 0, seq: 0, ack: 0, len }
    }

    pub(super) fn has_flag(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// Returns the amount of sequence space that the segment occupies.
    pub(super) fn seq_len(&self) -> u32 {
        u32::from(self.len) + u32::from(self.has_flag(SYN)) + u32::from(self.has_flag(FIN))
    }
}

/// Returns true for a client that uses NAT64. Between it and the nodes, its flows are IPv6: each address of a
/// [`FlowTuple`] follows a prefix.
pub(super) fn is_ipv6_client(address: [u8; 4]) -> bool {
    address[0] == IPV6_CLIENT_NETWORK
}

/// Builds a frame as a node receives it on `port`. `from_client` means from the client to the server. The flow number
/// goes where no node modifies it: into the urgent pointer of TCP, or between the header and the payload of UDP.
pub(super) fn build(
    port: PortId,
    flow_index: usize,
    tuple: &FlowTuple,
    from_client: bool,
    segment: &SimSegment,
) -> Vec<u8> {
    build_with_text(port, flow_index, tuple, from_client, segment, "")
}

/// Like [`build`], with a payload that begins with `text`.
pub(super) fn build_with_text(
    port: PortId,
    flow_index: usize,
    tuple: &FlowTuple,
    from_client: bool,
    segment: &SimSegment,
    text: &str,
) -> Vec<u8> {
    let (from, to) = if from_client { (tuple.client, tuple.server) } else { (tuple.server, tuple.client) };
    let l4_len: u16 = segment.len + if tuple.protocol == TCP { 20 } else { UDP_HEADER_AND_NUMBER_LEN };
    let mut out = Vec::with_capacity(54 + usize::from(l4_len));
    out.extend(port_mac(port));
    out.extend(next_hop_mac(port));
    let addresses_offset: usize = if is_ipv6_client(from.0) {
        out.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
        out.extend(l4_len.to_be_bytes());
        out.extend([tuple.protocol, INITIAL_TTL]);
        for (prefix, address) in [(IPV6_CLIENT_PREFIX, from.0), (NAT64_PREFIX, to.0)] {
            out.extend(&prefix.octets()[..12]);
            out.extend(address);
        }
        22
    } else {
        out.extend([8, 0, 0x45, 0]);
        out.extend((20 + l4_len).to_be_bytes());
        out.extend([0, 0, 0x40, 0, INITIAL_TTL, tuple.protocol, 0, 0]);
        out.extend(from.0);
        out.extend(to.0);
        let sum = fold_checksum(sum_words(&out[14..34])).to_be_bytes();
        out[24..26].copy_from_slice(&sum);
        26
    };
    let l4_offset: usize = out.len();
    out.extend(from.1.to_be_bytes());
    out.extend(to.1.to_be_bytes());
    let checksum_offset = if tuple.protocol == TCP {
        out.extend(segment.seq.to_be_bytes());
        out.extend(segment.ack.to_be_bytes());
        out.extend([0x50, segment.flags, 0xea, 0x60, 0, 0]);
        l4_offset + 16
    } else {
        out.extend(l4_len.to_be_bytes());
        out.extend([0, 0]);
        l4_offset + 6
    };
    out.extend((flow_index as u16).to_be_bytes());
    out.extend(text.bytes());
    out.resize(l4_offset + usize::from(l4_len), 0x5a);
    let sum =
        fold_checksum(sum_words(&out[addresses_offset..]) + u32::from(tuple.protocol) + u32::from(l4_len))
            .to_be_bytes();
    out[checksum_offset..checksum_offset + 2].copy_from_slice(&sum);
    out
}

/// A parsed frame that a node has forwarded or dropped.
pub(super) struct ParsedFrame {
    /// The flow number.
    pub(super) flow: usize,
    /// The tuple in the frame, after any NAT.
    pub(super) tuple: FlowTuple,
    pub(super) from_client: bool,
    pub(super) segment: SimSegment,
}

/// Parses a frame. Returns `None` if it is not of a kind that the simulated hosts send.
pub(super) fn parse(bytes: &[u8]) -> Option<ParsedFrame> {
    let read_u16 = |at: usize| Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
    let read_u32 = |at: usize| Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
    let read_addr = |at: usize| <[u8; 4]>::try_from(bytes.get(at..at + 4)?).ok();
    let (l4, l4_len, protocol, [src, dst]): (usize, u16, u8, [usize; 2]) = match is_ipv6(bytes) {
        true => (54, read_u16(18)?, *bytes.get(20)?, [34, 50]),
        false => (34, read_u16(16)?.checked_sub(20)?, *bytes.get(23)?, [26, 30]),
    };
    let (from, to) = ((read_addr(src)?, read_u16(l4)?), (read_addr(dst)?, read_u16(l4 + 2)?));
    let segment = match protocol {
        TCP => SimSegment {
            flags: *bytes.get(l4 + 13)?,
            seq: read_u32(l4 + 4)?,
            ack: read_u32(l4 + 8)?,
            len: l4_len.checked_sub(4 * u16::from(*bytes.get(l4 + 12)? >> 4))?,
        },
        UDP => SimSegment::datagram(l4_len.checked_sub(UDP_HEADER_AND_NUMBER_LEN)?),
        _ => return None,
    };
    let flow: usize = read_u16(l4 + if protocol == TCP { 18 } else { 8 })?.into();
    let from_client = to.0[1] == 2;
    let (client, server) = if from_client { (from, to) } else { (to, from) };
    let tuple = FlowTuple { protocol, client, server };
    Some(ParsedFrame { flow, tuple, from_client, segment })
}

fn is_ipv6(bytes: &[u8]) -> bool {
    bytes.get(12) == Some(&0x86)
}

/// Returns the interface by which a transmitted frame left, from its source MAC address.
pub(super) fn egress_port(bytes: &[u8]) -> PortId {
    PortId(bytes[11])
}

/// Returns true if a transmitted frame is a TCP reset that the node generated.
pub(super) fn is_generated_reset(bytes: &[u8]) -> bool {
    is_generated(bytes) && parse(bytes).is_some_and(|frame| frame.segment.has_flag(RST))
}

/// Returns true if the node has generated a transmitted frame. A forwarded frame has a lower TTL.
pub(super) fn is_generated(bytes: &[u8]) -> bool {
    bytes.get(if is_ipv6(bytes) { 21 } else { 22 }) == Some(&INITIAL_TTL)
}

/// Converts a session tuple of either direction to client/server form.
pub(super) fn flow_tuple(tuple: &Tuple) -> FlowTuple {
    let [src, dst] = [(tuple.src, tuple.src_port), (tuple.dst, tuple.dst_port)]
        .map(|(address, port)| ((address.0 as u32).to_be_bytes(), port));
    let (client, server) = if src.0[1] == 1 { (src, dst) } else { (dst, src) };
    FlowTuple { protocol: tuple.protocol, client, server }
}
