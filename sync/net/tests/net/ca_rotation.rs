//! Tests for replacing the CA after a node is stolen. The stolen keys must grant no access afterwards.

use crate::refusals::{connect_expecting_error, issue_certificate, load_ca, now_unix_s};
use crate::support::*;
use std::time::Duration;
use tidegate_sync::cluster::{NodeId, ProposalRefusal, Role};
use tidegate_sync_net::cluster::{ChangeCaError, MemberOpenError, ProposeError};
use tidegate_sync_net::pki::{NodeCertificate, NodeKey};

fn copy_directory(from: &std::path::Path, to: &std::path::Path) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::create_dir(to).unwrap();
    std::fs::set_permissions(to, PermissionsExt::from_mode(0o700)).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

fn all_connected(nodes: &[TestNode]) -> bool {
    let is_connected =
        |n: &TestNode| n.cluster().health().peers.iter().all(|p| p.outbound_connected && p.inbound_connected);
    nodes.iter().all(is_connected)
}

fn wait_until_issuer_is_refused(node: &TestNode, certificate: &NodeCertificate, key: &NodeKey) {
    wait_until("the old CA to be refused", || {
        let error = connect_expecting_error(node, vec![certificate.der().clone()], key);
        println!("{error}");
        error.contains("not signed by this cluster's CA")
    });
}

#[test]
fn stolen_keys_are_useless_after_ca_rotation() {
    // If the node were only removed, its CA key could still issue a certificate for a live member. The same
    // would be true if the old CA stayed valid alongside the new one.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Witness);
    let mut stolen = TestNode::join(temp_dir.path(), "d", &nodes[0].create_token(Role::Node));
    wait_until("all connections", || all_connected(&nodes) && all_connected(std::slice::from_ref(&stolen)));
    let old_ca = load_ca(&stolen);
    stolen.stop();
    copy_directory(&stolen.dir, &temp_dir.path().join("copy"));
    let unused_token = nodes[1].create_token(Role::Node);
    nodes[0].block_on(nodes[0].cluster().remove_member(NodeId(4), "test", TEST_TIMEOUT)).unwrap();
    let (forged, key) = issue_certificate(&old_ca, 2, now_unix_s(), 3_600);
    let error = connect_expecting_error(&nodes[0], vec![forged.der().clone()], &key);
    assert!(!error.contains("not signed by"), "the key was good until here: {error}");

    nodes[0].block_on(nodes[0].cluster().change_ca("test")).unwrap();
    for node in &nodes {
        let is_old_ca_removed =
            || !node.dir.join("ca.old.pem").exists() && !node.dir.join("ca.next").exists();
        wait_until("the old CA to go", is_old_ca_removed);
        wait_until_issuer_is_refused(node, &forged, &key);
    }
    let mut copied = TestNode::new(temp_dir.path(), "copy");
    copied.open();
    wait_until("the copy to be refused", || {
        copied.cluster().health().peers.iter().any(|p| p.last_error.is_some())
    });
    assert!(copied.cluster().health().peers.iter().all(|p| !p.outbound_connected && !p.inbound_connected));

    // All members, including the witness, keep working after a restart.
    for node in &mut nodes {
        node.kill();
        node.open();
    }
    wait_until("all connections again", || all_connected(&nodes));
    nodes[1].apply_policy("agreed");
    // Sealed secrets remain readable on all firewall nodes.
    let sealed = nodes[0].cluster().secret_sealer().unwrap().seal("secret").unwrap();
    assert_eq!(nodes[1].cluster().secret_sealer().unwrap().unseal(&sealed).as_deref(), Some("secret"));
    // A token from before the CA change is invalid, but a new token works.
    let short_timeout = Duration::from_secs(3);
    let error = TestNode::new(temp_dir.path(), "e").try_join("e", &unused_token, short_timeout).unwrap_err();
    assert!(
        matches!(
            error,
            MemberOpenError::JoinFailed { .. } | MemberOpenError::Refused(ProposalRefusal::UnknownToken)
        ),
        "{error}"
    );
    let new_node = TestNode::join(temp_dir.path(), "f", &nodes[1].create_token(Role::Node));
    assert_eq!(new_node.cluster().secret_sealer().unwrap().unseal(&sealed).as_deref(), Some("secret"));
    wait_until("it to be connected", || all_connected(std::slice::from_ref(&new_node)));
}

#[test]
fn old_ca_is_refused_after_interrupted_retirement() {
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Node);
    wait_until("all connections", || all_connected(&nodes));
    let (forged, key) = issue_certificate(&load_ca(&nodes[0]), 2, now_unix_s(), 3_600);
    // The change stays incomplete while the third node cannot save its new certificate.
    let obstacle = nodes[2].dir.join("node.pem.tidegate-new");
    std::fs::create_dir(&obstacle).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| nodes[0].block_on(nodes[0].cluster().change_ca("test")).unwrap());
        wait_until("the other nodes to switch", || {
            nodes[0].cluster().subscribe_state().borrow().ca_rotation.pending_members == [NodeId(3)].into()
        });
        // An attempt that fails after it has removed the file leaves this state.
        std::fs::remove_file(nodes[0].dir.join("ca.old.pem")).unwrap();
        std::fs::remove_dir(&obstacle).unwrap();
    });
    wait_until_issuer_is_refused(&nodes[0], &forged, &key);
}

#[test]
fn firewall_nodes_share_syn_cookie_key_of_active_ca() {
    // Fails if the nodes derive different keys, or if a CA change leaves the key or the fingerprint as it was.
    let temp_dir = tempfile::tempdir().unwrap();
    let nodes = start_three_members(temp_dir.path(), Role::Witness);
    wait_until("all connections", || all_connected(&nodes));
    let key = |index: usize| nodes[index].cluster().syn_cookie_key();
    let (old_key, old_ca) = (key(0).unwrap(), nodes[0].cluster().ca_sha256());
    assert_eq!(key(1), Ok(old_key));
    assert!(key(2).is_err(), "a witness has no key");
    nodes[0].block_on(nodes[0].cluster().change_ca("test")).unwrap();
    wait_until("the new CA", || nodes.iter().all(|node| node.cluster().ca_sha256() != old_ca));
    assert_ne!(key(0).unwrap(), old_key);
    assert_eq!(key(0), key(1));
}

#[test]
fn offline_member_blocks_ca_rotation() {
    // If the CA were changed anyway, the offline member could never return.
    let temp_dir = tempfile::tempdir().unwrap();
    let mut nodes = start_three_members(temp_dir.path(), Role::Witness);
    wait_until("all connections", || all_connected(&nodes));
    let witness_error = nodes[2].block_on(nodes[2].cluster().change_ca("test")).unwrap_err();
    assert!(
        matches!(witness_error, ChangeCaError::ProposalFailed(ProposeError::Witness { .. })),
        "{witness_error}"
    );
    nodes[1].stop();
    let error = nodes[0].block_on(nodes[0].cluster().change_ca("test")).unwrap_err();
    assert!(matches!(&error, ChangeCaError::NotStaged { member, .. } if member == "b"), "{error}");
    nodes[1].open();
    wait_until("it to come back", || all_connected(&nodes));
    nodes[0].apply_policy("agreed");
}
