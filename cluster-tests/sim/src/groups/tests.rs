//! Scripted failover scenarios for a redundancy group.

use super::*;
use tidegate_sync::groups::{ClaimReason, LocalChangeReason, QuorumDecision, penalty};

impl GroupWorld {
    fn started(mut self) -> GroupWorld {
        self.start_cluster().unwrap();
        self
    }

    /// Isolates `nodes` and restores all other heartbeat paths.
    fn isolate_only(&mut self, nodes: &[u16]) {
        self.heartbeat_cuts.clear();
        nodes.iter().for_each(|node| self.isolate(*node));
    }
}

#[test]
fn same_seed_gives_same_run() {
    crate::tests::assert_deterministic(run);
}

#[test]
fn standby_takes_over_within_detection_time() {
    for has_witness in [true, false] {
        let mut world = GroupWorld::new(&[200, 100], has_witness, 1).started();
        world.node(1).is_dead = true;
        // A node that reaches no other member probes the addresses before it takes over.
        world.advance(DETECTION_MS + if has_witness { 2 } else { 6 } * POLL_INTERVAL_MS);
        assert_eq!(world.active_nodes(), [2], "witness: {has_witness}");
        assert_eq!(world.takeovers[0].active_node_claim.reason, ClaimReason::ActiveNodeDown);
        // Node 1 restarts. It has the higher priority, but does not take the group back without `preempt`.
        *world.node(1) = GroupSimNode::new(1, 2, 200);
        world.advance(10_000);
        assert_eq!((world.active_nodes(), world.takeovers.len()), (vec![2], 1));
        world.node(2).inputs.preempt = true;
        world.advance(1_000);
        assert_eq!(world.active_nodes(), [1]);
        assert_eq!(world.takeovers[1].active_node_claim.reason, ClaimReason::Priority);
    }
}

#[test]
fn no_failover_while_both_nodes_reach_witness() {
    let mut world = GroupWorld::new(&[200, 100], true, 2).started();
    world.cut_path(1, 2);
    world.advance(10_000);
    assert_eq!((world.active_nodes(), world.takeovers.len()), (vec![1], 0));
    // Once the partition has healed, losing the witness does not move the group either.
    world.heartbeat_cuts.clear();
    world.advance(1_000);
    world.node(WITNESS_ID).is_dead = true;
    world.advance(10_000);
    assert_eq!((world.active_nodes(), world.takeovers.len()), (vec![1], 0));
}

#[test]
fn side_that_reaches_witness_becomes_active() {
    let mut world = GroupWorld::new(&[200, 100], true, 3).started();
    world.isolate(1);
    world.advance(2 * DETECTION_MS);
    assert_eq!(world.active_nodes(), [2]);
    world.advance(20_000);
    assert_eq!(world.active_nodes(), [2]);
    world.heartbeat_cuts.clear();
    world.advance(5_000);
    assert_eq!((world.active_nodes(), world.takeovers.len()), (vec![2], 1));
    assert!(world.longest_split_brain_ms <= MAX_SPLIT_BRAIN_MS, "{} ms", world.longest_split_brain_ms);
}

#[test]
fn standby_delays_takeover_after_regaining_witness() {
    let mut world = GroupWorld::new(&[200, 100], true, 12).started();
    world.isolate_only(&[1, 2]);
    world.advance(5_000);
    world.isolate_only(&[1]);
    world.advance(2_000);
    world.isolate_only(&[]);
    world.advance(1_000);
    assert_eq!((world.active_nodes(), world.takeovers.len()), (vec![1], 0));
    // If the active node stays unreachable, the standby eventually takes over.
    world.isolate_only(&[1, 2]);
    world.advance(5_000);
    world.isolate_only(&[1]);
    world.advance(2 * MEMBER_TIMEOUT_MS);
    assert_eq!(world.active_nodes(), [2]);
}

#[test]
fn standby_regaining_witness_replaces_dead_active_node() {
    let mut world = GroupWorld::new(&[200, 100], true, 13).started();
    world.isolate_only(&[1, 2]);
    world.advance(5_000);
    world.node(1).is_dead = true;
    world.isolate_only(&[1]);
    world.advance(2_000);
    assert_eq!(world.active_nodes(), [2]);
}

