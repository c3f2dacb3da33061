//! Tests for the XDP fast path, run by the kernel. The fast path must forward only packets that the engine
//! would certainly forward, and must produce the same bytes. Each frame goes to the XDP program first, and to
//! the engine if the program does not forward it. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

#[path = "express/connections.rs"]
mod connections;
#[allow(dead_code)]
#[path = "../../../cluster-tests/fuzz/src/tcp/mod.rs"]
mod tcp;

use arrayvec::ArrayVec;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tidegate_dataplane::addr::{Addr, Mac, Tuple};
use tidegate_dataplane::engine::{
    BATCH_MAX, Engine, EngineConfig, FrameBuffer, SessionFilter, SessionView, Verdict,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::names::Names;
use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, Snapshot, SnapshotBuilder};
use tidegate_dataplane::time::Now;
use tidegate_xdp::express::ExpressMaps;
use tidegate_xdp::port::CandidatePort;
use tidegate_xdp::program::{Answer, Program};

const SIDES: [PortId; 2] = [PortId(0), PortId(1)];

/// The XDP programs of two interfaces, and the maps that they share with an engine.
struct KernelLane {
    maps: ExpressMaps,
    programs: [Program; 2],
    forwarded: u64,
    /// The number of forwarded packets that were IPv4 TCP segments with a FIN.
    fins: u64,
    lets_engine_sleep: bool,
}

impl KernelLane {
    fn new(sessions: u32) -> KernelLane {
        KernelLane::of_shards(sessions, 1)
    }

    fn of_shards(sessions: u32, shards: u16) -> KernelLane {
        let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap());
        assert_eq!(uid, 0, "this test loads an XDP program: run `make test`, which uses sudo");
        let mut maps = ExpressMaps::create(sessions, shards, [5, 6]).unwrap();
        for port in SIDES {
            // Nothing is transmitted. The kernel only requires that the interface exists.
            let device = CandidatePort {
                link: Default::default(),
                ifindex: 1,
                name: "lo".into(),
                mac: mac(port).0,
                mtu: 1500,
                up: true,
                rx_queues: 1,
                tx_queues: 1,
                kind: None,
                vlan: None,
            };
            maps.open(port, &device).unwrap();
        }
        let programs = SIDES.map(|port| Program::load_express(port, mac(port).0, &maps).unwrap());
        (0..shards).for_each(|shard| maps.memory().lease(shard).unwrap().store(u64::MAX, Ordering::Relaxed));
        KernelLane { maps, programs, forwarded: 0, fins: 0, lets_engine_sleep: false }
    }
}

impl tcp::drive::PacketLane for KernelLane {
    fn join(&mut self, engine: &mut Engine) {
        engine.book.open_express(self.maps.memory());
        engine.book.set_express_ports(SIDES.into_iter().collect());
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        let goes = self.programs[usize::from(port.0)].run(frame).unwrap() == Answer::Forwarded;
        self.forwarded += u64::from(goes);
        self.fins += u64::from(goes && frame[12..14] == [8, 0] && frame[23] == 6 && frame[47] & 1 != 0);
        goes
    }

    fn lets_engine_sleep(&self) -> bool {
        self.lets_engine_sleep
    }
}

/// A seeded xorshift64* generator, which makes every run identical.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// Fails if any packet of an offloaded connection gets a different verdict than rows J4 to J7 specify, or
/// leaves the session in a different state than the model.
#[root_test]
fn j4_j5_j6_j7_the_lane_agrees_with_the_model_of_the_tracker() {
    let mut lane = KernelLane::new(16);
    for seed in 1..=1_500u64 {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let mut data: Vec<u8> = (0..2 + 40 * 6).map(|_| random.next() as u8).collect();
        let strays = [0, 1, 2, 5][(seed % 4) as usize];
        for (n, step) in data[2..].chunks_mut(6).enumerate() {
            if n < 4 {
                // The handshake and one reply, after which both directions have been seen.
                step.copy_from_slice(&[[0, 3, 4, 5][n], 0, 0, 0, 0, 0]);
            } else if u64::from(step[1]) % 8 >= strays {
                // In-sequence segments, mostly plain ones with short gaps between them.
                let plain = if random.one_in(12) { step[0] } else { step[0] & !0x0e | 4 };
                let soon = if random.one_in(10) { step[5] } else { step[5] & 0x5f };
                step.copy_from_slice(&[plain, 0, 0, 0, 0, soon]);
            }
        }
        compare_with_model(&mut lane, seed, &data);
    }
    println!("{} of {} segments went by the lane", lane.forwarded, 1_500 * 40);
    assert!(lane.forwarded > 1_500 * 10, "the lane was hardly used: {}", lane.forwarded);
}

