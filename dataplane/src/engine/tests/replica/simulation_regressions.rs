//! Regression tests for bugs found by the session simulation.

use super::*;
use crate::engine::replica_refresh_interval_ms;
use crate::session::EndReason;
use crate::session::record::SessionId;
use crate::session::replica::{DeletionRecord, SessionRecord};

const TIMEOUT_MS: u32 = 20_000;

fn short_udp_policy() -> String {
    format!("{POLICY}\n[timeouts]\nudp = 20")
}

fn flow_packet() -> Vec<u8> {
    udp(true, 4000, 7777, 1)
}

/// Reads the pending records from `from` to `to`, and returns only the session updates.
fn read_session_records(c: &mut EngineCluster, from: u16, to: u16) -> Vec<SessionRecord> {
    let as_session =
        |record| if let ReplicationRecord::Session(as_session) = record { Some(as_session) } else { None };
    c.read_records(from, to).into_iter().filter_map(as_session).collect()
}

fn expiry_record(session: &SessionRecord, idle_ms: u32) -> DeletionRecord {
    let SessionRecord { origin, direction_states, .. } = session;
    DeletionRecord {
        id: origin.id,
        tuple: origin.tuple,
        reason: EndReason::Aged,
        claim: None,
        idle_ms,
        tcp_tracking_flags: direction_states.map(|f| f.tcp_tracking_flags),
    }
}

/// Makes nodes 1 and 3 create a session for the same flow, `gap_ms` apart. Node 2 receives both, but node
/// 3 receives nothing from node 1. Returns the record of node 1's session.
fn create_collision(c: &mut EngineCluster, gap_ms: u64) -> SessionRecord {
    c.node(1).verdict(OUT, flow_packet());
    let first = read_session_records(c, 1, 2)[0];
    c.read_records(1, 3);
    c.apply(1, 2, &ReplicationRecord::Session(first));
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(gap_ms));
    c.node(3).verdict(OUT, flow_packet());
    for record in c.read_records(3, 2) {
        c.apply(3, 2, &record);
    }
    first
}

#[test]
fn collision_loser_accepts_relayed_winner() {
    // Fails if the losing node rejects the winner because its creator is alive and has not sent it. That node
    // would forward nothing until the creator's record arrives, and both sessions would be lost if the
    // creator died first.
    let mut c = EngineCluster::new(3);
    create_collision(&mut c, 100);
    for record in c.read_records(2, 3) {
        c.apply(2, 3, &record);
    }
    // The winner must be installed immediately, because the next packet may arrive before the next sweep.
    assert_eq!(c.node(3).only_session().id.origin_node, 1);
    assert_eq!(c.node(3).verdict(OUT, flow_packet()), Verdict::Transmit(IN));
    assert_eq!(c.node(3).engine.shard_state.counters().sessions_created, 1, "its own, before");
}

#[test]
fn relayed_session_without_collision_is_refused() {
    // Fails if a session relayed by a third node is always accepted, which would let any member inject
    // arbitrary sessions.
    let mut c = EngineCluster::new(3);
    let first = create_collision(&mut c, 100);
    assert_eq!(
        c.apply(2, 3, &ReplicationRecord::Session(first)),
        ApplyOutcome::Refused(PeerRecordRefusal::NotFromOrigin)
    );
    assert_eq!(c.node(3).only_session().id.origin_node, 3);
}

#[test]
fn loser_activity_keeps_winner_alive() {
    // Fails if the losing session's last-seen time is discarded. The owner has not seen that packet, and
    // would expire the flow.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    let first = create_collision(&mut c, 10_000);
    let deletions = c
        .read_records(2, 3)
        .into_iter()
        .filter(|record| matches!(record, ReplicationRecord::Deletion(_)))
        .collect::<Vec<_>>();
    deletions.iter().for_each(|deletion| {
        c.apply(2, 3, deletion);
    });
    assert_eq!(c.session_counts()[2], 0);
    let late = SessionRecord { idle_ms: 10_000, ..first };
    assert_eq!(c.apply(1, 3, &ReplicationRecord::Session(late)), ApplyOutcome::New);
    assert!(c.node(3).only_session().idle_ms < 1_000, "{} ms", c.node(3).only_session().idle_ms);
    assert_eq!(
        c.apply(1, 3, &ReplicationRecord::Deletion(expiry_record(&first, 10_500))),
        ApplyOutcome::Corrected
    );
}

