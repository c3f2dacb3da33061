//! Tests for members that join a cluster of an older release.

use crate::support::*;
use tidegate_sync::cluster::{ClusterState, Member, NodeId, Role};
use tidegate_sync::format::Format;
use tidegate_sync::raft::found;
use tidegate_sync_net::cluster::Versions;
use tidegate_sync_net::store::RaftStore;

/// Starts a member of a cluster that uses `format`, simulating a release that supports nothing newer. A
/// second member is listed but never connects, so the format is not raised.
fn of_older_release(home: &std::path::Path, format: Format) -> TestNode {
    let mut node = TestNode::found(home, "old");
    let mut state = ClusterState::clone(&node.cluster().state().borrow());
    node.stop();
    let own = state.members[&NodeId(1)].clone();
    let path = node.dir.join("raft.redb");
    std::fs::remove_file(&path).unwrap();
    let mut store = RaftStore::create_file(&path, own.store).unwrap();
    state.members.insert(NodeId(2), Member { name: "away".to_owned(), voter: false, ..own });
    (state.next_node, state.format) = (NodeId(3), format);
    found(&mut store, &state, 2).unwrap();
    store.close().unwrap();
    node.options.versions = Versions { min: 1, max: format.0 + 1 };
    node.open();
    until("it to lead", || node.leads());
    node
}

#[test]
fn who_joins_a_cluster_of_an_older_release_gets_its_policy() {
    // Fails if a new member assumes the newest format until its log says otherwise. It would reject all
    // members of the older release, and so would never receive the log.
    for format in [Format::FIRST, Format(1), Format(Format::NEWEST.0 - 1)] {
        let home = tempfile::tempdir().unwrap();
        let old = of_older_release(home.path(), format);
        let new = TestNode::join(home.path(), "new", &old.token(Role::Node));
        until("the policy at the new node", || new.revision() == 1);
        // Join through the new member too. The witness must learn the cluster's format, not that member's
        // newest one.
        let mut witness = TestNode::join(home.path(), "w", &new.token(Role::Witness));
        until("the policy at the witness", || witness.revision() == 1);
        witness.kill();
        witness.open();
        new.apply("next");
        for node in [&old, &new, &witness] {
            until("the next one everywhere", || node.revision() == 2);
            assert_eq!(node.cluster().state().borrow().format, format);
        }
    }
}
