//! Tests for the replication coordinator: in isolation, and as a cluster on a network with loss, delay and
//! partitions.

mod restart;

use super::*;
use crate::replication::ResyncReason;
use crate::replication::failure_detector::PeerHeartbeatState;
use crate::replication::heartbeat::SeenPeer;
use tidegate_dataplane::splitmix;

const CONFIG: CoordinatorConfig = CoordinatorConfig {
    failure_detector_config: DetectorConfig { interval_ms: 20, max_missed_heartbeats: 5 },
    shard_count: 2,
};
const LOCAL: NodeIncarnation = NodeIncarnation { node: 1, incarnation: 10 };
const PEER_B: NodeIncarnation = NodeIncarnation { node: 2, incarnation: 20 };
const PEER_C: NodeIncarnation = NodeIncarnation { node: 3, incarnation: 30 };
const MEMBER_TIMEOUT_MS: u64 = 3_000;

fn drain_commands(coordinator: &mut ReplicationCoordinator) -> Vec<CoordinatorCommand> {
    std::iter::from_fn(|| coordinator.poll_command()).collect()
}

fn alive_and_in_sync(coordinator: &ReplicationCoordinator) -> (Vec<u16>, Vec<u16>) {
    let nodes = |incarnations: &[NodeIncarnation]| incarnations.iter().map(|b| b.node).collect();
    (nodes(coordinator.cluster_view().alive_nodes()), nodes(coordinator.cluster_view().in_sync_nodes()))
}

/// Returns a heartbeat from a node that is receiving heartbeats from the nodes in `seen`.
fn heartbeat(from: NodeIncarnation, in_sync: bool, seen: &[NodeIncarnation]) -> Heartbeat {
    let seen_peer = |incarnation: &NodeIncarnation| SeenPeer {
        incarnation: *incarnation,
        last_heartbeat_age_ms: 0,
        in_sync: true,
        mutually_reachable: true,
        is_owed_restored_sessions: false,
    };
    let seen_peers = seen.iter().map(seen_peer).collect();
    Heartbeat { in_sync, workers_ok: true, session_capacity: 9, seen_peers, ..Heartbeat::new(from) }
}

/// Advances time from `from` to `to` ms, and delivers `heartbeats` every 10 ms.
fn run_with_heartbeats(
    coordinator: &mut ReplicationCoordinator,
    from: u64,
    to: u64,
    heartbeats: &[Heartbeat],
) {
    for now in (from..to).step_by(10) {
        coordinator.tick(Now(now));
        heartbeats.iter().for_each(|message| coordinator.on_heartbeat(message, Now(now)));
    }
}

fn coordinator_with_members(nodes: &[u16]) -> ReplicationCoordinator {
    let mut coordinator = ReplicationCoordinator::new(LOCAL, CONFIG, Now(0));
    coordinator.set_members(nodes, Now(0));
    coordinator
}

fn apply_resync(coordinator: &mut ReplicationCoordinator, node: u16, link: u64, number: u64, now: u64) {
    (0..2).for_each(|shard| coordinator.on_resync_applied(shard, node, link, number, Now(now)));
}

/// Returns a coordinator that is in sync with B over link 1, at time 1000 ms.
fn synced_coordinator() -> ReplicationCoordinator {
    let mut coordinator = coordinator_with_members(&[1, 2]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    apply_resync(&mut coordinator, 2, 1, 1, 0);
    run_with_heartbeats(&mut coordinator, 0, 1_000, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(coordinator.is_in_sync());
    drain_commands(&mut coordinator);
    coordinator
}

#[test]
fn sole_member_syncs_but_non_member_never() {
    let coordinator = coordinator_with_members(&[1]);
    assert!(coordinator.is_in_sync());
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1], vec![1]));
    // A node that has joined but does not know the members yet must not act as a founder.
    let mut coordinator = coordinator_with_members(&[]);
    run_with_heartbeats(&mut coordinator, 0, 10 * MEMBER_TIMEOUT_MS, &[]);
    assert!(!coordinator.is_in_sync());
    coordinator.set_members(&[2, 3], Now(10 * MEMBER_TIMEOUT_MS));
    run_with_heartbeats(&mut coordinator, 10 * MEMBER_TIMEOUT_MS, 20 * MEMBER_TIMEOUT_MS, &[]);
    assert!(!coordinator.is_in_sync());
}

