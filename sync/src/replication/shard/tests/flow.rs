//! Tests for replicating session creations, updates and deletions, for slow peers, and for acknowledgements.

use super::super::*;
use super::world::*;
use tidegate_dataplane::session::State;

#[test]
fn births_facts_and_ends_arrive_everywhere() {
    let of = |workers| Make { workers, ..Make::default() };
    // The nodes have different worker counts and hash keys, so each receiver must redistribute the records to
    // its shards.
    let mut world = ShardWorld::cluster(&[of(2), of(3), of(1)]);
    for n in 0..300 {
        assert!(world.send(usize::from(n % 3), n, true));
    }
    world.run(20);
    let all: std::collections::BTreeSet<u16> = (0..300).collect();
    // Without redistribution by tuple, two thirds of the records would be rejected as belonging to another
    // shard.
    assert!((0..3).all(|node| world.flows(node) == all));
    // The reply arrives at another node, and every node receives the state update.
    assert!((0..300).all(|n| world.send(usize::from((n + 1) % 3), n, false)));
    world.run(20);
    for node in 0..3 {
        let sessions = world.sessions(node);
        assert!(sessions.iter().all(|s| s.state == State::Replied), "at {node}");
        // Compare by name, because every node assigns different zone IDs.
        let names = &world.nodes[node].names;
        assert!(sessions.iter().all(|s| names.zone_name(s.wings[0].zone) == "outside"));
        assert!(sessions.iter().all(|s| names.rule_name(s.rule) == "outside/inside/out"));
        assert!(sessions.iter().all(|s| names.application_name(s.application) == "game"));
    }
    // Each session is cleared on its owner.
    (0..150).for_each(|n| world.clear(usize::from(n % 3), n));
    world.run(20);
    assert!((0..3).all(|node| world.flows(node) == (150..300).collect()));
    let refused: u64 = world.nodes.iter().flat_map(|n| n.doubts).sum();
    assert_eq!((refused, world.nodes.iter().map(|n| n.closed).sum::<u64>()), (0, 0));
}

#[test]
fn a_slow_peer_gets_the_newest_state_once_and_holds_up_nobody() {
    // Use small batches, so that two of them hold far fewer than all sessions.
    let shard = ShardConfig { flush_bytes: 16 * 1024, ..ShardConfig::default() };
    let mut world = ShardWorld::cluster(&[Make { shard, ..Make::default() }; 3]);
    world.jam(0, 1, true);
    // Change each session twice, with a pause in between.
    (0..600).for_each(|n| assert!(world.send(0, n, true)));
    world.run(20);
    (0..600).for_each(|n| assert!(world.send(0, n, false)));
    world.run(20);
    let (slow, fast) = (world.status(0, 1), world.status(0, 2));
    assert_eq!(world.flows(2).len(), 600, "the other peer waits for nobody");
    assert!(fast.sent.changes >= 1200 && fast.lag_entries == 0, "{fast:?}");
    // The pending data is limited to one batch, however long the backlog in the log is.
    assert!(slow.pending_bytes <= 64 * 1024 && slow.lag_entries > 100, "{slow:?}");
    world.jam(0, 1, false);
    world.run(20);
    let slow = world.status(0, 1);
    assert!(world.sessions(1).iter().filter(|s| s.state == State::Replied).count() == 600);
    // If stale log entries were not skipped, the count would be 1200.
    assert!(slow.sent.changes < 1000 && slow.lag_entries == 0, "{slow:?}");
}

#[test]
fn what_comes_after_silence_leaves_at_once_and_what_follows_leaves_together() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    world.run(20);
    let batches = |world: &ShardWorld| world.status(0, 1).sent.batches;
    let before = batches(&world);
    assert!(world.send(0, 1, true));
    world.work();
    // Fails if the first record waits for others to join its batch.
    assert_eq!(batches(&world), before + 1);
    for n in 2..5 {
        assert!(world.send(0, n, true));
        world.work();
    }
    // Fails if each record is sent separately, or as early as it would be for a peer that is waiting for it.
    world.run(ShardConfig::default().gather_ms - 1);
    assert_eq!(batches(&world), before + 1);
    world.run(1);
    assert_eq!(batches(&world), before + 2);
}

#[test]
fn full_batches_that_nobody_waits_for_leave_together() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    world.run(20);
    let told = |world: &ShardWorld| world.status(0, 1).sent.changes;
    assert!(world.send(0, 0, true));
    world.work();
    (1..1_000).for_each(|n| assert!(world.send(0, n, true)));
    world.run(1);
    // Fails if each batch is sent as soon as it is full.
    assert_eq!(told(&world), 1);
    (1_000..1_500).for_each(|n| assert!(world.send(0, n, true)));
    world.run(5);
    // Fails if an unlimited number of batches accumulates until the timer expires.
    assert_eq!(told(&world), 1_500);
}

#[test]
fn who_forwards_packets_of_others_sessions_hears_of_them_within_a_millisecond() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    let batches = |world: &ShardWorld| world.status(0, 1).sent.batches;
    assert!(world.send(0, 1, true));
    world.run(20);
    // The reply returns through the other node, so further replies are likely to do the same.
    assert!(world.send(1, 1, false));
    world.run(20);
    let before = batches(&world);
    for n in 2..5 {
        assert!(world.send(0, n, true));
        world.work();
    }
    assert_eq!(batches(&world), before + 1);
    world.run(1);
    // Fails if the remaining records wait to be batched with later ones.
    assert_eq!(batches(&world), before + 2);
}