#[test]
fn loser_activity_revives_expired_winner() {
    // Fails if the expiry of a winner that node 2 never had ignores the activity of node 2's losing session.
    // Node 2 would lose both sessions at once, although it has just forwarded a packet.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.set_view(1, &[1]);
    c.set_view(2, &[2]);
    for node in [1, 2] {
        c.node(node).verdict(OUT, flow_packet());
    }
    // Records flow only from node 2 to node 1.
    for record in c.read_records(2, 1) {
        c.apply(2, 1, &record);
    }
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(u64::from(TIMEOUT_MS) - 2_000));
    c.node(2).verdict(OUT, flow_packet());
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(4_000));
    complete_queries_unanswered(&mut c);
    assert_eq!(c.session_counts(), [0, 1]);
    c.set_view(1, &[1, 2]);
    c.set_view(2, &[1, 2]);
    c.replicate();
    assert_eq!(c.session_counts(), [1, 1]);
    for node in [1, 2] {
        let session = c.node(node).only_session();
        assert_eq!(session.id.origin_node, 1, "the lower identity");
        assert!((4_000..4_500).contains(&session.idle_ms), "{} ms", session.idle_ms);
    }
}

#[test]
fn deferred_records_keep_most_recent_activity() {
    // Fails if the second record's age is measured from the arrival of the first record, or of the creator's
    // record.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    c.node(1).verdict(OUT, flow_packet());
    let session = read_session_records(&mut c, 1, 2)[0];
    for idle_ms in [3_000, 0] {
        let record = SessionRecord { idle_ms, age_ms: 9_000, ..session };
        assert_eq!(
            c.apply(2, 3, &ReplicationRecord::Session(record)),
            ApplyOutcome::Refused(PeerRecordRefusal::NotFromOrigin)
        );
        c.node(3).wait_ms(4_000);
    }
    let from_creator = SessionRecord { idle_ms: 11_000, age_ms: 17_000, ..session };
    assert_eq!(c.apply(1, 3, &ReplicationRecord::Session(from_creator)), ApplyOutcome::New);
    let idle_ms = c.node(3).only_session().idle_ms;
    assert!((4_000..4_500).contains(&idle_ms), "{idle_ms} ms");
}

#[test]
fn expiry_age_is_not_capped_by_uptime() {
    // Fails if the age in an expiry record is capped at the process uptime. An update that refutes the expiry
    // would then appear older than the expiry.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, flow_packet());
    let session = read_session_records(&mut c, 1, 2)[0];
    let uptime_ms = c.node(2).now.0 as u32;
    c.apply(1, 2, &ReplicationRecord::Deletion(expiry_record(&session, 3 * uptime_ms)));
    let newer = SessionRecord { idle_ms: 2 * uptime_ms, ..session };
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(newer)), ApplyOutcome::New);
    let mut c = EngineCluster::new(2);
    c.apply(1, 2, &ReplicationRecord::Deletion(expiry_record(&session, 3 * uptime_ms)));
    // A record from the owner would override the expiry regardless of its age.
    c.set_view(2, &[3]);
    let older = SessionRecord { idle_ms: 4 * uptime_ms, ..session };
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(older)), ApplyOutcome::Unchanged);
}

/// Creates two nodes that share a session of node 1. Node `limited_node` can store only four tombstones, and
/// is then partitioned from its peer.
fn cluster_with_few_tombstones(limited_node: u16) -> EngineCluster {
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    *c.node(limited_node) = EngineLab::for_node(limited_node, &short_udp_policy());
    let config = ReplicationConfig { tombstone_capacity: 4, ..ReplicationConfig::default() };
    c.node(limited_node).engine.enable_replication(config).unwrap();
    c.set_view(limited_node, &[1, 2]);
    c.node(1).verdict(OUT, flow_packet());
    c.replicate();
    c.set_view(limited_node, &[limited_node]);
    c
}

