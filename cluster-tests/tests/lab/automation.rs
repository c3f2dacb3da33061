//! Runs the steps of `docs/operating/policy-changes.md`, which deploys a pair and a witness from files.

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::ProgramOutput;

use crate::common::cluster::{policy_history, wait_converged};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, start_lab, wait_for};

const LIST_TOML: &str = "\n[[address_list]]\nname = \"scanners\"\n";
const BLOCK: &str = "block 198.51.100.7";
const UNBLOCK: &str = "unblock 198.51.100.8";

fn policy_in_git() -> String {
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{LIST_TOML}")
}

fn write_file(member: LabMember<'_>, name: &str, text: &str) -> String {
    member.write_file(name, text).unwrap().display().to_string()
}

fn run(member: LabMember<'_>, line: &str) -> ProgramOutput {
    member.tidegate(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Asserts the exit code of a command, and returns its standard output.
fn expect_code(member: LabMember<'_>, line: &str, code: i32) -> String {
    let output = run(member, line);
    assert_eq!(output.code, Some(code), "`{line}` on {}: {output:?}", member.name());
    output.stdout
}

fn expect_json(member: LabMember<'_>, line: &str, code: i32) -> Value {
    serde_json::from_str(&expect_code(member, &format!("{line} -o json"), code)).unwrap()
}

/// Asserts that a command exits with code 0 and reports `changed`.
fn expect_changed(member: LabMember<'_>, line: &str, changed: bool) {
    let response = expect_json(member, line, 0);
    assert_eq!(response["changed"], changed, "`{line}` on {}: {response}", member.name());
}

/// Returns `cluster init` for node 1, and `cluster join` with a new token for any other member.
fn membership_command(lab: &TestLab, member: LabMember<'_>) -> String {
    let address = member.plan().cluster_address().unwrap();
    match member.number() {
        1 => format!("cluster init --name edge --address {address}"),
        _ => format!("cluster join {} --address {address}", lab.member(1).create_token(member).unwrap()),
    }
}

fn deploy_members(lab: &TestLab, changed: bool) {
    for member in lab.members() {
        expect_code(member, &format!("node check --config {}", member.plan().config_path.display()), 0);
        expect_changed(member, &format!("{} --if-needed", membership_command(lab, member)), changed);
    }
    wait_converged(lab);
    wait_in_sync(lab);
}

fn deploy_policy_and_lists(node: LabMember<'_>, changed: bool) {
    let policy = write_file(node, "git-policy.toml", &policy_in_git());
    expect_code(node, &format!("policy check {policy}"), 0);
    let diff = expect_json(node, &format!("policy diff {policy} --exit-code"), i32::from(changed));
    assert_eq!(diff["changed"], changed, "{diff}");
    // Without the flag, a difference does not affect the exit code.
    expect_changed(node, &format!("policy diff {policy}"), changed);
    let list = write_file(node, "scanners.txt", "192.0.2.0/24\n2001:db8:bad::/48\n");
    expect_changed(node, &format!("list replace scanners --undeclared --file {list}"), changed);
    expect_changed(node, &format!("{BLOCK} --if-needed"), changed);
    assert_eq!(expect_json(node, &format!("policy apply {policy}"), 0)["unchanged"], !changed);
    assert_eq!(expect_code(node, "policy export --no-header", 0), policy_in_git());
    expect_changed(node, &format!("{UNBLOCK} --if-needed"), changed);
}

/// Fails if a second deployment of the same files fails, reports a change or makes one, or if a command has
/// lost the exit code that it has without `--if-needed` or `--exit-code`.
#[lab_test]
fn second_deployment_changes_nothing() {
    let lab = start_lab("git", |spec| {
        (spec.nodes, spec.witness, spec.capacity) = (2, true, 10_000);
        (spec.clustered, spec.routing) = (false, Routing::Virtual);
    });
    let node = lab.member(1);
    deploy_members(&lab, true);
    // This block gives the first deployment something to remove.
    expect_code(node, "block 198.51.100.8", 0);
    deploy_policy_and_lists(node, true);
    let standby = 3 - wait_for("an active node", || node.group_view(1).ok()?.active_node);
    let switchover = format!("cluster switchover --to {}", lab.member(standby).name());
    // Exit code 4 means that the target is not ready yet.
    let moved = wait_for("the standby is ready to take over", || {
        Some(run(node, &format!("{switchover} --if-needed -o json"))).filter(|output| output.code != Some(4))
    });
    assert_eq!(moved.code, Some(0), "{moved:?}");
    assert_eq!(serde_json::from_str::<Value>(&moved.stdout).unwrap()["changed"], true, "{moved:?}");

    let block_ids = || {
        let list = node.json(&["block"]).unwrap();
        list["blocks"].as_array().unwrap().iter().map(|block| block["number"].clone()).collect::<Vec<_>>()
    };
    let state = || {
        let history = wait_for("the policy history", || policy_history(node).ok());
        let group = wait_for("the target of the switchover is active", || {
            node.group_view(1).ok().filter(|view| view.active_node == Some(standby))
        });
        (history, group, block_ids(), expect_code(node, "list show scanners", 0))
    };
    let after_first_run = state();
    deploy_members(&lab, false);
    deploy_policy_and_lists(node, false);
    expect_changed(node, &format!("{switchover} --if-needed"), false);
    assert_eq!(state(), after_first_run);

    for member in lab.members() {
        expect_code(member, &membership_command(&lab, member), 1);
    }
    expect_code(node, &switchover, 1);
    expect_code(node, UNBLOCK, 1);
    expect_code(node, BLOCK, 0);
}
