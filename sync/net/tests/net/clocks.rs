//! Tests with wrong clocks that are corrected later. The members must reconnect without operator action.

use crate::support::*;
use std::path::Path;
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync_net::identity::Directory;
use tidegate_sync_net::pki::NodeCertificate;

const DAY_S: i64 = 24 * 3_600;

/// Forms a cluster of two firewall nodes and a witness, whose clocks are `ahead_s` seconds ahead.
fn formed(home: &Path, ahead_s: i64) -> Vec<TestNode> {
    let new = |name| {
        let node = TestNode::new(home, name);
        node.options.clock.set_ahead(ahead_s);
        node
    };
    let (mut a, mut b, mut w) = (new("a"), new("b"), new("w"));
    a.try_found("a").unwrap();
    b.try_join("b", &a.token(Role::Node), LONG).unwrap();
    w.try_join("w", &a.token(Role::Witness), LONG).unwrap();
    let nodes = vec![a, b, w];
    until("three voters", || nodes.iter().all(|n| voters(n) == 3));
    nodes
}

fn certificate(node: &TestNode) -> NodeCertificate {
    Directory::open(&node.dir).unwrap().unwrap().credentials().unwrap().certificate
}

fn good_now(node: &TestNode) -> bool {
    let (it, now) = (certificate(node), node.options.clock.unix_s());
    (it.not_before_unix_s()..it.not_after_unix_s()).contains(&now)
}

fn set(nodes: &[TestNode], ahead_s: i64) {
    nodes.iter().for_each(|node| node.options.clock.set_ahead(ahead_s));
}

fn restart(nodes: &mut [TestNode]) {
    nodes.iter_mut().for_each(TestNode::kill);
    nodes.iter_mut().for_each(TestNode::open);
}

fn whole(nodes: &[TestNode]) {
    let connected = |n: &TestNode| n.cluster().health().peers.iter().all(|p| p.connected && p.connected_from);
    until("all connections", || nodes.iter().all(connected));
    nodes[1].apply("agreed");
}

fn last_error(node: &TestNode, peer: u64) -> String {
    let peer = node.cluster().health().peers.into_iter().find(|p| p.id == NodeId(peer));
    peer.and_then(|p| p.last_error).unwrap_or_default()
}

#[test]
fn members_that_restart_with_the_right_time_come_together_at_once() {
    // Without antedating, the cluster would be down for three days. Without the antedating request to a
    // firewall node, the witness would stay disconnected.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = formed(home.path(), 3 * DAY_S);
    let before: Vec<_> = nodes.iter().map(certificate).collect();
    set(&nodes, 0);
    restart(&mut nodes);
    whole(&nodes);
    for (old, node) in before.iter().zip(&nodes) {
        let new = certificate(node);
        assert!(good_now(node) && node.cluster().health().renewal_error.is_none());
        // The key and the expiry are unchanged, so antedating grants nothing new.
        assert_eq!((new.key_sha256(), new.not_after_unix_s()), (old.key_sha256(), old.not_after_unix_s()));
    }
}

#[test]
fn a_clock_that_is_set_while_the_members_run_ends_no_connection() {
    // Fails if the clock is checked only every ten minutes.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = formed(home.path(), 3 * DAY_S);
    whole(&nodes);
    set(&nodes, 0);
    until("certificates that are good", || nodes.iter().all(good_now));
    for node in &nodes {
        let address = format!(" at {} (", node.cluster().addresses()[0]);
        assert!(!logged(&["the connection to node", &address]), "{address}");
    }
    // New connections work.
    nodes[2].kill();
    nodes[2].open();
    whole(&nodes);
}

#[test]
fn while_one_clock_is_wrong_both_times_are_told() {
    // The witness considers its certificate valid for as long as its clock is ahead.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = formed(home.path(), 3 * DAY_S);
    set(&nodes[..2], 0);
    restart(&mut nodes);
    let told = |text: String| {
        text.contains("node 3 is not valid until ") && text.contains("checked it has the time ")
    };
    until("a text with both times", || told(last_error(&nodes[0], 3)) && told(last_error(&nodes[2], 1)));
    nodes[0].apply("by two");
    set(&nodes, 0);
    whole(&nodes);
}

#[test]
fn a_clock_without_a_battery_shortens_no_certificate() {
    // All members restart in 1972, and get the correct time later. Fails if a certificate is renewed for 90
    // days from the wrong date. The witness's certificate would then be expired at the correct time, and
    // would be rejected.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = formed(home.path(), 0);
    set(&nodes, -54 * 365 * DAY_S);
    restart(&mut nodes);
    whole(&nodes);
    set(&nodes, 0);
    restart(&mut nodes);
    whole(&nodes);
    assert!(nodes.iter().all(good_now));
}

#[test]
fn a_witness_whose_certificate_expired_stays_out_until_its_clock_is_right() {
    // Fails if the unauthenticated antedating request extends an expired certificate.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = formed(home.path(), 0);
    set(&nodes, 100 * DAY_S);
    restart(&mut nodes);
    until("the text", || last_error(&nodes[0], 3).contains("node 3 expired at "));
    // Firewall nodes renew their own certificates, even expired ones.
    nodes[0].apply("by two");
    std::thread::sleep(Duration::from_secs(3));
    assert!(!good_now(&nodes[2]) && !nodes[0].cluster().health().peers[1].connected);
    set(&nodes, 0);
    restart(&mut nodes);
    whole(&nodes);
}

#[test]
fn a_node_that_joins_with_a_wrong_clock_is_told_both_times_at_once() {
    // Fails if the join is retried until its timeout. The clock will not advance by three days in that time.
    let home = tempfile::tempdir().unwrap();
    let a = TestNode::found(home.path(), "a");
    let token = a.token(Role::Node);
    for (ahead_s, words) in [(-3 * DAY_S, "node 1 is not valid until "), (100 * DAY_S, "node 1 expired at ")]
    {
        let mut b = TestNode::new(home.path(), "b");
        b.options.clock.set_ahead(ahead_s);
        let hours = Duration::from_secs(12 * 3_600);
        let told = b.try_join("b", &token, hours).unwrap_err().to_string();
        assert!(told.contains(words) && told.contains("this node's clock says "), "{told}");
        assert!(told.contains("Correct the clock that is wrong"), "{told}");
    }
    // The token is still valid.
    let _b = TestNode::join(home.path(), "b", &token);
}
