//! Tests for relearning TCP windows (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).

use super::*;
use TrackingResult::{Accepted, Ignored, Learned, OutOfWindow};

/// Returns a connection on which only the client's segments have been seen for more than five seconds.
fn one_sided_connection() -> TestConnection {
    let mut conn = TestConnection::established();
    for _ in 0..12 {
        conn.now_ms += 500;
        conn.observe(Original, &seg(ACK, 1001, 5001, 0));
    }
    conn
}

#[test]
fn one_sided_traffic_triggers_relearning() {
    // Fails if the bound is enforced forever, or never.
    let ahead = seg(ACK, 1001, 500_000, 10);
    assert_eq!(TestConnection::established().observe_unchanged(Original, &ahead), OutOfWindow);
    let mut conn = one_sided_connection();
    assert_eq!(conn.observe(Original, &ahead), Learned);
    assert_eq!(conn.observe(Original, &seg(ACK, 1011, 900_000, 10)), Learned);
    // The reply direction returns, and its bounds are enforced from its first segment.
    assert_eq!(
        conn.observe(Reply, &seg(ACK, 960_001, 1021, 0)),
        OutOfWindow,
        "beyond what the client granted"
    );
    assert_eq!(conn.observe(Reply, &seg(ACK, 940_000, 1021, 0)), Accepted);
    assert_eq!(conn.observe(Original, &seg(ACK, 1021, 940_000, 10)), Accepted);
    assert_eq!(conn.observe(Original, &seg(ACK, 1031, 1_000_000, 10)), OutOfWindow);
}

#[test]
fn only_exact_rst_or_fin_closes_while_relearning() {
    // Fails if an inexact in-window FIN, the acknowledgement of a FIN, or a RST with an outdated sequence
    // number changes the state during relearning.
    let mut conn = one_sided_connection();
    assert_eq!(conn.observe(Original, &seg(FIN | ACK, 1011, 5001, 0)), Learned);
    assert_eq!(conn.observe_unchanged(Original, &seg(RST, 1001, 0, 0)), Ignored, "its wing is at 1012 now");
    assert_eq!(conn.state(), State::Established);
    assert_eq!(conn.observe(Original, &seg(FIN | ACK, 1012, 5001, 0)), Learned);
    assert_eq!(conn.state(), State::HalfClosed);
    assert_eq!(conn.observe(Original, &seg(RST, 1013, 0, 0)), Accepted);
    assert_eq!(conn.state(), State::Reset);
    // The acknowledgement of a FIN shortens the timeout, so it is not trusted while only one direction is
    // seen.
    let mut conn = TestConnection::established();
    conn.observe(Original, &seg(FIN | ACK, 1001, 5001, 0));
    conn.observe(Reply, &seg(FIN | ACK, 5001, 1002, 0));
    for _ in 0..12 {
        conn.now_ms += 500;
        conn.observe(Original, &seg(ACK, 1002, 5001, 0));
    }
    assert_eq!(conn.observe(Original, &seg(ACK, 1002, 5002, 0)), Learned);
    assert_eq!(conn.state(), State::TimeWait);
    // The server did not receive that ACK and retransmits its FIN.
    assert_eq!(conn.observe(Reply, &seg(FIN | ACK, 5001, 1002, 0)), Accepted);
    assert_eq!(conn.observe(Original, &seg(ACK, 1002, 5002, 0)), Accepted);
    assert_eq!(conn.state(), State::Closed);
}

#[test]
fn idle_connection_keeps_window_bounds() {
    // Fails if an idle period, or the first segments after it, disable the window check.
    let mut conn = TestConnection::established();
    conn.now_ms += 600_000;
    for n in 0..20 {
        assert_eq!(conn.observe_unchanged(Original, &seg(ACK, 500_000, 5001, 10)), OutOfWindow);
        assert_eq!(conn.observe(Original, &seg(ACK, 1001 + n * 10, 5001, 10)), Accepted, "{n}");
        conn.now_ms += 10;
    }
    // Unanswered keepalives at long intervals.
    let mut conn = TestConnection::established();
    for _ in 0..20 {
        conn.now_ms += 75_000;
        assert_eq!(conn.observe_unchanged(Original, &seg(ACK, 500_000, 5001, 10)), OutOfWindow);
        assert_eq!(conn.observe(Original, &seg(ACK, 1000, 5001, 0)), Accepted);
    }
}