#[test]
fn lone_survivor_is_in_sync_after_timeout() {
    let mut coordinator = coordinator_with_members(&[1, 2]);
    run_with_heartbeats(&mut coordinator, 0, MEMBER_TIMEOUT_MS, &[]);
    assert!(!coordinator.is_in_sync(), "the other one may come yet");
    coordinator.tick(Now(MEMBER_TIMEOUT_MS));
    assert!(coordinator.is_in_sync());
    assert!(drain_commands(&mut coordinator).contains(&CoordinatorCommand::ResumeAgeing));
    // A node is also in sync if its peer is alive but not in sync either.
    let mut coordinator = coordinator_with_members(&[1, 2]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    run_with_heartbeats(&mut coordinator, 0, MEMBER_TIMEOUT_MS + 10, &[heartbeat(PEER_B, false, &[LOCAL])]);
    assert_eq!((coordinator.is_in_sync(), alive_and_in_sync(&coordinator)), (true, (vec![1, 2], vec![1])));
}

#[test]
fn new_node_awaits_all_peers_and_shards() {
    let mut coordinator = coordinator_with_members(&[1, 2, 3]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    // C has no link yet, but B receives its heartbeats.
    let heartbeats = [heartbeat(PEER_B, true, &[LOCAL, PEER_C])];
    run_with_heartbeats(&mut coordinator, 0, 2 * MEMBER_TIMEOUT_MS, &heartbeats);
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1, 2, 3], vec![2, 3]));
    apply_resync(&mut coordinator, 2, 1, 7, 2 * MEMBER_TIMEOUT_MS);
    assert!(!coordinator.is_in_sync(), "C has not sent anything");
    assert_eq!(coordinator.status(Now(2 * MEMBER_TIMEOUT_MS)).peers_with_incoming_resync_pending, [3]);
    coordinator.on_link_up(PEER_C, 2, Now(2 * MEMBER_TIMEOUT_MS));
    coordinator.on_resync_applied(0, 3, 2, 4, Now(2 * MEMBER_TIMEOUT_MS));
    coordinator.on_resync_applied(0, 3, 2, 4, Now(2 * MEMBER_TIMEOUT_MS));
    // Reports for another resync, another link and a nonexistent shard are ignored.
    coordinator.on_resync_applied(1, 3, 2, 3, Now(2 * MEMBER_TIMEOUT_MS));
    coordinator.on_resync_applied(1, 3, 1, 4, Now(2 * MEMBER_TIMEOUT_MS));
    coordinator.on_resync_applied(2, 3, 2, 4, Now(2 * MEMBER_TIMEOUT_MS));
    assert!(!coordinator.is_in_sync(), "one shard has not applied it");
    coordinator.on_resync_applied(1, 3, 2, 4, Now(2 * MEMBER_TIMEOUT_MS));
    assert!(coordinator.is_in_sync());
    assert_eq!(alive_and_in_sync(&coordinator).1, [1, 2, 3]);
}

// C dies or falls out of sync before it has sent its sessions, and B inherits them. Fails if B's earlier resync,
// which lacked these sessions, still counts.
#[test]
fn lost_sender_needs_another_resync() {
    let from_b = heartbeat(PEER_B, true, &[LOCAL]);
    for later in [vec![from_b.clone()], vec![from_b.clone(), heartbeat(PEER_C, false, &[LOCAL])]] {
        let mut coordinator = coordinator_with_members(&[1, 2, 3]);
        coordinator.on_link_up(PEER_B, 1, Now(0));
        run_with_heartbeats(&mut coordinator, 0, 100, &[from_b.clone(), heartbeat(PEER_C, true, &[LOCAL])]);
        apply_resync(&mut coordinator, 2, 1, 1, 100);
        run_with_heartbeats(&mut coordinator, 100, 500, &later);
        assert_eq!(alive_and_in_sync(&coordinator).1, [2]);
        let request =
            CoordinatorCommand::RequestResync { node: 2, reason: ResyncReason::SessionOriginNodeDied };
        assert!(drain_commands(&mut coordinator).contains(&request));
        apply_resync(&mut coordinator, 2, 1, 2, 500);
        assert!(coordinator.is_in_sync());
    }
}

// Fails if requests repeat at a fixed interval, so that a resync that takes longer never finishes.
#[test]
fn resync_requests_back_off() {
    let mut coordinator = synced_coordinator();
    coordinator.tick(Now(2_000));
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[]), Now(2_000));
    let has_request = |second: &u64| {
        let heartbeats = [heartbeat(PEER_B, true, &[LOCAL])];
        run_with_heartbeats(&mut coordinator, second * 1_000, (second + 1) * 1_000, &heartbeats);
        drain_commands(&mut coordinator)
            .iter()
            .any(|it| matches!(it, CoordinatorCommand::RequestResync { .. }))
    };
    assert_eq!((2..30).filter(has_request).collect::<Vec<_>>(), [2, 5, 11, 23]);
}