#[test]
fn split_brain_without_witness_only_if_probes_fail() {
    let mut world = GroupWorld::new(&[200, 100], false, 4).started();
    world.cut_path(1, 2);
    world.advance(5_000);
    assert_eq!((world.active_nodes(), world.longest_split_brain_ms), (vec![1], 0));
    world.segment_cuts.extend([(1, 2), (2, 1)]);
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [1, 2]);
    assert!(world.nodes.iter().all(|n| n.election.quorum_decision() == QuorumDecision::PossibleSplitBrain));
    let before = world.node(2).election.status().next().unwrap().address_announcement_seq;
    world.heartbeat_cuts.clear();
    world.advance(1_000);
    // The node with the higher number stays active and announces the addresses again.
    assert_eq!(world.active_nodes(), [2]);
    assert!(world.node(2).election.status().next().unwrap().address_announcement_seq > before);
}

#[test]
fn switchover_is_hitless_and_persists_until_reset() {
    let mut world = GroupWorld::new(&[200, 100], true, 5).started();
    world.nodes.iter_mut().for_each(|n| n.inputs.preempt = true);
    world.send_request(1, OperatorRequest::Switchover(GROUP, 2));
    for _ in 0..200 {
        world.advance(1);
        assert!(!world.active_nodes().is_empty(), "nobody answers at {:?}", world.now);
    }
    assert_eq!(world.active_nodes(), [2]);
    world.advance(10_000);
    assert_eq!((world.active_nodes(), world.takeovers.len()), (vec![2], 1));
    world.send_request(2, OperatorRequest::ClearManual(GROUP));
    world.advance(1_000);
    assert_eq!(world.active_nodes(), [1]);
}

#[test]
fn paused_active_node_resumes_as_standby() {
    let mut world = GroupWorld::new(&[200, 100], true, 6).started();
    for pause_ms in [150, 400, 5_000] {
        let active_node = world.active_nodes()[0];
        world.node(active_node).is_paused = true;
        world.advance(pause_ms);
        world.node(active_node).is_paused = false;
        world.advance(2_000);
        assert_eq!(world.active_nodes(), [3 - active_node]);
    }
    assert_eq!(world.longest_split_brain_ms, 0);
}

#[test]
fn active_node_reannounces_when_peer_restarts() {
    // A newly started node may have been active on its own before it joined, so hosts may have learned its
    // MAC address.
    let mut world = GroupWorld::new(&[200, 100], true, 10).started();
    let announce_seq =
        |world: &mut GroupWorld| world.node(1).election.status().next().unwrap().address_announcement_seq;
    let before = announce_seq(&mut world);
    world.cut_path(1, 2);
    world.advance(1_000);
    world.heartbeat_cuts.clear();
    world.advance(1_000);
    assert_eq!(announce_seq(&mut world), before, "a node that was known");
    *world.node(2) = GroupSimNode::new(2, 2, 100);
    world.advance(1_000);
    assert_eq!((announce_seq(&mut world), world.takeovers.len()), (before + 1, 0));
}

#[test]
fn group_moves_only_to_lower_penalty_node() {
    let mut world = GroupWorld::new(&[200, 100], true, 7).started();
    world.node(2).inputs.health_penalty = 3;
    world.advance(50);
    world.node(1).inputs.health_penalty = 3;
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [1]);
    world.node(2).inputs.health_penalty = 0;
    world.advance(200);
    assert_eq!(
        (world.active_nodes(), world.takeovers[0].active_node_claim.reason),
        (vec![2], ClaimReason::MonitorsFailed)
    );
    // With links flapping on both nodes, the group moves at most once per second.
    let moves = world.takeovers.len();
    for flap in 0..100 {
        (world.node(1).inputs.health_penalty, world.node(2).inputs.health_penalty) =
            if flap % 2 == 0 { (0, 2) } else { (2, 0) };
        world.advance(100);
    }
    let moved = world.takeovers.len() - moves;
    assert!((1..=10).contains(&moved), "{moved} moves");
}

