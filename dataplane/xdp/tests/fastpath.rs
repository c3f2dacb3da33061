//! Tests for the XDP fast path, run by the kernel. The fast path must forward only packets that the engine
//! would certainly forward, and must produce the same bytes. Each frame goes to the XDP program first, and to
//! the engine if the program does not forward it. Requires root. With `TIDEGATE_TC=1`, the tests use the TC program.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

#[path = "fastpath/asymmetric.rs"]
mod asymmetric;
#[path = "fastpath/bonds.rs"]
mod bonds;
#[path = "fastpath/connections.rs"]
mod connections;
#[path = "fastpath/damage.rs"]
mod damage;
#[path = "fastpath/eligibility.rs"]
mod eligibility;
#[path = "fastpath/flows.rs"]
mod flows;
#[path = "fastpath/gso.rs"]
mod gso;
#[path = "fastpath/multi_buffer.rs"]
mod multi_buffer;
#[path = "fastpath/taps.rs"]
mod taps;
#[allow(dead_code)]
#[path = "../../../cluster-tests/fuzz/src/tcp/mod.rs"]
mod tcp;
#[path = "fastpath/translation.rs"]
mod translation;
#[path = "fastpath/vlans.rs"]
mod vlans;

use arrayvec::ArrayVec;
use flows::*;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use taps::{Offload, Taps};
use tidegate_dataplane::addr::{Addr, Mac, Tuple};
use tidegate_dataplane::engine::{
    BATCH_MAX, Engine, EngineConfig, FrameBuffer, SessionFilter, SessionSnapshot, Verdict,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, RouteSnapshot, SnapshotBuilder};
use tidegate_dataplane::time::Now;
use tidegate_test_support::SeededRng;
use tidegate_xdp::fastpath::FastPathMaps;
use tidegate_xdp::program::{Hook, TestRunVerdict, XdpProgram};
use translation::{Ipv6Translation, comparable};

const PORTS: [PortId; 2] = [PortId(0), PortId(1)];

/// The XDP programs of two interfaces, and the maps that they share with an engine.
struct KernelFastPath {
    maps: FastPathMaps,
    programs: [XdpProgram; 2],
    /// The devices of the TC programs, or `None` at the XDP hook.
    taps: Option<Taps>,
    forwarded_packets: u64,
    /// The number of forwarded packets that were IPv4 TCP segments with a FIN.
    forwarded_fins: u64,
    allows_idle_engine: bool,
}

impl KernelFastPath {
    fn new(session_capacity: u32) -> KernelFastPath {
        KernelFastPath::with_shards(session_capacity, 1)
    }

    fn with_shards(session_capacity: u32, shards: u16) -> KernelFastPath {
        let uses_tc = std::env::var_os("TIDEGATE_TC").is_some_and(|value| value != "0");
        KernelFastPath::at_hook(if uses_tc { Hook::Tc } else { Hook::Xdp }, session_capacity, shards)
    }

    fn at_hook(hook: Hook, session_capacity: u32, shards: u16) -> KernelFastPath {
        let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap());
        assert_eq!(uid, 0, "this test loads an XDP program: run `make test-unit`, which uses sudo");
        let mut maps = FastPathMaps::create(session_capacity, shards, [5, 6]).unwrap();
        let taps = (hook == Hook::Tc).then(Taps::new);
        let programs = PORTS.map(|port| {
            maps.enable_vlan_egress(port, &[egress_ifindex(&taps)], None, port_mac(port).0, 0).unwrap();
            let mut program = XdpProgram::load_with_fastpath(Some(port), port_mac(port).0, &maps).unwrap();
            taps.iter().for_each(|taps| taps.attach(port, &mut program, &maps));
            program
        });
        (0..shards).for_each(|shard| {
            maps.shared_memory().lease_expiry_ns(shard).unwrap().store(u64::MAX, Ordering::Relaxed)
        });
        KernelFastPath {
            maps,
            programs,
            taps,
            forwarded_packets: 0,
            forwarded_fins: 0,
            allows_idle_engine: false,
        }
    }

    /// Replaces `frame` with the output of a port's program, and returns true if the fast path forwarded it.
    fn run(&self, port: PortId, frame: &mut Vec<u8>) -> bool {
        let Some(taps) = &self.taps else {
            return self.programs[usize::from(port.0)].test_run(frame).unwrap() == TestRunVerdict::Redirected;
        };
        let (frames, is_forwarded) = taps.receive(port, frame, Offload::None);
        [*frame] = frames.try_into().unwrap();
        is_forwarded
    }
}

