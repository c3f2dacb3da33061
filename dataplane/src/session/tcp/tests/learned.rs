//! Tests for relearning TCP windows (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).

use super::*;
use Observation::{Ignored, Learned, OutOfWindow, Taken};

/// Returns a connection on which only the client's segments have been seen for more than five seconds.
fn one_sided() -> Conn {
    let mut c = Conn::established();
    for _ in 0..12 {
        c.now_ms += 500;
        c.see(0, &seg(ACK, 1001, 5001, 0));
    }
    c
}

#[test]
fn a_bound_whose_other_side_stays_away_is_learned_again() {
    // Fails if the bound is enforced forever, or never.
    let ahead = seg(ACK, 1001, 500_000, 10);
    assert_eq!(Conn::established().see_in_vain(0, &ahead), OutOfWindow);
    let mut c = one_sided();
    assert_eq!(c.see(0, &ahead), Learned);
    assert_eq!(c.see(0, &seg(ACK, 1011, 900_000, 10)), Learned);
    // The reply direction returns, and its bounds are enforced from its first segment.
    assert_eq!(c.see(1, &seg(ACK, 960_001, 1021, 0)), OutOfWindow, "beyond what the client granted");
    assert_eq!(c.see(1, &seg(ACK, 940_000, 1021, 0)), Taken);
    assert_eq!(c.see(0, &seg(ACK, 1021, 940_000, 10)), Taken);
    assert_eq!(c.see(0, &seg(ACK, 1031, 1_000_000, 10)), OutOfWindow);
}

#[test]
fn while_it_is_learned_nothing_closes_but_an_exact_rst_or_fin() {
    // Fails if an inexact in-window FIN, the acknowledgement of a FIN, or a RST with an outdated sequence
    // number changes the state during relearning.
    let mut c = one_sided();
    assert_eq!(c.see(0, &seg(FIN | ACK, 1011, 5001, 0)), Learned);
    assert_eq!(c.see_in_vain(0, &seg(RST, 1001, 0, 0)), Ignored, "its wing is at 1012 now");
    assert_eq!(c.state(), State::Established);
    assert_eq!(c.see(0, &seg(FIN | ACK, 1012, 5001, 0)), Learned);
    assert_eq!(c.state(), State::HalfClosed);
    assert_eq!(c.see(0, &seg(RST, 1013, 0, 0)), Taken);
    assert_eq!(c.state(), State::Reset);
    // The acknowledgement of a FIN shortens the timeout, so it is not trusted while only one direction is
    // seen.
    let mut c = Conn::established();
    c.see(0, &seg(FIN | ACK, 1001, 5001, 0));
    c.see(1, &seg(FIN | ACK, 5001, 1002, 0));
    for _ in 0..12 {
        c.now_ms += 500;
        c.see(0, &seg(ACK, 1002, 5001, 0));
    }
    assert_eq!(c.see(0, &seg(ACK, 1002, 5002, 0)), Learned);
    assert_eq!(c.state(), State::TimeWait);
    // The server did not receive that ACK and retransmits its FIN.
    assert_eq!(c.see(1, &seg(FIN | ACK, 5001, 1002, 0)), Taken);
    assert_eq!(c.see(0, &seg(ACK, 1002, 5002, 0)), Taken);
    assert_eq!(c.state(), State::Closed);
}

#[test]
fn a_connection_that_is_idle_on_both_sides_keeps_its_bounds() {
    // Fails if an idle period, or the first segments after it, disable the window check.
    let mut c = Conn::established();
    c.now_ms += 600_000;
    for n in 0..20 {
        assert_eq!(c.see_in_vain(0, &seg(ACK, 500_000, 5001, 10)), OutOfWindow);
        assert_eq!(c.see(0, &seg(ACK, 1001 + n * 10, 5001, 10)), Taken, "{n}");
        c.now_ms += 10;
    }
    // Unanswered keepalives at long intervals.
    let mut c = Conn::established();
    for _ in 0..20 {
        c.now_ms += 75_000;
        assert_eq!(c.see_in_vain(0, &seg(ACK, 500_000, 5001, 10)), OutOfWindow);
        assert_eq!(c.see(0, &seg(ACK, 1000, 5001, 0)), Taken);
    }
}