#[test]
fn unsynced_node_takes_over_as_last_resort() {
    let mut world = GroupWorld::new(&[200, 100, 50], false, 8).started();
    world.node(2).in_sync = false;
    // The active node keeps the group when it falls out of sync.
    world.node(1).in_sync = false;
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [1]);
    world.node(1).is_dead = true;
    world.advance(DETECTION_MS + 2 * POLL_INTERVAL_MS);
    assert_eq!(world.active_nodes(), [3]);
    // Wait long enough for the two failures to count as separate events.
    world.advance(2_000);
    world.node(3).is_dead = true;
    world.advance(MEMBER_TIMEOUT_MS + 2 * DETECTION_MS);
    assert_eq!(world.active_nodes(), [2]);
}

#[test]
fn drained_or_unable_node_never_takes_over() {
    let mut world = GroupWorld::new(&[200, 100], true, 9).started();
    world.node(1).inputs.health_penalty = penalty::DRAINED;
    world.advance(500);
    assert_eq!(
        (world.active_nodes(), world.takeovers[0].active_node_claim.reason),
        (vec![2], ClaimReason::Drained)
    );
    world.node(2).inputs.health_penalty = penalty::UNABLE_TO_SERVE;
    world.advance(5_000);
    assert!(world.active_nodes().is_empty());
    // A drained node keeps a group that no other node can take.
    (world.node(1).inputs.health_penalty, world.node(2).inputs.health_penalty) =
        (0, penalty::UNABLE_TO_SERVE);
    world.advance(5_000);
    world.node(1).inputs.health_penalty = penalty::DRAINED;
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [1]);
}

#[test]
fn worse_standby_takes_over_only_on_failure() {
    // Fails if only priorities are compared, so that draining a node for maintenance cuts off all hosts.
    let mut world = GroupWorld::new(&[100, 200], true, 33);
    world.advance(2 * MEMBER_TIMEOUT_MS);
    assert_eq!(world.active_nodes(), [2]);
    world.node(2).worse_candidates = vec![(GROUP, 1)];
    (world.node(2).inputs.health_penalty, world.node(1).inputs.health_penalty) =
        (penalty::DRAINED, penalty::MINOR_ISSUE);
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [2], "a drained node keeps what the other one would serve worse");
    // The same holds if the standby's problem is known only from its heartbeats.
    world.node(1).inputs.health_penalty = 2;
    world.advance(500);
    world.node(2).worse_candidates.clear();
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [2]);
    world.node(2).worse_candidates = vec![(GROUP, 1)];
    world.node(1).inputs.health_penalty = penalty::MINOR_ISSUE;
    world.node(2).inputs.is_shutting_down = true;
    world.advance(500);
    assert_eq!(world.active_nodes(), [1], "its process ends");
    // The preferred node is back, but may not preempt until it serves the group equally well.
    world.node(2).inputs.is_shutting_down = false;
    world.node(2).inputs.health_penalty = 0;
    world.node(1).inputs.health_penalty = 0;
    world.node(1).inputs.preempt = true;
    world.node(1).worse_candidates = vec![(GROUP, 2)];
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [1]);
    world.node(1).worse_candidates.clear();
    world.advance(1_000);
    assert_eq!(world.active_nodes(), [2]);
    // A failed monitor or a dead node outweighs the standby's readiness issues.
    world.node(2).worse_candidates = vec![(GROUP, 1)];
    world.node(1).inputs.health_penalty = penalty::MINOR_ISSUE;
    (world.node(2).inputs.health_penalty, world.node(2).inputs.penalty_without_drain) = (2, 2);
    world.advance(2_000);
    assert_eq!(world.active_nodes(), [1]);
    world.node(1).is_dead = true;
    world.advance(2_000);
    assert_eq!(world.active_nodes(), [2]);
}

/// A standby without the program of a virtual service has no penalty, so it looks healthier than a node in hold-down.
#[test]
fn drain_selects_worse_standby_only_after_a_failure() {
    for (own_penalty, active_node) in [(0, 1), (penalty::MINOR_ISSUE, 1), (2, 2)] {
        let mut world = GroupWorld::new(&[200, 100], true, 33).started();
        world.node(1).worse_candidates = vec![(GROUP, 2)];
        world.node(1).inputs.health_penalty = penalty::DRAINED;
        world.node(1).inputs.penalty_without_drain = own_penalty;
        world.advance(5_000);
        assert_eq!(world.active_nodes(), [active_node], "penalty {own_penalty}");
    }
}

