//! Tests for resync by mark and sweep, log readers that fall behind, and the relaying of a dead node's last
//! records.

use super::*;

/// Sends all sessions that node 1 owns to node 2 as a resync with this mark, and then sweeps the unmarked
/// sessions on node 2.
fn resync(c: &mut EngineCluster, generation: u32) {
    c.generation = generation;
    let now = c.node(1).now;
    let engine = &c.node(1).engine;
    let mut slots = Vec::new();
    let mut cursor = Some(0);
    while let Some(at) = cursor {
        cursor = engine.shard_state.replica_reader().scan_owned_sessions(at, 3, &mut |slot| slots.push(slot));
    }
    let records: Vec<ReplicationRecord> = slots
        .iter()
        .map(|s| {
            ReplicationRecord::Session(engine.shard_state.replica_reader().session_record(*s, now).unwrap())
        })
        .collect();
    c.node(2).engine.shard_state.note_resync_start(EngineCluster::peer_index(1), generation);
    for record in &records {
        c.apply(1, 2, record);
    }
    let now = c.node(2).now;
    let mut cursor = Some(0);
    while let Some(at) = cursor {
        cursor = c.node(2).engine.shard_state.sweep_sessions_missing_from_resync(
            EngineCluster::peer_index(1),
            incarnation_of(1),
            1,
            generation,
            at,
            3,
            now,
        );
    }
}

#[test]
fn resync_covers_sessions_older_than_log() {
    // Fails if a resync covers only the sessions in the change log.
    let mut labs = [EngineLab::for_node(1, POLICY), EngineLab::for_node(2, POLICY)];
    labs[0].connect(4000, 80);
    let mut c = EngineCluster::new(2);
    std::mem::swap(&mut c.nodes[0], &mut labs[0]);
    c.node(1).engine.enable_replication(ReplicationConfig::default()).unwrap();
    c.set_view(1, &[1, 2]);
    assert_eq!(c.node(1).engine.shard_state.change_log_head(), 1);
    resync(&mut c, 1);
    assert_eq!(c.session_counts(), [1, 1]);
    assert_eq!(c.node(2).only_session().state, State::Established);
}

#[test]
fn sweep_removes_only_sessions_missing_at_owner() {
    // Fails if the sweep removes sessions that were resynced, have another owner or were created later, or if
    // it keeps sessions that the owner no longer has.
    let mut c = EngineCluster::new(2);
    for sport in 4000..4010 {
        c.node(1).verdict(OUT, udp(true, sport, 7777, 1));
    }
    c.node(2).verdict(OUT, udp(true, 5000, 7777, 1));
    resync(&mut c, 1);
    assert_eq!(c.session_counts()[1], 11);
    let cleared_filter = SessionFilter {
        source_port: Some(PortFilter { first_port: 4000, last_port: 4004 }),
        ..Default::default()
    };
    let now = c.node(1).now;
    c.node(1).engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &cleared_filter, now);
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 5_000);
    resync(&mut c, 2);
    assert_eq!(c.session_counts()[1], 6);
    assert_eq!(c.node(2).engine.shard_state.counters().replication.swept, 5);
    assert_eq!(
        c.node(2).engine.shard_state.replica_reader().local_and_received_tombstone_counts(),
        (0, 0),
        "no deletion is replicated for it"
    );
}

#[test]
fn replica_unknown_to_owner_is_returned() {
    // Fails if a session that survives only as a replica is swept, or is never sent to its owner.
    let mut c = EngineCluster::new(3);
    c.node(3).verdict(OUT, udp(true, 4000, 7777, 1));
    for record in c.read_records(3, 2) {
        c.apply(3, 2, &record);
    }
    // Node 3 dies. Node 1, which never received the session, becomes the owner.
    for node in 1..=2 {
        c.set_view(node, &[1]);
    }
    resync(&mut c, 1);
    assert_eq!(c.node(2).engine.shard_state.counters().replication.returned, 1);
    for record in c.read_records(2, 1) {
        c.apply(2, 1, &record);
    }
    assert_eq!(c.session_counts()[..2], [1, 1]);
}

#[test]
fn locally_forwarded_session_is_not_swept() {
    // Fails if the sweep ends a live flow that its owner lost by mistake.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    resync(&mut c, 1);
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 1_000);
    c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    let engine = &mut c.node(2).engine;
    let head = engine.shard_state.change_log_head();
    c.node(2).engine.shard_state.note_resync_start(EngineCluster::peer_index(1), 2);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.sweep_sessions_missing_from_resync(
        EngineCluster::peer_index(1),
        incarnation_of(1),
        1,
        2,
        0,
        u32::MAX,
        now,
    );
    assert_eq!(c.node(2).sessions().len(), 1);
    assert!(c.node(2).engine.shard_state.change_log_head() > head);
}

#[test]
fn log_coalesces_changes_and_reports_overrun() {
    // Fails if lost changes are skipped silently, or if changes to one session are not coalesced.
    let mut lab = EngineLab::for_node(1, POLICY);
    lab.engine
        .enable_replication(ReplicationConfig {
            change_log_capacity: 16,
            tombstone_capacity: 4,
            send_update_after_idle_ms: 0,
        })
        .unwrap();
    lab.connect(4000, 80);
    let mut cursor = 1;
    let mut changes = 0;
    while lab.engine.shard_state.next_change(&mut cursor, lab.now).unwrap().is_some() {
        changes += 1;
    }
    assert_eq!(
        (changes, cursor),
        (1, lab.engine.shard_state.change_log_head()),
        "three changes of one session, told once"
    );
    for sport in 1..30 {
        lab.verdict(OUT, udp(true, sport, 7777, 1));
    }
    assert_eq!(lab.engine.shard_state.next_change(&mut cursor, lab.now), Err(ChangeLogOverrun));
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    // An overwritten tombstone counts as a lost change, unless all peers have acknowledged it.
    for (released, expect_overrun) in [(true, false), (false, true)] {
        let mut cursor = lab.engine.shard_state.change_log_head();
        let mut overruns_after_deletions = |lab: &mut EngineLab, n: u16, release: bool| {
            for sport in 1000..1000 + n {
                lab.verdict(OUT, udp(true, sport, 7777, 1));
                lab.engine.shard_state.clear_sessions_without_resets(
                    0,
                    u32::MAX,
                    &SessionFilter::default(),
                    lab.now,
                );
                if release {
                    lab.engine
                        .shard_state
                        .mark_tombstones_acked_below(lab.engine.shard_state.change_log_head());
                }
            }
            lab.engine.shard_state.next_change(&mut cursor, lab.now).is_err()
        };
        assert_eq!(overruns_after_deletions(&mut lab, 6, released), expect_overrun, "released: {released}");
    }
}

#[test]
fn last_records_of_dead_node_are_relayed() {
    // Fails if records that only one node received from a dead peer never reach the other nodes.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    c.node(1).verdict(OUT, udp(true, 4001, 7777, 1));
    for record in c.read_records(1, 2) {
        c.apply(1, 2, &record);
    }
    for node in 2..=3 {
        c.set_view(node, &[2, 3]);
        let now = c.node(node).now;
        c.node(node).engine.shard_state.handle_peer_death(
            EngineCluster::peer_index(1),
            incarnation_of(1),
            now,
        );
    }
    for record in c.read_records(2, 3) {
        c.apply(2, 3, &record);
    }
    assert_eq!(c.session_counts()[1..], [2, 2]);
    assert_eq!(c.node(2).engine.shard_state.counters().replication.relayed, 2);
}
