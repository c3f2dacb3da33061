//! Tests for NAT in a cluster. A packet must get the same translation on every node.

use super::*;
use crate::addr::Tuple;
use crate::engine::tests::nat::{packet_for_tuple, parse_output, pool_nat_policy, send_udp_query, tuple};
use crate::nat::port_blocks::PortBlocks;

/// Creates two nodes. Node 1 allocates from the odd port blocks, and node 2 from the even ones.
fn nat_cluster() -> EngineCluster {
    let mut c = EngineCluster::with_policy(2, &pool_nat_policy());
    for node in [1, 2] {
        let blocks = PortBlocks::ALL.iter().filter(|block| u16::from(*block) % 2 == node % 2).collect();
        c.node(node).engine.shard_state.set_snat_port_blocks(blocks);
    }
    c
}

/// Sends a query from client port `sport` through a node, and returns the translated tuple.
fn send_query(c: &mut EngineCluster, node: u16, sport: u16) -> Tuple {
    let (verdict, query) = send_udp_query(c.node(node), sport);
    assert_eq!(verdict, Verdict::Transmit(IN));
    parse_output(&query).tuple
}

fn reply_to(public: &Tuple) -> Vec<u8> {
    packet_for_tuple(&public.reversed(), 0, (0, 0))
}

// Fails if a flow gets a different public port on another node, or if a node drops the reply to a query that
// it did not translate.
#[test]
fn mapping_is_identical_on_every_node() {
    let mut c = nat_cluster();
    let public = send_query(&mut c, 1, 4000);
    c.replicate();
    let (verdict, reply) = c.node(2).process(IN, reply_to(&public));
    assert_eq!((verdict, parse_output(&reply).tuple.dst), (Verdict::Transmit(OUT), ip(CLIENT)));
    c.set_view(2, &[2]);
    assert_eq!(send_query(&mut c, 2, 4000), public);
    c.replicate();
    assert_eq!(c.verified_fields()[0], c.verified_fields()[1]);
    assert_eq!(c.verified_fields()[0][0].nat_tuple, Some(public));
}

// Fails if a reply that arrives before its session is replicated is dropped.
#[test]
fn early_reply_waits_for_nat_session() {
    let mut c = nat_cluster();
    let public = send_query(&mut c, 1, 4000);
    assert_eq!(c.node(2).verdict(IN, reply_to(&public)), Verdict::Consumed);
    c.replicate();
    let lab = c.node(2);
    lab.engine.sweep_expired(lab.now);
    let forwarded: Vec<_> = lab
        .engine
        .forwarder
        .outbox()
        .packets_to_transmit()
        .map(|(port, frame)| (port, parse_output(frame).tuple.dst))
        .collect();
    assert_eq!(forwarded, [(OUT, ip(CLIENT))]);
    // An unsolicited reply is eventually dropped.
    let stray = Tuple { src_port: public.src_port ^ 1, ..public };
    assert_eq!(lab.verdict(IN, reply_to(&stray)), Verdict::Consumed);
    lab.wait_ms(1_000);
    assert_eq!(lab.engine.shard_state.counters().drops.get(DropReason::NatMismatch), 1);
}

// Fails if partitioned nodes give the same port to two hosts.
#[test]
fn nodes_allocate_own_ports_once_in_sync() {
    let mut c = nat_cluster();
    let block_parities: Vec<u16> = [1, 2]
        .into_iter()
        .flat_map(|node| (4000..4200).map(move |sport| (node, sport)))
        .map(|(node, sport)| send_query(&mut c, node, sport).src_port >> 8 & 1)
        .collect();
    assert!(
        block_parities[..200].iter().all(|odd| *odd == 1)
            && block_parities[200..].iter().all(|odd| *odd == 0)
    );
    // A node that has just started does not know which ports it allocated before.
    let mut lab = EngineLab::for_node(3, &pool_nat_policy());
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    let view = |in_sync: &[NodeIncarnation]| {
        Arc::new(ClusterLivenessView::new(incarnation_of(3), [incarnation_of(1)], in_sync.to_vec(), 100))
    };
    lab.engine.shard_state.set_cluster_view(view(&[incarnation_of(1)]));
    assert_eq!(drop_reason(send_udp_query(&mut lab, 4000).0), DropReason::NatNotReady);
    lab.engine.shard_state.set_cluster_view(view(&[incarnation_of(1), incarnation_of(3)]));
    assert_eq!(send_udp_query(&mut lab, 4000).0, Verdict::Transmit(IN));
}

