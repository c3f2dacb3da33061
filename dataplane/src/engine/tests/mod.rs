//! Tests that drive the engine as a worker does: they submit frames, and check the verdicts and output
//! frames.
//!
//! The helpers build packets byte by byte, independently of the parser and packet builders under test.

mod address_lists;
mod ageing;
mod asymmetric;
mod benchmarks;
mod commit_confirm;
mod dead_connections;
mod destination_nat;
mod fastpath;
mod forwarding;
mod fragments;
mod ftp;
mod gateway;
mod icmp;
mod idle_policy_change;
mod jumbo;
mod multicast;
mod nat;
mod nat_linux_compat;
mod overload;
mod park;
mod pressure;
mod replica;
mod resets;
mod schedules;
mod selective;
mod session_events;
mod sessions;
mod setup_ack;
mod taps;
mod tcp;
mod uplinks;
mod virtual_addresses;

use super::*;
use crate::addr::{Addr, Mac, proto};
use crate::drops::DropReason;
use crate::names::NameRegistry;
use crate::packet::tcp_flags::{ACK, FIN, RST, SYN};
use crate::route::{NextHop, PortId, PortInfo, Route, SnapshotBuilder, TUNNEL_PORT};
use crate::session::State;
use arrayvec::ArrayVec;
use std::net::IpAddr;
pub(super) use tidegate_test_support::checksum::{fold_checksum, sum_words};

pub(super) const OUT: PortId = PortId(0);
pub(super) const IN: PortId = PortId(1);
pub(super) const CLIENT: &str = "10.1.0.2";
pub(super) const SERVER: &str = "10.2.0.2";
const CLIENT_MAC: Mac = Mac([2, 0xc, 0, 0, 0, 1]);
const SERVER_MAC: Mac = Mac([2, 0x5, 0, 0, 0, 1]);

pub(super) const POLICY: &str = r#"
[[zone]]
name = "outside"
[[zone]]
name = "inside"
[[rule]]
name = "no-discard"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["discard"]
action = "deny"
[[rule]]
name = "no-telnet"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["telnet"]
action = "reject"
[[rule]]
name = "out"
from = "outside"
to = "inside"
source = ["any"]
destination = ["any"]
application = ["any"]
action = "permit"
[[application]]
name = "discard"
protocol = "tcp"
destination_port = 9
"#;

/// Append this to the policy of a test that fills the table or a port range from one host on purpose.
pub(super) const FAIR_SHARE_OFF: &str = "\n[limits]\nfair_share = false\n";

pub(super) fn ip(s: &str) -> Addr {
    s.parse::<IpAddr>().unwrap().into()
}

pub(super) fn port_mac(port: PortId) -> Mac {
    Mac([2, 0xf, 0, 0, 0, port.0])
}

pub(super) struct EngineLab {
    pub(super) engine: Engine,
    pub(super) names: NameRegistry,
    pub(super) now: Now,
    policy_revision: u32,
    route_generation: u32,
}

pub(super) struct RoutingSetup {
    pub(super) has_neighbours: bool,
    pub(super) inside_mtu: u32,
    pub(super) outside_mtu: u32,
    /// The forwarding MTU to which `OUT` is limited, if any.
    pub(super) outside_mtu_limit: Option<u32>,
    pub(super) server_mac: Mac,
    pub(super) server_port: PortId,
    /// Whether the interfaces `OUT` and `IN` are up, in that order.
    pub(super) link_up: [bool; 2],
    pub(super) inside_mac: Mac,
    pub(super) active_bond_member: u32,
    pub(super) tunnel_relay_port: Option<PortId>,
}

impl Default for RoutingSetup {
    fn default() -> Self {
        RoutingSetup {
            has_neighbours: true,
            inside_mtu: 1500,
            outside_mtu: 1500,
            outside_mtu_limit: None,
            server_mac: SERVER_MAC,
            server_port: IN,
            link_up: [true; 2],
            inside_mac: port_mac(IN),
            active_bond_member: 1,
            tunnel_relay_port: None,
        }
    }
}

impl EngineLab {
    pub(super) fn new(policy_text: &str, capacity: u32) -> EngineLab {
        EngineLab::with_capacity_and_node(policy_text, capacity, 1)
    }

    /// Creates the engine of the cluster node with this ID.
    pub(super) fn for_node(node_id: u16, policy_text: &str) -> EngineLab {
        EngineLab::with_capacity_and_node(policy_text, 1000, node_id)
    }

    fn with_capacity_and_node(policy_text: &str, session_capacity: u32, node_id: u16) -> EngineLab {
        let config = EngineConfig {
            shard_index: 0,
            shard_count: 1,
            session_capacity,
            hash_key: [1, 2],
            node_id,
            incarnation: 7,
            extra_replica_slots: 0,
            icmp_errors_per_s: 100,
            fragment_config: FragmentConfig { max_datagrams: 64, timeout_ms: 1_000 },
        };
        let engine = Engine::new(config, Arc::new(RouteSnapshot::empty())).unwrap();
        let mut lab = EngineLab {
            engine,
            names: NameRegistry::default(),
            now: Now(1_000_000),
            policy_revision: 0,
            route_generation: 0,
        };
        lab.set_policy(policy_text);
        lab.set_routes(RoutingSetup::default());
        lab
    }

