//! Raw endpoints: two hosts that a test emulates with packet sockets. No network stack owns their addresses,
//! so only the test replies, and it sees every packet as it is on the wire.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TcpOptionElement, TransportSlice};
use tidegate_lab::bench::frames::interface_mac;
use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::PacketSocket;

use super::{TestLab, WAIT_TIMEOUT, now};

/// Time to wait for a packet that must not arrive. The test must then send one that does arrive, to prove
/// that the path works.
pub const NO_PACKET_TIMEOUT: Duration = Duration::from_millis(300);

/// Payload of the probes that a raw endpoint sends until the path works.
const PATH_PROBE_PAYLOAD: &[u8] = b"open?";

/// One raw endpoint.
pub struct RawEndpoint {
    pub socket: PacketSocket,
    /// The node's MAC address on this segment.
    pub gateway_mac: [u8; 6],
    pub ipv4: Ipv4Addr,
    pub ipv6: Ipv6Addr,
}

/// The two raw endpoints of a lab.
pub struct RawEndpoints {
    pub client: RawEndpoint,
    pub server: RawEndpoint,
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
pub struct ReceivedSegment {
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
    pub checksums_valid: bool,
}

/// Opens raw endpoints with host number 200 on both segments, and waits until packets get through.
pub fn open_raw_endpoints(lab: &TestLab) -> RawEndpoints {
    let node = Netns::new(lab.plan().nodes[0].netns.clone());
    let open_endpoint = |port: &str, netns: Netns, ifname: &str| {
        let link = lab.plan().link(port).expect("a port of every lab");
        let socket = PacketSocket::open(&netns, ifname).unwrap();
        let ipv4 = Ipv4Addr::new(10, 81, link.subnet as u8, 200);
        let ipv6: Ipv6Addr = format!("fd81:{}::200", link.subnet).parse().unwrap();
        let mac = socket.mac().map(|byte| format!("{byte:02x}")).join(":");
        for address in [IpAddr::V4(ipv4), IpAddr::V6(ipv6)] {
            node.ip(&format!("neigh replace {address} lladdr {mac} dev {port} nud permanent")).unwrap();
            // The host's kernel receives these frames too. If it forwards, it would answer them with an ICMP
            // error a few seconds later.
            netns.ip(&format!("route replace blackhole {address}")).unwrap();
        }
        let gateway_mac = interface_mac(&node, port).unwrap();
        RawEndpoint { socket, gateway_mac, ipv4, ipv6 }
    };
    let plan = lab.plan();
    let endpoints = RawEndpoints {
        client: open_endpoint("outside", lab.client(), &plan.client.ifname),
        server: open_endpoint("inside", lab.server(), &plan.server.ifname),
    };
    endpoints.wait_until_reachable();
    endpoints
}

/// Like `open_raw_endpoints`, but also clears the sessions that the initial probes created.
pub fn open_raw_endpoints_without_sessions(lab: &TestLab) -> RawEndpoints {
    let endpoints = open_raw_endpoints(lab);
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    endpoints
}

impl RawEndpoints {
    /// Sends probes until the node has picked up the new neighbour entries. Returns only when no probe is in
    /// flight, because a late probe would recreate a session that the test has cleared.
    fn wait_until_reachable(&self) {
        let start = now();
        for (from, to) in [
            (&self.client.ipv4.into(), self.server.ipv4.into()),
            (&self.client.ipv6.into(), self.server.ipv6.into()),
        ] {
            loop {
                self.client.send_udp((*from, 4999), (to, 4999), PATH_PROBE_PAYLOAD);
                if self.server.receive_udp(4999, Duration::from_millis(200)).is_some() {
                    break;
                }
                assert!(start.elapsed() < WAIT_TIMEOUT, "the path to {to} does not open");
            }
            let last_probe = [b"last ", PATH_PROBE_PAYLOAD].concat();
            self.client.send_udp((*from, 4999), (to, 4999), &last_probe);
            while self.server.receive_udp(4999, WAIT_TIMEOUT).expect("the path stays open") != last_probe {}
        }
    }
}

impl RawEndpoint {
    /// Starts building a frame addressed to the node's MAC address.
    pub fn packet_builder(
        &self,
        from: IpAddr,
        to: IpAddr,
    ) -> etherparse::PacketBuilderStep<etherparse::IpHeaders> {
        let ethernet = PacketBuilder::ethernet2(self.socket.mac(), self.gateway_mac);
        match (from, to) {
            (IpAddr::V4(a), IpAddr::V4(b)) => ethernet.ipv4(a.octets(), b.octets(), 64),
            (IpAddr::V6(a), IpAddr::V6(b)) => ethernet.ipv6(a.octets(), b.octets(), 64),
            _ => panic!("{from} and {to} are of two families"),
        }
    }