#[test]
fn a_worker_comes_again_at_once_only_while_there_is_something_to_tell() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    world.run(20);
    let more = |world: &ShardWorld| {
        let worker = &world.nodes[0].workers[0];
        worker.shard.has_more(&worker.engine.book, world.nodes[0].now(world.ms))
    };
    let wants_acks = |world: &ShardWorld| {
        let worker = &world.nodes[0].workers[0];
        worker.shard.waits_for_acks(&worker.engine.book)
    };
    // Fails if an idle worker spins, or is woken for every acknowledgement.
    assert!(!more(&world) && !wants_acks(&world));
    let records_per_run = ShardConfig::default().records_per_run as u16;
    (0..records_per_run + 50).for_each(|n| assert!(world.send(0, n, true)));
    world.work();
    // Fails if records left over from one pass wait for the next packet.
    assert!(more(&world));
    world.run(1);
    assert!(!more(&world));
    world.jam(0, 1, true);
    (0..50).for_each(|n| world.clear(0, n));
    world.run(2);
    assert!(!more(&world), "a full ring is not tried again at once");
    world.jam(0, 1, false);
    world.run(20);
    world.cut(0, 1);
    world.run(1);
    world.join(0, 1);
    world.reboot(1);
    world.join(0, 1);
    world.run(1);
    // Fails if the completion of a resync has to wait for the worker's next wakeup.
    assert!(wants_acks(&world));
    world.until("caught up", |world| !wants_acks(world));
}

#[test]
fn a_link_that_returns_soon_goes_on_where_it_was() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    let before = world.status(0, 1).resyncs;
    world.delay(0, 1, 50);
    for round in 0..5 {
        (0..50).for_each(|n| assert!(world.send(0, 50 * round + n, true)));
        (0..10).for_each(|n| world.clear(0, 50 * round + n));
        world.run(10);
        // Records in flight are lost with the link.
        world.cut(0, 1);
        (20..30).for_each(|n| world.clear(0, 50 * round + n));
        world.run(300);
        world.join(0, 1);
        world.run(5);
    }
    world.run(300);
    let left: std::collections::BTreeSet<u16> =
        (0..250).filter(|n| !matches!(n % 50, 0..10 | 20..30)).collect();
    // If the cursor is not rewound, the records in flight are lost. If it is reset, a resync is needed.
    assert_eq!((world.flows(0), world.flows(1)), (left.clone(), left));
    assert_eq!(world.status(0, 1).resyncs, before);
}

#[test]
fn acknowledged_is_what_others_have() {
    let mut world = ShardWorld::cluster(&[Make::default(); 3]);
    let acked = |world: &ShardWorld| {
        let worker = &world.nodes[0].workers[0];
        (worker.shard.acked_by_one(), worker.shard.acked_by_all(), worker.engine.book.log_head())
    };
    world.delay(0, 1, 30);
    world.delay(0, 2, 60);
    assert!(world.send(0, 1, true));
    let (.., head) = acked(&world);
    world.run(40);
    let (one, all, _) = acked(&world);
    // If `acked_by_all` used the maximum instead of the minimum, it would reach the head too early.
    assert!(one >= head && all < head, "{one} {all} {head}");
    world.run(40);
    assert!(acked(&world).1 >= head);
    // An in-sync node that is disconnected acknowledges nothing. A node outside the view is not counted.
    world.cut(0, 2);
    assert!(world.send(0, 2, true));
    world.run(200);
    let (one, all, head) = acked(&world);
    assert!(one >= head && all < head, "{one} {all} {head}");
    world.view(0, &[0, 1]);
    world.run(10);
    assert!(acked(&world).1 >= head);
    world.view(0, &[0]);
    world.run(10);
    assert_eq!(acked(&world).0, u64::MAX, "alone, nobody is waited for");
}

#[test]
fn a_peer_without_room_is_repaired_when_there_is_room() {
    let small = Make { capacity: 256, ..Make::default() };
    let mut world = ShardWorld::cluster(&[Make::default(), small]);
    (0..400).for_each(|n| assert!(world.send(0, n, true)));
    world.run(1000);
    let full = world.status(1, 0);
    assert!(full.no_room && full.received.no_room > 0, "{full:?}");
    assert!(world.flows(1).len() < 400);
    let peer = Peer(0);
    let said = |world: &ShardWorld, wanted: fn(&ShardNews) -> bool| {
        world.nodes[1].news.iter().filter(|n| wanted(n)).count()
    };
    assert_eq!(said(&world, |n| matches!(n, ShardNews::NoRoom { .. })), 1);
    let head = world.nodes[0].workers[0].engine.book.log_head();
    // Acknowledgements do not count while the peer has no capacity for the sessions.
    assert!(world.nodes[0].workers[0].shard.acked_by_all() < head);
    (0..300).for_each(|n| world.clear(0, n));
    // Without the resync request, the remaining sessions would never arrive.
    world.until("repaired", |world| world.flows(1) == (300..400).collect());
    world.until("said so", |world| said(world, |n| matches!(n, ShardNews::Room { .. })) == 1);
    let line = world.nodes[1].workers[0].shard.status(&world.nodes[1].workers[0].engine.book);
    assert!(line.peers.iter().any(|p| p.peer == peer && !p.no_room));
    world.run(50);
    assert!(world.nodes[0].workers[0].shard.acked_by_all() >= head);
}
