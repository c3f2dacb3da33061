//! Regression tests for bugs found by the session simulation.

use super::*;
use crate::engine::refresh_ms;
use crate::session::EndReason;
use crate::session::copy::{EndNote, SessionCopy};
use crate::session::record::SessionId;

const TIMEOUT_MS: u32 = 20_000;

fn short() -> String {
    format!("{POLICY}\n[timeouts]\nudp = 20")
}

fn flow() -> Vec<u8> {
    udp(true, 4000, 7777, 1)
}

/// Reads the pending records from `from` to `to`, and returns only the session updates.
fn copies(c: &mut EngineCluster, from: u16, to: u16) -> Vec<SessionCopy> {
    let copy = |word| if let SentNews::Copy(copy) = word { Some(copy) } else { None };
    c.read(from, to).into_iter().filter_map(copy).collect()
}

fn aged(copy: &SessionCopy, age_ms: u32) -> EndNote {
    let SessionCopy { birth, facts, .. } = copy;
    EndNote { id: birth.id, tuple: birth.tuple, reason: EndReason::Aged, age_ms, bits: facts.map(|f| f.bits) }
}

/// Makes nodes 1 and 3 create a session for the same flow, `between_ms` apart. Node 2 receives both, but node
/// 3 receives nothing from node 1. Returns the record of node 1's session.
fn two_births(c: &mut EngineCluster, between_ms: u64) -> SessionCopy {
    c.of(1).verdict(OUT, flow());
    let first = copies(c, 1, 2)[0];
    c.read(1, 3);
    c.apply(1, 2, &SentNews::Copy(first));
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(between_ms));
    c.of(3).verdict(OUT, flow());
    for word in c.read(3, 2) {
        c.apply(3, 2, &word);
    }
    first
}

#[test]
fn who_loses_a_second_birth_goes_on_with_the_first_whoever_tells_of_it() {
    // Fails if the losing node rejects the winner because its creator is alive and has not sent it. That node
    // would forward nothing until the creator's record arrives, and both sessions would be lost if the
    // creator died first.
    let mut c = EngineCluster::new(3);
    two_births(&mut c, 100);
    for word in c.read(2, 3) {
        c.apply(2, 3, &word);
    }
    // The winner must be installed immediately, because the next packet may arrive before the next sweep.
    assert_eq!(c.of(3).only().id.origin, 1);
    assert_eq!(c.of(3).verdict(OUT, flow()), Verdict::Transmit(IN));
    assert_eq!(c.of(3).engine.book.counters().created, 1, "its own, before");
}

#[test]
fn a_birth_of_another_that_no_session_here_has_lost_to_is_refused() {
    // Fails if a session relayed by a third node is always accepted, which would let any member inject
    // arbitrary sessions.
    let mut c = EngineCluster::new(3);
    let first = two_births(&mut c, 100);
    assert_eq!(c.apply(2, 3, &SentNews::Copy(first)), Applied::Refused(Refusal::BirthOfAnother));
    assert_eq!(c.of(3).only().id.origin, 3);
}

#[test]
fn what_was_seen_of_a_second_birth_keeps_the_first_alive() {
    // Fails if the losing session's last-seen time is discarded. The owner has not seen that packet, and
    // would expire the flow.
    let mut c = EngineCluster::with(3, &short());
    let first = two_births(&mut c, 10_000);
    let ends = c.read(2, 3).into_iter().filter(|word| matches!(word, SentNews::End(_))).collect::<Vec<_>>();
    ends.iter().for_each(|end| {
        c.apply(2, 3, end);
    });
    assert_eq!(c.counts()[2], 0);
    let late = SessionCopy { age_ms: 10_000, ..first };
    assert_eq!(c.apply(1, 3, &SentNews::Copy(late)), Applied::New);
    assert!(c.of(3).only().idle_ms < 1_000, "{} ms", c.of(3).only().idle_ms);
    assert_eq!(c.apply(1, 3, &SentNews::End(aged(&first, 10_500))), Applied::Answered);
}