/// Compares short connections with the model. The engine catches up either after every segment or only when
/// it must. Fails if the fast path accepts a FIN below sent data or data after a FIN, restarts the timer of a
/// closing session, or forwards packets of a closed connection.
#[root_test]
fn j4_j6_connections_open_and_close_in_the_lane_as_the_model_says() {
    const INPUTS: u64 = 12_000;
    let mut lane = KernelLane::new(16);
    for seed in 1..=INPUTS {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let mut data: Vec<u8> = (0..2 + 10 * 6).map(|_| random.next() as u8).collect();
        for (n, step) in data[2..].chunks_mut(6).enumerate() {
            let soon = if random.one_in(8) { step[5] } else { step[5] & 0x5f };
            // ACK, ACK with PSH, ACK with FIN, and ACK with URG, which takes the slow path.
            let flags = [4, 4, 6, 8, 8, 8, 14, step[0] & 0x0e][random.below(8) as usize];
            let (first, near) = (step[0] & !0x0e | flags, random.below(3) as u8);
            match (n, random.below(10)) {
                (0 | 1, _) => step.copy_from_slice(&[[0, 3][n], 0, 0, 0, 0, step[5] & 0x1f]),
                (2, 0..6) => step.copy_from_slice(&[step[0] & 0x70 | 4, 0, 0, 0, 0, soon]),
                (_, 0) => {}
                (_, 1) => step.copy_from_slice(&[first, step[1] & 0x8f, near, 0, 0, soon]),
                (_, 2) => step.copy_from_slice(&[first, 0, 0, step[3] & 0x8f, near, soon]),
                _ => step.copy_from_slice(&[first, 0, 0, 0, 0, soon]),
            }
        }
        lane.lets_engine_sleep = seed.is_multiple_of(2);
        compare_with_model(&mut lane, seed, &data);
    }
    println!("{} segments went by the lane, {} with a FIN", lane.forwarded, lane.fins);
    assert!(lane.fins > INPUTS / 4, "the lane has hardly closed anything: {} FINs", lane.fins);
}

/// The engine carries most of the data, because the segments have the URG flag, and plain segments probe the old edge of the
/// window. Fails if the XDP program checks them against sequence numbers that the engine has long passed.
#[root_test]
fn j7_old_segments_are_dropped_after_slow_path_data() {
    const PLAIN: u8 = 4;
    const URGENT: u8 = 14;
    let mut lane = KernelLane::new(16);
    for seed in 1..=500u64 {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let mut data = vec![random.next() as u8 & !4, 0];
        [0, 3, 4, 5].into_iter().for_each(|first| data.extend([first, 0, 0, 0, 0, 0]));
        for _ in 0..40 {
            let sender = random.below(2) as u8;
            // Up to 255 times 1460 bytes before the edge of the window, or after it.
            let (offset, amount) = (0x50 | (random.next() as u8 & 0x80), random.next() as u8);
            data.extend(match random.below(6) {
                // At the far edge of the window.
                0..3 => [URGENT | sender, 7, 0, 0, 0, 0],
                3 => [PLAIN | sender, 0, 0, 0, 0, 0],
                4 => [PLAIN | sender, offset | 9, amount, 0, 0, 0],
                _ => [PLAIN | sender, 0, 0, offset | 10, amount, 0],
            });
        }
        compare_with_model(&mut lane, seed, &data);
    }
    assert!(lane.forwarded > 1_000, "the fast path was hardly used: {}", lane.forwarded);
}

fn compare_with_model(lane: &mut KernelLane, seed: u64, data: &[u8]) {
    let mut told = Vec::new();
    let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        tcp::drive::run_beside(Some(lane), data, |line| told.push(line));
    }));
    assert!(ran.is_ok(), "input {seed}:\n{}", told.join("\n"));
}

