//! Tests for forming a cluster, committing changes and losing members.

use crate::support::*;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Role};
use tidegate_sync_net::cluster::{LinearizableReadError, ProposeError};

#[test]
fn each_of_three_nodes_can_commit() {
    // Fails if a joining node does not connect to the members that it was given, if learners do not become
    // voters, or if proposals are not forwarded to the leader.
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Node);
    for (n, node) in nodes.iter().enumerate() {
        assert_eq!(node.apply_policy(&format!("policy {n}")), n as u32 + 2);
    }
    for node in &nodes {
        let state = node.block_on(node.cluster().linearizable_read(TEST_TIMEOUT)).unwrap();
        assert_eq!(state.policy.active_revision().unwrap().text.as_deref(), Some("policy 2"));
        wait_until("the policy to be in force here", || {
            node.cluster().subscribe_policy().borrow().as_ref().is_some_and(|p| p.revision == 4)
        });
        let health = node.cluster().health();
        assert!(health.has_quorum);
        wait_until("all peers to be connected both ways", || {
            node.cluster().health().peers.iter().all(|p| p.outbound_connected && p.inbound_connected)
        });
        assert_eq!(node.cluster().health().peers.len(), 2);
    }
    let reports: Vec<_> = {
        wait_until("equal copies", || {
            let digests: Vec<_> =
                nodes.iter().map(|n| n.cluster().subscribe_state().borrow().digest()).collect();
            digests.windows(2).all(|w| w[0] == w[1])
        });
        nodes[0].block_on(nodes[0].cluster().collect_status_reports(TEST_TIMEOUT))
    };
    assert!(reports.iter().all(|(_, _, report)| report.is_ok()), "{reports:?}");
}

#[test]
fn killed_leader_is_replaced_without_data_loss() {
    // Fails if a proposal is acknowledged before its entry is synced on a majority, or if the killed
    // process's address prevents the new process from reconnecting.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    let mut acknowledged = 1;
    for round in 0..3 {
        let leader_index = wait_for_leader(&nodes);
        acknowledged = nodes[leader_index].apply_policy(&format!("before {round}"));
        nodes[leader_index].kill();
        let follower = (leader_index + 1) % 3;
        let next = nodes[follower].apply_policy(&format!("after {round}"));
        assert_eq!(next, acknowledged + 1);
        acknowledged = next;
        nodes[leader_index].open();
        wait_until("the restarted node to catch up", || {
            nodes[leader_index].active_revision() == acknowledged
        });
    }
    // Kill all nodes at once.
    nodes.iter_mut().for_each(TestNode::kill);
    nodes.iter_mut().for_each(TestNode::open);
    for node in &nodes {
        let state = node.block_on(node.cluster().linearizable_read(TEST_TIMEOUT)).unwrap();
        assert_eq!(state.policy.active_revision().unwrap().number, acknowledged);
    }
}

#[test]
fn graceful_stop_transfers_leadership() {
    // The other nodes' election timeouts are longer than this test, so it fails without the leadership
    // transfer.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    let leader_index = wait_for_leader(&nodes);
    let follower = (leader_index + 1) % 3;
    for n in [follower, (leader_index + 2) % 3] {
        nodes[n].stop();
        nodes[n].options.election_ticks = 10_000;
        nodes[n].open();
        wait_until("it to follow", || {
            nodes[n].cluster().health().has_quorum && nodes[n].active_revision() == 1
        });
    }
    nodes[leader_index].stop();
    wait_until("another leader", || {
        nodes[follower].cluster().health().leader.is_some_and(|l| l.0 != leader_index as u64 + 1)
    });
    nodes[follower].apply_policy("next");
    nodes[leader_index].open();
    wait_until("it to catch up", || nodes[leader_index].active_revision() == 2);
}

#[test]
fn quorum_loss_refuses_requests_but_keeps_policy() {
    // Fails if a follower keeps trusting a dead leader, or if losing quorum withdraws the policy.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    let leader_index = wait_for_leader(&nodes);
    let survivor = (leader_index + 1) % 3;
    wait_until("the policy here", || nodes[survivor].active_revision() == 1);
    nodes[leader_index].kill();
    nodes[(leader_index + 2) % 3].kill();
    let node = &nodes[survivor];
    wait_until("the loss to be noticed", || {
        let health = node.cluster().health();
        !health.has_quorum && health.peers.iter().all(|p| !p.outbound_connected)
    });
    let command = Command::ApplyPolicy { base_revision: 1, text: "x".into(), confirm_timeout: None };
    let error = node.block_on(node.cluster().propose(command, "test", TEST_TIMEOUT)).unwrap_err();
    let ProposeError::NoQuorum(text) = &error else { panic!("{error}") };
    assert!(text.contains("unreachable voters"), "{text}");
    let error = node.block_on(node.cluster().linearizable_read(TEST_TIMEOUT)).unwrap_err();
    assert!(matches!(error, LinearizableReadError::NoQuorum(_)), "{error}");
    assert_eq!(node.cluster().subscribe_policy().borrow().as_ref().unwrap().revision, 1);
}