/// During a partition, node 1 expires a session that node 2 still uses, or clears it if `cleared` is set.
/// Node 1 then clears enough other sessions to overwrite its tombstones. Returns the cluster and the result
/// of applying node 2's update on node 1.
fn apply_after_tombstone_loss(cleared: bool) -> (EngineCluster, ApplyOutcome) {
    let mut c = cluster_with_few_tombstones(1);
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(15_000));
    c.node(2).verdict(OUT, flow_packet());
    let clear = |lab: &mut EngineLab| {
        lab.engine
            .shard_state
            .clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now)
            .1
    };
    if cleared {
        assert_eq!(clear(c.node(1)), 1);
    }
    c.node(1).wait_ms(15_000);
    complete_queries_unanswered(&mut c);
    assert_eq!(c.node(1).sessions().len(), 0);
    (0..8).for_each(|n| {
        c.node(1).verdict(OUT, udp(true, 5000 + n, 7777, 1));
    });
    assert_eq!(clear(c.node(1)), 8);
    // Node 2 keeps forwarding the flow, even after those deletions.
    for _ in 0..8 {
        c.node(2).wait_ms(15_000);
        c.node(2).verdict(OUT, flow_packet());
    }
    assert!(c.nodes[1].now > c.nodes[0].now);
    c.set_view(1, &[1, 2]);
    c.read_records(2, 1);
    let now = c.node(2).now;
    let id: SessionId = c.node(2).only_session().id;
    let tuple = c.node(2).only_session().directions[0].tuple;
    let query = IdleQuery { id, tuple, idle_ms: TIMEOUT_MS };
    c.node(2).engine.shard_state.answer_idle_query(&query, now);
    let session = read_session_records(&mut c, 2, 1)[0];
    let outcome = c.apply(2, 1, &ReplicationRecord::Session(session));
    (c, outcome)
}

/// Completes node 1's idle queries without delivering them to any peer.
fn complete_queries_unanswered(c: &mut EngineCluster) {
    let (lab, mut queries) = (c.node(1), Vec::new());
    lab.engine.shard_state.take_idle_queries(usize::MAX, &mut queries);
    queries
        .iter()
        .for_each(|(slot, query)| lab.engine.shard_state.complete_idle_query(*slot, query.id, true, lab.now));
}

#[test]
fn overwritten_expiry_allows_live_session_back() {
    // Fails if an owner treats every session that it no longer has as ended, either always or once it has
    // lost the tombstone of a final deletion. Live sessions would die after a partition with many deletions.
    let (mut c, outcome) = apply_after_tombstone_loss(false);
    assert_eq!(outcome, ApplyOutcome::New);
    assert_eq!(c.node(1).verdict(IN, udp(false, 4000, 7777, 1)), Verdict::Transmit(OUT));
}

#[test]
fn cleared_session_stays_deleted_without_tombstone() {
    // Fails if a session that an operator cleared returns because its tombstone was evicted, or because
    // another node still uses it.
    let (c, outcome) = apply_after_tombstone_loss(true);
    assert_eq!(outcome, ApplyOutcome::Corrected);
    assert_eq!(c.session_counts()[0], 0);
}

#[test]
fn non_owner_remembers_clear_without_tombstone() {
    // Fails if only the owner remembers a final deletion after the tombstone is gone. A node that cleared the
    // session during a partition would accept it again from any node that missed the clear.
    let mut c = cluster_with_few_tombstones(2);
    let clear = |lab: &mut EngineLab| {
        lab.engine
            .shard_state
            .clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now)
            .1
    };
    assert_eq!(clear(c.node(2)), 1);
    (0..8).for_each(|n| {
        c.node(2).verdict(OUT, udp(true, 5000 + n, 7777, 1));
    });
    assert_eq!(clear(c.node(2)), 8);
    c.set_view(2, &[1, 2]);
    c.node(1).wait_ms(15_000);
    c.node(1).verdict(OUT, flow_packet());
    let (now, session) = (c.node(1).now, c.node(1).only_session());
    let query = IdleQuery { id: session.id, tuple: session.directions[0].tuple, idle_ms: TIMEOUT_MS };
    c.node(1).engine.shard_state.answer_idle_query(&query, now);
    let session = read_session_records(&mut c, 1, 2)[0];
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(session)), ApplyOutcome::Corrected);
    assert_eq!(c.session_counts()[1], 0);
}

#[test]
fn local_packet_is_distinct_from_simultaneous_report() {
    // Fails if a local packet is mistaken for activity reported by the owner because both have the same
    // timestamp. The owner's expiry would then be accepted, and the packet forgotten.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, flow_packet());
    let session = SessionRecord { idle_ms: 0, ..read_session_records(&mut c, 1, 2)[0] };
    // The record is delayed for a long time, and a packet follows it immediately.
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(u64::from(TIMEOUT_MS) + 1_000));
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(session)), ApplyOutcome::New);
    c.node(2).verdict(OUT, flow_packet());
    c.node(2).wait_ms(1_000);
    let deletion = expiry_record(&session, TIMEOUT_MS + 2_000);
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Corrected);
    assert_eq!(c.session_counts()[1], 1);
}

