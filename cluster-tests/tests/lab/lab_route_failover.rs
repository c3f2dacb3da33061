//! Tests the failover of a redundancy group whose active node loses a route, and the group's return.

use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, MemberGroupView, Routing};
use tidegate_lab::sys::StopFlag;

use crate::common::cluster::{apply_policy_with_retry, start_cluster};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::wait_in_sync;
use crate::common::two_providers::{DefaultRoutes, TwoProviders, ZoneLayout};
use crate::common::{TestLab, sleep, wait_until};

/// Time for which a test watches a group that must not move. It exceeds the delay of a route failover.
const OBSERVATION_TIME: Duration = Duration::from_secs(8);

fn wait_active(lab: &TestLab, node: u32, context: &str) {
    wait_until(&format!("node{node} is active {context}"), || {
        (1..=2).all(|number| active_node(lab.member(number)) == Some(node))
    });
}

/// Asserts that `change` does not move the group, not even there and back.
fn assert_group_stays(lab: &TestLab, context: &str, change: impl FnOnce()) {
    let before: MemberGroupView = lab.member(1).group_view(1).unwrap();
    change();
    sleep(OBSERVATION_TIME);
    assert_eq!(lab.member(1).group_view(1).unwrap(), before, "{context}");
}

fn status_notes(lab: &TestLab) -> String {
    lab.member(1).status().unwrap()["notes"].to_string()
}

/// The group has no monitors. Fails if it stays on a node that has lost the default route or a static route, or
/// if it moves although the operator has accepted the difference.
#[lab_test(repeat_after_stall)]
fn group_follows_the_route() {
    let lab = start_cluster("routeloss", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let ip = |node: u32, arguments: &str| drop(lab.member(node).netns().ip(arguments).unwrap());
    let add_default = format!("route replace default via {}", lab.plan().client.ipv4);
    for node in [1, 2] {
        ip(node, &add_default);
        ip(node, &format!("route add 192.0.2.0/24 via {}", lab.plan().server.ipv4));
    }
    make_active(&lab, 1);

    lab.member(2).json(&["node", "accept", "way:outside"]).unwrap();
    assert_group_stays(&lab, "the difference is accepted", || ip(1, "route del default"));
    lab.member(2).json(&["node", "accept", "--again", "way:outside"]).unwrap();
    wait_active(&lab, 2, "after node1 has lost its default route");

    ip(1, &add_default);
    ip(2, "route del 192.0.2.0/24");
    wait_active(&lab, 1, "after node2 has lost a static route");

    ip(2, &format!("route add 192.0.2.0/24 via {}", lab.plan().server.ipv4));
    ip(1, "route add default dev lo table 100");
    ip(1, "rule add pref 100 lookup main suppress_prefixlength 0");
    ip(1, "rule add pref 101 fwmark 2 lookup 100");
    wait_active(&lab, 2, "after a rule has hidden the default route of node1");
    let status = lab.member(1).status().unwrap().to_string();
    assert!(status.contains("because of routing rule `101: from all fwmark 0x2 lookup 100`"), "{status}");
}

/// Fails if the loss of one provider goes unnoticed because the other is in the same zone, or if the group
/// moves to a node that is no better, by preemption or otherwise.
#[lab_test(repeat_after_stall)]
fn lost_provider_moves_the_group_once() {
    let site = TwoProviders::start("oneuplink", ZoneLayout::OneZone, DefaultRoutes::Backup);
    let lab = &site.lab;
    site.apply_policy(&format!("{}preempt = true\nhold_s = 1\n", site.policy()));

    site.set_node_routes(1, DefaultRoutes::OnlySecond);
    wait_active(lab, 2, "after node1 has lost the first provider");
    assert_group_stays(lab, "each node has lost a different provider", || {
        sleep(Duration::from_secs(3));
        site.set_node_routes(2, DefaultRoutes::OnlyFirst);
    });

    site.set_routes(DefaultRoutes::Backup);
    wait_active(lab, 1, "after the routes have returned");
    assert_group_stays(lab, "both nodes have lost the first provider", || {
        site.set_routes(DefaultRoutes::OnlySecond)
    });
}

/// Uses the groups of the manual's active/active policy, with the lab's names and addresses. Fails if both
/// groups stay on one node after a failure, or if `status` does not note the displaced group.
#[lab_test(repeat_after_stall)]
fn active_active_recipe_returns_after_failure() {
    let page = include_str!("../../../docs/operating/active-active.md");
    let (_, page) = page.split_once("## Two redundancy groups").unwrap();
    let start = page.find("[[group]]\nid = 1").unwrap();
    let (tables, _) = page[start..].split_once("\n```").unwrap();
    let groups = tables
        .split("\n\n")
        .map(|table| format!("\n{table}\nhold_s = 1\n"))
        .collect::<String>()
        .replace("fw-", "node")
        .replace("203.0.113.", "10.81.1.25")
        .replace("10.1.0.", "10.81.2.25");
    let lab = start_cluster("recipe", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    apply_policy_with_retry(lab.member(1), &format!("{DEFAULT_POLICY}{groups}"));
    let wait_for_active_nodes = |nodes: [u32; 2], context: &str| {
        wait_until(&format!("the active nodes are {nodes:?} {context}"), || {
            [1, 2].map(|group| lab.member(1).group_view(group).ok()?.active_node) == nodes.map(Some)
        });
    };
    wait_for_active_nodes([1, 2], "at first");

    lab.member(2).kill().unwrap();
    wait_for_active_nodes([1, 1], "while node2 is down");
    let notes = status_notes(&lab);
    assert!(notes.contains("group 2 is active on node1, not on its preferred node node2"), "{notes}");

    lab.member(2).start(&StopFlag::default()).unwrap();
    wait_for_active_nodes([1, 2], "after node2 has returned");
    assert!(!status_notes(&lab).contains("preferred node"));
}
