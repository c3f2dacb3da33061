//! Tests for resync by mark and sweep, log readers that fall behind, and the relaying of a dead node's last
//! records.

use super::*;

/// Sends all sessions that node 1 owns to node 2 as a resync with this mark, and then sweeps the unmarked
/// sessions on node 2.
fn resync(c: &mut EngineCluster, mark: u32) {
    c.mark = mark;
    let now = c.of(1).now;
    let engine = &c.of(1).engine;
    let mut slots = Vec::new();
    let mut cursor = Some(0);
    while let Some(at) = cursor {
        cursor = engine.book.scan_owned(at, 3, &mut |slot| slots.push(slot));
    }
    let copies: Vec<SentNews> =
        slots.iter().map(|s| SentNews::Copy(engine.book.copy(*s, now).unwrap())).collect();
    c.of(2).engine.book.resync_begins(EngineCluster::slot(1), mark);
    for copy in &copies {
        c.apply(1, 2, copy);
    }
    let now = c.of(2).now;
    let mut cursor = Some(0);
    while let Some(at) = cursor {
        cursor = c.of(2).engine.book.sweep_unmarked(EngineCluster::slot(1), boot(1), 1, mark, at, 3, now);
    }
}

#[test]
fn sessions_that_were_there_before_replication_are_told_by_a_resync() {
    // Fails if a resync covers only the sessions in the change log.
    let mut labs = [EngineLab::of_node(1, POLICY), EngineLab::of_node(2, POLICY)];
    labs[0].connect(4000, 80);
    let mut c = EngineCluster::new(2);
    std::mem::swap(&mut c.nodes[0], &mut labs[0]);
    c.of(1).engine.enable_replication(ReplicationConfig::default()).unwrap();
    c.view(1, &[1, 2]);
    assert_eq!(c.of(1).engine.book.log_head(), 1);
    resync(&mut c, 1);
    assert_eq!(c.counts(), [1, 1]);
    assert_eq!(c.of(2).only().state, State::Established);
}

#[test]
fn what_vanished_at_its_owner_goes_by_mark_and_sweep_and_nothing_else_does() {
    // Fails if the sweep removes sessions that were resynced, have another owner or were created later, or if
    // it keeps sessions that the owner no longer has.
    let mut c = EngineCluster::new(2);
    for sport in 4000..4010 {
        c.of(1).verdict(OUT, udp(true, sport, 7777, 1));
    }
    c.of(2).verdict(OUT, udp(true, 5000, 7777, 1));
    resync(&mut c, 1);
    assert_eq!(c.counts()[1], 11);
    let gone =
        SessionFilter { source_port: Some(PortFilter { first: 4000, last: 4004 }), ..Default::default() };
    let now = c.of(1).now;
    c.of(1).engine.book.clear(0, u32::MAX, &gone, now);
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 5_000);
    resync(&mut c, 2);
    assert_eq!(c.counts()[1], 6);
    assert_eq!(c.of(2).engine.book.counters().replication.swept, 5);
    assert_eq!(c.of(2).engine.book.tombstones(), (0, 0), "no end is told for it");
}

#[test]
fn what_the_owner_lacks_is_told_to_it() {
    // Fails if a session that survives only as a replica is swept, or is never sent to its owner.
    let mut c = EngineCluster::new(3);
    c.of(3).verdict(OUT, udp(true, 4000, 7777, 1));
    for received in c.read(3, 2) {
        c.apply(3, 2, &received);
    }
    // Node 3 dies. Node 1, which never received the session, becomes the owner.
    for node in 1..=2 {
        c.view(node, &[1]);
    }
    resync(&mut c, 1);
    assert_eq!(c.of(2).engine.book.counters().replication.returned, 1);
    for received in c.read(2, 1) {
        c.apply(2, 1, &received);
    }
    assert_eq!(c.counts()[..2], [1, 1]);
}

#[test]
fn a_flow_that_this_node_forwards_is_asked_for_and_not_swept() {
    // Fails if the sweep ends a live flow that its owner lost by mistake.
    let mut c = EngineCluster::new(2);
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    resync(&mut c, 1);
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 1_000);
    c.of(2).verdict(OUT, udp(true, 4000, 7777, 1));
    let engine = &mut c.of(2).engine;
    let head = engine.book.log_head();
    c.of(2).engine.book.resync_begins(EngineCluster::slot(1), 2);
    let now = c.of(2).now;
    c.of(2).engine.book.sweep_unmarked(EngineCluster::slot(1), boot(1), 1, 2, 0, u32::MAX, now);
    assert_eq!(c.of(2).sessions().len(), 1);
    assert!(c.of(2).engine.book.log_head() > head);
}

#[test]
fn a_reader_that_falls_behind_the_log_is_told_so_and_a_slow_one_gets_the_newest_state_once() {
    // Fails if lost changes are skipped silently, or if changes to one session are not coalesced.
    let mut lab = EngineLab::of_node(1, POLICY);
    lab.engine.enable_replication(ReplicationConfig { log_entries: 16, tombstones: 4, quiet_ms: 0 }).unwrap();
    lab.connect(4000, 80);
    let mut cursor = 1;
    let mut changes = 0;
    while lab.engine.book.next_change(&mut cursor, lab.now).unwrap().is_some() {
        changes += 1;
    }
    assert_eq!((changes, cursor), (1, lab.engine.book.log_head()), "three changes of one session, told once");
    for sport in 1..30 {
        lab.verdict(OUT, udp(true, sport, 7777, 1));
    }
    assert_eq!(lab.engine.book.next_change(&mut cursor, lab.now), Err(FellOut));
    lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now);
    // An overwritten tombstone counts as a lost change, unless all peers have acknowledged it.
    for (released, want) in [(true, false), (false, true)] {
        let mut cursor = lab.engine.book.log_head();
        let mut tell = |lab: &mut EngineLab, n: u16, release: bool| {
            for sport in 1000..1000 + n {
                lab.verdict(OUT, udp(true, sport, 7777, 1));
                lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now);
                if release {
                    lab.engine.book.release_tombstones(lab.engine.book.log_head());
                }
            }
            lab.engine.book.next_change(&mut cursor, lab.now).is_err()
        };
        assert_eq!(tell(&mut lab, 6, released), want, "released: {released}");
    }
}

#[test]
fn the_last_words_of_a_dead_node_reach_everybody() {
    // Fails if records that only one node received from a dead peer never reach the other nodes.
    let mut c = EngineCluster::new(3);
    c.of(1).connect(4000, 80);
    c.of(1).verdict(OUT, udp(true, 4001, 7777, 1));
    for received in c.read(1, 2) {
        c.apply(1, 2, &received);
    }
    for node in 2..=3 {
        c.view(node, &[2, 3]);
        let now = c.of(node).now;
        c.of(node).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
    }
    for received in c.read(2, 3) {
        c.apply(2, 3, &received);
    }
    assert_eq!(c.counts()[1..], [2, 2]);
    assert_eq!(c.of(2).engine.book.counters().replication.echoed, 2);
}
