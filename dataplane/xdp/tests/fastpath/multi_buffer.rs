//! Tests frames that span several buffers at the XDP hook. A test run splits a frame after about 3,500 bytes.

use super::eligibility::{Twins, new_flow};
use super::tcp::drive::FastPathDriver;
use super::vlans::Trunk;
use super::*;

const NOW: Now = Now(1_000_000);

fn jumbo_twins(policy: &str, accepts_multi_buffer: bool) -> Twins {
    let mut twins = Twins::new("");
    twins.0.iter_mut().for_each(|node| node.engine = build_engine_with_mtu(engine_config(), policy, 9_216));
    let mut fastpath = KernelFastPath::at_hook(Hook::Xdp, 64, 1);
    for port in PORTS {
        fastpath.maps.set_accepts_multi_buffer(port, accepts_multi_buffer).unwrap();
    }
    twins.0[0].set_fastpath(fastpath);
    twins
}

/// Returns two nodes with jumbo ports, on which `flow` is established.
fn twins_with_flow(policy: &str, accepts_multi_buffer: bool, flow: &mut TestFlow) -> Twins {
    let mut twins = jumbo_twins(policy, accepts_multi_buffer);
    // The flag URG makes the engine complete the handshake.
    for (sender, flags) in [(0, 0x02), (1, 0x12), (0, 0x30), (1, 0x10)] {
        twins.send(flow, sender, &PacketOptions { tcp_flags: Some(flags), ..PacketOptions::default() });
        flow.reply_tuple = Some(twins.0[1].sessions()[0].directions[1].tuple);
    }
    twins
}

fn payload(payload_len: usize) -> PacketOptions {
    PacketOptions { payload_len, ..PacketOptions::default() }
}

#[root_test]
fn jumbo_frames_match_engine_only() {
    for (is_ipv4, policy) in [(true, ""), (false, ""), (true, NAT_RULES)] {
        for is_tcp in [true, false] {
            let mut flow = new_flow(is_ipv4, is_tcp);
            let mut twins = twins_with_flow(policy, true, &mut flow);
            let longest = 9_216 - if is_ipv4 { 20 } else { 40 } - if is_tcp { 20 } else { 8 };
            for payload_len in (3_000..longest).step_by(97).chain([longest]) {
                assert_eq!(twins.exchange(&mut flow, &payload(payload_len)), [true; 2], "{payload_len}");
                let partial = PacketOptions { partial_checksum: true, ..payload(payload_len) };
                assert!(twins.send(&mut flow, 0, &partial), "{payload_len}");
            }
            assert!(!twins.send(&mut flow, 0, &payload(longest + 1)));
        }
    }
}

/// The segment after the gap and the retransmission must both be verified.
#[root_test]
fn lost_jumbo_segment_keeps_the_fast_path() {
    let mut flow = new_flow(true, true);
    let mut twins = twins_with_flow("", true, &mut flow);
    let [lost, next] = [(); 2].map(|()| flow.build_frame(0, &payload(8_948)));
    for frame in [next, lost] {
        let mut damaged = frame.clone();
        *damaged.last_mut().unwrap() ^= 1;
        assert_eq!(twins.0[0].process_frame(0, &damaged), (None, false));
        let expected = twins.0[1].process_frame(0, &frame).0;
        assert_eq!(twins.0[0].process_frame(0, &frame), (expected, true));
    }
    assert_eq!(twins.exchange(&mut flow, &payload(8_948)), [true; 2]);
}

/// Fails if the driver gets a frame that it would drop, or if small packets can overtake such frames.
#[root_test]
fn direction_stays_in_the_engine_if_its_egress_refuses_them() {
    let mut flow = new_flow(true, false);
    let mut twins = twins_with_flow("", false, &mut flow);
    assert_eq!(twins.exchange(&mut flow, &payload(10)), [true; 2]);
    assert!(!twins.send(&mut flow, 0, &payload(8_972)));
    assert_eq!(twins.exchange(&mut flow, &payload(10)), [false, true]);

    // A change of interfaces makes the engine offload the session again.
    for ports in [&PORTS[..1], &PORTS[..]] {
        twins.0[0].engine.shard_state.set_fastpath_ports(ports.iter().copied().collect());
    }
    twins.exchange(&mut flow, &payload(10));
    assert_eq!(twins.exchange(&mut flow, &payload(10)), [false, true]);
}

/// Fails if a direction that is not offloaded yet is taken for one whose egress refuses jumbo frames. After a failover,
/// one direction of a connection is offloaded first in the same way.
#[root_test]
fn first_reply_may_be_a_jumbo_frame() {
    let (mut twins, mut flow) = (jumbo_twins("", true), new_flow(true, false));
    assert!((0..20).any(|_| twins.send(&mut flow, 0, &payload(10))));
    assert_eq!([(); 2].map(|()| twins.send(&mut flow, 1, &payload(8_972))), [false, true]);
}

/// The tag shifts the bytes that are summed, and is removed or added in the first buffer.
#[root_test]
fn jumbo_frames_cross_a_trunk() {
    for vlans in [[100, 0], [0, 100], [100, 200]] {
        let mut trunk = Trunk::with_fastpath(KernelFastPath::at_hook(Hook::Xdp, 64, 1), vlans);
        trunk.fastpath.maps.set_accepts_multi_buffer(PORTS[1], true).unwrap();
        let (mut engine, mut flow) =
            (build_engine_with_mtu(engine_config(), "", 9_216), new_flow(true, false));
        trunk.attach(&mut engine);
        engine.sweep_expired(NOW);
        for sender in [0, 1] {
            process_in_engine(&mut engine, PORTS[sender], flow.build_frame(sender, &payload(10)), NOW)
                .unwrap();
        }
        let mut frame = flow.build_frame(0, &PacketOptions { partial_checksum: true, ..payload(8_971) });
        let expected = process_in_engine(&mut engine, PORTS[0], frame.clone(), NOW);
        assert!(trunk.forward(PORTS[0], &mut frame), "{vlans:?}");
        assert!(Some(frame) == expected, "{vlans:?}");
    }
}