#[test]
fn what_was_seen_of_a_second_birth_keeps_the_first_alive_though_its_owner_has_aged_it() {
    // Fails if the expiry of a winner that node 2 never had ignores the activity of node 2's losing session.
    // Node 2 would lose both sessions at once, although it has just forwarded a packet.
    let mut c = EngineCluster::with(2, &short());
    c.view(1, &[1]);
    c.view(2, &[2]);
    for node in [1, 2] {
        c.of(node).verdict(OUT, flow());
    }
    // Records flow only from node 2 to node 1.
    for word in c.read(2, 1) {
        c.apply(2, 1, &word);
    }
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(u64::from(TIMEOUT_MS) - 2_000));
    c.of(2).verdict(OUT, flow());
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(4_000));
    settle_unanswered(&mut c);
    assert_eq!(c.counts(), [0, 1]);
    c.view(1, &[1, 2]);
    c.view(2, &[1, 2]);
    c.talk();
    assert_eq!(c.counts(), [1, 1]);
    for node in [1, 2] {
        let only = c.of(node).only();
        assert_eq!(only.id.origin, 1, "the lower identity");
        assert!((4_000..4_500).contains(&only.idle_ms), "{} ms", only.idle_ms);
    }
}

#[test]
fn what_is_told_twice_before_the_birth_comes_is_as_old_as_the_younger_word() {
    // Fails if the second record's age is measured from the arrival of the first record, or of the creator's
    // record.
    let mut c = EngineCluster::with(3, &short());
    c.of(1).verdict(OUT, flow());
    let copy = copies(&mut c, 1, 2)[0];
    for age_ms in [3_000, 0] {
        let word = SessionCopy { age_ms, created_age_ms: 9_000, ..copy };
        assert_eq!(c.apply(2, 3, &SentNews::Copy(word)), Applied::Refused(Refusal::BirthOfAnother));
        c.of(3).wait_ms(4_000);
    }
    let birth = SessionCopy { age_ms: 11_000, created_age_ms: 17_000, ..copy };
    assert_eq!(c.apply(1, 3, &SentNews::Copy(birth)), Applied::New);
    let idle_ms = c.of(3).only().idle_ms;
    assert!((4_000..4_500).contains(&idle_ms), "{idle_ms} ms");
}

#[test]
fn a_claim_stays_as_old_as_it_was_told_on_a_node_that_has_just_started() {
    // Fails if the age in an expiry record is capped at the process uptime. An update that refutes the expiry
    // would then appear older than the expiry.
    let mut c = EngineCluster::new(2);
    c.of(1).verdict(OUT, flow());
    let copy = copies(&mut c, 1, 2)[0];
    let up_ms = c.of(2).now.0 as u32;
    c.apply(1, 2, &SentNews::End(aged(&copy, 3 * up_ms)));
    let younger = SessionCopy { age_ms: 2 * up_ms, ..copy };
    assert_eq!(c.apply(1, 2, &SentNews::Copy(younger)), Applied::New);
    let mut c = EngineCluster::new(2);
    c.apply(1, 2, &SentNews::End(aged(&copy, 3 * up_ms)));
    let older = SessionCopy { age_ms: 4 * up_ms, ..copy };
    assert_eq!(c.apply(1, 2, &SentNews::Copy(older)), Applied::Unchanged);
}

/// Creates two nodes that share a session of node 1. Node `few` can store only four tombstones, and is then
/// partitioned from its peer.
fn with_few_tombstones(few: u16) -> EngineCluster {
    let mut c = EngineCluster::with(2, &short());
    *c.of(few) = EngineLab::of_node(few, &short());
    let config = ReplicationConfig { tombstones: 4, ..ReplicationConfig::default() };
    c.of(few).engine.enable_replication(config).unwrap();
    c.view(few, &[1, 2]);
    c.of(1).verdict(OUT, flow());
    c.talk();
    c.view(few, &[few]);
    c
}