#[test]
fn stray_segments_do_not_affect_window() {
    // Fails if segments that do not continue a direction's sequence numbers count as traffic of that
    // direction.
    let mut conn = TestConnection::established();
    for _ in 0..100 {
        conn.now_ms += 500;
        assert_eq!(conn.observe_unchanged(Original, &seg(ACK, 500_000, 5001, 10)), OutOfWindow);
    }
    let mut conn = one_sided_connection();
    assert_eq!(
        conn.observe_unchanged(Original, &seg(ACK, 500_000_000, 5001, 10)),
        Learned,
        "forwarded, not believed"
    );
    assert_eq!(conn.observe(Reply, &seg(ACK, 5001, 1001, 0)), Accepted);
    assert_eq!(conn.observe(Original, &seg(ACK, 1001, 5001, 10)), Accepted);
}

#[test]
fn j7_midstream_pickup_learns_then_enforces_window() {
    // Fails if the first segments are checked against unknown bounds, or if later segments are not checked.
    let mut conn = TestConnection::from_first_segment(&seg(ACK, 777_000, 555_000, 10));
    assert_eq!(conn.state(), State::SynSent, "one wing is not enough");
    assert_eq!(conn.observe(Reply, &seg(ACK, 555_000, 777_010, 1000)), Learned);
    assert_eq!(conn.state(), State::Established);
    // The window scale is unknown, and a large transfer must not be limited to an unscaled window.
    let mut seq = 556_000u32;
    for _ in 0..2_000 {
        for _ in 0..20 {
            assert_eq!(conn.observe(Reply, &seg(ACK, seq, 777_010, 1460)), Accepted);
            seq = seq.wrapping_add(1460);
        }
        assert_eq!(
            conn.observe(Original, &TcpHeaderFields { window: 500, ..seg(ACK, 777_010, seq, 0) }),
            Accepted
        );
    }
    assert_eq!(conn.observe(Original, &seg(ACK, 777_010, seq.wrapping_add(1), 0)), OutOfWindow);
    // The first segment of either direction cannot close the connection.
    let mut conn = TestConnection::from_first_segment(&seg(FIN | ACK, 777_000, 555_000, 0));
    assert_eq!(conn.directions[0].tcp_tracking_flags, track_flag::PICKED_UP_MIDSTREAM);
    assert_eq!(
        conn.observe(Reply, &seg(FIN | ACK, 555_001, 777_001, 0)),
        Learned,
        "not where the client expects it"
    );
    assert_eq!(conn.state(), State::Established);
}

#[test]
fn asymmetric_connection_has_no_window_checks() {
    // Fails if segments of an asymmetrically routed connection are dropped, or if its handshake counts as
    // complete.
    let mut conn = TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0));
    let mut seq = 1001;
    for _ in 0..100 {
        assert_eq!(conn.observe(Original, &seg(ACK, seq, 3_000_000_000, 1460)), Learned);
        seq += 100_000;
    }
    assert_eq!(conn.state(), State::SynSent);
}

/// Returns a replica of a connection. This node has seen neither direction.
fn replica_connection() -> TestConnection {
    TestConnection { seen_ms: [0, 0], ..replicated_connection() }
}

/// Returns a connection whose handshake this node has seen, and which may continue through other nodes.
fn replicated_connection() -> TestConnection {
    TestConnection { unverified: Some(UnverifiedSegments::default()), ..TestConnection::established() }
}

/// The number of bytes that a fast flow may advance before its state is replicated again.
const LARGE_SEQ_ADVANCE: u32 = 3_000_000_000;

#[test]
fn stale_replica_relearns_then_enforces_window() {
    // Fails if stale state wins because it is the maximum in sequence space. The flow would stay out of
    // window forever.
    let advanced_seq = |n: u32| 5001u32.wrapping_add(LARGE_SEQ_ADVANCE).wrapping_add(n);
    let ack = |n| seg(ACK, 1001, advanced_seq(n), 0);
    let data = |n| seg(ACK, advanced_seq(n), 1001, 1460);
    for first_direction in Direction::BOTH {
        let mut conn = replica_connection();
        // One segment is not trusted until a segment in the opposite direction corroborates it.
        let (one, two) = if first_direction == Reply {
            ((Reply, data(0)), (Original, ack(1460)))
        } else {
            ((Original, ack(0)), (Reply, data(0)))
        };
        assert_eq!(conn.observe_unchanged(one.0, &one.1), Learned);
        assert_eq!(conn.observe(two.0, &two.1), Learned);
        for n in 1..4 {
            conn.observe(Reply, &data(n * 1460));
            conn.observe(Original, &ack((n + 1) * 1460));
        }
        assert_eq!(conn.observe(Reply, &data(4 * 1460)), Accepted);
        assert_eq!(conn.observe(Original, &ack(5 * 1460)), Accepted);
        assert_eq!(conn.observe_unchanged(Reply, &data(1_000_000)), OutOfWindow);
        assert_eq!(conn.observe_unchanged(Original, &ack(1_000_000)), OutOfWindow);
    }
}

