//! Tests for which node expires a session, and when (`docs/internals/replication.md#who-decides`).

use super::*;
use crate::engine::replica_grace_period_ms;
use crate::session::EndReason;

/// Returns a policy with a UDP timeout of 20 s.
fn short_udp_policy() -> String {
    format!("{POLICY}\n[timeouts]\nudp = 20")
}

const TIMEOUT_MS: u64 = 20_000;

fn max_staleness_ms() -> u64 {
    replica_grace_period_ms(TIMEOUT_MS as u32, 100).into()
}

#[test]
fn unshared_session_expires_on_time_everywhere() {
    // Fails if the owner delays or queries peers for a session that only it has forwarded, or if a replica
    // expires on its own.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(TIMEOUT_MS);
    assert_eq!(c.session_counts(), [1, 1, 1]);
    c.node(1).now.0 += 1;
    assert_eq!(c.node(1).sessions().len(), 0, "a lookup takes it for expired at once");
    c.wait_ms(1_200);
    assert_eq!(c.session_counts(), [0, 0, 0]);
    assert_eq!(c.node(1).engine.shard_state.counters().replication.idle_queries, 0);
    let discarded: u64 =
        c.nodes.iter().map(|l| l.engine.shard_state.counters().replication.replicas_discarded).sum();
    assert_eq!(discarded, 0, "the owner's word ended it, not the bound");
}

#[test]
fn owner_queries_peers_before_expiring_shared_session() {
    // Fails if the owner expires the session without an idle query. The latest packet on node 2 is too recent
    // to have been replicated.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.wait_ms(4_000);
    c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    // Node 2 does not run its sweep, so that packet is never replicated.
    let remaining_ms = TIMEOUT_MS - 4_000 + 1_500;
    c.node(2).now.0 += remaining_ms;
    c.node(1).wait_ms(remaining_ms);
    c.resolve_idle_queries();
    assert_eq!(c.session_counts(), [1, 1]);
    assert_eq!(c.node(1).engine.shard_state.counters().replication.idle_queries, 1);
    c.wait_ms(4_000 + 1_500);
    assert_eq!(c.session_counts(), [0, 0]);
    assert_eq!(c.node(1).engine.shard_state.counters().sessions_ended_by_reason[EndReason::Aged as usize], 1);
    assert_eq!(c.node(2).engine.shard_state.counters().sessions_ended_by_reason[EndReason::Aged as usize], 0);
}

#[test]
fn last_activity_is_replicated_within_seconds() {
    // Fails if an update needs a further packet after the refresh interval. The counters, sequence numbers
    // and last-seen time of an idle session would then be lost with the node. Also fails if every pause sends
    // an update.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    // The first two packets are replicated at once.
    for _ in 0..2 {
        c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    }
    c.wait_ms(1_000);
    for _ in 0..8 {
        c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    }
    c.wait_ms(3_000);
    assert_eq!(c.node(2).only_session().directions[0].packets, 2, "it may go on yet");
    c.wait_ms(3_000);
    assert_eq!(c.node(2).only_session().directions[0].packets, 10);
    let head_before = c.node(1).engine.shard_state.change_log_head();
    for _ in 0..8 {
        c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
        c.wait_ms(1_000);
    }
    assert!(
        c.node(1).engine.shard_state.change_log_head() - head_before <= 2,
        "at most once in five seconds"
    );
}

