//! Tests for the idle queries sent before a shared session expires, and for process pauses.

use super::super::*;
use super::world::*;
use tidegate_dataplane::engine::ReplicationConfig;
use tidegate_dataplane::session::EndReason;

/// Creates a shared session: the second node creates and owns it, and the first node forwards the reply.
fn shared(world: &mut ShardWorld, n: u16) {
    assert!(world.send(1, n, true));
    world.run(10);
    assert!(world.send(0, n, false));
    world.run(10);
}

/// Returns two nodes that do not replicate a session's last activity when it goes idle. A node with very many
/// sessions delays those updates in the same way.
fn tired(shard: ShardConfig) -> ShardWorld {
    let replication = ReplicationConfig { quiet_ms: u32::MAX, ..ReplicationConfig::default() };
    let node = Make { replication, ..Make::default() };
    ShardWorld::cluster(&[Make { shard, ..node }, node])
}

/// Sends a packet through the first node, which replicates the activity, and another packet eight seconds
/// later. The second packet is too early for another update, so only an idle query can discover it.
fn used_untold(world: &mut ShardWorld) {
    shared(world, 1);
    world.run(50_000);
    assert!(world.send(0, 1, false));
    world.run(8_000);
    assert!(world.send(0, 1, false));
}

#[test]
fn a_session_that_another_node_saw_lately_does_not_age() {
    // Query responses must queue behind earlier updates.
    let slow = ShardConfig { records_per_run: 1, ..ShardConfig::default() };
    let mut world = tired(slow);
    used_untold(&mut world);
    world.run(51_900);
    (100..150).for_each(|n| assert!(world.send(0, n, true)));
    for n in 0..1_500 {
        assert!(world.send(0, 200 + n, true));
        world.run(1);
    }
    world.run(2_000);
    assert_eq!(world.id(0, 1), world.id(1, 1));
    assert!(world.id(1, 1).is_some(), "a packet passed 55 seconds ago");
    // Without the query, or if the response overtakes the update that it refers to, the session would expire
    // and be recreated.
    let aged = |node: &ShardNode| node.workers[0].engine.book.counters().ended[EndReason::Aged as usize];
    assert_eq!(world.nodes.iter().map(aged).sum::<u64>(), 0);
    assert!(world.status(1, 0).sent.questions >= 1);
    world.run(8_000);
    assert_eq!(world.id(1, 1), None, "and no longer than that");
}

/// Fails if a peer is not queried because other data is queued for it at that moment. The packets that the
/// peer saw would be ignored.
#[test]
fn a_question_waits_for_a_peer_that_cannot_be_asked_at_once() {
    let mut world = tired(ShardConfig::default());
    used_untold(&mut world);
    world.run(51_500);
    let asking = |world: &ShardWorld| {
        let worker = &world.nodes[1].workers[0];
        worker.shard.status(&worker.engine.book).asking
    };
    world.jam(1, 0, true);
    let mut n = 100;
    while asking(&world) == 0 {
        assert!(n < 5_000, "it is never asked for");
        assert!(world.send(1, n, true));
        world.run(1);
        n += 1;
    }
    // This is shorter than the query timeout.
    world.run(100);
    world.jam(1, 0, false);
    world.run(2_000);
    let aged = |node: &ShardNode| node.workers[0].engine.book.counters().ended[EndReason::Aged as usize];
    assert_eq!(world.nodes.iter().map(aged).sum::<u64>(), 0, "a packet passed 56 seconds ago");
    assert!(world.id(1, 1).is_some());
    world.run(8_000);
    assert_eq!(world.id(1, 1), None, "and no longer than that");
}

/// Fails if a third node's update that arrived before the session's creation record is timestamped with the
/// arrival of that record.
#[test]
fn words_that_wait_for_their_birth_grow_older() {
    let mut world = ShardWorld::cluster(&[Make::default(); 3]);
    world.cut(0, 2);
    assert!(world.send(0, 1, true));
    world.run(10);
    assert!(world.send(1, 1, false));
    world.run(6_000);
    assert!(world.flows(2).is_empty(), "who made it has not said so");
    world.join(0, 2);
    world.until("the birth has come", |world| !world.flows(2).is_empty());
    let [there, here] = [1, 2].map(|node| world.sessions(node)[0].idle_ms);
    assert!(here + 500 >= there, "{here} ms here, {there} ms where the last packet passed");
}

