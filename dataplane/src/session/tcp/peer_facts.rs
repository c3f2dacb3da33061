//! Merges a peer's TCP tracking state with the state that this node observed itself.

use super::{fact, merge};
use crate::planted::{Fault, is_planted};
use crate::session::record::WingFacts;

/// A peer's report of the tracking state of a connection.
#[derive(Clone, Copy, Debug)]
pub struct PeerFacts<'a> {
    /// Tracking state of the original (0) and reply (1) direction.
    pub facts: &'a [WingFacts; 2],
    /// True for each direction that the peer sees itself. The sequence numbers of such a direction come from
    /// packets, not from other nodes.
    pub sighted: [bool; 2],
    /// Time of the last packet known to the peer, converted to this node's [`crate::time::Now::ms32`].
    pub at_ms: u32,
}

/// Merges a peer's report into the local tracking state of both directions.
///
/// Sequence numbers are comparable only while they are close together, which does not hold for an old report
/// about a fast flow. A direction that this node has seen therefore keeps its sequence numbers, unless the
/// peer saw that direction more recently. In that case the peer's numbers are adopted and `seen_ms` is
/// cleared, so that this node relearns the bounds
/// (`docs/internals/replication.md#tcp-windows-on-more-than-one-node`).
pub fn hear(wings: &mut [WingFacts; 2], seen_ms: &mut [u32; 2], heard: &PeerFacts<'_>) {
    let mut received = *heard.facts;
    let known = *wings;
    for w in 0..2 {
        let (own, received, seen_ms) = (&mut wings[w], &mut received[w], &mut seen_ms[w]);
        // On equal timestamps, prefer the peer: needless relearning costs less than a stalled connection.
        let later = *seen_ms == 0 || heard.at_ms.wrapping_sub(*seen_ms) as i32 >= 0;
        if heard.sighted[w] && later {
            *seen_ms = 0;
            own.seq_max = received.seq_max;
            if received.ack_max != 0 {
                (own.ack_max, own.edge_max) = (received.ack_max, received.edge_max);
            }
        } else if *seen_ms != 0 {
            (received.seq_max, received.ack_max, received.edge_max) =
                (own.seq_max, own.ack_max, own.edge_max);
        }
    }
    if is_planted(Fault::FactsReplaced) {
        *wings = received;
    }
    merge(wings, &received);
    for w in 0..2 {
        let (wing, ack) = (wings[w], wings[1 - w].ack_max);
        if wing.seq_max != known[w].seq_max {
            // An unverified FIN was tied to the old `seq_max`.
            wings[w].bits &= !fact::FIN_CLAIMED;
        }
        // One node may have seen a FIN and another node its acknowledgement. That acknowledgement also
        // confirms an unverified FIN.
        let fins = fact::FIN | fact::FIN_CLAIMED;
        let ends_there = |it: &WingFacts| it.bits & fins != 0 && it.seq_max == wing.seq_max;
        if ack != 0 && ack == wing.seq_max && (ends_there(&known[w]) || ends_there(&heard.facts[w])) {
            wings[w].bits = wings[w].bits & !fact::FIN_CLAIMED | fact::FIN | fact::FIN_ACKED;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::tcp::fact;

    fn at(number: u32) -> WingFacts {
        WingFacts {
            seq_max: number,
            ack_max: number,
            edge_max: number,
            bits: fact::MID,
            ..Default::default()
        }
    }

    fn hear_at(seen_ms: u32, sighted: bool, at_ms: u32, own: u32, received: u32) -> (u32, u32) {
        let (mut wings, mut seen) = ([at(own), at(own)], [seen_ms; 2]);
        let heard = PeerFacts { facts: &[at(received); 2], sighted: [sighted; 2], at_ms };
        hear(&mut wings, &mut seen, &heard);
        assert_eq!(wings[0], at(wings[0].seq_max), "all of a position, or none of it");
        (wings[0].seq_max, seen[0])
    }

    #[test]
    fn a_fin_is_proved_by_an_acknowledgement_that_took_another_node() {
        // Fails if a connection stays open because no single node saw both the FIN and its acknowledgement,
        // or if an unverified FIN is accepted without an acknowledgement.
        for (ack, bits) in [(100, fact::FIN | fact::FIN_ACKED), (99, fact::FIN_CLAIMED)] {
            let fin = WingFacts { bits: fact::MID | fact::FIN_CLAIMED, ..at(100) };
            let (mut wings, mut seen) = ([fin, WingFacts::default()], [900, 0]);
            let heard = PeerFacts { facts: &[at(50), at(ack)], sighted: [false, true], at_ms: 1_000 };
            hear(&mut wings, &mut seen, &heard);
            assert_eq!(wings[0].bits, fact::MID | bits, "{ack} of 100 are acknowledged");
        }
    }

    #[test]
    fn a_wing_seen_here_keeps_its_position_anywhere_in_the_sequence_space() {
        // Fails if the merge takes the maximum instead: in sequence space, an old number appears newer than
        // half of all numbers.
        for own in [5u32, 0x7fff_fff0, 0x8000_0000, 0xffff_fff0] {
            for received in [own.wrapping_sub(9), own.wrapping_add(9), own ^ 0x4000_0000] {
                assert_eq!(hear_at(900, false, 1_000, own, received), (own, 900), "{own:#x} {received:#x}");
                assert_eq!(
                    hear_at(900, true, 899, own, received),
                    (own, 900),
                    "{own:#x} {received:#x}, seen earlier"
                );
            }
        }
    }

    #[test]
    fn a_wing_that_another_node_has_seen_later_is_where_that_one_says_and_learned_again() {
        // Fails if a node keeps enforcing the sequence numbers that it saw, although the connection has
        // advanced through another node.
        for own in [5u32, 0x7fff_fff0, 0x8000_0000, 0xffff_fff0] {
            for received in [own.wrapping_sub(9), own.wrapping_add(9), own ^ 0x4000_0000] {
                assert_eq!(hear_at(900, true, 900, own, received), (received, 0), "{own:#x} {received:#x}");
                assert_eq!(
                    hear_at(0, true, 901, own, received),
                    (received, 0),
                    "{own:#x} {received:#x}, never seen"
                );
            }
        }
        // The millisecond clock has wrapped between the two timestamps.
        assert_eq!(hear_at(u32::MAX - 5, true, 7, 100, 50), (50, 0));
    }
}
