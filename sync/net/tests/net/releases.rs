//! Tests for members that join a cluster of an older release.

use crate::support::*;
use tidegate_sync::cluster::{ClusterState, Member, NodeId, Role};
use tidegate_sync::format::Format;
use tidegate_sync::raft::bootstrap_store;
use tidegate_sync_net::cluster::VersionRange;
use tidegate_sync_net::store::RaftStore;

/// Starts a member of a cluster that uses `format`, simulating a release that supports nothing newer. A
/// second member is listed but never connects, so the format is not raised.
fn start_older_release_node(temp_dir: &std::path::Path, format: Format) -> TestNode {
    let mut node = TestNode::create_cluster(temp_dir, "old");
    let mut state = ClusterState::clone(&node.cluster().subscribe_state().borrow());
    node.stop();
    let own_member = state.members[&NodeId(1)].clone();
    let path = node.dir.join("raft.redb");
    std::fs::remove_file(&path).unwrap();
    let mut store = RaftStore::create_file(&path, own_member.store).unwrap();
    state.members.insert(NodeId(2), Member { name: "away".to_owned(), voter: false, ..own_member });
    (state.next_free_node_id, state.format) = (NodeId(3), format);
    bootstrap_store(&mut store, &state, 2).unwrap();
    store.close().unwrap();
    node.options.protocol_versions = VersionRange { min: 1, max: format.0 + 1 };
    node.open();
    wait_until("it to lead", || node.is_leader());
    node
}

#[test]
fn new_member_joins_cluster_of_previous_release() {
    // Fails if a new member assumes the newest format until its log says otherwise. It would reject all
    // members of the previous release, and so would never receive the log.
    let temp_dir = tempfile::tempdir().unwrap();
    let old_node = start_older_release_node(temp_dir.path(), Format::PREVIOUS);
    let new_node = TestNode::join(temp_dir.path(), "new", &old_node.create_token(Role::Node));
    wait_until("the policy at the new node", || new_node.active_revision() == 1);
    // Join through the new member too. The witness must learn the cluster's format, not that member's
    // newest one.
    let mut witness = TestNode::join(temp_dir.path(), "w", &new_node.create_token(Role::Witness));
    wait_until("the policy at the witness", || witness.active_revision() == 1);
    witness.kill();
    witness.open();
    new_node.apply_policy("next");
    for node in [&old_node, &new_node, &witness] {
        wait_until("the next one everywhere", || node.active_revision() == 2);
        assert_eq!(node.cluster().subscribe_state().borrow().format, Format::PREVIOUS);
    }
}

#[test]
fn cluster_below_previous_release_refuses_new_member() {
    // Fails if the node is admitted, although it would refuse every change.
    let temp_dir = tempfile::tempdir().unwrap();
    let old_node = start_older_release_node(temp_dir.path(), Format(Format::PREVIOUS.0 - 1));
    let token = old_node.create_token(Role::Node);
    let error = TestNode::new(temp_dir.path(), "new").try_join("new", &token, TEST_TIMEOUT).unwrap_err();
    assert!(error.to_string().contains("Upgrade the node that runs the older release"), "{error}");
    assert_eq!(old_node.cluster().subscribe_state().borrow().members.len(), 2);
}

#[test]
fn member_admitted_beside_older_leader_receives_the_log() {
    // Fails if the new member rejects the leader because of the format that it assumes until it has the log.
    let (temp_dir, format) = (tempfile::tempdir().unwrap(), Format(Format::PREVIOUS.0 - 1));
    let mut leader = start_older_release_node(temp_dir.path(), format);
    let restart = |node: &mut TestNode, protocol_versions| {
        node.stop();
        node.options.protocol_versions = protocol_versions;
        node.open();
        wait_until("it to lead", || node.is_leader());
    };
    let older_versions = leader.options.protocol_versions;
    restart(&mut leader, VersionRange::default());
    let issuer = TestNode::join(temp_dir.path(), "issuer", &leader.create_token(Role::Node));
    wait_until("the policy at the issuer", || issuer.active_revision() == 1);
    restart(&mut leader, older_versions);
    wait_until("the issuer to follow", || issuer.cluster().health().has_quorum);
    let mut token = issuer.create_token(Role::Witness);
    token.addresses.clone_from(&issuer.cluster().subscribe_state().borrow().members[&NodeId(3)].addresses);
    let witness = TestNode::join(temp_dir.path(), "w", &token);
    wait_until("the policy at the witness", || witness.active_revision() == 1);
}