#[test]
fn forged_segment_does_not_update_replica() {
    // Fails if a segment is trusted although its sequence or acknowledgement number is wrong. Genuine
    // segments would then be out of window.
    for (seq, ack) in [(400_000_000, 800_000_000), (400_000_000, 5001), (1001, 800_000_000)] {
        let mut conn = replica_connection();
        for n in 0..10 {
            assert_eq!(
                conn.observe_unchanged(Original, &seg(ACK, seq + n, ack, 10)),
                Learned,
                "forwarded, not believed"
            );
            assert_eq!(conn.observe_unchanged(Reply, &seg(ACK, ack + 500_000, seq + n, 10)), Learned);
        }
        if seq != 1001 {
            assert_eq!(
                conn.observe_unchanged(Original, &seg(RST, seq + 19, 0, 0)),
                Ignored,
                "nor is its end a place to reset at"
            );
            assert_eq!(
                conn.observe_unchanged(Original, &seg(FIN | ACK, seq + 19, ack, 0)),
                Learned,
                "or to end at"
            );
        }
        assert_eq!(conn.observe(Original, &seg(ACK, 1001, 5001, 100)), Learned);
        assert_eq!(conn.observe(Reply, &seg(ACK, 5001, 1101, 100)), Learned);
        assert_eq!(conn.observe(Original, &seg(ACK, 1101, 5101, 100)), Accepted);
        assert_eq!(conn.observe(Reply, &seg(ACK, 5101, 1201, 100)), Accepted);
    }
}

#[test]
fn exact_rst_or_fin_closes_replica() {
    // Fails if, after a takeover, a RST or FIN with exactly the replicated sequence number does not take
    // effect, even after forged segments.
    let mut conn = replica_connection();
    conn.observe_unchanged(Original, &seg(ACK, 400_000_000, 5001, 10));
    assert_eq!(conn.observe_unchanged(Original, &seg(RST, 1002, 0, 0)), Ignored);
    assert_eq!(conn.observe(Original, &seg(RST, 1001, 0, 0)), Accepted);
    assert_eq!(conn.state(), State::Reset);
    let mut conn = replica_connection();
    conn.observe_unchanged(Reply, &seg(ACK, 400_000_000, 1001, 10));
    assert_eq!(conn.observe(Reply, &seg(FIN | ACK, 5001, 1001, 0)), Learned);
    assert_eq!(conn.state(), State::HalfClosed);
}

#[test]
fn unverified_fin_counts_once_acknowledged() {
    // Fails if a connection stays open on a node whose replicated sequence numbers are stale, or if a forged
    // FIN closes it.
    for advance in [10_000, LARGE_SEQ_ADVANCE] {
        let advanced_seq = |number: u32| number.wrapping_add(advance);
        let mut conn = replica_connection();
        assert_eq!(conn.observe(Reply, &seg(FIN | ACK, advanced_seq(5001), advanced_seq(1001), 0)), Learned);
        assert_eq!(conn.state(), State::Established, "it may be forged");
        assert_eq!(
            conn.observe(Original, &seg(FIN | ACK, advanced_seq(1001), advanced_seq(5002), 0)),
            Learned
        );
        assert_eq!(conn.state(), State::HalfClosed);
        conn.observe(Reply, &seg(ACK, advanced_seq(5002), advanced_seq(1002), 0));
        assert_eq!(conn.state(), State::Closed);
    }
    for sent in [100, 12_000] {
        let mut conn = replica_connection();
        conn.observe(Reply, &seg(FIN | ACK, 15_001, 1001, 0));
        conn.observe(Reply, &seg(ACK, 5001, 1001, sent));
        conn.observe(Original, &seg(ACK, 1001, 5001 + u32::from(sent), 0));
        assert_eq!(conn.state(), State::Established, "{sent} bytes come in front of it, or behind");
    }
}

#[test]
fn replicated_bounds_are_enforced_only_while_seen() {
    // Fails if the bounds are still enforced after seconds of silence, during which the connection may have
    // advanced through another node, or if they are abandoned too early.
    let ahead = seg(ACK, 500_000, 5001, 10);
    let mut conn = replicated_connection();
    conn.now_ms += 5_000;
    assert_eq!(conn.observe_unchanged(Original, &ahead), OutOfWindow);
    conn.now_ms += 1;
    assert_eq!(conn.observe_unchanged(Original, &ahead), Learned);
    assert_eq!(conn.observe_unchanged(Original, &seg(RST, 500_000, 0, 0)), Ignored);
    // The connection has not moved. Matching segments are accepted, and the bounds apply again once both
    // directions are seen.
    assert_eq!(conn.observe(Original, &seg(ACK, 1001, 5001, 10)), Accepted);
    assert_eq!(conn.observe_unchanged(Original, &seg(ACK, 500_000, 5001, 10)), Learned);
    assert_eq!(conn.observe(Reply, &seg(ACK, 5001, 1011, 0)), Accepted);
    assert_eq!(conn.observe_unchanged(Original, &ahead), OutOfWindow);
}