#[test]
fn view_has_quorum_and_newest_revision_of_reachable_members() {
    let mut coordinator = synced_coordinator();
    coordinator.set_witnesses(&[3], Now(1_000));
    coordinator.set_policy_revisions(7, 7, Now(1_000));
    let witness = Heartbeat { policy_revision: 8, ..heartbeat(PEER_C, false, &[LOCAL]) };
    let peer = heartbeat(PEER_B, true, &[LOCAL]);
    let steps =
        [(vec![], (false, 7)), (vec![witness], (true, 8)), (vec![], (false, 7)), (vec![peer], (true, 7))];
    for (second, (heartbeats, expected)) in (1..).zip(steps) {
        run_with_heartbeats(&mut coordinator, second * 1_000, (second + 1) * 1_000, &heartbeats);
        let view = coordinator.cluster_view();
        assert_eq!((view.has_quorum, view.newest_policy_revision), expected, "second {second}");
    }
}

#[test]
fn peer_death_changes_view_but_link_loss_does_not() {
    let mut coordinator = synced_coordinator();
    coordinator.on_link_down(2, 1, Now(1_000));
    run_with_heartbeats(&mut coordinator, 1_000, 2_000, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert_eq!(drain_commands(&mut coordinator), [], "heartbeats go on");
    assert_eq!(coordinator.status(Now(2_000)).peers[0].link_number, None);
    run_with_heartbeats(&mut coordinator, 2_000, 2_090, &[]);
    assert_eq!(drain_commands(&mut coordinator), []);
    run_with_heartbeats(&mut coordinator, 2_090, 2_200, &[]);
    let mut alone = ClusterLivenessView::new(LOCAL, [], [LOCAL], 100);
    (alone.has_unreachable_members, alone.has_quorum) = (true, false);
    let alone = Arc::new(alone);
    let expected = [
        CoordinatorCommand::LogEvent(CoordinatorEvent::PeerDown { incarnation: PEER_B }),
        CoordinatorCommand::SetView(alone),
        CoordinatorCommand::PeerDied { incarnation: PEER_B },
    ];
    assert_eq!(drain_commands(&mut coordinator), expected);
    assert!(coordinator.is_in_sync());
}

#[test]
fn peer_restart_counts_as_death() {
    let mut coordinator = synced_coordinator();
    let restarted = NodeIncarnation { incarnation: 21, ..PEER_B };
    coordinator.on_link_up(restarted, 2, Now(1_000));
    assert!(drain_commands(&mut coordinator).contains(&CoordinatorCommand::PeerDied { incarnation: PEER_B }));
    run_with_heartbeats(&mut coordinator, 1_000, 1_100, &[heartbeat(restarted, false, &[LOCAL])]);
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1, 2], vec![1]));
    assert!(!coordinator.status(Now(1_100)).peers[0].resync_complete);
    // Late events from the old incarnation have no effect.
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[LOCAL]), Now(1_100));
    coordinator.on_link_down(2, 1, Now(1_100));
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1, 2], vec![1]));
    assert_eq!(coordinator.status(Now(1_100)).peers[0].link_number, Some(2));
}

#[test]
fn one_way_peer_is_not_alive() {
    let mut coordinator = synced_coordinator();
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[]), Now(1_000));
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1], vec![1]));
    assert_eq!(coordinator.status(Now(1_000)).peers[0].heartbeat_state, PeerHeartbeatState::OneWay);
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[LOCAL]), Now(1_010));
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1, 2], vec![1, 2]));
}

#[test]
fn hung_workers_or_full_table_break_sync() {
    let mut coordinator = synced_coordinator();
    coordinator.set_advertised_state(false, 1, 2, 3);
    coordinator.tick(Now(1_000));
    assert!(!coordinator.is_in_sync());
    let mut outgoing = heartbeat(LOCAL, true, &[]);
    coordinator.fill_heartbeat(&mut outgoing, Now(1_000));
    assert_eq!(
        (outgoing.workers_ok, outgoing.in_sync, outgoing.owned_sessions, outgoing.lists_peer(PEER_B)),
        (false, false, 1, true)
    );
    coordinator.set_advertised_state(true, 1, 2, 3);
    coordinator.set_shard_capacity_for_node(1, 2, false, Now(1_000));
    assert_eq!((coordinator.is_in_sync(), alive_and_in_sync(&coordinator).1), (false, vec![2]));
    coordinator.set_shard_capacity_for_node(0, 2, true, Now(1_000));
    assert!(!coordinator.is_in_sync(), "another shard still lacks room");
    coordinator.set_shard_capacity_for_node(1, 2, true, Now(1_000));
    assert_eq!((coordinator.is_in_sync(), alive_and_in_sync(&coordinator).1), (true, vec![1, 2]));
    // A capacity shortage for a peer's sessions ends when that peer dies, so the survivor of a pair is in
    // sync.
    coordinator.set_shard_capacity_for_node(1, 2, false, Now(1_000));
    run_with_heartbeats(&mut coordinator, 1_000, 1_200, &[]);
    assert_eq!((coordinator.is_in_sync(), alive_and_in_sync(&coordinator)), (true, (vec![1], vec![1])));
    let mut coordinator = synced_coordinator();
    // A peer that reports a full table over its link is shown as not in sync, regardless of its heartbeats.
    coordinator.set_peer_has_capacity(2, false);
    assert!(!coordinator.status(Now(1_000)).peers[0].in_sync);
    coordinator.set_peer_has_capacity(2, true);
    assert!(coordinator.status(Now(1_000)).peers[0].in_sync);
}

