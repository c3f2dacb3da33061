//! Tests quorum. Without it, nodes refuse policy changes but keep forwarding under the last committed policy.

use std::time::Duration;

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{UdpEcho, probe_udp_flows};

use crate::common::cluster::{
    CommandFailure, apply_policy, apply_policy_with_retry, cluster_view, numbered_policy, probe_forwarding,
    sha256, start_cluster, wait_converged, wait_enforced, wait_members_converged, wait_non_member_state,
};
use crate::common::{wait_for, wait_until};

/// Waits until the node reports loss of quorum, and asserts that a change fails with exit code 3 and a
/// reason.
fn assert_refuses_changes(member: LabMember<'_>) -> CommandFailure {
    wait_for(&format!("{} notices", member.name()), || {
        (cluster_view(member).ok()?["quorum"] == false).then_some(())
    });
    let refused = apply_policy(member, &numbered_policy(999), &[]).unwrap_err();
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.stderr.contains("quorum"), "{refused:?}");
    let status = member.tidegate(&["status"]).unwrap();
    assert_eq!(status.code, Some(5), "without a quorum a node is not whole: {}", status.stdout);
    assert!(status.stdout.contains("no quorum"), "{}", status.stdout);
    refused
}

/// Fails if losing a pair's non-voter blocks changes, if losing its voter does not, if `recover` does not
/// restore changes, or if the old voter forwards or does not report being fenced when it returns.
#[lab_test]
fn pair_without_witness_recovers_from_either_failure() {
    let lab = start_cluster("pair", 2, false, |_| ());
    let is_voter = |number: u32| {
        let view = cluster_view(lab.member(1)).unwrap();
        let members = view["members"].as_array().unwrap().clone();
        members.iter().any(|member| member["node"] == lab.member(number).name() && member["votes"] == true)
    };
    let (voter, non_voter) = if is_voter(1) { (1, 2) } else { (2, 1) };

    lab.member(non_voter).kill().unwrap();
    apply_policy_with_retry(lab.member(voter), &numbered_policy(1));
    assert!(probe_forwarding(&lab, voter), "the non-voter is dead");
    lab.member(non_voter).start(&StopFlag::default()).unwrap();
    wait_converged(&lab);

    let proposals =
        || lab.member(non_voter).metrics().unwrap().sum("tidegate_raft_proposals_total", &[]).unwrap();
    for number in 10..13 {
        apply_policy_with_retry(lab.member(non_voter), &numbered_policy(number));
    }
    assert!(proposals() >= 3.0);
    lab.member(voter).kill().unwrap();
    let recover = |extra_arguments: &[&str]| {
        lab.member(non_voter)
            .tidegate(&[&["cluster", "recover", "--force"], extra_arguments].concat())
            .unwrap()
    };
    assert!(recover(&[]).stderr.contains("--yes"), "it wants no confirmation");
    // Recover as soon as the node is declared dead, while its connections have not yet timed out.
    wait_until("the cluster recovers", || recover(&["--yes"]).success);
    assert!(probe_forwarding(&lab, non_voter), "the voter is dead");
    let text = numbered_policy(2);
    // Recovery resets the cluster's counters. Fails if the metric keeps its old value until the new counter
    // passes it.
    let before = proposals();
    apply_policy_with_retry(lab.member(non_voter), &text);
    assert!(proposals() > before, "{before} changes were asked for before and after another one");
    assert_eq!(cluster_view(lab.member(non_voter)).unwrap()["generation"], 2);

    lab.member(voter).spawn().unwrap();
    wait_non_member_state(lab.member(voter), "fenced");
    assert!(!probe_forwarding(&lab, voter), "a fenced node forwards");
    let refused = apply_policy(lab.member(voter), &numbered_policy(3), &[]).unwrap_err();
    assert!(refused.stderr.contains("fenced"), "{refused:?}");
    assert!(probe_forwarding(&lab, non_voter));
    let policy = cluster_view(lab.member(non_voter)).unwrap()["policy"].clone();
    assert_eq!(policy["enforced_sha256"], sha256(&text).as_str());
    wait_members_converged(&lab, &[non_voter]);
}

/// Fails if a node that starts alone loses its stored policy, or uses its local policy file.
#[lab_test]
fn lone_node_starts_with_last_committed_policy() {
    let lab = start_cluster("alone", 3, false, |_| ());
    let text = numbered_policy(1).replace("destination_port = 9\n", "destination_port = 8\n");
    apply_policy_with_retry(lab.member(1), &text);
    wait_converged(&lab);
    for member in lab.members() {
        member.kill().unwrap();
    }
    lab.member(2).start(&StopFlag::default()).unwrap();
    wait_enforced(lab.member(2), &text);
    assert!(probe_forwarding(&lab, 2));
    // The local file denies port 9, but the committed policy permits it.
    let address = lab.server_v4(9);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    let answered =
        probe_udp_flows(&lab.client(), address, 22_000..22_005, 3, Duration::from_millis(500)).unwrap();
    assert!(!answered.is_empty(), "the policy of the file is in force");
    assert_refuses_changes(lab.member(2));
}

/// Fails if a node forwards although its cluster has never had a policy, including after it restarts alone.
#[lab_test]
fn node_without_any_policy_denies_traffic() {
    let lab = start_cluster("bare", 2, false, |spec| spec.without_policy = true);
    assert!(!probe_forwarding(&lab, 1) && !probe_forwarding(&lab, 2));
    for member in lab.members() {
        member.kill().unwrap();
    }
    lab.member(2).spawn().unwrap();
    wait_for("node2 answers", || cluster_view(lab.member(2)).ok());
    assert!(!probe_forwarding(&lab, 2));
    lab.member(1).spawn().unwrap();
    apply_policy_with_retry(lab.member(2), &numbered_policy(1));
    wait_converged(&lab);
    // A restarted node can enforce the policy before it has opened its ports.
    for member in lab.members() {
        member.wait_ready(&StopFlag::default()).unwrap();
    }
    assert!(probe_forwarding(&lab, 1) && probe_forwarding(&lab, 2));
}

mod smoke {
    use super::*;

    /// Fails if losing one of three members blocks changes, if a node without quorum stops forwarding or accepts
    /// a change, or if quorum does not return with the other members.
    #[lab_test]
    fn witnessed_pair_survives_any_single_failure() {
        let lab = start_cluster("any", 2, true, |_| ());
        for (number, victim) in [1, 2, WITNESS].into_iter().enumerate() {
            lab.member(victim).kill().unwrap();
            let survivor = lab.member(if victim == 1 { 2 } else { 1 });
            apply_policy_with_retry(survivor, &numbered_policy(number));
            assert!(probe_forwarding(&lab, survivor.number()), "{victim} is dead");
            lab.member(victim).start(&StopFlag::default()).unwrap();
            wait_converged(&lab);
        }
        lab.member(2).kill().unwrap();
        lab.member(WITNESS).kill().unwrap();
        let committed_sha256 = cluster_view(lab.member(1)).unwrap()["policy"]["enforced_sha256"].clone();
        assert_refuses_changes(lab.member(1));
        assert!(probe_forwarding(&lab, 1), "without a quorum the last agreed policy is in force");
        assert_eq!(cluster_view(lab.member(1)).unwrap()["policy"]["enforced_sha256"], committed_sha256);
        lab.member(WITNESS).start(&StopFlag::default()).unwrap();
        apply_policy_with_retry(lab.member(1), &numbered_policy(3));
        lab.member(2).start(&StopFlag::default()).unwrap();
        wait_converged(&lab);
    }
}
