//! A flood of half-open connections through one node fills the tables of all: they age aggressively together (J20 to J23),
//! and nobody else notices.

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
/// Enough for the high watermark in eight seconds.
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

/// Waits until all these nodes age aggressively, or none does; the epoch that they go by.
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

/// The epochs that a node has gone by, as its log tells.
fn epochs(member: LabMember<'_>) -> Vec<(u64, bool)> {
    let log = member.log().unwrap();
    let turn = |line: &str| {
        let on = line.contains("aggressive ageing started");
        let epoch = line.split("epoch=").nth(1)?.split_whitespace().next()?.parse().ok()?;
        (on || line.contains("aggressive ageing stopped")).then_some((epoch, on))
    };
    log.lines().filter_map(turn).collect()
}

/// Slots in use of the fullest table, in percent.
fn fullest(lab: &TestLab, at: u32) -> f64 {
    let occupancy = lab.at(at).json(&["cluster", "occupancy"]).unwrap();
    let nodes = occupancy["nodes"].as_array().into_iter().flatten();
    nodes.filter_map(|node| node["occupancy_percent"].as_f64()).fold(0.0, f64::max)
}

/// A hundred new connections; how many came about.
fn new_connections(lab: &TestLab) -> u64 {
    let plan = lab.churn_plan(100, 10, 8000..8001);
    paced_churn(&lab.client(), &lab.server(), &plan, 50, &Stop::default()).unwrap().completed
}

/// Red when one node ages by itself, when a live connection ends early, when handshakes are not given their three
/// seconds, when the flood takes the last slot, or when ageing does not end with the flood.
#[lab_test]
fn j23_all_nodes_answer_a_flood_together_and_nobody_else_notices() {
    let lab = flooded("flood");
    let leader = wait_leader(&lab);
    // Through a node that stays; everything else through the others.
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

    // The leader dies in the middle.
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

/// Red when a node that is cut off waits for the others, does not say who decides, or stays by itself afterwards.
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
    // The table that it fills alone does not run over.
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

/// Red without a dwell that grows: each swing would switch twice.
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
    // Epochs last 2, 4, 8, ... s at least, so there are few in that time.
    let most = 2 * (usize::BITS - (swings * 6).leading_zeros()) as u64;
    assert!(ended - begun < most, "epochs {begun} to {ended} in {swings} swings");
}