#[test]
fn short_stall_needs_no_resync() {
    let mut coordinator = synced_coordinator();
    coordinator.tick(Now(1_400));
    assert!(!coordinator.is_in_sync(), "what it holds may be old");
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1, 2], vec![2]), "it was this process that was silent");
    // B never declared this node dead, so the receive queue holds everything that B sent.
    run_with_heartbeats(&mut coordinator, 1_400, 1_480, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(!coordinator.is_in_sync());
    run_with_heartbeats(&mut coordinator, 1_480, 1_520, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(coordinator.is_in_sync());
    let commands = drain_commands(&mut coordinator);
    assert!(
        commands.contains(&CoordinatorCommand::ResumeAgeing)
            && !commands.iter().any(|o| matches!(o, CoordinatorCommand::PeerDied { .. }))
    );
    assert!(!commands.iter().any(|o| matches!(o, CoordinatorCommand::RequestResync { .. })));
    // The same applies if only a worker was paused.
    coordinator.on_worker_stall(Now(1_520));
    assert!(!coordinator.is_in_sync());
    run_with_heartbeats(&mut coordinator, 1_520, 1_700, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(
        coordinator.is_in_sync()
            && drain_commands(&mut coordinator).contains(&CoordinatorCommand::ResumeAgeing)
    );
}

#[test]
fn stalled_node_waits_for_policy_confirmation() {
    // Fails if a paused node forwards packets under the old policy before it learns of revisions committed
    // during the pause.
    let confirmed = |coordinator: &mut ReplicationCoordinator| {
        drain_commands(coordinator)
            .iter()
            .any(|command| matches!(command, CoordinatorCommand::ConfirmPolicy { .. }))
    };
    let advertising = |policy_revision| Heartbeat { policy_revision, ..heartbeat(PEER_B, true, &[LOCAL]) };
    let mut coordinator = synced_coordinator();
    coordinator.set_policy_revisions(7, 7, Now(1_000));
    // A heartbeat that B sent before the pause is still queued.
    coordinator.on_heartbeat(&advertising(7), Now(9_000));
    run_with_heartbeats(&mut coordinator, 9_000, 9_120, &[advertising(8)]);
    assert!(!confirmed(&mut coordinator));
    run_with_heartbeats(&mut coordinator, 9_120, 9_500, &[advertising(8)]);
    assert!(!confirmed(&mut coordinator), "it has not got revision 8 yet");
    coordinator.set_policy_revisions(8, 7, Now(9_500));
    assert!(!confirmed(&mut coordinator), "its workers have not");
    coordinator.set_policy_revisions(8, 8, Now(9_510));
    assert!(confirmed(&mut coordinator));
    // Only a worker was paused, on a node that cannot enforce the newest revision. The node continues with
    // its current policy.
    coordinator.set_policy_revisions(9, 8, Now(9_515));
    coordinator.on_worker_stall(Now(9_520));
    assert!(confirmed(&mut coordinator));
    coordinator.set_policy_revisions(8, 8, Now(9_530));
    // The wait for a revision that never arrives is bounded. A peer that advertises no revision causes no
    // wait.
    run_with_heartbeats(&mut coordinator, 20_000, 20_000 + MEMBER_TIMEOUT_MS, &[advertising(9)]);
    assert!(!confirmed(&mut coordinator));
    run_with_heartbeats(
        &mut coordinator,
        20_000 + MEMBER_TIMEOUT_MS,
        20_100 + MEMBER_TIMEOUT_MS,
        &[advertising(9)],
    );
    assert!(confirmed(&mut coordinator));
    run_with_heartbeats(&mut coordinator, 40_000, 40_140, &[advertising(0)]);
    assert!(confirmed(&mut coordinator));
}

#[test]
fn long_stall_requires_resync_before_ageing() {
    let mut coordinator = synced_coordinator();
    // A queued heartbeat shows that B had declared this node dead. Now B receives its heartbeats again.
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[]), Now(9_000));
    run_with_heartbeats(&mut coordinator, 9_000, 12_000, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(!coordinator.is_in_sync());
    let commands = drain_commands(&mut coordinator);
    assert_eq!(
        commands.iter().filter(|o| matches!(o, CoordinatorCommand::RequestResync { .. })).count(),
        1,
        "asked once"
    );
    assert!(commands.contains(&CoordinatorCommand::RequestResync { node: 2, reason: ResyncReason::Stalled }));
    assert!(
        !commands.contains(&CoordinatorCommand::ResumeAgeing)
            && !commands.contains(&CoordinatorCommand::PeerDied { incarnation: PEER_B })
    );
    apply_resync(&mut coordinator, 2, 1, 2, 12_000);
    assert!(
        coordinator.is_in_sync()
            && drain_commands(&mut coordinator).contains(&CoordinatorCommand::ResumeAgeing)
    );
    // B died while this process was paused. The node continues alone once the detection time has passed.
    coordinator.tick(Now(20_000));
    run_with_heartbeats(&mut coordinator, 20_000, 20_090, &[]);
    assert!(!coordinator.is_in_sync());
    run_with_heartbeats(&mut coordinator, 20_090, 20_400, &[]);
    assert!(coordinator.is_in_sync());
    assert!(drain_commands(&mut coordinator).contains(&CoordinatorCommand::PeerDied { incarnation: PEER_B }));
}

#[test]
fn stall_that_outlasts_the_link_requires_resync() {
    let mut coordinator = synced_coordinator();
    coordinator.on_link_down(2, 1, Now(9_000));
    coordinator.on_link_up(PEER_B, 2, Now(9_000));
    run_with_heartbeats(&mut coordinator, 9_000, 10_000, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(!coordinator.is_in_sync());
    apply_resync(&mut coordinator, 2, 2, 2, 10_000);
    assert!(coordinator.is_in_sync());
}

#[test]
fn stall_of_both_nodes_needs_no_resync() {
    let mut coordinator = synced_coordinator();
    coordinator.on_link_down(2, 1, Now(9_000));
    coordinator.on_link_up(PEER_B, 2, Now(9_000));
    run_with_heartbeats(&mut coordinator, 9_000, 9_200, &[heartbeat(PEER_B, false, &[LOCAL])]);
    run_with_heartbeats(&mut coordinator, 9_200, 9_300, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(coordinator.is_in_sync());
}

#[test]
fn only_minority_side_resyncs_after_partition() {
    let after_partition = |members: &[u16], first_heartbeat: Heartbeat, links_break: bool| {
        let mut coordinator = coordinator_with_members(members);
        coordinator.on_link_up(PEER_B, 1, Now(0));
        apply_resync(&mut coordinator, 2, 1, 1, 0);
        coordinator.on_link_up(PEER_C, 2, Now(0));
        apply_resync(&mut coordinator, 3, 2, 1, 0);
        run_with_heartbeats(
            &mut coordinator,
            0,
            500,
            &[heartbeat(PEER_B, true, &[LOCAL, PEER_C]), heartbeat(PEER_C, true, &[LOCAL, PEER_B])],
        );
        if links_break {
            coordinator.on_link_down(2, 1, Now(500));
            coordinator.on_link_down(3, 2, Now(500));
        }
        run_with_heartbeats(&mut coordinator, 500, 1_000, &[]);
        assert_eq!((coordinator.is_in_sync(), alive_and_in_sync(&coordinator)), (true, (vec![1], vec![1])));
        coordinator.on_heartbeat(&first_heartbeat, Now(1_000));
        drain_commands(&mut coordinator);
        coordinator
    };
    let mut coordinator = after_partition(&[1, 2, 3], heartbeat(PEER_B, true, &[LOCAL, PEER_C]), true);
    assert!(!coordinator.is_in_sync(), "two were together on the other side");
    coordinator.on_link_up(PEER_B, 3, Now(1_000));
    coordinator.on_link_up(PEER_C, 4, Now(1_000));
    run_with_heartbeats(
        &mut coordinator,
        1_000,
        1_050,
        &[heartbeat(PEER_B, true, &[LOCAL, PEER_C]), heartbeat(PEER_C, true, &[LOCAL, PEER_B])],
    );
    let requests =
        [2, 3].map(|node| CoordinatorCommand::RequestResync { node, reason: ResyncReason::Partitioned });
    let commands = drain_commands(&mut coordinator);
    assert!(requests.iter().all(|o| commands.contains(o)), "{commands:?}");
    apply_resync(&mut coordinator, 2, 3, 2, 1_050);
    assert!(!coordinator.is_in_sync());
    apply_resync(&mut coordinator, 3, 4, 2, 1_050);
    assert!(coordinator.is_in_sync());
    // With one node on each side, both stay in sync, because one of them has to continue.
    assert!(after_partition(&[1, 2, 3], heartbeat(PEER_B, true, &[LOCAL]), true).is_in_sync());
    // The links stayed up, so no records were missed.
    assert!(after_partition(&[1, 2, 3], heartbeat(PEER_B, true, &[LOCAL, PEER_C]), false).is_in_sync());
}

#[test]
fn resync_awaits_matching_views_and_is_throttled() {
    let mut coordinator = synced_coordinator();
    let resyncs = |coordinator: &mut ReplicationCoordinator| {
        let number =
            |o| if let CoordinatorCommand::StartResync { number, .. } = o { Some(number) } else { None };
        drain_commands(coordinator).into_iter().filter_map(number).collect::<Vec<_>>()
    };
    coordinator.schedule_resync(2, 0, Now(1_000));
    assert_eq!(resyncs(&mut coordinator), [0_u64; 0], "B's view is another one yet");
    let matching_view = Heartbeat {
        view_digest: coordinator.cluster_view().owner_candidates_digest(),
        ..heartbeat(PEER_B, true, &[LOCAL])
    };
    coordinator.on_heartbeat(&matching_view, Now(1_010));
    assert_eq!(resyncs(&mut coordinator), [1]);
    // The other shards request the same resync before they receive the order.
    coordinator.schedule_resync(2, 0, Now(1_011));
    coordinator.on_resync_request(2, ResyncReason::Operator, Now(1_200));
    run_with_heartbeats(&mut coordinator, 1_200, 2_500, std::slice::from_ref(&matching_view));
    assert_eq!(resyncs(&mut coordinator), [0_u64; 0]);
    coordinator.on_resync_request(2, ResyncReason::Operator, Now(2_500));
    assert_eq!(resyncs(&mut coordinator), [2]);
    // A request during a running resync starts another one after a pause. Fails if that request is forgotten,
    // because the requester repeats it with increasing backoff.
    coordinator.schedule_resync(2, 2, Now(2_600));
    run_with_heartbeats(&mut coordinator, 2_600, 3_500, std::slice::from_ref(&matching_view));
    assert_eq!(resyncs(&mut coordinator), [0_u64; 0]);
    run_with_heartbeats(&mut coordinator, 3_500, 3_520, std::slice::from_ref(&matching_view));
    assert_eq!(resyncs(&mut coordinator), [3]);
    // Views that never agree do not delay the resync forever.
    let different_view = Heartbeat { view_digest: 1, ..matching_view };
    run_with_heartbeats(&mut coordinator, 3_520, 5_000, std::slice::from_ref(&different_view));
    coordinator.on_resync_request(2, ResyncReason::Operator, Now(5_000));
    run_with_heartbeats(&mut coordinator, 5_000, 5_990, std::slice::from_ref(&different_view));
    assert_eq!(resyncs(&mut coordinator), [0_u64; 0]);
    run_with_heartbeats(&mut coordinator, 5_990, 6_020, std::slice::from_ref(&different_view));
    assert_eq!(resyncs(&mut coordinator), [4]);
    // No resync is started without a link, or to a non-member.
    coordinator.on_link_down(2, 1, Now(6_020));
    run_with_heartbeats(&mut coordinator, 6_020, 8_000, &[different_view]);
    coordinator.on_resync_request(2, ResyncReason::Operator, Now(8_000));
    coordinator.on_resync_request(9, ResyncReason::Operator, Now(8_000));
    assert_eq!(resyncs(&mut coordinator), [0_u64; 0]);
}

// Fails if a peer's repeated request restarts a transfer, or if a reason no longer starts one.
#[test]
fn request_starts_resync_unless_one_is_running() {
    for reason in ResyncReason::ALL.into_iter().filter(|reason| reason.requires_request_to_peer()) {
        let mut coordinator = synced_coordinator();
        let starts = [1_000, 3_000, 5_000].map(|ms| {
            coordinator.on_resync_request(2, reason, Now(ms));
            run_with_heartbeats(&mut coordinator, ms, ms + 2_000, &[heartbeat(PEER_B, true, &[LOCAL])]);
            // The peer acknowledges the part of one of the two shards.
            coordinator.on_resync_acked(2, 1);
            drain_commands(&mut coordinator)
                .iter()
                .any(|it| matches!(it, CoordinatorCommand::StartResync { .. }))
        });
        assert_eq!(starts, [true, false, true], "{reason:?}");
    }
}

// Fails if a node repeats its request during a transfer.
#[test]
fn request_is_repeated_only_without_progress() {
    let mut coordinator = synced_coordinator();
    coordinator.on_worker_stall(Now(1_000));
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[]), Now(1_000));
    let requests_in_second = |s: &u64| {
        if (2..=20).contains(s) {
            coordinator.on_resync_progress(0, 2, *s, Now(s * 1_000));
        }
        run_with_heartbeats(
            &mut coordinator,
            s * 1_000,
            (s + 1) * 1_000,
            &[heartbeat(PEER_B, true, &[LOCAL])],
        );
        drain_commands(&mut coordinator)
            .iter()
            .any(|it| matches!(it, CoordinatorCommand::RequestResync { .. }))
    };
    assert_eq!((1..25).filter(requests_in_second).collect::<Vec<_>>(), [1, 23]);
}

#[test]
fn removed_member_is_forgotten() {
    let mut coordinator = synced_coordinator();
    coordinator.set_members(&[1], Now(1_000));
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1], vec![1]));
    coordinator.on_heartbeat(&heartbeat(PEER_B, true, &[LOCAL]), Now(1_010));
    coordinator.on_link_up(PEER_B, 2, Now(1_010));
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1], vec![1]));
    assert!(coordinator.status(Now(1_010)).peers.is_empty());
    // A peer's heartbeat cannot add a non-member to the view either.
    let mut coordinator = synced_coordinator();
    coordinator.on_heartbeat(
        &heartbeat(PEER_B, true, &[LOCAL, NodeIncarnation { node: 9, incarnation: 1 }]),
        Now(1_000),
    );
    assert_eq!(alive_and_in_sync(&coordinator).0, [1, 2]);
}

