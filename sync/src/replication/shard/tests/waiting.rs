//! Tests for packets that wait for replication. A first packet waits until peers have its session, and an
//! early packet waits until its session arrives.

use super::super::*;
use super::world::*;
use crate::format::Format;

/// Applies the policy with these `[replication]` settings on all nodes.
fn set(world: &mut ShardWorld, settings: &str) {
    for node in &mut world.nodes {
        let text = format!("{POLICY}[replication]\n{settings}\n");
        let file = tidegate_policy::check(&text, "test.toml").file.unwrap();
        let compiled = Arc::new(tidegate_rules::compile(&file, 2, &mut node.names).unwrap());
        for worker in &mut node.workers {
            worker.engine.set_policy(compiled.clone());
        }
    }
}

/// Returns the number of packets in the outboxes of a node's engines.
fn sent(world: &mut ShardWorld, at: usize) -> usize {
    world.nodes[at].workers.iter_mut().map(|w| w.engine.forwarder.outbox().iter().count()).sum()
}

/// Fails if a first packet is sent before a peer has its session, or still waits afterwards.
#[test]
fn first_packets_wait_until_the_peers_hold_their_session() {
    for (peers, far_ms, leaves_before) in [("one", 60, true), ("all", 60, false), ("all", 10, true)] {
        let mut world = ShardWorld::cluster(&[Make { workers: 2, ..Make::default() }; 3]);
        set(&mut world, &format!("setup_ack = \"{peers}\"\nsetup_ack_timeout_ms = 900"));
        for (to, ms) in [(1, 10), (2, far_ms)] {
            world.delay(0, to, ms);
            world.delay(to, 0, ms);
        }
        for n in 0..20 {
            assert!(!world.send(0, n, true), "{n} did not wait");
        }
        world.run(15);
        assert_eq!(sent(&mut world, 0), 0, "{peers}: no acknowledgement can be here yet");
        world.run(45);
        assert_eq!(sent(&mut world, 0), if leaves_before { 20 } else { 0 }, "{peers}, {far_ms} ms");
        world.run(140);
        assert_eq!(sent(&mut world, 0), 20, "{peers}, {far_ms} ms");
        assert!((0..3).all(|node| world.flows(node).len() == 20));
        let timeouts: u64 =
            world.nodes[0].workers.iter().map(|w| w.engine.book.counters().waiting.setup_timeouts).sum();
        assert_eq!(timeouts, 0);
    }
}

/// Fails if batches are marked as awaited although no packet is waiting, or are not marked although one is.
#[test]
fn only_what_somebody_waits_for_is_awaited() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    world.run(1_000);
    let awaited = |world: &mut ShardWorld, flows: std::ops::Range<u16>| {
        let before = world.nodes[1].awaited;
        for n in flows {
            world.send(0, n, true);
            world.run(10);
        }
        world.nodes[1].awaited - before
    };
    assert_eq!(awaited(&mut world, 0..50), 0, "members of format 0 do not say so");
    world.nodes[0].all(|| ToShard::Format(Format(1)));
    assert!((4..=6).contains(&awaited(&mut world, 50..100)), "ten times a second, to measure the way");
    set(&mut world, "setup_ack = \"one\"");
    assert_eq!(awaited(&mut world, 100..150), 50);
}

/// Fails if a packet waits when no peer is connected, or keeps waiting for a peer that has disconnected.
#[test]
fn nothing_waits_for_a_peer_that_is_not_connected() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    set(&mut world, "setup_ack = \"all\"\nsetup_ack_timeout_ms = 5000");
    world.delay(0, 1, 500);
    assert!(!world.send(0, 1, true));
    world.cut(0, 1);
    world.run(5);
    assert_eq!(sent(&mut world, 0), 1);
    assert!(world.send(0, 2, true));
}

/// Fails if an early packet is dropped before its session can arrive, because the path delay increased while
/// the link was idle or under traffic.
#[test]
fn early_packets_wait_as_long_as_the_way_is() {
    let mut world = ShardWorld::cluster(&[Make::default(); 2]);
    // Let both nodes measure a short delay.
    for n in 100..120 {
        assert!(world.send(usize::from(n % 2), n, true));
        world.run(5);
    }
    world.run(3_000);
    for (from, to) in [(0, 1), (1, 0)] {
        world.delay(from, to, 40);
    }
    for n in 0..50 {
        assert!(world.send(0, n, true));
        assert!(!world.send(1, n, false), "the session cannot be here");
        world.run(10);
    }
    world.run(300);
    assert_eq!(sent(&mut world, 1), 50);
    let counters = world.nodes[1].workers[0].engine.book.counters();
    assert_eq!((counters.waiting.park_delivered, counters.drops.total()), (50, 0));
}

/// Fails if a first packet waits for a peer that only a third node can reach.
#[test]
fn nobody_waits_for_a_peer_that_is_not_connected() {
    let mut world = ShardWorld::cluster(&[Make::default(); 3]);
    set(&mut world, "setup_ack = \"all\"\nsetup_ack_timeout_ms = 150\nsetup_ack_on_timeout = \"drop\"");
    // The third node still vouches for the peer, so the view does not change.
    world.cut(0, 1);
    world.run(60_000);
    for n in 0..100 {
        world.send(0, 10_000 + n, true);
        world.run(5);
    }
    world.run(1_000);
    let made = (10_000..10_100).filter(|n| world.id(0, *n).is_some()).count();
    let timeouts = world.nodes[0].workers[0].engine.book.counters().waiting.setup_timeouts;
    assert_eq!((made, timeouts), (100, 0));
}