#[test]
fn strays_neither_unlock_the_window_nor_move_it() {
    // Fails if segments that do not continue a direction's sequence numbers count as traffic of that
    // direction.
    let mut c = Conn::established();
    for _ in 0..100 {
        c.now_ms += 500;
        assert_eq!(c.see_in_vain(0, &seg(ACK, 500_000, 5001, 10)), OutOfWindow);
    }
    let mut c = one_sided();
    assert_eq!(c.see_in_vain(0, &seg(ACK, 500_000_000, 5001, 10)), Learned, "forwarded, not believed");
    assert_eq!(c.see(1, &seg(ACK, 5001, 1001, 0)), Taken);
    assert_eq!(c.see(0, &seg(ACK, 1001, 5001, 10)), Taken);
}

#[test]
fn j7_a_connection_picked_up_in_the_middle_is_learned_and_then_checked() {
    // Fails if the first segments are checked against unknown bounds, or if later segments are not checked.
    let mut c = Conn::begin(&seg(ACK, 777_000, 555_000, 10));
    assert_eq!(c.state(), State::SynSent, "one wing is not enough");
    assert_eq!(c.see(1, &seg(ACK, 555_000, 777_010, 1000)), Learned);
    assert_eq!(c.state(), State::Established);
    // The window scale is unknown, and a large transfer must not be limited to an unscaled window.
    let mut seq = 556_000u32;
    for _ in 0..2_000 {
        for _ in 0..20 {
            assert_eq!(c.see(1, &seg(ACK, seq, 777_010, 1460)), Taken);
            seq = seq.wrapping_add(1460);
        }
        assert_eq!(c.see(0, &Tcp { window: 500, ..seg(ACK, 777_010, seq, 0) }), Taken);
    }
    assert_eq!(c.see(0, &seg(ACK, 777_010, seq.wrapping_add(1), 0)), OutOfWindow);
    // The first segment of either direction cannot close the connection.
    let mut c = Conn::begin(&seg(FIN | ACK, 777_000, 555_000, 0));
    assert_eq!(c.wings[0].bits, fact::MID);
    assert_eq!(c.see(1, &seg(FIN | ACK, 555_001, 777_001, 0)), Learned, "not where the client expects it");
    assert_eq!(c.state(), State::Established);
}

#[test]
fn of_a_connection_with_one_visible_side_nothing_is_enforced() {
    // Fails if segments of an asymmetrically routed connection are dropped, or if its handshake counts as
    // complete.
    let mut c = Conn::begin(&seg(SYN, 1000, 0, 0));
    let mut seq = 1001;
    for _ in 0..100 {
        assert_eq!(c.see(0, &seg(ACK, seq, 3_000_000_000, 1460)), Learned);
        seq += 100_000;
    }
    assert_eq!(c.state(), State::SynSent);
}

/// Returns a replica of a connection. This node has seen neither direction.
fn told() -> Conn {
    Conn { seen_ms: [0, 0], ..shared() }
}

/// Returns a connection whose handshake this node has seen, and which may continue through other nodes.
fn shared() -> Conn {
    Conn { claims: Some(Claims::default()), ..Conn::established() }
}

/// The number of bytes that a fast flow may advance before its state is replicated again.
const FAR: u32 = 3_000_000_000;

#[test]
fn a_copy_of_a_fast_flow_is_learned_where_it_is_now_and_then_checked() {
    // Fails if stale state wins because it is the maximum in sequence space. The flow would stay out of
    // window forever.
    let at = |n: u32| 5001u32.wrapping_add(FAR).wrapping_add(n);
    let ack = |n| seg(ACK, 1001, at(n), 0);
    let data = |n| seg(ACK, at(n), 1001, 1460);
    for first in [0, 1] {
        let mut c = told();
        // One segment is not trusted until a segment in the opposite direction corroborates it.
        let (one, two) =
            if first == 1 { ((1, data(0)), (0, ack(1460))) } else { ((0, ack(0)), (1, data(0))) };
        assert_eq!(c.see_in_vain(one.0, &one.1), Learned);
        assert_eq!(c.see(two.0, &two.1), Learned);
        for n in 1..4 {
            c.see(1, &data(n * 1460));
            c.see(0, &ack((n + 1) * 1460));
        }
        assert_eq!(c.see(1, &data(4 * 1460)), Taken);
        assert_eq!(c.see(0, &ack(5 * 1460)), Taken);
        assert_eq!(c.see_in_vain(1, &data(1_000_000)), OutOfWindow);
        assert_eq!(c.see_in_vain(0, &ack(1_000_000)), OutOfWindow);
    }
}