/// A simulated network of coordinators, each of which sends three heartbeats per interval.
struct SimulatedNetwork {
    nodes: Vec<ReplicationCoordinator>,
    /// Heartbeats in flight, as (arrival time, receiver, heartbeat).
    in_flight: Vec<(u64, usize, Heartbeat)>,
    blocked_paths: Vec<(usize, usize)>,
    loss_percent: u64,
    delay_ms: u64,
    seed: u64,
    now: u64,
    deaths: usize,
}

impl SimulatedNetwork {
    fn new(nodes: u16, loss_percent: u64, seed: u64) -> Self {
        let incarnation = |n: u16| NodeIncarnation { node: n, incarnation: 1 };
        let all: Vec<u16> = (1..=nodes).collect();
        let new_coordinator = |n: &u16| {
            let mut coordinator = ReplicationCoordinator::new(
                incarnation(*n),
                CoordinatorConfig { shard_count: 1, ..CONFIG },
                Now(0),
            );
            coordinator.set_members(&all, Now(0));
            for other in all.iter().filter(|o| *o != n) {
                coordinator.on_link_up(incarnation(*other), 1, Now(0));
                coordinator.on_resync_applied(0, *other, 1, 1, Now(0));
            }
            coordinator
        };
        let nodes = all.iter().map(new_coordinator).collect();
        SimulatedNetwork {
            nodes,
            in_flight: Vec::new(),
            blocked_paths: Vec::new(),
            loss_percent,
            delay_ms: 1,
            seed,
            now: 0,
            deaths: 0,
        }
    }

