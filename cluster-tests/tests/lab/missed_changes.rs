//! Tests that commands keep their exit codes, and name the node that missed their change because its disk is
//! full or its links are cut.

use serde_json::Value;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{LabMember, Routing};
use tidegate_lab::sys::{ProgramOutput, StopFlag};

use crate::common::cluster::{
    apply_policy_with_retry, cluster_view, numbered_policy, start_cluster, wait_converged, wait_enforced,
};
use crate::common::disk::SmallTmpfs;
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, start_lab, wait_for, wait_until};

/// Runs a command with JSON output, and asserts its exit code and that `unanswered_nodes` names exactly `missed`.
/// Returns the JSON.
fn assert_json_names(member: LabMember<'_>, command: &[&str], code: i32, missed: &[&str]) -> Value {
    let output: ProgramOutput = member.tidegate(&[&["--yes", "-o", "json"][..], command].concat()).unwrap();
    assert_eq!(output.code, Some(code), "{command:?}: {}", output.stderr);
    let reply: Value = serde_json::from_str(&output.stdout).unwrap();
    let nodes = reply["unanswered_nodes"].as_array().into_iter().flatten();
    let names: Vec<&str> = nodes.map(|it| it["node"].as_str().unwrap()).collect();
    assert_eq!(names, missed, "{command:?}: {reply}");
    reply
}

/// Runs a command with text output, and asserts that it succeeds and warns about `missed`. Returns its stdout.
fn assert_text_names(member: LabMember<'_>, command: &[&str], missed: &str) -> String {
    let output: ProgramOutput = member.tidegate(&[&["--yes"][..], command].concat()).unwrap();
    assert_eq!(output.code, Some(0), "{command:?}: {}", output.stderr);
    let warning: String = format!("{missed} has not confirmed the change");
    assert!(output.stderr.contains(&warning), "{command:?}: {}", output.stderr);
    output.stdout
}

fn assert_token_commands_name(member: LabMember<'_>, missed: &str) {
    let token: String = assert_text_names(member, &["cluster", "token", "create"], missed);
    assert!(token.starts_with("tidegate-join-") && token.lines().count() == 1, "{token}");
    assert_json_names(member, &["cluster", "token", "revoke", token.trim()], 0, &[missed]);
}

/// Fails if a command hides that a connected node with a failed Raft store missed its change, or if it names a
/// healthy member or the removed member.
#[lab_test]
fn node_with_full_disk_is_named() {
    let lab: TestLab = start_lab("missed-disk", |spec| {
        (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (3, true, false, 10_000)
    });
    let (first, full, third) = (lab.member(1), lab.member(2), lab.member(3));
    full.terminate().unwrap();
    let disk = SmallTmpfs::mount(full);
    full.start(&StopFlag::default()).unwrap();
    lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
    wait_converged(&lab);
    assert_json_names(first, &["cluster", "token", "create"], 0, &[]);

    // Applying the same large text again grows the Raft log without creating a revision. The node therefore
    // still enforces the newest revision after its store has failed.
    let policy: String = format!("{}# {}\n", numbered_policy(1), "x".repeat(1 << 20));
    let revision: String = apply_policy_with_retry(first, &policy).to_string();
    wait_enforced(full, &policy);
    disk.fill();
    wait_until("the store of node2 fails", || {
        apply_policy_with_retry(first, &policy);
        cluster_view(full).is_ok_and(|view| view["standing"] == "store_failed")
    });

    assert_json_names(first, &["policy", "confirm", &revision], 0, &["node2"]);
    assert_text_names(first, &["policy", "confirm", &revision], "node2");
    assert_token_commands_name(first, "node2");
    assert_json_names(first, &["cluster", "remove", "node3"], 0, &["node2"]);

    third.terminate().unwrap();
    let directory = &third.plan().cluster_dir;
    std::fs::rename(directory, directory.with_extension("removed")).unwrap();
    third.start_without_policy(&StopFlag::default()).unwrap();
    let (token, address) = (first.create_token(third).unwrap(), third.plan().cluster_address().unwrap());
    let join: [&str; 6] = ["cluster", "join", &token, "--if-needed", "--address", &address];
    assert_eq!(assert_json_names(third, &join, 0, &["node2"])["changed"], true);
    assert_eq!(assert_json_names(third, &join, 0, &[])["changed"], false);
}

/// Fails if a command hides that a node without links missed its change, or if it names a healthy node.
#[lab_test]
fn node_with_cut_links_is_named() {
    let lab: TestLab = start_cluster("missed-cut", 3, false, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let first = lab.member(1);
    assert_json_names(first, &["cluster", "switchover", "--to", "node2", "--if-needed"], 0, &[]);
    assert_json_names(first, &["cluster", "switchover", "--to", "node1"], 0, &[]);
    for other in [1, 2] {
        lab.change_link(other, 3, LinkChange { cut: Some(true), ..LinkChange::NO_CHANGE }).unwrap();
    }
    wait_for("node1 has a quorum without node3", || {
        let view: Value = cluster_view(first).ok()?;
        let is_cut_off = |it: &Value| it["node"] == "node3" && it["connected"] == false;
        let has_lost_node3: bool = view["members"].as_array()?.iter().any(is_cut_off);
        (has_lost_node3 && view["quorum"] == true && view["leader"] != "node3").then_some(())
    });

    assert_token_commands_name(first, "node3");
    let switchover: [&str; 5] = ["cluster", "switchover", "--to", "node2", "--if-needed"];
    assert_eq!(assert_json_names(first, &switchover, 0, &["node3"])["changed"], true);
    assert_eq!(assert_json_names(first, &switchover, 0, &[])["changed"], false);
    assert_text_names(first, &["cluster", "failover", "--to", "node1"], "node3");
    assert_text_names(first, &["group", "reset", "1"], "node3");
    assert_json_names(first, &["node", "drain"], 0, &["node3"]);
    assert_text_names(first, &["node", "undrain"], "node3");
    assert_json_names(first, &["session", "clear", "--protocol", "udp"], 5, &["node3"]);
    assert_eq!(assert_json_names(first, &["sync", "resync"], 5, &[])["unconnected"][0], "node3");

    let text: String = first.run_checked(&["policy", "export"]).unwrap() + "\n# changed\n";
    let path: String = first.write_file("changed.toml", &text).unwrap().display().to_string();
    assert_json_names(first, &["policy", "apply", &path], 0, &["node3"]);
    assert_json_names(first, &["policy", "rollback", "1"], 0, &["node3"]);
}