#[test]
fn expiry_comparison_tolerates_one_millisecond() {
    // Fails if ages are compared without tolerance. An expiry would be rejected because of the very packet
    // that it is measured from, and the session would be revived on its owner and live too long.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, flow_packet());
    let session = read_session_records(&mut c, 1, 2)[0];
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(session)), ApplyOutcome::New);
    c.node(2).wait_ms(5_000);
    c.node(2).verdict(OUT, flow_packet());
    c.node(2).wait_ms(u64::from(TIMEOUT_MS) + 500);
    let expiry = |extra_ms| expiry_record(&session, TIMEOUT_MS + 500 + extra_ms);
    assert_eq!(
        c.apply(1, 2, &ReplicationRecord::Deletion(expiry(100))),
        ApplyOutcome::Corrected,
        "an older one it does not know"
    );
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Deletion(expiry(1))), ApplyOutcome::Merged);
}

#[test]
fn echoed_update_still_reaches_other_peers() {
    // An echoed update appears more recent because of its transit time. Fails if node 1 concludes that
    // another node has replicated the update, so that node 3 never receives it.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    c.node(1).verdict(OUT, flow_packet());
    c.replicate();
    c.nodes
        .iter_mut()
        .for_each(|lab| lab.wait_ms(u64::from(replica_refresh_interval_ms(TIMEOUT_MS)) + 1_000));
    c.replicate();
    c.node(1).verdict(OUT, flow_packet());
    // Node 2 received the update outside the log, as in a resync, and echoes it with the same age 20 ms
    // later.
    let replica = c.node(2).only_session();
    let now = c.node(2).now;
    c.node(2).engine.shard_state.answer_idle_query(
        &IdleQuery { id: replica.id, tuple: replica.directions[0].tuple, idle_ms: u32::MAX },
        now,
    );
    let echo = SessionRecord { idle_ms: 0, ..read_session_records(&mut c, 2, 1)[0] };
    c.read_records(2, 3);
    c.node(1).now.0 += 20;
    assert_eq!(c.apply(2, 1, &ReplicationRecord::Session(echo)), ApplyOutcome::Merged);
    c.node(1).wait_ms(2_000);
    assert_eq!(read_session_records(&mut c, 1, 3).len(), 1);
}

#[test]
fn collision_loser_sends_its_own_deletion() {
    // Fails if only the node that detected the collision sends the deletion. The loser's earlier update could
    // reach a third node after that node has forgotten the deletion, leaving a session that its owner no
    // longer has.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, flow_packet());
    let in_transit = read_session_records(&mut c, 1, 2)[0];
    let deletion = DeletionRecord { reason: EndReason::Superseded, ..expiry_record(&in_transit, 0) };
    assert_eq!(c.apply(3, 1, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Merged);
    assert!(
        matches!(c.read_records(1, 2)[..], [ReplicationRecord::Deletion(sent)] if sent.id == deletion.id)
    );
}

#[test]
fn late_records_from_dead_node_are_relayed() {
    // Fails if only records received before the sender's death are relayed. A record still in transit would
    // stay on the one node that it reached.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, flow_packet());
    let records = c.read_records(1, 2);
    c.set_view(2, &[2, 3]);
    c.set_view(3, &[2, 3]);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.handle_peer_death(EngineCluster::peer_index(1), incarnation_of(1), now);
    for record in &records {
        assert_eq!(c.apply(1, 2, record), ApplyOutcome::New);
    }
    assert_eq!(read_session_records(&mut c, 2, 3).len(), 1);
    let deletion =
        DeletionRecord { reason: EndReason::Cleared, ..expiry_record(&session_records(&records)[0], 0) };
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Merged);
    assert!(c.read_records(2, 3).iter().any(|record| matches!(record, ReplicationRecord::Deletion(_))));
    // Once node 1 is alive again, its records are no longer relayed.
    c.set_view(2, &[1, 2, 3]);
    c.node(1).verdict(OUT, udp(true, 4001, 7777, 1));
    for record in c.read_records(1, 2) {
        c.apply(1, 2, &record);
    }
    assert_eq!(c.read_records(2, 3), []);
}

