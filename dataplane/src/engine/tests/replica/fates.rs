//! Regression tests for histories that left a session on some nodes but not on others.

use super::*;
use crate::session::EndReason;
use crate::session::copy::{EndNote, SessionCopy};
use crate::session::record::WingFacts;
use crate::session::tcp::fact;

/// Reads the pending records from `from` to `to`, split into session updates and deletions.
fn received(c: &mut EngineCluster, from: u16, to: u16) -> (Vec<SessionCopy>, Vec<EndNote>) {
    let (mut copies, mut ends) = (Vec::new(), Vec::new());
    for word in c.read(from, to) {
        match word {
            SentNews::Copy(copy) => copies.push(copy),
            SentNews::End(end) => ends.push(end),
        }
    }
    (copies, ends)
}

fn clear_all(c: &mut EngineCluster) {
    for lab in &mut c.nodes {
        lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now);
    }
}

/// Exchanges records and runs the sweep until all pending and deferred records are processed.
fn settle(c: &mut EngineCluster) {
    for _ in 0..3 {
        c.talk();
        c.nodes.iter_mut().for_each(|lab| lab.engine.sweep(lab.now));
    }
    c.talk();
}

#[test]
fn a_second_birth_that_was_answered_is_over_on_the_node_that_saw_the_answer_too() {
    // Two nodes create a session for one UDP flow, and the loser (the higher ID) sees a reply. The winner is
    // cleared before it reaches the losing node. Fails if that node alone keeps its session.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.of(2).verdict(IN, udp(false, 4000, 7777, 1));
    // Node 3 receives both sessions and deletes the loser. Node 2 never receives the winner before it is
    // cleared.
    for from in [1, 2] {
        for word in c.read(from, 3) {
            c.apply(from, 3, &word);
        }
    }
    let over = received(&mut c, 3, 2).1;
    assert_eq!(over.len(), 1);
    let now = c.of(1).now;
    c.of(1).engine.book.clear(0, u32::MAX, &SessionFilter::default(), now);
    assert_eq!(c.apply(3, 2, &SentNews::End(over[0])), Applied::Merged);
    settle(&mut c);
    assert_eq!(c.counts(), [0, 0, 0]);
}

#[test]
fn who_drops_a_birth_hears_of_the_one_that_won() {
    // Two nodes create a session for the same tuple. A peer must send the losing node the winning session as
    // well as the deletion, or that node is left with no session.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    for word in c.read(1, 2) {
        c.apply(1, 2, &word);
    }
    c.read(1, 3);
    c.of(3).verdict(OUT, udp(true, 4000, 7777, 1));
    // Node 1 dies before node 3 receives its session.
    c.view(2, &[2, 3]);
    c.view(3, &[2, 3]);
    for word in c.read(3, 2) {
        c.apply(3, 2, &word);
    }
    let (copies, ends) = received(&mut c, 2, 3);
    assert_eq!((copies.len(), ends.len()), (1, 1));
    assert_eq!(copies[0].birth.id.origin, 1);
}

#[test]
fn an_end_that_is_refused_is_answered_with_what_is_known() {
    // Fails if a node rejects a deletion without sending its own state. Other nodes that deleted the session
    // based on outdated state would never get it back.
    let mut c = EngineCluster::new(3);
    c.of(1).connect(4000, 80);
    c.talk();
    let s = c.of(1).only();
    let (id, tuple) = (s.id, s.wings[0].tuple);
    let early = EndNote { id, tuple, reason: EndReason::Superseded, age_ms: 0, bits: [fact::SYN, 0] };
    // Node 2 has removed the session and considers it ended.
    let now = c.of(2).now;
    c.view(2, &[2]);
    c.of(2).engine.book.clear(0, u32::MAX, &SessionFilter::default(), now);
    c.read(2, 1);
    c.read(2, 3);
    c.view(2, &[1, 2, 3]);
    assert_eq!(c.apply(2, 1, &SentNews::End(early)), Applied::Answered);
    assert_eq!(c.apply(2, 3, &SentNews::End(early)), Applied::Answered);
    assert_eq!(received(&mut c, 1, 2).0.len(), 1);
}

