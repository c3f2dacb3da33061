//! Scripted failover scenarios for a redundancy group.

use super::*;
use tidegate_sync::groups::{HolderChange, OwnChange, Right, trouble};

impl GroupWorld {
    fn started(mut self) -> GroupWorld {
        self.start().unwrap();
        self
    }

    /// Isolates `nodes` and restores all other heartbeat paths.
    fn isolate_only(&mut self, nodes: &[u16]) {
        self.cuts.clear();
        nodes.iter().for_each(|node| self.isolate(*node));
    }
}

#[test]
fn a_seed_is_the_same_each_time() {
    crate::tests::assert_the_same_each_time(run);
}

#[test]
fn the_best_holds_it_and_the_next_takes_over_within_the_detection_time() {
    for witness in [true, false] {
        let mut world = GroupWorld::new(&[200, 100], witness, 1).started();
        world.node(1).dead = true;
        // A node that reaches no other member probes the addresses before it takes over.
        world.pass(DETECTION_MS + if witness { 2 } else { 6 } * BEAT_MS);
        assert_eq!(world.answering(), [2], "witness: {witness}");
        assert_eq!(world.moves[0].claim.why, HolderChange::HolderDown);
        // Node 1 restarts. It has the higher priority, but does not take the group back without `preempt`.
        *world.node(1) = GroupSimNode::new(1, 2, 200);
        world.pass(10_000);
        assert_eq!((world.answering(), world.moves.len()), (vec![2], 1));
        world.node(2).terms.preempt = true;
        world.pass(1_000);
        assert_eq!(world.answering(), [1]);
        assert_eq!(world.moves[1].claim.why, HolderChange::Priority);
    }
}

#[test]
fn a_cut_between_two_moves_nothing_while_both_hear_the_witness() {
    let mut world = GroupWorld::new(&[200, 100], true, 2).started();
    world.cut(1, 2);
    world.pass(10_000);
    assert_eq!((world.answering(), world.moves.len()), (vec![1], 0));
    // Once the partition has healed, losing the witness does not move the group either.
    world.cuts.clear();
    world.pass(1_000);
    world.node(WITNESS).dead = true;
    world.pass(10_000);
    assert_eq!((world.answering(), world.moves.len()), (vec![1], 0));
}

#[test]
fn the_half_that_hears_the_witness_goes_on() {
    let mut world = GroupWorld::new(&[200, 100], true, 3).started();
    world.isolate(1);
    world.pass(2 * DETECTION_MS);
    assert_eq!(world.answering(), [2]);
    world.pass(20_000);
    assert_eq!(world.answering(), [2]);
    world.cuts.clear();
    world.pass(5_000);
    assert_eq!((world.answering(), world.moves.len()), (vec![2], 1));
    assert!(world.both_max_ms <= BOTH_MS, "{} ms", world.both_max_ms);
}

#[test]
fn who_hears_the_witness_again_does_not_take_a_holder_for_dead_that_it_does_not_hear_yet() {
    let mut world = GroupWorld::new(&[200, 100], true, 12).started();
    world.isolate_only(&[1, 2]);
    world.pass(5_000);
    world.isolate_only(&[1]);
    world.pass(2_000);
    world.isolate_only(&[]);
    world.pass(1_000);
    assert_eq!((world.answering(), world.moves.len()), (vec![1], 0));
    // If the active node stays unreachable, the standby eventually takes over.
    world.isolate_only(&[1, 2]);
    world.pass(5_000);
    world.isolate_only(&[1]);
    world.pass(2 * PATIENCE_MS);
    assert_eq!(world.answering(), [2]);
}

#[test]
fn who_hears_the_witness_again_replaces_a_holder_that_has_died_meanwhile() {
    let mut world = GroupWorld::new(&[200, 100], true, 13).started();
    world.isolate_only(&[1, 2]);
    world.pass(5_000);
    world.node(1).dead = true;
    world.isolate_only(&[1]);
    world.pass(2_000);
    assert_eq!(world.answering(), [2]);
}

#[test]
fn without_a_witness_both_halves_hold_it_only_where_they_cannot_ask_and_know_that_they_may_not_be_alone() {
    let mut world = GroupWorld::new(&[200, 100], false, 4).started();
    world.cut(1, 2);
    world.pass(5_000);
    assert_eq!((world.answering(), world.both_max_ms), (vec![1], 0));
    world.segment_cuts.extend([(1, 2), (2, 1)]);
    world.pass(5_000);
    assert_eq!(world.answering(), [1, 2]);
    assert!(world.nodes.iter().all(|n| n.groups.right() == Right::Doubt));
    let before = world.node(2).groups.status().next().unwrap().turn;
    world.cuts.clear();
    world.pass(1_000);
    // The node with the higher number stays active and announces the addresses again.
    assert_eq!(world.answering(), [2]);
    assert!(world.node(2).groups.status().next().unwrap().turn > before);
}

