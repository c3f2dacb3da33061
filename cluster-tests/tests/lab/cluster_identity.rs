//! Tests member keys and certificates: rotation without interruption, offline reissue, and file permissions.

use std::os::unix::fs::PermissionsExt;

use tidegate_lab::lab::WITNESS;
use tidegate_lab::sys::{Stop, find_binary, run_in};
use tidegate_sync_net::clock::DayClock;
use tidegate_sync_net::identity::Directory;
use tidegate_sync_net::pki::{Csr, NodeKey};

use crate::common::cluster::{apply, apply_in_the_end, cluster, numbered_policy, wait_whole};
use crate::common::until;

/// Fails if rotation leaves a key unchanged, breaks the cluster or skips the witness (which has no CA key),
/// or if the new certificates are not accepted after a restart.
#[lab_test]
fn rotated_certificates_are_new_and_good_on_every_member() {
    let lab = cluster("rotate", 2, true, |_| ());
    let keys = || -> Vec<_> {
        lab.members()
            .map(|member| std::fs::read(member.plan().cluster_dir.join("node.pem")).unwrap())
            .collect()
    };
    let before = keys();
    let rotated = lab.at(2).json(&["cluster", "rotate"]).unwrap();
    let nodes = rotated["nodes"].as_array().unwrap();
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["error"].is_null()), "{rotated}");
    assert!(keys().iter().zip(&before).all(|(new, old)| new != old), "a certificate stayed");
    apply(lab.at(1), &numbered_policy(1), &[]).unwrap();
    for member in lab.members() {
        member.terminate().unwrap();
    }
    lab.start_all(&Stop::default()).unwrap();
    wait_whole(&lab);
    assert!(!lab.at(WITNESS).plan().cluster_dir.join("ca.key").exists(), "the CA key is on a witness");
}

/// Fails if the other members reject a certificate that was issued offline, or if a daemon accepts a key file
/// that other users can read.
#[lab_test]
fn a_certificate_is_issued_anew_offline_and_a_readable_key_is_refused() {
    let lab = cluster("offline", 2, false, |_| ());
    let member = lab.at(2);
    let tidegate = find_binary("tidegate", "TIDEGATE_BIN").unwrap().display().to_string();
    let config = member.plan().config.display().to_string();
    let reissue = ["cluster", "reissue", "--config", config.as_str()];
    let running = run_in(Some(&member.netns()), &tidegate, &reissue).unwrap();
    assert!(!running.success, "reissued under a running daemon");
    member.terminate().unwrap();
    let certificate = member.plan().cluster_dir.join("node.pem");
    let before = std::fs::read(&certificate).unwrap();
    let done = run_in(Some(&member.netns()), &tidegate, &reissue).unwrap();
    assert_eq!(done.code, Some(0), "{}", done.stderr);
    assert_ne!(std::fs::read(&certificate).unwrap(), before);
    member.start(&Stop::default()).unwrap();
    wait_whole(&lab);
    apply_in_the_end(member, &numbered_policy(1));

    for key in ["node.pem", "ca.key"] {
        let path = member.plan().cluster_dir.join(key);
        member.terminate().unwrap();
        let mode = |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600, "{key}");
        mode(0o644);
        member.spawn().unwrap();
        until("the daemon refuses", || member.has_ended());
        let said = member.log_tail();
        assert!(said.contains(key) && said.contains("chmod"), "{said}");
        mode(0o600);
        member.start(&Stop::default()).unwrap();
    }
    wait_whole(&lab);
}

/// Fails if members, including the witness, cannot reconnect because their certificates were issued by a
/// clock that was days ahead.
#[lab_test]
fn members_whose_clocks_were_ahead_come_together_as_soon_as_they_are_right() {
    const DAY_S: u64 = 24 * 3_600;
    let lab = cluster("ahead", 2, true, |_| ());
    for member in lab.members() {
        member.terminate().unwrap();
    }
    let open = |number| Directory::open(&lab.at(number).plan().cluster_dir).unwrap().unwrap();
    let ca = open(1).ca().unwrap();
    let later_s = DayClock::default().unix_s() + 3 * DAY_S;
    for member in lab.members() {
        let directory = open(member.number());
        // Keep the key, because it is the one that the cluster has on record.
        let key: NodeKey = directory.credentials().unwrap().key;
        let (id, csr) = (directory.identity().unwrap().unwrap().node, key.csr(member.name()).unwrap());
        let csr = Csr::from_der(&csr).unwrap();
        let later = ca.issue(&csr, id, member.name(), later_s, 90 * DAY_S).unwrap();
        directory.write_certificate(&later, &key).unwrap();
    }
    lab.start_all(&Stop::default()).unwrap();
    wait_whole(&lab);
    apply(lab.at(1), &numbered_policy(1), &[]).unwrap();
    let good =
        |number| open(number).credentials().unwrap().certificate.not_before_unix_s() < later_s - 3 * DAY_S;
    assert!(lab.members().all(|member| good(member.number())));
}
