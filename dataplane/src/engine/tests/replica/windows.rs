//! Tests for the replication of TCP window state
//! (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).

use super::*;

/// Sends one segment in each direction through a node, `at` bytes past the handshake of `connect`. The
/// segments are small enough for any window.
fn go_on(c: &mut EngineCluster, node: u16, at: u32) -> [Verdict; 2] {
    let lab = c.of(node);
    let up = lab.verdict(OUT, tcp(true, 4000, 80, ACK, 1001 + at, 5001 + at, 10));
    [up, lab.verdict(IN, tcp(false, 4000, 80, ACK, 5001 + at, 1011 + at, 0))]
}

fn pass(verdicts: [Verdict; 2]) -> bool {
    verdicts.iter().all(|v| matches!(v, Verdict::Transmit(_)))
}

#[test]
fn a_connection_that_comes_back_from_another_node_at_once_goes_on() {
    // Fails if a node does not report that it now sees the connection, or if the notified node still enforces
    // its stale window. Without the notification, the node must wait for its window state to age out.
    for hears in [true, false] {
        let mut c = EngineCluster::new(2);
        c.of(1).connect(4000, 80);
        c.talk();
        assert!(pass(go_on(&mut c, 1, 0)));
        // Megabytes later, the connection moves to the other node, which has not seen its packets before.
        for step in 0..3 {
            assert!(pass(go_on(&mut c, 2, 5_000_000 + step * 50_000)));
        }
        if hears {
            c.talk();
        }
        assert_eq!(pass(go_on(&mut c, 1, 9_000_000)), hears);
        c.nodes.iter_mut().for_each(|lab| lab.wait_ms(5_100));
        assert!(pass(go_on(&mut c, 1, 9_000_000)));
        assert!(pass(go_on(&mut c, 1, 9_050_000)));
        let forged = c.of(1).verdict(OUT, tcp(true, 4000, 80, ACK, 600_000_000, 14_050_000, 10));
        assert_eq!(dropped(forged), DropReason::TcpOutOfWindow, "and is checked again");
    }
}

#[test]
fn what_is_forged_through_another_node_opens_no_window() {
    // Fails if a node that has seen only forged segments reports that it sees the connection.
    let mut c = EngineCluster::new(2);
    c.of(1).connect(4000, 80);
    c.talk();
    for n in 0..5 {
        assert!(pass(go_on(&mut c, 1, n)));
        let forged = || tcp(true, 4000, 80, ACK, 600_000_000, 5001, 10);
        assert!(matches!(c.of(2).verdict(OUT, forged()), Verdict::Transmit(_)), "nobody knows better there");
        c.talk();
        assert_eq!(dropped(c.of(1).verdict(OUT, forged())), DropReason::TcpOutOfWindow);
    }
}