#[test]
fn an_operator_moves_it_without_a_gap_and_it_stays_until_reset() {
    let mut world = GroupWorld::new(&[200, 100], true, 5).started();
    world.nodes.iter_mut().for_each(|n| n.terms.preempt = true);
    world.wish(1, OperatorWish::Move(GROUP, 2));
    for _ in 0..200 {
        world.pass(1);
        assert!(!world.answering().is_empty(), "nobody answers at {:?}", world.now);
    }
    assert_eq!(world.answering(), [2]);
    world.pass(10_000);
    assert_eq!((world.answering(), world.moves.len()), (vec![2], 1));
    world.wish(2, OperatorWish::Reset(GROUP));
    world.pass(1_000);
    assert_eq!(world.answering(), [1]);
}

#[test]
fn a_process_that_was_stopped_answers_nothing_when_it_goes_on() {
    let mut world = GroupWorld::new(&[200, 100], true, 6).started();
    for frozen_ms in [150, 400, 5_000] {
        let holder = world.answering()[0];
        world.node(holder).frozen = true;
        world.pass(frozen_ms);
        world.node(holder).frozen = false;
        world.pass(2_000);
        assert_eq!(world.answering(), [3 - holder]);
    }
    assert_eq!(world.both_max_ms, 0);
}

#[test]
fn the_holder_announces_again_when_a_node_has_come() {
    // A newly started node may have been active on its own before it joined, so hosts may have learned its
    // MAC address.
    let mut world = GroupWorld::new(&[200, 100], true, 10).started();
    let turn = |world: &mut GroupWorld| world.node(1).groups.status().next().unwrap().turn;
    let before = turn(&mut world);
    world.cut(1, 2);
    world.pass(1_000);
    world.cuts.clear();
    world.pass(1_000);
    assert_eq!(turn(&mut world), before, "a node that was known");
    *world.node(2) = GroupSimNode::new(2, 2, 100);
    world.pass(1_000);
    assert_eq!((turn(&mut world), world.moves.len()), (before + 1, 0));
}

#[test]
fn trouble_moves_it_only_to_a_node_with_less() {
    let mut world = GroupWorld::new(&[200, 100], true, 7).started();
    world.node(2).terms.trouble = 3;
    world.pass(50);
    world.node(1).terms.trouble = 3;
    world.pass(5_000);
    assert_eq!(world.answering(), [1]);
    world.node(2).terms.trouble = 0;
    world.pass(200);
    assert_eq!((world.answering(), world.moves[0].claim.why), (vec![2], HolderChange::Monitors));
    // With links flapping on both nodes, the group moves at most once per second.
    let moves = world.moves.len();
    for flap in 0..100 {
        (world.node(1).terms.trouble, world.node(2).terms.trouble) =
            if flap % 2 == 0 { (0, 2) } else { (2, 0) };
        world.pass(100);
    }
    let moved = world.moves.len() - moves;
    assert!((1..=10).contains(&moved), "{moved} moves");
}

#[test]
fn a_node_that_is_not_in_sync_takes_it_only_when_nobody_is() {
    let mut world = GroupWorld::new(&[200, 100, 50], false, 8).started();
    world.node(2).in_sync = false;
    // The active node keeps the group when it falls out of sync.
    world.node(1).in_sync = false;
    world.pass(5_000);
    assert_eq!(world.answering(), [1]);
    world.node(1).dead = true;
    world.pass(DETECTION_MS + 2 * BEAT_MS);
    assert_eq!(world.answering(), [3]);
    // Wait long enough for the two failures to count as separate events.
    world.pass(2_000);
    world.node(3).dead = true;
    world.pass(PATIENCE_MS + 2 * DETECTION_MS);
    assert_eq!(world.answering(), [2]);
}

#[test]
fn nobody_takes_what_its_kernel_has_or_what_it_is_drained_of() {
    let mut world = GroupWorld::new(&[200, 100], true, 9).started();
    world.node(1).terms.trouble = trouble::DRAINED;
    world.pass(500);
    assert_eq!((world.answering(), world.moves[0].claim.why), (vec![2], HolderChange::Drained));
    world.node(2).terms.trouble = trouble::UNABLE;
    world.pass(5_000);
    assert!(world.answering().is_empty());
    // A drained node keeps a group that no other node can take.
    (world.node(1).terms.trouble, world.node(2).terms.trouble) = (0, trouble::UNABLE);
    world.pass(5_000);
    world.node(1).terms.trouble = trouble::DRAINED;
    world.pass(5_000);
    assert_eq!(world.answering(), [1]);
}