#[test]
fn ack_of_data_forwarded_by_peer_passes() {
    // Fails if a sender stalls after losing a segment. The subsequent data passed through another node, the
    // retransmission passes through this node, and the acknowledgement covers all of the data.
    let mut conn = replica_connection();
    assert_eq!(conn.observe(Reply, &seg(ACK, 5001, 1001, 1000)), Learned);
    assert_eq!(conn.observe(Original, &seg(ACK, 1001, 5001, 0)), Learned);
    for _ in 0..50 {
        conn.now_ms += 200;
        assert_eq!(conn.observe(Reply, &seg(ACK, 5001, 1001, 1000)), Accepted);
        assert_ne!(conn.observe(Original, &seg(ACK, 1001, 15_001, 0)), OutOfWindow);
    }
    assert_eq!(
        conn.observe_unchanged(Original, &seg(ACK, 1001, 500_001, 0)),
        OutOfWindow,
        "more than two windows"
    );
}

#[test]
fn only_genuine_segment_triggers_peer_notification() {
    // Fails if peers that saw the connection earlier are not notified that it has moved to this node, or if a
    // forged segment triggers that notification.
    let mut conn = replica_connection();
    conn.observe(Original, &seg(ACK, 400_000_000, 5001, 10));
    assert!(!conn.resumed_tracking);
    conn.observe(Original, &seg(ACK, 1001, 5001, 10));
    assert!(conn.resumed_tracking);
    conn.resumed_tracking = false;
    conn.observe(Original, &seg(ACK, 1011, 5001, 10));
    assert!(!conn.resumed_tracking, "once is enough");
}

/// Fails if the node must see the SYN-ACK itself, or if the client's segments alone can establish the
/// connection.
#[test]
fn j4_server_data_establishes_without_syn_ack() {
    let open_connection = |unverified: Option<UnverifiedSegments>| {
        let mut conn =
            TestConnection { unverified, ..TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0)) };
        conn.observe(Original, &seg(ACK, 1001, 5001, 0));
        assert_eq!(conn.state(), State::SynSent, "the client alone proves nothing");
        conn
    };
    let data = seg(ACK, 5001, 1001, 100);
    let mut conn = open_connection(Some(UnverifiedSegments::default()));
    // A segment belongs to another connection if it acknowledges a different SYN, or if the client's ACK does
    // not match its sequence number.
    assert_eq!(conn.observe_unchanged(Reply, &seg(ACK, 5001, 2001, 100)), Ignored);
    assert_eq!(conn.observe_unchanged(Reply, &seg(ACK, LARGE_SEQ_ADVANCE, 1001, 100)), Ignored);
    assert_eq!(conn.observe(Reply, &data), Learned);
    assert_eq!(conn.state(), State::Established);
    assert_eq!(conn.observe(Original, &seg(ACK, 1001, 5101, 10)), Accepted);
    assert_eq!(conn.observe_unchanged(Original, &seg(ACK, 1011, LARGE_SEQ_ADVANCE, 10)), OutOfWindow);
    // If all segments pass through this node, it must have seen the SYN-ACK.
    assert_eq!(open_connection(None).observe_unchanged(Reply, &data), Ignored);
    // The client's ACK also took another path.
    let mut without_client_ack = TestConnection {
        unverified: Some(UnverifiedSegments::default()),
        ..TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0))
    };
    assert_eq!(
        without_client_ack.observe_unchanged(Reply, &seg(ACK, 5001, 1000, 100)),
        Ignored,
        "the answer to an older SYN"
    );
    assert_eq!(without_client_ack.observe(Reply, &data), Learned);
    assert_eq!(without_client_ack.state(), State::Established);
}

// Fails if a download is dropped after two windows because only its acknowledgements pass through this node.
#[test]
fn acks_advance_without_a_tracked_syn_ack() {
    let mut conn = TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0));
    conn.unverified = Some(UnverifiedSegments::default());
    conn.observe(Reply, &seg(ACK, 5001, 1001, 0));
    for ack in (5001..500_000).step_by(8_000) {
        assert_ne!(conn.observe(Original, &seg(ACK, 1001, ack, 0)), TrackingResult::OutOfWindow, "{ack}");
    }
    assert_eq!(conn.observe(Original, &seg(ACK, 1001, 9_000_000, 0)), TrackingResult::OutOfWindow);
}
