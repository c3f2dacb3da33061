//! Tests for collisions, in which two nodes create a session for the same tuple
//! (`docs/internals/replication.md#collisions`).

use super::*;
use crate::session::record::{DirectionState, SessionId};
use crate::session::replica::SessionRecord;
use proptest::prelude::*;

/// The state of the existing session on the node that receives the colliding one.
#[derive(Clone, Copy, PartialEq, Debug)]
enum ExistingState {
    Unreplied,
    Live,
    Closing,
}

/// Sends these segments through a new node, and returns the replication record of the resulting session.
fn record_after_segments(node: u16, segments: &[(bool, u8, u32, u32)]) -> SessionRecord {
    let mut lab = EngineLab::for_node(node, POLICY);
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    for (from_client, flags, seq, ack) in segments {
        let port = if *from_client { OUT } else { IN };
        lab.verdict(port, tcp(*from_client, 4000, 80, *flags, *seq, *ack, 0));
    }
    lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(0), lab.now).unwrap()
}

fn record_in_state(node: u16, existing: ExistingState) -> SessionRecord {
    let all = [
        (true, SYN, 1000, 0),
        (false, SYN | ACK, 5000, 1001),
        (true, ACK, 1001, 5001),
        (true, FIN | ACK, 1001, 5001),
        (false, FIN | ACK, 5001, 1002),
    ];
    let n = match existing {
        ExistingState::Unreplied => 1,
        ExistingState::Live => 3,
        ExistingState::Closing => 5,
    };
    record_after_segments(node, &all[..n])
}

#[test]
fn winner_matches_collision_table() {
    // Fails if any case deviates from the collision table. Nodes would then disagree about which session has
    // the tuple.
    for existing in [ExistingState::Unreplied, ExistingState::Live, ExistingState::Closing] {
        for (names_predecessor, received_is_lower, same_syn) in [false, true]
            .into_iter()
            .flat_map(|a| [false, true].map(|b| (a, b)))
            .flat_map(|(a, b)| [false, true].map(|c| (a, b, c)))
        {
            let (existing_origin, sender) = if received_is_lower { (3, 1) } else { (1, 3) };
            let mut c = EngineCluster::new(3);
            let old = record_in_state(existing_origin, existing);
            assert_eq!(c.apply(existing_origin, 2, &ReplicationRecord::Session(old)), ApplyOutcome::New);
            let mut new =
                record_after_segments(sender, &[(true, SYN, if same_syn { 1000 } else { 90_000 }, 0)]);
            new.origin.superseded_session = names_predecessor.then_some(old.origin.id);
            let outcome = c.apply(sender, 2, &ReplicationRecord::Session(new));
            let replaces_closed = existing == ExistingState::Closing && (names_predecessor || !same_syn);
            let new_wins = received_is_lower
                || replaces_closed
                || (names_predecessor && existing == ExistingState::Unreplied);
            let expected: SessionId = if new_wins { new.origin.id } else { old.origin.id };
            let s = c.node(2).only_session();
            let case = format!(
                "{existing:?}, names it: {names_predecessor}, lower: {received_is_lower}, same SYN: {same_syn}"
            );
            assert_eq!(s.id, expected, "{case}: {outcome:?}");
            let merged = s.directions[1].tcp_state.tcp_tracking_flags != 0;
            let same_connection = same_syn && !names_predecessor;
            assert_eq!(
                merged,
                existing != ExistingState::Unreplied && (!new_wins || same_connection),
                "{case}"
            );
        }
    }
}

