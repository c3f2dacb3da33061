//! Tests that a GSO packet at the TC hook has the same effect as its segments have in the engine.

use super::tcp::drive::FastPathDriver;
use super::*;

const NOW: Now = Now(1_000_000);
/// The window that `TestFlow` advertises.
const WINDOW: u32 = 0xf000;
const PORT_FORWARD: &str = "[[destination_nat]]\nname = 'd'\ndestination = '10.2.0.2'\nprotocol = ['tcp', 'udp']\n\
    destination_port = 53\naddress = '10.2.0.4'\nport = 5353\n";

/// A node with the TC fast path and a node without it, each with the same established flow.
struct Comparison {
    nodes: [(KernelFastPath, Engine); 2],
    flow: TestFlow,
}

impl Comparison {
    fn new(is_ipv4: bool, is_tcp: bool, policy: &str) -> Comparison {
        Comparison::with_devices(is_ipv4, is_tcp, policy, |_| ())
    }

    /// Calls `adjust` for each node, in that node's network namespace.
    fn with_devices(
        is_ipv4: bool,
        is_tcp: bool,
        policy: &str,
        adjust: fn(&mut KernelFastPath),
    ) -> Comparison {
        let mut nodes = [(); 2].map(|()| {
            let mut fastpath = KernelFastPath::at_hook(Hook::Tc, 64, 1);
            adjust(&mut fastpath);
            (fastpath, build_engine(policy))
        });
        nodes[0].0.attach(&mut nodes[0].1);
        let flow = TestFlow {
            is_ipv4,
            is_tcp,
            host_number: 2,
            client_port: 4000,
            translation: Ipv6Translation::ALL
                .into_iter()
                .find(|it| it.policy() == policy)
                .unwrap_or(Ipv6Translation::None),
            next_seq: [4_294_960_000, 1_000],
            reply_tuple: None,
        };
        let mut it = Comparison { nodes, flow };
        for (sender, flags) in [(0, 0x02), (1, 0x12), (0, 0x10), (1, 0x10)] {
            it.send(sender, Offload::Checksum, PacketOptions { tcp_flags: Some(flags), ..payload(0) });
        }
        it
    }

    /// Checks that both nodes agree. Returns the number of forwarded segments, and whether they took the fast path.
    fn send(&mut self, sender: usize, offload: Offload, options: PacketOptions) -> (usize, bool) {
        let frame = self.flow.build_frame(sender, &options);
        let [(mut result, took_fastpath), (expected, _)] = self.nodes.each_mut().map(|(fastpath, engine)| {
            let (mut frames, took_fastpath) =
                fastpath.taps.as_ref().unwrap().receive(PORTS[sender], &frame, offload);
            if took_fastpath {
                frames = frames.into_iter().map(|it| comparable(&frame, it)).collect();
            } else {
                frames = frames
                    .into_iter()
                    .filter_map(|it| process_in_engine(engine, PORTS[sender], it, NOW))
                    .collect();
            }
            engine.shard_state.poll_fastpath_tcp_changes(NOW);
            ((frames, list_sessions(engine, NOW)), took_fastpath)
        });
        self.flow.learn_reply_tuple(expected.0.first());
        // With NAT64, the last segment has the DF flag of the others, however short it is.
        if let ([first, .., last], Some(short)) = (&mut result.0[..], expected.0.last())
            && took_fastpath
            && (frame[12], last[12]) == (0x86, 8)
        {
            assert_eq!(std::mem::replace(&mut last[20], short[20]), first[20]);
        }
        assert!(
            result.0 == expected.0,
            "{} segments instead of {}, or other bytes",
            result.0.len(),
            expected.0.len()
        );
        assert_eq!(result.1, expected.1);
        (result.0.len(), took_fastpath)
    }

    fn acknowledge(&mut self, sender: usize) {
        self.send(sender, Offload::Checksum, payload(0));
    }
}

fn payload(payload_len: usize) -> PacketOptions {
    PacketOptions { payload_len, partial_checksum: true, ..PacketOptions::default() }
}