/// During a partition, node 1 expires a session that node 2 still uses, or clears it if `cleared` is set.
/// Node 1 then clears enough other sessions to overwrite its tombstones. Returns the cluster and the result
/// of applying node 2's update on node 1.
fn forgotten(cleared: bool) -> (EngineCluster, Applied) {
    let mut c = with_few_tombstones(1);
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(15_000));
    c.of(2).verdict(OUT, flow());
    let clear =
        |lab: &mut EngineLab| lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now).1;
    if cleared {
        assert_eq!(clear(c.of(1)), 1);
    }
    c.of(1).wait_ms(15_000);
    settle_unanswered(&mut c);
    assert_eq!(c.of(1).sessions().len(), 0);
    (0..8).for_each(|n| {
        c.of(1).verdict(OUT, udp(true, 5000 + n, 7777, 1));
    });
    assert_eq!(clear(c.of(1)), 8);
    // Node 2 keeps forwarding the flow, even after those deletions.
    for _ in 0..8 {
        c.of(2).wait_ms(15_000);
        c.of(2).verdict(OUT, flow());
    }
    assert!(c.nodes[1].now > c.nodes[0].now);
    c.view(1, &[1, 2]);
    c.read(2, 1);
    let now = c.of(2).now;
    let id: SessionId = c.of(2).only().id;
    let tuple = c.of(2).only().wings[0].tuple;
    let asked = Question { id, tuple, age_ms: TIMEOUT_MS };
    c.of(2).engine.book.answer(&asked, now);
    let copy = copies(&mut c, 2, 1)[0];
    let applied = c.apply(2, 1, &SentNews::Copy(copy));
    (c, applied)
}

/// Completes node 1's idle queries without delivering them to any peer.
fn settle_unanswered(c: &mut EngineCluster) {
    let (lab, mut questions) = (c.of(1), Vec::new());
    lab.engine.book.take_questions(usize::MAX, &mut questions);
    questions.iter().for_each(|(slot, question)| lab.engine.book.settle(*slot, question.id, lab.now));
}

#[test]
fn an_end_by_age_that_is_forgotten_ends_nothing_that_was_used_since() {
    // Fails if an owner treats every session that it no longer has as ended, either always or once it has
    // lost the tombstone of a final deletion. Live sessions would die after a partition with many deletions.
    let (mut c, applied) = forgotten(false);
    assert_eq!(applied, Applied::New);
    assert_eq!(c.of(1).verdict(IN, udp(false, 4000, 7777, 1)), Verdict::Transmit(OUT));
}

#[test]
fn an_end_for_good_that_is_forgotten_is_one() {
    // Fails if a session that an operator cleared returns because its tombstone was evicted, or because
    // another node still uses it.
    let (c, applied) = forgotten(true);
    assert_eq!(applied, Applied::Answered);
    assert_eq!(c.counts()[0], 0);
}

#[test]
fn who_cleared_a_session_of_another_and_forgot_it_takes_it_from_nobody() {
    // Fails if only the owner remembers a final deletion after the tombstone is gone. A node that cleared the
    // session during a partition would accept it again from any node that missed the clear.
    let mut c = with_few_tombstones(2);
    let clear =
        |lab: &mut EngineLab| lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now).1;
    assert_eq!(clear(c.of(2)), 1);
    (0..8).for_each(|n| {
        c.of(2).verdict(OUT, udp(true, 5000 + n, 7777, 1));
    });
    assert_eq!(clear(c.of(2)), 8);
    c.view(2, &[1, 2]);
    c.of(1).wait_ms(15_000);
    c.of(1).verdict(OUT, flow());
    let (now, only) = (c.of(1).now, c.of(1).only());
    let asked = Question { id: only.id, tuple: only.wings[0].tuple, age_ms: TIMEOUT_MS };
    c.of(1).engine.book.answer(&asked, now);
    let copy = copies(&mut c, 1, 2)[0];
    assert_eq!(c.apply(1, 2, &SentNews::Copy(copy)), Applied::Answered);
    assert_eq!(c.counts()[1], 0);
}