#[test]
fn replica_expires_after_staleness_bound_without_tombstone() {
    // Fails if a replica is removed at the plain timeout or never, or if its removal is replicated as a
    // deletion.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    let advance_replica = |c: &mut EngineCluster, ms| c.node(2).wait_ms(ms);
    // A replicated timestamp is always at least 1 ms in the past.
    advance_replica(&mut c, TIMEOUT_MS + max_staleness_ms() - 1);
    assert_eq!(c.node(2).sessions().len(), 1);
    // The replica still exists, but other nodes need not have it. Verification must report it as idle, not as
    // missing or live.
    let (mut live, mut idle) = (Vec::new(), Vec::new());
    let lab = c.node(2);
    (0..VERIFY_BUCKETS).for_each(|bucket| {
        lab.engine.shard_state.inspector().collect_sessions_in_digest_bucket(
            bucket,
            0,
            u32::MAX,
            lab.now,
            &mut live,
            &mut idle,
        );
    });
    assert_eq!((live.len(), idle), (0, vec![lab.only_session().id]));
    advance_replica(&mut c, 1_100);
    assert_eq!(c.node(2).engine.shard_state.inspector().table_summary().in_use, 0);
    assert_eq!(
        (
            c.node(2).engine.shard_state.change_log_head(),
            c.node(2).engine.shard_state.replica_reader().local_and_received_tombstone_counts()
        ),
        (1, (0, 0))
    );
    assert_eq!(c.node(2).engine.shard_state.counters().replication.replicas_discarded, 1);
}

#[test]
fn flow_through_replicas_outlives_owner() {
    // Fails if the new owner considers only its own packets for ageing, or if sessions disappear with their
    // dead owner.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    for round in 0..10 {
        c.wait_ms(TIMEOUT_MS * 8 / 10);
        if round == 4 {
            c.nodes[0].engine.shard_state.set_ageing_suspended(true);
            for node in 2..=3 {
                c.set_view(node, &[2, 3]);
                let now = c.node(node).now;
                c.node(node).engine.shard_state.handle_peer_death(
                    EngineCluster::peer_index(1),
                    incarnation_of(1),
                    now,
                );
            }
        }
        let via_node = 2 + u16::from(round % 2 == 1);
        let v = c.node(via_node).verdict(OUT, udp(true, 4000, 7777, 1));
        assert_eq!(v, Verdict::Transmit(IN), "round {round}");
        assert_eq!(
            c.node(via_node).engine.shard_state.counters().sessions_created,
            0,
            "round {round}: a session of its own"
        );
    }
    let (on_node_2, on_node_3) = (c.node(2).only_session(), c.node(3).only_session());
    assert_eq!((on_node_2.owner, on_node_2.id.origin_node), (on_node_3.owner, 1));
    assert_ne!(on_node_2.owner, Some(incarnation_of(1)));
    c.wait_ms(TIMEOUT_MS + max_staleness_ms() + 2_500);
    assert_eq!(c.session_counts()[1..], [0, 0]);
}

#[test]
fn new_owner_allows_for_unreplicated_packets() {
    // Fails if the new owner expires the session at the plain timeout, although the dead owner may have
    // forwarded later packets.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.set_view(2, &[2]);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.handle_peer_death(EngineCluster::peer_index(1), incarnation_of(1), now);
    c.node(2).wait_ms(TIMEOUT_MS + max_staleness_ms() - 100);
    assert_eq!(c.node(2).verdict(OUT, udp(true, 4000, 7777, 1)), Verdict::Transmit(IN));
    assert_eq!(c.node(2).engine.shard_state.counters().sessions_created, 0);
}

#[test]
fn newer_packet_overrides_expiry_everywhere() {
    // Fails if an expiry is treated as final. The flow would then have two owners that each see only some of
    // its packets.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 15_000);
    c.node(3).verdict(OUT, udp(true, 4000, 7777, 1));
    // That packet is not replicated, so the owner expires the session.
    c.nodes.iter_mut().for_each(|lab| lab.now.0 += 6_000);
    c.node(1).wait_ms(1_500);
    assert_eq!(c.node(1).sessions().len(), 0);
    for record in c.read_records(1, 2).into_iter().chain(c.read_records(1, 3)).collect::<Vec<_>>() {
        c.apply(1, 2, &record);
    }
    assert_eq!(c.node(2).sessions().len(), 0, "who has seen nothing younger believes it");
    c.replicate();
    c.wait_ms(100);
    assert_eq!(c.session_counts(), [1, 1, 1]);
    assert!(c.node(1).engine.shard_state.counters().replication.revived > 0);
}

