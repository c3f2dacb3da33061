//! Tests for which records a peer may send, and that forged or invalid ones have no effect
//! (`docs/internals/replication.md`).

use super::*;
use crate::session::EndReason;
use crate::session::copy::EndNote;

fn told_copy(c: &mut EngineCluster, from: u16, to: u16) -> crate::session::copy::SessionCopy {
    match c.read(from, to)[..] {
        [SentNews::Copy(copy)] => copy,
        ref other => panic!("{other:?}"),
    }
}

#[test]
fn a_birth_is_the_origins_to_tell_while_it_is_there() {
    // Fails if a third node can introduce a session whose creator is alive, or cannot introduce one whose
    // creator is dead.
    let mut c = EngineCluster::new(3);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    let copy = told_copy(&mut c, 1, 2);
    assert_eq!(c.apply(3, 2, &SentNews::Copy(copy)), Applied::Refused(Refusal::BirthOfAnother));
    assert_eq!(c.of(2).sessions().len(), 0);
    c.view(2, &[2, 3]);
    let mut wishes = Vec::new();
    c.of(2).engine.book.take_resync_wishes(|peer| wishes.push(peer));
    assert_eq!(wishes, [EngineCluster::slot(3)], "what was refused from it may be right now");
    assert_eq!(c.apply(3, 2, &SentNews::Copy(copy)), Applied::New);
    assert_eq!(c.of(2).sessions().len(), 1);
}

#[test]
fn sessions_of_this_boot_are_known_here_or_over() {
    // Fails if a peer can inject a session in this node's name, or revive one that this node has ended.
    let mut c = EngineCluster::new(2);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    let mut copy = {
        let lab = c.of(2);
        lab.engine.book.copy(crate::table::SlotId(0), lab.now).unwrap()
    };
    let now = c.of(1).now;
    c.of(1).engine.book.clear(0, u32::MAX, &SessionFilter::default(), now);
    assert_eq!(c.apply(2, 1, &SentNews::Copy(copy)), Applied::Answered);
    copy.birth.id.counter = 1_000_000;
    assert_eq!(c.apply(2, 1, &SentNews::Copy(copy)), Applied::Refused(Refusal::NeverMade));
    assert_eq!(c.of(1).sessions().len(), 0);
    c.talk();
    assert_eq!(c.counts(), [0, 0]);
}

#[test]
fn nonsense_is_refused_and_counted() {
    // Fails if a value that a correct node never sends is accepted or causes a panic.
    let mut c = EngineCluster::new(2);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    let copy = told_copy(&mut c, 1, 2);
    let mut mixed = copy;
    mixed.birth.tuple.src = "2001:db8::1".parse::<IpAddr>().unwrap().into();
    let mut old = copy;
    old.age_ms = u32::MAX;
    let mut facts = copy;
    facts.facts[1].bits = 0xff;
    let mut own = copy;
    own.birth.supersedes = Some(copy.birth.id);
    for bad in [mixed, old, facts, own] {
        let applied = c.apply(1, 2, &SentNews::Copy(bad));
        assert!(matches!(applied, Applied::Refused(Refusal::Absurd(_))), "{bad:?}: {applied:?}");
    }
    let lab = c.of(2);
    let applied = lab.engine.book.apply_copy(Peer(15), boot(1), 1, &copy, lab.now);
    assert!(matches!(applied, Applied::Refused(_)), "no such peer");
    let applied = lab.engine.book.apply_copy(Peer(0), boot(2), 1, &copy, lab.now);
    assert!(matches!(applied, Applied::Refused(_)), "nobody else is this node");
    assert_eq!(lab.engine.book.counters().replication.refused_absurd, 6);
    assert_eq!(c.counts(), [1, 0]);
    assert_eq!(c.apply(1, 2, &SentNews::Copy(copy)), Applied::New);
    let mut moved = copy;
    moved.birth.zones = [moved.birth.zones[1], moved.birth.zones[0]];
    assert!(matches!(c.apply(1, 2, &SentNews::Copy(moved)), Applied::Refused(_)), "a birth never changes");
}

#[test]
fn what_is_final_stays_so_against_every_copy() {
    // Fails if a late update, however recent, revives a session that was closed, reset, cleared or denied.
    for reason in EndReason::ALL.into_iter().filter(|r| r.is_final()) {
        let mut c = EngineCluster::new(3);
        c.of(1).connect(4000, 80);
        let copies: Vec<SentNews> = c.read(1, 2);
        for received in &copies {
            c.apply(1, 2, received);
            c.apply(1, 3, received);
        }
        let s = c.of(1).only();
        let (id, tuple) = (s.id, s.wings[0].tuple);
        let end = EndNote { id, tuple, reason, age_ms: 0, bits: [63, 63] };
        c.apply(1, 2, &SentNews::End(end));
        assert_eq!(c.of(2).sessions().len(), 0, "{reason:?}");
        for received in &copies {
            c.apply(1, 2, received);
            c.apply(3, 2, received);
        }
        assert_eq!(c.of(2).sessions().len(), 0, "{reason:?}: back again");
    }
}

#[test]
fn a_copy_that_the_local_policy_denies_forwards_nothing_and_only_the_owner_ends_it() {
    // Fails if a node ends a session that it does not own, or forwards traffic that its policy denies.
    let mut c = EngineCluster::new(2);
    c.of(2).policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    assert_eq!(dropped(c.of(2).verdict(OUT, udp(true, 4000, 7777, 1))), DropReason::PolicyRevoked);
    c.wait_ms(3_000);
    assert_eq!(c.counts(), [1, 1]);
    assert_eq!(c.of(2).engine.book.log_head(), 1, "nothing of it is told");
    c.of(1).policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    c.wait_ms(3_000);
    assert_eq!(c.counts(), [0, 0]);
}

#[test]
fn counts_are_summed_over_nodes_and_survive_a_peers_boots() {
    // Fails if a peer's counters overwrite the local ones, or if a new incarnation of the peer resets the
    // total.
    let mut c = EngineCluster::new(2);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 72));
    c.talk();
    for _ in 0..3 {
        c.of(2).verdict(OUT, udp(true, 4000, 7777, 72));
    }
    c.of(2).verdict(IN, udp(false, 4000, 7777, 72));
    c.talk();
    let packets = |c: &mut EngineCluster| c.of(1).only().wings.map(|w| w.packets);
    assert_eq!(packets(&mut c), [4, 1]);
    let lab = c.of(2);
    let mut copy = lab.engine.book.copy(crate::table::SlotId(0), lab.now).unwrap();
    (copy.packets, copy.bytes) = ([2, 2], [200, 200]);
    let reborn = Boot { node: 2, boot: 8 };
    let lab = c.of(1);
    lab.engine.book.apply_copy(Peer(1), reborn, 2, &copy, lab.now);
    lab.engine.book.apply_copy(Peer(1), reborn, 2, &copy, lab.now);
    assert_eq!(packets(&mut c), [6, 3]);
}
