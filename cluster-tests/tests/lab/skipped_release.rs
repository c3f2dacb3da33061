//! Tests what happens to a site that skips a release. `TIDEGATE_SKIPPED` names a binary of the release before the previous one.

use std::fs;
use std::path::{Path, PathBuf};

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML, WITNESS};
use tidegate_lab::sys::{ProgramOutput, StopFlag, run_in};

use crate::common::cluster::{apply_policy_with_retry, has_condition, wait_enforced};
use crate::common::ha_pair::HaPair;
use crate::common::{TestLab, start_lab, wait_for, wait_until};
use crate::upgrade::{release_binaries, wait_newest_format};

fn skipped_binary() -> PathBuf {
    std::env::var_os("TIDEGATE_SKIPPED").expect("TIDEGATE_SKIPPED names a binary").into()
}

fn policy(comment: &str) -> String {
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}\n[[address_list]]\nname = 'scanners'\n# {comment}\n")
}

/// Runs a command with the CLI of `binary`.
fn run_cli(binary: &Path, member: LabMember<'_>, arguments: &[&str]) -> ProgramOutput {
    let control = ["--control", member.plan().control_socket.to_str().unwrap()];
    run_in(Some(&member.netns()), binary.to_str().unwrap(), &[&control, arguments].concat()).unwrap()
}

fn wait_success(binary: &Path, member: LabMember<'_>, arguments: &[&str]) -> String {
    wait_for(&format!("{arguments:?} succeeds on {}", member.name()), || {
        Some(run_cli(binary, member, arguments)).filter(|it| it.success).map(|it| it.stdout)
    })
}

fn start(member: LabMember<'_>, binary: &Path) {
    member.spawn_binary(binary.to_owned()).unwrap();
    wait_success(binary, member, &["events"]);
}

/// Restarts a member with `binary`, and waits until it could take over.
fn restart(member: LabMember<'_>, binary: &Path) {
    member.terminate().unwrap();
    start(member, binary);
    wait_success(binary, member, &["status", "--require", "ready"]);
}

/// Forms a pair with a witness, whose nodes run `node_binary`, and whose witness runs the skipped release.
fn start_pair(test_name: &str, node_binary: &Path) -> HaPair {
    // TC mode avoids a kernel crash that the skipped release can cause on a veth.
    let lab = start_lab(test_name, |spec| {
        (spec.nodes, spec.witness, spec.clustered, spec.uses_tc) = (2, true, false, true);
        (spec.routing, spec.policy) = (Routing::Virtual, Some(policy("first")));
    });
    let skipped = skipped_binary();
    for member in lab.members() {
        member.terminate().unwrap();
        if member.plan().cluster_dir.exists() {
            fs::remove_dir_all(&member.plan().cluster_dir).unwrap();
        }
        start(member, &skipped);
    }
    let enter = |number: u32, command: &[&str]| {
        let address = lab.member(number).plan().cluster_address().unwrap();
        wait_success(
            &skipped,
            lab.member(number),
            &[&["cluster"], command, &["--address", &address]].concat(),
        )
    };
    enter(1, &["init", "--name", test_name]);
    for (number, role) in [(2, "node"), (WITNESS, "witness")] {
        let token = wait_success(&skipped, lab.member(1), &["cluster", "token", "create", "--role", role]);
        enter(number, &["join", token.trim()]);
    }
    wait_success(&skipped, lab.member(1), &["status", "--require", "redundant"]);
    if node_binary != skipped {
        (1..=2).for_each(|node| restart(lab.member(node), node_binary));
    }
    HaPair::observe(lab)
}

/// Asserts that the manual's first command fails, and that it names exactly the `old_members` and the way out.
fn assert_upgrade_stops(lab: &TestLab, node: u32, old_members: &[u32]) {
    let output = lab.member(node).tidegate(&["status", "--require", "redundant", "--wait", "5m"]).unwrap();
    assert!(!output.success && output.stderr.contains("together"), "{output:?}");
    for member in lab.members() {
        assert_eq!(
            output.stderr.contains(member.name()),
            old_members.contains(&member.number()),
            "{output:?}"
        );
    }
}

