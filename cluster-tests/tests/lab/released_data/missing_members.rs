//! Upgrades a cluster of an older release all at once, without the members that are gone for good.

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::StopFlag;

use super::{Release, ReleasedLab};
use crate::common::cluster::{cluster_view, has_condition, probe_forwarding};
use crate::common::wait_until;
use crate::upgrade::wait_newest_format;

const CHANGE: [&str; 4] = ["list", "add", "scanners", "198.51.100.7"];

fn assert_waits_for(node: LabMember<'_>, missing: LabMember<'_>) {
    assert_eq!(cluster_view(node).unwrap()["format"], 11);
    assert!(has_condition(node, "cluster_format_too_old"));
    let stopped = node.tidegate(&["status", "--require", "redundant"]).unwrap();
    assert!(!stopped.success && stopped.stderr.contains(missing.name()), "{stopped:?}");
    let refused = node.tidegate(&["block", "198.51.100.8"]).unwrap();
    assert!(refused.code == Some(4) && refused.stderr.contains(missing.name()), "{refused:?}");
    assert!(!node.run_checked(&["block"]).unwrap().contains("198.51.100.8"), "a refused block is in force");
}

fn assert_takes_changes(node: LabMember<'_>) {
    wait_newest_format(node);
    assert!(!has_condition(node, "cluster_format_too_old"));
    node.run_checked(&CHANGE).unwrap();
}

/// Fails if the format rises without a member's support, if a change is accepted before that, or if that member cannot be removed.
#[lab_test]
fn missing_witness_can_be_removed() {
    let lab = ReleasedLab::with_cluster(Release::named("0.9.0"));
    let (node, witness) = (lab.member(1), lab.member(WITNESS));
    lab.start_members(&[1, 2]);
    (1..=2).for_each(|number| lab.member(number).wait_ready(&StopFlag::default()).unwrap());
    wait_until("a quorum", || cluster_view(node).is_ok_and(|it| it["quorum"] == true));
    assert_waits_for(node, witness);
    assert_eq!(node.tidegate(&CHANGE).unwrap().code, Some(4));
    assert!(probe_forwarding(&lab, 1));
    node.run_checked(&["--yes", "cluster", "remove", witness.name()]).unwrap();
    assert_takes_changes(node);
}

#[lab_test]
fn last_node_can_recover() {
    let lab = ReleasedLab::with_cluster(Release::named("0.9.0"));
    let node = lab.member(2);
    lab.start_members(&[2]);
    wait_until("the stored cluster", || cluster_view(node).is_ok());
    assert_waits_for(node, lab.member(1));
    wait_until("the recovery", || {
        node.tidegate(&["--yes", "cluster", "recover", "--force"]).unwrap().success
    });
    assert_takes_changes(node);
}