/// The second port has `partial_checksums = false`, which must not affect what GRO has merged.
#[root_test]
fn bytes_and_counters_match_those_of_the_segments() {
    for (is_ipv4, policy) in
        [(true, ""), (true, NAT_RULES)].into_iter().chain(Ipv6Translation::ALL.map(|it| (false, it.policy())))
    {
        let (mut it, mut random) = (Comparison::new(is_ipv4, true, policy), SeededRng::new(7));
        for step in 0..100 {
            let (sender, mss) = (step % 2, [88, 536, 1399][random.below(3) as usize]);
            let len = mss * (2 + random.below(40) as usize) + random.below(3) as usize - 1;
            let tcp_flags = Some(if step < 98 { 0x18 } else { 0x19 } | ((step / 2 % 4) as u8) << 6);
            let options = PacketOptions {
                tcp_flags,
                has_ae_flag: step % 3 == 0,
                has_timestamps: random.one_in(2),
                ..payload(len)
            };
            assert_eq!(
                it.send(sender, Offload::Segments(mss as u16), options),
                (len.div_ceil(mss), true),
                "step {step}"
            );
        }
    }
}

#[root_test]
fn last_segment_must_start_within_the_window() {
    for (excess, expected) in [(0, (3, true)), (1, (2, false))] {
        let mut it = Comparison::new(true, true, "");
        it.flow.next_seq[0] = it.flow.next_seq[0].wrapping_add(WINDOW - 2_000 + excess);
        assert_eq!(it.send(0, Offload::Segments(1_000), payload(3_000)), expected);
    }
}

#[root_test]
fn first_segment_must_not_be_too_old() {
    let mut it = Comparison::new(true, true, "");
    for _ in 0..4 {
        it.send(0, Offload::Segments(1_000), payload(50_000));
        it.acknowledge(1);
    }
    let newest = it.flow.next_seq[0];
    for (lag, expected) in [(67_000, (60, true)), (67_001, (60, false)), (133_001, (59, false))] {
        it.flow.next_seq[0] = newest.wrapping_sub(lag);
        assert_eq!(it.send(0, Offload::Segments(1_000), payload(60_000)), expected, "{lag}");
    }
}

#[root_test]
fn each_segment_must_fit_the_mtu() {
    for (is_ipv4, mss) in [(true, 1_460), (false, 1_440)] {
        let mut it = Comparison::new(is_ipv4, true, "");
        assert_eq!(it.send(0, Offload::Segments(mss), payload(3_000)), (3, true));
        assert_eq!(it.send(0, Offload::Segments(mss + 1), payload(3_000)), (1, false));
    }
}

/// The limits are the largest payloads towards IPv4 and towards IPv6, and that of a server without DF.
#[root_test]
fn each_segment_must_fit_after_nat64() {
    for (sender, lacks_dont_fragment, mss, forwarded_beyond) in
        [(0, false, 1_460, 1), (1, false, 1_440, 1), (1, true, 1_220, 3)]
    {
        let mut it = Comparison::new(false, true, Ipv6Translation::Nat64.policy());
        let options = || PacketOptions { lacks_dont_fragment, ..payload(3_000) };
        assert_eq!(it.send(sender, Offload::Segments(mss), options()), (3, true));
        assert_eq!(it.send(sender, Offload::Segments(mss + 1), options()), (forwarded_beyond, false));
        assert!(
            !lacks_dont_fragment || !it.send(sender, Offload::Checksum, payload(10)).1,
            "this overtakes them"
        );
    }
}

#[root_test]
fn packet_that_is_too_long_for_ipv4_is_segmented_and_never_overtaken() {
    let mut it = Comparison::new(false, true, Ipv6Translation::Nat64.policy());
    assert!(it.send(0, Offload::Segments(1_440), payload(60_000)).1);
    it.acknowledge(1);
    assert!(!it.send(0, Offload::Segments(1_440), payload(65_496)).1);
    it.acknowledge(1);
    assert!(!it.send(0, Offload::Checksum, payload(10)).1);
}

