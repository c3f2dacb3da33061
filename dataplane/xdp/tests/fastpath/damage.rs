//! Tests that a damaged packet passes only if it has the effect of a correct one that is lost behind the firewall.

use super::connections::TestNode;
use super::eligibility::{Twins, new_flow};
use super::tcp::drive::FastPathDriver;
use super::*;
use tidegate_dataplane::packet::tcp_flags::{ACK, FIN, RST, SYN};
use tidegate_dataplane::session::State;

/// Damages a third of the segments that follow a handshake.
struct DamagingPath {
    fastpath: KernelFastPath,
    random: SeededRng,
    segments: u32,
    is_damaging: bool,
    /// The damaged segments that the fast path has refused, and those that it has forwarded.
    outcomes: [u64; 2],
}

impl FastPathDriver for DamagingPath {
    fn attach(&mut self, engine: &mut Engine) {
        self.fastpath.attach(engine);
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        let is_forwarded = self.fastpath.forward(port, frame);
        self.outcomes[usize::from(is_forwarded)] += u64::from(self.is_damaging);
        is_forwarded
    }

    fn damages_next_segment(&mut self) -> bool {
        self.segments += 1;
        self.is_damaging = self.segments > 2 && self.random.one_in(3);
        self.is_damaging
    }
}

/// Each segment deviates from the expected one in its flags, its sequence number, its acknowledgement or its window.
#[root_test]
fn j7_damaged_segments_match_tcp_model() {
    let fastpath = KernelFastPath::new(16);
    let mut path = DamagingPath {
        fastpath,
        random: SeededRng::new(3),
        segments: 0,
        is_damaging: false,
        outcomes: [0; 2],
    };
    for seed in 1..=2_000u64 {
        let mut random = SeededRng::new(seed);
        let mut data: Vec<u8> = (0..2 + 30 * 6).map(|_| random.next_u64() as u8).collect();
        for (n, step) in data[2..].chunks_mut(6).enumerate() {
            let (plain, window, offset) = (step[0] & !0x0e | 4, step[5] & 0x47, random.below(3) as u8);
            step.copy_from_slice(&match (n, random.below(24)) {
                (0 | 1, _) => [[0, 3][n], 0, 0, 0, 0, step[5] & 0x1f],
                (_, 0) => [step[0], 0, 0, 0, 0, window],
                (_, 1..4) => [plain, step[1], offset, 0, 0, window],
                (_, 4..10) => [plain, 0, 0, step[3], offset, window],
                _ => [plain, 0, 0, 0, 0, window],
            });
        }
        path.segments = 0;
        compare_with_model(&mut path, seed, &data);
    }
    let [refused, forwarded] = path.outcomes;
    assert!(refused > 2_000, "{refused}");
    // The TC program sums every segment that is not known to be correct.
    assert!(if path.fastpath.taps.is_some() { forwarded == 0 } else { forwarded > 2_000 }, "{forwarded}");
}

/// Returns true if the receiver of an untagged frame would accept its TCP or UDP checksum.
fn has_valid_checksum(frame: &[u8]) -> bool {
    let (addresses, l4, protocol) = if frame[12] == 8 { (26, 34, frame[23]) } else { (22, 54, frame[20]) };
    fold_checksum(sum_words(&frame[addresses..]) + u32::from(protocol) + (frame.len() - l4) as u32) == 0
}

fn segment(flags: u8) -> PacketOptions {
    PacketOptions { tcp_flags: Some(flags), has_timestamps: true, ..PacketOptions::default() }
}

fn assert_passes(node: &mut TestNode, flow: &mut TestFlow, sender: usize, options: &PacketOptions) {
    assert!(node.process_frame(sender, &flow.build_frame(sender, options)).0.is_some());
    node.advance_ms(1);
}

/// Flips each bit of the last data segment's header. The hosts then repeat the segment, and end the connection. Fails if
/// the damage is hidden from the receiver, or if the node drops a later segment or misses the end.
#[root_test]
fn connection_ends_normally_after_any_flipped_bit() {
    let mut node = TestNode::new(engine_config(), "", false);
    node.set_fastpath(KernelFastPath::at_hook(Hook::Xdp, 64, 1));
    let accurate_ecn = vec![172, 11, 1, 2, 3, 4, 5, 6, 7, 8, 9, 1];
    let layouts = [vec![], sack_option(1), sack_option(2), vec![172, 2, 1, 1], accurate_ecn];
    let mut passed = 0;
    for (layout, bit) in layouts.iter().flat_map(|it| (4 * 8..33 * 8).map(move |bit| (it, bit))) {
        for ending in [&[(0, FIN | ACK), (1, FIN | ACK), (0, ACK)][..], &[(0, RST)], &[(1, RST)]] {
            let mut flow = new_flow(true, true);
            for (sender, flags) in [(0, SYN), (1, SYN | ACK), (0, ACK), (1, ACK)] {
                assert_passes(&mut node, &mut flow, sender, &segment(flags));
            }
            let data = PacketOptions { payload_len: 100, extra_tcp_options: layout.clone(), ..segment(ACK) };
            let correct = flow.build_frame(0, &data);
            let mut damaged = correct.clone();
            damaged[34 + bit / 8] ^= 1 << (bit % 8);
            if let Some(forwarded) = node.process_frame(0, &damaged).0 {
                assert!(!has_valid_checksum(&forwarded), "bit {bit}");
                passed += 1;
            }
            assert!(node.process_frame(0, &correct).0.is_some(), "bit {bit}");
            for (sender, flags) in ending {
                assert_passes(&mut node, &mut flow, *sender, &segment(*flags));
            }
            let state = node.sessions()[0].state;
            assert!(
                matches!(state, State::Closed | State::Reset),
                "{state:?} after bit {bit} with {layout:?}"
            );
            let filter = SessionFilter::default();
            node.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, node.now);
        }
    }
    assert!(passed > 1_000, "only {passed} segments passed unverified");
}

/// Fails if a datagram's payload is summed, or if NAT turns a wrong checksum into a correct one or into none.
#[root_test]
fn damaged_datagram_reaches_its_receiver_damaged() {
    for (is_ipv4, policy) in [(true, ""), (false, ""), (true, NAT_RULES)] {
        let (mut twins, mut flow) = (Twins::new(policy), new_flow(is_ipv4, false));
        twins.0[0].set_fastpath(KernelFastPath::at_hook(Hook::Xdp, 64, 1));
        (0..20).for_each(|_| _ = twins.send(&mut flow, 0, &PacketOptions::default()));
        for payload_len in (1..1_400).step_by(7) {
            let mut frame = flow.build_frame(0, &PacketOptions { payload_len, ..PacketOptions::default() });
            *frame.last_mut().unwrap() ^= 1;
            let mut forwarded = twins.0[0].process_frame(0, &frame).0.unwrap();
            assert!(!has_valid_checksum(&forwarded));
            *forwarded.last_mut().unwrap() ^= 1;
            assert!(has_valid_checksum(&forwarded));
        }
    }
}
