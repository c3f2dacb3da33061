//! Starts one node alone, from a stored directory or for a stored backup.

use std::fs;

use serde_json::{Value, json};
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};
use tidegate_lab::sys::StopFlag;

use super::{
    Release, ReleasedLab, assert_sessions_restored, includes, install, items, read_json, take_backup,
};
use crate::common::cluster::{apply_policy, cluster_view, numbered_policy};
use crate::common::lists::list_blocks;
use crate::common::{wait_for, wait_until};

/// Starts node `number` from a directory of the release's `standalone.tar.xz`.
fn start_alone(release: &'static Release, directory: &str, number: u32) -> ReleasedLab {
    let lab = ReleasedLab::empty(release, false);
    install(lab.member(number), &release.unpack("standalone").path().join(directory));
    lab.start_members(&[number]);
    lab
}

/// Restores the backup into a new cluster. Fails if a backup of that cluster differs from it.
pub(super) fn backup_restores(release: &'static Release) {
    let lab = ReleasedLab::empty(release, false);
    let (node, file) = (lab.member(1), release.file("backup.json"));
    // A backup does not contain the gateway's private key.
    install(node, &release.unpack("cluster").path().join("node1"));
    fs::remove_dir_all(&node.plan().cluster_dir).unwrap();
    fs::write(&node.plan().policy_path, DEFAULT_POLICY).unwrap();
    lab.start_members(&[1]);
    node.init_cluster("new").unwrap();
    node.wait_ready(&StopFlag::default()).unwrap();
    node.json(&["policy", "restore", file.to_str().unwrap()]).unwrap();
    let (stored, restored) = (read_json(&file), take_backup(node));
    for key in ["policy", "lists", "blocks"] {
        assert_eq!(restored[key], stored[key]);
    }
}

/// Fails if a standalone node loses or changes a session that it saved at a clean stop.
pub(super) fn sessions_return(release: &'static Release) {
    let lab = start_alone(release, "node1", 1);
    assert_sessions_restored(lab.member(1), &lab.member(1).plan().dir.join("sessions.json"), &[]);
}

/// Fails if a killed standalone node loses its list, or takes its blocks from the outdated `lists.json`.
pub(super) fn blocks_return(release: &'static Release) {
    let lab = start_alone(release, "killed", 1);
    let node = lab.member(1);
    node.wait_ready(&StopFlag::default()).unwrap();
    let listed = read_json(&node.plan().dir.join("blocks-listed.json"));
    let blocks = list_blocks(node);
    assert_eq!((blocks.len(), items(&listed["blocks"]).len()), (2, 2), "{blocks:?}");
    assert!(
        blocks.iter().zip(items(&listed["blocks"])).all(|(it, stored)| includes(it, stored)),
        "{blocks:?}"
    );
    let large: Vec<_> =
        (0..10_000).step_by(2).map(|n| format!("100.64.{}.{}/32", n / 256, n % 256)).collect();
    assert!(node.get("/v1/lists?list=large").unwrap()["lists"][0]["prefixes"] == json!(large));
}

/// Waits until the node reports its loss with `advice`, and returns its view of the cluster.
fn wait_loss_reported(node: LabMember<'_>, advice: &str) -> Value {
    wait_until("status reports the loss", || {
        let status = node.status().unwrap_or_default().to_string();
        status.contains("has lost committed changes") && status.contains(advice)
    });
    wait_for("the cluster's status", || cluster_view(node).ok())
}

/// Fails if the only voter forgets that its directory was reverted, and so commits changes again.
pub(super) fn reverted_voter_stays_out(release: &'static Release) {
    let lab = start_alone(release, "reverted", 1);
    assert_eq!(wait_loss_reported(lab.member(1), "start node2")["standing"], "store_failed");
    assert!(apply_policy(lab.member(1), &numbered_policy(1), &[]).is_err());
}

/// Fails if a learner forgets a loss that it was shown before it was killed.
pub(super) fn learner_awaits_repair(release: &'static Release) {
    let lab = start_alone(release, "repairing", 2);
    wait_loss_reported(lab.member(2), "gets them back by itself");
}