#[test]
fn a_packet_in_the_millisecond_of_a_word_is_no_hearsay() {
    // Fails if a local packet is mistaken for activity reported by the owner because both have the same
    // timestamp. The owner's expiry would then be accepted, and the packet forgotten.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, flow());
    let copy = SessionCopy { age_ms: 0, ..copies(&mut c, 1, 2)[0] };
    // The record is delayed for a long time, and a packet follows it immediately.
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(u64::from(TIMEOUT_MS) + 1_000));
    assert_eq!(c.apply(1, 2, &SentNews::Copy(copy)), Applied::New);
    c.of(2).verdict(OUT, flow());
    c.of(2).wait_ms(1_000);
    let end = aged(&copy, TIMEOUT_MS + 2_000);
    assert_eq!(c.apply(1, 2, &SentNews::End(end)), Applied::Answered);
    assert_eq!(c.counts()[1], 1);
}

#[test]
fn a_packet_that_the_owner_knows_is_not_younger_by_a_millisecond() {
    // Fails if ages are compared without tolerance. An expiry would be rejected because of the very packet
    // that it is measured from, and the session would be revived on its owner and live too long.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, flow());
    let copy = copies(&mut c, 1, 2)[0];
    assert_eq!(c.apply(1, 2, &SentNews::Copy(copy)), Applied::New);
    c.of(2).wait_ms(5_000);
    c.of(2).verdict(OUT, flow());
    c.of(2).wait_ms(u64::from(TIMEOUT_MS) + 500);
    let end = |over_ms| aged(&copy, TIMEOUT_MS + 500 + over_ms);
    assert_eq!(c.apply(1, 2, &SentNews::End(end(100))), Applied::Answered, "an older one it does not know");
    assert_eq!(c.apply(1, 2, &SentNews::End(end(1))), Applied::Merged);
}

#[test]
fn news_that_comes_back_from_who_was_sent_it_is_still_told_to_the_others() {
    // An echoed update appears more recent because of its transit time. Fails if node 1 concludes that
    // another node has replicated the update, so that node 3 never receives it.
    let mut c = EngineCluster::with(3, &short());
    c.of(1).verdict(OUT, flow());
    c.talk();
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(u64::from(refresh_ms(TIMEOUT_MS)) + 1_000));
    c.talk();
    c.of(1).verdict(OUT, flow());
    // Node 2 received the update outside the log, as in a resync, and echoes it with the same age 20 ms
    // later.
    let received = c.of(2).only();
    let now = c.of(2).now;
    c.of(2)
        .engine
        .book
        .answer(&Question { id: received.id, tuple: received.wings[0].tuple, age_ms: u32::MAX }, now);
    let echo = SessionCopy { age_ms: 0, ..copies(&mut c, 2, 1)[0] };
    c.read(2, 3);
    c.of(1).now.0 += 20;
    assert_eq!(c.apply(2, 1, &SentNews::Copy(echo)), Applied::Merged);
    c.of(1).wait_ms(2_000);
    assert_eq!(copies(&mut c, 1, 3).len(), 1);
}

#[test]
fn who_told_of_a_session_says_itself_that_it_lost_its_tuple() {
    // Fails if only the node that detected the collision sends the deletion. The loser's earlier update could
    // reach a third node after that node has forgotten the deletion, leaving a session that its owner no
    // longer has.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, flow());
    let on_its_way = copies(&mut c, 1, 2)[0];
    let end = EndNote { reason: EndReason::Superseded, ..aged(&on_its_way, 0) };
    assert_eq!(c.apply(3, 1, &SentNews::End(end)), Applied::Merged);
    assert!(matches!(c.read(1, 2)[..], [SentNews::End(received)] if received.id == end.id));
}