/// A failover proceeds despite the standby's readiness issues if the alternative is no active node, or a less
/// healthy one.
#[test]
fn readiness_issues_never_block_necessary_failover() {
    type Failure = (&'static str, fn(&mut GroupSimNode));
    let failures: [Failure; 4] = [
        ("it dies", |active_node| active_node.is_dead = true),
        ("its process ends", |active_node| {
            (active_node.inputs.health_penalty, active_node.inputs.is_shutting_down) =
                (penalty::DRAINED, true)
        }),
        ("it cannot answer", |active_node| active_node.inputs.health_penalty = penalty::UNABLE_TO_SERVE),
        ("more of its monitors fail", |active_node| {
            (active_node.inputs.health_penalty, active_node.inputs.penalty_without_drain) =
                (penalty::POLICY_OUTDATED - 1, penalty::POLICY_OUTDATED - 1);
        }),
    ];
    for standby_penalty in [penalty::MINOR_ISSUE, 2, 9] {
        for (description, inject_failure) in failures {
            let mut world = GroupWorld::new(&[200, 100], true, 36).started();
            world.node(1).worse_candidates = vec![(GROUP, 2)];
            world.node(2).inputs.health_penalty = standby_penalty;
            world.advance(1_000);
            assert_eq!(world.active_nodes(), [1]);
            inject_failure(world.node(1));
            world.advance(2_000);
            assert_eq!(
                world.active_nodes(),
                [2],
                "{description}, and the standby's penalty is {standby_penalty}"
            );
        }
    }
}

#[test]
fn paused_node_reports_resume_as_change_reason() {
    let mut world = GroupWorld::new(&[200, 100], true, 35).started();
    for node in [1, 2, WITNESS_ID] {
        world.node(node).is_paused = true;
    }
    world.advance(250);
    for node in [1, 2, WITNESS_ID] {
        world.node(node).is_paused = false;
    }
    world.advance(2_000);
    assert_eq!(world.active_nodes(), [1]);
    let local_reasons: Vec<_> = world.takeovers.iter().map(|event| event.local_change_reason).collect();
    assert_eq!(local_reasons, [Some(LocalChangeReason::Resumed)]);
}

#[test]
fn active_node_keeps_group_when_sync_network_fails() {
    // Fails if the active node gives up the group. Both nodes would be healthy while no host has a gateway.
    let mut world = GroupWorld::new(&[200, 100], true, 21).started();
    world.isolate(1);
    world.isolate(2);
    for _ in 0..600 {
        world.advance(1_000);
        assert_eq!(world.active_nodes(), [1], "at {:?}", world.now);
    }
    // The active node dies during the partition, and the standby's probes find the addresses unanswered.
    world.node(1).is_dead = true;
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [2]);
    *world.node(1) = GroupSimNode::new(1, 2, 200);
    world.isolate(1);
    world.advance(60_000);
    assert_eq!(world.active_nodes(), [2]);
    world.heartbeat_cuts.clear();
    world.advance(5_000);
    assert_eq!(world.active_nodes(), [2]);
    assert!(world.longest_split_brain_ms <= MAX_SPLIT_BRAIN_MS, "{} ms", world.longest_split_brain_ms);
}

#[test]
fn isolated_node_releases_group_without_working_probes() {
    let mut world = GroupWorld::new(&[200, 100], true, 22);
    world.segment_cuts.extend([(1, 2), (2, 1)]);
    let mut world = world.started();
    world.isolate(1);
    world.advance(2 * DETECTION_MS);
    assert_eq!(world.active_nodes(), [2]);
    world.isolate(2);
    world.advance(60_000);
    assert!(world.active_nodes().is_empty());
}

