//! Regression tests for histories that left a session on some nodes but not on others.

use super::*;
use crate::session::EndReason;
use crate::session::record::DirectionState;
use crate::session::replica::{DeletionRecord, SessionRecord};
use crate::session::tcp::track_flag;

/// Reads the pending records from `from` to `to`, split into session updates and deletions.
fn read_split_records(
    c: &mut EngineCluster,
    from: u16,
    to: u16,
) -> (Vec<SessionRecord>, Vec<DeletionRecord>) {
    let (mut sessions, mut deletions) = (Vec::new(), Vec::new());
    for record in c.read_records(from, to) {
        match record {
            ReplicationRecord::Session(session) => sessions.push(session),
            ReplicationRecord::Deletion(deletion) => deletions.push(deletion),
        }
    }
    (sessions, deletions)
}

fn clear_all(c: &mut EngineCluster) {
    for lab in &mut c.nodes {
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    }
}

/// Exchanges records and runs the sweep until all pending and deferred records are processed.
fn replicate_and_sweep(c: &mut EngineCluster) {
    for _ in 0..3 {
        c.replicate();
        c.nodes.iter_mut().for_each(|lab| lab.engine.sweep_expired(lab.now));
    }
    c.replicate();
}

#[test]
fn replied_collision_loser_is_deleted_everywhere() {
    // Two nodes create a session for one UDP flow, and the loser (the higher ID) sees a reply. The winner is
    // cleared before it reaches the losing node. Fails if that node alone keeps its session.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.node(2).verdict(IN, udp(false, 4000, 7777, 1));
    // Node 3 receives both sessions and deletes the loser. Node 2 never receives the winner before it is
    // cleared.
    for from in [1, 2] {
        for record in c.read_records(from, 3) {
            c.apply(from, 3, &record);
        }
    }
    let deletions = read_split_records(&mut c, 3, 2).1;
    assert_eq!(deletions.len(), 1);
    let now = c.node(1).now;
    c.node(1).engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), now);
    assert_eq!(c.apply(3, 2, &ReplicationRecord::Deletion(deletions[0])), ApplyOutcome::Merged);
    replicate_and_sweep(&mut c);
    assert_eq!(c.session_counts(), [0, 0, 0]);
}

#[test]
fn collision_loser_receives_winning_session() {
    // Two nodes create a session for the same tuple. A peer must send the losing node the winning session as
    // well as the deletion, or that node is left with no session.
    let mut c = EngineCluster::new(3);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    for record in c.read_records(1, 2) {
        c.apply(1, 2, &record);
    }
    c.read_records(1, 3);
    c.node(3).verdict(OUT, udp(true, 4000, 7777, 1));
    // Node 1 dies before node 3 receives its session.
    c.set_view(2, &[2, 3]);
    c.set_view(3, &[2, 3]);
    for record in c.read_records(3, 2) {
        c.apply(3, 2, &record);
    }
    let (sessions, deletions) = read_split_records(&mut c, 2, 3);
    assert_eq!((sessions.len(), deletions.len()), (1, 1));
    assert_eq!(sessions[0].origin.id.origin_node, 1);
}

#[test]
fn rejected_deletion_is_answered_with_session() {
    // Fails if a node rejects a deletion without sending its own state. Other nodes that deleted the session
    // based on outdated state would never get it back.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    c.replicate();
    let s = c.node(1).only_session();
    let (id, tuple) = (s.id, s.directions[0].tuple);
    let premature_deletion = DeletionRecord {
        id,
        tuple,
        reason: EndReason::Superseded,
        claim: None,
        idle_ms: 0,
        tcp_tracking_flags: [track_flag::SYN, 0],
    };
    // Node 2 has removed the session and considers it ended.
    let now = c.node(2).now;
    c.set_view(2, &[2]);
    c.node(2).engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), now);
    c.read_records(2, 1);
    c.read_records(2, 3);
    c.set_view(2, &[1, 2, 3]);
    assert_eq!(c.apply(2, 1, &ReplicationRecord::Deletion(premature_deletion)), ApplyOutcome::Corrected);
    assert_eq!(c.apply(2, 3, &ReplicationRecord::Deletion(premature_deletion)), ApplyOutcome::Corrected);
    assert_eq!(read_split_records(&mut c, 1, 2).0.len(), 1);
}

