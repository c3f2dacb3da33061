//! Raw endpoints: two hosts that a test emulates with packet sockets. No network stack owns their addresses,
//! so only the test replies, and it sees every packet as it is on the wire.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TcpOptionElement, TransportSlice};
use tidegate_lab::bench::frames::mac_of;
use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::RawWire;

use super::{PATIENCE, TestLab, now};

/// Time to wait for a packet that must not arrive. The test must then send one that does arrive, to prove
/// that the path works.
pub const QUIET: Duration = Duration::from_millis(300);

/// Payload of the probes that a raw endpoint sends until the path works.
pub const OPENING: &[u8] = b"open?";

/// One raw endpoint.
pub struct RawEnd {
    pub wire: RawWire,
    /// The node's MAC address on this segment.
    pub gateway: [u8; 6],
    pub v4: Ipv4Addr,
    pub v6: Ipv6Addr,
}

/// The two raw endpoints of a lab.
pub struct RawPair {
    pub client: RawEnd,
    pub server: RawEnd,
}

/// A TCP segment to send. Lengths and checksums are filled in automatically.
#[derive(Clone, Debug, Default)]
pub struct RawSegment<'a> {
    /// Letters of `SARFPUEC`: SYN, ACK, RST, FIN, PSH, URG, ECE, CWR.
    pub flags: &'a str,
    pub seq: u32,
    pub ack: u32,
    pub window: u16,
    pub options: &'a [TcpOptionElement],
    pub payload: &'a [u8],
}

/// A received TCP segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrived {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub source_port: u16,
    pub destination_port: u16,
    /// As in [`RawSegment::flags`], in that order.
    pub flags: String,
    pub seq: u32,
    pub ack: u32,
    pub window: u16,
    pub mss: Option<u16>,
    pub payload: Vec<u8>,
    /// True if the IP and TCP checksums are valid.
    pub checksums_right: bool,
}

/// Opens raw endpoints with host number 200 on both segments, and waits until packets get through.
pub fn raw_pair(lab: &TestLab) -> RawPair {
    let node = Netns::new(lab.plan().nodes[0].netns.clone());
    let end = |port: &str, netns: Netns, ifname: &str| {
        let link = lab.plan().link(port).expect("a port of every lab");
        let wire = RawWire::open(&netns, ifname).unwrap();
        let v4 = Ipv4Addr::new(10, 81, link.subnet as u8, 200);
        let v6: Ipv6Addr = format!("fd81:{}::200", link.subnet).parse().unwrap();
        let mac = wire.mac().map(|byte| format!("{byte:02x}")).join(":");
        for address in [IpAddr::V4(v4), IpAddr::V6(v6)] {
            node.ip(&format!("neigh replace {address} lladdr {mac} dev {port} nud permanent")).unwrap();
        }
        let gateway = mac_of(&node, port).unwrap();
        RawEnd { wire, gateway, v4, v6 }
    };
    let plan = lab.plan();
    let pair = RawPair {
        client: end("outside", lab.client(), &plan.client.ifname),
        server: end("inside", lab.server(), &plan.server.ifname),
    };
    pair.wait_until_open();
    pair
}

/// Like `raw_pair`, but also clears the sessions that the initial probes created.
pub fn raw_pair_without_sessions(lab: &TestLab) -> RawPair {
    let pair = raw_pair(lab);
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    pair
}

impl RawPair {
    /// Sends probes until the node has picked up the new neighbour entries. Returns only when no probe is in
    /// flight, because a late probe would recreate a session that the test has cleared.
    fn wait_until_open(&self) {
        let start = now();
        for (from, to) in
            [(&self.client.v4.into(), self.server.v4.into()), (&self.client.v6.into(), self.server.v6.into())]
        {
            loop {
                self.client.udp((*from, 4999), (to, 4999), OPENING);
                if self.server.udp_arrival(4999, Duration::from_millis(200)).is_some() {
                    break;
                }
                assert!(start.elapsed() < PATIENCE, "the way to {to} does not open");
            }
            self.client.udp((*from, 4999), (to, 4999), b"open");
            while self.server.udp_arrival(4999, PATIENCE).expect("the way stays open") != b"open" {}
        }
    }
}

impl RawEnd {
    /// Starts building a frame addressed to the node's MAC address.
    pub fn packet(&self, from: IpAddr, to: IpAddr) -> etherparse::PacketBuilderStep<etherparse::IpHeaders> {
        let ethernet = PacketBuilder::ethernet2(self.wire.mac(), self.gateway);
        match (from, to) {
            (IpAddr::V4(a), IpAddr::V4(b)) => ethernet.ipv4(a.octets(), b.octets(), 64),
            (IpAddr::V6(a), IpAddr::V6(b)) => ethernet.ipv6(a.octets(), b.octets(), 64),
            _ => panic!("{from} and {to} are of two families"),
        }
    }

    pub fn udp(&self, from: (IpAddr, u16), to: (IpAddr, u16), payload: &[u8]) {
        let mut frame = Vec::new();
        self.packet(from.0, to.0).udp(from.1, to.1).write(&mut frame, payload).unwrap();
        self.wire.send(&frame).unwrap();
    }

