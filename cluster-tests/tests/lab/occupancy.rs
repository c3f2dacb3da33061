//! Tests cluster occupancy as reported by each node.

use serde_json::Value;
use tidegate_lab::lab::LabMember;
use tidegate_lab::traffic::UdpEcho;

use crate::common::repl::replicating;
use crate::common::{TestLab, until};

const PORT: u16 = 7100;
const FLOWS: u16 = 100;

/// Builds a two-node cluster with `FLOWS` UDP sessions through the first node.
fn with_flows(test: &str) -> (TestLab, UdpEcho) {
    let lab = replicating(test, 2, |_| ());
    let echo = UdpEcho::start(&lab.server(), lab.server_v4(PORT)).unwrap();
    let ports = 20_000..20_000 + FLOWS;
    assert_eq!(lab.answered(lab.server_v4(PORT), ports), usize::from(FLOWS));
    (lab, echo)
}

fn occupancy(member: LabMember<'_>) -> Value {
    member.json(&["cluster", "occupancy"]).unwrap()
}

/// Fails if a node counts only the sessions that it owns, or counts replicas as additional sessions.
#[lab_test]
fn every_node_says_the_same_of_the_cluster() {
    let (lab, _echo) = with_flows("occupancy");
    until("both nodes count the same sessions", || {
        let both = [1, 2].map(|node| occupancy(lab.at(node)));
        let of = |answer: &Value, node: usize, what: &str| answer["nodes"][node][what].as_u64().unwrap();
        let is_whole = |answer: &Value| {
            let sessions = answer["cluster"]["sessions"].as_u64().unwrap();
            let parts = (of(answer, 0, "owned"), of(answer, 1, "owned"));
            sessions == u64::from(FLOWS) && parts.0 + parts.1 == sessions && of(answer, 1, "used") == sessions
        };
        let [first, second] = &both;
        let is_same =
            ["sessions", "capacity"].iter().all(|key| first["cluster"][key] == second["cluster"][key]);
        is_same && both.iter().all(is_whole)
    });
    let capacity = occupancy(lab.at(2))["cluster"]["capacity"].clone();
    assert_eq!(capacity, 10_000, "copies of the other node's sessions take no room away from the cluster");
}

/// Fails if `top` prints a screen before the nodes have replied, or omits nodes, sessions or events.
#[lab_test]
fn a_screen_of_top_shows_nodes_and_sessions() {
    let (lab, _echo) = with_flows("top");
    let filter = ["--destination-port", "7100"];
    let output =
        lab.at(2).tidegate(&[&["top", "--batch", "1", "--sort", "bytes"][..], &filter].concat()).unwrap();
    let screen = &output.stdout;
    assert_eq!(output.code, Some(0), "{screen}{}", output.stderr);
    assert!(screen.contains("20 of 100 sessions, by bytes"), "{screen}");
    // The sessions belong to node 1, but must be listed on whichever node is queried.
    assert_eq!(screen.matches(":7100 ").count(), 20, "{screen}");
    assert!(["\nnode1 ", "\nnode2 ", "admit node2 "].iter().all(|text| screen.contains(text)), "{screen}");
}
