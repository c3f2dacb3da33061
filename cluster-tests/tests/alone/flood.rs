//! A SYN flood through one node fills the session tables of all nodes. The nodes must start aggressive ageing
//! together (J20 to J23), without affecting legitimate traffic.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::bench::flood::flood;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, HostRoute, LabMember, Routing};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::paced_churn;

use crate::common::cluster::{length, wait_leader};
use crate::common::repl::{replicating, wait_in_sync};
use crate::common::{PATIENCE, TestLab, eventually, pause};

const CAPACITY: u32 = 50_000;
/// Reaches the high watermark in eight seconds.
const FLOOD_PER_S: u64 = 5_000;
const AGING: &str = "[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";

fn flooded(test: &str) -> TestLab {
    replicating(test, 3, |spec| {
        (spec.capacity, spec.routing) = (CAPACITY, Routing::Ecmp);
        spec.policy = Some(format!("{DEFAULT_POLICY}\n{AGING}"));
    })
}

fn ageing(member: LabMember<'_>) -> Value {
    member.json(&["status"]).unwrap()["ageing"].take()
}

/// Waits until all `nodes` follow the same cluster decision and their ageing mode equals `aggressive`.
/// Returns the ageing epoch.
fn wait_all(lab: &TestLab, nodes: &[u32], aggressive: bool) -> u64 {
    eventually(&format!("{nodes:?} are aggressive: {aggressive}"), || {
        let all: BTreeSet<_> = nodes
            .iter()
            .map(|node| ageing(lab.at(*node)))
            .map(|a| {
                (
                    a["epoch"].as_u64().unwrap(),
                    a["aggressive"].as_bool().unwrap(),
                    a["decided_by"].to_string(),
                )
            })
            .collect();
        match all.first() {
            Some((epoch, on, by)) if all.len() == 1 && *on == aggressive && by == "\"cluster\"" => {
                Some(*epoch)
            }
            _ => None,
        }
    })
}

/// Returns the ageing epochs in a node's log, each with whether ageing was aggressive.
fn epochs(member: LabMember<'_>) -> Vec<(u64, bool)> {
    let log = member.log().unwrap();
    let turn = |line: &str| {
        let on = line.contains("aggressive ageing started");
        let epoch = line.split("epoch=").nth(1)?.split_whitespace().next()?.parse().ok()?;
        (on || line.contains("aggressive ageing stopped")).then_some((epoch, on))
    };
    log.lines().filter_map(turn).collect()
}

/// Returns the highest table occupancy in the cluster, in percent, as seen by node `at`.
fn fullest(lab: &TestLab, at: u32) -> f64 {
    let occupancy = lab.at(at).json(&["cluster", "occupancy"]).unwrap();
    let nodes = occupancy["nodes"].as_array().into_iter().flatten();
    nodes.filter_map(|node| node["occupancy_percent"].as_f64()).fold(0.0, f64::max)
}

/// Opens 100 connections and returns how many succeeded.
fn new_connections(lab: &TestLab) -> u64 {
    let plan = lab.churn_plan(100, 10, 8000..8001);
    paced_churn(&lab.client(), &lab.server(), &plan, 50, &Stop::default()).unwrap().completed
}

