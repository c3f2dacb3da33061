//! Tests for TCP connections whose two directions pass through different nodes.

use super::*;

fn send(
    c: &mut EngineCluster,
    node: u16,
    from_client: bool,
    flags: u8,
    (seq, ack): (u32, u32),
    len: usize,
) -> Verdict {
    c.node(node).verdict(if from_client { OUT } else { IN }, tcp(from_client, 4000, 80, flags, seq, ack, len))
}

// A download is many windows ahead of the replica when one direction moves. Fails if the FIN or the
// acknowledgement that the new node cannot verify has no effect.
#[test]
fn rerouted_download_closes() {
    for (client_node, server_node) in [(1, 2), (2, 1)] {
        for server_closes_first in [true, false] {
            let mut c = EngineCluster::new(2);
            c.node(1).connect(4000, 80);
            c.replicate();
            let mut end = 5001;
            for nodes in [(1, 1), (client_node, server_node)] {
                for _ in 0..300 {
                    send(&mut c, nodes.1, false, ACK, (end, 1001), 1000);
                    end += 1000;
                    send(&mut c, nodes.0, true, ACK, (1001, end), 0);
                    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(1));
                    c.replicate();
                }
            }
            let segments = match server_closes_first {
                true => {
                    [(false, FIN, (end, 1001)), (true, FIN, (1001, end + 1)), (false, 0, (end + 1, 1002))]
                }
                false => [(true, FIN, (1001, end)), (false, FIN, (end, 1002)), (true, 0, (1002, end + 1))],
            };
            for (from_client, flags, numbers) in segments {
                let verdict = send(
                    &mut c,
                    if from_client { client_node } else { server_node },
                    from_client,
                    flags | ACK,
                    numbers,
                    0,
                );
                assert!(matches!(verdict, Verdict::Transmit(_)), "{verdict:?}");
            }
            c.wait_ms(10_000);
            let states: Vec<_> = c.nodes.iter().flat_map(EngineLab::sessions).map(|it| it.state).collect();
            assert!(
                states.iter().all(|state| state.is_closing()),
                "{states:?} {client_node} {server_closes_first}"
            );
        }
    }
}

// Fails if valid first data is dropped, or if parking lets data through whose handshake never completes.
#[test]
fn strict_syn_check_waits_for_handshake_record() {
    for is_answered in [true, false] {
        let mut c = EngineCluster::with_policy(2, &format!("{POLICY}\n[tcp]\nstrict_syn_check = true"));
        send(&mut c, 1, true, SYN, (1000, 0), 0);
        c.replicate();
        if is_answered {
            send(&mut c, 2, false, SYN | ACK, (5000, 1001), 0);
        }
        send(&mut c, 1, true, ACK, (1001, 5001), 0);
        assert_eq!(send(&mut c, 1, true, ACK, (1001, 5001), 10), Verdict::Consumed);
        c.replicate();
        assert_eq!(
            c.node(1).engine.shard_state.counters().queued_packets.park_delivered,
            u64::from(is_answered)
        );
        c.wait_ms(300);
        assert_eq!(
            c.node(1).engine.shard_state.counters().queued_packets.parked_timed_out,
            u64::from(!is_answered)
        );
    }
}

// The last FIN overtakes the record with the current sequence numbers, and no node can verify its
// acknowledgement. Fails if the FIN is not checked again when the record arrives.
#[test]
fn late_record_verifies_fin() {
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    c.replicate();
    for seq in (5001..305_001).step_by(1000) {
        send(&mut c, 1, false, ACK, (seq, 1001), 1000);
        send(&mut c, 1, true, ACK, (1001, seq + 1000), 0);
    }
    send(&mut c, 1, true, FIN | ACK, (1001, 305_001), 0);
    send(&mut c, 2, false, FIN | ACK, (305_001, 1002), 0);
    c.replicate();
    assert_eq!(c.node(1).only_session().state, State::TimeWait);
}

// Fails if a RST that overtakes the record of the last data has no effect, or if an inexact one has.
#[test]
fn late_record_verifies_rst() {
    for (seq, state) in [(1101, State::Reset), (1100, State::Established)] {
        let mut c = EngineCluster::new(2);
        c.node(1).connect(4000, 80);
        c.wait_ms(100);
        send(&mut c, 1, true, ACK, (1001, 5001), 100);
        send(&mut c, 2, true, RST, (seq, 0), 0);
        c.wait_ms(7_000);
        assert_eq!(c.node(1).only_session().state, state);
    }
}