fn mac(port: PortId) -> Mac {
    Mac([2, 0, 0, 0, 0, port.0])
}

/// NAT rules: source NAT from a pool for one client, and destination NAT for the other client's server.
const TRANSLATED: &str = "[[nat_pool]]\nname = \"p\"\naddresses = \"10.2.0.5\"\n\
    [[source_nat]]\nname = \"p\"\nsource = \"10.1.0.2\"\naddress = \"p\"\n\
    [[destination_nat]]\nname = \"d\"\ndestination = \"10.2.0.3\"\naddress = \"10.2.0.4\"\n";

fn config() -> EngineConfig {
    EngineConfig {
        shard: 0,
        shards: 1,
        capacity: 64,
        hash_key: [1, 2],
        node_id: 1,
        boot: 1,
        icmp_errors_per_s: 0,
        fragments: FragmentConfig { datagrams: 16, timeout_ms: 1_000 },
    }
}

fn engine(tables: &str) -> Engine {
    engine_with(config(), tables)
}

fn engine_with(config: EngineConfig, tables: &str) -> Engine {
    let mut names = Names::default();
    let zones = "[[zone]]\nname = \"a\"\n[[zone]]\nname = \"b\"\n";
    let rule = |from, to| {
        format!(
            "[[rule]]\nname = \"{from}\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = \"any\"\ndestination = \"any\"\napplication = \"any\"\naction = \"permit\"\n"
        )
    };
    let text = format!("{zones}{}{}{tables}", rule("a", "b"), rule("b", "a"));
    let file = tidegate_policy::check(&text, "test").file.unwrap();
    let policy = tidegate_rules::compile(&file, 1, &mut names).unwrap();
    let mut engine = Engine::new(config, Arc::new(Snapshot::empty())).unwrap();
    engine.set_policy(Arc::new(policy));
    let mut b = SnapshotBuilder::new(1);
    for (port, zone, v4, v6, partial_checksums) in
        [(SIDES[0], "a", "10.1.0", "fd01:", true), (SIDES[1], "b", "10.2.0", "fd02:", false)]
    {
        let zone = names.find_zone(zone);
        let (mac, name) = (mac(port), "x".into());
        b.port(PortInfo {
            id: port,
            name,
            mac,
            mtu: 1500,
            up: true,
            zone,
            ipv4: None,
            ipv6: None,
            partial_checksums,
        });
        let on_link = || Route::Via(vec![NextHop { port: Some(port), gateway: None, weight: 1, mtu: None }]);
        b.route(format!("{v4}.0/24").parse().unwrap(), on_link());
        b.route(format!("{v6}:/64").parse().unwrap(), on_link());
        for host in 2..6u8 {
            b.neighbour(port, address(&format!("{v4}.{host}")), Mac([2, 0, 0, 1, port.0, host]));
            b.neighbour(port, address(&format!("{v6}:{host}")), Mac([2, 0, 0, 2, port.0, host]));
        }
    }
    engine.book.set_routes(Arc::new(b.build()));
    engine
}