    pub fn tcp(&self, from: (IpAddr, u16), to: (IpAddr, u16), s: &RawSegment<'_>) {
        let mut header = etherparse::TcpHeader::new(from.1, to.1, s.seq, s.window);
        header.acknowledgment_number = s.ack;
        header.set_options(s.options).unwrap();
        for flag in s.flags.chars() {
            match flag {
                'S' => header.syn = true,
                'A' => header.ack = true,
                'R' => header.rst = true,
                'F' => header.fin = true,
                'P' => header.psh = true,
                'U' => header.urg = true,
                'E' => header.ece = true,
                'C' => header.cwr = true,
                other => panic!("no such flag: {other}"),
            }
        }
        let mut frame = Vec::new();
        self.packet(from.0, to.0).tcp_header(header).write(&mut frame, s.payload).unwrap();
        self.wire.send(&frame).unwrap();
    }

    /// Returns the payload of the next UDP datagram to `port`, or `None` on timeout.
    pub fn udp_arrival(&self, port: u16, patience: Duration) -> Option<Vec<u8>> {
        self.arrival(patience, |packet| match &packet.transport {
            Some(TransportSlice::Udp(udp)) if udp.destination_port() == port => Some(udp.payload().to_vec()),
            _ => None,
        })
    }

    /// Returns the next TCP segment to `port`, or `None` on timeout.
    pub fn tcp_arrival(&self, port: u16, patience: Duration) -> Option<Arrived> {
        self.arrival(patience, |packet| arrived(packet).filter(|s| s.destination_port == port))
    }

    /// Returns the first value that `wanted` extracts from a received frame, or `None` on timeout. Earlier
    /// frames are discarded.
    pub fn arrival<T>(
        &self,
        patience: Duration,
        mut wanted: impl FnMut(&SlicedPacket<'_>) -> Option<T>,
    ) -> Option<T> {
        let end = now() + patience;
        loop {
            let left = end.saturating_duration_since(now());
            let frame = self.wire.receive(left).unwrap()?;
            if let Ok(packet) = SlicedPacket::from_ethernet(&frame)
                && let Some(found) = wanted(&packet)
            {
                return Some(found);
            }
        }
    }
}

fn arrived(packet: &SlicedPacket<'_>) -> Option<Arrived> {
    let Some(TransportSlice::Tcp(tcp)) = &packet.transport else { return None };
    let (source, destination, ip_right, expected) = match packet.net.as_ref()? {
        NetSlice::Ipv4(v4) => {
            let h = v4.header();
            let right = h.to_header().calc_header_checksum() == h.header_checksum();
            let expected = tcp.to_header().calc_checksum_ipv4_raw(h.source(), h.destination(), tcp.payload());
            (IpAddr::V4(h.source_addr()), IpAddr::V4(h.destination_addr()), right, expected)
        }
        NetSlice::Ipv6(v6) => {
            let h = v6.header();
            let expected = tcp.to_header().calc_checksum_ipv6_raw(h.source(), h.destination(), tcp.payload());
            (IpAddr::V6(h.source_addr()), IpAddr::V6(h.destination_addr()), true, expected)
        }
        NetSlice::Arp(_) => return None,
    };
    let set = [
        (tcp.syn(), 'S'),
        (tcp.ack(), 'A'),
        (tcp.rst(), 'R'),
        (tcp.fin(), 'F'),
        (tcp.psh(), 'P'),
        (tcp.urg(), 'U'),
        (tcp.ece(), 'E'),
        (tcp.cwr(), 'C'),
    ];
    let mss = tcp.options_iterator().filter_map(Result::ok).find_map(|option| match option {
        TcpOptionElement::MaximumSegmentSize(mss) => Some(mss),
        _ => None,
    });
    Some(Arrived {
        source,
        destination,
        source_port: tcp.source_port(),
        destination_port: tcp.destination_port(),
        flags: set.iter().filter(|(on, _)| *on).map(|(_, letter)| letter).collect(),
        seq: tcp.sequence_number(),
        ack: tcp.acknowledgment_number(),
        window: tcp.window_size(),
        mss,
        payload: tcp.payload().to_vec(),
        checksums_right: ip_right && expected.is_ok_and(|sum| sum == tcp.checksum()),
    })
}

impl RawPair {
    /// Discards all frames queued at both endpoints.
    pub fn forget(&self) {
        for end in [&self.client, &self.server] {
            while end.wire.receive(Duration::ZERO).unwrap().is_some() {}
        }
    }
}

/// Returns the IPv4 addresses of the client and the server.
pub fn v4(pair: &RawPair) -> (IpAddr, IpAddr) {
    (pair.client.v4.into(), pair.server.v4.into())
}

/// Returns the IPv6 addresses of the client and the server.
pub fn v6(pair: &RawPair) -> (IpAddr, IpAddr) {
    (pair.client.v6.into(), pair.server.v6.into())
}
