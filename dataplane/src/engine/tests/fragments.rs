//! Tests for fragment handling: which session a fragment is counted for, and which fragments are dropped.

use super::*;
use crate::fragment::FragmentPorts;
use crate::packet::parse;

const MORE_FRAGMENTS: u16 = 0x2000;

/// Splits an IPv4 frame into fragments of `size` payload bytes (a multiple of 8).
pub(super) fn split_into_fragments(frame: &[u8], size: usize) -> Vec<Vec<u8>> {
    let payload = &frame[34..];
    let count = payload.len().div_ceil(size);
    let to_fragment = |(n, part): (usize, &[u8])| {
        let more = if n + 1 < count { MORE_FRAGMENTS } else { 0 };
        fragment(frame, (n * size / 8) as u16 | more, part)
    };
    payload.chunks(size).enumerate().map(to_fragment).collect()
}

/// Builds a fragment with the addresses and protocol of `frame`.
fn fragment(frame: &[u8], offset_and_flags: u16, payload: &[u8]) -> Vec<u8> {
    let mut out = frame[..34].to_vec();
    out[16..18].copy_from_slice(&(20 + payload.len() as u16).to_be_bytes());
    out[20..22].copy_from_slice(&offset_and_flags.to_be_bytes());
    out[24..26].fill(0);
    let sum = fold_checksum(sum_words(&out[14..34]));
    out[24..26].copy_from_slice(&sum.to_be_bytes());
    out.extend(payload);
    out
}

/// Feeds fragments to the engine as a worker does, resubmitting those that had to wait. Returns the forwarded
/// frames in order.
fn send_all(lab: &mut EngineLab, port: PortId, frames: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let mut waiting: Vec<(u64, Vec<u8>)> = Vec::new();
    let mut forwarded = Vec::new();
    for bytes in frames {
        match lab.process(port, bytes.clone()) {
            (Verdict::Transmit(_), sent) => forwarded.push(sent),
            (Verdict::AwaitFragment { datagram, .. }, unchanged) => {
                assert_eq!(unchanged, bytes, "a waiting frame stays as it is");
                waiting.push((datagram.0, unchanged));
            }
            (Verdict::Drop(_), _) => {}
            (other, _) => panic!("{other:?}"),
        }
        while let Some(resolved) = lab.engine.forwarder.pop_datagram_outcome() {
            let (ready, still_waiting) = waiting.into_iter().partition(|(d, _)| *d == resolved.datagram_id.0);
            waiting = still_waiting;
            let ready: Vec<_> = ready;
            for (_, bytes) in ready {
                let Ok(ports) = resolved.ports_or_drop_reason else { continue };
                let (verdict, sent) = resubmit_fragment(lab, port, bytes, ports);
                assert!(matches!(verdict, Verdict::Transmit(_)), "{verdict:?}");
                forwarded.push(sent);
            }
        }
    }
    forwarded
}

pub(super) fn resubmit_fragment(
    lab: &mut EngineLab,
    port: PortId,
    bytes: Vec<u8>,
    ports: FragmentPorts,
) -> (Verdict, Vec<u8>) {
    let mut frames = [FrameBuffer { port, bytes, fragment_ports: Some(ports) }];
    let mut verdicts = ArrayVec::new();
    lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
    let [frame] = frames;
    (verdicts[0], frame.bytes)
}

/// Reassembles the payload from fragments.
fn reassemble(fragments: &[Vec<u8>]) -> Vec<u8> {
    let mut all: Vec<(u16, &[u8])> =
        fragments.iter().map(|f| (u16::from_be_bytes([f[20], f[21]]) & 0x1fff, &f[34..])).collect();
    all.sort_by_key(|(offset, _)| *offset);
    all.iter().flat_map(|(_, payload)| payload.iter().copied()).collect()
}