/// Fails if idle times do not advance while a record is queued for a paused node or a full ring.
#[test]
fn what_waits_on_its_way_grows_older() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    for n in [1, 2] {
        assert!(world.send(1, n, true));
        world.run(10);
        match n {
            1 => world.nodes[0].stopped = true,
            _ => world.jam(1, 0, true),
        }
        assert!(world.send(1, 10 + n, true));
        world.run(5_000);
        world.nodes[0].stopped = false;
        world.jam(1, 0, false);
        world.run(200);
        let idle_ms = |at: usize| {
            let of_it = world.sessions(at).into_iter().find(|s| s.wings[0].tuple == flow(10 + n));
            of_it.expect("it was told").idle_ms
        };
        let (here, there) = (idle_ms(0), idle_ms(1));
        assert!(here + 200 >= there && here <= there, "{here} ms here, {there} ms where its packet passed");
    }
}

#[test]
fn an_idle_session_dies_on_time_everywhere() {
    let mut world = ShardWorld::cluster(&[Make::default(); 3]);
    shared(&mut world, 1);
    assert!(world.send(1, 2, true));
    world.run(TIMEOUT_MS - 100);
    assert!((0..3).all(|node| world.flows(node).len() == 2));
    // Allow for the timeout, one sweep and the queries. This is far below the replicas' own expiry, which is
    // 15 s later.
    world.run(3_000);
    assert!((0..3).all(|node| world.flows(node).is_empty()), "answered at once, nobody waits out the bound");
    assert!(world.status(1, 0).sent.questions >= 1);
    assert!(world.status(0, 1).received.questions >= 1);
}

#[test]
fn who_does_not_answer_is_not_waited_for_long() {
    let mut world = ShardWorld::cluster(&[Make::default(); 3]);
    shared(&mut world, 1);
    world.nodes[2].stopped = true;
    world.run(TIMEOUT_MS + 4_000);
    // Without a query timeout, the owner would keep the session.
    assert!(world.flows(1).is_empty() && world.flows(0).is_empty());
}

#[test]
fn nothing_ages_after_a_pause_until_what_waited_is_applied() {
    let slow = ShardConfig { records_per_run: 1, ..ShardConfig::default() };
    let mut world = ShardWorld::cluster(&[Make::default(), Make { shard: slow, ..Make::default() }]);
    shared(&mut world, 1);
    world.run(TIMEOUT_MS - 5_000);
    // The owner is paused while the other node keeps forwarding the session's packets.
    world.nodes[1].stopped = true;
    (0..10).for_each(|_| {
        world.run(1_000);
        assert!(world.send(0, 1, false));
    });
    for n in 100..120 {
        assert!(world.send(0, n, true));
        world.run(3);
    }
    world.nodes[1].stopped = false;
    world.run(3);
    let status = |world: &ShardWorld| {
        let worker = &world.nodes[1].workers[0];
        (worker.shard.status(&worker.engine.book).held, worker.engine.book.holds_ageing())
    };
    // The shard detects the pause itself, before the first sweep.
    assert_eq!(status(&world), (true, true));
    assert!(world.nodes[1].news.iter().any(|n| matches!(n, ShardNews::Paused { ms } if *ms > 9_000)));
    // `Resume` overtakes the queued records, but must take effect only after they are applied.
    world.nodes[1].workers[0].wire.inbox.push_front(ToShard::Resume);
    world.run(5);
    assert!(status(&world).1 && world.flows(1).len() < 21);
    world.run(3_000);
    assert_eq!(status(&world), (false, false));
    assert!(world.id(1, 1).is_some() && world.id(0, 1).is_some());
}

/// Fails if a node forwards packets after a pause under a policy that may be stale, or if a confirmation from
/// before the pause was detected resumes forwarding.
#[test]
fn nothing_is_forwarded_after_a_pause_until_the_policy_is_known() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    shared(&mut world, 1);
    let know = |world: &mut ShardWorld, at| {
        let at = world.nodes[1].now(at);
        world.nodes[1].all(|| ToShard::PolicyInForce(at));
        world.run(5);
    };
    world.nodes[1].stopped = true;
    world.run(2_000);
    world.nodes[1].stopped = false;
    let woke = world.ms;
    world.run(5);
    assert!(!world.send(1, 1, false) && !world.send(1, 2, true));
    know(&mut world, woke);
    assert!(!world.send(1, 1, false));
    know(&mut world, woke + 5);
    assert!(world.send(1, 1, false) && world.send(1, 2, true));
}

/// Fails if all records from a paused virtual machine count as late, because its clock stopped during the
/// pause.
#[test]
fn a_new_link_has_a_usual_delay_of_its_own() {
    let config = ShardConfig::default();
    let mut exchange = PeerExchange::new(Peer(1), Boot { node: 2, boot: 1 }, &config);
    exchange.begin_link(1, 1, &config, Now(0));
    assert_eq!(exchange.usual_delay.late_ms(Now(1_000), Now(1_000)), 0);
    assert!(exchange.usual_delay.late_ms(Now(2_000), Now(602_000)) > 500_000);
    exchange.begin_link(2, 1, &config, Now(602_100));
    assert_eq!(exchange.usual_delay.late_ms(Now(3_000), Now(603_000)), 0);
}
