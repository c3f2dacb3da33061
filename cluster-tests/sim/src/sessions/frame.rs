//! Builds and parses the frames of the simulated hosts, independently of the product's packet code.

use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::route::PortId;

/// The interface of each node that faces the clients. `SERVER_SIDE` faces the servers.
pub(super) const CLIENT_SIDE: PortId = PortId(0);
pub(super) const SERVER_SIDE: PortId = PortId(1);
/// The additional interface in runs with two uplinks. It faces the clients or the servers.
pub(super) const SECOND_UPLINK: PortId = PortId(2);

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

fn sum16(bytes: &[u8]) -> u32 {
    bytes.chunks(2).map(|c| u32::from(c[0]) << 8 | u32::from(*c.get(1).unwrap_or(&0))).sum()
}

fn fold_checksum(mut sum: u32) -> [u8; 2] {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!(sum as u16)).to_be_bytes()
}

/// Builds a frame as a node receives it on `port`. `from_client` means from the client to the server. The flow number
/// goes into the IPv4 identification field, which no node modifies.
pub(super) fn build(
    port: PortId,
    flow_index: usize,
    tuple: &FlowTuple,
    from_client: bool,
    segment: &SimSegment,
) -> Vec<u8> {
    let (from, to) = if from_client { (tuple.client, tuple.server) } else { (tuple.server, tuple.client) };
    let l4_header_len = if tuple.protocol == TCP { 20 } else { 8 };
    let total_len = 20 + l4_header_len + segment.len;
    let mut out = Vec::with_capacity(14 + usize::from(total_len));
    out.extend(port_mac(port));
    out.extend(next_hop_mac(port));
    out.extend([8, 0, 0x45, 0]);
    out.extend(total_len.to_be_bytes());
    out.extend((flow_index as u16).to_be_bytes());
    out.extend([0x40, 0, INITIAL_TTL, tuple.protocol, 0, 0]);
    out.extend(from.0);
    out.extend(to.0);
    let sum = fold_checksum(sum16(&out[14..34]));
    out[24..26].copy_from_slice(&sum);
    out.extend(from.1.to_be_bytes());
    out.extend(to.1.to_be_bytes());
    let checksum_offset = if tuple.protocol == TCP {
        out.extend(segment.seq.to_be_bytes());
        out.extend(segment.ack.to_be_bytes());
        out.extend([0x50, segment.flags, 0xea, 0x60, 0, 0, 0, 0]);
        34 + 16
    } else {
        out.extend((8 + segment.len).to_be_bytes());
        out.extend([0, 0]);
        34 + 6
    };
    out.resize(14 + usize::from(total_len), 0x5a);
    let pseudo = sum16(&out[26..34]) + u32::from(tuple.protocol) + u32::from(total_len - 20);
    let sum = fold_checksum(pseudo + sum16(&out[34..]));
    out[checksum_offset..checksum_offset + 2].copy_from_slice(&sum);
    out
}

/// A parsed frame that a node has forwarded or dropped.
pub(super) struct ParsedFrame {
    /// The flow number, from the IPv4 identification field.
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
    let (total_len, protocol) = (read_u16(16)?, *bytes.get(23)?);
    let (from, to) = ((read_addr(26)?, read_u16(34)?), (read_addr(30)?, read_u16(36)?));
    let segment = match protocol {
        TCP => SimSegment {
            flags: *bytes.get(47)?,
            seq: read_u32(38)?,
            ack: read_u32(42)?,
            len: total_len.checked_sub(20 + 4 * u16::from(*bytes.get(46)? >> 4))?,
        },
        UDP => SimSegment::datagram(total_len.checked_sub(28)?),
        _ => return None,
    };
    let from_client = to.0[1] == 2;
    let (client, server) = if from_client { (from, to) } else { (to, from) };
    let tuple = FlowTuple { protocol, client, server };
    Some(ParsedFrame { flow: usize::from(read_u16(18)?), tuple, from_client, segment })
}

/// Returns the interface by which a transmitted frame left, from its source MAC address.
pub(super) fn egress_port(bytes: &[u8]) -> PortId {
    PortId(bytes[11])
}

/// Returns true if a transmitted frame is a TCP reset that the node generated. A forwarded frame has a lower TTL.
pub(super) fn is_generated_reset(bytes: &[u8]) -> bool {
    bytes.get(22) == Some(&INITIAL_TTL) && parse(bytes).is_some_and(|frame| frame.segment.has_flag(RST))
}

/// Converts a session tuple of either direction to client/server form. Returns `None` for IPv6.
pub(super) fn flow_tuple(tuple: &Tuple) -> Option<FlowTuple> {
    let (src, dst) = ((tuple.src.to_v4()?, tuple.src_port), (tuple.dst.to_v4()?, tuple.dst_port));
    let (client, server) = if src.0[1] == 1 { (src, dst) } else { (dst, src) };
    Some(FlowTuple { protocol: tuple.protocol, client, server })
}