/// Fails if a node starts aggressive ageing alone, a live connection is ended early, handshakes get less than
/// three seconds, the flood fills a table, or aggressive ageing outlasts the flood.
#[lab_test]
fn j23_all_nodes_answer_a_flood_together_and_nobody_else_notices() {
    let lab = flooded("flood");
    let leader = wait_leader(&lab);
    // Send the flood through a node that will not be killed, and all other traffic through the other nodes.
    let through = if leader == 1 { 2 } else { 1 };
    let others: Vec<u32> = (1..=3).filter(|node| *node != through).collect();
    lab.route(&HostRoute::spread(&others)).unwrap();
    let pace = Duration::from_millis(250);
    let streams = lab.streams(lab.server_v4(7000), 200, pace);
    streams.go_on(PATIENCE).unwrap();

    let flood = flood(&lab, &lab.at(through).netns(), FLOOD_PER_S).unwrap();
    let first = wait_all(&lab, &[1, 2, 3], true);
    assert!(new_connections(&lab) >= 99);
    streams.go_on(PATIENCE).unwrap();
    assert!(fullest(&lab, through) < 100.0);

    // Kill the Raft leader during the flood.
    lab.at(leader).kill().unwrap();
    let left: Vec<u32> = others.iter().copied().filter(|node| *node != leader).collect();
    lab.route_via(left[0]).unwrap();
    streams.go_on(PATIENCE).unwrap();
    assert!(new_connections(&lab) >= 99);
    assert!(fullest(&lab, through) < 100.0);
    drop(flood);
    let last = wait_all(&lab, &[left[0], through], false);
    assert!(last > first, "{first} to {last}");
    assert_eq!(streams.broken(), Vec::<String>::new());
    let gone_by = epochs(lab.at(through));
    assert_eq!(epochs(lab.at(left[0])), gone_by, "both went by the same epochs");
    let history = lab.at(through).json(&["cluster", "history"]).unwrap();
    let agreed = history["ageing"].as_array().unwrap().iter();
    let agreed = agreed.map(|e| (e["epoch"].as_u64().unwrap(), e["aggressive"].as_bool().unwrap()));
    assert_eq!(agreed.collect::<Vec<_>>(), gone_by, "{history}");

    lab.at(leader).start(&Stop::default()).unwrap();
    wait_in_sync(&lab);
    assert_eq!(wait_all(&lab, &[1, 2, 3], false), last);
}

/// Fails if a partitioned node waits for its peers, does not report that it decides locally, or keeps
/// deciding locally after the partition heals.
#[lab_test]
fn j23_a_node_that_is_cut_off_goes_by_the_tables_that_it_hears_and_comes_back() {
    let lab = flooded("alone");
    lab.route_via(3).unwrap();
    let flood = flood(&lab, &lab.at(3).netns(), FLOOD_PER_S).unwrap();
    wait_all(&lab, &[1, 2, 3], true);
    for other in [1, 2] {
        lab.link(3, other, LinkChange::CUT).unwrap();
    }
    let alone = eventually("node3 decides by itself", || {
        let seen = ageing(lab.at(3));
        (seen["decided_by"] == "own_table").then_some(seen)
    });
    assert!(alone["cause"].is_string(), "{alone}");
    // The isolated node's table must not fill up.
    for _ in 0..10 {
        pause(Duration::from_millis(500));
        assert!(fullest(&lab, 3) < 100.0);
    }
    assert!(new_connections(&lab) >= 99);
    lab.heal_links().unwrap();
    drop(flood);
    wait_all(&lab, &[1, 2, 3], false);
    wait_in_sync(&lab);
}

/// Fails without an increasing dwell time, because each load swing would then switch the ageing mode twice.
#[lab_test]
fn a_load_that_swings_around_the_high_watermark_does_not_switch_with_it() {
    let lab = flooded("swing");
    let flood = flood(&lab, &lab.at(1).netns(), FLOOD_PER_S).unwrap();
    let begun = wait_all(&lab, &[1, 2, 3], true);
    let swings = length(5, 20);
    for swing in 0..swings {
        flood.set_rate(if swing % 2 == 0 { FLOOD_PER_S * 2 } else { FLOOD_PER_S });
        pause(Duration::from_secs(6));
    }
    drop(flood);
    let ended = wait_all(&lab, &[1, 2, 3], false);
    // Successive epochs last at least 2, 4, 8, ... seconds, so only a few fit into the test.
    let most = 2 * (usize::BITS - (swings * 6).leading_zeros()) as u64;
    assert!(ended - begun < most, "epochs {begun} to {ended} in {swings} swings");
}
