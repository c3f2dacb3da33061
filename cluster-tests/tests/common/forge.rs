//! Sends forged TCP segments through every node while legitimate connections run: segments with no session,
//! outside the window, or from the wrong zone. Captures at both hosts to record which ones arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use etherparse::{PacketBuilder, SlicedPacket, TcpHeader, TransportSlice};
use tidegate_lab::bench::frames::interface_mac;
use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::{EchoStreams, PacketSocket};

use super::{TestLab, parse_ip, sleep};

/// Payload prefix of forged segments that must be dropped. Legitimate traffic never contains it.
const FORGED_MARKER: &[u8] = b"forged: ";
/// Payload prefix of out-of-window segments sent through a node that does not track the window and may pass
/// them.
const PROBE_MARKER: &[u8] = b"probe: ";
/// Client ports used only by forged segments.
const FORGED_CLIENT_PORTS: std::ops::Range<u16> = 61_000..61_100;
/// Sequence offset of out-of-window segments. No window reaches this far in either direction.
const OUT_OF_WINDOW_OFFSET: u32 = 0x4000_0000;

/// Sends forged segments until dropped.
pub struct SegmentForger {
    shared: Arc<ForgerState>,
    threads: Vec<JoinHandle<()>>,
}

struct ForgerState {
    client: IpAddr,
    server: SocketAddr,
    legitimate_ports: BTreeSet<u16>,
    /// The client's latest sequence and acknowledgement numbers as seen by the server, keyed by client port.
    latest_seq_ack: Mutex<BTreeMap<u16, (u32, u32)>>,
    sent_count: AtomicU64,
    /// Number of out-of-window segments that arrived through nodes that do not track the window.
    passed_probe_count: AtomicU64,
    unexpected_arrivals: Mutex<Vec<String>>,
    stop: AtomicBool,
}

/// A network segment from which forged packets are sent.
struct InjectionPoint {
    socket: PacketSocket,
    /// Each node's number and its MAC address on this segment.
    node_macs: Vec<(u32, [u8; 6])>,
}

/// The nodes that have carried both directions of the legitimate connections for a while. Only these nodes
/// track the TCP window.
pub type WindowTrackingNodes = Arc<Mutex<BTreeSet<u32>>>;

impl SegmentForger {
    /// Starts forging segments for the connections to `server`, through all nodes. A node that is not in
    /// `tracking_nodes` does not track the window and may pass out-of-window segments, so those arrivals are
    /// counted separately. The segments can still mislead that node's TCP tracking.
    pub fn start(
        lab: &TestLab,
        streams: &EchoStreams,
        server: SocketAddr,
        tracking_nodes: &WindowTrackingNodes,
    ) -> SegmentForger {
        let shared = Arc::new(ForgerState {
            client: parse_ip(&lab.plan().client.ipv4),
            server,
            legitimate_ports: streams.local_addresses().iter().map(SocketAddr::port).collect(),
            latest_seq_ack: Mutex::new(BTreeMap::new()),
            sent_count: AtomicU64::new(0),
            passed_probe_count: AtomicU64::new(0),
            unexpected_arrivals: Mutex::new(Vec::new()),
            stop: AtomicBool::new(false),
        });
        let mac = |netns: &str, port| interface_mac(&Netns::new(netns), port).unwrap();
        let injection_point = |netns: &Netns, ifname: &str, port: &'static str| InjectionPoint {
            socket: PacketSocket::open(netns, ifname).unwrap(),
            node_macs: lab.plan().nodes.iter().map(|node| (node.number, mac(&node.netns, port))).collect(),
        };
        let plan = lab.plan();
        let outside = injection_point(&lab.client(), &plan.client.ifname, "outside");
        let inside = injection_point(&lab.server(), &plan.server.ifname, "inside");
        let captures = [
            ("the client", PacketSocket::open(&lab.client(), &plan.client.ifname).unwrap()),
            ("the server", PacketSocket::open(&lab.server(), &plan.server.ifname).unwrap()),
        ];
        let mut threads = Vec::new();
        for (name, socket) in captures {
            let shared = shared.clone();
            threads.push(std::thread::spawn(move || shared.capture_loop(name, &socket)));
        }
        let (sender, tracking_nodes) = (shared.clone(), tracking_nodes.clone());
        threads.push(std::thread::spawn(move || sender.forge_loop(&outside, &inside, &tracking_nodes)));
        SegmentForger { shared, threads }
    }

    /// Returns the number of forged segments sent.
    pub fn sent_count(&self) -> u64 {
        self.shared.sent_count.load(Ordering::SeqCst)
    }

    /// Returns the number of out-of-window segments that arrived through nodes that did not carry both
    /// directions.
    pub fn passed_probe_count(&self) -> u64 {
        self.shared.passed_probe_count.load(Ordering::SeqCst)
    }

    /// Describes the packets that arrived but should not have.
    pub fn unexpected_arrivals(&self) -> Vec<String> {
        lock(&self.shared.unexpected_arrivals).clone()
    }
}