fn assert_changes_are_refused(node: LabMember<'_>, old_member: &str) {
    assert!(has_condition(node, "cluster_format_too_old"));
    // `status` queries all members, which must not make an old one close its connection.
    wait_until("all members stay connected", || (0..10).all(|_| !has_condition(node, "member_disconnected")));
    let file = node.write_file("refused.toml", &policy("refused")).unwrap();
    let changes: [&[&str]; 3] = [
        &["policy", "apply", file.to_str().unwrap()],
        &["block", "192.0.2.1"],
        &["list", "add", "scanners", "192.0.2.2"],
    ];
    for arguments in changes {
        let output = node.tidegate(arguments).unwrap();
        assert!(output.code == Some(4) && output.stderr.contains(old_member), "{arguments:?}: {output:?}");
    }
    assert!(!node.tidegate(&["block"]).unwrap().stdout.contains("192.0.2.1"), "a refused block is in force");
}

/// Kills each node in turn, and starts it again with its binary in `binaries`.
fn assert_each_node_fails_over(pair: &HaPair, binaries: [&Path; 2]) {
    for (node, binary) in (1..).zip(binaries) {
        let member = pair.lab.member(node);
        member.kill().unwrap();
        pair.assert_traffic_flows(&format!("without node{node}"));
        start(member, binary);
        wait_success(binary, member, &["status", "--require", "ready"]);
        pair.assert_traffic_flows(&format!("with node{node} again"));
    }
}

/// Fails if two nodes answer for an address, if a connection breaks, or if the node cannot return to its old release.
#[lab_test]
#[ignore = "needs a binary of an older release: run `make upgrade-test`"]
fn node_restarted_too_early_is_safe_and_can_go_back() {
    let (skipped, [_, newest]) = (skipped_binary(), release_binaries());
    let pair = start_pair("skipped", &skipped);
    let (lab, upgraded, old) = (&pair.lab, pair.lab.member(1), pair.lab.member(2));
    assert_upgrade_stops(lab, 1, &[1, 2, WITNESS]);

    restart(upgraded, &newest);
    pair.assert_traffic_flows("beside the skipped release");
    assert_upgrade_stops(lab, 1, &[2, WITNESS]);
    assert_changes_are_refused(upgraded, old.name());
    assert_each_node_fails_over(&pair, [&newest, &skipped]);
    let apply_on_old_node = |comment: &str| {
        let file = old.write_file("next.toml", &policy(comment)).unwrap();
        wait_success(&skipped, old, &["policy", "apply", file.to_str().unwrap()]);
    };
    apply_on_old_node("second");
    wait_enforced(upgraded, &policy("second"));

    restart(upgraded, &skipped);
    apply_on_old_node("third");
    wait_success(&skipped, upgraded, &["status", "--require", "redundant"]);
    let file = upgraded.write_file("third.toml", &policy("third")).unwrap();
    let preview = wait_success(
        &skipped,
        upgraded,
        &["-o", "json", "policy", "apply", "--dry-run", file.to_str().unwrap()],
    );
    assert_eq!(serde_json::from_str::<serde_json::Value>(&preview).unwrap()["unchanged"], true);
    assert_each_node_fails_over(&pair, [&skipped, &skipped]);

    for member in lab.members() {
        member.terminate().unwrap();
    }
    lab.members().for_each(|member| member.spawn_binary(newest.clone()).unwrap());
    upgraded.wait_ready(&StopFlag::default()).unwrap();
    apply_policy_with_retry(upgraded, &policy("fourth"));
    wait_newest_format(upgraded);
    wait_enforced(old, &policy("fourth"));
}

/// Fails if the upgrade goes ahead beside a forgotten witness, or if nodes that were restarted anyway cannot leave it behind.
#[lab_test]
#[ignore = "needs a binary of an older release: run `make upgrade-test`"]
fn witness_on_skipped_release_stops_the_upgrade() {
    let [previous, newest] = release_binaries();
    let pair = start_pair("oldwitness", &previous);
    let (lab, node, witness) = (&pair.lab, pair.lab.member(1), pair.lab.member(WITNESS));
    assert_upgrade_stops(lab, 1, &[WITNESS]);

    (1..=2).for_each(|number| restart(lab.member(number), &newest));
    assert_upgrade_stops(lab, 1, &[WITNESS]);
    assert_changes_are_refused(node, witness.name());
    assert_each_node_fails_over(&pair, [&newest, &newest]);

    witness.terminate().unwrap();
    wait_success(&newest, node, &["--yes", "cluster", "remove", witness.name()]);
    wait_newest_format(node);
    wait_until("the condition ends", || !has_condition(node, "cluster_format_too_old"));
    apply_policy_with_retry(node, &policy("second"));
    pair.assert_traffic_flows("without the witness");
}
