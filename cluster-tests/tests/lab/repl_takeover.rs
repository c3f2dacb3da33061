//! Kills and restarts nodes under traffic. Connections must see no more than a pause, and no forged segment
//! may get through.

use tidegate_lab::lab::{HostRoute, Routing};
use tidegate_lab::sys::Stop;

use std::time::Duration;

use crate::common::cluster::length;
use crate::common::load::{TCP, TCP_PORT, Traffic, checking_policy, uses_the_lane, wait_owned_by_others};
use crate::common::repl::{replicating, sequence_checks, wait_in_sync, wait_verified};
use crate::common::{PATIENCE, TestLab, until};
use crate::multicast::{self, MulticastStream};

/// Fails if:
///
/// - a connection is reset or loses data when its node dies, when traffic moves back, or in a later failover
/// - a forged segment arrives
/// - the nodes have different sessions afterwards
/// - TCP state from the XDP fast path is not replicated, or a restarted node enforces stale state
/// - a multicast stream (J13) ends with its node or is forwarded by two nodes
#[lab_test]
fn connections_outlive_the_node_that_made_them_and_its_return() {
    let lab = replicating("takeover", 2, |spec| {
        (spec.policy, spec.express) = (Some(checking_policy()), true);
        spec.node_extra = multicast::entries(&["inside"]);
    });
    assert_eq!(sequence_checks(lab.at(1)), [true, true]);
    let traffic = Traffic::start(&lab);
    traffic.goes_on("at the start", &[1]);
    let mut stream = MulticastStream::start(&lab);
    stream.goes_on("at the start");
    for round in 0..length(2, 10) {
        let (dead, heir) = if round % 2 == 0 { (1, 2) } else { (2, 1) };
        traffic.carry(&[]);
        lab.route_via(dead).unwrap();
        traffic.goes_on(&format!("round {round}: all through node{dead}"), &[dead]);
        uses_the_lane(&lab, dead);
        let copies = lab.at(heir).sessions(&TCP).unwrap().len();
        assert_eq!(copies, traffic.count(), "round {round}: what node{heir} holds");
        traffic.carry(&[]);
        lab.at(dead).kill().unwrap();
        lab.route_via(heir).unwrap();
        traffic.goes_on(&format!("round {round}: node{dead} is dead"), &[heir]);
        wait_owned_by_others(&lab, heir, dead, traffic.count());
        stream.goes_on(&format!("round {round}: node{dead} is dead"));
        assert_eq!(multicast::template(lab.at(heir))["owner"], lab.at(heir).name());
        uses_the_lane(&lab, heir);
        lab.at(dead).start(&Stop::default()).unwrap();
        wait_in_sync(&lab);
        traffic.goes_on(&format!("round {round}: node{dead} is back"), &[heir]);
        stream.goes_on(&format!("round {round}: node{dead} is back"));
        assert_eq!(multicast::template(lab.at(dead))["owner"], lab.at(heir).name(), "it stays where it went");
        wait_verified(lab.at(heir));
        // The restarted node has all sessions but owns none, because ownership does not move back.
        wait_owned_by_others(&lab, dead, dead, traffic.count());
        traffic.carry(&[]);
        lab.route_via(dead).unwrap();
        traffic.goes_on(&format!("round {round}: moved back to node{dead}"), &[dead]);
    }
    assert!(traffic.forger.sent() > 1_000, "{} were forged", traffic.forger.sent());
    drop((traffic, stream));
    go_to_and_fro(&lab);
}

/// Fails if a node enforces the last TCP window that it saw itself, although the connection has since moved
/// megabytes through another node.
fn go_to_and_fro(lab: &TestLab) {
    let streams = lab.streams(lab.server_v4(TCP_PORT), 10, Duration::from_millis(4));
    for (round, node) in [1, 2, 1, 2, 1].into_iter().enumerate() {
        lab.route_via(node).unwrap();
        let goal = streams.checked() + 10 * 500_000;
        until(&format!("round {round}, through node{node}"), || {
            streams
                .go_on(PATIENCE)
                .unwrap_or_else(|error| panic!("round {round}, through node{node}: {error}"));
            streams.checked() > goal
        });
    }
}

/// Fails if asymmetric replies match no session, or if a flow that ECMP moves to another node in one or both
/// directions stalls. Both are also checked after a node dies and after it returns.
#[lab_test]
fn connections_on_several_ways_outlive_each_of_three_nodes() {
    let lab = replicating("ways", 3, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(checking_policy()));
    });
    assert_eq!(sequence_checks(lab.at(1)), [true, true]);
    let traffic = Traffic::start(&lab);
    traffic.goes_on("at the start", &[]);
    for round in 0..length(2, 12) {
        let dead = [1, 2, 3][round % 3];
        let others @ [second, third] = [dead % 3 + 1, (dead + 1) % 3 + 1];
        let (whole, around) = if round % 2 == 0 {
            (HostRoute::split(1, 2), HostRoute::split(second, third))
        } else {
            (HostRoute::spread(&[1, 2, 3]), HostRoute::spread(&others))
        };
        lab.route(&whole).unwrap();
        traffic.goes_on(&format!("round {round}: by {whole:?}"), &[]);
        lab.at(dead).kill().unwrap();
        lab.route(&around).unwrap();
        traffic.goes_on(&format!("round {round}: node{dead} is dead"), &[]);
        wait_owned_by_others(&lab, second, dead, traffic.count());
        lab.at(dead).start(&Stop::default()).unwrap();
        wait_in_sync(&lab);
        lab.route(&whole).unwrap();
        traffic.goes_on(&format!("round {round}: node{dead} is back"), &[]);
        wait_verified(lab.at(second));
    }
    assert!(traffic.forger.sent() > 1_000, "{} were forged", traffic.forger.sent());
}