#[test]
fn restarted_node_probes_before_taking_over() {
    // Two cases: the returning node reaches the witness while the active node is isolated, or there is no
    // witness and its link is slow to come up.
    for has_witness in [true, false] {
        for restarted in [1, 2] {
            let mut world = GroupWorld::new(&[100, 100], has_witness, 23).started();
            let other = 3 - restarted;
            world.node(restarted).is_dead = true;
            world.advance(7_000);
            assert_eq!(world.active_nodes(), [other]);
            world.isolate(other);
            world.advance(1_000);
            *world.node(restarted) = GroupSimNode::new(restarted, 2, 100);
            for _ in 0..30 {
                world.advance(1_000);
                assert_eq!(world.active_nodes(), [other], "witness {has_witness}, node {restarted} is back");
            }
            world.heartbeat_cuts.clear();
            world.advance(1_000);
            assert_eq!((world.active_nodes(), world.longest_split_brain_ms), (vec![other], 0));
        }
    }
}

#[test]
fn rolling_heartbeat_interval_change_causes_no_failover() {
    // Fails if a node uses only its own policy's timing. The node with the shorter detection time would
    // declare the others dead.
    for (interval_ms, max_missed_heartbeats) in [(500, 5), (5, 3), (1_000, 5)] {
        for order in [[WITNESS_ID, 1, 2], [2, 1, WITNESS_ID]] {
            let mut world = GroupWorld::new(&[200, 100], true, 25).started();
            for node in order {
                world.node(node).detector.configure(DetectorConfig { interval_ms, max_missed_heartbeats });
                world.advance(700);
                assert_eq!(world.active_nodes(), [1], "{interval_ms} ms, {order:?}");
            }
            world.advance(20_000);
            assert_eq!(
                (world.active_nodes(), world.takeovers.len()),
                (vec![1], 0),
                "{interval_ms} ms, {order:?}"
            );
            assert_eq!(
                world.node(1).detector.timers(),
                DetectorConfig { interval_ms, max_missed_heartbeats }.timers()
            );
        }
    }
}

#[test]
fn never_seen_witness_does_not_block_activation() {
    let mut world = GroupWorld::new(&[200, 100], true, 24);
    world.isolate(WITNESS_ID);
    world.node(2).is_dead = true;
    world.advance(20_000);
    assert_eq!(world.active_nodes(), [1]);
}

#[test]
fn standalone_node_does_not_claim_used_addresses() {
    // The node may be about to join a cluster that already uses the addresses in its old policy.
    let local = NodeIncarnation { node: 2, incarnation: 0 };
    let (mut election, members, witnesses) =
        (GroupElection::new(local), BTreeSet::from([2]), BTreeSet::new());
    let inputs = ElectionInputs {
        group: GROUP,
        priority: 100,
        preempt: false,
        preempt_delay_ms: 500,
        health_penalty: 0,
        penalty_without_drain: 0,
        is_shutting_down: false,
        is_balanced: false,
        has_accepted_difference: false,
        has_silent_gateway: false,
    };
    let mut probes = ProbeObservations::empty(GROUP);
    let mut active_since = None;
    for ms in (0..20_000).step_by(50) {
        // For the first 10 s, another node answers every probe.
        if ms < 10_000 {
            probes.address_seen_in_use_at = Some(Now(ms));
        }
        let view = ElectionClusterView {
            members: &members,
            witnesses: &witnesses,
            live_peers: &[],
            has_fresh_heartbeats: false,
            nodes_with_workers_down: &[],
            adverts: &[],
            probe_observations: &[probes],
            candidates_worse_than_local: &[],
            candidate_ranks: &[],
            slow_peers: &[],
            in_sync: true,
            is_restoring: false,
            resumed_from_stall_at: None,
            failure_detection_ms: 100,
            missing_member_timeout_ms: 100,
        };
        election.evaluate(&[inputs], &view, Now(ms));
        if election.status().all(|group| group.address_announcement_seq != 0) {
            active_since = active_since.or(Some(ms));
        }
    }
    assert!(active_since.is_some_and(|ms| (11_000..13_000).contains(&ms)), "{active_since:?}");
}

#[test]
fn forced_takeover_works_while_isolated() {
    let mut world = GroupWorld::new(&[200, 100], true, 26).started();
    world.isolate(1);
    world.isolate(2);
    world.advance(2_000);
    world.send_request(2, OperatorRequest::ForceTakeover(GROUP));
    world.advance(1_000);
    assert_eq!(world.active_nodes(), [2]);
    world.heartbeat_cuts.clear();
    world.advance(2_000);
    assert_eq!(world.active_nodes(), [2]);
}