#[test]
fn whether_a_superseded_session_is_over_is_judged_by_all_that_is_known_of_it() {
    // Fails if the outcome depends on whether the update or the deletion arrives first. TCP state must count
    // equally in both orders.
    let ends = [[fact::SYN, 0], [fact::SYN | fact::FIN, fact::SYN | fact::FIN]];
    for bits in ends {
        let closing = bits[1] != 0;
        let outcome = |copy_first: bool| {
            let mut c = EngineCluster::new(2);
            c.of(1).connect(4000, 80);
            let copy = received(&mut c, 1, 2).0[0];
            let (id, tuple) = (copy.birth.id, copy.birth.tuple);
            let end = EndNote { id, tuple, reason: EndReason::Superseded, age_ms: 0, bits };
            let words = [SentNews::Copy(copy), SentNews::End(end)];
            let order = if copy_first { [0, 1] } else { [1, 0] };
            order.iter().for_each(|n| {
                c.apply(1, 2, &words[*n]);
            });
            c.of(2).sessions().len()
        };
        assert_eq!(outcome(true), usize::from(!closing), "copy first, {bits:?}");
        assert_eq!(outcome(false), usize::from(!closing), "end first, {bits:?}");
    }
}

#[test]
fn all_births_that_wait_for_a_tuple_get_their_turn() {
    // Three sessions collide on one tuple, and two of them are deferred. When the others are cleared, the
    // remaining one must be installed. Fails if only one record per tuple can be deferred.
    let mut c = EngineCluster::new(3);
    let mut words = Vec::new();
    for (node, seq) in [(1, 1000), (2, 50_000), (3, 90_000)] {
        let mut lab = EngineLab::of_node(node, POLICY);
        lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
        lab.verdict(OUT, tcp(true, 4000, 80, SYN, seq, 0, 0));
        words.push(lab.engine.book.copy(crate::table::SlotId(0), lab.now).unwrap());
    }
    // Node 2 receives sessions from nodes 1 and 3, and a third from an incarnation that no longer exists.
    let mut gone = words[1];
    gone.birth.id.origin = 9;
    for (from, copy) in [(1, words[0]), (3, words[2]), (1, gone)] {
        c.apply(from, 2, &SentNews::Copy(copy));
    }
    assert_eq!(c.of(2).only().id.origin, 1);
    for copy in [words[0], gone] {
        let (id, tuple) = (copy.birth.id, copy.birth.tuple);
        let end = EndNote { id, tuple, reason: EndReason::Cleared, age_ms: 0, bits: [fact::SYN, 0] };
        c.apply(1, 2, &SentNews::End(end));
        let lab = c.of(2);
        lab.engine.sweep(lab.now);
    }
    assert_eq!(c.of(2).only().id.origin, 3);
}

#[test]
fn an_own_session_that_was_let_go_undecided_is_taken_back() {
    // Fails if a node assumes that a session it created has ended just because it no longer has it. The
    // session was removed locally while another node owned it, and is still in use.
    let mut c = EngineCluster::new(2);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    // Node 1 is not in sync, so node 2 owns the session. Packets go through node 2, and node 1 receives no
    // updates.
    c.view(1, &[2]);
    c.view(2, &[2]);
    for _ in 0..400 {
        for lab in &mut c.nodes {
            lab.wait_ms(1_000);
        }
        c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    }
    assert_eq!(c.counts(), [0, 1]);
    c.read(2, 1);
    c.view(1, &[1, 2]);
    c.view(2, &[1, 2]);
    let lab = c.of(2);
    let copy = lab.engine.book.copy(crate::table::SlotId(0), lab.now).unwrap();
    assert_eq!(c.apply(2, 1, &SentNews::Copy(copy)), Applied::New);
    settle(&mut c);
    assert_eq!(c.counts(), [1, 1]);
}

