//! Tests for jumbo frames, and for interfaces that forward less than their link's MTU.

use super::nat::{POOL_ADDRESS, parse_output, pool_nat_policy};
use super::replica::EngineCluster;
use super::*;
use crate::addr::Tuple;
use crate::fastpath::FastPathMemory;
use crate::packet::L4;

const FORWARDING_MTU: u16 = 1774;

fn jumbo_routes() -> RoutingSetup {
    RoutingSetup { outside_mtu: 9216, inside_mtu: 9216, ..RoutingSetup::default() }
}

fn lab_with_limited_outside(policy: &str) -> EngineLab {
    let mut lab = EngineLab::new(policy, 1000);
    lab.set_routes(RoutingSetup { outside_mtu_limit: Some(FORWARDING_MTU.into()), ..jumbo_routes() });
    lab
}

fn outbox_frames(lab: &mut EngineLab) -> Vec<Vec<u8>> {
    lab.engine.forwarder.outbox().packets_to_transmit().map(|(_, frame)| frame.to_vec()).collect()
}

fn without_df(mut frame: Vec<u8>) -> Vec<u8> {
    frame[20] = 0;
    frame[24..26].fill(0);
    let checksum = fold_checksum(sum_words(&frame[14..34]));
    frame[24..26].copy_from_slice(&checksum.to_be_bytes());
    frame
}

/// Submits the first 1,280 bytes of a frame on `OUT`. Returns the drop reason and the reported MTU, if any.
fn send_truncated(lab: &mut EngineLab, frame: &[u8]) -> (DropReason, Option<u16>) {
    let reason = drop_reason(lab.verdict(OUT, frame[..1280].to_vec()));
    let mtu = outbox_frames(lab).pop().map(|error| {
        assert_eq!(parse_output(&error).tuple.dst, ip(CLIENT));
        assert_eq!(error[34..36], [3, 4]);
        assert_eq!(error[42..70], frame[14..42], "the quote has the original length");
        u16::from_be_bytes([error[40], error[41]])
    });
    (reason, mtu)
}

#[test]
fn jumbo_packet_is_translated() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    lab.set_routes(jumbo_routes());
    let (verdict, frame) = lab.process(OUT, udp(true, 4000, 53, 9216 - 28));
    assert_eq!(verdict, Verdict::Transmit(IN));
    let packet = parse_output(&frame);
    assert_eq!((packet.ip_len(), packet.tuple.src), (9216, ip(POOL_ADDRESS)));
}

// Fails if the outbox cannot hold the fragments of a full batch.
#[test]
fn batch_of_jumbo_packets_is_fragmented() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(RoutingSetup { inside_mtu: 1500, ..jumbo_routes() });
    let packet = without_df(udp(true, 4000, 53, 9216 - 28));
    let mut frames = vec![FrameBuffer::new(OUT, packet.clone()); BATCH_MAX];
    let mut verdicts = ArrayVec::new();
    lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
    assert!(verdicts.iter().all(|verdict| *verdict == Verdict::Consumed));
    let fragments = outbox_frames(&mut lab);
    assert_eq!(fragments.len(), 7 * BATCH_MAX);
    for datagram in fragments.chunks(7) {
        let payload: Vec<u8> = datagram.iter().flat_map(|fragment| fragment[34..].to_vec()).collect();
        assert_eq!(payload, packet[34..]);
    }
}

#[test]
fn jumbo_packet_waits_for_peer_ack() {
    let mut cluster = EngineCluster::with_policy(3, &format!("{POLICY}[replication]\nsetup_ack = \"one\"\n"));
    let lab = cluster.node(1);
    lab.set_routes(jumbo_routes());
    lab.engine.shard_state.set_peer_ack_watermarks(AckWatermarks::all_at(1));
    lab.engine.release_queued_packets(lab.now);
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 5000, 9216 - 28)), Verdict::Consumed);
    lab.engine.shard_state.set_peer_ack_watermarks(AckWatermarks::all_at(2));
    lab.engine.release_queued_packets(lab.now);
    let lengths: Vec<u16> = outbox_frames(lab).iter().map(|frame| parse_output(frame).ip_len()).collect();
    assert_eq!(lengths, [9216]);
}

