//! Tests readiness issues of a standby, and how each command reports them.

use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML, http_get};

use crate::common::cluster::{apply_policy, start_cluster, wait_enforced};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, sleep, wait_until};

/// A readiness issue to cause on the standby, node 2.
struct ReadinessCase {
    description: &'static str,
    /// Text expected in the active node's description of the issue.
    expected_text: &'static str,
    cause: fn(&TestLab),
    repair: fn(&TestLab),
}

const CASES: [ReadinessCase; 5] = [
    ReadinessCase {
        description: "a cable",
        expected_text: "port inside has no carrier",
        cause: |lab| lab.unplug(lab.member(2), "inside").unwrap(),
        repair: |lab| lab.plug(lab.member(2), "inside").unwrap(),
    },
    ReadinessCase {
        description: "the default route",
        expected_text: "no usable route to 0.0.0.0/0 via zone outside",
        cause: |lab| run_ip(lab.member(2), "route del default"),
        repair: |lab| set_default_route(lab, 2),
    },
    ReadinessCase {
        description: "the length of packets",
        expected_text: "port inside has MTU 1300,",
        cause: |lab| run_ip(lab.member(2), "link set inside mtu 1300"),
        repair: |lab| run_ip(lab.member(2), "link set inside mtu 1500"),
    },
    ReadinessCase {
        description: "the right zones",
        expected_text: "port inside is in zone outside",
        cause: |lab| restart_with_zones(lab, &[("outside", "X"), ("inside", "outside"), ("X", "inside")]),
        repair: |lab| restart_with_zones(lab, &[("outside", "X"), ("inside", "outside"), ("X", "inside")]),
    },
    ReadinessCase {
        description: "all sessions, and the others' word",
        expected_text: "",
        cause: |lab| {
            lab.unplug(lab.member(2), "sync").unwrap();
            restart_with_zones(lab, &[]);
        },
        repair: |lab| lab.plug(lab.member(2), "sync").unwrap(),
    },
];

fn run_ip(node: LabMember<'_>, arguments: &str) {
    node.netns().ip(arguments).unwrap();
}

/// Sets the node's default route through the client, which stands in for the uplink.
fn set_default_route(lab: &TestLab, node: u32) {
    run_ip(lab.member(node), &format!("route replace default via {}", lab.plan().client.ipv4));
}

/// Restarts node 2 with the given zone renames. Waits for the daemon to respond, but not for readiness.
fn restart_with_zones(lab: &TestLab, renames: &[(&str, &str)]) {
    let node = lab.member(2);
    node.terminate().unwrap();
    let mut config = std::fs::read_to_string(&node.plan().config_path).unwrap();
    for (from, to) in renames {
        config = config.replace(&format!("zone = \"{from}\""), &format!("zone = \"{to}\""));
    }
    std::fs::write(&node.plan().config_path, config).unwrap();
    node.spawn().unwrap();
    wait_until("the daemon answers", || node.status().is_ok());
}

fn exit_code(node: LabMember<'_>, arguments: &[&str]) -> Option<i32> {
    node.tidegate(arguments).unwrap().code
}

fn is_redundant(node: LabMember<'_>) -> bool {
    node.status().unwrap()["failover"]["ok"] == true
}

fn is_ready(node: LabMember<'_>) -> bool {
    http_get(&node.netns(), "/readyz").is_ok_and(|(code, _)| code == 200)
}

fn active_node(node: LabMember<'_>) -> String {
    node.get("/v1/groups").unwrap()["groups"][0]["holder"].as_str().unwrap_or_default().to_owned()
}

/// Fails if `status`, `/readyz`, `impact`, a switchover, a drain or a drill treats the standby as ready.
#[lab_test]
fn unready_standby_blocks_switchover_and_drain() {
    let lab = start_cluster("readiness", 2, true, |spec| {
        (spec.routing, spec.allow_drills) = (Routing::Virtual, true)
    });
    wait_in_sync(&lab);
    let [first, second] = [1, 2].map(|node| lab.member(node));
    [1, 2].into_iter().for_each(|node| set_default_route(&lab, node));
    let is_healthy = || {
        is_redundant(first)
            && is_ready(first)
            && is_ready(second)
            && exit_code(second, &["status"]) == Some(0)
    };
    if active_node(first) != "node1" {
        wait_until("node1 takes the addresses", || {
            exit_code(first, &["cluster", "switchover", "--to", "node1"]) == Some(0)
        });
    }
    for ReadinessCase { description, expected_text, cause, repair } in CASES {
        wait_until(&format!("all is well before node2 lacks {description}"), is_healthy);
        cause(&lab);
        wait_until(&format!("without {description} the holder must not fail"), || !is_redundant(first));
        wait_until(&format!("without {description} node2 is not ready"), || !is_ready(second));
        wait_until(&format!("without {description} node2 is degraded"), || {
            exit_code(second, &["status"]) == Some(5)
        });
        wait_until(&format!("the impact names {description}"), || {
            let impact = first.tidegate(&["cluster", "impact", "node1"]).unwrap();
            impact.code == Some(5) && impact.stdout.contains(expected_text)
        });
        if !expected_text.is_empty() {
            let moved = first.tidegate(&["cluster", "switchover", "--to", "node2"]).unwrap();
            assert!(
                moved.code == Some(4) && moved.stderr.contains(expected_text),
                "{description}: {moved:?}"
            );
        }
        let drained = first.tidegate(&["node", "drain"]).unwrap();
        assert!(
            drained.code == Some(5) && drained.stdout.contains(expected_text),
            "{description}: {drained:?}"
        );
        sleep(Duration::from_millis(500));
        assert_eq!(active_node(first), "node1", "{description}");
        assert_eq!(exit_code(first, &["node", "undrain"]), Some(0));
        assert_eq!(exit_code(first, &["--yes", "drill", "run", "switchover"]), Some(4), "{description}");
        repair(&lab);
    }
    wait_until("all is well again", is_healthy);

    // The operator can accept an intentional difference by name.
    run_ip(second, "route del default");
    wait_until("the holder must not fail", || !is_redundant(first));
    assert_eq!(exit_code(first, &["node", "accept", "way:outside"]), Some(0));
    wait_until("nobody minds", is_healthy);
    let notes = second.status().unwrap()["notes"].to_string();
    assert!(notes.contains("no usable route to 0.0.0.0/0 via zone outside"), "{notes}");
    assert_eq!(exit_code(first, &["cluster", "switchover", "--to", "node2"]), Some(0));
}

/// Neither node has the private key that the policy's WireGuard gateway needs. Fails if the standby is not
/// ready although the active node has the same issue.
#[lab_test]
fn nodes_with_the_same_issue_are_both_ready() {
    let lab = start_cluster("sameissue", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let nodes = [1, 2].map(|node| lab.member(node));
    let policy = format!(
        "{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}[[zone]]\nname = \"tunnel\"\n[wireguard]\ngroup = 1\n\
         inside = \"inside\"\npublic_key = \"AQIDBAUGBwgJCgsMDQ4PEBESExQVFhcYGRobHB0eHyA=\"\n"
    );
    apply_policy(nodes[0], &policy, &[]).unwrap();
    for node in nodes {
        wait_enforced(node, &policy);
        wait_until("the missing key is reported", || exit_code(node, &["status"]) == Some(5));
    }
    // An issue affects readiness only after it has lasted for a while and the nodes have compared their issues.
    sleep(Duration::from_secs(5));
    wait_until("both nodes are ready", || nodes.into_iter().all(is_ready));
}
