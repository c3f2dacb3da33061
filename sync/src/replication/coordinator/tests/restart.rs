//! Tests for the decisions to save and to restore sessions.

use super::*;

fn restoring_coordinator(members: &[u16]) -> ReplicationCoordinator {
    let mut coordinator = ReplicationCoordinator::new(LOCAL, CONFIG, Now(0));
    coordinator.set_restore_state(RestoreState::Pending, Now(0));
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
        assert_eq!(
            [1_010, 1_100].map(|ms| departure.outcome(Now(ms)).map(|it| it.must_save)),
            expected,
            "{answer:?}"
        );
    }
}

#[test]
fn peer_behind_witness_counts_as_running() {
    for (seen, is_alone) in [(&[LOCAL][..], true), (&[LOCAL, PEER_B], false)] {
        let (mut coordinator, now) = (restoring_coordinator(&[1, 2]), Now(MEMBER_TIMEOUT_MS));
        coordinator.set_witnesses(&[3], Now(0));
        run_with_heartbeats(&mut coordinator, 0, now.0, &[heartbeat(PEER_C, false, seen)]);
        assert_eq!(coordinator.departure(now).outcome(now).map(|it| it.must_save), Some(is_alone));
        coordinator.on_peer_uptime(PEER_C, 86_400_000, Now(0));
        let expected = if is_alone { RestoreDecision::Restore } else { RestoreDecision::Discard { node: 2 } };
        assert_eq!(coordinator.status(now).restore_decision(5_000, None), Some(expected));
    }
}

#[test]
fn restore_awaits_members_and_precedes_sync() {
    let decide = |it: &ReplicationCoordinator, ms| it.status(Now(ms)).restore_decision(0, None);
    assert_eq!(decide(&restoring_coordinator(&[]), 0), None, "the members are not known yet");
    assert_eq!(decide(&restoring_coordinator(&[1]), 0), Some(RestoreDecision::Restore));
    let mut coordinator = restoring_coordinator(&[1, 2]);
    assert_eq!(decide(&coordinator, MEMBER_TIMEOUT_MS - 1), None);
    run_with_heartbeats(&mut coordinator, 0, 4_000, &[]);
    assert_eq!(decide(&coordinator, 4_000), Some(RestoreDecision::Restore));
    assert!(!coordinator.is_in_sync());
    coordinator.set_restore_state(RestoreState::Done, Now(4_000));
    coordinator.tick(Now(4_000));
    assert!(coordinator.is_in_sync());
}

#[test]
fn only_newly_started_peer_permits_restore() {
    let (restore, discard) = (Some(RestoreDecision::Restore), Some(RestoreDecision::Discard { node: 2 }));
    let [synced, syncing] = [true, false]
        .map(|had_all_sessions| [PeerAtSave { node: 2, incarnation: PEER_B.incarnation, had_all_sessions }]);
    for (downtime_ms, uptime_ms, peers, before_resync, after_resync) in [
        (5_000, 5_100, None, None, restore),
        (5_000, 5_101, None, discard, discard),
        (600_000, 120_000, None, None, restore),
        (600_000, 120_001, None, discard, discard),
        (5_000, 5_101, Some(&synced[..]), discard, discard),
        (5_000, 120_000, Some(&syncing), None, restore),
        (5_000, 120_001, Some(&syncing), discard, discard),
        (5_000, 8_100, Some(&[]), None, restore),
        (5_000, 8_101, Some(&[]), discard, discard),
    ] {
        let mut coordinator = restoring_coordinator(&[1, 2]);
        coordinator.on_link_up(PEER_B, 1, Now(100));
        coordinator.on_peer_uptime(PEER_B, uptime_ms, Now(100));
        run_with_heartbeats(&mut coordinator, 100, 200, &[heartbeat(PEER_B, true, &[LOCAL])]);
        assert_eq!(coordinator.status(Now(200)).restore_decision(downtime_ms, peers), before_resync);
        apply_resync(&mut coordinator, 2, 1, 1, 200);
        assert_eq!(coordinator.status(Now(200)).restore_decision(downtime_ms, peers), after_resync);
    }
}

