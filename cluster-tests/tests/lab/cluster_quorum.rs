//! Tests quorum. Without it, nodes refuse policy changes but keep forwarding under the last committed policy.

use std::time::Duration;

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::{UdpEcho, udp_flows};

use crate::common::cluster::{
    RefusedVerb, apply, apply_in_the_end, cluster, forwards, numbered_policy, sha256, view, wait_agreed,
    wait_enforced, wait_out, wait_whole,
};
use crate::common::{eventually, until};

/// Waits until the node reports loss of quorum, and asserts that a change fails with exit code 3 and a
/// reason.
fn refuses_changes(member: LabMember<'_>) -> RefusedVerb {
    eventually(&format!("{} notices", member.name()), || {
        (view(member).ok()?["quorum"] == false).then_some(())
    });
    let refused = apply(member, &numbered_policy(999), &[]).unwrap_err();
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.said.contains("quorum"), "{refused:?}");
    let status = member.tidegate(&["status"]).unwrap();
    assert_eq!(status.code, Some(5), "without a quorum a node is not whole: {}", status.stdout);
    assert!(status.stdout.contains("no quorum"), "{}", status.stdout);
    refused
}

/// Fails if losing one of three members blocks changes, if a node without quorum stops forwarding or accepts
/// a change, or if quorum does not return with the other members.
#[lab_test]
fn of_two_nodes_and_a_witness_any_one_may_die() {
    let lab = cluster("any", 2, true, |_| ());
    for (number, victim) in [1, 2, WITNESS].into_iter().enumerate() {
        lab.at(victim).kill().unwrap();
        let survivor = lab.at(if victim == 1 { 2 } else { 1 });
        apply_in_the_end(survivor, &numbered_policy(number));
        assert!(forwards(&lab, survivor.number()), "{victim} is dead");
        lab.at(victim).start(&Stop::default()).unwrap();
        wait_whole(&lab);
    }
    lab.at(2).kill().unwrap();
    lab.at(WITNESS).kill().unwrap();
    let agreed = view(lab.at(1)).unwrap()["policy"]["enforced_sha256"].clone();
    refuses_changes(lab.at(1));
    assert!(forwards(&lab, 1), "without a quorum the last agreed policy is in force");
    assert_eq!(view(lab.at(1)).unwrap()["policy"]["enforced_sha256"], agreed);
    lab.at(WITNESS).start(&Stop::default()).unwrap();
    apply_in_the_end(lab.at(1), &numbered_policy(3));
    lab.at(2).start(&Stop::default()).unwrap();
    wait_whole(&lab);
}

/// Fails if losing a pair's non-voter blocks changes, if losing its voter does not, if `recover` does not
/// restore changes, or if the old voter forwards or does not report being fenced when it returns.
#[lab_test]
fn a_pair_without_witness_outlives_its_non_voter_and_recovers_from_its_voters_death() {
    let lab = cluster("pair", 2, false, |_| ());
    let votes = |number: u32| {
        let view = view(lab.at(1)).unwrap();
        let members = view["members"].as_array().unwrap().clone();
        members.iter().any(|member| member["node"] == lab.at(number).name() && member["votes"] == true)
    };
    let (voter, other) = if votes(1) { (1, 2) } else { (2, 1) };

    lab.at(other).kill().unwrap();
    apply_in_the_end(lab.at(voter), &numbered_policy(1));
    assert!(forwards(&lab, voter), "the non-voter is dead");
    lab.at(other).start(&Stop::default()).unwrap();
    wait_whole(&lab);

    let proposals = || lab.at(other).metrics().unwrap().sum("tidegate_raft_proposals_total", &[]).unwrap();
    for number in 10..13 {
        apply_in_the_end(lab.at(other), &numbered_policy(number));
    }
    assert!(proposals() >= 3.0);
    lab.at(voter).kill().unwrap();
    let recover =
        |yes: &[&str]| lab.at(other).tidegate(&[&["cluster", "recover", "--force"], yes].concat()).unwrap();
    assert!(recover(&[]).stderr.contains("--yes"), "it wants no confirmation");
    // Recover as soon as the node is declared dead, while its connections have not yet timed out.
    until("the cluster recovers", || recover(&["--yes"]).success);
    assert!(forwards(&lab, other), "the voter is dead");
    let text = numbered_policy(2);
    // Recovery resets the cluster's counters. Fails if the metric keeps its old value until the new counter
    // passes it.
    let before = proposals();
    apply_in_the_end(lab.at(other), &text);
    assert!(proposals() > before, "{before} changes were asked for before and after another one");
    assert_eq!(view(lab.at(other)).unwrap()["generation"], 2);

    lab.at(voter).spawn().unwrap();
    wait_out(lab.at(voter), "fenced");
    assert!(!forwards(&lab, voter), "a fenced node forwards");
    let refused = apply(lab.at(voter), &numbered_policy(3), &[]).unwrap_err();
    assert!(refused.said.contains("fenced"), "{refused:?}");
    assert!(forwards(&lab, other));
    let policy = view(lab.at(other)).unwrap()["policy"].clone();
    assert_eq!(policy["enforced_sha256"], sha256(&text).as_str());
    wait_agreed(&lab, &[other]);
}

/// Fails if a node that starts alone loses its stored policy, or uses its local policy file.
#[lab_test]
fn a_node_that_starts_alone_forwards_under_its_last_agreed_policy() {
    let lab = cluster("alone", 3, false, |_| ());
    let text = numbered_policy(1).replace("destination_port = 9\n", "destination_port = 8\n");
    apply_in_the_end(lab.at(1), &text);
    wait_whole(&lab);
    for member in lab.members() {
        member.kill().unwrap();
    }
    lab.at(2).start(&Stop::default()).unwrap();
    wait_enforced(lab.at(2), &text);
    assert!(forwards(&lab, 2));
    // The local file denies port 9, but the committed policy permits it.
    let address = lab.server_v4(9);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    let answered = udp_flows(&lab.client(), address, 22_000..22_005, 3, Duration::from_millis(500)).unwrap();
    assert!(!answered.is_empty(), "the policy of the file is in force");
    refuses_changes(lab.at(2));
}

/// Fails if a node forwards although its cluster has never had a policy, including after it restarts alone.
#[lab_test]
fn a_node_that_never_had_a_policy_denies() {
    let lab = cluster("bare", 2, false, |spec| spec.without_policy = true);
    assert!(!forwards(&lab, 1) && !forwards(&lab, 2));
    for member in lab.members() {
        member.kill().unwrap();
    }
    lab.at(2).spawn().unwrap();
    eventually("node2 answers", || view(lab.at(2)).ok());
    assert!(!forwards(&lab, 2));
    lab.at(1).spawn().unwrap();
    apply_in_the_end(lab.at(2), &numbered_policy(1));
    wait_whole(&lab);
    assert!(forwards(&lab, 1) && forwards(&lab, 2));
}
