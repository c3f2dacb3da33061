//! Tests for the sequence numbers of generated RSTs, which both endpoints must accept.

use super::*;

#[test]
fn a_handshake_is_complete_though_its_acknowledgement_overtakes_the_copy_of_the_answer() {
    // Fails if an ACK counts only for data that the replica has already seen. A client that receives a
    // greeting immediately and then stays silent would lose its session after the handshake timeout.
    for (ack, want) in [(5_006, State::Established), (5_001 + 100_000, State::SynReceived)] {
        let mut here = Conn::begin(&seg(SYN, 1000, 0, 0)).wings;
        (here[0].ack_max, here[0].window_max) = (ack, 60_000);
        let mut there = Conn::begin(&seg(SYN, 1000, 0, 0));
        there.see(1, &seg(SYN | ACK, 5000, 1001, 0));
        merge(&mut here, &there.wings);
        assert_eq!(derive(here[0].bits, here[1].bits), want);
    }
}

#[test]
fn a_wing_that_takes_another_way_is_known_by_what_the_other_acknowledges() {
    // Fails if only the segments seen by this node count. The client would get a RST with a stale sequence
    // number.
    let mut c = Conn::established();
    assert_eq!(reset_for(&c.wings, 0), (Some(5001), Some(1001)));
    c.wings[0].ack_max = 9_001;
    assert_eq!(reset_for(&c.wings, 0), (Some(9_001), Some(1001)));
    assert_eq!(reset_for(&c.wings, 1), (Some(1001), Some(9_001)));
}

#[test]
fn nothing_is_made_up_of_a_wing_that_nobody_saw() {
    let c = Conn::begin(&seg(SYN, 1000, 0, 0));
    assert_eq!(reset_for(&c.wings, 0), (None, Some(1001)));
    assert_eq!(reset_for(&c.wings, 1), (Some(1001), None));
}
