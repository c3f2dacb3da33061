//! Tests for which node expires a session, and when (`docs/internals/replication.md#who-decides`).

use super::*;
use crate::engine::staleness_bound_ms;
use crate::session::EndReason;

/// Returns a policy with a UDP timeout of 20 s.
fn short() -> String {
    format!("{POLICY}\n[timeouts]\nudp = 20")
}

const TIMEOUT_MS: u64 = 20_000;

fn bound_ms() -> u64 {
    staleness_bound_ms(TIMEOUT_MS as u32, 100).into()
}

#[test]
fn what_only_the_owner_has_seen_ages_exactly_on_time_and_everywhere() {
    // Fails if the owner delays or queries peers for a session that only it has forwarded, or if a replica
    // expires on its own.
    let mut c = EngineCluster::with(3, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(TIMEOUT_MS);
    assert_eq!(c.counts(), [1, 1, 1]);
    c.of(1).now.0 += 1;
    assert_eq!(c.of(1).sessions().len(), 0, "a lookup takes it for expired at once");
    c.wait_ms(1_200);
    assert_eq!(c.counts(), [0, 0, 0]);
    assert_eq!(c.of(1).engine.book.counters().replication.asked, 0);
    let let_go: u64 = c.nodes.iter().map(|l| l.engine.book.counters().replication.let_go).sum();
    assert_eq!(let_go, 0, "the owner's word ended it, not the bound");
}

#[test]
fn the_owner_asks_before_it_ages_what_others_have_seen() {
    // Fails if the owner expires the session without an idle query. The latest packet on node 2 is too recent
    // to have been replicated.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.wait_ms(4_000);
    c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    // Node 2 does not run its sweep, so that packet is never replicated.
    let left_ms = TIMEOUT_MS - 4_000 + 1_500;
    c.of(2).now.0 += left_ms;
    c.of(1).wait_ms(left_ms);
    c.ask();
    assert_eq!(c.counts(), [1, 1]);
    assert_eq!(c.of(1).engine.book.counters().replication.asked, 1);
    c.wait_ms(4_000 + 1_500);
    assert_eq!(c.counts(), [0, 0]);
    assert_eq!(c.of(1).engine.book.counters().ended[EndReason::Aged as usize], 1);
    assert_eq!(c.of(2).engine.book.counters().ended[EndReason::Aged as usize], 0);
}

#[test]
fn what_a_session_did_before_it_went_quiet_is_told_within_seconds() {
    // Fails if an update needs a further packet after the refresh interval. The counters, sequence numbers
    // and last-seen time of an idle session would then be lost with the node. Also fails if every pause sends
    // an update.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(1_000);
    for _ in 0..9 {
        c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    }
    c.wait_ms(3_000);
    assert_eq!(c.of(2).only().wings[0].packets, 1, "it may go on yet");
    c.wait_ms(3_000);
    assert_eq!(c.of(2).only().wings[0].packets, 10);
    let received = c.of(1).engine.book.log_head();
    for _ in 0..8 {
        c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
        c.wait_ms(1_000);
    }
    assert!(c.of(1).engine.book.log_head() - received <= 2, "at most once in five seconds");
}

#[test]
fn a_replica_waits_the_staleness_bound_and_leaves_no_tombstone() {
    // Fails if a replica is removed at the plain timeout or never, or if its removal is replicated as a
    // deletion.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    let alone = |c: &mut EngineCluster, ms| c.of(2).wait_ms(ms);
    // A replicated timestamp is always at least 1 ms in the past.
    alone(&mut c, TIMEOUT_MS + bound_ms() - 1);
    assert_eq!(c.of(2).sessions().len(), 1);
    // The replica still exists, but other nodes need not have it. Verification must report it as idle, not as
    // missing or live.
    let (mut live, mut idle) = (Vec::new(), Vec::new());
    let lab = c.of(2);
    (0..VERIFY_BUCKETS).for_each(|bucket| {
        lab.engine.book.verify_bucket(bucket, 0, u32::MAX, lab.now, &mut live, &mut idle);
    });
    assert_eq!((live.len(), idle), (0, vec![lab.only().id]));
    alone(&mut c, 1_100);
    assert_eq!(c.of(2).engine.book.summary().in_use, 0);
    assert_eq!((c.of(2).engine.book.log_head(), c.of(2).engine.book.tombstones()), (1, (0, 0)));
    assert_eq!(c.of(2).engine.book.counters().replication.let_go, 1);
}

#[test]
fn a_flow_through_replicas_alone_outlives_its_owner() {
    // Fails if the new owner considers only its own packets for ageing, or if sessions disappear with their
    // dead owner.
    let mut c = EngineCluster::with(3, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    for round in 0..10 {
        c.wait_ms(TIMEOUT_MS * 8 / 10);
        if round == 4 {
            c.nodes[0].engine.book.hold_ageing(true);
            for node in 2..=3 {
                c.view(node, &[2, 3]);
                let now = c.of(node).now;
                c.of(node).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
            }
        }
        let through = 2 + u16::from(round % 2 == 1);
        let v = c.of(through).verdict(OUT, udp(true, 4000, 7777, 1));
        assert_eq!(v, Verdict::Transmit(IN), "round {round}");
        assert_eq!(c.of(through).engine.book.counters().created, 0, "round {round}: a session of its own");
    }
    let (two, three) = (c.of(2).only(), c.of(3).only());
    assert_eq!((two.owner, two.id.origin), (three.owner, 1));
    assert_ne!(two.owner, Some(boot(1)));
    c.wait_ms(TIMEOUT_MS + bound_ms() + 2_500);
    assert_eq!(c.counts()[1..], [0, 0]);
}

#[test]
fn what_a_dead_node_may_have_seen_untold_counts_for_the_new_owner() {
    // Fails if the new owner expires the session at the plain timeout, although the dead owner may have
    // forwarded later packets.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.view(2, &[2]);
    let now = c.of(2).now;
    c.of(2).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
    c.of(2).wait_ms(TIMEOUT_MS + bound_ms() - 100);
    assert_eq!(c.of(2).verdict(OUT, udp(true, 4000, 7777, 1)), Verdict::Transmit(IN));
    assert_eq!(c.of(2).engine.book.counters().created, 0);
}

#[test]
fn an_end_by_age_loses_against_a_younger_copy_and_the_session_lives_everywhere() {
    // Fails if an expiry is treated as final. The flow would then have two owners that each see only some of
    // its packets.
    let mut c = EngineCluster::with(3, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 15_000);
    c.of(3).verdict(OUT, udp(true, 4000, 7777, 1));
    // That packet is not replicated, so the owner expires the session.
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 6_000);
    c.of(1).wait_ms(1_500);
    assert_eq!(c.of(1).sessions().len(), 0);
    for received in c.read(1, 2).into_iter().chain(c.read(1, 3)).collect::<Vec<_>>() {
        c.apply(1, 2, &received);
    }
    assert_eq!(c.of(2).sessions().len(), 0, "who has seen nothing younger believes it");
    c.talk();
    c.wait_ms(100);
    assert_eq!(c.counts(), [1, 1, 1]);
    assert!(c.of(1).engine.book.counters().replication.rebirths > 0);
}

#[test]
fn an_end_by_age_from_a_node_that_does_not_own_the_session_has_no_effect() {
    // Fails if a peer other than the owner can expire a session.
    let mut c = EngineCluster::with(3, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    let s = c.of(1).only();
    c.of(2).wait_ms(10);
    let mut end = crate::session::copy::EndNote {
        id: s.id,
        tuple: s.wings[0].tuple,
        reason: EndReason::Aged,
        age_ms: 5,
        bits: [0; 2],
    };
    assert_eq!(c.apply(3, 2, &SentNews::End(end)), Applied::Refused(Refusal::NotOwner));
    end.age_ms = 1_000_000;
    assert_eq!(c.apply(3, 2, &SentNews::End(end)), Applied::Answered, "it knows of younger packets");
    assert_eq!(c.apply(3, 1, &SentNews::End(end)), Applied::Answered);
    assert_eq!(c.counts(), [1, 1, 1]);
}

#[test]
fn while_ageing_is_held_nothing_ages_and_nothing_is_asked() {
    // Fails if a node that stalled expires sessions before it has applied its backlog of records.
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.of(2).verdict(OUT, udp(true, 4001, 7777, 1));
    c.talk();
    c.of(1).engine.book.hold_ageing(true);
    c.of(1).wait_ms(100_000);
    assert_eq!(c.of(1).sessions().len(), 2);
    c.of(1).engine.book.hold_ageing(false);
    c.of(1).wait_ms(1_500);
    assert_eq!(c.of(1).sessions().len(), 0);
}

#[test]
fn a_timeout_that_policy_changes_reaches_replicas_no_sooner_than_the_owner() {
    // Fails if a replica adopts a shorter timeout immediately, while the owner keeps the old one until the
    // next packet (F7).
    let mut c = EngineCluster::with(2, &short());
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    c.wait_ms(1_000);
    c.nodes.iter_mut().for_each(|lab| lab.policy(&format!("{POLICY}\n[timeouts]\nudp = 4")));
    c.wait_ms(15_000);
    assert_eq!(c.counts(), [1, 1]);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(3_000);
    assert_eq!(c.counts(), [1, 1]);
    c.wait_ms(3_000);
    assert_eq!(c.counts(), [0, 0]);
}

#[test]
fn j21_what_lives_through_other_nodes_outlives_an_epoch_and_the_rest_goes_everywhere() {
    // Fails if aggressive ageing shortens the time that a replica waits for its owner, or if the owner
    // expires a session that other nodes use. The UDP timeout is 60 s, or 40 s during aggressive ageing, and
    // a packet may go unreplicated for 15 s.
    let mut c = EngineCluster::with(2, &format!("{POLICY}\n[timeouts]\nudp = 60"));
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.of(1).verdict(OUT, udp(true, 4001, 7777, 1));
    c.talk();
    c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.talk();
    let aggressive = Pressure { aggressive: true, clustered: true, crowded: false };
    c.nodes.iter_mut().for_each(|lab| lab.engine.book.set_pressure(aggressive));
    for _ in 0..5 {
        c.wait_ms(38_000);
        assert_eq!(c.of(2).verdict(OUT, udp(true, 4000, 7777, 1)), Verdict::Transmit(IN));
    }
    assert_eq!((c.counts(), c.of(2).engine.book.counters().created), (vec![1, 1], 0));
    assert_eq!(c.of(1).engine.book.counters().reaped.early_ageout, 1);
    c.wait_ms(42_500);
    assert_eq!(c.counts(), [0, 0]);
}