#[test]
fn nobody_is_moved_to_a_node_that_serves_them_worse_unless_the_holder_is_lost() {
    // Fails if only priorities are compared, so that draining a node for maintenance cuts off all hosts.
    let mut world = GroupWorld::new(&[100, 200], true, 33);
    world.pass(2 * PATIENCE_MS);
    assert_eq!(world.answering(), [2]);
    world.node(2).worse = vec![(GROUP, 1)];
    (world.node(2).terms.trouble, world.node(1).terms.trouble) = (trouble::DRAINED, trouble::LATELY);
    world.pass(5_000);
    assert_eq!(world.answering(), [2], "a drained node keeps what the other one would serve worse");
    // The same holds if the standby's problem is known only from its heartbeats.
    world.node(1).terms.trouble = 2;
    world.pass(500);
    world.node(2).worse.clear();
    world.pass(5_000);
    assert_eq!(world.answering(), [2]);
    world.node(2).worse = vec![(GROUP, 1)];
    world.node(1).terms.trouble = trouble::LATELY;
    world.node(2).terms.ends = true;
    world.pass(500);
    assert_eq!(world.answering(), [1], "its process ends");
    // The preferred node is back, but may not preempt until it serves the group equally well.
    world.node(2).terms.ends = false;
    world.node(2).terms.trouble = 0;
    world.node(1).terms.trouble = 0;
    world.node(1).terms.preempt = true;
    world.node(1).worse = vec![(GROUP, 2)];
    world.pass(5_000);
    assert_eq!(world.answering(), [1]);
    world.node(1).worse.clear();
    world.pass(1_000);
    assert_eq!(world.answering(), [2]);
    // A failed monitor or a dead node outweighs the standby's readiness issues.
    world.node(2).worse = vec![(GROUP, 1)];
    world.node(1).terms.trouble = trouble::LATELY;
    (world.node(2).terms.trouble, world.node(2).terms.trouble_undrained) = (2, 2);
    world.pass(2_000);
    assert_eq!(world.answering(), [1]);
    world.node(1).dead = true;
    world.pass(2_000);
    assert_eq!(world.answering(), [2]);
}