#[test]
fn superseded_outcome_is_independent_of_order() {
    // Fails if the outcome depends on whether the update or the deletion arrives first. TCP state must count
    // equally in both orders.
    let flag_cases =
        [[track_flag::SYN, 0], [track_flag::SYN | track_flag::FIN, track_flag::SYN | track_flag::FIN]];
    for flags in flag_cases {
        let closing = flags[1] != 0;
        let sessions_left = |update_first: bool| {
            let mut c = EngineCluster::new(2);
            c.node(1).connect(4000, 80);
            let session = read_split_records(&mut c, 1, 2).0[0];
            let (id, tuple) = (session.origin.id, session.origin.tuple);
            let deletion = DeletionRecord {
                id,
                tuple,
                reason: EndReason::Superseded,
                claim: None,
                idle_ms: 0,
                tcp_tracking_flags: flags,
            };
            let records = [ReplicationRecord::Session(session), ReplicationRecord::Deletion(deletion)];
            let order = if update_first { [0, 1] } else { [1, 0] };
            order.iter().for_each(|n| {
                c.apply(1, 2, &records[*n]);
            });
            c.node(2).sessions().len()
        };
        assert_eq!(sessions_left(true), usize::from(!closing), "copy first, {flags:?}");
        assert_eq!(sessions_left(false), usize::from(!closing), "end first, {flags:?}");
    }
}

#[test]
fn several_records_per_tuple_can_be_deferred() {
    // Three sessions collide on one tuple, and two of them are deferred. When the others are cleared, the
    // remaining one must be installed. Fails if only one record per tuple can be deferred.
    let mut c = EngineCluster::new(3);
    let mut records = Vec::new();
    for (node, seq) in [(1, 1000), (2, 50_000), (3, 90_000)] {
        let mut lab = EngineLab::for_node(node, POLICY);
        lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
        lab.verdict(OUT, tcp(true, 4000, 80, SYN, seq, 0, 0));
        records.push(
            lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(0), lab.now).unwrap(),
        );
    }
    // Node 2 receives sessions from nodes 1 and 3, and a third from an incarnation that no longer exists.
    let mut orphan = records[1];
    orphan.origin.id.origin_node = 9;
    for (from, session) in [(1, records[0]), (3, records[2]), (1, orphan)] {
        c.apply(from, 2, &ReplicationRecord::Session(session));
    }
    assert_eq!(c.node(2).only_session().id.origin_node, 1);
    for session in [records[0], orphan] {
        let (id, tuple) = (session.origin.id, session.origin.tuple);
        let deletion = DeletionRecord {
            id,
            tuple,
            reason: EndReason::Cleared,
            claim: None,
            idle_ms: 0,
            tcp_tracking_flags: [track_flag::SYN, 0],
        };
        c.apply(1, 2, &ReplicationRecord::Deletion(deletion));
        let lab = c.node(2);
        lab.engine.sweep_expired(lab.now);
    }
    assert_eq!(c.node(2).only_session().id.origin_node, 3);
}

#[test]
fn creator_accepts_session_it_discarded() {
    // Fails if a node assumes that a session it created has ended just because it no longer has it. The
    // session was removed locally while another node owned it, and is still in use.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    // Node 1 is not in sync, so node 2 owns the session. Packets go through node 2, and node 1 receives no
    // updates.
    c.set_view(1, &[2]);
    c.set_view(2, &[2]);
    for _ in 0..400 {
        for lab in &mut c.nodes {
            lab.wait_ms(1_000);
        }
        c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    }
    assert_eq!(c.session_counts(), [0, 1]);
    c.read_records(2, 1);
    c.set_view(1, &[1, 2]);
    c.set_view(2, &[1, 2]);
    let lab = c.node(2);
    let session =
        lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(0), lab.now).unwrap();
    assert_eq!(c.apply(2, 1, &ReplicationRecord::Session(session)), ApplyOutcome::New);
    replicate_and_sweep(&mut c);
    assert_eq!(c.session_counts(), [1, 1]);
}

