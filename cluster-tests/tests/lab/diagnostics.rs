//! Tests the diagnostic commands: `explain`, policy dry runs and `cluster impact`.

use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::traffic::{TcpEcho, connect};

use crate::common::cluster::start_cluster;
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, wait_until};

/// Runs `explain` and returns each node's outcome, drop reason and last step.
fn explain_outcomes(node: &LabMember<'_>, lab: &TestLab, destination: &str) -> Vec<[String; 3]> {
    let explanation = node.json(&["explain", "tcp", &lab.plan().client.ipv4, destination]).unwrap();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let summarize = |it: &Value| {
        let last = it["steps"].as_array().unwrap().last().unwrap();
        [text(&it["outcome"]), text(&it["drop_reason"]), text(&last["about"])]
    };
    explanation["nodes"].as_array().unwrap().iter().map(summarize).collect()
}

/// Fails if a cause is not named, if only the queried node reports, or if the predicted effect of a node
/// failure or a policy is wrong.
#[lab_test]
fn explain_dry_run_and_impact_work_everywhere() {
    let lab = start_cluster("why", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let permitted = lab.server_v4(7000);
    let _server = TcpEcho::start(&lab.server(), permitted).unwrap();
    let _connection = connect(&lab.client(), permitted, WAIT_TIMEOUT).unwrap();
    let denied = lab.server_v4(9);
    connect(&lab.client(), denied, Duration::from_millis(300)).expect_err("port 9 is denied");
    let unresolved = "10.81.2.77:7000".to_owned();
    for node in [lab.member(1), lab.member(2)] {
        for (destination, expected) in [
            (permitted.to_string(), ["forwarded", "", "neighbour"]),
            (denied.to_string(), ["dropped", "policy_deny", "rule"]),
            ("172.16.9.9:80".to_owned(), ["dropped", "no_route", "route"]),
            (unresolved.clone(), ["dropped", "neighbour_unresolved", "neighbour"]),
        ] {
            assert_eq!(explain_outcomes(&node, &lab, &destination), [expected; 2], "{destination}");
        }
        let arguments = ["explain", "tcp", &*lab.plan().client.ipv4, &denied.to_string()];
        let explanation = node.json(&arguments).unwrap();
        let nodes = explanation["nodes"].as_array().unwrap();
        let has_recent_drop = |it: &Value| it["recent_drops"][0]["reason"] == "policy_deny";
        assert!(nodes.iter().any(has_recent_drop), "{explanation}");
        let arguments = ["explain", "tcp", &*lab.plan().client.ipv4, &permitted.to_string()];
        wait_until("only the session that is open is shown", || {
            node.json(&arguments).unwrap()["sessions"].as_array().is_some_and(|sessions| sessions.len() == 1)
        });
        let historical = node.json(&[&arguments[..], &["--at", "0s"]].concat()).unwrap();
        assert_eq!(historical["nodes"][0]["steps"][0]["about"], "policy", "{historical}");

        let without_permits = DEFAULT_POLICY.replace("\"permit\"", "\"deny\"") + VIRTUAL_GROUP_TOML;
        let file = node.write_file("none.toml", &without_permits).unwrap().display().to_string();
        let dry_run = node.json(&["policy", "apply", "--dry-run", &file]).unwrap();
        let effect = &dry_run["effect"];
        assert!(effect["ends"].as_u64() >= Some(1) && effect["ends"] == effect["sessions"], "{dry_run}");

        // `--watch` also evaluates new flows, on whichever node forwards them.
        let watched = std::thread::scope(|scope| {
            let watch_thread = scope.spawn(|| {
                node.json(&["policy", "apply", "--dry-run", "--watch", "3s", &file]).unwrap()["watched"]
                    .take()
            });
            while !watch_thread.is_finished() {
                drop(connect(&lab.client(), permitted, WAIT_TIMEOUT).unwrap());
                sleep(Duration::from_millis(100));
            }
            watch_thread.join().unwrap()
        });
        let count = |name: &str| watched[name].as_u64().unwrap();
        assert!(count("flows") > 0 && count("refused") == count("flows"), "{watched}");
        assert_eq!(
            watched["by_rule"].as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>(),
            count("flows")
        );

        // A rule with a live session counts as used, regardless of when it last matched.
        wait_until("the rule that denied is unused for a second, and the one that permits is not", || {
            let unused = node.json(&["policy", "show", "--unused", "1s"]).unwrap();
            let rules = unused["rules"].as_array().unwrap();
            assert!(rules.iter().all(|rule| rule["cluster"]["sessions"] == 0), "{unused}");
            rules.iter().any(|rule| rule["action"] == "deny" && rule["cluster"]["hits"].as_u64() > Some(0))
        });

        let is_redundant = || node.status().unwrap()["failover"]["ok"] == true;
        wait_until("any one node may fail", is_redundant);
        let impact = node.json(&["cluster", "impact"]).unwrap();
        let members = impact["members"].as_array().unwrap();
        assert!(members.len() == 3 && members.iter().all(|it| it["can_change"] == true), "{impact}");
        let surviving_sessions =
            members.iter().filter_map(|it| it["sessions"]["go_on"].as_u64()).sum::<u64>();
        assert!(surviving_sessions >= 1, "{impact}");
    }
    let drained = lab.member(2);
    drained.json(&["node", "drain"]).unwrap();
    wait_until("a pair with one drained node may not lose the other one", || {
        lab.member(1).status().unwrap()["failover"]["ok"] == false
    });
    assert_eq!(lab.member(1).tidegate(&["cluster", "impact", "node1"]).unwrap().code, Some(5));
}
