//! Tests for two nodes without a witness, of which only one votes.

use crate::support::*;
use tidegate_sync::cluster::{Command, Role};
use tidegate_sync_net::cluster::{LocalClusterMember, MembershipState, ProposeError, RaftRole};

#[test]
fn pair_survives_learner_loss_and_recovers_from_learner() {
    // Fails if the second member votes, in which case its failure would block all changes, or if a learner
    // cannot recover the cluster.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut a = TestNode::create_cluster(temp_dir.path(), "a");
    let mut b = TestNode::join(temp_dir.path(), "b", &a.create_token(Role::Node));
    wait_until("the second to follow", || {
        b.active_revision() == 1 && b.cluster().health().raft_role == RaftRole::Learner
    });
    b.kill();
    assert_eq!(a.apply_policy("without the second"), 2);
    b.open();
    wait_until("it to catch up", || b.active_revision() == 2);
    a.kill();
    wait_until("the loss to be noticed", || !b.cluster().health().has_quorum);
    let policy_change = || Command::ApplyPolicy { base_revision: 2, text: "x".into(), confirm_timeout: None };
    let error = b.block_on(b.cluster().propose(policy_change(), "test", TEST_TIMEOUT)).unwrap_err();
    assert!(matches!(error, ProposeError::NoQuorum(_)), "{error}");
    assert_eq!(b.cluster().subscribe_policy().borrow().as_ref().unwrap().revision, 2);
    b.stop();
    assert_eq!(LocalClusterMember::recover_as_sole_member(&b.dir, &[], "test").unwrap(), 2);
    b.open();
    assert_eq!(b.apply_policy("after the recovery"), 3);
    // Without fencing, the old voter would continue alone as if nothing had happened.
    a.open();
    let membership_state = a.cluster().subscribe_membership_state();
    wait_until("the old voter to be fenced", || {
        *membership_state.borrow() == MembershipState::Fenced { own_generation: 1, cluster_generation: 2 }
    });
    wait_until("its policy to go", || a.cluster().subscribe_policy().borrow().is_none());
    let error = a.block_on(a.cluster().propose(policy_change(), "test", TEST_TIMEOUT)).unwrap_err();
    assert!(matches!(error, ProposeError::NotParticipating(_)), "{error}");
    // The old voter can rejoin as a new member.
    a.stop();
    let token = b.create_token(Role::Node);
    let rejoined = TestNode::join(temp_dir.path(), "a-again", &token);
    wait_until("the new member to follow", || rejoined.active_revision() == 3);
    assert_eq!(rejoined.id().0, 3);
}