/// An XDP test run transmits nothing, so the loopback interface will do.
fn egress_ifindex(taps: &Option<Taps>) -> u32 {
    taps.as_ref().map_or(1, Taps::egress_ifindex)
}

impl tcp::drive::FastPathDriver for KernelFastPath {
    fn attach(&mut self, engine: &mut Engine) {
        engine.shard_state.attach_fastpath(self.maps.shared_memory());
        engine.shard_state.set_fastpath_ports(PORTS.into_iter().collect());
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        let is_forwarded = self.run(port, frame);
        self.forwarded_packets += u64::from(is_forwarded);
        self.forwarded_fins +=
            u64::from(is_forwarded && frame[12..14] == [8, 0] && frame[23] == 6 && frame[47] & 1 != 0);
        is_forwarded
    }

    fn allows_idle_engine(&self) -> bool {
        self.allows_idle_engine
    }
}

/// Fails if any packet of an offloaded connection gets a different verdict than rows J4 to J7 specify, or
/// leaves the session in a different state than the model.
#[root_test]
fn j4_j5_j6_j7_fastpath_matches_tcp_model() {
    let mut fastpath = KernelFastPath::new(16);
    for seed in 1..=1_500u64 {
        let mut random = SeededRng::new(seed);
        let mut data: Vec<u8> = (0..2 + 40 * 6).map(|_| random.next_u64() as u8).collect();
        let stray_threshold = [0, 1, 2, 5][(seed % 4) as usize];
        for (n, step) in data[2..].chunks_mut(6).enumerate() {
            if n < 4 {
                // The handshake and one reply, after which both directions have been seen.
                step.copy_from_slice(&[[0, 3, 4, 5][n], 0, 0, 0, 0, 0]);
            } else if u64::from(step[1]) % 8 >= stray_threshold {
                // In-sequence segments, mostly plain ones with short gaps between them.
                let flags_byte = if random.one_in(12) { step[0] } else { step[0] & !0x0e | 4 };
                let delay_byte = if random.one_in(10) { step[5] } else { step[5] & 0x5f };
                step.copy_from_slice(&[flags_byte, 0, 0, 0, 0, delay_byte]);
            }
        }
        compare_with_model(&mut fastpath, seed, &data);
    }
    println!("{} of {} segments went by the lane", fastpath.forwarded_packets, 1_500 * 40);
    assert!(
        fastpath.forwarded_packets > 1_500 * 10,
        "the fast path was hardly used: {}",
        fastpath.forwarded_packets
    );
}

/// Compares short connections with the model. The engine catches up either after every segment or only when
/// it must. Fails if the fast path accepts a FIN below sent data or data after a FIN, restarts the timer of a
/// closing session, or forwards packets of a closed connection.
#[root_test]
fn j4_j6_fastpath_open_and_close_match_model() {
    const INPUT_COUNT: u64 = 12_000;
    let mut fastpath = KernelFastPath::new(16);
    for seed in 1..=INPUT_COUNT {
        let mut random = SeededRng::new(seed);
        let mut data: Vec<u8> = (0..2 + 10 * 6).map(|_| random.next_u64() as u8).collect();
        for (n, step) in data[2..].chunks_mut(6).enumerate() {
            let delay_byte = if random.one_in(8) { step[5] } else { step[5] & 0x5f };
            // ACK, ACK with PSH, ACK with FIN, and ACK with URG, which takes the slow path.
            let flags = [4, 4, 6, 8, 8, 8, 14, step[0] & 0x0e][random.below(8) as usize];
            let (flags_byte, small_offset) = (step[0] & !0x0e | flags, random.below(3) as u8);
            match (n, random.below(10)) {
                (0 | 1, _) => step.copy_from_slice(&[[0, 3][n], 0, 0, 0, 0, step[5] & 0x1f]),
                (2, 0..6) => step.copy_from_slice(&[step[0] & 0x70 | 4, 0, 0, 0, 0, delay_byte]),
                (_, 0) => {}
                (_, 1) => step.copy_from_slice(&[flags_byte, step[1] & 0x8f, small_offset, 0, 0, delay_byte]),
                (_, 2) => step.copy_from_slice(&[flags_byte, 0, 0, step[3] & 0x8f, small_offset, delay_byte]),
                _ => step.copy_from_slice(&[flags_byte, 0, 0, 0, 0, delay_byte]),
            }
        }
        fastpath.allows_idle_engine = seed.is_multiple_of(2);
        compare_with_model(&mut fastpath, seed, &data);
    }
    println!(
        "{} segments went by the lane, {} with a FIN",
        fastpath.forwarded_packets, fastpath.forwarded_fins
    );
    assert!(
        fastpath.forwarded_fins > INPUT_COUNT / 4,
        "the lane has hardly closed anything: {} FINs",
        fastpath.forwarded_fins
    );
}