// Fails if non-first fragments are dropped, are not counted for the session, or create their own session.
#[test]
fn fragments_share_session_in_any_order() {
    let datagram = udp(true, 4000, 53, 30_000);
    for reverse in [false, true] {
        let mut lab = EngineLab::new(POLICY, 1000);
        let mut fragments = split_into_fragments(&datagram, 1_480);
        if reverse {
            fragments.reverse();
        }
        let count = fragments.len();
        let forwarded = send_all(&mut lab, OUT, fragments);
        assert_eq!(reassemble(&forwarded), datagram[34..]);
        assert!(
            forwarded.iter().all(|f| f[..6] == SERVER_MAC.0 && f[14 + 8] == 63),
            "forwarded like any packet"
        );
        let session = lab.only_session();
        assert_eq!(session.directions[0].packets, count as u64);
        assert_eq!(session.directions[0].bytes, (30_008 + 20 * count) as u64);
        assert_eq!(session.directions[0].tuple.dst_port, 53);
        // A fragmented reply belongs to the same session.
        let reply = split_into_fragments(&udp(false, 4000, 53, 4_000), 1_480);
        assert_eq!(send_all(&mut lab, IN, reply).len(), 3);
        let session = lab.only_session();
        assert_eq!((session.directions[1].packets, session.state), (3, State::Replied));
        assert_eq!(lab.engine.forwarder.fragment_cache().datagram_count(), 0);
    }
}

// Fails if a denied flow's non-first fragments pass, trigger neighbour resolution, or count as further rule
// hits.
#[test]
fn denied_first_fragment_blocks_the_rest() {
    let mut lab = EngineLab::new(POLICY, 1000);
    // The policy denies new flows from inside to outside.
    let fragments = split_into_fragments(&udp(false, 4000, 53, 4_000), 1_480);
    let reasons: Vec<_> = fragments.into_iter().map(|f| drop_reason(lab.verdict(IN, f))).collect();
    let untracked = DropReason::FragmentUntracked;
    assert_eq!(reasons, [DropReason::PolicyDefault, untracked, untracked]);
    assert_eq!(lab.engine.forwarder.rule_hits(None), 1);
    lab.set_routes(RoutingSetup { has_neighbours: false, ..RoutingSetup::default() });
    let mut fragments = split_into_fragments(&udp(false, 4001, 53, 4_000), 1_480);
    // This flow reuses the IP identification, but must be treated as a new datagram.
    assert_eq!(drop_reason(lab.verdict(IN, fragments.remove(0))), DropReason::PolicyDefault);
    assert_eq!(drop_reason(lab.verdict(IN, fragments.remove(0))), untracked);
    lab.engine.shard_state.take_events(|e| panic!("{e:?}"));
}

// Fails if non-first fragments are lost while the neighbour is being resolved.
#[test]
fn all_fragments_wait_for_neighbour() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(RoutingSetup { has_neighbours: false, ..RoutingSetup::default() });
    let fragments = split_into_fragments(&udp(true, 4000, 53, 2_000), 1_480);
    let await_neighbour = Verdict::AwaitNeighbour { port: IN, next_hop: ip(SERVER) };
    let mut frames: Vec<_> = fragments.into_iter().map(|bytes| FrameBuffer::new(OUT, bytes)).collect();
    let mut verdicts = ArrayVec::new();
    lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
    assert_eq!(verdicts[..], [await_neighbour, await_neighbour]);
    assert!(lab.sessions().is_empty());
    lab.set_routes(RoutingSetup::default());
    // The worker resubmits the frames with their fragment notes, so they are not checked again.
    lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
    assert_eq!(verdicts[..], [Verdict::Transmit(IN); 2]);
}

