//! Tests for NAT in a cluster. A packet must get the same translation on every node.

use super::*;
use crate::addr::Tuple;
use crate::engine::tests::nat::{between, by_pool, left, tuple, udp_out};
use crate::port_blocks::PortBlocks;

/// Creates two nodes. Node 1 allocates from the odd port blocks, and node 2 from the even ones.
fn pair() -> EngineCluster {
    let mut c = EngineCluster::with(2, &by_pool());
    for node in [1, 2] {
        let own = PortBlocks::ALL.iter().filter(|block| u16::from(*block) % 2 == node % 2).collect();
        c.of(node).engine.book.set_allocatable_ports(own);
    }
    c
}

/// Sends a query from client port `sport` through a node, and returns the translated tuple.
fn outside(c: &mut EngineCluster, node: u16, sport: u16) -> Tuple {
    let (verdict, query) = udp_out(c.of(node), sport);
    assert_eq!(verdict, Verdict::Transmit(IN));
    left(&query).tuple
}

fn answer(outside: &Tuple) -> Vec<u8> {
    between(&outside.reversed(), 0, (0, 0))
}

// Fails if a flow gets a different public port on another node, or if a node drops the reply to a query that
// it did not translate.
#[test]
fn a_session_keeps_its_ends_on_every_node() {
    let mut c = pair();
    let ends = outside(&mut c, 1, 4000);
    c.talk();
    let (verdict, reply) = c.of(2).pass(IN, answer(&ends));
    assert_eq!((verdict, left(&reply).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
    c.view(2, &[2]);
    assert_eq!(outside(&mut c, 2, 4000), ends);
    c.talk();
    assert_eq!(c.fields()[0], c.fields()[1]);
    assert_eq!(c.fields()[0][0].outside, Some(ends));
}

// Fails if a reply that arrives before its session is replicated is dropped.
#[test]
fn an_early_reply_waits_for_the_session_that_translated_its_query() {
    let mut c = pair();
    let ends = outside(&mut c, 1, 4000);
    assert_eq!(c.of(2).verdict(IN, answer(&ends)), Verdict::Consumed);
    c.talk();
    let lab = c.of(2);
    lab.engine.sweep(lab.now);
    let forwarded: Vec<_> =
        lab.engine.forwarder.outbox().iter().map(|(port, frame)| (port, left(frame).tuple.dst)).collect();
    assert_eq!(forwarded, [(OUT, ip(CLIENT))]);
    // An unsolicited reply is eventually dropped.
    let stray = Tuple { src_port: ends.src_port ^ 1, ..ends };
    assert_eq!(lab.verdict(IN, answer(&stray)), Verdict::Consumed);
    lab.wait_ms(1_000);
    assert_eq!(lab.engine.book.counters().drops.get(DropReason::NatMismatch), 1);
}

// Fails if partitioned nodes give the same port to two hosts.
#[test]
fn nodes_draw_from_ports_of_their_own_and_only_once_in_sync() {
    let mut c = pair();
    let drawn: Vec<u16> = [1, 2]
        .into_iter()
        .flat_map(|node| (4000..4200).map(move |sport| (node, sport)))
        .map(|(node, sport)| outside(&mut c, node, sport).src_port >> 8 & 1)
        .collect();
    assert!(drawn[..200].iter().all(|odd| *odd == 1) && drawn[200..].iter().all(|odd| *odd == 0));
    // A node that has just started does not know which ports it allocated before.
    let mut lab = EngineLab::of_node(3, &by_pool());
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    let view = |in_sync: &[Boot]| Arc::new(ClusterView::new(boot(3), [boot(1)], in_sync.to_vec(), 100));
    lab.engine.book.set_view(view(&[boot(1)]));
    assert_eq!(dropped(udp_out(&mut lab, 4000).0), DropReason::NatNotReady);
    lab.engine.book.set_view(view(&[boot(1), boot(3)]));
    assert_eq!(udp_out(&mut lab, 4000).0, Verdict::Transmit(IN));
}

// Fails if a node that joins a cluster keeps using ports that are assigned to other nodes.
#[test]
fn who_joins_gives_up_what_it_translated_alone() {
    let mut lab = EngineLab::new(&by_pool(), 1000);
    udp_out(&mut lab, 4000);
    lab.wait_ms(10);
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    lab.engine.book.set_allocatable_ports(PortBlocks::NONE);
    assert!(lab.engine.book.copy(crate::table::SlotId(0), lab.now).is_none(), "others are not told");
    lab.policy(&by_pool());
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions(), []);
    assert_eq!(dropped(udp_out(&mut lab, 4000).0), DropReason::NatNotReady);
}

// Fails if two hosts get each other's replies after a partition, or if the nodes disagree about which host
// has the port.
#[test]
fn of_two_sessions_with_the_same_ends_the_later_one_goes_on() {
    for first in [1, 2] {
        let mut c = EngineCluster::with(2, &by_pool());
        let second = 3 - first;
        // Make both nodes allocate the same public port, as can happen after a restart during a partition.
        let ends = outside(&mut c, first, 4000);
        c.nodes.iter_mut().for_each(|lab| lab.wait_ms(3_000));
        let other = tuple("10.1.0.9", 4000, SERVER, 53, proto::UDP);
        let alone: PortBlocks = [(ends.src_port >> 8) as u8].into_iter().collect();
        c.of(second).engine.book.set_allocatable_ports(alone);
        let mut sport = 4000;
        while c.of(second).sessions().iter().all(|s| s.wings[1].tuple.dst_port != ends.src_port) {
            sport += 1;
            c.of(second).pass(OUT, between(&Tuple { src_port: sport, ..other }, 0, (0, 0)));
        }
        c.wait_ms(100);
        for lab in &c.nodes {
            let holders: Vec<_> = lab
                .sessions()
                .into_iter()
                .filter(|s| s.wings[1].tuple.dst_port == ends.src_port)
                .map(|s| s.wings[0].tuple.src)
                .collect();
            assert_eq!(holders, [other.src]);
        }
    }
}

// Fails if a host is given the port of a session that an unreachable node may still be forwarding.
#[test]
fn ports_rest_while_a_member_is_silent_that_knows_their_sessions() {
    let mut c = pair();
    let one: PortBlocks = [5].into_iter().collect();
    c.of(1).engine.book.set_allocatable_ports(one);
    for sport in 1..=200 {
        outside(&mut c, 1, sport);
    }
    c.talk();
    let view = |lacks_members: bool| {
        let alive = [boot(1), boot(2)].into_iter().take(if lacks_members { 1 } else { 2 });
        let mut view = ClusterView::new(boot(1), [], alive, 100);
        view.lacks_members = lacks_members;
        Arc::new(view)
    };
    let lab = c.of(1);
    lab.engine.book.set_view(view(true));
    lab.wait_ms(70_000);
    assert_eq!(lab.sessions(), []);
    let passed = |lab: &mut EngineLab| {
        let drawn = (1_000..1_200).filter(|sport| udp_out(lab, *sport).0 == Verdict::Transmit(IN)).count();
        lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now);
        drawn
    };
    assert!(passed(lab) <= 56, "only what was never drawn");
    lab.engine.book.set_view(view(false));
    lab.wait_ms(11_000);
    assert!(passed(lab) > 150);
}
