//! Merges a peer's TCP tracking state with the state that this node observed itself.

use super::window::allowed_seq_lag;
use super::{merge_directions, track_flag};
use crate::injected_bug::{InjectedBug, is_injected};
use crate::session::Direction;
use crate::session::record::DirectionState;

/// A peer's report of the tracking state of a connection.
#[derive(Clone, Copy, Debug)]
pub struct PeerTcpState<'a> {
    /// Tracking state of the original (0) and reply (1) direction.
    pub direction_states: &'a [DirectionState; 2],
    /// True for each direction that the peer sees itself. The sequence numbers of such a direction come from
    /// packets, not from other nodes.
    pub directions_seen_by_peer: [bool; 2],
    /// Time of the last packet known to the peer, converted to this node's [`crate::time::Now::wrapping_ms_u32`].
    pub last_packet_ms: u32,
}

/// Merges a peer's report into the local tracking state of both directions.
///
/// Sequence numbers are comparable only while they are close together, which does not hold for an old report
/// about a fast flow. A direction that this node has seen therefore keeps its sequence numbers, unless the
/// peer saw that direction more recently. In that case the peer's numbers are adopted and `seen_ms` is
/// cleared, so that this node relearns the bounds
/// (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
pub fn merge_peer_state(
    directions: &mut [DirectionState; 2],
    seen_ms: &mut [u32; 2],
    report: &PeerTcpState<'_>,
) {
    let mut received = *report.direction_states;
    let before = *directions;
    let window: u32 = before[0].window_max.max(before[1].window_max);
    for direction in Direction::BOTH {
        let (own, received, seen_ms) =
            (&mut directions[direction], &mut received[direction], &mut seen_ms[direction]);
        // On equal timestamps, prefer the peer: needless relearning costs less than a stalled connection.
        let peer_is_newer = *seen_ms == 0 || report.last_packet_ms.wrapping_sub(*seen_ms) as i32 >= 0;
        if report.directions_seen_by_peer[direction] && peer_is_newer {
            *seen_ms = 0;
            // The peer's last packet may have been one of the opposite direction, so numbers that are slightly
            // behind are not adopted. After a FIN, this applies however far behind they are, because no
            // further segment may arrive to correct them.
            let has_fin: bool = own.tcp_tracking_flags & (track_flag::FIN | track_flag::FIN_UNVERIFIED) != 0;
            let max_lag: u32 = allowed_seq_lag(if has_fin { u32::MAX } else { window });
            let is_behind =
                |number: u32, known: u32| known != 0 && (1..=max_lag).contains(&known.wrapping_sub(number));
            if !is_behind(received.seq_max, own.seq_max) {
                own.seq_max = received.seq_max;
            }
            if received.ack_max != 0 && !is_behind(received.ack_max, own.ack_max) {
                (own.ack_max, own.window_right_edge) = (received.ack_max, received.window_right_edge);
            }
        } else if *seen_ms != 0 {
            (received.seq_max, received.ack_max, received.window_right_edge) =
                (own.seq_max, own.ack_max, own.window_right_edge);
        }
    }
    if is_injected(InjectedBug::TcpStateOverwritten) {
        *directions = received;
    }
    merge_directions(directions, &received);
    for direction in Direction::BOTH {
        let merged: DirectionState = directions[direction];
        let acks: [u32; 2] =
            [&*directions, report.direction_states].map(|it| it[direction.opposite()].ack_max);
        if merged.seq_max != before[direction].seq_max {
            // An unverified FIN was tied to the old `seq_max`.
            directions[direction].tcp_tracking_flags &= !track_flag::FIN_UNVERIFIED;
        }
        // One node may have seen a FIN and another node its acknowledgement. That acknowledgement also
        // confirms an unverified FIN, even if this node keeps its own numbers for that direction.
        let fin_flags = track_flag::FIN | track_flag::FIN_UNVERIFIED;
        let has_fin_at_seq_max = |state: &DirectionState| {
            state.tcp_tracking_flags & fin_flags != 0 && state.seq_max == merged.seq_max
        };
        if merged.seq_max != 0
            && acks.contains(&merged.seq_max)
            && (has_fin_at_seq_max(&before[direction])
                || has_fin_at_seq_max(&report.direction_states[direction]))
        {
            directions[direction].tcp_tracking_flags = directions[direction].tcp_tracking_flags
                & !track_flag::FIN_UNVERIFIED
                | track_flag::FIN
                | track_flag::FIN_ACKED;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::tcp::track_flag;

    fn state_at(seq: u32) -> DirectionState {
        DirectionState {
            seq_max: seq,
            ack_max: seq,
            window_right_edge: seq,
            tcp_tracking_flags: track_flag::PICKED_UP_MIDSTREAM,
            ..Default::default()
        }
    }

    fn merge_report(
        seen_ms: u32,
        seen_directly: bool,
        last_packet_ms: u32,
        own: u32,
        received: u32,
    ) -> (u32, u32) {
        let (mut directions, mut seen) = ([state_at(own), state_at(own)], [seen_ms; 2]);
        let report = PeerTcpState {
            direction_states: &[state_at(received); 2],
            directions_seen_by_peer: [seen_directly; 2],
            last_packet_ms,
        };
        merge_peer_state(&mut directions, &mut seen, &report);
        assert_eq!(directions[0], state_at(directions[0].seq_max), "all of a position, or none of it");
        (directions[0].seq_max, seen[0])
    }

    #[test]
    fn ack_seen_by_peer_confirms_fin() {
        // Fails if a connection stays open because no single node saw both the FIN and its acknowledgement,
        // or if an unverified FIN is accepted without an acknowledgement.
        for (ack, flags) in [(100, track_flag::FIN | track_flag::FIN_ACKED), (99, track_flag::FIN_UNVERIFIED)]
        {
            let fin = DirectionState {
                tcp_tracking_flags: track_flag::PICKED_UP_MIDSTREAM | track_flag::FIN_UNVERIFIED,
                ..state_at(100)
            };
            let (mut directions, mut seen) = ([fin, DirectionState::default()], [900, 0]);
            let report = PeerTcpState {
                direction_states: &[state_at(50), state_at(ack)],
                directions_seen_by_peer: [false, true],
                last_packet_ms: 1_000,
            };
            merge_peer_state(&mut directions, &mut seen, &report);
            assert_eq!(
                directions[0].tcp_tracking_flags,
                track_flag::PICKED_UP_MIDSTREAM | flags,
                "{ack} of 100 are acknowledged"
            );
        }
    }

    // Fails if a peer's outdated sequence number discards the FIN, or if the peer's acknowledgement counts only
    // while the peer sees that direction.
    #[test]
    fn any_report_of_ack_confirms_fin() {
        for is_seen_by_peer in [true, false] {
            let mut directions = [state_at(5_000_000), state_at(7)];
            directions[0].tcp_tracking_flags |= track_flag::FIN_UNVERIFIED;
            let report = PeerTcpState {
                direction_states: &[state_at(50), state_at(5_000_000)],
                directions_seen_by_peer: [is_seen_by_peer; 2],
                last_packet_ms: 1_000,
            };
            merge_peer_state(&mut directions, &mut [900; 2], &report);
            assert!(directions[0].has_flags(track_flag::FIN | track_flag::FIN_ACKED));
        }
    }

    #[test]
    fn locally_seen_direction_keeps_sequence_numbers() {
        // Fails if the merge takes the maximum instead: in sequence space, an old number appears newer than
        // half of all numbers.
        for own in [5u32, 0x7fff_fff0, 0x8000_0000, 0xffff_fff0] {
            for received in [own.wrapping_sub(9), own.wrapping_add(9), own ^ 0x4000_0000] {
                assert_eq!(
                    merge_report(900, false, 1_000, own, received),
                    (own, 900),
                    "{own:#x} {received:#x}"
                );
                assert_eq!(
                    merge_report(900, true, 899, own, received),
                    (own, 900),
                    "{own:#x} {received:#x}, seen earlier"
                );
            }
        }
    }

    #[test]
    fn newer_peer_report_replaces_sequence_numbers() {
        // Fails if a node keeps enforcing the sequence numbers that it saw, although the connection has
        // advanced through another node.
        for own in [5u32, 0x7fff_fff0, 0x8000_0000, 0xffff_fff0] {
            assert_eq!(merge_report(900, true, 900, own, own.wrapping_sub(9)), (own, 0));
            for received in [own.wrapping_sub(900_000), own.wrapping_add(9), own ^ 0x4000_0000] {
                assert_eq!(
                    merge_report(900, true, 900, own, received),
                    (received, 0),
                    "{own:#x} {received:#x}"
                );
                assert_eq!(
                    merge_report(0, true, 901, own, received),
                    (received, 0),
                    "{own:#x} {received:#x}, never seen"
                );
            }
        }
        // The millisecond clock has wrapped between the two timestamps.
        assert_eq!(merge_report(u32::MAX - 5, true, 7, 100, 150), (150, 0));
    }
}