/// A failover proceeds despite the standby's readiness issues if the alternative is no active node, or a less
/// healthy one.
#[test]
fn a_takeover_that_saves_people_is_never_refused() {
    type Loss = (&'static str, fn(&mut GroupSimNode));
    let losses: [Loss; 4] = [
        ("it dies", |holder| holder.dead = true),
        ("its process ends", |holder| (holder.terms.trouble, holder.terms.ends) = (trouble::DRAINED, true)),
        ("it cannot answer", |holder| holder.terms.trouble = trouble::UNABLE),
        ("more of its monitors fail", |holder| {
            (holder.terms.trouble, holder.terms.trouble_undrained) =
                (trouble::BEHIND - 1, trouble::BEHIND - 1);
        }),
    ];
    for lacks in [trouble::LATELY, 2, 9] {
        for (loss, lose) in losses {
            let mut world = GroupWorld::new(&[200, 100], true, 36).started();
            world.node(1).worse = vec![(GROUP, 2)];
            world.node(2).terms.trouble = lacks;
            world.pass(1_000);
            assert_eq!(world.answering(), [1]);
            lose(world.node(1));
            world.pass(2_000);
            assert_eq!(world.answering(), [2], "{loss}, and the heir's trouble is {lacks}");
        }
    }
}

#[test]
fn a_node_that_stood_still_says_so_and_not_how_it_came_to_the_group() {
    let mut world = GroupWorld::new(&[200, 100], true, 35).started();
    for node in [1, 2, WITNESS] {
        world.node(node).frozen = true;
    }
    world.pass(250);
    for node in [1, 2, WITNESS] {
        world.node(node).frozen = false;
    }
    world.pass(2_000);
    assert_eq!(world.answering(), [1]);
    let own: Vec<_> = world.moves.iter().map(|news| news.own).collect();
    assert_eq!(own, [Some(OwnChange::Resumed)]);
}

#[test]
fn the_holder_keeps_it_when_the_members_segment_fails() {
    // Fails if the active node gives up the group. Both nodes would be healthy while no host has a gateway.
    let mut world = GroupWorld::new(&[200, 100], true, 21).started();
    world.isolate(1);
    world.isolate(2);
    for _ in 0..600 {
        world.pass(1_000);
        assert_eq!(world.answering(), [1], "at {:?}", world.now);
    }
    // The active node dies during the partition, and the standby's probes find the addresses unanswered.
    world.node(1).dead = true;
    world.pass(5_000);
    assert_eq!(world.answering(), [2]);
    *world.node(1) = GroupSimNode::new(1, 2, 200);
    world.isolate(1);
    world.pass(60_000);
    assert_eq!(world.answering(), [2]);
    world.cuts.clear();
    world.pass(5_000);
    assert_eq!(world.answering(), [2]);
    assert!(world.both_max_ms <= BOTH_MS, "{} ms", world.both_max_ms);
}

#[test]
fn where_questions_are_not_answered_a_cut_off_holder_lets_go() {
    let mut world = GroupWorld::new(&[200, 100], true, 22);
    world.segment_cuts.extend([(1, 2), (2, 1)]);
    let mut world = world.started();
    world.isolate(1);
    world.pass(2 * DETECTION_MS);
    assert_eq!(world.answering(), [2]);
    world.isolate(2);
    world.pass(60_000);
    assert!(world.answering().is_empty());
}

#[test]
fn who_returns_asks_before_it_takes_what_it_has_not_heard_of() {
    // Two cases: the returning node reaches the witness while the active node is isolated, or there is no
    // witness and its link is slow to come up.
    for witness in [true, false] {
        for back in [1, 2] {
            let mut world = GroupWorld::new(&[100, 100], witness, 23).started();
            let other = 3 - back;
            world.node(back).dead = true;
            world.pass(7_000);
            assert_eq!(world.answering(), [other]);
            world.isolate(other);
            world.pass(1_000);
            *world.node(back) = GroupSimNode::new(back, 2, 100);
            for _ in 0..30 {
                world.pass(1_000);
                assert_eq!(world.answering(), [other], "witness {witness}, node {back} is back");
            }
            world.cuts.clear();
            world.pass(1_000);
            assert_eq!((world.answering(), world.both_max_ms), (vec![other], 0));
        }
    }
}

#[test]
fn another_interval_that_comes_in_force_at_one_node_after_the_other_moves_nothing() {
    // Fails if a node uses only its own policy's timing. The node with the shorter detection time would
    // declare the others dead.
    for (interval_ms, misses) in [(500, 5), (5, 3), (1_000, 5)] {
        for order in [[WITNESS, 1, 2], [2, 1, WITNESS]] {
            let mut world = GroupWorld::new(&[200, 100], true, 25).started();
            for node in order {
                world.node(node).detector.configure(DetectConfig { interval_ms, misses });
                world.pass(700);
                assert_eq!(world.answering(), [1], "{interval_ms} ms, {order:?}");
            }
            world.pass(20_000);
            assert_eq!((world.answering(), world.moves.len()), (vec![1], 0), "{interval_ms} ms, {order:?}");
            assert_eq!(world.node(1).detector.pace(), DetectConfig { interval_ms, misses }.pace());
        }
    }
}

#[test]
fn a_witness_that_was_never_heard_keeps_no_node_from_its_addresses() {
    let mut world = GroupWorld::new(&[200, 100], true, 24);
    world.isolate(WITNESS);
    world.node(2).dead = true;
    world.pass(20_000);
    assert_eq!(world.answering(), [1]);
}

#[test]
fn a_node_in_no_cluster_leaves_alone_what_another_one_answers_for() {
    // The node may be about to join a cluster that already uses the addresses in its old policy.
    let me = Boot { node: 2, boot: 0 };
    let (mut groups, members, witnesses) = (Groups::new(me), BTreeSet::from([2]), BTreeSet::new());
    let terms = Terms {
        group: GROUP,
        priority: 100,
        preempt: false,
        hold_ms: 500,
        trouble: 0,
        trouble_undrained: 0,
        ends: false,
    };
    let mut segment = SegmentSight::silent(GROUP);
    let mut held_since = None;
    for ms in (0..20_000).step_by(50) {
        // For the first 10 s, another node answers every probe.
        if ms < 10_000 {
            segment.claimed = Some(Now(ms));
        }
        let sight = GroupSight {
            members: &members,
            witnesses: &witnesses,
            reach: &[],
            is_fresh: false,
            resigned: &[],
            adverts: &[],
            segments: &[segment],
            worse: &[],
            in_sync: true,
            woke: None,
            detection_ms: 100,
            patience_ms: 100,
        };
        groups.look(&[terms], &sight, Now(ms));
        if groups.status().all(|group| group.turn != 0) {
            held_since = held_since.or(Some(ms));
        }
    }
    assert!(held_since.is_some_and(|ms| (11_000..13_000).contains(&ms)), "{held_since:?}");
}

#[test]
fn an_operator_takes_it_by_force_though_nobody_is_heard() {
    let mut world = GroupWorld::new(&[200, 100], true, 26).started();
    world.isolate(1);
    world.isolate(2);
    world.pass(2_000);
    world.wish(2, OperatorWish::Take(GROUP));
    world.pass(1_000);
    assert_eq!(world.answering(), [2]);
    world.cuts.clear();
    world.pass(2_000);
    assert_eq!(world.answering(), [2]);
}