#[test]
fn dead_node_relay_is_not_limited_by_count() {
    // Fails if only a fixed number of recent records is kept for relaying. A session or a deletion would stay
    // on the one node that received it.
    let mut c = EngineCluster::new(3);
    let cleared = udp(true, 4001, 7777, 1);
    c.node(1).verdict(OUT, flow_packet());
    c.node(1).verdict(OUT, cleared);
    let records = c.read_records(1, 2);
    for record in &records {
        assert_eq!(c.apply(1, 2, record), ApplyOutcome::New);
    }
    let deletion =
        DeletionRecord { reason: EndReason::Cleared, ..expiry_record(&session_records(&records)[1], 0) };
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Merged);
    c.node(3).verdict(OUT, udp(true, 4002, 7777, 1));
    let other = read_session_records(&mut c, 3, 2)[0];
    for _ in 0..5_000 {
        c.apply(3, 2, &ReplicationRecord::Session(other));
    }
    c.set_view(2, &[2, 3]);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.handle_peer_death(EngineCluster::peer_index(1), incarnation_of(1), now);
    c.node(2).wait_ms(100);
    let relayed = c.read_records(2, 3);
    assert_eq!(
        session_records(&relayed).iter().map(|session| session.origin.id).collect::<Vec<_>>(),
        [session_records(&records)[0].origin.id]
    );
    assert!(
        relayed.iter().any(|record| matches!(record, ReplicationRecord::Deletion(e) if e.id == deletion.id))
    );
    // Old records have already reached all nodes, and are not relayed.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, flow_packet());
    for record in c.read_records(1, 2) {
        c.apply(1, 2, &record);
    }
    c.node(2).wait_ms(10_000);
    c.set_view(2, &[2, 3]);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.handle_peer_death(EngineCluster::peer_index(1), incarnation_of(1), now);
    assert_eq!(c.read_records(2, 3), []);
}

#[test]
fn link_loss_relays_records_of_never_alive_node() {
    // Fails if only a reported death triggers relaying. No death is reported for a node that never appeared
    // alive, so its session would stay on one node without an owner.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, flow_packet());
    let records = c.read_records(1, 2);
    let now = c.node(2).now;
    // Losing the link to a live node triggers nothing, because the node will reconnect.
    for (alive, expected_relayed) in [([1, 2, 3].as_slice(), 0), (&[2, 3], 1)] {
        c.set_view(2, alive);
        for record in &records {
            c.apply(1, 2, record);
        }
        c.node(2).engine.shard_state.handle_peer_disconnect(
            EngineCluster::peer_index(1),
            incarnation_of(1),
            now,
        );
        assert_eq!(read_session_records(&mut c, 2, 3).len(), expected_relayed);
    }
}

fn session_records(records: &[ReplicationRecord]) -> Vec<SessionRecord> {
    records
        .iter()
        .filter_map(
            |record| if let ReplicationRecord::Session(session) = record { Some(*session) } else { None },
        )
        .collect()
}

// A closing replica loses its tuple to a deferred record of an older connection before its FINs are replicated.
// Fails if the node keeps the FINs to itself when the session returns, so that the owner never sees the close.
#[test]
fn displaced_replica_reports_its_close_on_return() {
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, tcp(true, 4000, 80, SYN, 900_000, 0, 0));
    c.node(1).verdict(IN, tcp(false, 4000, 80, RST | ACK, 0, 900_001, 0));
    let older = ReplicationRecord::Session(read_session_records(&mut c, 1, 3)[0]);
    c.node(2).connect(4000, 80);
    let exchange = |c: &mut EngineCluster, from, to| {
        c.read_records(from, to).iter().for_each(|record| _ = c.apply(from, to, record));
    };
    exchange(&mut c, 2, 3);
    c.apply(1, 3, &older);
    c.node(3).verdict(OUT, tcp(true, 4000, 80, FIN | ACK, 1001, 5001, 0));
    c.node(3).verdict(IN, tcp(false, 4000, 80, FIN | ACK, 5001, 1002, 0));
    c.node(3).wait_ms(10);
    assert_eq!(c.node(3).only_session().id.origin_node, 1, "the older connection has the lower ID");
    for (from, to) in [(3, 2), (2, 3), (3, 2)] {
        exchange(&mut c, from, to);
    }
    assert_eq!(c.node(2).only_session().state, State::TimeWait);
}
