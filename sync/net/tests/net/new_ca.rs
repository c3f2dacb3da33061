//! Tests for replacing the CA after a node is stolen. The stolen keys must grant no access afterwards.

use crate::refuse::{ca, dial, issue, now_s};
use crate::support::*;
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, ProposalRefusal, Role};
use tidegate_sync_net::cluster::{ChangeCaError, MemberOpenError, ProposeError};

fn copy(from: &std::path::Path, to: &std::path::Path) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::create_dir(to).unwrap();
    std::fs::set_permissions(to, PermissionsExt::from_mode(0o700)).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn all_connected(nodes: &[TestNode]) -> bool {
    let connected = |n: &TestNode| n.cluster().health().peers.iter().all(|p| p.connected && p.connected_from);
    nodes.iter().all(connected)
}

#[test]
fn a_stolen_node_opens_nothing_with_its_directory_nor_with_the_key_of_the_old_ca() {
    // If the node were only removed, its CA key could still issue a certificate for a live member. The same
    // would be true if the old CA stayed valid alongside the new one.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Witness);
    let mut stolen = TestNode::join(home.path(), "d", &nodes[0].token(Role::Node));
    until("all connections", || all_connected(&nodes) && all_connected(std::slice::from_ref(&stolen)));
    let key_of_old_ca = ca(&stolen);
    stolen.stop();
    copy(&stolen.dir, &home.path().join("copy"));
    let open_token = nodes[1].token(Role::Node);
    nodes[0].run(nodes[0].cluster().remove(NodeId(4), "test", LONG)).unwrap();
    let (forged, key) = issue(&key_of_old_ca, 2, now_s(), 3_600);
    let told = dial(&nodes[0], vec![forged.der().clone()], &key);
    assert!(!told.contains("not signed by"), "the key was good until here: {told}");

    nodes[0].run(nodes[0].cluster().change_ca("test")).unwrap();
    for node in &nodes {
        let dropped = || !node.dir.join("ca.old.pem").exists() && !node.dir.join("ca.next").exists();
        until("the old CA to go", dropped);
        until("it to be refused", || {
            dial(node, vec![forged.der().clone()], &key).contains("not signed by this cluster's CA")
        });
    }
    let mut copied = TestNode::new(home.path(), "copy");
    copied.open();
    until("the copy to be refused", || {
        copied.cluster().health().peers.iter().any(|p| p.last_error.is_some())
    });
    assert!(copied.cluster().health().peers.iter().all(|p| !p.connected && !p.connected_from));

    // All members, including the witness, keep working after a restart.
    for node in &mut nodes {
        node.kill();
        node.open();
    }
    until("all connections again", || all_connected(&nodes));
    nodes[1].apply("agreed");
    // Sealed secrets remain readable on all firewall nodes.
    let sealed = nodes[0].cluster().sealer().unwrap().seal("secret").unwrap();
    assert_eq!(nodes[1].cluster().sealer().unwrap().open(&sealed).as_deref(), Some("secret"));
    // A token from before the CA change is invalid, but a new token works.
    let short = Duration::from_secs(3);
    let refused = TestNode::new(home.path(), "e").try_join("e", &open_token, short).unwrap_err();
    assert!(
        matches!(
            refused,
            MemberOpenError::Join { .. } | MemberOpenError::Refused(ProposalRefusal::UnknownToken)
        ),
        "{refused}"
    );
    let new = TestNode::join(home.path(), "f", &nodes[1].token(Role::Node));
    assert_eq!(new.cluster().sealer().unwrap().open(&sealed).as_deref(), Some("secret"));
    until("it to be connected", || all_connected(std::slice::from_ref(&new)));
}

#[test]
fn the_ca_stays_while_a_member_cannot_take_a_new_one() {
    // If the CA were changed anyway, the offline member could never return.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Witness);
    until("all connections", || all_connected(&nodes));
    let on_a_witness = nodes[2].run(nodes[2].cluster().change_ca("test")).unwrap_err();
    assert!(matches!(on_a_witness, ChangeCaError::NotAgreed(ProposeError::Witness { .. })), "{on_a_witness}");
    nodes[1].stop();
    let refused = nodes[0].run(nodes[0].cluster().change_ca("test")).unwrap_err();
    assert!(matches!(&refused, ChangeCaError::NotHeld { member, .. } if member == "b"), "{refused}");
    nodes[1].open();
    until("it to come back", || all_connected(&nodes));
    nodes[0].apply("agreed");
}
