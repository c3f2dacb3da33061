//! Compares an active/active pair that has the fast path with one that does not.

use super::connections::NodePair;
use super::*;
use tidegate_dataplane::packet::tcp_flags::{ACK, FIN, RST, SYN};
use tidegate_dataplane::table::SlotId;

const STEPS: usize = 120;

/// Each direction passes through its own node, and sometimes moves to the other. Some segments are forged, and the
/// connection closes towards the end.
#[root_test]
fn asymmetric_pair_matches_engine_only() {
    let cases = Ipv6Translation::ALL.into_iter().zip(["", NAT_RULES, "", NAT_RULES]);
    for (is_tcp, (translation, ipv4_nat)) in cases.flat_map(|case| [(true, case), (false, case)]) {
        let policy = &[ipv4_nat, translation.policy()].concat();
        let mut pairs = [true, false].map(|has_fastpath| NodePair::new(policy, has_fastpath));
        for node in pairs.iter_mut().flat_map(|pair| &mut pair.nodes) {
            node.engine.shard_state.set_snat_port_blocks([5].into_iter().collect());
        }
        let (mut random, mut one_sided_packets) = (SeededRng::new(93), [[0; 2]; 2]);
        for round in 0..150 {
            let next_seq = [random.next_u64() as u32, u32::MAX - 5_000];
            let mut flow = TestFlow {
                is_ipv4: round % 3 != 0,
                is_tcp,
                host_number: 2 + round % 2,
                client_port: 4_000 + u16::from(round),
                translation,
                next_seq,
                reply_tuple: None,
            };
            let (mut node_of, mut has_closed) = ([0, 1], [false; 2]);
            for step in 0..STEPS {
                let sender = if step < 4 { step % 2 } else { random.below(2) as usize };
                node_of[sender] ^= usize::from(random.one_in(150));
                let (mut options, true_seq, is_forged) = (
                    random_packet_options(&mut random, is_tcp),
                    flow.next_seq,
                    step > 3 && random.one_in(15),
                );
                let closes = step > STEPS - 30 && !has_closed[sender] && random.one_in(6);
                options.tcp_flags =
                    Some(if closes || options.checksum_override.is_some() { FIN | ACK } else { ACK });
                has_closed[sender] |= closes;
                options.payload_len *= usize::from(!has_closed[sender]);
                if step < 4 {
                    options = PacketOptions {
                        tcp_flags: Some([SYN, SYN | ACK, ACK, ACK][step]),
                        ..PacketOptions::default()
                    };
                } else if is_forged {
                    let seq = &mut flow.next_seq[random.below(2) as usize];
                    *seq = seq.wrapping_add(((random.next_u64() >> 32) as i32 >> random.below(20)) as u32);
                    options.tcp_flags =
                        Some(*[RST, FIN | ACK].get(random.below(30) as usize).unwrap_or(&ACK));
                }
                let frame = flow.build_frame(sender, &options);
                flow.next_seq = if is_forged { true_seq } else { flow.next_seq };
                let [actual, expected] =
                    pairs.each_mut().map(|pair| pair.nodes[node_of[sender]].process_frame(sender, &frame));
                let context =
                    format!("round {round}, step {step}, sender {sender}, fast path {}: {policy}", actual.1);
                assert_eq!(actual.0, expected.0, "{context}");
                flow.learn_reply_tuple(expected.0.as_ref());
                one_sided_packets[usize::from(flow.is_ipv4)][sender] +=
                    usize::from(actual.1 && node_of[0] != node_of[1]);
                if step < 4 || !random.one_in(3) {
                    let delay_ms = [1, 1, 30, 2_000][random.below(4) as usize];
                    let [actual, expected] = pairs.each_mut().map(|pair| {
                        pair.replicas_after(delay_ms);
                        pair.nodes.each_ref().map(|node| {
                            node.engine.shard_state.replica_reader().session_record(SlotId(0), node.now)
                        })
                    });
                    assert_eq!(actual, expected, "{context}");
                    assert!(step > 0 || expected.iter().all(Option::is_some), "{context}");
                }
            }
            for pair in &mut pairs {
                pair.nodes.iter_mut().for_each(|node| {
                    _ = node.engine.shard_state.clear_sessions_without_resets(
                        0,
                        u32::MAX,
                        &SessionFilter::default(),
                        node.now,
                    )
                });
                pair.replicas_after(1_100);
            }
        }
        for (counts, rounds) in one_sided_packets.into_iter().zip([50, 100]) {
            assert!(
                counts.iter().all(|count| *count > rounds * STEPS / 10),
                "{one_sided_packets:?}: {policy}"
            );
        }
    }
}