// The XDP program sees none of the data, so the acknowledgements of that data reach the engine too. Fails if
// the connection falls out of its window, or loses its fast-path entry.
#[test]
fn jumbo_transfer_keeps_fastpath_entry() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(jumbo_routes());
    let fastpath = FastPathMemory::for_test(1000);
    lab.engine.shard_state.attach_fastpath(fastpath);
    lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
    lab.connect(4000, 80);
    let flow = Tuple { src: ip(CLIENT), dst: ip(SERVER), src_port: 4000, dst_port: 80, protocol: proto::TCP };
    for seq in (5001..).step_by(8960).take(100) {
        assert_eq!(lab.verdict(IN, tcp(false, 4000, 80, ACK, seq, 1001, 8960)), Verdict::Transmit(OUT));
        assert_eq!(lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001, seq + 8960, 0)), Verdict::Transmit(IN));
        assert!(fastpath.simulate_forward(&flow, 40, None));
    }
}

#[test]
fn limited_interface_clamps_mss() {
    let with_mss = |frame: Vec<u8>, src: &str, dst: &str| {
        let mut segment = [&frame[34..], &[2, 4][..], &8960u16.to_be_bytes()[..]].concat();
        segment[12] = 0x60;
        ipv4(src, dst, 64, proto::TCP, Some(16), &segment)
    };
    let syn = with_mss(tcp(true, 4000, 80, SYN, 1000, 0, 0), CLIENT, SERVER);
    let syn_ack = with_mss(tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0), SERVER, CLIENT);
    for (outside_mtu_limit, expected) in [(Some(FORWARDING_MTU.into()), FORWARDING_MTU - 40), (None, 8960)] {
        let mut lab = EngineLab::new(POLICY, 1000);
        lab.set_routes(RoutingSetup { outside_mtu_limit, ..jumbo_routes() });
        for (port, frame) in [(OUT, &syn), (IN, &syn_ack)] {
            let sent = lab.process(port, frame.clone()).1;
            let L4::Tcp(segment) = parse_output(&sent).l4_info else { panic!("not TCP") };
            assert_eq!(segment.mss, Some(expected));
        }
    }
}

#[test]
fn permitted_truncated_packet_gets_path_mtu() {
    let mut lab = lab_with_limited_outside(POLICY);
    let answer = send_truncated(&mut lab, &udp(true, 4000, 53, 8000));
    assert_eq!(answer, (DropReason::TooBig, Some(FORWARDING_MTU)));
    assert!(lab.sessions().is_empty());
}

// The policy permits no new flow from `OUT`, so only the session can cause the error.
#[test]
fn truncated_reply_gets_path_mtu() {
    let policy = POLICY.replace("from = \"outside\"\nto = \"inside\"", "from = \"inside\"\nto = \"outside\"");
    let mut lab = lab_with_limited_outside(&policy);
    let reply = udp(true, 4000, 53, 8000);
    assert_eq!(send_truncated(&mut lab, &reply), (DropReason::TooBig, None));
    assert_eq!(lab.verdict(IN, udp(false, 4000, 53, 10)), Verdict::Transmit(OUT));
    assert_eq!(send_truncated(&mut lab, &reply), (DropReason::TooBig, Some(FORWARDING_MTU)));
}

#[test]
fn other_truncated_packets_get_no_error() {
    let mut lab = lab_with_limited_outside(POLICY);
    let (large, denied) = (udp(true, 4000, 53, 8000), tcp(true, 4000, 9, SYN, 1000, 0, 8000));
    assert_eq!(send_truncated(&mut lab, &denied), (DropReason::TooBig, None));
    assert_eq!(send_truncated(&mut lab, &without_df(large.clone())), (DropReason::TooBig, None));
    let within_mtu = udp(true, 4000, 53, 1400);
    assert_eq!(send_truncated(&mut lab, &within_mtu), (DropReason::Ipv4Malformed, None));
    let mut corrupt = large.clone();
    corrupt[24] ^= 1;
    assert_eq!(send_truncated(&mut lab, &corrupt), (DropReason::Ipv4Malformed, None));
    lab.set_routes(jumbo_routes());
    assert_eq!(send_truncated(&mut lab, &large), (DropReason::Ipv4Malformed, None));
}

#[test]
fn limited_interface_has_lower_egress_mtu() {
    let mut lab = lab_with_limited_outside(POLICY);
    assert_eq!(lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(drop_reason(lab.verdict(IN, udp(false, 4000, 53, 8000))), DropReason::TooBig);
    assert_eq!(outbox_frames(&mut lab)[0][40..42], FORWARDING_MTU.to_be_bytes());
}