#[test]
fn simultaneous_open_merges_into_one_session() {
    // Fails if the directions of the two sessions are paired by index instead of by tuple.
    let policy = format!(
        "{POLICY}{}",
        POLICY[POLICY.find("[[rule]]").unwrap()..]
            .replace("\"outside\"", "\"x\"")
            .replace("\"inside\"", "\"outside\"")
            .replace("\"x\"", "\"inside\"")
            .split("[[application]]")
            .next()
            .unwrap()
    );
    let mut c = EngineCluster::with_policy(2, &policy);
    assert_eq!(c.node(1).verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0)), Verdict::Transmit(IN));
    assert_eq!(c.node(2).verdict(IN, tcp(false, 4000, 80, SYN, 5000, 0, 0)), Verdict::Transmit(OUT));
    c.replicate();
    for node in 1..=2 {
        let s = c.node(node).only_session();
        assert_eq!((s.id.origin_node, s.state), (1, State::SynReceived), "node {node}");
        assert_eq!(s.directions.map(|w| w.tcp_state.isn), [1000, 5000], "node {node}");
        assert_eq!(s.directions.map(|w| w.packets), [1, 1], "node {node}");
    }
    assert_eq!(c.verified_fields()[0], c.verified_fields()[1]);
}

#[test]
fn asymmetric_handshake_establishes_one_session() {
    // Fails if an ACK is forgotten because it arrives before the record of the SYN-ACK that it acknowledges.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0));
    c.replicate();
    assert_eq!(c.node(2).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0)), Verdict::Transmit(OUT));
    // The client's ACK arrives before node 2's record.
    assert_eq!(c.node(1).verdict(OUT, tcp(true, 4000, 80, ACK, 1001, 5001, 0)), Verdict::Transmit(IN));
    c.replicate();
    for node in 1..=2 {
        assert_eq!(c.node(node).only_session().state, State::Established, "node {node}");
    }
    assert_eq!(c.verified_fields()[0], c.verified_fields()[1]);
}

#[test]
fn half_open_replica_allows_new_syn() {
    // Fails if a SYN is dropped because a stale replica shows that an earlier SYN was already answered.
    let mut c = EngineCluster::new(2);
    c.node(1).verdict(OUT, tcp(true, 4000, 80, SYN, 1000, 0, 0));
    c.node(1).verdict(IN, tcp(false, 4000, 80, SYN | ACK, 5000, 1001, 0));
    c.replicate();
    assert_eq!(c.node(2).only_session().state, State::SynReceived);
    for seq in [90_000, 1000] {
        assert_eq!(
            c.node(2).verdict(OUT, tcp(true, 4000, 80, SYN, seq, 0, 0)),
            Verdict::Transmit(IN),
            "{seq}"
        );
    }
}

#[test]
fn syn_after_close_replaces_session_everywhere() {
    // Fails if the closed session, or a late update of its TCP state, blocks the new session (J6).
    let mut c = EngineCluster::new(3);
    for (from_client, flags, seq, ack) in [
        (true, SYN, 1000, 0),
        (false, SYN | ACK, 5000, 1001),
        (true, ACK, 1001, 5001),
        (true, FIN | ACK, 1001, 5001),
        (false, FIN | ACK, 5001, 1002),
        (true, ACK, 1002, 5002),
    ] {
        let port = if from_client { OUT } else { IN };
        c.node(1).verdict(port, tcp(from_client, 4000, 80, flags, seq, ack, 0));
    }
    let old = c.node(1).only_session().id;
    c.replicate();
    assert_eq!(c.node(2).verdict(OUT, tcp(true, 4000, 80, SYN, 70_000, 0, 0)), Verdict::Transmit(IN));
    c.replicate();
    for node in 1..=3 {
        let s = c.node(node).only_session();
        assert_eq!((s.id.origin_node, s.state), (2, State::SynSent), "node {node}");
        assert_ne!(s.id, old);
    }
    assert!(c.verified_fields().iter().all(|f| f[0].superseded_id == Some(old)));
}

