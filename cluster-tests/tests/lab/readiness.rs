//! Tests readiness issues of a standby, and how each command reports them.

use std::time::Duration;

use tidegate_lab::lab::{LabMember, Routing, http_get};

use crate::common::cluster::cluster;
use crate::common::repl::wait_in_sync;
use crate::common::{TestLab, pause, until};

/// A readiness issue to cause on the standby, node 2.
struct Case {
    what: &'static str,
    /// Text expected in the active node's description of the issue.
    says: &'static str,
    take: fn(&TestLab),
    give_back: fn(&TestLab),
}

const CASES: [Case; 5] = [
    Case {
        what: "a cable",
        says: "port inside has no carrier",
        take: |lab| lab.unplug(lab.at(2), "inside").unwrap(),
        give_back: |lab| lab.plug(lab.at(2), "inside").unwrap(),
    },
    Case {
        what: "the default route",
        says: "no usable route to 0.0.0.0/0 via zone outside",
        take: |lab| ip(lab.at(2), "route del default"),
        give_back: |lab| default_route(lab, 2),
    },
    Case {
        what: "the length of packets",
        says: "port inside has MTU 1300,",
        take: |lab| ip(lab.at(2), "link set inside mtu 1300"),
        give_back: |lab| ip(lab.at(2), "link set inside mtu 1500"),
    },
    Case {
        what: "the right zones",
        says: "port inside is in zone outside",
        take: |lab| restart_with(lab, &[("outside", "X"), ("inside", "outside"), ("X", "inside")]),
        give_back: |lab| restart_with(lab, &[("outside", "X"), ("inside", "outside"), ("X", "inside")]),
    },
    Case {
        what: "all sessions, and the others' word",
        says: "",
        take: |lab| {
            lab.unplug(lab.at(2), "sync").unwrap();
            restart_with(lab, &[]);
        },
        give_back: |lab| lab.plug(lab.at(2), "sync").unwrap(),
    },
];

fn ip(node: LabMember<'_>, arguments: &str) {
    node.netns().ip(arguments).unwrap();
}

/// Sets the node's default route through the client, which stands in for the uplink.
fn default_route(lab: &TestLab, node: u32) {
    ip(lab.at(node), &format!("route replace default via {}", lab.plan().client.ipv4));
}

/// Restarts node 2 with the given zone renames. Waits for the daemon to respond, but not for readiness.
fn restart_with(lab: &TestLab, zones: &[(&str, &str)]) {
    let node = lab.at(2);
    node.terminate().unwrap();
    let mut config = std::fs::read_to_string(&node.plan().config).unwrap();
    for (from, to) in zones {
        config = config.replace(&format!("zone = \"{from}\""), &format!("zone = \"{to}\""));
    }
    std::fs::write(&node.plan().config, config).unwrap();
    node.spawn().unwrap();
    until("the daemon answers", || node.json(&["status"]).is_ok());
}

fn code(node: LabMember<'_>, verb: &[&str]) -> Option<i32> {
    node.tidegate(verb).unwrap().code
}

fn may_fail(node: LabMember<'_>) -> bool {
    node.json(&["status"]).unwrap()["failover"]["ok"] == true
}

fn is_ready(node: LabMember<'_>) -> bool {
    http_get(&node.netns(), "/readyz").is_ok_and(|(code, _)| code == 200)
}

fn holder(node: LabMember<'_>) -> String {
    node.json(&["group", "list"]).unwrap()["groups"][0]["holder"].as_str().unwrap_or_default().to_owned()
}

/// Fails if `status`, `/readyz`, `impact`, a switchover, a drain or a drill treats the standby as ready.
#[lab_test]
fn nobody_is_moved_to_a_node_that_lacks_something() {
    let lab = cluster("readiness", 2, true, |spec| (spec.routing, spec.drills) = (Routing::Virtual, true));
    wait_in_sync(&lab);
    let [first, second] = [1, 2].map(|node| lab.at(node));
    [1, 2].into_iter().for_each(|node| default_route(&lab, node));
    let is_whole =
        || may_fail(first) && is_ready(first) && is_ready(second) && code(second, &["status"]) == Some(0);
    if holder(first) != "node1" {
        until("node1 takes the addresses", || {
            code(first, &["cluster", "switchover", "--to", "node1"]) == Some(0)
        });
    }
    for Case { what, says, take, give_back } in CASES {
        until(&format!("all is well before node2 lacks {what}"), is_whole);
        take(&lab);
        until(&format!("without {what} the holder must not fail"), || !may_fail(first));
        until(&format!("without {what} node2 is not ready"), || !is_ready(second));
        until(&format!("without {what} node2 is degraded"), || code(second, &["status"]) == Some(5));
        until(&format!("the impact names {what}"), || {
            let impact = first.tidegate(&["cluster", "impact", "node1"]).unwrap();
            impact.code == Some(5) && impact.stdout.contains(says)
        });
        if !says.is_empty() {
            let moved = first.tidegate(&["cluster", "switchover", "--to", "node2"]).unwrap();
            assert!(moved.code == Some(4) && moved.stderr.contains(says), "{what}: {moved:?}");
        }
        let drained = first.tidegate(&["node", "drain"]).unwrap();
        assert!(drained.code == Some(5) && drained.stdout.contains(says), "{what}: {drained:?}");
        pause(Duration::from_millis(500));
        assert_eq!(holder(first), "node1", "{what}");
        assert_eq!(code(first, &["node", "undrain"]), Some(0));
        assert_eq!(code(first, &["--yes", "drill", "run", "switchover"]), Some(4), "{what}");
        give_back(&lab);
    }
    until("all is well again", is_whole);

    // The operator can accept an intentional difference by name.
    ip(second, "route del default");
    until("the holder must not fail", || !may_fail(first));
    assert_eq!(code(first, &["node", "accept", "way:outside"]), Some(0));
    until("nobody minds", is_whole);
    let notes = second.json(&["status"]).unwrap()["notes"].to_string();
    assert!(notes.contains("no usable route to 0.0.0.0/0 via zone outside"), "{notes}");
    assert_eq!(code(first, &["cluster", "switchover", "--to", "node2"]), Some(0));
}
