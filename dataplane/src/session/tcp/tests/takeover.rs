//! Tests for connections whose node crashed before it had replicated their handshake or their data.

use super::*;

/// The bytes that an endpoint sent through the crashed node: none, less than two windows, and many windows.
const UNREPLICATED_BYTES: [u32; 4] = [0, 5, 100_000, 50_000_000];

/// Returns a replica that knows only the first `count` segments of the handshake.
fn replica_after_segments(count: usize) -> TestConnection {
    let mut conn = TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0));
    let answers = [(Reply, seg(SYN | ACK, 5000, 1001, 0)), (Original, seg(ACK, 1001, 5001, 0))];
    for (direction, tcp) in &answers[..count - 1] {
        conn.observe(*direction, tcp);
    }
    TestConnection { seen_ms: [0, 0], unverified: Some(UnverifiedSegments::default()), ..conn }
}

/// Plays `exchange` on every kind of outdated replica, with either endpoint starting, and checks the final state.
/// Each step is (sent by the starting endpoint, flags, payload length).
fn assert_exchange_reaches(exchange: &[(bool, u8, u16)], expected: State) {
    let mut failures = Vec::new();
    for count in 1..=3 {
        for sent in UNREPLICATED_BYTES.iter().flat_map(|a| UNREPLICATED_BYTES.map(|b| [*a, b])) {
            for first in Direction::BOTH {
                let mut conn = replica_after_segments(count);
                let mut next_seq = [1001 + sent[0], 5001 + sent[1]];
                for &(is_first, flags, len) in exchange {
                    let direction = if is_first { first } else { first.opposite() };
                    let tcp = seg(flags, next_seq[direction], next_seq[direction.opposite()], len);
                    assert_ne!(conn.observe(direction, &tcp), TrackingResult::OutOfWindow);
                    next_seq[direction] += tcp.sequence_space_len();
                }
                if conn.state() != expected {
                    failures.push(format!("{count} segments, {sent:?} bytes, {first:?}: {:?}", conn.state()));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Fails if a connection keeps the short handshake timeout on the surviving node.
#[test]
fn j4_one_exchange_establishes_outdated_replica() {
    assert_exchange_reaches(&[(true, ACK, 100), (false, ACK, 0)], State::Established);
}

/// Fails if a connection that closes right after a takeover keeps its session until the idle timeout.
#[test]
fn j6_close_ends_outdated_replica() {
    let fin = FIN | ACK;
    assert_exchange_reaches(&[(true, fin, 0), (false, fin, 0), (true, ACK, 0)], State::Closed);
    assert_exchange_reaches(
        &[(true, fin, 0), (false, ACK, 0), (false, fin, 0), (true, ACK, 0)],
        State::Closed,
    );
}

/// Fails if segments that do not acknowledge each other change the tracking state or complete a handshake.
#[test]
fn j4_unrelated_segments_do_not_establish_replica() {
    for first in Direction::BOTH {
        let mut conn = replica_after_segments(1);
        for _ in 0..3 {
            conn.observe_unchanged(first, &seg(ACK, 400_000_000, 800_000_000, 10));
        }
        conn.observe_unchanged(first.opposite(), &seg(ACK, 1_200_000_000, 1_600_000_000, 10));
        assert_eq!(conn.state(), State::SynSent);
    }
}

/// Fails if a peer's acknowledgement confirms a FIN only when this node adopts the peer's numbers.
#[test]
fn reported_ack_confirms_implausible_fin() {
    for (ack_max, expected) in [(50_000_001, State::HalfClosed), (50_000_002, State::Established)] {
        let mut conn = replica_after_segments(3);
        conn.observe_unchanged(Reply, &seg(FIN | ACK, 50_000_000, 1001, 0));
        let mut reported = conn.directions;
        reported[Original].ack_max = ack_max;
        conn.unverified.unwrap().confirm_fins(&mut conn.directions, Some(&reported));
        assert_eq!(conn.state(), expected);
    }
}