fn empty_coordinator(members: &[u16]) -> ReplicationCoordinator {
    let mut coordinator = ReplicationCoordinator::new(LOCAL, CONFIG, Now(0));
    coordinator.await_saved_sessions();
    coordinator.set_members(members, Now(0));
    coordinator
}

#[test]
fn lone_node_serves_but_awaits_saved_sessions_for_two_minutes() {
    let mut coordinator = empty_coordinator(&[1, 2]);
    for (from, to, awaits) in [(0, 3_100, true), (3_100, 119_900, true), (119_900, 120_100, false)] {
        run_with_heartbeats(&mut coordinator, from, to, &[]);
        assert!(coordinator.is_in_sync());
        assert_eq!(coordinator.cluster_view().restart.awaits_saved_sessions, awaits);
    }
}

// Fails if an ordinary restart suppresses resets, even with a third node down for maintenance.
#[test]
fn running_peer_ends_wait_for_saved_sessions() {
    for (members, uptime_ms, awaits) in
        [(&[1, 2][..], 9_000, false), (&[1, 2, 3], 9_000, true), (&[1, 2, 3], 900_000, false)]
    {
        let mut coordinator = empty_coordinator(members);
        coordinator.on_link_up(PEER_B, 1, Now(0));
        coordinator.on_peer_uptime(PEER_B, uptime_ms, Now(0));
        run_with_heartbeats(&mut coordinator, 0, 200, &[heartbeat(PEER_B, true, &[LOCAL])]);
        assert!(
            coordinator.cluster_view().restart.awaits_saved_sessions,
            "the peer may stop before its resync ends"
        );
        apply_resync(&mut coordinator, 2, 1, 1, 200);
        assert_eq!(coordinator.cluster_view().restart.awaits_saved_sessions, awaits);
    }
}

#[test]
fn stuck_or_dead_restorer_does_not_keep_site_down() {
    let mut restoring = heartbeat(PEER_B, false, &[LOCAL]);
    restoring.seen_peers[0].is_owed_restored_sessions = true;
    let restoring = [restoring];
    for (later_heartbeats, ready_at) in [(&restoring[..], 6_100), (&[], 4_200)] {
        let mut coordinator = empty_coordinator(&[1, 2]);
        run_with_heartbeats(&mut coordinator, 0, 4_000, &restoring);
        assert!(!coordinator.is_in_sync());
        run_with_heartbeats(&mut coordinator, 4_000, ready_at, later_heartbeats);
        assert!(coordinator.is_in_sync());
    }
}

// Fails if the table crosses the link twice, once before and once after the sender gets in sync.
#[test]
fn joint_start_needs_one_handover() {
    for members in [&[1, 2][..], &[1, 2, 3]] {
        let (mut coordinator, starting) =
            (restoring_coordinator(members), [heartbeat(PEER_B, false, &[LOCAL])]);
        coordinator.on_link_up(PEER_B, 1, Now(0));
        run_with_heartbeats(&mut coordinator, 0, 100, &starting);
        coordinator.set_restore_state(RestoreState::NeedsHandover, Now(100));
        run_with_heartbeats(&mut coordinator, 100, 6_000, &starting);
        let commands = drain_commands(&mut coordinator);
        assert_eq!(
            commands.iter().filter(|it| matches!(it, CoordinatorCommand::StartResync { .. })).count(),
            1
        );
    }
}

#[test]
fn late_restorer_takes_over_as_soon_as_its_peer_dies() {
    let (mut coordinator, running) = (restoring_coordinator(&[1, 2]), [heartbeat(PEER_B, true, &[LOCAL])]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    apply_resync(&mut coordinator, 2, 1, 1, 0);
    run_with_heartbeats(&mut coordinator, 0, 100, &running);
    coordinator.set_restore_state(RestoreState::NeedsHandover, Now(100));
    run_with_heartbeats(&mut coordinator, 100, 300, &running);
    assert!(!coordinator.is_in_sync());
    run_with_heartbeats(&mut coordinator, 300, 450, &[]);
    assert!(coordinator.is_in_sync());
}