#[test]
fn a_closing_connection_does_not_take_the_place_of_a_live_one() {
    // Fails if a returning node's closed session, which has the lower ID, displaces a new connection on the
    // same tuple.
    let mut c = EngineCluster::new(2);
    for (up, flags, seq, ack) in [
        (true, SYN, 1000, 0),
        (false, SYN | ACK, 5000, 1001),
        (true, ACK, 1001, 5001),
        (true, FIN | ACK, 1001, 5001),
        (false, FIN | ACK, 5001, 1002),
    ] {
        let port = if up { OUT } else { IN };
        c.of(1).verdict(port, tcp(up, 4000, 80, flags, seq, ack, 0));
    }
    // Node 2 never received that session.
    for (up, flags, seq, ack) in
        [(true, SYN, 70_000, 0), (false, SYN | ACK, 80_000, 70_001), (true, ACK, 70_001, 80_001)]
    {
        let port = if up { OUT } else { IN };
        c.of(2).verdict(port, tcp(up, 4000, 80, flags, seq, ack, 0));
    }
    settle(&mut c);
    for node in 1..=2 {
        let s = c.of(node).only();
        assert_eq!((s.id.origin, s.state), (2, State::Established), "node {node}");
    }
    clear_all(&mut c);
    settle(&mut c);
    assert_eq!(c.counts(), [0, 0]);
}

#[test]
fn a_denied_copy_ends_when_its_node_comes_to_be_the_owner() {
    // Fails if a replica is evaluated only on arrival. A node that may not end the session then would never
    // end it after becoming the owner.
    let mut c = EngineCluster::new(2);
    c.of(2).policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.of(2).wait_ms(3_000);
    assert_eq!(c.counts(), [1, 1]);
    c.view(2, &[2]);
    c.of(2).wait_ms(3_000);
    assert_eq!(c.counts(), [1, 0]);
}

#[test]
fn a_resync_tells_the_ends_that_the_log_has_forgotten() {
    // Fails if the scan omits a tombstone at or after the given sequence number, or includes an older one.
    let mut c = EngineCluster::new(2);
    for sport in 4000..4006 {
        c.of(1).verdict(OUT, udp(true, sport, 7777, 1));
    }
    let mut heads = Vec::new();
    for port in 4000..4006 {
        let one = PortFilter { first: port, last: port };
        let filter = SessionFilter { source_port: Some(one), ..Default::default() };
        let lab = c.of(1);
        heads.push(lab.engine.book.log_head());
        lab.engine.book.clear(0, u32::MAX, &filter, lab.now);
    }
    let lab = c.of(1);
    for (n, since) in heads.iter().enumerate() {
        let (mut ports, mut cursor) = (Vec::new(), Some(0));
        while let Some(at) = cursor {
            cursor =
                lab.engine.book.scan_ends(at, 4, *since, lab.now, &mut |end| ports.push(end.tuple.src_port));
        }
        assert_eq!(ports, (4000 + n as u16..4006).collect::<Vec<_>>());
    }
}

#[test]
fn facts_of_an_end_that_is_refused_are_kept() {
    // Fails if the TCP flags in a rejected deletion are discarded. The two nodes would then decide based on
    // different state.
    let mut c = EngineCluster::new(2);
    c.of(1).connect(4000, 80);
    let s = c.of(1).only();
    let before = s.wings.map(|w| w.facts);
    let (id, tuple) = (s.id, s.wings[0].tuple);
    let bits = [fact::FIN, 0];
    let end = EndNote { id, tuple, reason: EndReason::Superseded, age_ms: 0, bits };
    assert_eq!(c.apply(2, 1, &SentNews::End(end)), Applied::Answered);
    let after = c.of(1).only().wings.map(|w| w.facts);
    assert_eq!(after, [WingFacts { bits: before[0].bits | fact::FIN, ..before[0] }, before[1]]);
}

