//! Tests for replication across partitions, and on a node that has no policy yet.

use super::*;

/// Closes the test connection through one node, which owns the session only in its own view.
pub(super) fn close_through_node(c: &mut EngineCluster, node: u16) {
    for (from_client, flags, seq, ack) in
        [(true, FIN | ACK, 1001, 5001), (false, FIN | ACK, 5001, 1002), (true, ACK, 1002, 5002)]
    {
        let port = if from_client { OUT } else { IN };
        let verdict = c.node(node).verdict(port, tcp(from_client, 4000, 80, flags, seq, ack, 0));
        assert!(matches!(verdict, Verdict::Transmit(_)), "{verdict:?}");
    }
}

#[test]
fn close_during_partition_propagates_after_recovery() {
    // Fails if the deletion is compared with the established timeout, which keeps the session for 30 minutes.
    // Also fails if heartbeats resume before the replication link does, and the replica is then removed along
    // with its record of the close.
    for nodes in [2, 3, 4] {
        for (creator, closer, partition_ms) in
            [(1, 2, 10_000), (2, 1, 10_000), (nodes, 1, 10_000), (1, 2, 500)]
        {
            let mut c = EngineCluster::new(nodes);
            c.node(creator).connect(4000, 80);
            c.replicate();
            (1..=nodes).for_each(|node| c.set_view(node, &[node]));
            close_through_node(&mut c, closer);
            c.nodes.iter_mut().for_each(|lab| lab.wait_ms(partition_ms));
            let all: Vec<u16> = (1..=nodes).collect();
            (1..=nodes).for_each(|node| c.set_view(node, &all));
            c.nodes.iter_mut().for_each(|lab| lab.wait_ms(10_000));
            let before: Vec<usize> = (1..=nodes).map(|node| usize::from(node != closer)).collect();
            assert_eq!(c.session_counts(), before, "before they talk");
            c.wait_ms(8_000);
            assert_eq!(
                c.session_counts(),
                vec![0; nodes.into()],
                "{creator} begins, {closer} closes, a cut of {partition_ms} ms"
            );
        }
    }
}

#[test]
fn late_replica_of_ended_session_is_removed() {
    // Fails if the late replica stays on one node until its timeout. The owner sent the deletion only to the
    // peers that were reachable at the time.
    let mut c = EngineCluster::new(4);
    c.node(4).connect(4000, 80);
    // The creator dies, and one of the other nodes becomes the owner.
    let view = ClusterLivenessView::new(incarnation_of(1), [], [1, 2, 3].map(incarnation_of), 100);
    let owner = view.owner(c.node(4).only_session().id).node;
    let late_node = if owner == 1 { 2 } else { 1 };
    let relay = 6 - owner - late_node;
    let Some(ReplicationRecord::Session(mut session)) = c.read_records(4, late_node).pop() else {
        panic!("no copy")
    };
    for to in [owner, relay] {
        for record in c.read_records(4, to) {
            c.apply(4, to, &record);
        }
    }
    (1..=3).for_each(|node| c.set_view(node, &[1, 2, 3]));
    close_through_node(&mut c, owner);
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(10_000));
    assert_eq!(c.node(owner).sessions().len(), 0);
    drop((c.read_records(owner, late_node), c.read_records(owner, relay)));
    // The third node's earlier record arrives only now.
    session.idle_ms = 10_000;
    c.apply(relay, late_node, &ReplicationRecord::Session(session));
    assert_eq!(c.node(late_node).sessions().len(), 1);
    for _ in 0..150 {
        c.node(late_node).wait_ms(10);
        for (from, to) in [(late_node, owner), (owner, late_node)] {
            for record in c.read_records(from, to) {
                c.apply(from, to, &record);
            }
        }
    }
    assert_eq!(c.node(late_node).sessions().len(), 0);
}

#[test]
fn revived_session_keeps_closed_state() {
    // Fails if the closed state is lost when the session is removed. A long-delayed batch appears more recent
    // than it is, and revives the session.
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    let Some(ReplicationRecord::Session(session)) = c.read_records(1, 2).pop() else { panic!("no copy") };
    c.set_view(1, &[1]);
    close_through_node(&mut c, 1);
    c.node(1).wait_ms(10_000);
    assert_eq!(c.node(1).sessions().len(), 0);
    c.set_view(1, &[1, 2]);
    c.apply(
        2,
        1,
        &ReplicationRecord::Session(crate::session::replica::SessionRecord { idle_ms: 50, ..session }),
    );
    assert_eq!(c.node(1).only_session().state, State::Closed);
}

#[test]
fn replica_reports_close_when_owner_revives_session() {
    // Fails if the replica does not report the close. Its deletion was lost with the link, and the owner's
    // record has replaced its tombstone.
    let mut c = EngineCluster::new(2);
    c.node(1).connect(4000, 80);
    let Some(ReplicationRecord::Session(session)) = c.read_records(1, 2).pop() else { panic!("no copy") };
    c.apply(1, 2, &ReplicationRecord::Session(session));
    c.set_view(2, &[2]);
    close_through_node(&mut c, 2);
    c.node(2).wait_ms(10_000);
    c.read_records(2, 1);
    c.set_view(2, &[1, 2]);
    c.apply(
        1,
        2,
        &ReplicationRecord::Session(crate::session::replica::SessionRecord { idle_ms: 50, ..session }),
    );
    for record in c.read_records(2, 1) {
        c.apply(2, 1, &record);
    }
    assert_eq!(c.node(1).only_session().state, State::Closed);
}

#[test]
fn early_replicas_get_timeout_from_first_policy() {
    // Fails if such replicas never get a timeout, in which case they never expire once this node owns them.
    let mut c = EngineCluster::with_policy(2, &format!("{POLICY}\n[timeouts]\nudp = 20"));
    let policy = c.node(2).engine.withdraw_policy().unwrap();
    c.node(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(5_000);
    assert_eq!(c.node(2).only_session().idle_timeout, None);
    c.node(2).engine.set_policy(policy);
    c.wait_ms(2_000);
    assert_eq!(c.node(2).only_session().idle_timeout.and_then(|it| it.timeout_ms), Some(20_000));
    // The owner dies.
    c.set_view(2, &[2]);
    let now = c.node(2).now;
    c.node(2).engine.shard_state.handle_peer_death(EngineCluster::peer_index(1), incarnation_of(1), now);
    c.node(2).wait_ms(40_000);
    assert_eq!(c.session_counts()[1], 0);
}