    pub fn send_udp(&self, from: (IpAddr, u16), to: (IpAddr, u16), payload: &[u8]) {
        let mut frame = Vec::new();
        self.packet_builder(from.0, to.0).udp(from.1, to.1).write(&mut frame, payload).unwrap();
        self.socket.send(&frame).unwrap();
    }

    pub fn send_tcp(&self, from: (IpAddr, u16), to: (IpAddr, u16), segment: &RawSegment<'_>) {
        let mut header = etherparse::TcpHeader::new(from.1, to.1, segment.seq, segment.window);
        header.acknowledgment_number = segment.ack;
        header.set_options(segment.options).unwrap();
        for flag in segment.flags.chars() {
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
        self.packet_builder(from.0, to.0).tcp_header(header).write(&mut frame, segment.payload).unwrap();
        self.socket.send(&frame).unwrap();
    }

    /// Returns the payload of the next UDP datagram to `port`, or `None` on timeout.
    pub fn receive_udp(&self, port: u16, timeout: Duration) -> Option<Vec<u8>> {
        self.receive_matching(timeout, |packet| match &packet.transport {
            Some(TransportSlice::Udp(udp)) if udp.destination_port() == port => Some(udp.payload().to_vec()),
            _ => None,
        })
    }

    /// Returns the next TCP segment to `port`, or `None` on timeout.
    pub fn receive_tcp(&self, port: u16, timeout: Duration) -> Option<ReceivedSegment> {
        self.receive_matching(timeout, |packet| {
            parse_tcp_segment(packet).filter(|segment| segment.destination_port == port)
        })
    }

    /// Returns the first value that `extract` extracts from a received frame, or `None` on timeout. Earlier
    /// frames are discarded.
    pub fn receive_matching<T>(
        &self,
        timeout: Duration,
        mut extract: impl FnMut(&SlicedPacket<'_>) -> Option<T>,
    ) -> Option<T> {
        let deadline = now() + timeout;
        loop {
            let remaining = deadline.saturating_duration_since(now());
            let frame = self.socket.receive(remaining).unwrap()?;
            if let Ok(packet) = SlicedPacket::from_ethernet(&frame)
                && let Some(found) = extract(&packet)
            {
                return Some(found);
            }
        }
    }
}

fn parse_tcp_segment(packet: &SlicedPacket<'_>) -> Option<ReceivedSegment> {
    let Some(TransportSlice::Tcp(tcp)) = &packet.transport else { return None };
    let (source, destination, ip_checksum_valid, expected) = match packet.net.as_ref()? {
        NetSlice::Ipv4(v4) => {
            let h = v4.header();
            let is_valid = h.to_header().calc_header_checksum() == h.header_checksum();
            let expected = tcp.to_header().calc_checksum_ipv4_raw(h.source(), h.destination(), tcp.payload());
            (IpAddr::V4(h.source_addr()), IpAddr::V4(h.destination_addr()), is_valid, expected)
        }
        NetSlice::Ipv6(v6) => {
            let h = v6.header();
            let expected = tcp.to_header().calc_checksum_ipv6_raw(h.source(), h.destination(), tcp.payload());
            (IpAddr::V6(h.source_addr()), IpAddr::V6(h.destination_addr()), true, expected)
        }
        NetSlice::Arp(_) => return None,
    };
    let flag_bits = [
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
    Some(ReceivedSegment {
        source,
        destination,
        source_port: tcp.source_port(),
        destination_port: tcp.destination_port(),
        flags: flag_bits.iter().filter(|(is_set, _)| *is_set).map(|(_, letter)| letter).collect(),
        seq: tcp.sequence_number(),
        ack: tcp.acknowledgment_number(),
        window: tcp.window_size(),
        mss,
        payload: tcp.payload().to_vec(),
        checksums_valid: ip_checksum_valid && expected.is_ok_and(|sum| sum == tcp.checksum()),
    })
}

impl RawEndpoints {
    /// Discards all frames queued at both endpoints.
    pub fn drain(&self) {
        for endpoint in [&self.client, &self.server] {
            while endpoint.socket.receive(Duration::ZERO).unwrap().is_some() {}
        }
    }
}

/// Returns the IPv4 addresses of the client and the server.
pub fn ipv4_addresses(endpoints: &RawEndpoints) -> (IpAddr, IpAddr) {
    (endpoints.client.ipv4.into(), endpoints.server.ipv4.into())
}

/// Returns the IPv6 addresses of the client and the server.
pub fn ipv6_addresses(endpoints: &RawEndpoints) -> (IpAddr, IpAddr) {
    (endpoints.client.ipv6.into(), endpoints.server.ipv6.into())
}