#[test]
fn words_of_a_dead_node_that_come_late_are_told_on() {
    // Fails if only records received before the sender's death are relayed. A record still in transit would
    // stay on the one node that it reached.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, flow());
    let words = c.read(1, 2);
    c.view(2, &[2, 3]);
    c.view(3, &[2, 3]);
    let now = c.of(2).now;
    c.of(2).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
    for word in &words {
        assert_eq!(c.apply(1, 2, word), Applied::New);
    }
    assert_eq!(copies(&mut c, 2, 3).len(), 1);
    let end = EndNote { reason: EndReason::Cleared, ..aged(&copies_of(&words)[0], 0) };
    assert_eq!(c.apply(1, 2, &SentNews::End(end)), Applied::Merged);
    assert!(c.read(2, 3).iter().any(|word| matches!(word, SentNews::End(_))));
    // Once node 1 is alive again, its records are no longer relayed.
    c.view(2, &[1, 2, 3]);
    c.of(1).verdict(OUT, udp(true, 4001, 7777, 1));
    for word in c.read(1, 2) {
        c.apply(1, 2, &word);
    }
    assert_eq!(c.read(2, 3), []);
}

#[test]
fn what_a_node_said_last_is_told_on_however_much_others_have_said_since() {
    // Fails if only a fixed number of recent records is kept for relaying. A session or a deletion would stay
    // on the one node that received it.
    let mut c = EngineCluster::new(3);
    let cleared = udp(true, 4001, 7777, 1);
    c.of(1).verdict(OUT, flow());
    c.of(1).verdict(OUT, cleared);
    let words = c.read(1, 2);
    for word in &words {
        assert_eq!(c.apply(1, 2, word), Applied::New);
    }
    let end = EndNote { reason: EndReason::Cleared, ..aged(&copies_of(&words)[1], 0) };
    assert_eq!(c.apply(1, 2, &SentNews::End(end)), Applied::Merged);
    c.of(3).verdict(OUT, udp(true, 4002, 7777, 1));
    let other = copies(&mut c, 3, 2)[0];
    for _ in 0..5_000 {
        c.apply(3, 2, &SentNews::Copy(other));
    }
    c.view(2, &[2, 3]);
    let now = c.of(2).now;
    c.of(2).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
    c.of(2).wait_ms(100);
    let received = c.read(2, 3);
    assert_eq!(
        copies_of(&received).iter().map(|copy| copy.birth.id).collect::<Vec<_>>(),
        [copies_of(&words)[0].birth.id]
    );
    assert!(received.iter().any(|word| matches!(word, SentNews::End(e) if e.id == end.id)));
    // Old records have already reached all nodes, and are not relayed.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, flow());
    for word in c.read(1, 2) {
        c.apply(1, 2, &word);
    }
    c.of(2).wait_ms(10_000);
    c.view(2, &[2, 3]);
    let now = c.of(2).now;
    c.of(2).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
    assert_eq!(c.read(2, 3), []);
}

#[test]
fn words_of_a_node_that_died_before_it_seemed_alive_are_told_on() {
    // Fails if only a reported death triggers relaying. No death is reported for a node that never appeared
    // alive, so its session would stay on one node without an owner.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, flow());
    let words = c.read(1, 2);
    let now = c.of(2).now;
    // Losing the link to a live node triggers nothing, because the node will reconnect.
    for (alive, received) in [([1, 2, 3].as_slice(), 0), (&[2, 3], 1)] {
        c.view(2, alive);
        for word in &words {
            c.apply(1, 2, word);
        }
        c.of(2).engine.book.link_ended(EngineCluster::slot(1), boot(1), now);
        assert_eq!(copies(&mut c, 2, 3).len(), received);
    }
}

fn copies_of(words: &[SentNews]) -> Vec<SessionCopy> {
    words.iter().filter_map(|word| if let SentNews::Copy(copy) = word { Some(*copy) } else { None }).collect()
}