// Fails if a fragment that exceeds the egress MTU is neither refragmented nor dropped.
#[test]
fn fragments_are_refragmented_for_smaller_mtu() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.set_routes(RoutingSetup { inside_mtu: 600, ..RoutingSetup::default() });
    let mut datagram = udp(true, 4000, 53, 2_800);
    datagram[20] = 0;
    let mut forwarded = Vec::new();
    for f in split_into_fragments(&datagram, 1_400) {
        lab.engine.forwarder.outbox().clear();
        match lab.process(OUT, f) {
            (Verdict::Consumed, _) => {
                forwarded.extend(
                    lab.engine.forwarder.outbox().packets_to_transmit().map(|(_, frame)| frame.to_vec()),
                );
            }
            // The last fragment has only 8 bytes of payload.
            (verdict, frame) => {
                assert_eq!((verdict, frame.len()), (Verdict::Transmit(IN), 14 + 20 + 8));
                forwarded.push(frame);
            }
        }
    }
    assert!(forwarded.iter().all(|f| f.len() <= 614));
    assert_eq!(reassemble(&forwarded), datagram[34..]);
    assert_eq!(lab.only_session().directions[0].packets, 3);
    let with_df = fragment(&datagram, 0x4000 | MORE_FRAGMENTS, &datagram[34..34 + 1_400]);
    lab.wait_ms(1_100);
    assert_eq!(drop_reason(lab.verdict(OUT, with_df)), DropReason::TooBig);
}

// Fails if a fragment passes that splits, overwrites or overlaps the TCP header.
#[test]
fn tiny_and_overlapping_tcp_fragments_are_dropped() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    let data = tcp(true, 4000, 80, ACK, 1001, 5001, 64);
    let tiny = fragment(&data, MORE_FRAGMENTS, &data[34..50]);
    assert_eq!(drop_reason(lab.verdict(OUT, tiny)), DropReason::FragmentTiny);
    let header_overwrite = fragment(&data, 1 | MORE_FRAGMENTS, &data[42..66]);
    assert_eq!(drop_reason(lab.verdict(OUT, header_overwrite)), DropReason::FragmentTiny);
    let first = fragment(&data, MORE_FRAGMENTS, &data[34..66]);
    assert_eq!(lab.verdict(OUT, first), Verdict::Transmit(IN));
    let overlap = fragment(&data, 3, &data[58..]);
    assert_eq!(drop_reason(lab.verdict(OUT, overlap)), DropReason::FragmentOverlap);
    let rest = fragment(&data, 4, &data[66..]);
    assert_eq!(drop_reason(lab.verdict(OUT, rest)), DropReason::FragmentOverlap);
}

// Fails if a fragmented segment, whose checksum is not verified, opens, closes or resets a connection.
#[test]
fn fragmented_tcp_segments_change_no_state() {
    let mut lab = EngineLab::new(POLICY, 1000);
    let syn = split_into_fragments(&tcp(true, 4000, 80, SYN, 1000, 0, 64), 32);
    let reasons: Vec<_> = syn.into_iter().map(|f| drop_reason(lab.verdict(OUT, f))).collect();
    let untracked = DropReason::FragmentUntracked;
    assert_eq!(reasons, [DropReason::TcpNoSession, untracked, untracked]);
    lab.connect(4000, 80);
    for flags in [RST, FIN | ACK, ACK] {
        lab.wait_ms(1_100);
        let fragments = split_into_fragments(&tcp(true, 4000, 80, flags, 1001, 5001, 64), 48);
        assert_eq!(send_all(&mut lab, OUT, fragments).len(), 2);
        assert_eq!(lab.only_session().state, State::Established);
    }
    assert_eq!(lab.only_session().directions[0].packets, 2 + 6);
}

// Fails if the fragments of one datagram are checked by different workers, loop between workers, or do not
// reach the worker that has their session.
#[test]
fn fragments_reach_worker_with_their_session() {
    let routes = Arc::new(RouteSnapshot::empty());
    let mut labs: Vec<EngineLab> = (0..4).map(|_| EngineLab::new(POLICY, 1000)).collect();
    for (i, lab) in labs.iter_mut().enumerate() {
        let config =
            EngineConfig { shard_index: i as u16, shard_count: 4, ..*lab.engine.shard_state.config() };
        let policy = lab.engine.shard_state.policy().unwrap().clone();
        lab.engine = Engine::new(config, routes.clone()).unwrap();
        lab.engine.set_policy(policy);
        lab.set_routes(RoutingSetup::default());
    }
    let (mut hop_counts, mut flows_per_shard) = ([0; 3], [0; 4]);
    for sport in 1..200u16 {
        let mut datagram = udp(true, sport, 53, 2_000);
        datagram[18..20].copy_from_slice(&sport.to_be_bytes());
        let mut final_shard = None;
        for (n, bytes) in split_into_fragments(&datagram, 1_480).into_iter().enumerate() {
            // Each fragment arrives at a different worker.
            let mut shard = (usize::from(sport) + n) % 4;
            let mut frames = [FrameBuffer::new(OUT, bytes)];
            let mut hops = 0;
            loop {
                let mut verdicts = ArrayVec::new();
                let lab = &mut labs[shard];
                lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
                match verdicts[0] {
                    Verdict::Handover(next) => shard = usize::from(next),
                    Verdict::Transmit(IN) => break,
                    other => panic!("{other:?}"),
                }
                hops += 1;
                assert!(hops <= 2);
            }
            hop_counts[hops] += 1;
            assert_eq!(*final_shard.get_or_insert(shard), shard, "both at the flow's worker");
        }
        flows_per_shard[final_shard.unwrap()] += 1;
    }
    assert!(
        hop_counts.iter().all(|n| *n > 10) && flows_per_shard.iter().all(|n| *n > 20),
        "{hop_counts:?} {flows_per_shard:?}"
    );
}