    pub(super) fn set_policy(&mut self, text: &str) {
        self.policy_revision += 1;
        let report = tidegate_policy::check_committed_policy(text, "test.toml");
        let file = report.parsed_policy.unwrap_or_else(|| panic!("{:?}", report.errors));
        let compiled = tidegate_rules::compile(&file, self.policy_revision, &mut self.names).unwrap();
        self.engine.set_policy(Arc::new(compiled));
    }

    pub(super) fn set_routes(&mut self, setup: RoutingSetup) {
        self.route_generation += 1;
        let mut builder = SnapshotBuilder::new(self.route_generation);
        builder.set_active_bond_members(vec![setup.active_bond_member]);
        for (id, name, zone, v4, mtu) in [
            (OUT, "outside", "outside", "10.1.0.1", setup.outside_mtu),
            (IN, "inside", "inside", "10.2.0.1", setup.inside_mtu),
        ] {
            builder.port(PortInfo {
                id,
                name: name.into(),
                mac: if id == IN { setup.inside_mac } else { port_mac(id) },
                mtu,
                up: setup.link_up[usize::from(id == IN)],
                zone: self.names.find_zone(zone),
                icmp_source_v4: Some(ip(v4)),
                icmp_source_v6: None,
                accepts_partial_checksums: false,
            });
            builder.local_address(ip(v4));
        }
        builder.port(PortInfo {
            id: TUNNEL_PORT,
            name: "tunnel".into(),
            mac: port_mac(TUNNEL_PORT),
            mtu: 1280,
            up: true,
            zone: self.names.find_zone("tunnel"),
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
        let on_link =
            |port| Route::Via(vec![NextHop { port: Some(port), gateway: None, weight: 1, mtu: None }]);
        builder.add_route("10.1.0.0/24".parse().unwrap(), on_link(OUT));
        builder.add_route("10.2.0.0/24".parse().unwrap(), on_link(setup.server_port));
        if setup.has_neighbours {
            builder.add_neighbour(OUT, ip(CLIENT), CLIENT_MAC);
            builder.add_neighbour(setup.server_port, ip(SERVER), setup.server_mac);
        }
        if let Some(limit) = setup.outside_mtu_limit {
            builder.limit_port_mtu(OUT, limit);
        }
        builder.tunnel_relay_port(setup.tunnel_relay_port);
        self.engine.shard_state.set_routes(Arc::new(builder.build()));
    }

    /// Processes one frame, and returns the verdict and the resulting frame. Clears the outbox first.
    pub(super) fn process(&mut self, port: PortId, bytes: Vec<u8>) -> (Verdict, Vec<u8>) {
        let mut frames = [FrameBuffer::new(port, bytes)];
        let mut verdicts = ArrayVec::new();
        self.engine.forwarder.outbox().clear();
        self.engine.process_batch(&mut frames, &mut verdicts, self.now);
        let [frame] = frames;
        (verdicts[0], frame.bytes)
    }

    pub(super) fn verdict(&mut self, port: PortId, bytes: Vec<u8>) -> Verdict {
        self.process(port, bytes).0
    }

    /// Advances the clock, and runs the sweep every 10 ms as a worker would.
    pub(super) fn wait_ms(&mut self, ms: u64) {
        let end = self.now.0 + ms;
        while self.now.0 < end {
            self.now = Now((self.now.0 + 10).min(end));
            self.engine.sweep_expired(self.now);
        }
    }

    pub(super) fn sessions(&self) -> Vec<SessionSnapshot> {
        let mut out = Vec::new();
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            cursor = self.engine.shard_state.inspector().list_sessions(
                at,
                7,
                &SessionFilter::default(),
                self.now,
                &mut out,
            );
        }
        // Fails in the tests of NAT64 and multicast if `session list` would omit such a session's extra rows.
        let (inspector, filter) = (self.engine.shard_state.inspector(), SessionFilter::default());
        for (session, snapshot) in inspector.scan_sessions(0, u32::MAX, &filter, self.now).zip(&out) {
            let is_v4 = snapshot.directions.map(|direction| direction.tuple.src.is_v4());
            assert_eq!(session.is_nat64(), is_v4 == [false, true]);
            assert_eq!(session.is_multicast(), snapshot.multicast_egress.is_some());
        }
        out
    }

    pub(super) fn only_session(&self) -> SessionSnapshot {
        let all = self.sessions();
        assert_eq!(all.len(), 1, "{all:?}");
        all[0]
    }

    /// Completes a TCP handshake from client port `client_port` to server port `server_port`.
    pub(super) fn connect(&mut self, client_port: u16, server_port: u16) {
        let to_server = Verdict::Transmit(IN);
        assert_eq!(self.verdict(OUT, tcp(true, client_port, server_port, SYN, 1000, 0, 0)), to_server);
        assert_eq!(
            self.verdict(IN, tcp(false, client_port, server_port, SYN | ACK, 5000, 1001, 0)),
            Verdict::Transmit(OUT)
        );
        assert_eq!(self.verdict(OUT, tcp(true, client_port, server_port, ACK, 1001, 5001, 0)), to_server);
    }
}

/// Builds an Ethernet frame with an IPv4 packet. `checksum_offset` is the offset in `payload` of the L4
/// checksum to fill in.
pub(super) fn ipv4(
    src: &str,
    dst: &str,
    ttl: u8,
    protocol: u8,
    checksum_offset: Option<usize>,
    payload: &[u8],
) -> Vec<u8> {
    let from_client = src.starts_with("10.1.");
    let (dst_mac, src_mac) =
        if from_client { (port_mac(OUT), CLIENT_MAC) } else { (port_mac(IN), SERVER_MAC) };
    let total_len = 20 + payload.len() as u16;
    let mut header =
        vec![0x45, 0, (total_len >> 8) as u8, total_len as u8, 0, 1, 0x40, 0, ttl, protocol, 0, 0];
    header.extend(ip(src).to_v4().unwrap());
    header.extend(ip(dst).to_v4().unwrap());
    let checksum = fold_checksum(sum_words(&header));
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    let mut body = payload.to_vec();
    if let Some(at) = checksum_offset {
        body[at..at + 2].fill(0);
        let pseudo = if protocol == proto::ICMP {
            0
        } else {
            sum_words(&header[12..20]) + u32::from(protocol) + body.len() as u32
        };
        let checksum = fold_checksum(pseudo + sum_words(&body));
        body[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
    }
    let mut frame = Vec::new();
    frame.extend(dst_mac.0);
    frame.extend(src_mac.0);
    frame.extend([8, 0]);
    frame.extend(header);
    frame.extend(body);
    frame
}

fn src_and_dst(from_client: bool) -> (&'static str, &'static str) {
    if from_client { (CLIENT, SERVER) } else { (SERVER, CLIENT) }
}

/// Builds a UDP datagram between client port `client_port` and server port `server_port`. `from_client` means
/// client to server.
pub(super) fn udp(from_client: bool, client_port: u16, server_port: u16, len: usize) -> Vec<u8> {
    let (src, dst) = src_and_dst(from_client);
    let (src_port, dst_port) =
        if from_client { (client_port, server_port) } else { (server_port, client_port) };
    let mut datagram = Vec::new();
    datagram.extend(src_port.to_be_bytes());
    datagram.extend(dst_port.to_be_bytes());
    datagram.extend((8 + len as u16).to_be_bytes());
    datagram.extend([0, 0]);
    datagram.extend(std::iter::repeat_n(0x5a, len));
    ipv4(src, dst, 64, proto::UDP, Some(6), &datagram)
}

/// Builds a TCP segment between client port `client_port` and server port `server_port`. `from_client` means
/// client to server.
pub(super) fn tcp(
    from_client: bool,
    client_port: u16,
    server_port: u16,
    flags: u8,
    seq: u32,
    ack: u32,
    len: usize,
) -> Vec<u8> {
    let (src, dst) = src_and_dst(from_client);
    let (src_port, dst_port) =
        if from_client { (client_port, server_port) } else { (server_port, client_port) };
    let mut segment = Vec::new();
    segment.extend(src_port.to_be_bytes());
    segment.extend(dst_port.to_be_bytes());
    segment.extend(seq.to_be_bytes());
    segment.extend(ack.to_be_bytes());
    segment.extend([0x50, flags]);
    segment.extend(60_000u16.to_be_bytes());
    segment.extend([0, 0, 0, 0]);
    segment.extend(std::iter::repeat_n(0x33, len));
    ipv4(src, dst, 64, proto::TCP, Some(16), &segment)
}

/// Builds an ICMP echo request or reply.
pub(super) fn echo(from: &str, to: &str, is_reply: bool, id: u16) -> Vec<u8> {
    let mut message = vec![if is_reply { 0 } else { 8 }, 0, 0, 0];
    message.extend(id.to_be_bytes());
    message.extend([0, 1]);
    ipv4(from, to, 64, proto::ICMP, Some(2), &message)
}

/// Builds an ICMP error that quotes the frame `quoted`.
pub(super) fn icmp_error(from: &str, to: &str, kind: u8, code: u8, quoted: &[u8]) -> Vec<u8> {
    let mut message = vec![kind, code, 0, 0, 0, 0, 0, 0];
    message.extend(&quoted[14..(14 + 28).min(quoted.len())]);
    ipv4(from, to, 64, proto::ICMP, Some(2), &message)
}

pub(super) fn drop_reason(verdict: Verdict) -> DropReason {
    match verdict {
        Verdict::Drop(r) => r,
        other => panic!("not dropped: {other:?}"),
    }
}
