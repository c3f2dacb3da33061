//! Tests when a peer is too slow for `balance`. No host sends anything, as in a quiet office.

use super::super::*;
use super::harness::*;
use tidegate_dataplane::group::{GroupId, VirtualAddresses};
use tidegate_dataplane::route::PortId;

fn balanced_pair(settings: &str) -> TestCluster {
    let mut cluster = TestCluster::connected(&[NodeConfig::default(); 2]);
    apply_replication_settings(&mut cluster, settings);
    let addresses =
        VirtualAddresses { balanced_ports: [(PortId(0), GroupId(1))].into(), ..Default::default() };
    let engine = &mut cluster.nodes[0].workers[0].engine;
    engine.forwarder.set_virtual_addresses(&mut engine.shard_state, Arc::new(addresses));
    cluster
}

fn is_ever_slow(cluster: &mut TestCluster, ms: u64) -> bool {
    (0..ms / 10).any(|_| {
        cluster.run_for_ms(10);
        cluster.peer_status(0, 1).are_acks_slow
    })
}

#[test]
fn peer_is_slow_while_acks_exceed_parking_time() {
    for (settings, delay_ms, expected) in [
        ("", 180, false),
        ("", 200, true),
        ("", 5_000, true),
        ("park_ms = 20", 180, false),
        ("park_ms = 500", 400, false),
        ("park_ms = 500", 500, true),
    ] {
        for (from, to) in [(0, 1), (1, 0)] {
            let mut cluster = balanced_pair(settings);
            assert!(!is_ever_slow(&mut cluster, 3_000));
            cluster.set_delay(from, to, delay_ms);
            assert!(!is_ever_slow(&mut cluster, 1_100), "{settings} {delay_ms}");
            assert_eq!(is_ever_slow(&mut cluster, 1_900), expected, "{settings} {delay_ms}");
            cluster.run_for_ms(6_000);
            assert_eq!(cluster.peer_status(0, 1).are_acks_slow, expected, "{settings} {delay_ms}");
            cluster.set_delay(from, to, 0);
            cluster.run_for_ms(delay_ms + 1_000);
            assert!(!is_ever_slow(&mut cluster, 3_000), "{settings} {delay_ms}");
        }
    }
}

#[test]
fn lost_link_is_slow() {
    let mut cluster = balanced_pair("");
    cluster.disconnect(0, 1);
    assert!(is_ever_slow(&mut cluster, 1_500));
}

#[test]
fn only_balance_samples_an_idle_link() {
    let mut cluster = balanced_pair("");
    let batches =
        |cluster: &TestCluster| [(0, 1), (1, 0)].map(|(from, to)| cluster.peer_status(from, to).sent.batches);
    let before = batches(&cluster);
    cluster.run_for_ms(2_000);
    let after = batches(&cluster);
    // Both nodes also send the batches of the background comparison.
    assert!((2..=5).contains(&((after[0] - before[0]) - (after[1] - before[1]))), "{before:?} {after:?}");
}