// Fails if the fragments of a large ping do not share one session, or if the reply does not shorten the
// timeout.
#[test]
fn j2_fragmented_ping_uses_one_session() {
    let mut lab = EngineLab::new(POLICY, 1000);
    let ping = |from, to, reply: bool| {
        let mut datagram = echo(from, to, reply, 77);
        datagram.extend([0x41; 3_000]);
        let sum = fold_checksum(sum_words(&datagram[34..36]) + sum_words(&datagram[38..]));
        datagram[36..38].copy_from_slice(&sum.to_be_bytes());
        split_into_fragments(&datagram, 1_480)
    };
    assert_eq!(send_all(&mut lab, OUT, ping(CLIENT, SERVER, false)).len(), 3);
    assert_eq!(lab.only_session().remaining_ms, Some(60_000));
    assert_eq!(send_all(&mut lab, IN, ping(SERVER, CLIENT, true)).len(), 3);
    let session = lab.only_session();
    assert_eq!((session.directions[0].packets, session.directions[1].packets), (3, 3));
    assert_eq!(session.remaining_ms, Some(4_000));
    lab.wait_ms(6_000);
    assert!(lab.sessions().is_empty());
}

// Fails if a fragment from another zone joins a datagram. An attacker could then invalidate it by spoofing
// the source.
#[test]
fn fragment_from_another_zone_cannot_join_datagram() {
    let mut lab = EngineLab::new(POLICY, 1000);
    let fragments = split_into_fragments(&udp(true, 4000, 53, 2_000), 1_480);
    assert_eq!(lab.verdict(OUT, fragments[0].clone()), Verdict::Transmit(IN));
    let mut forged = fragment(&fragments[0], 1 | MORE_FRAGMENTS, &[0xee; 16]);
    forged[..6].copy_from_slice(&port_mac(IN).0);
    assert!(matches!(lab.verdict(IN, forged), Verdict::AwaitFragment { .. }));
    assert_eq!(lab.verdict(OUT, fragments[1].clone()), Verdict::Transmit(IN));
}

// Fails if the parser accepts a malformed fragment: a ping of death, a middle fragment whose length is not a
// multiple of 8, or an empty fragment.
#[test]
fn parser_rejects_malformed_fragments() {
    let datagram = udp(true, 4000, 53, 2_000);
    let make_fragment =
        |offset_and_flags, len: usize| fragment(&datagram, offset_and_flags, &datagram[34..34 + len]);
    let parse_error = |frame: Vec<u8>| parse(&frame, crate::packet::ParseOptions::default()).unwrap_err();
    assert_eq!(parse_error(make_fragment(0x1fff, 16)), DropReason::FragmentMalformed);
    assert_eq!(parse_error(make_fragment(8_190, 16)), DropReason::FragmentMalformed);
    assert_eq!(parse_error(make_fragment(10 | MORE_FRAGMENTS, 15)), DropReason::FragmentMalformed);
    assert_eq!(parse_error(make_fragment(10, 0)), DropReason::FragmentMalformed);
}
