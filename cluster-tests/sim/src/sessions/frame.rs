//! Builds and parses the frames of the simulated hosts, independently of the product's packet code.

use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::route::PortId;

/// The interface of each node that faces the clients. `INSIDE` faces the servers.
pub(super) const OUTSIDE: PortId = PortId(0);
pub(super) const INSIDE: PortId = PortId(1);

/// Returns the MAC address of an interface. It is the same on every node, because the simulated routing
/// selects the node that receives a frame.
pub(super) fn port_mac(port: PortId) -> [u8; 6] {
    [2, 0xf, 0, 0, 0, port.0]
}

/// Returns the MAC address of the only next hop on an interface.
pub(super) fn hop_mac(port: PortId) -> [u8; 6] {
    [2, 0xc, 0, 0, 0, port.0]
}

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;

pub(super) const FIN: u8 = 1;
pub(super) const SYN: u8 = 2;
pub(super) const RST: u8 = 4;
pub(super) const ACK: u8 = 16;

/// The 5-tuple of a flow. The client is behind `OUTSIDE` and the server is behind `INSIDE`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct FlowEnds {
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

    pub(super) fn has(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// Returns the amount of sequence space that the segment occupies.
    pub(super) fn space(&self) -> u32 {
        u32::from(self.len) + u32::from(self.has(SYN)) + u32::from(self.has(FIN))
    }
}

fn sum16(bytes: &[u8]) -> u32 {
    bytes.chunks(2).map(|c| u32::from(c[0]) << 8 | u32::from(*c.get(1).unwrap_or(&0))).sum()
}

fn fold(mut sum: u32) -> [u8; 2] {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!(sum as u16)).to_be_bytes()
}

/// Builds a frame as a node receives it. `up` means from the client to the server. The flow number goes into
/// the IPv4 identification field, which no node modifies.
pub(super) fn write(number: usize, ends: &FlowEnds, up: bool, segment: &SimSegment) -> Vec<u8> {
    let (port, from, to) =
        if up { (OUTSIDE, ends.client, ends.server) } else { (INSIDE, ends.server, ends.client) };
    let header = if ends.protocol == TCP { 20 } else { 8 };
    let total = 20 + header + segment.len;
    let mut out = Vec::with_capacity(14 + usize::from(total));
    out.extend(port_mac(port));
    out.extend(hop_mac(port));
    out.extend([8, 0, 0x45, 0]);
    out.extend(total.to_be_bytes());
    out.extend((number as u16).to_be_bytes());
    out.extend([0x40, 0, 64, ends.protocol, 0, 0]);
    out.extend(from.0);
    out.extend(to.0);
    let sum = fold(sum16(&out[14..34]));
    out[24..26].copy_from_slice(&sum);
    out.extend(from.1.to_be_bytes());
    out.extend(to.1.to_be_bytes());
    let sum_at = if ends.protocol == TCP {
        out.extend(segment.seq.to_be_bytes());
        out.extend(segment.ack.to_be_bytes());
        out.extend([0x50, segment.flags, 0xea, 0x60, 0, 0, 0, 0]);
        34 + 16
    } else {
        out.extend((8 + segment.len).to_be_bytes());
        out.extend([0, 0]);
        34 + 6
    };
    out.resize(14 + usize::from(total), 0x5a);
    let pseudo = sum16(&out[26..34]) + u32::from(ends.protocol) + u32::from(total - 20);
    let sum = fold(pseudo + sum16(&out[34..]));
    out[sum_at..sum_at + 2].copy_from_slice(&sum);
    out
}

/// A parsed frame that a node has forwarded or dropped.
pub(super) struct SeenFrame {
    /// The flow number, from the IPv4 identification field.
    pub(super) flow: usize,
    /// The tuple in the frame, after any NAT.
    pub(super) ends: FlowEnds,
    pub(super) up: bool,
    pub(super) segment: SimSegment,
}

/// Parses a frame. Returns `None` if it is not of a kind that the simulated hosts send.
pub(super) fn read(bytes: &[u8]) -> Option<SeenFrame> {
    let at16 = |at: usize| Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
    let at32 = |at: usize| Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
    let host = |at: usize| <[u8; 4]>::try_from(bytes.get(at..at + 4)?).ok();
    let (total, protocol) = (at16(16)?, *bytes.get(23)?);
    let (from, to) = ((host(26)?, at16(34)?), (host(30)?, at16(36)?));
    let segment = match protocol {
        TCP => SimSegment {
            flags: *bytes.get(47)?,
            seq: at32(38)?,
            ack: at32(42)?,
            len: total.checked_sub(20 + 4 * u16::from(*bytes.get(46)? >> 4))?,
        },
        UDP => SimSegment::datagram(total.checked_sub(28)?),
        _ => return None,
    };
    let up = to.0[1] == 2;
    let (client, server) = if up { (from, to) } else { (to, from) };
    let ends = FlowEnds { protocol, client, server };
    Some(SeenFrame { flow: usize::from(at16(18)?), ends, up, segment })
}

/// Converts a session tuple of either direction to client/server form. Returns `None` for IPv6.
pub(super) fn ends_of(tuple: &Tuple) -> Option<FlowEnds> {
    let (src, dst) = ((tuple.src.to_v4()?, tuple.src_port), (tuple.dst.to_v4()?, tuple.dst_port));
    let (client, server) = if src.0[1] == 1 { (src, dst) } else { (dst, src) };
    Some(FlowEnds { protocol: tuple.protocol, client, server })
}
