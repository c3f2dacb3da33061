//! Tests counters and metrics as seen by frequent pollers such as Prometheus.

use std::collections::BTreeSet;

use tidegate_lab::lab::ScrapedMetrics;

use crate::common::cluster::wait_agreed;
use crate::common::lab;
use crate::common::repl::replicating;

/// Fails if reading counters sends commands to the workers, which would delay packets.
#[lab_test]
fn reading_numbers_gives_the_workers_nothing_to_do() {
    const READS: u32 = 50;
    let lab = lab("numbers", |_| ());
    let commands = || lab.metrics().unwrap().sum("tidegate_worker_commands_total", &[]).unwrap();
    let before = commands();
    for _ in 0..READS {
        lab.json(&["port", "list"]).unwrap();
        lab.json(&["drops"]).unwrap();
        lab.metrics().unwrap();
    }
    // The liveness check accounts for one command per second.
    let more = commands() - before;
    assert!(more < f64::from(READS), "{more} commands for {READS} reads of each kind");
}

/// Fails if a removed member's series persist, which would show it as down and lagging forever.
#[lab_test]
fn a_removed_member_has_no_series_at_the_next_scrape() {
    let lab = replicating("series", 3, |_| ());
    let both = ["tidegate_cluster_peer_connected", "tidegate_sync_peer_lag_changes"];
    let has_both = |metrics: &ScrapedMetrics, peer| {
        both.iter().all(|name| metrics.names(&[("peer", peer)]).contains(name))
    };
    let before = lab.at(1).metrics().unwrap();
    assert!(has_both(&before, "node2") && has_both(&before, "node3"), "{before:?}");
    lab.at(1).must(&["cluster", "remove", "node3", "--yes"]).unwrap();
    wait_agreed(&lab, &[1, 2]);
    let after = lab.at(1).metrics().unwrap();
    assert_eq!(after.names(&[("peer", "node3")]), BTreeSet::new());
    assert!(has_both(&after, "node2"), "{after:?}");
}

/// Covers the label names that the unit test of the snapshot cannot see, because they need a peer, a group or a gateway.
#[lab_test]
fn label_names_match_snapshot() {
    let it = crate::common::wireguard::WireGuardLab::start("labels", "");
    let (_, scrape) = tidegate_lab::lab::http_get(&it.lab.at(1).netns(), "/metrics").unwrap();
    let series = scrape.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('{'));
    let released = tidegate_snapshots::read("metric-labels");
    let mut compared = std::collections::BTreeSet::new();
    for (name, labels) in series {
        for label in released.get(name).into_iter().flatten() {
            assert!(
                format!(",{labels}").contains(&format!(",{label}=")),
                "{name} has lost the label {label}"
            );
            compared.insert(name);
        }
    }
    // Some series only appear once something has been counted.
    assert!(compared.len() >= released.len() * 3 / 4, "only {compared:?} were compared");
}