// Fails if a node that joins a cluster keeps using ports that are assigned to other nodes.
#[test]
fn joining_node_drops_standalone_mappings() {
    let mut lab = EngineLab::new(&pool_nat_policy(), 1000);
    send_udp_query(&mut lab, 4000);
    lab.wait_ms(10);
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    lab.engine.shard_state.set_snat_port_blocks(PortBlocks::NONE);
    assert!(
        lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(0), lab.now).is_none(),
        "others are not told"
    );
    lab.set_policy(&pool_nat_policy());
    lab.wait_ms(2_000);
    assert_eq!(lab.sessions(), []);
    assert_eq!(drop_reason(send_udp_query(&mut lab, 4000).0), DropReason::NatNotReady);
}

// Fails if two hosts get each other's replies after a partition, or if the nodes disagree about which host
// has the port.
#[test]
fn newer_session_wins_public_tuple_conflict() {
    for first in [1, 2] {
        let mut c = EngineCluster::with_policy(2, &(pool_nat_policy() + FAIR_SHARE_OFF));
        let second = 3 - first;
        // Make both nodes allocate the same public port, as can happen after a restart during a partition.
        let public = send_query(&mut c, first, 4000);
        c.nodes.iter_mut().for_each(|lab| lab.wait_ms(3_000));
        let other = tuple("10.1.0.9", 4000, SERVER, 53, proto::UDP);
        let single_block: PortBlocks = [(public.src_port >> 8) as u8].into_iter().collect();
        c.node(second).engine.shard_state.set_snat_port_blocks(single_block);
        let mut sport = 4000;
        while c.node(second).sessions().iter().all(|s| s.directions[1].tuple.dst_port != public.src_port) {
            sport += 1;
            c.node(second).process(OUT, packet_for_tuple(&Tuple { src_port: sport, ..other }, 0, (0, 0)));
        }
        c.wait_ms(100);
        for lab in &c.nodes {
            let private_hosts: Vec<_> = lab
                .sessions()
                .into_iter()
                .filter(|s| s.directions[1].tuple.dst_port == public.src_port)
                .map(|s| s.directions[0].tuple.src)
                .collect();
            assert_eq!(private_hosts, [other.src]);
        }
    }
}

// Fails if a host is given the port of a session that an unreachable node may still be forwarding.
#[test]
fn ports_stay_quarantined_while_member_is_unreachable() {
    let mut c = EngineCluster::with_policy(2, &(pool_nat_policy() + FAIR_SHARE_OFF));
    let single_block: PortBlocks = [5].into_iter().collect();
    c.node(1).engine.shard_state.set_snat_port_blocks(single_block);
    for sport in 1..=200 {
        send_query(&mut c, 1, sport);
    }
    c.replicate();
    let view = |has_unreachable_members: bool| {
        let alive = [incarnation_of(1), incarnation_of(2)].into_iter().take(if has_unreachable_members {
            1
        } else {
            2
        });
        let mut view = ClusterLivenessView::new(incarnation_of(1), [], alive, 100);
        view.has_unreachable_members = has_unreachable_members;
        Arc::new(view)
    };
    let lab = c.node(1);
    lab.engine.shard_state.set_cluster_view(view(true));
    lab.wait_ms(70_000);
    assert_eq!(lab.sessions(), []);
    let count_allocatable = |lab: &mut EngineLab| {
        let allocated =
            (1_000..1_200).filter(|sport| send_udp_query(lab, *sport).0 == Verdict::Transmit(IN)).count();
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
        allocated
    };
    assert!(count_allocatable(lab) <= 56, "only what was never drawn");
    lab.engine.shard_state.set_cluster_view(view(false));
    lab.wait_ms(31_000);
    assert!(count_allocatable(lab) > 150);
}
