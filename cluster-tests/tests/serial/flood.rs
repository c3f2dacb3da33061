//! A SYN flood through one node fills the session tables of all nodes. The nodes must start aggressive ageing
//! together (J20 to J23), without affecting legitimate traffic.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::bench::flood::start_syn_flood;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, HostRoute, LabMember, Routing};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::run_paced_churn;

use crate::common::cluster::{short_or_soak, wait_leader};
use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::{NO_FAIR_SHARE_TOML, TestLab, WAIT_TIMEOUT, sleep, wait_for, wait_until};

const SESSION_CAPACITY: u32 = 50_000;
/// Reaches the high watermark in eight seconds.
const FLOOD_SYNS_PER_S: u64 = 5_000;
const AGING_TOML: &str = "[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";

/// Starts three nodes without fair share, which would stop the flood's only source without any ageing.
fn start_flood_lab(test_name: &str) -> TestLab {
    start_synced_cluster(test_name, 3, |spec| {
        (spec.capacity, spec.routing) = (SESSION_CAPACITY, Routing::Ecmp);
        spec.policy = Some(format!("{DEFAULT_POLICY}\n{AGING_TOML}{NO_FAIR_SHARE_TOML}"));
    })
}

fn ageing_status(member: LabMember<'_>) -> Value {
    member.status().unwrap()["ageing"].take()
}

/// Waits until all `nodes` follow the same cluster decision and their ageing mode equals `aggressive`.
/// Returns the ageing epoch.
fn wait_ageing_mode(lab: &TestLab, nodes: &[u32], aggressive: bool) -> u64 {
    wait_for(&format!("{nodes:?} are aggressive: {aggressive}"), || {
        let states: BTreeSet<_> = nodes
            .iter()
            .map(|node| ageing_status(lab.member(*node)))
            .map(|a| {
                (
                    a["epoch"].as_u64().unwrap(),
                    a["aggressive"].as_bool().unwrap(),
                    a["decided_by"].to_string(),
                )
            })
            .collect();
        match states.first() {
            Some((epoch, is_aggressive, decided_by))
                if states.len() == 1 && *is_aggressive == aggressive && decided_by == "\"cluster\"" =>
            {
                Some(*epoch)
            }
            _ => None,
        }
    })
}

/// Returns the ageing epochs in a node's log, each with whether ageing was aggressive.
fn logged_epochs(member: LabMember<'_>) -> Vec<(u64, bool)> {
    let log = member.log().unwrap();
    let parse_epoch = |line: &str| {
        let is_aggressive = line.contains("aggressive ageing started");
        let epoch = line.split("epoch=").nth(1)?.split_whitespace().next()?.parse().ok()?;
        (is_aggressive || line.contains("aggressive ageing stopped")).then_some((epoch, is_aggressive))
    };
    log.lines().filter_map(parse_epoch).collect()
}

/// Returns the highest table occupancy in the cluster, in percent, as seen by node `observer`.
fn max_occupancy_percent(lab: &TestLab, observer: u32) -> f64 {
    let occupancy = lab.member(observer).get("/v1/cluster/occupancy").unwrap();
    let nodes = occupancy["nodes"].as_array().into_iter().flatten();
    nodes.filter_map(|node| node["occupancy_percent"].as_f64()).fold(0.0, f64::max)
}

/// Waits until aggressive ageing has ended further sessions on `member`. New connections succeed even without
/// ageing, because they displace the flood's handshakes.
fn wait_sessions_aged_out(member: LabMember<'_>) {
    let aged_out = || {
        member.metrics().unwrap().sum("tidegate_sessions_reaped_total", &[("cause", "early_ageout")]).unwrap()
    };
    let before = aged_out();
    wait_until("aggressive ageing ends sessions", || aged_out() > before);
}

/// Opens 100 connections and returns how many succeeded.
fn count_successful_connections(lab: &TestLab) -> u64 {
    let spec = lab.churn_spec(100, 10, 8000..8001);
    run_paced_churn(&lab.client(), &lab.server(), &spec, 50, &StopFlag::default()).unwrap().completed
}