#[test]
fn closing_session_does_not_displace_live_one() {
    // Fails if a returning node's closed session, which has the lower ID, displaces a new connection on the
    // same tuple.
    let mut c = EngineCluster::new(2);
    for (from_client, flags, seq, ack) in [
        (true, SYN, 1000, 0),
        (false, SYN | ACK, 5000, 1001),
        (true, ACK, 1001, 5001),
        (true, FIN | ACK, 1001, 5001),
        (false, FIN | ACK, 5001, 1002),
    ] {
        let port = if from_client { OUT } else { IN };
        c.node(1).verdict(port, tcp(from_client, 4000, 80, flags, seq, ack, 0));
    }
    // Node 2 never received that session.
    for (from_client, flags, seq, ack) in
        [(true, SYN, 70_000, 0), (false, SYN | ACK, 80_000, 70_001), (true, ACK, 70_001, 80_001)]
    {
        let port = if from_client { OUT } else { IN };
        c.node(2).verdict(port, tcp(from_client, 4000, 80, flags, seq, ack, 0));
    }
    replicate_and_sweep(&mut c);
    for node in 1..=2 {
        let s = c.node(node).only_session();
        assert_eq!((s.id.origin_node, s.state), (2, State::Established), "node {node}");
    }
    clear_all(&mut c);
    replicate_and_sweep(&mut c);
    assert_eq!(c.session_counts(), [0, 0]);
}

#[test]
fn denied_replica_ends_on_new_owner() {
    // Fails if a replica is evaluated only on arrival. A node that may not end the session then would never
    // end it after becoming the owner.
    let mut c = EngineCluster::new(2);
    c.node(2).set_policy(&POLICY.replace("action = \"permit\"", "action = \"deny\""));
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    c.node(2).wait_ms(3_000);
    assert_eq!(c.session_counts(), [1, 1]);
    c.set_view(2, &[2]);
    c.node(2).wait_ms(3_000);
    assert_eq!(c.session_counts(), [1, 0]);
}

#[test]
fn resync_scans_tombstones_from_sequence_number() {
    // Fails if the scan omits a tombstone at or after the given sequence number, or includes an older one.
    let mut c = EngineCluster::new(2);
    for sport in 4000..4006 {
        c.node(1).verdict(OUT, udp(true, sport, 7777, 1));
    }
    let mut heads = Vec::new();
    for port in 4000..4006 {
        let one = PortFilter { first_port: port, last_port: port };
        let filter = SessionFilter { source_port: Some(one), ..Default::default() };
        let lab = c.node(1);
        heads.push(lab.engine.shard_state.change_log_head());
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, lab.now);
    }
    let lab = c.node(1);
    for (n, since_seq) in heads.iter().enumerate() {
        let (mut ports, mut cursor) = (Vec::new(), Some(0));
        while let Some(at) = cursor {
            cursor = lab.engine.shard_state.replica_reader().scan_deletions(
                at,
                4,
                *since_seq,
                lab.now,
                &mut |deletion| ports.push(deletion.tuple.src_port),
            );
        }
        assert_eq!(ports, (4000 + n as u16..4006).collect::<Vec<_>>());
    }
}