#[test]
fn the_owner_tells_of_a_session_that_a_late_packet_has_revived() {
    // Fails if the owner does not replicate the revived session. A node that has removed its replica accepts
    // it again only from the owner.
    let mut c = EngineCluster::new(3);
    c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    // The session is idle beyond its timeout on all nodes, and on node 1 also beyond the extra time that a
    // replica waits.
    let timeout_ms = u64::from(c.of(2).only().timeout.and_then(|t| t.timeout_ms).unwrap() as u32);
    for (node, late_ms) in [(1, 1_000_000), (2, 1_000), (3, 1_000)] {
        c.of(node).now.0 += timeout_ms + late_ms;
    }
    for _ in 0..10 {
        c.of(1).wait_ms(1_000);
    }
    assert_eq!(c.counts()[0], 0);
    c.of(3).verdict(OUT, udp(true, 4000, 7777, 1));
    settle(&mut c);
    assert_eq!(c.counts(), [1, 1, 1]);
}

#[test]
fn who_takes_an_end_by_what_only_it_knows_tells_so() {
    // Fails if a node that saw a RST accepts an early deletion without relaying it. The other nodes have not
    // seen the RST, so they would keep the session.
    let mut c = EngineCluster::new(3);
    c.of(1).connect(4000, 80);
    c.talk();
    let s = c.of(1).only();
    let (id, tuple) = (s.id, s.wings[0].tuple);
    let at = s.wings[0].facts.seq_max;
    c.of(2).verdict(OUT, tcp(true, 4000, 80, RST, at, 0, 0));
    assert_eq!(c.of(2).only().state, State::Reset);
    let early = EndNote { id, tuple, reason: EndReason::Superseded, age_ms: 0, bits: [fact::SYN, 0] };
    assert_eq!(c.apply(3, 2, &SentNews::End(early)), Applied::Merged);
    settle(&mut c);
    assert_eq!(c.counts(), [0, 0, 0]);
}

/// The TCP flags recorded for each direction once both sides have closed the connection.
const CLOSED: u8 = fact::SYN | fact::SYN_ACKED | fact::FIN | fact::FIN_ACKED;

#[test]
fn what_a_dead_node_said_too_early_is_passed_on_too() {
    // Node 3 sees the close, reports it to node 2 before node 2 has the session, and dies. Fails if node 2
    // does not relay the close, so that the session stays open on its owner.
    let mut c = EngineCluster::new(3);
    c.of(1).connect(4000, 80);
    let birth = received(&mut c, 1, 2).0[0];
    let mut closing = birth;
    closing.facts.iter_mut().for_each(|wing| wing.bits |= CLOSED);
    assert_eq!(c.apply(3, 2, &SentNews::Copy(closing)), Applied::Refused(Refusal::BirthOfAnother));
    c.view(2, &[1, 2]);
    let now = c.of(2).now;
    c.of(2).engine.book.peer_died(EngineCluster::slot(3), boot(3), now);
    assert_eq!(c.apply(1, 2, &SentNews::Copy(birth)), Applied::New);
    let said = received(&mut c, 2, 1).0;
    assert!(said.iter().any(|copy| copy.facts.iter().all(|wing| wing.has(CLOSED))), "{said:?}");
}

#[test]
fn an_end_that_the_owner_may_lack_is_passed_on() {
    // Fails if the owner keeps a session that other nodes know has ended. The sender of the deletion may have
    // lost contact with the owner, or may have forgotten the deletion.
    let mut c = EngineCluster::new(3);
    c.of(1).connect(4000, 80);
    let birth = received(&mut c, 1, 2).0[0];
    c.apply(1, 2, &SentNews::Copy(birth));
    let (id, tuple) = (birth.birth.id, birth.birth.tuple);
    let end = EndNote { id, tuple, reason: EndReason::Superseded, age_ms: 0, bits: [CLOSED; 2] };
    assert_eq!(c.apply(3, 2, &SentNews::End(end)), Applied::Merged);
    assert_eq!(received(&mut c, 2, 1).1.len(), 1);
}