#[test]
fn a_forged_segment_does_not_say_where_a_copys_wing_is() {
    // Fails if a segment is trusted although its sequence or acknowledgement number is wrong. Genuine
    // segments would then be out of window.
    for (seq, ack) in [(400_000_000, 800_000_000), (400_000_000, 5001), (1001, 800_000_000)] {
        let mut c = told();
        for n in 0..10 {
            assert_eq!(c.see_in_vain(0, &seg(ACK, seq + n, ack, 10)), Learned, "forwarded, not believed");
            assert_eq!(c.see_in_vain(1, &seg(ACK, ack + 500_000, seq + n, 10)), Learned);
        }
        if seq != 1001 {
            assert_eq!(
                c.see_in_vain(0, &seg(RST, seq + 19, 0, 0)),
                Ignored,
                "nor is its end a place to reset at"
            );
            assert_eq!(c.see_in_vain(0, &seg(FIN | ACK, seq + 19, ack, 0)), Learned, "or to end at");
        }
        assert_eq!(c.see(0, &seg(ACK, 1001, 5001, 100)), Learned);
        assert_eq!(c.see(1, &seg(ACK, 5001, 1101, 100)), Learned);
        assert_eq!(c.see(0, &seg(ACK, 1101, 5101, 100)), Taken);
        assert_eq!(c.see(1, &seg(ACK, 5101, 1201, 100)), Taken);
    }
}

#[test]
fn what_a_copy_was_told_still_closes_it_exactly() {
    // Fails if, after a takeover, a RST or FIN with exactly the replicated sequence number does not take
    // effect, even after forged segments.
    let mut c = told();
    c.see_in_vain(0, &seg(ACK, 400_000_000, 5001, 10));
    assert_eq!(c.see_in_vain(0, &seg(RST, 1002, 0, 0)), Ignored);
    assert_eq!(c.see(0, &seg(RST, 1001, 0, 0)), Taken);
    assert_eq!(c.state(), State::Reset);
    let mut c = told();
    c.see_in_vain(1, &seg(ACK, 400_000_000, 1001, 10));
    assert_eq!(c.see(1, &seg(FIN | ACK, 5001, 1001, 0)), Learned);
    assert_eq!(c.state(), State::HalfClosed);
}

#[test]
fn a_fin_behind_what_a_copy_was_told_counts_once_it_is_acknowledged() {
    // Fails if a connection stays open on a node whose replicated sequence numbers are stale, or if a forged
    // FIN closes it.
    for far in [10_000, FAR] {
        let at = |number: u32| number.wrapping_add(far);
        let mut c = told();
        assert_eq!(c.see(1, &seg(FIN | ACK, at(5001), at(1001), 0)), Learned);
        assert_eq!(c.state(), State::Established, "it may be forged");
        assert_eq!(c.see(0, &seg(FIN | ACK, at(1001), at(5002), 0)), Learned);
        assert_eq!(c.state(), State::HalfClosed);
        c.see(1, &seg(ACK, at(5002), at(1002), 0));
        assert_eq!(c.state(), State::Closed);
    }
    for sent in [100, 12_000] {
        let mut c = told();
        c.see(1, &seg(FIN | ACK, 15_001, 1001, 0));
        c.see(1, &seg(ACK, 5001, 1001, sent));
        c.see(0, &seg(ACK, 1001, 5001 + u32::from(sent), 0));
        assert_eq!(c.state(), State::Established, "{sent} bytes come in front of it, or behind");
    }
}