#[test]
fn rejected_deletion_still_merges_tcp_flags() {
    // Fails if the TCP flags in a rejected deletion are discarded. The two nodes would then decide based on
    // different state.
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    let s = c.node(1).only_session();
    let before = s.directions.map(|w| w.tcp_state);
    let (id, tuple) = (s.id, s.directions[0].tuple);
    let flags = [track_flag::FIN, 0];
    let deletion = DeletionRecord {
        id,
        tuple,
        reason: EndReason::Superseded,
        claim: None,
        idle_ms: 0,
        tcp_tracking_flags: flags,
    };
    assert_eq!(c.apply(2, 1, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Corrected);
    let after = c.node(1).only_session().directions.map(|w| w.tcp_state);
    assert_eq!(
        after,
        [
            DirectionState {
                tcp_tracking_flags: before[0].tcp_tracking_flags | track_flag::FIN,
                ..before[0]
            },
            before[1]
        ]
    );
}

#[test]
fn owner_replicates_revived_session() {
    // Fails if the owner does not replicate the revived session. A node that has removed its replica accepts
    // it again only from the owner.
    let mut c = EngineCluster::new(3);
    c.node(2).verdict(OUT, udp(true, 4000, 7777, 1));
    c.replicate();
    // The session is idle beyond its timeout on all nodes, and on node 1 also beyond the extra time that a
    // replica waits.
    let timeout_ms =
        u64::from(c.node(2).only_session().idle_timeout.and_then(|t| t.timeout_ms).unwrap() as u32);
    for (node, late_ms) in [(1, 1_000_000), (2, 1_000), (3, 1_000)] {
        c.node(node).now.0 += timeout_ms + late_ms;
    }
    for _ in 0..10 {
        c.node(1).wait_ms(1_000);
    }
    assert_eq!(c.session_counts()[0], 0);
    c.node(3).verdict(OUT, udp(true, 4000, 7777, 1));
    replicate_and_sweep(&mut c);
    assert_eq!(c.session_counts(), [1, 1, 1]);
}

#[test]
fn deletion_accepted_on_local_evidence_is_relayed() {
    // Fails if a node that saw a RST accepts an early deletion without relaying it. The other nodes have not
    // seen the RST, so they would keep the session.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    c.replicate();
    let s = c.node(1).only_session();
    let (id, tuple) = (s.id, s.directions[0].tuple);
    let seq = s.directions[0].tcp_state.seq_max;
    c.node(2).verdict(OUT, tcp(true, 4000, 80, RST, seq, 0, 0));
    assert_eq!(c.node(2).only_session().state, State::Reset);
    let premature_deletion = DeletionRecord {
        id,
        tuple,
        reason: EndReason::Superseded,
        claim: None,
        idle_ms: 0,
        tcp_tracking_flags: [track_flag::SYN, 0],
    };
    assert_eq!(c.apply(3, 2, &ReplicationRecord::Deletion(premature_deletion)), ApplyOutcome::Merged);
    replicate_and_sweep(&mut c);
    assert_eq!(c.session_counts(), [0, 0, 0]);
}

/// The TCP flags recorded for each direction once both sides have closed the connection.
const CLOSED_FLAGS: u8 = track_flag::SYN | track_flag::SYN_ACKED | track_flag::FIN | track_flag::FIN_ACKED;

#[test]
fn deferred_record_from_dead_node_is_relayed() {
    // Node 3 sees the close, reports it to node 2 before node 2 has the session, and dies. Fails if node 2
    // does not relay the close, so that the session stays open on its owner.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    let initial = read_split_records(&mut c, 1, 2).0[0];
    let mut closing = initial;
    closing.direction_states.iter_mut().for_each(|direction| direction.tcp_tracking_flags |= CLOSED_FLAGS);
    assert_eq!(
        c.apply(3, 2, &ReplicationRecord::Session(closing)),
        ApplyOutcome::Refused(PeerRecordRefusal::NotFromOrigin)
    );
    c.set_view(2, &[1, 2]);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.handle_peer_death(EngineCluster::peer_index(3), incarnation_of(3), now);
    assert_eq!(c.apply(1, 2, &ReplicationRecord::Session(initial)), ApplyOutcome::New);
    let relayed = read_split_records(&mut c, 2, 1).0;
    assert!(
        relayed.iter().any(|session| session
            .direction_states
            .iter()
            .all(|direction| direction.has_flags(CLOSED_FLAGS))),
        "{relayed:?}"
    );
}

#[test]
fn deletion_is_relayed_to_owner() {
    // Fails if the owner keeps a session that other nodes know has ended. The sender of the deletion may have
    // lost contact with the owner, or may have forgotten the deletion.
    let mut c = EngineCluster::new(3);
    c.node(1).connect(4000, 80);
    let initial = read_split_records(&mut c, 1, 2).0[0];
    c.apply(1, 2, &ReplicationRecord::Session(initial));
    let (id, tuple) = (initial.origin.id, initial.origin.tuple);
    let deletion = DeletionRecord {
        id,
        tuple,
        reason: EndReason::Superseded,
        claim: None,
        idle_ms: 0,
        tcp_tracking_flags: [CLOSED_FLAGS; 2],
    };
    assert_eq!(c.apply(3, 2, &ReplicationRecord::Deletion(deletion)), ApplyOutcome::Merged);
    assert_eq!(read_split_records(&mut c, 2, 1).1.len(), 1);
}