#[test]
fn lone_node_starts_with_last_committed_policy() {
    // Fails if the node starts from its last snapshot alone. It would briefly forward under an old policy.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    for n in 2..8 {
        assert_eq!(nodes[0].apply_policy(&format!("policy {n}")), n);
    }
    wait_until("it everywhere", || nodes.iter().all(|n| n.active_revision() == 7));
    // Stop cleanly, so that the commit index is on disk too.
    nodes.iter_mut().for_each(TestNode::stop);
    nodes[1].open();
    let policy = nodes[1].cluster().subscribe_policy();
    assert_eq!(policy.borrow().as_ref().map(|p| p.revision), Some(7));
    assert_eq!(nodes[1].cluster().health().peers.len(), 2);
    assert!(!nodes[1].cluster().health().has_quorum);
}

#[test]
fn unconfirmed_policy_rolls_back_without_quorum() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    let leader_index = wait_for_leader(&nodes);
    let survivor = (leader_index + 1) % 3;
    let confirm_timeout = Some(tidegate_sync::cluster::ConfirmTimeout::from_ms(3_000));
    let command = Command::ApplyPolicy { base_revision: 1, text: "risky".into(), confirm_timeout };
    nodes[leader_index]
        .block_on(nodes[leader_index].cluster().propose(command, "test", TEST_TIMEOUT))
        .unwrap();
    let policy = nodes[survivor].cluster().subscribe_policy();
    wait_until("the leased policy, or its end, here", || nodes[survivor].active_revision() == 2);
    nodes[leader_index].kill();
    nodes[(leader_index + 2) % 3].kill();
    // Fails unless the node uses its own clock, because the expiry of the lease cannot be committed without
    // quorum.
    wait_until("the fallback", || {
        policy.borrow().as_ref().is_some_and(|p| p.locally_rolled_back_revision == Some(2))
    });
    assert_eq!(policy.borrow().as_ref().unwrap().revision, 1);
    assert_eq!(nodes[survivor].active_revision(), 2, "the log still says 2");
    nodes[leader_index].open();
    wait_until("the log to say so too", || nodes[survivor].active_revision() == 1);
    wait_until("an agreed fallback", || {
        policy.borrow().as_ref().is_some_and(|p| p.revision == 1 && p.locally_rolled_back_revision.is_none())
    });
}

#[test]
fn returning_node_follows_newly_joined_leader() {
    // Fails if the reply to a hello does not list the members. The node would reject the new leader forever.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Node);
    let first_leader = wait_for_leader(&nodes);
    let offline = (first_leader + 1) % 3;
    wait_until("the policy at the one that goes", || nodes[offline].active_revision() == 1);
    nodes[offline].kill();
    for name in ["d", "e"] {
        let token = nodes[first_leader].create_token(Role::Node);
        nodes.push(TestNode::join(temp_dir.path(), name, &token));
    }
    wait_until("five voters", || {
        nodes.iter().enumerate().all(|(n, node)| n == offline || voter_count(node) == 5)
    });
    // Restart the leader until one of the new members is elected.
    let mut leader_index = first_leader;
    while leader_index < 3 {
        nodes[leader_index].stop();
        nodes[leader_index].open();
        leader_index = wait_for_leader(&nodes);
    }
    let next = nodes[leader_index].apply_policy("while it was away");
    nodes[offline].open();
    wait_until("it to follow the new one", || nodes[offline].active_revision() == next);
}

#[test]
fn wait_enforced_queries_every_firewall_node() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Witness);
    let state = nodes[0].block_on(nodes[0].cluster().linearizable_read(TEST_TIMEOUT)).unwrap();
    let sha256 = state.policy.active_revision().unwrap().sha256;
    nodes[0].cluster().report_policy_enforced(1, sha256);
    let results = nodes[1].block_on(nodes[1].cluster().wait_policy_enforced(1, Duration::from_millis(300)));
    let names: Vec<_> = results.iter().map(|e| (e.member_name.as_str(), e.result.is_ok())).collect();
    assert_eq!(names, [("a", true), ("b", false)]);
    nodes[1].cluster().report_policy_enforced(1, [9; 32]);
    let results = nodes[0].block_on(nodes[0].cluster().wait_policy_enforced(1, TEST_TIMEOUT));
    assert!(results[1].result.as_ref().unwrap_err().contains("policy mismatch"), "{results:?}");
    nodes[1].cluster().report_policy_enforced(1, sha256);
    let results = nodes[0].block_on(nodes[0].cluster().wait_policy_enforced(1, TEST_TIMEOUT));
    assert!(results.iter().all(|e| e.result.is_ok()), "{results:?}");
}
