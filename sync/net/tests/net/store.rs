//! Tests for members whose Raft store was replaced or damaged.

use crate::support::*;
use std::path::PathBuf;
use tidegate_sync::cluster::Role;
use tidegate_sync_net::cluster::MembershipState;

fn store_path(node: &TestNode) -> PathBuf {
    node.dir.join("raft.redb")
}

/// Starts three voters. Returns them with the indexes of the leader and of a follower.
fn start_with_leader_and_follower(temp_dir: &std::path::Path) -> (Vec<TestNode>, usize, usize) {
    let nodes = start_three_members(temp_dir, Role::Node);
    let leader = wait_for_leader(&nodes);
    (nodes, leader, (leader + 1) % 3)
}

/// Removes the follower and joins a replacement from a new directory, which must get node ID 4.
fn replace_follower(nodes: &mut [TestNode], leader: usize, follower: usize, temp_dir: &std::path::Path) {
    let removed_id =
        nodes[leader].cluster().subscribe_state().borrow().find_member(["a", "b", "c"][follower]).unwrap();
    let remove = tidegate_sync::cluster::Command::RemoveMember { node: removed_id };
    nodes[leader].block_on(nodes[leader].cluster().propose(remove, "test", TEST_TIMEOUT)).unwrap();
    let token = nodes[leader].create_token(Role::Node);
    nodes[follower] = TestNode::join(temp_dir, "again", &token);
    assert_eq!(nodes[follower].id().0, 4);
    let revision = nodes[leader].apply_policy("after all");
    wait_until("the policy", || nodes[follower].active_revision() == revision);
}

#[test]
fn outdated_store_copy_is_repaired() {
    // Fails if the leader keeps assuming that the member has the entries that it once acknowledged.
    let temp_dir = tempfile::tempdir().unwrap();
    let (mut nodes, leader, follower) = start_with_leader_and_follower(temp_dir.path());
    nodes[follower].stop();
    let old_contents = std::fs::read(store_path(&nodes[follower])).unwrap();
    nodes[follower].open();
    let first = nodes[leader].apply_policy("first policy");
    wait_until("the follower is back", || nodes[follower].active_revision() == first);
    // Only the leader can detect the loss, and only if it has received an acknowledgement. With the third
    // member stopped, no policy is committed without one.
    let third = 3 - leader - follower;
    nodes[third].stop();
    (0..5).for_each(|n| _ = nodes[leader].apply_policy(&format!("policy {n}")));
    nodes[third].open();
    let last = nodes[leader].apply_policy("last policy");
    wait_until("the policies", || nodes.iter().all(|node| node.active_revision() == last));
    nodes[follower].stop();
    std::fs::write(store_path(&nodes[follower]), old_contents).unwrap();
    nodes[follower].open();
    wait_until("the member is repaired", || {
        nodes[follower].active_revision() == last
            && *nodes[follower].cluster().subscribe_membership_state().borrow() == MembershipState::Member
    });
}

#[test]
fn corrupt_store_is_refused_and_node_rejoins() {
    // Fails if a member starts on a store with a flipped bit or a missing end, or if the error does not say
    // what to do.
    let temp_dir = tempfile::tempdir().unwrap();
    let (mut nodes, leader, follower) = start_with_leader_and_follower(temp_dir.path());
    let last = nodes[leader].apply_policy("a policy that is easy to find in the file");
    wait_until("the policy", || nodes[follower].active_revision() == last);
    nodes[follower].stop();
    let intact = std::fs::read(store_path(&nodes[follower])).unwrap();
    let needle = b"easy to find";
    let at = intact.windows(needle.len()).position(|w| w == needle).unwrap();
    let mut flipped = intact.clone();
    flipped[at] ^= 4;
    for (damage, bytes) in [("flipped", &flipped[..]), ("cut", &intact[..intact.len() / 2]), ("empty", &[])] {
        std::fs::write(store_path(&nodes[follower]), bytes).unwrap();
        let error = nodes[follower].try_open().unwrap_err().to_string();
        assert!(error.contains("damaged") && error.contains("cluster remove"), "{damage}: {error}");
        // The other members keep working.
        nodes[leader].apply_policy(&format!("while {damage}"));
    }
    replace_follower(&mut nodes, leader, follower, temp_dir.path());
}
