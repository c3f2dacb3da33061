//! Tests for the decisions to save and to restore sessions.

use super::*;

fn restoring_coordinator(members: &[u16]) -> ReplicationCoordinator {
    let mut coordinator = ReplicationCoordinator::new(LOCAL, CONFIG, Now(0));
    coordinator.set_restore_pending(true);
    coordinator.set_members(members, Now(0));
    coordinator
}

// Fails if two nodes that stop together each leave the sessions to the other.
#[test]
fn only_confirmed_successor_prevents_saving() {
    let stopping = Heartbeat { workers_ok: false, ..heartbeat(PEER_B, false, &[LOCAL]) };
    for (answer, expected) in [
        (heartbeat(PEER_B, true, &[]), [Some(false); 2]),
        (stopping, [Some(true); 2]),
        (heartbeat(PEER_B, true, &[LOCAL]), [None, Some(true)]),
        (heartbeat(PEER_B, false, &[]), [None, Some(true)]),
        // A witness holds no sessions.
        (heartbeat(PEER_C, true, &[]), [None, Some(true)]),
    ] {
        let mut departure = synced_coordinator().departure(Now(1_000));
        departure.on_heartbeat(&answer);
        assert_eq!([1_010, 1_100].map(|ms| departure.is_last_node(Now(ms))), expected, "{answer:?}");
    }
}

#[test]
fn peer_behind_witness_counts_as_running() {
    for (seen, is_alone) in [(&[LOCAL][..], true), (&[LOCAL, PEER_B], false)] {
        let (mut coordinator, now) = (restoring_coordinator(&[1, 2]), Now(MEMBER_TIMEOUT_MS));
        coordinator.set_witnesses(&[3], Now(0));
        run_with_heartbeats(&mut coordinator, 0, now.0, &[heartbeat(PEER_C, false, seen)]);
        assert_eq!(coordinator.departure(now).is_last_node(now), Some(is_alone));
        let mut uptimes = PeerUptimes::default();
        uptimes.record(3, 86_400_000, Now(0));
        let expected = if is_alone { RestoreDecision::Restore } else { RestoreDecision::Discard { node: 2 } };
        assert_eq!(uptimes.restore_decision(&coordinator.status(now), 5_000), Some(expected));
    }
}

#[test]
fn restore_awaits_members_and_precedes_sync() {
    let decide =
        |it: &ReplicationCoordinator, ms| PeerUptimes::default().restore_decision(&it.status(Now(ms)), 0);
    assert_eq!(decide(&restoring_coordinator(&[]), 0), None, "the members are not known yet");
    assert_eq!(decide(&restoring_coordinator(&[1]), 0), Some(RestoreDecision::Restore));
    let mut coordinator = restoring_coordinator(&[1, 2]);
    assert_eq!(decide(&coordinator, MEMBER_TIMEOUT_MS - 1), None);
    run_with_heartbeats(&mut coordinator, 0, 4_000, &[]);
    assert_eq!(decide(&coordinator, 4_000), Some(RestoreDecision::Restore));
    assert!(!coordinator.is_in_sync());
    coordinator.set_restore_pending(false);
    coordinator.tick(Now(4_000));
    assert!(coordinator.is_in_sync());
}

#[test]
fn only_newly_started_peer_permits_restore() {
    let (restore, discard) = (Some(RestoreDecision::Restore), Some(RestoreDecision::Discard { node: 2 }));
    for (downtime_ms, uptime_ms, before_resync, after_resync) in [
        (5_000, 5_100, None, restore),
        (5_000, 5_101, discard, discard),
        (600_000, 120_000, None, restore),
        (600_000, 120_001, discard, discard),
    ] {
        let (mut coordinator, mut uptimes) = (restoring_coordinator(&[1, 2]), PeerUptimes::default());
        coordinator.on_link_up(PEER_B, 1, Now(100));
        uptimes.record(2, uptime_ms, Now(100));
        run_with_heartbeats(&mut coordinator, 100, 200, &[heartbeat(PEER_B, true, &[LOCAL])]);
        assert_eq!(uptimes.restore_decision(&coordinator.status(Now(200)), downtime_ms), before_resync);
        apply_resync(&mut coordinator, 2, 1, 1, 200);
        assert_eq!(uptimes.restore_decision(&coordinator.status(Now(200)), downtime_ms), after_resync);
    }
}
