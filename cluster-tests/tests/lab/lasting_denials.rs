//! Tests that a restart, the loss of a state directory and a join do not permit what the operator has denied.

use std::fs;

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};
use tidegate_lab::sys::StopFlag;

use crate::common::cluster::{apply_policy_with_retry, has_condition, probe_forwarding, start_cluster};
use crate::common::lists::policy_with_list;
use crate::common::{start_lab, wait_until};
use crate::node_access::{from_inside, from_outside, start_listeners, wait_access};
use crate::services::{SSH_PORT, WEB_PORT, policy_with_services};

fn denying_policy() -> String {
    DEFAULT_POLICY.replace("action = \"permit\"", "action = \"deny\"")
}

fn crash_and_restart(node: LabMember<'_>) {
    node.kill().unwrap();
    node.start(&StopFlag::default()).unwrap();
}

/// Fails if a restart activates a policy that is awaiting confirmation or was rolled back, or if it undoes a
/// confirmation or a plain reload.
#[lab_test]
fn restart_does_not_confirm_a_trial() {
    let lab = start_lab("trialboot", |spec| spec.policy = Some(denying_policy()));
    let node = lab.member(1);
    let reload = |text: &str, options: &[&str]| {
        fs::write(&node.plan().policy_path, text).unwrap();
        node.run_checked(&[&["policy", "reload"][..], options].concat()).unwrap();
    };
    reload(DEFAULT_POLICY, &["--confirm-within", "1h"]);
    wait_until("the trial permits the client", || probe_forwarding(&lab, 1));
    crash_and_restart(node);
    assert!(!probe_forwarding(&lab, 1) && has_condition(node, "policy_rolled_back"));

    reload(DEFAULT_POLICY, &["--confirm-within", "1s"]);
    wait_until("the trial is rolled back", || has_condition(node, "policy_rolled_back"));
    crash_and_restart(node);
    assert!(!probe_forwarding(&lab, 1));

    reload(DEFAULT_POLICY, &[]);
    crash_and_restart(node);
    wait_until("the plain reload has lasted", || probe_forwarding(&lab, 1));

    reload(&denying_policy(), &["--confirm-within", "1h"]);
    node.run_checked(&["policy", "confirm"]).unwrap();
    crash_and_restart(node);
    assert!(!probe_forwarding(&lab, 1) && !has_condition(node, "policy_rolled_back"));
}

/// Fails if a member that has lost its state enforces its policy file, or cannot be made standalone as it advises.
#[lab_test]
fn former_member_ignores_its_policy_file() {
    let first_policy = policy_with_services(r#"["ping"]"#, r#"["any"]"#);
    let lab = start_cluster("former", 2, false, |spec| spec.policy = Some(first_policy));
    let _listeners = start_listeners(&lab.node());
    apply_policy_with_retry(lab.member(1), &denying_policy());
    let (node, marker) = (lab.member(1), lab.member(1).plan().config_path.with_added_extension("member"));
    lab.member(2).kill().unwrap();
    node.kill().unwrap();
    fs::remove_dir_all(&node.plan().cluster_dir).unwrap();
    node.start_without_policy(&StopFlag::default()).unwrap();
    let config: &str = node.plan().config_path.to_str().unwrap();
    let commands: [&[&str]; 3] = [&["status"], &["policy", "reload"], &["node", "check", "--config", config]];
    for command in commands {
        let output = node.tidegate(command).unwrap();
        assert!(format!("{}{}", output.stdout, output.stderr).contains("node.toml.member"), "{output:?}");
    }
    assert!(!probe_forwarding(&lab, 1));
    let closed = [from_outside(&lab, 1, SSH_PORT), from_inside(&lab, 1, WEB_PORT)].concat();
    wait_access("without its state", &from_inside(&lab, 1, SSH_PORT), &closed);

    fs::remove_file(marker).unwrap();
    crash_and_restart(node);
    wait_until("the node enforces its file", || probe_forwarding(&lab, 1));
}

/// Fails if a join discards a list unasked, if the refusal uses up the token, or if `--yes` keeps no copy.
#[lab_test]
fn join_asks_before_it_discards_a_list() {
    let lab = start_lab("listjoin", |spec| {
        (spec.nodes, spec.clustered, spec.capacity) = (2, false, 10_000);
        spec.policy = Some(policy_with_list());
    });
    let ([founder, joiner], client) = ([1, 2].map(|number| lab.member(number)), &lab.plan().client.ipv4);
    joiner.run_checked(&["--yes", "list", "add", "bad", client]).unwrap();
    founder.init_cluster("listjoin").unwrap();
    let (token, address) = (founder.create_token(joiner).unwrap(), joiner.plan().cluster_address().unwrap());
    let join: [&str; 6] = ["cluster", "join", &token, "--address", &address, "--yes"];
    let refused = joiner.tidegate(&join[..5]).unwrap();
    assert!(refused.code == Some(4) && refused.stderr.contains("list bad"), "{refused:?}");
    assert!(!probe_forwarding(&lab, 2));

    joiner.run_checked(&join).unwrap();
    wait_until("the cluster's empty list applies", || probe_forwarding(&lab, 2));
    let copy: String = fs::read_to_string(joiner.plan().cluster_dir.join("lists-before-join.json")).unwrap();
    assert!(copy.contains(client.as_str()), "{copy}");
}
