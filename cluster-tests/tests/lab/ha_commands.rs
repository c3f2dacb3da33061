//! Tests operator commands for an HA pair's redundancy groups, such as drain, forced failover and reset.

use serde_json::json;
use tidegate_lab::lab::{DEFAULT_POLICY, Routing};
use tidegate_lab::sys::StopFlag;

use crate::common::cluster::{apply_policy, cluster_view, start_cluster};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, start_lab, wait_for, wait_until};

fn wait_for_active_node(lab: &TestLab, active_node: u32) {
    wait_until(&format!("both nodes see that node{active_node} holds the addresses"), || {
        let active_nodes =
            [1, 2].map(|node| lab.member(node).group_view(1).ok().and_then(|view| view.active_node));
        active_nodes == [Some(active_node); 2]
    });
}

/// Fails if a drained node keeps or takes addresses, even after a restart, or if an operator's command is
/// ignored. Also fails if one node is active for both of two groups while the other node is healthy.
#[lab_test]
fn drain_failover_and_reset_commands_work() {
    let lab = start_cluster("haverbs", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let (first, second) = (lab.member(1), lab.member(2));
    if wait_for("a holder", || first.group_view(1).ok()?.active_node) == 2 {
        second.switch_over(first).unwrap();
    }
    let drained = first.json(&["node", "drain"]).unwrap();
    assert_eq!(drained, json!({ "node": "node1", "drained": true, "still_held": [] }));
    wait_for_active_node(&lab, 2);
    first.terminate().unwrap();
    first.start(&StopFlag::default()).unwrap();
    wait_in_sync(&lab);
    let is_refused_as_drained = |subcommand| {
        let refused = second.tidegate(&["--yes", "cluster", subcommand, "--to", "node1"]).unwrap();
        assert_eq!(refused.code, Some(4), "{refused:?}");
        refused.stderr.contains("node1 is drained")
    };
    wait_until("node2 hears that node1 is drained", || is_refused_as_drained("switchover"));
    assert!(is_refused_as_drained("failover"));
    first.json(&["node", "undrain"]).unwrap();
    let unconfirmed = second.tidegate(&["cluster", "failover", "--to", "node1"]).unwrap();
    assert_eq!(unconfirmed.code, Some(4), "{unconfirmed:?}");
    wait_for_active_node(&lab, 2);
    let moved = second.json(&["--yes", "cluster", "failover", "--to", "node1"]).unwrap();
    assert_eq!((&moved["moves"][0]["from"], &moved["moves"][0]["to"]), (&json!("node2"), &json!("node1")));
    wait_for_active_node(&lab, 1);
    let group = || second.json(&["group", "show", "1"]).unwrap();
    assert_eq!((&group()["manual"], &group()["cause"]), (&json!(true), &json!("forced")));
    second.json(&["group", "reset", "1"]).unwrap();
    assert_eq!(group()["manual"], false);
    // The event log must record the moves, including those made on the other node.
    let events = first.json(&["events", "--since", "1h"]).unwrap();
    let entries = events["events"].as_array().unwrap().iter();
    let causes: Vec<_> =
        entries.filter(|event| event["what"] == "taken").map(|event| &event["cause"]).collect();
    assert!(causes.contains(&&json!("drained")) && causes.contains(&&json!("forced")), "{causes:?}");
    check_two_groups_are_balanced(&lab);
}

/// Fails if a switchover is refused because the nodes have yet to hear each other, or to elect an active node.
#[lab_test(repeat_after_stall)]
fn switchover_waits_for_first_heartbeats() {
    let lab = start_lab("early", |spec| {
        (spec.nodes, spec.capacity, spec.routing, spec.clustered) = (2, 10_000, Routing::Virtual, false)
    });
    let (first, second, stop) = (lab.member(1), lab.member(2), StopFlag::default());
    lab.form_cluster(&stop, |_| ()).unwrap();
    // Either node can be the first to be ready.
    first.json(&["cluster", "switchover", "--if-needed", "--to", second.name()]).unwrap();
    wait_for_active_node(&lab, 2);

    first.kill().unwrap();
    first.spawn().unwrap();
    wait_until("node1 is a member again", || cluster_view(first).is_ok());
    first.switch_over(first).unwrap();
    wait_for_active_node(&lab, 1);
}

fn check_two_groups_are_balanced(lab: &TestLab) {
    const GROUPS_TOML: &str = "
[[group]]
id = 1
addresses = { outside = \"10.81.1.254\", inside = \"10.81.2.254\" }
priority = { node1 = 200 }
[[group]]
id = 2
addresses = { outside = \"10.81.1.253\", inside = \"10.81.2.253\" }
priority = { node2 = 200 }
preempt = true
hold_s = 1
";
    apply_policy(lab.member(1), &format!("{DEFAULT_POLICY}{GROUPS_TOML}"), &[]).unwrap();
    let wait_for_active_nodes = |nodes: [u32; 2], context: &str| {
        wait_until(&format!("{context}: node{} and node{} hold a group each", nodes[0], nodes[1]), || {
            let active_nodes =
                [1, 2].map(|group| lab.member(1).group_view(group).ok().and_then(|view| view.active_node));
            active_nodes == nodes.map(Some)
        });
    };
    wait_for_active_nodes([1, 2], "at first");
    lab.member(2).kill().unwrap();
    wait_for_active_nodes([1, 1], "node2 is dead");
    lab.member(2).start(&StopFlag::default()).unwrap();
    // Node 2 preempts its own group after `hold_s`.
    wait_for_active_nodes([1, 2], "node2 is back");
}
