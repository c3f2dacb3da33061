//! Tests the diagnostic commands: `explain`, policy dry runs and `cluster impact`.

use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP};
use tidegate_lab::traffic::{TcpEcho, connect};

use crate::common::cluster::cluster;
use crate::common::repl::wait_in_sync;
use crate::common::{PATIENCE, TestLab, pause, until};

/// Runs `explain` and returns each node's outcome, drop reason and last step.
fn explain(node: &LabMember<'_>, lab: &TestLab, destination: &str) -> Vec<[String; 3]> {
    let explained = node.json(&["explain", "tcp", &lab.plan().client.ipv4, destination]).unwrap();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let one = |it: &Value| {
        let last = it["steps"].as_array().unwrap().last().unwrap();
        [text(&it["outcome"]), text(&it["drop_reason"]), text(&last["about"])]
    };
    explained["nodes"].as_array().unwrap().iter().map(one).collect()
}

/// Fails if a cause is not named, if only the queried node reports, or if the predicted effect of a node
/// failure or a policy is wrong.
#[lab_test]
fn causes_and_consequences_are_named_whichever_node_is_asked() {
    let lab = cluster("why", 2, true, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let open = lab.server_v4(7000);
    let _server = TcpEcho::start(&lab.server(), open).unwrap();
    let _connection = connect(&lab.client(), open, PATIENCE).unwrap();
    let denied = lab.server_v4(9);
    connect(&lab.client(), denied, Duration::from_millis(300)).expect_err("port 9 is denied");
    let off = "10.81.2.77:7000".to_owned();
    for node in [lab.at(1), lab.at(2)] {
        for (destination, expected) in [
            (open.to_string(), ["forwarded", "", "neighbour"]),
            (denied.to_string(), ["dropped", "policy_deny", "rule"]),
            ("172.16.9.9:80".to_owned(), ["dropped", "no_route", "route"]),
            (off.clone(), ["dropped", "neighbour_unresolved", "neighbour"]),
        ] {
            assert_eq!(explain(&node, &lab, &destination), [expected; 2], "{destination}");
        }
        let flow = ["explain", "tcp", &*lab.plan().client.ipv4, &denied.to_string()];
        let explained = node.json(&flow).unwrap();
        let nodes = explained["nodes"].as_array().unwrap();
        let remembers = |it: &Value| it["recent_drops"][0]["reason"] == "policy_deny";
        assert!(nodes.iter().any(remembers), "{explained}");
        let flow = ["explain", "tcp", &*lab.plan().client.ipv4, &open.to_string()];
        until("only the session that is open is shown", || {
            node.json(&flow).unwrap()["sessions"].as_array().is_some_and(|sessions| sessions.len() == 1)
        });
        let then = node.json(&[&flow[..], &["--at", "0s"]].concat()).unwrap();
        assert_eq!(then["nodes"][0]["steps"][0]["about"], "policy", "{then}");

        let without_permits = DEFAULT_POLICY.replace("\"permit\"", "\"deny\"") + VIRTUAL_GROUP;
        let file = node.file("none.toml", &without_permits).unwrap().display().to_string();
        let tried = node.json(&["policy", "apply", "--dry-run", &file]).unwrap();
        let effect = &tried["effect"];
        assert!(effect["ends"].as_u64() >= Some(1) && effect["ends"] == effect["sessions"], "{tried}");

        // `--watch` also evaluates new flows, on whichever node forwards them.
        let watched = std::thread::scope(|scope| {
            let watching = scope.spawn(|| {
                node.json(&["policy", "apply", "--dry-run", "--watch", "3s", &file]).unwrap()["watched"]
                    .take()
            });
            while !watching.is_finished() {
                drop(connect(&lab.client(), open, PATIENCE).unwrap());
                pause(Duration::from_millis(100));
            }
            watching.join().unwrap()
        });
        let count = |name: &str| watched[name].as_u64().unwrap();
        assert!(count("flows") > 0 && count("refused") == count("flows"), "{watched}");
        assert_eq!(
            watched["by_rule"].as_object().unwrap().values().filter_map(Value::as_u64).sum::<u64>(),
            count("flows")
        );

        // A rule with a live session counts as used, regardless of when it last matched.
        until("the rule that denied is unused for a second, and the one that permits is not", || {
            let unused = node.json(&["policy", "show", "--unused", "1s"]).unwrap();
            let rules = unused["rules"].as_array().unwrap();
            assert!(rules.iter().all(|rule| rule["cluster"]["sessions"] == 0), "{unused}");
            rules.iter().any(|rule| rule["action"] == "deny" && rule["cluster"]["hits"].as_u64() > Some(0))
        });

        let whole = || node.json(&["status"]).unwrap()["failover"]["ok"] == true;
        until("any one node may fail", whole);
        let impact = node.json(&["cluster", "impact"]).unwrap();
        let members = impact["members"].as_array().unwrap();
        assert!(members.len() == 3 && members.iter().all(|it| it["can_change"] == true), "{impact}");
        let kept = members.iter().filter_map(|it| it["sessions"]["go_on"].as_u64()).sum::<u64>();
        assert!(kept >= 1, "{impact}");
    }
    let drained = lab.at(2);
    drained.json(&["node", "drain"]).unwrap();
    until("a pair with one drained node may not lose the other one", || {
        lab.at(1).json(&["status"]).unwrap()["failover"]["ok"] == false
    });
    assert_eq!(lab.at(1).tidegate(&["cluster", "impact", "node1"]).unwrap().code, Some(5));
}