    /// SplitMix64 (Steele, Lea and Flood 2014).
    fn random(&mut self) -> u64 {
        self.seed = self.seed.wrapping_add(splitmix::GOLDEN_GAMMA);
        splitmix::finalize(self.seed)
    }

    fn run_for_ms(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now += 1;
            let now = Now(self.now);
            let (due, in_flight) =
                std::mem::take(&mut self.in_flight).into_iter().partition(|w| w.0 <= self.now);
            self.in_flight = in_flight;
            let due: Vec<(u64, usize, Heartbeat)> = due;
            due.iter().for_each(|(_, to, message)| self.nodes[*to].on_heartbeat(message, now));
            for from in 0..self.nodes.len() {
                // Each node sends every third of an interval, offset from the other nodes.
                if (self.now + 2 * from as u64).is_multiple_of(7) {
                    self.send_heartbeat(from, now);
                }
                self.nodes[from].tick(now);
                let commands = drain_commands(&mut self.nodes[from]);
                self.deaths +=
                    commands.iter().filter(|o| matches!(o, CoordinatorCommand::PeerDied { .. })).count();
            }
        }
    }

    fn send_heartbeat(&mut self, from: usize, now: Now) {
        let mut outgoing = heartbeat(LOCAL, false, &[]);
        self.nodes[from].fill_heartbeat(&mut outgoing, now);
        for to in (0..self.nodes.len()).filter(|to| *to != from) {
            let lost = self.random() % 100 < self.loss_percent || self.blocked_paths.contains(&(from, to));
            if !lost {
                let jitter_ms = self.random() % 3;
                self.in_flight.push((self.now + self.delay_ms + jitter_ms, to, outgoing.clone()));
            }
        }
    }

    fn views(&self) -> Vec<Vec<u16>> {
        self.nodes.iter().map(|n| alive_and_in_sync(n).0).collect()
    }
}