/// Segmentation turns the padding into payload, which the window check would miss.
#[root_test]
fn padded_packet_is_segmented_and_never_overtaken() {
    let mut it = Comparison::new(true, true, "");
    assert!(!it.send(0, Offload::Segments(1_000), PacketOptions { padding_len: 1_500, ..payload(3_000) }).1);
    assert_eq!([(); 2].map(|()| it.send(0, Offload::Checksum, payload(10)).1), [false; 2]);
}

#[root_test]
fn partial_udp_checksums_survive_nat() {
    let mut it = Comparison::new(true, false, NAT_RULES);
    assert_eq!([0, 1].map(|sender| it.send(sender, Offload::Checksum, payload(333))), [(1, true); 2]);
}

#[root_test]
fn udp_datagrams_are_forwarded_together() {
    // Older tap devices refuse UDP GSO packets.
    let version = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    if version.split('.').take(2).map(|it| it.parse::<u32>().unwrap()).lt([6, 2]) {
        return println!("skipped: this test needs Linux 6.2");
    }
    let mut nat64 = Comparison::new(false, false, Ipv6Translation::Nat64.policy());
    assert_eq!(
        [0, 1].map(|sender| nat64.send(sender, Offload::Segments(1_452), payload(30_000))),
        [(21, true); 2]
    );
    let prefix = Ipv6Translation::SourcePrefix.policy();
    for (is_ipv4, policy, size) in
        [(true, "", 1_472), (true, NAT_RULES, 1_472), (false, "", 1_452), (false, prefix, 1_452)]
    {
        let mut it = Comparison::new(is_ipv4, false, policy);
        assert_eq!(
            [0, 1].map(|sender| it.send(sender, Offload::Segments(size), payload(30_000))),
            [(21, true); 2]
        );
        assert_eq!(it.send(0, Offload::Segments(size + 1), payload(3_000)), (1, false));
    }
}

/// Fails if a checksum that GRO has refused is trusted, or if NAT spoils one that it has verified.
#[root_test]
fn only_correct_checksums_pass_after_gro() {
    for (is_ipv4, is_tcp, policy) in [
        (true, true, ""),
        (true, true, NAT_RULES),
        (true, true, PORT_FORWARD),
        (true, false, PORT_FORWARD),
        (false, true, ""),
        (false, false, ""),
        (false, true, Ipv6Translation::Nat64.policy()),
        (false, false, Ipv6Translation::Nat64.policy()),
    ] {
        let mut it = Comparison::with_devices(
            is_ipv4,
            is_tcp,
            policy,
            |KernelFastPath { taps, programs, maps, .. }| {
                let taps = taps.as_mut().unwrap();
                taps.enable_gro();
                PORTS.into_iter().zip(programs).for_each(|(port, program)| taps.attach(port, program, maps));
            },
        );
        for (sender, payload_len) in [(0, 1), (1, 700), (0, 1_400), (1, 18)] {
            let complete = || PacketOptions { payload_len, ..PacketOptions::default() };
            assert_eq!(it.send(sender, Offload::None, complete()), (1, true));
            let (sessions, next_seq) = (list_sessions(&it.nodes[0].1, NOW), it.flow.next_seq);
            let damaged = PacketOptions { checksum_override: Some(0x1234), ..complete() };
            assert_eq!(it.send(sender, Offload::None, damaged), (0, false));
            assert_eq!(list_sessions(&it.nodes[0].1, NOW), sessions);
            it.flow.next_seq = next_seq;
        }
    }
}

/// Fails if a new port is missing from a complete checksum, or is added to a partial one.
#[root_test]
fn translated_ports_keep_checksums_valid() {
    for is_tcp in [true, false] {
        let mut it = Comparison::new(true, is_tcp, PORT_FORWARD);
        for sender in [0, 1] {
            assert_eq!(it.send(sender, Offload::Checksum, payload(333)), (1, true));
            let complete = PacketOptions { partial_checksum: false, ..payload(333) };
            assert_eq!(it.send(sender, Offload::None, complete), (1, true));
        }
    }
}
