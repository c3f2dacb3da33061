//! Tests operator commands for an HA pair's redundancy groups, such as drain, forced failover and reset.

use serde_json::json;
use tidegate_lab::lab::{DEFAULT_POLICY, Routing};
use tidegate_lab::sys::Stop;

use crate::common::cluster::{apply, cluster};
use crate::common::repl::wait_in_sync;
use crate::common::{TestLab, eventually, until};

fn wait_held_by(lab: &TestLab, holder: u32) {
    until(&format!("both nodes see that node{holder} holds the addresses"), || {
        let holders = [1, 2].map(|node| lab.at(node).held_group(1).ok().and_then(|held| held.holder));
        holders == [Some(holder); 2]
    });
}

/// Fails if a drained node keeps or takes addresses, even after a restart, or if an operator's command is
/// ignored. Also fails if one node is active for both of two groups while the other node is healthy.
#[lab_test]
fn a_node_is_taken_out_and_in_again() {
    let lab = cluster("haverbs", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let (first, second) = (lab.at(1), lab.at(2));
    if eventually("a holder", || first.held_group(1).ok()?.holder) == 2 {
        second.switch_over(first).unwrap();
    }
    let drained = first.json(&["node", "drain"]).unwrap();
    assert_eq!(drained, json!({ "node": "node1", "drained": true, "still_held": [] }));
    wait_held_by(&lab, 2);
    first.terminate().unwrap();
    first.start(&Stop::default()).unwrap();
    wait_in_sync(&lab);
    let refused = |verb| {
        let refused = second.tidegate(&["--yes", "cluster", verb, "--to", "node1"]).unwrap();
        assert_eq!(refused.code, Some(4), "{refused:?}");
        refused.stderr.contains("node1 is drained")
    };
    until("node2 hears that node1 is drained", || refused("switchover"));
    assert!(refused("failover"));
    first.json(&["node", "undrain"]).unwrap();
    let unconfirmed = second.tidegate(&["cluster", "failover", "--to", "node1"]).unwrap();
    assert_eq!(unconfirmed.code, Some(4), "{unconfirmed:?}");
    wait_held_by(&lab, 2);
    let moved = second.json(&["--yes", "cluster", "failover", "--to", "node1"]).unwrap();
    assert_eq!((&moved["moves"][0]["from"], &moved["moves"][0]["to"]), (&json!("node2"), &json!("node1")));
    wait_held_by(&lab, 1);
    let group = || second.json(&["group", "show", "1"]).unwrap();
    assert_eq!((&group()["manual"], &group()["cause"]), (&json!(true), &json!("forced")));
    second.json(&["group", "reset", "1"]).unwrap();
    assert_eq!(group()["manual"], false);
    // The event log must record the moves, including those made on the other node.
    let events = first.json(&["events", "--since", "1h"]).unwrap();
    let all = events["events"].as_array().unwrap().iter();
    let causes: Vec<_> = all.filter(|event| event["what"] == "taken").map(|event| &event["cause"]).collect();
    assert!(causes.contains(&&json!("drained")) && causes.contains(&&json!("forced")), "{causes:?}");
    two_groups_keep_both_nodes_at_work(&lab);
}

fn two_groups_keep_both_nodes_at_work(lab: &TestLab) {
    const GROUPS: &str = "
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
    apply(lab.at(1), &format!("{DEFAULT_POLICY}{GROUPS}"), &[]).unwrap();
    let are_held_by = |nodes: [u32; 2], when: &str| {
        until(&format!("{when}: node{} and node{} hold a group each", nodes[0], nodes[1]), || {
            let holders = [1, 2].map(|group| lab.at(1).held_group(group).ok().and_then(|held| held.holder));
            holders == nodes.map(Some)
        });
    };
    are_held_by([1, 2], "at first");
    lab.at(2).kill().unwrap();
    are_held_by([1, 1], "node2 is dead");
    lab.at(2).start(&Stop::default()).unwrap();
    // Node 2 preempts its own group after `hold_s`.
    are_held_by([1, 2], "node2 is back");
}