/// Fails if a partitioned node waits for its peers, does not report that it decides locally, or keeps
/// deciding locally after the partition heals.
#[lab_test(repeat_after_stall)]
fn j23_partitioned_node_decides_ageing_locally_until_healed() {
    let lab = start_flood_lab("alone");
    lab.route_via(3).unwrap();
    let flood = start_syn_flood(&lab, &lab.member(3).netns(), FLOOD_SYNS_PER_S).unwrap();
    wait_ageing_mode(&lab, &[1, 2, 3], true);
    for other in [1, 2] {
        lab.change_link(3, other, LinkChange::CUT).unwrap();
    }
    let isolated_status = wait_for("node3 decides by itself", || {
        let status = ageing_status(lab.member(3));
        (status["decided_by"] == "own_table").then_some(status)
    });
    assert!(isolated_status["cause"].is_string(), "{isolated_status}");
    // The isolated node's table must not fill up.
    for _ in 0..10 {
        sleep(Duration::from_millis(500));
        assert!(max_occupancy_percent(&lab, 3) < 100.0);
    }
    assert!(count_successful_connections(&lab) >= 99);
    wait_sessions_aged_out(lab.member(3));
    lab.heal_links().unwrap();
    drop(flood);
    wait_ageing_mode(&lab, &[1, 2, 3], false);
    wait_in_sync(&lab);
}

mod smoke {
    use super::*;

    /// Fails if a node starts aggressive ageing alone, a live connection is ended early, handshakes get less than
    /// three seconds, the flood fills a table, or aggressive ageing outlasts the flood.
    #[lab_test(repeat_after_stall)]
    fn j23_flood_triggers_cluster_ageing_without_harming_traffic() {
        let lab = start_flood_lab("flood");
        let leader = wait_leader(&lab);
        // Send the flood through a node that will not be killed, and all other traffic through the other nodes.
        let flooded_node = if leader == 1 { 2 } else { 1 };
        let others: Vec<u32> = (1..=3).filter(|node| *node != flooded_node).collect();
        lab.set_route(&HostRoute::ecmp(&others)).unwrap();
        let interval = Duration::from_millis(250);
        let streams = lab.open_streams(lab.server_v4(7000), 200, interval);
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap();

        let flood = start_syn_flood(&lab, &lab.member(flooded_node).netns(), FLOOD_SYNS_PER_S).unwrap();
        let first_epoch = wait_ageing_mode(&lab, &[1, 2, 3], true);
        wait_sessions_aged_out(lab.member(flooded_node));
        assert!(count_successful_connections(&lab) >= 99);
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
        assert!(max_occupancy_percent(&lab, flooded_node) < 100.0);

        // Kill the Raft leader during the flood.
        lab.member(leader).kill().unwrap();
        let survivors: Vec<u32> = others.iter().copied().filter(|node| *node != leader).collect();
        lab.route_via(survivors[0]).unwrap();
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
        assert!(count_successful_connections(&lab) >= 99);
        assert!(max_occupancy_percent(&lab, flooded_node) < 100.0);
        wait_sessions_aged_out(lab.member(flooded_node));
        drop(flood);
        let last_epoch = wait_ageing_mode(&lab, &[survivors[0], flooded_node], false);
        assert!(last_epoch > first_epoch, "{first_epoch} to {last_epoch}");
        assert_eq!(streams.describe_broken(), Vec::<String>::new());
        let logged = logged_epochs(lab.member(flooded_node));
        assert_eq!(logged_epochs(lab.member(survivors[0])), logged, "both went by the same epochs");
        let history = lab.member(flooded_node).json(&["cluster", "history"]).unwrap();
        let agreed = history["ageing"].as_array().unwrap().iter();
        let agreed = agreed.map(|e| (e["epoch"].as_u64().unwrap(), e["aggressive"].as_bool().unwrap()));
        assert_eq!(agreed.collect::<Vec<_>>(), logged, "{history}");

        lab.member(leader).start(&StopFlag::default()).unwrap();
        wait_in_sync(&lab);
        assert_eq!(wait_ageing_mode(&lab, &[1, 2, 3], false), last_epoch);
    }
}

mod slow {
    use super::*;

    /// Fails without an increasing dwell time, because each load swing would then switch the ageing mode twice.
    #[lab_test(repeat_after_stall)]
    fn oscillating_load_does_not_flap_ageing_mode() {
        let lab = start_flood_lab("swing");
        let flood = start_syn_flood(&lab, &lab.member(1).netns(), FLOOD_SYNS_PER_S).unwrap();
        let first_epoch = wait_ageing_mode(&lab, &[1, 2, 3], true);
        let swings = short_or_soak(5, 20);
        for swing in 0..swings {
            flood.set_rate(if swing % 2 == 0 { FLOOD_SYNS_PER_S * 2 } else { FLOOD_SYNS_PER_S });
            sleep(Duration::from_secs(6));
        }
        drop(flood);
        let last_epoch = wait_ageing_mode(&lab, &[1, 2, 3], false);
        // Successive epochs last at least 2, 4, 8, ... seconds, so only a few fit into the test.
        let max_epochs = 2 * (usize::BITS - (swings * 6).leading_zeros()) as u64;
        assert!(
            last_epoch - first_epoch < max_epochs,
            "epochs {first_epoch} to {last_epoch} in {swings} swings"
        );
    }
}