/// The engine carries most of the data, because the segments have the URG flag, and plain segments probe the old edge of the
/// window. Fails if the XDP program checks them against sequence numbers that the engine has long passed.
#[root_test]
fn j7_old_segments_are_dropped_after_slow_path_data() {
    const PLAIN_ACK: u8 = 4;
    const URGENT_ACK: u8 = 14;
    let mut fastpath = KernelFastPath::new(16);
    for seed in 1..=500u64 {
        let mut random = SeededRng::new(seed);
        let mut data = vec![random.next_u64() as u8 & !4, 0];
        [0, 3, 4, 5].into_iter().for_each(|flags_byte| data.extend([flags_byte, 0, 0, 0, 0, 0]));
        for _ in 0..40 {
            let sender = random.below(2) as u8;
            // Up to 255 times 1460 bytes before the edge of the window, or after it.
            let (offset, amount) = (0x50 | (random.next_u64() as u8 & 0x80), random.next_u64() as u8);
            data.extend(match random.below(6) {
                // At the far edge of the window.
                0..3 => [URGENT_ACK | sender, 7, 0, 0, 0, 0],
                3 => [PLAIN_ACK | sender, 0, 0, 0, 0, 0],
                4 => [PLAIN_ACK | sender, offset | 9, amount, 0, 0, 0],
                _ => [PLAIN_ACK | sender, 0, 0, offset | 10, amount, 0],
            });
        }
        compare_with_model(&mut fastpath, seed, &data);
    }
    assert!(
        fastpath.forwarded_packets > 1_000,
        "the fast path was hardly used: {}",
        fastpath.forwarded_packets
    );
}

fn compare_with_model(fastpath: &mut impl tcp::drive::FastPathDriver, seed: u64, data: &[u8]) {
    let mut trace = Vec::new();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        tcp::drive::run_with_fastpath(Some(fastpath), data, |line| trace.push(line));
    }));
    assert!(result.is_ok(), "input {seed}:\n{}", trace.join("\n"));
}

fn port_mac(port: PortId) -> Mac {
    Mac([2, 0, 0, 0, 0, port.0])
}

/// NAT rules: source NAT from a pool for one client, and destination NAT for the other client's server.
const NAT_RULES: &str = "[[nat_pool]]\nname = \"p\"\naddresses = \"10.2.0.5\"\n\
    [[source_nat]]\nname = \"p\"\nsource = \"10.1.0.2\"\naddress = \"p\"\n\
    [[destination_nat]]\nname = \"d\"\ndestination = \"10.2.0.3\"\naddress = \"10.2.0.4\"\n";

fn engine_config() -> EngineConfig {
    EngineConfig {
        shard_index: 0,
        shard_count: 1,
        session_capacity: 64,
        hash_key: [1, 2],
        node_id: 1,
        incarnation: 1,
        extra_replica_slots: 0,
        icmp_errors_per_s: 0,
        fragment_config: FragmentConfig { max_datagrams: 16, timeout_ms: 1_000 },
    }
}