#[test]
fn heartbeat_loss_causes_no_false_deaths() {
    // With only one heartbeat per interval, a node would be falsely declared dead about every 30 seconds.
    for seed in 0..20 {
        let mut net = SimulatedNetwork::new(3, 30, seed);
        net.run_for_ms(10_000);
        assert_eq!((net.deaths, net.views()), (0, vec![vec![1, 2, 3]; 3]), "seed {seed}");
        assert!(net.nodes.iter().all(ReplicationCoordinator::is_in_sync), "seed {seed}");
    }
}

#[test]
fn one_way_partition_affects_both_views() {
    // Fails if a peer counts as alive although it does not receive this node's heartbeats. Node 1 would see
    // two nodes, and node 2 only one.
    let mut net = SimulatedNetwork::new(2, 0, 1);
    net.run_for_ms(4_000);
    net.blocked_paths = vec![(0, 1)];
    // Wait for the detection time plus one heartbeat in the opposite direction.
    net.run_for_ms(130);
    assert_eq!((net.views(), net.deaths), (vec![vec![1], vec![2]], 2));
    net.blocked_paths.clear();
    net.run_for_ms(100);
    assert_eq!(net.views(), vec![vec![1, 2]; 2]);
    assert!(net.nodes.iter().all(ReplicationCoordinator::is_in_sync));
}