impl Drop for SegmentForger {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl ForgerState {
    fn capture_loop(&self, host_name: &str, socket: &PacketSocket) {
        while !self.stop.load(Ordering::Relaxed) {
            let Ok(Some(frame)) = socket.receive(Duration::from_millis(100)) else { continue };
            let Ok(packet) = SlicedPacket::from_ethernet(&frame) else { continue };
            let Some(TransportSlice::Tcp(tcp)) = packet.transport else { continue };
            let (source_port, destination_port) = (tcp.source_port(), tcp.destination_port());
            let client_port = if source_port == self.server.port() { destination_port } else { source_port };
            if let Some(description) = tcp.payload().strip_prefix(FORGED_MARKER) {
                lock(&self.unexpected_arrivals)
                    .push(format!("{}, at {host_name}", String::from_utf8_lossy(description)));
            } else if tcp.payload().starts_with(PROBE_MARKER) {
                self.passed_probe_count.fetch_add(1, Ordering::SeqCst);
            } else if self.legitimate_ports.contains(&client_port) && tcp.rst() {
                lock(&self.unexpected_arrivals).push(format!(
                    "a reset that nobody forged, {source_port} to {destination_port}, at {host_name}"
                ));
            } else if self.legitimate_ports.contains(&source_port) && destination_port == self.server.port() {
                let next_seq = tcp.sequence_number().wrapping_add(tcp.payload().len() as u32);
                lock(&self.latest_seq_ack).insert(source_port, (next_seq, tcp.acknowledgment_number()));
            }
        }
    }

    fn forge_loop(
        &self,
        outside: &InjectionPoint,
        inside: &InjectionPoint,
        tracking_nodes: &WindowTrackingNodes,
    ) {
        let (to_server, to_client) = ((self.client, self.server.ip()), (self.server.ip(), self.client));
        let server_port = self.server.port();
        for round in 0usize.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let unused_port = FORGED_CLIENT_PORTS.start + (round % FORGED_CLIENT_PORTS.len()) as u16;
            let victim = {
                let latest_seq_ack = lock(&self.latest_seq_ack);
                latest_seq_ack
                    .iter()
                    .nth(round % latest_seq_ack.len().max(1))
                    .map(|(port, seq_ack)| (*port, *seq_ack))
            };
            for node in 0..outside.node_macs.len() {
                let send = |point: &InjectionPoint, tuple, header, description: &str| {
                    self.send(point, node, tuple, header, (FORGED_MARKER, description));
                };
                send(
                    outside,
                    to_server,
                    tcp_header(unused_port, server_port, 9, 77, "A"),
                    "an ACK of no session",
                );
                send(
                    outside,
                    to_server,
                    tcp_header(unused_port, server_port, 9, 77, "SA"),
                    "a SYN-ACK of no session",
                );
                let Some((port, (seq, acked))) = victim else { continue };
                // These segments have valid sequence numbers, but come from the wrong zone.
                let client_segment = |seq, flags| tcp_header(port, server_port, seq, acked, flags);
                let server_segment = |acked, flags| tcp_header(server_port, port, acked, seq, flags);
                send(inside, to_server, client_segment(seq, "A"), "data from the wrong zone");
                send(inside, to_server, client_segment(seq, "R"), "a RST from the wrong zone");
                send(outside, to_client, server_segment(acked, "A"), "an answer from the wrong zone");
                send(outside, to_client, server_segment(acked, "R"), "a RST in answer from the wrong zone");
                let tracks_window = lock(tracking_nodes).contains(&outside.node_macs[node].0);
                let marker = if tracks_window { FORGED_MARKER } else { PROBE_MARKER };
                let send = |point: &InjectionPoint, tuple, header, description: &str| {
                    self.send(point, node, tuple, header, (marker, description));
                };
                let client_segment = |flags| {
                    tcp_header(port, server_port, seq.wrapping_add(OUT_OF_WINDOW_OFFSET), acked, flags)
                };
                let server_segment = |flags| {
                    tcp_header(server_port, port, acked.wrapping_add(OUT_OF_WINDOW_OFFSET), seq, flags)
                };
                send(outside, to_server, client_segment("A"), "data outside the window");
                send(outside, to_server, client_segment("R"), "a RST outside the window");
                send(inside, to_client, server_segment("A"), "an answer outside the window");
                send(inside, to_client, server_segment("R"), "a RST in answer outside the window");
            }
            sleep(Duration::from_millis(10));
        }
    }

    fn send(
        &self,
        point: &InjectionPoint,
        node: usize,
        (from, to): (IpAddr, IpAddr),
        header: TcpHeader,
        (marker, description): (&[u8], &str),
    ) {
        let (IpAddr::V4(from), IpAddr::V4(to)) = (from, to) else { return };
        let (number, mac) = point.node_macs[node];
        let payload =
            [marker, description.as_bytes(), b", through node", number.to_string().as_bytes()].concat();
        let ethernet = PacketBuilder::ethernet2(point.socket.mac(), mac);
        let mut frame = Vec::new();
        ethernet.ipv4(from.octets(), to.octets(), 64).tcp_header(header).write(&mut frame, &payload).unwrap();
        if point.socket.send(&frame).is_ok() {
            self.sent_count.fetch_add(1, Ordering::SeqCst);
        }
    }
}

fn tcp_header(source_port: u16, destination_port: u16, seq: u32, ack: u32, flags: &str) -> TcpHeader {
    let mut header = TcpHeader::new(source_port, destination_port, seq, 1_000);
    header.acknowledgment_number = ack;
    header.ack = flags.contains('A');
    header.syn = flags.contains('S');
    header.rst = flags.contains('R');
    header
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