fn build_engine(extra_policy: &str) -> Engine {
    build_engine_with_config(engine_config(), extra_policy)
}

fn build_engine_with_config(config: EngineConfig, extra_policy: &str) -> Engine {
    build_engine_with_mtu(config, extra_policy, 1_500)
}

/// Returns the policy, and the IDs of its two zones.
fn compile_policy(extra_policy: &str, revision: u32) -> (Arc<tidegate_rules::Policy>, [Option<ZoneId>; 2]) {
    let mut names = NameRegistry::default();
    let zones = "[[zone]]\nname = \"a\"\nservices = ['any']\n[[zone]]\nname = \"b\"\nservices = ['any']\n";
    let rule = |from, to| {
        format!(
            "[[rule]]\nname = \"{from}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = \"any\"\ndestination = \"any\"\napplication = \"any\"\naction = \"permit\"\n"
        )
    };
    let text = format!("{zones}{}{}{extra_policy}", rule("a", "b"), rule("b", "a"));
    let file = tidegate_policy::check(&text, "test").parsed_policy.unwrap();
    let policy = tidegate_rules::compile(&file, revision, &mut names).unwrap();
    (Arc::new(policy), ["a", "b"].map(|zone| names.find_zone(zone)))
}

fn build_engine_with_mtu(config: EngineConfig, extra_policy: &str, mtu: u32) -> Engine {
    let (policy, zones) = compile_policy(extra_policy, 1);
    let mut engine = Engine::new(config, Arc::new(RouteSnapshot::empty())).unwrap();
    engine.set_policy(policy);
    engine.shard_state.set_routes(Arc::new(two_port_routes(zones, mtu).build()));
    engine
}

fn two_port_routes(zones: [Option<ZoneId>; 2], mtu: u32) -> SnapshotBuilder {
    let mut routes = SnapshotBuilder::new(1);
    for (port, zone, v4_prefix, v6_prefix, accepts_partial_checksums) in
        [(PORTS[0], zones[0], "10.1.0", "fd01:", true), (PORTS[1], zones[1], "10.2.0", "fd02:", false)]
    {
        let (mac, name) = (port_mac(port), "x".into());
        routes.port(PortInfo {
            id: port,
            name,
            mac,
            mtu,
            up: true,
            zone,
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums,
        });
        let on_link = || Route::Via(vec![NextHop { port: Some(port), gateway: None, weight: 1, mtu: None }]);
        routes.add_route(format!("{v4_prefix}.0/24").parse().unwrap(), on_link());
        routes.add_route(format!("{v6_prefix}:/64").parse().unwrap(), on_link());
        for host in 2..6u8 {
            routes.add_neighbour(
                port,
                parse_address(&format!("{v4_prefix}.{host}")),
                Mac([2, 0, 0, 1, port.0, host]),
            );
            routes.add_neighbour(
                port,
                parse_address(&format!("{v6_prefix}:{host}")),
                Mac([2, 0, 0, 2, port.0, host]),
            );
        }
    }
    routes
}

