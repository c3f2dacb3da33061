//! Tests counters and metrics as seen by frequent pollers such as Prometheus.

use std::collections::BTreeSet;

use tidegate_lab::lab::ScrapedMetrics;

use crate::common::cluster::wait_members_converged;
use crate::common::replication::start_synced_cluster;
use crate::common::{now, start_lab};

/// Fails if reading counters sends commands to the workers, which would delay packets.
#[lab_test]
fn reading_counters_sends_no_worker_commands() {
    const READS: u32 = 50;
    let lab = start_lab("numbers", |_| ());
    let commands = || lab.metrics().unwrap().sum("tidegate_worker_commands_total", &[]).unwrap();
    let (start, before) = (now(), commands());
    for _ in 0..READS {
        lab.json(&["port", "list"]).unwrap();
        lab.json(&["drops"]).unwrap();
        lab.metrics().unwrap();
    }
    // The liveness check accounts for one command per second.
    let extra_commands = commands() - before - start.elapsed().as_secs_f64();
    assert!(
        extra_commands < f64::from(READS / 2),
        "{extra_commands:.0} commands for {READS} reads of each kind"
    );
}

/// Fails if a removed member's series persist, which would show it as down and lagging forever.
#[lab_test]
fn removed_member_disappears_from_metrics() {
    let lab = start_synced_cluster("series", 3, |_| ());
    let peer_metrics = ["tidegate_cluster_peer_connected", "tidegate_sync_peer_lag_changes"];
    let has_peer_metrics = |metrics: &ScrapedMetrics, peer| {
        peer_metrics.iter().all(|name| metrics.names(&[("peer", peer)]).contains(name))
    };
    let before = lab.member(1).metrics().unwrap();
    assert!(has_peer_metrics(&before, "node2") && has_peer_metrics(&before, "node3"), "{before:?}");
    lab.member(1).run_checked(&["cluster", "remove", "node3", "--yes"]).unwrap();
    wait_members_converged(&lab, &[1, 2]);
    let after = lab.member(1).metrics().unwrap();
    assert_eq!(after.names(&[("peer", "node3")]), BTreeSet::new());
    assert!(has_peer_metrics(&after, "node2"), "{after:?}");
}

/// Covers the label names that the unit test of the snapshot cannot see, because they need a peer, a group or a gateway.
#[lab_test]
fn label_names_match_snapshot() {
    let fixture = crate::common::wireguard::WireGuardLab::start("labels", "");
    let (_, scrape) = tidegate_lab::lab::http_get(&fixture.lab.member(1).netns(), "/metrics").unwrap();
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
