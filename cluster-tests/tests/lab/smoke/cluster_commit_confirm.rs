//! Tests commit-confirm: every node rolls back an unconfirmed policy on its own, even if other members are
//! down.

use std::time::Duration;

use tidegate_lab::sys::StopFlag;

use crate::common::cluster::{
    apply_policy, apply_policy_with_retry, cluster_view, numbered_policy, policy_history, sha256,
    start_cluster, wait_converged, wait_enforced, wait_leader,
};
use crate::common::{TestLab, now, sleep, wait_for};

/// Waits until all members report the same final status for `revision`, and returns that status.
fn wait_for_final_status(lab: &TestLab, revision: u32) -> String {
    let status_at = |member| {
        Some(policy_history(member).ok()?.iter().find(|line| line.revision == revision)?.status.clone())
    };
    wait_for("all histories say the same", || {
        let statuses: Vec<_> = lab.members().map(status_at).collect::<Option<_>>()?;
        statuses
            .windows(2)
            .all(|pair| pair[0] == pair[1])
            .then(|| statuses[0].clone())
            .filter(|status| status != "pending")
    })
}

/// Fails if nodes keep an unconfirmed policy after the leader dies, or without quorum and without the node
/// that applied it. Also fails if the histories do not show the expiry once all members are back.
#[lab_test]
fn unconfirmed_policy_expires_without_leader_or_quorum() {
    let lab = start_cluster("lease", 3, false, |_| ());
    let old_policy = numbered_policy(0);
    apply_policy_with_retry(lab.member(1), &old_policy);

    let leader = wait_leader(&lab);
    let text = numbered_policy(1);
    let revision = apply_policy(lab.member(leader), &text, &["--confirm-within", "10s"]).unwrap();
    let survivors: Vec<_> = lab.members().filter(|member| member.number() != leader).collect();
    for member in &survivors {
        assert_eq!(cluster_view(*member).unwrap()["policy"]["enforced_sha256"], sha256(&text).as_str());
    }
    lab.member(leader).kill().unwrap();
    for member in &survivors {
        wait_enforced(*member, &old_policy);
    }
    lab.member(leader).start(&StopFlag::default()).unwrap();
    wait_converged(&lab);
    assert_eq!(wait_for_final_status(&lab, revision), "expired");
    lab.members().for_each(|member| wait_enforced(member, &old_policy));

    // Repeat without quorum, and without the node that applied the policy.
    let text = numbered_policy(2);
    let revision = apply_policy(lab.member(1), &text, &["--confirm-within", "10s"]).unwrap();
    lab.member(1).kill().unwrap();
    lab.member(2).kill().unwrap();
    assert_eq!(cluster_view(lab.member(3)).unwrap()["policy"]["enforced_sha256"], sha256(&text).as_str());
    wait_enforced(lab.member(3), &old_policy);
    let isolated_view = cluster_view(lab.member(3)).unwrap();
    assert_eq!(isolated_view["quorum"], false, "{isolated_view}");
    assert_eq!(isolated_view["policy"]["fell_back_from"], revision, "{isolated_view}");
    for node in [1, 2] {
        lab.member(node).start(&StopFlag::default()).unwrap();
    }
    wait_converged(&lab);
    assert_eq!(wait_for_final_status(&lab, revision), "expired");
    lab.members().for_each(|member| wait_enforced(member, &old_policy));
    apply_policy_with_retry(lab.member(2), &numbered_policy(3));
}

/// Fails if a confirmation has no effect, or if confirming with nothing pending is not an error.
#[lab_test]
fn confirmed_policy_stays_active() {
    let lab = start_cluster("confirm", 2, true, |_| ());
    let text = numbered_policy(1);
    let start = now();
    let revision = apply_policy(lab.member(1), &text, &["--confirm-within", "10s"]).unwrap();
    let pending = cluster_view(lab.member(2)).unwrap()["policy"]["pending"].clone();
    assert_eq!(pending["revision"], revision, "{pending}");
    lab.member(2).run_checked(&["policy", "confirm"]).unwrap();
    assert_eq!(revision_statuses(&lab, revision), ["confirmed"; 2]);
    let second_confirm = lab.member(1).tidegate(&["policy", "confirm"]).unwrap();
    assert_eq!(second_confirm.code, Some(1), "nothing waits for a confirmation: {}", second_confirm.stdout);
    sleep(Duration::from_secs(11).saturating_sub(start.elapsed()));
    for node in [1, 2] {
        assert_eq!(
            cluster_view(lab.member(node)).unwrap()["policy"]["enforced_sha256"],
            sha256(&text).as_str()
        );
    }
}

fn revision_statuses(lab: &TestLab, revision: u32) -> Vec<String> {
    let status_at = |node| {
        policy_history(lab.member(node))
            .unwrap()
            .iter()
            .find(|line| line.revision == revision)
            .unwrap()
            .status
            .clone()
    };
    [1, 2].map(status_at).into()
}