fn parse_address(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// Returns the forwarded frame. NAT64 may send several fragments, which are joined.
fn process_in_engine(engine: &mut Engine, port: PortId, bytes: Vec<u8>, now: Now) -> Option<Vec<u8>> {
    let mut frames = [FrameBuffer::new(port, bytes)];
    let mut verdicts: ArrayVec<Verdict, BATCH_MAX> = ArrayVec::new();
    engine.forwarder.outbox().clear();
    engine.process_batch(&mut frames, &mut verdicts, now);
    let [FrameBuffer { bytes, .. }] = frames;
    if matches!(verdicts[0], Verdict::Transmit(_)) {
        return Some(bytes);
    }
    let translated = engine.forwarder.outbox().packets_to_transmit().filter(|(_, it)| it[12] != bytes[12]);
    translated.map(|(_, it)| comparable(&bytes, it.to_vec())).reduce(|all, next| [all, next].concat())
}

fn list_sessions(engine: &Engine, now: Now) -> Vec<SessionSnapshot> {
    let mut views = Vec::new();
    engine.shard_state.inspector().list_sessions(0, u32::MAX, &SessionFilter::default(), now, &mut views);
    views
}

/// Fails if the fast path forwards a packet that the engine alone would drop, answer or modify, or if the
/// forwarded bytes or the counters differ. Runs with and without NAT.
#[root_test]
fn fastpath_output_matches_engine_only() {
    for seed in 1..=25u64 {
        compare_with_engine(&mut KernelFastPath::new(64), seed);
    }
}

/// Sends random packets through an engine with `fastpath` and an engine without it, and compares the results.
/// Odd seeds use IPv4 NAT, and four seeds in a row cover each translation of IPv6.
fn compare_with_engine(fastpath: &mut impl tcp::drive::FastPathDriver, seed: u64) {
    let mut random = SeededRng::new(seed);
    let translation = Ipv6Translation::ALL[(seed % 4) as usize];
    let extra_policy = &[if seed.is_multiple_of(2) { "" } else { NAT_RULES }, translation.policy()].concat();
    let (mut accelerated, mut reference) = (build_engine(extra_policy), build_engine(extra_policy));
    fastpath.attach(&mut accelerated);
    let mut flows: Vec<TestFlow> = (0..8u8)
        .map(|n| TestFlow {
            is_ipv4: n & 1 == 0,
            is_tcp: n & 2 == 0,
            host_number: 2 + n / 4,
            client_port: 4000,
            translation,
            next_seq: [1_000, 4_294_960_000],
            reply_tuple: None,
        })
        .collect();
    let (mut now, mut fastpath_v6_packets, mut fastpath_v4_packets) = (Now(1_000_000), 0, 0);
    for step in 0..400 {
        now = Now(now.0 + [0, 1, 30, 700][random.below(4) as usize]);
        let (flow, sender) = (&mut flows[random.below(8) as usize], random.below(2) as usize);
        let mut packet_options = random_packet_options(&mut random, flow.is_tcp);
        if step < 8 * 4 {
            // Every flow starts with a regular handshake.
            let handshake_step = step / 8;
            let flags = [0x02, 0x12, 0x10, 0x10][handshake_step];
            packet_options =
                PacketOptions { tcp_flags: Some(flags), payload_len: 0, ..PacketOptions::default() };
            let frame = flows[step % 8].build_frame(handshake_step % 2, &packet_options);
            let port = PORTS[handshake_step % 2];
            let expected = process_in_engine(&mut reference, port, frame.clone(), now);
            assert_eq!(process_in_engine(&mut accelerated, port, frame, now), expected);
            flows[step % 8].learn_reply_tuple(expected.as_ref());
            continue;
        }
        let (frame, port) = (flow.build_frame(sender, &packet_options), PORTS[sender]);
        // Mark the policy as possibly stale for a few steps, as after a worker pause.
        for engine in [&mut accelerated, &mut reference] {
            engine.shard_state.set_policy_stale((200..210).contains(&step));
            engine.sweep_expired(now);
        }
        let mut fastpath_frame = frame.clone();
        let took_fastpath = fastpath.forward(port, &mut fastpath_frame);
        fastpath_v6_packets += u32::from(took_fastpath && !flow.is_ipv4);
        fastpath_v4_packets += u32::from(took_fastpath && flow.is_ipv4);
        let forwarded = if took_fastpath {
            Some(comparable(&frame, fastpath_frame))
        } else {
            process_in_engine(&mut accelerated, port, frame.clone(), now)
        };
        accelerated.shard_state.poll_fastpath_tcp_changes(now);
        let expected = process_in_engine(&mut reference, port, frame, now);
        assert_eq!(forwarded, expected, "seed {seed}, step {step}, by the fast path: {took_fastpath}");
        assert_eq!(
            list_sessions(&accelerated, now),
            list_sessions(&reference, now),
            "seed {seed}, step {step}, by the fast path: {took_fastpath}"
        );
    }
    let fastpath_counts = (fastpath_v6_packets, fastpath_v4_packets);
    assert!(
        fastpath_counts.0 + fastpath_counts.1 > 100 && fastpath_counts.0.min(fastpath_counts.1) > 40,
        "seed {seed}: the fast path was hardly used: {fastpath_counts:?}"
    );
}
