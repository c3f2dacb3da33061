//! Tests for replication across partitions, and on a node that has no policy yet.

use super::*;

/// Closes the test connection through one node, which owns the session only in its own view.
fn close_on(c: &mut EngineCluster, node: u16) {
    for (up, flags, seq, ack) in
        [(true, FIN | ACK, 1001, 5001), (false, FIN | ACK, 5001, 1002), (true, ACK, 1002, 5002)]
    {
        let port = if up { OUT } else { IN };
        let verdict = c.of(node).verdict(port, tcp(up, 4000, 80, flags, seq, ack, 0));
        assert!(matches!(verdict, Verdict::Transmit(_)), "{verdict:?}");
    }
}

#[test]
fn what_closed_while_nodes_did_not_hear_each_other_is_closed_everywhere_afterwards() {
    // Fails if the deletion is compared with the established timeout, which keeps the session for 30 minutes.
    // Also fails if heartbeats resume before the replication link does, and the replica is then removed along
    // with its record of the close.
    for nodes in [2, 3, 4] {
        for (begins, closes, cut_ms) in [(1, 2, 10_000), (2, 1, 10_000), (nodes, 1, 10_000), (1, 2, 500)] {
            let mut c = EngineCluster::new(nodes);
            c.of(begins).connect(4000, 80);
            c.talk();
            (1..=nodes).for_each(|node| c.view(node, &[node]));
            close_on(&mut c, closes);
            c.nodes.iter_mut().for_each(|lab| lab.wait_ms(cut_ms));
            let all: Vec<u16> = (1..=nodes).collect();
            (1..=nodes).for_each(|node| c.view(node, &all));
            c.nodes.iter_mut().for_each(|lab| lab.wait_ms(10_000));
            let before: Vec<usize> = (1..=nodes).map(|node| usize::from(node != closes)).collect();
            assert_eq!(c.counts(), before, "before they talk");
            c.wait_ms(8_000);
            assert_eq!(
                c.counts(),
                vec![0; nodes.into()],
                "{begins} begins, {closes} closes, a cut of {cut_ms} ms"
            );
        }
    }
}

#[test]
fn a_copy_that_another_node_tells_after_its_owner_has_ended_it_goes() {
    // Fails if the late replica stays on one node until its timeout. The owner sent the deletion only to the
    // peers that were reachable at the time.
    let mut c = EngineCluster::new(4);
    c.of(4).connect(4000, 80);
    // The creator dies, and one of the other nodes becomes the owner.
    let view = ClusterView::new(boot(1), [], [1, 2, 3].map(boot), 100);
    let owner = view.owner(c.of(4).only().id).node;
    let late = if owner == 1 { 2 } else { 1 };
    let teller = 6 - owner - late;
    let Some(SentNews::Copy(mut copy)) = c.read(4, late).pop() else { panic!("no copy") };
    for to in [owner, teller] {
        for news in c.read(4, to) {
            c.apply(4, to, &news);
        }
    }
    (1..=3).for_each(|node| c.view(node, &[1, 2, 3]));
    close_on(&mut c, owner);
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(10_000));
    assert_eq!(c.of(owner).sessions().len(), 0);
    drop((c.read(owner, late), c.read(owner, teller)));
    // The third node's earlier record arrives only now.
    copy.age_ms = 10_000;
    c.apply(teller, late, &SentNews::Copy(copy));
    assert_eq!(c.of(late).sessions().len(), 1);
    for _ in 0..150 {
        c.of(late).wait_ms(10);
        for (from, to) in [(late, owner), (owner, late)] {
            for news in c.read(from, to) {
                c.apply(from, to, &news);
            }
        }
    }
    assert_eq!(c.of(late).sessions().len(), 0);
}

#[test]
fn a_closed_session_that_a_late_word_brings_back_is_still_closed() {
    // Fails if the closed state is lost when the session is removed. A long-delayed batch appears more recent
    // than it is, and revives the session.
    let mut c = EngineCluster::new(2);
    c.of(1).connect(4000, 80);
    let Some(SentNews::Copy(copy)) = c.read(1, 2).pop() else { panic!("no copy") };
    c.view(1, &[1]);
    close_on(&mut c, 1);
    c.of(1).wait_ms(10_000);
    assert_eq!(c.of(1).sessions().len(), 0);
    c.view(1, &[1, 2]);
    c.apply(2, 1, &SentNews::Copy(crate::session::copy::SessionCopy { age_ms: 50, ..copy }));
    assert_eq!(c.of(1).only().state, State::Closed);
}

#[test]
fn an_owner_that_brings_a_closed_session_back_hears_that_it_closed() {
    // Fails if the replica does not report the close. Its deletion was lost with the link, and the owner's
    // record has replaced its tombstone.
    let mut c = EngineCluster::new(2);
    c.of(1).connect(4000, 80);
    let Some(SentNews::Copy(copy)) = c.read(1, 2).pop() else { panic!("no copy") };
    c.apply(1, 2, &SentNews::Copy(copy));
    c.view(2, &[2]);
    close_on(&mut c, 2);
    c.of(2).wait_ms(10_000);
    c.read(2, 1);
    c.view(2, &[1, 2]);
    c.apply(1, 2, &SentNews::Copy(crate::session::copy::SessionCopy { age_ms: 50, ..copy }));
    for word in c.read(2, 1) {
        c.apply(2, 1, &word);
    }
    assert_eq!(c.of(1).only().state, State::Closed);
}

#[test]
fn copies_that_come_before_the_first_policy_get_their_timeout_with_it() {
    // Fails if such replicas never get a timeout, in which case they never expire once this node owns them.
    let mut c = EngineCluster::with(2, &format!("{POLICY}\n[timeouts]\nudp = 20"));
    let policy = c.of(2).engine.withdraw_policy().unwrap();
    c.of(1).verdict(OUT, udp(true, 4000, 7777, 1));
    c.wait_ms(5_000);
    assert_eq!(c.of(2).only().timeout, None);
    c.of(2).engine.set_policy(policy);
    c.wait_ms(2_000);
    assert_eq!(c.of(2).only().timeout.and_then(|it| it.timeout_ms), Some(20_000));
    // The owner dies.
    c.view(2, &[2]);
    let now = c.of(2).now;
    c.of(2).engine.book.peer_died(EngineCluster::slot(1), boot(1), now);
    c.of(2).wait_ms(40_000);
    assert_eq!(c.counts()[1], 0);
}