#[test]
fn a_connection_that_may_go_on_elsewhere_is_enforced_only_while_it_is_seen_here() {
    // Fails if the bounds are still enforced after seconds of silence, during which the connection may have
    // advanced through another node, or if they are abandoned too early.
    let ahead = seg(ACK, 500_000, 5001, 10);
    let mut c = shared();
    c.now_ms += 5_000;
    assert_eq!(c.see_in_vain(0, &ahead), OutOfWindow);
    c.now_ms += 1;
    assert_eq!(c.see_in_vain(0, &ahead), Learned);
    assert_eq!(c.see_in_vain(0, &seg(RST, 500_000, 0, 0)), Ignored);
    // The connection has not moved. Matching segments are accepted, and the bounds apply again once both
    // directions are seen.
    assert_eq!(c.see(0, &seg(ACK, 1001, 5001, 10)), Taken);
    assert_eq!(c.see_in_vain(0, &seg(ACK, 500_000, 5001, 10)), Learned);
    assert_eq!(c.see(1, &seg(ACK, 5001, 1011, 0)), Taken);
    assert_eq!(c.see_in_vain(0, &ahead), OutOfWindow);
}

#[test]
fn what_was_sent_through_another_node_may_be_acknowledged_through_this_one() {
    // Fails if a sender stalls after losing a segment. The subsequent data passed through another node, the
    // retransmission passes through this node, and the acknowledgement covers all of the data.
    let mut c = told();
    assert_eq!(c.see(1, &seg(ACK, 5001, 1001, 1000)), Learned);
    assert_eq!(c.see(0, &seg(ACK, 1001, 5001, 0)), Learned);
    for _ in 0..50 {
        c.now_ms += 200;
        assert_eq!(c.see(1, &seg(ACK, 5001, 1001, 1000)), Taken);
        assert_ne!(c.see(0, &seg(ACK, 1001, 15_001, 0)), OutOfWindow);
    }
    assert_eq!(c.see_in_vain(0, &seg(ACK, 1001, 500_001, 0)), OutOfWindow, "more than two windows");
}

#[test]
fn a_wing_that_is_seen_again_is_for_others_to_hear_of_and_a_forged_one_is_not() {
    // Fails if peers that saw the connection earlier are not notified that it has moved to this node, or if a
    // forged segment triggers that notification.
    let mut c = told();
    c.see(0, &seg(ACK, 400_000_000, 5001, 10));
    assert!(!c.sighted);
    c.see(0, &seg(ACK, 1001, 5001, 10));
    assert!(c.sighted);
    c.sighted = false;
    c.see(0, &seg(ACK, 1011, 5001, 10));
    assert!(!c.sighted, "once is enough");
}

/// Fails if the node must see the SYN-ACK itself, or if the client's segments alone can establish the
/// connection.
#[test]
fn j4_a_connection_that_was_answered_through_another_node_is_established_by_what_the_server_says() {
    let opened = |claims: Option<Claims>| {
        let mut c = Conn { claims, ..Conn::begin(&seg(SYN, 1000, 0, 0)) };
        c.see(0, &seg(ACK, 1001, 5001, 0));
        assert_eq!(c.state(), State::SynSent, "the client alone proves nothing");
        c
    };
    let data = seg(ACK, 5001, 1001, 100);
    let mut c = opened(Some(Claims::default()));
    // A segment belongs to another connection if it acknowledges a different SYN, or if the client's ACK does
    // not match its sequence number.
    assert_eq!(c.see_in_vain(1, &seg(ACK, 5001, 2001, 100)), Ignored);
    assert_eq!(c.see_in_vain(1, &seg(ACK, FAR, 1001, 100)), Ignored);
    assert_eq!(c.see(1, &data), Learned);
    assert_eq!(c.state(), State::Established);
    assert_eq!(c.see(0, &seg(ACK, 1001, 5101, 10)), Taken);
    assert_eq!(c.see_in_vain(0, &seg(ACK, 1011, FAR, 10)), OutOfWindow);
    // If all segments pass through this node, it must have seen the SYN-ACK.
    assert_eq!(opened(None).see_in_vain(1, &data), Ignored);
    // The client's ACK also took another path.
    let mut silent = Conn { claims: Some(Claims::default()), ..Conn::begin(&seg(SYN, 1000, 0, 0)) };
    assert_eq!(silent.see_in_vain(1, &seg(ACK, 5001, 1000, 100)), Ignored, "the answer to an older SYN");
    assert_eq!(silent.see(1, &data), Learned);
    assert_eq!(silent.state(), State::Established);
}