#[test]
fn newer_established_connection_wins_collision() {
    // Fails if the lower session ID always wins, which would block the newer connection that the hosts are
    // now using. Also fails if an unanswered SYN is enough to win.
    let live_record = |node, seq: u32, n: usize| {
        let all =
            [(true, SYN, seq, 0), (false, SYN | ACK, seq + 4000, seq + 1), (true, ACK, seq + 1, seq + 4001)];
        record_after_segments(node, &all[..n])
    };
    for (existing_origin, sender) in [(1, 3), (3, 1)] {
        for (segment_count, more_recent) in [(3, "told"), (3, "found"), (1, "told"), (3, "neither")] {
            let mut c = EngineCluster::new(3);
            let existing =
                SessionRecord { idle_ms: 1_000, age_ms: 60_000, ..live_record(existing_origin, 1_000, 3) };
            assert_eq!(c.apply(existing_origin, 2, &ReplicationRecord::Session(existing)), ApplyOutcome::New);
            let idle_ms = match more_recent {
                "told" => 100,
                "found" => 50_000,
                _ => 1_100,
            };
            let received =
                SessionRecord { idle_ms, age_ms: 60_000, ..live_record(sender, 90_000, segment_count) };
            let outcome = c.apply(sender, 2, &ReplicationRecord::Session(received));
            let received_wins = match (segment_count, more_recent) {
                (3, "told") => true,
                (3, "found") => false,
                _ => sender < existing_origin,
            };
            let expected = if received_wins { received.origin.id } else { existing.origin.id };
            assert_eq!(
                c.node(2).only_session().id,
                expected,
                "{existing_origin} {sender} {segment_count} {more_recent}: {outcome:?}"
            );
        }
    }
}

/// A node that answers with a deletion must also send the session that now has the tuple. The peer could not
/// install that session when it first arrived, and has discarded it by the time of the answer.
#[test]
fn lagging_peer_receives_current_session_for_tuple() {
    let connection = |seq: u32| {
        [
            (true, SYN, seq, 0),
            (false, SYN | ACK, seq + 50_000, seq + 1),
            (true, ACK, seq + 1, seq + 50_001),
            (true, FIN | ACK, seq + 1, seq + 50_001),
            (false, FIN | ACK, seq + 50_001, seq + 2),
        ]
    };
    let mut c = EngineCluster::new(2);
    let run_connection = |c: &mut EngineCluster, seq: u32| {
        for (from_client, flags, seq, ack) in connection(seq) {
            let port = if from_client { OUT } else { IN };
            c.node(1).verdict(port, tcp(from_client, 4000, 80, flags, seq, ack, 0));
        }
    };
    run_connection(&mut c, 1_000);
    c.replicate();
    let first = c.node(2).only_session().id;
    run_connection(&mut c, 2_000_000);
    run_connection(&mut c, 4_000_000);
    let third = c.node(1).only_session().id;
    // Node 2 lags behind, and receives only the last session.
    for record in c.read_records(1, 2) {
        if matches!(record, ReplicationRecord::Session(session) if session.origin.id == third) {
            assert_eq!(c.apply(1, 2, &record), ApplyOutcome::Corrected);
        }
    }
    assert_eq!(c.node(2).only_session().id, first);
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(61_000));
    c.replicate();
    assert_eq!(c.node(2).only_session().id, third);
    assert_eq!(c.node(1).only_session().id, third);
}

fn direction_state() -> impl Strategy<Value = DirectionState> {
    // The numbers span less than half the sequence space, centred on the wraparound. 0 means unknown.
    let seq_number =
        || prop_oneof![1 => Just(0u32), 5 => (0..0x3fff_ffffu32).prop_map(|n| n.wrapping_sub(0x1fff_ffff))];
    (0..128u8, seq_number(), seq_number(), seq_number(), 0..1_000_000u32, 0..9u16, 0..15u8).prop_map(
        |(tcp_tracking_flags, seq_max, ack_max, window_right_edge, window_max, mss, window_scale_plus_1)| {
            let isn = 7;
            DirectionState {
                seq_max,
                ack_max,
                window_right_edge,
                window_max,
                isn,
                mss,
                tcp_tracking_flags,
                window_scale_plus_1,
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if merging depends on the order, or if repeating a merge changes the result.
    #[test]
    fn merge_is_commutative_associative_and_idempotent(a in direction_state(), b in direction_state(), c in direction_state()) {
        let merged = |a: &DirectionState, b: &DirectionState| {
            let mut sum = *a;
            sum.merge(b);
            sum
        };
        prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        let ab = merged(&a, &b);
        prop_assert_eq!(merged(&ab, &b), ab);
        prop_assert_eq!(merged(&ab, &a), ab);
    }
}