#[test]
fn expiry_from_non_owner_has_no_effect() {
    // Fails if a peer other than the owner can expire a session.
    let mut c = EngineCluster::with_policy(3, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    let s = c.node(1).only_session();
    c.node(2).wait_ms(10);
    let mut deletion = crate::session::replica::DeletionRecord {
        id: s.id,
        tuple: s.directions[0].tuple,
        reason: EndReason::Aged,
        claim: None,
        idle_ms: 5,
        tcp_tracking_flags: [0; 2],
    };
    assert_eq!(
        c.apply(3, 2, &ReplicationRecord::Deletion(deletion)),
        ApplyOutcome::Refused(PeerRecordRefusal::NotOwner)
    );
    deletion.idle_ms = 1_000_000;
    assert_eq!(
        c.apply(3, 2, &ReplicationRecord::Deletion(deletion)),
        ApplyOutcome::Corrected,
        "it knows of younger packets"
    );
    assert_eq!(c.apply(3, 1, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Corrected);
    assert_eq!(c.session_counts(), [1, 1, 1]);
}

#[test]
fn suspended_ageing_expires_nothing() {
    // Fails if a node that stalled expires sessions before it has applied its backlog of records.
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.node(2).verdict(OUT, udp(true, 4001, 7777, 1));
    c.replicate();
    c.node(1).engine.shard_state.set_ageing_suspended(true);
    c.node(1).wait_ms(100_000);
    assert_eq!(c.node(1).sessions().len(), 2);
    c.node(1).engine.shard_state.set_ageing_suspended(false);
    c.node(1).wait_ms(1_500);
    assert_eq!(c.node(1).sessions().len(), 0);
}

#[test]
fn replica_keeps_old_timeout_until_next_packet() {
    // Fails if a replica adopts a shorter timeout immediately, while the owner keeps the old one until the
    // next packet (F7).
    let mut c = EngineCluster::with_policy(2, &short_udp_policy());
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.wait_ms(1_000);
    c.nodes.iter_mut().for_each(|lab| lab.set_policy(&format!("{POLICY}\n[timeouts]\nudp = 4")));
    c.wait_ms(15_000);
    assert_eq!(c.session_counts(), [1, 1]);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(3_000);
    assert_eq!(c.session_counts(), [1, 1]);
    c.wait_ms(3_000);
    assert_eq!(c.session_counts(), [0, 0]);
}

#[test]
fn j21_aggressive_ageing_spares_sessions_active_on_peers() {
    // Fails if aggressive ageing shortens the time that a replica waits for its owner, or if the owner
    // expires a session that other nodes use. The UDP timeout is 60 s, or 40 s during aggressive ageing, and
    // a packet may go unreplicated for 15 s.
    let mut c = EngineCluster::with_policy(2, &format!("{POLICY}\n[timeouts]\nudp = 60"));
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.node(1).verdict(OUT, udp(true, 4001, 7777, 1));
    c.replicate();
    c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    let aggressive =
        TablePressure { aggressive_ageing: true, is_clustered: true, ..TablePressure::default() };
    c.nodes.iter_mut().for_each(|lab| lab.engine.shard_state.set_table_pressure(aggressive));
    for _ in 0..5 {
        c.wait_ms(38_000);
        assert_eq!(c.node(2).verdict(OUT, udp(true, 4000, 7777, 1)), Verdict::Transmit(IN));
    }
    assert_eq!(
        (c.session_counts(), c.node(2).engine.shard_state.counters().sessions_created),
        (vec![1, 1], 0)
    );
    assert_eq!(c.node(1).engine.shard_state.counters().reaped_early.early_ageout, 1);
    c.wait_ms(42_500);
    assert_eq!(c.session_counts(), [0, 0]);
}