fn address(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

fn sum(bytes: &[u8]) -> u32 {
    bytes.chunks(2).map(|c| u32::from(c[0]) << 8 | u32::from(*c.get(1).unwrap_or(&0))).sum()
}

fn fold(mut sum: u32) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// A test flow and the next sequence numbers of its two endpoints.
struct Flow {
    v4: bool,
    tcp: bool,
    host: u8,
    client_port: u16,
    numbers: [u32; 2],
    /// The reply tuple, once it is known. With NAT, the engine chooses the ports.
    reply: Option<Tuple>,
}

/// The ways in which a packet deviates from a plain one.
#[derive(Default)]
struct Oddity {
    payload: usize,
    flags: Option<u8>,
    ttl: Option<u8>,
    partial: bool,
    checksum: Option<u16>,
    timestamps: bool,
    other_options: bool,
    no_sum: bool,
    padding: usize,
    fragment: bool,
    to_other: bool,
}

impl Flow {
    fn host(&self, side: usize) -> String {
        match self.v4 {
            true => format!("10.{}.0.{}", side + 1, self.host),
            false => format!("fd0{}::{}", side + 1, self.host),
        }
    }

    fn frame(&mut self, from: usize, odd: &Oddity) -> Vec<u8> {
        let reply = self.reply.filter(|_| from == 1);
        let ports = match reply {
            Some(reply) => [reply.src_port, reply.dst_port],
            None => [[self.client_port, 53], [53, self.client_port]][from],
        };
        let mut upper: Vec<u8> = ports.iter().flat_map(|port| port.to_be_bytes()).collect();
        let field = if self.tcp {
            let flags = odd.flags.unwrap_or(0x10);
            upper.extend(self.numbers[from].to_be_bytes());
            upper.extend(if flags & 0x10 == 0 { 0 } else { self.numbers[1 - from] }.to_be_bytes());
            let options: &[u8] = match (odd.timestamps, odd.other_options) {
                (true, _) => &[1, 1, 8, 10, 1, 2, 3, 4, 5, 6, 7, 8],
                (_, true) => &[1, 1, 5, 10, 1, 2, 3, 4, 5, 6, 7, 8],
                _ => &[],
            };
            upper.extend([(5 + options.len() as u8 / 4) << 4, flags, 0xf0, 0, 0, 0, 0, 0]);
            upper.extend(options);
            let taken = odd.payload as u32 + u32::from(flags & 2 != 0) + u32::from(flags & 1 != 0);
            self.numbers[from] = self.numbers[from].wrapping_add(taken);
            16
        } else {
            upper.extend((8 + odd.payload as u16).to_be_bytes());
            upper.extend([0, 0]);
            6
        };
        upper.extend((0..odd.payload).map(|n| n as u8 ^ 0x5a));
        let protocol = if self.tcp { 6 } else { 17 };
        let hosts = match reply {
            Some(reply) => [reply.src, reply.dst].map(|address| address.to_string()),
            None => [from, 1 - from].map(|side| self.host(side)),
        };
        let ends: Vec<u8> = hosts
            .iter()
            .flat_map(|host| match host.parse().unwrap() {
                IpAddr::V4(v4) => v4.octets().to_vec(),
                IpAddr::V6(v6) => v6.octets().to_vec(),
            })
            .collect();
        let pseudo = fold(sum(&ends) + protocol as u32 + upper.len() as u32);
        let whole = !fold(u32::from(pseudo) + sum(&upper));
        let whole = if whole == 0 { 0xffff } else { whole };
        let value = odd.checksum.unwrap_or(if odd.partial { pseudo } else { whole });
        if !odd.no_sum {
            upper[field..field + 2].copy_from_slice(&value.to_be_bytes());
        }
        let ttl = odd.ttl.unwrap_or(64);
        let port = SIDES[from];
        let mut frame = if odd.to_other { vec![2, 9, 9, 9, 9, 9] } else { mac(port).0.to_vec() };
        frame.extend([2, 0, 0, if self.v4 { 1 } else { 2 }, port.0, self.host]);
        if self.v4 {
            let mut ip = vec![0x45, 0];
            ip.extend((20 + upper.len() as u16).to_be_bytes());
            ip.extend([0, 7, if odd.fragment { 0x20 } else { 0x40 }, 0, ttl, protocol, 0, 0]);
            ip.extend(ends);
            let header = !fold(sum(&ip));
            ip[10..12].copy_from_slice(&header.to_be_bytes());
            frame.extend([8, 0]);
            frame.extend(ip);
        } else {
            frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
            frame.extend((upper.len() as u16).to_be_bytes());
            frame.extend([protocol, ttl]);
            frame.extend(ends);
        }
        frame.extend(upper);
        frame.resize(frame.len() + odd.padding, 0xee);
        frame
    }
}

fn odd(random: &mut Random) -> Oddity {
    let mut odd = Oddity {
        payload: [0, 1, 18, 100, 511, 512, 513, 1400][random.below(8) as usize],
        timestamps: random.one_in(2),
        partial: random.one_in(4),
        padding: random.below(5) as usize * 3,
        ..Oddity::default()
    };
    match random.below(40) {
        0 => odd.flags = Some(random.next() as u8 & 0x3f),
        1 => odd.flags = Some(0x18),
        2 => odd.ttl = Some(random.below(3) as u8),
        3 => odd.checksum = Some(random.next() as u16),
        4 => (odd.timestamps, odd.other_options) = (false, true),
        5 => odd.no_sum = true,
        6 => odd.fragment = true,
        7 => odd.to_other = true,
        8 => odd.payload = 1_600,
        _ => {}
    }
    odd
}

fn judge(engine: &mut Engine, port: PortId, bytes: Vec<u8>, now: Now) -> Option<Vec<u8>> {
    let mut frames = [FrameBuffer::new(port, bytes)];
    let mut verdicts: ArrayVec<Verdict, BATCH_MAX> = ArrayVec::new();
    engine.forwarder.outbox().clear();
    engine.process(&mut frames, &mut verdicts, now);
    let [frame] = frames;
    matches!(verdicts[0], Verdict::Transmit(_)).then_some(frame.bytes)
}

fn sessions(engine: &Engine, now: Now) -> Vec<SessionView> {
    let mut views = Vec::new();
    engine.book.list(0, u32::MAX, &SessionFilter::default(), now, &mut views);
    views
}

/// Fails if the fast path forwards a packet that the engine alone would drop, answer or modify, or if the
/// forwarded bytes or the counters differ. Runs with and without NAT.
#[root_test]
fn a_node_with_the_lane_does_what_a_node_without_it_does() {
    for seed in 1..=25u64 {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let tables = if seed % 2 == 0 { "" } else { TRANSLATED };
        let (mut with, mut alone) = (engine(tables), engine(tables));
        let mut lane = KernelLane::new(64);
        tcp::drive::PacketLane::join(&mut lane, &mut with);
        let mut flows: Vec<Flow> = (0..8u8)
            .map(|n| Flow {
                v4: n & 1 == 0,
                tcp: n & 2 == 0,
                host: 2 + n / 4,
                client_port: 4000,
                numbers: [1_000, 4_294_960_000],
                reply: None,
            })
            .collect();
        // `of_v4` counts the IPv4 packets on the fast path, which may be translated.
        let (mut now, mut of_v4) = (Now(1_000_000), 0);
        for step in 0..400 {
            now = Now(now.0 + [0, 1, 30, 700][random.below(4) as usize]);
            let (flow, from) = (&mut flows[random.below(8) as usize], random.below(2) as usize);
            let mut oddity = odd(&mut random);
            if step < 8 * 4 {
                // Every flow starts with a regular handshake.
                let turn = step / 8;
                let flags = [0x02, 0x12, 0x10, 0x10][turn];
                oddity = Oddity { flags: Some(flags), payload: 0, ..Oddity::default() };
                let frame = flows[step % 8].frame(turn % 2, &oddity);
                let port = SIDES[turn % 2];
                assert_eq!(judge(&mut with, port, frame.clone(), now), judge(&mut alone, port, frame, now));
                let (client, protocol) = (flows[step % 8].host(0), if flows[step % 8].tcp { 6 } else { 17 });
                let of_flow = |session: &SessionView| {
                    let first = session.wings[0].tuple;
                    (first.src.to_string(), first.protocol) == (client.clone(), protocol)
                };
                flows[step % 8].reply =
                    sessions(&alone, now).iter().find(|session| of_flow(session)).map(|s| s.wings[1].tuple);
                continue;
            }
            let (frame, port) = (flow.frame(from, &oddity), SIDES[from]);
            // Mark the policy as possibly stale for a few steps, as after a worker pause.
            for engine in [&mut with, &mut alone] {
                engine.book.doubt_policy((200..210).contains(&step));
                engine.sweep(now);
            }
            let mut goes = frame.clone();
            let by_lane = tcp::drive::PacketLane::forward(&mut lane, port, &mut goes);
            of_v4 += u32::from(by_lane && flow.v4);
            let forwarded = if by_lane { Some(goes) } else { judge(&mut with, port, frame.clone(), now) };
            with.book.follow_lanes(now);
            let expected = judge(&mut alone, port, frame, now);
            assert_eq!(forwarded, expected, "seed {seed}, step {step}, by the lane: {by_lane}");
            assert_eq!(
                sessions(&with, now),
                sessions(&alone, now),
                "seed {seed}, step {step}, by the lane: {by_lane}"
            );
        }
        let used = (lane.forwarded, of_v4);
        assert!(used.0 > 100 && used.1 > 40, "seed {seed}: the lane was hardly used: {used:?}");
    }
}