#[test]
fn one_broken_pair_changes_no_view() {
    // Fails if the third node's reports are ignored.
    for blocked_paths in [vec![(0, 1)], vec![(0, 1), (1, 0)]] {
        let mut net = SimulatedNetwork::new(3, 10, 7);
        net.run_for_ms(4_000);
        net.blocked_paths = blocked_paths;
        net.run_for_ms(5_000);
        assert_eq!((net.views(), net.deaths), (vec![vec![1, 2, 3]; 3], 0));
        // When the third node dies, both remaining nodes lose each other within the detection time.
        net.blocked_paths.extend([(2, 0), (2, 1), (0, 2), (1, 2)]);
        net.run_for_ms(140);
        assert_eq!(net.views()[..2], [vec![1], vec![2]]);
    }
}

#[test]
fn all_nodes_detect_death_in_time() {
    let mut net = SimulatedNetwork::new(4, 0, 3);
    net.run_for_ms(4_000);
    net.blocked_paths = (0..3).map(|to| (3, to)).collect();
    net.run_for_ms(90);
    assert_eq!(net.deaths, 0);
    // Indirect reports between the survivors must not keep the dead node alive any longer.
    net.run_for_ms(40);
    assert_eq!(net.views()[..3], [vec![1, 2, 3], vec![1, 2, 3], vec![1, 2, 3]]);
    let digests: Vec<u64> =
        net.nodes[..3].iter().map(|n| n.cluster_view().owner_candidates_digest()).collect();
    assert!(digests.iter().all(|d| *d == digests[0]));
}

/// A peer learns of a membership change before this node does, and connects. Fails if events from a node that
/// is not yet a member are discarded. Nothing would ever be sent to that node, or its resync would never
/// count.
#[test]
fn link_established_before_membership_counts_later() {
    let mut coordinator = coordinator_with_members(&[1]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    coordinator.schedule_resync(2, 0, Now(0));
    run_with_heartbeats(&mut coordinator, 0, 1_000, &[heartbeat(PEER_B, false, &[])]);
    assert_eq!(alive_and_in_sync(&coordinator), (vec![1], vec![1]), "nobody is alive who is no member");
    let starts_resync = |coordinator: &mut ReplicationCoordinator| {
        drain_commands(coordinator)
            .iter()
            .any(|o| matches!(o, CoordinatorCommand::StartResync { node: 2, .. }))
    };
    assert!(!starts_resync(&mut coordinator));
    coordinator.set_members(&[1, 2], Now(1_000));
    run_with_heartbeats(&mut coordinator, 1_000, 3_000, &[heartbeat(PEER_B, false, &[LOCAL])]);
    assert!(starts_resync(&mut coordinator));
    // The reverse case: the peer completes its resync before this node knows that either of them is a member.
    let mut coordinator = coordinator_with_members(&[]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    apply_resync(&mut coordinator, 2, 1, 1, 0);
    coordinator.set_members(&[1, 2], Now(500));
    run_with_heartbeats(&mut coordinator, 500, 1_000, &[heartbeat(PEER_B, true, &[LOCAL])]);
    assert!(coordinator.is_in_sync());
    // A link that has gone down by then does not count.
    let mut coordinator = coordinator_with_members(&[1]);
    coordinator.on_link_up(PEER_B, 1, Now(0));
    coordinator.on_link_down(2, 1, Now(100));
    coordinator.set_members(&[1, 2], Now(500));
    coordinator.on_resync_request(2, ResyncReason::Operator, Now(500));
    run_with_heartbeats(&mut coordinator, 500, 3_000, &[heartbeat(PEER_B, false, &[LOCAL])]);
    assert!(!starts_resync(&mut coordinator));
}
