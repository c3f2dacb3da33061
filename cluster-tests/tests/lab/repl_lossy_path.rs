//! Tests a pair with two cluster networks, of which the preferred one loses packets.

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing};
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::run_paced_churn;

use crate::common::cluster::has_condition;
use crate::common::fill::create_udp_sessions;
use crate::common::raw::open_raw_endpoints_without_sessions;
use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::{TestLab, sleep, wait_until};

const RANDOM_LOSS: &str = "iifname sync numgen random mod 100 < 40 drop";

/// Replaces the nftables rules for the packets that `member` receives.
fn filter(member: LabMember<'_>, rules: &str) {
    let script = format!(
        "add table inet loss; delete table inet loss; \
         table inet loss {{ set busy {{ type ipv4_addr; flags dynamic; timeout 30ms; }}; \
         chain input {{ type filter hook input priority -10; {rules}; }}; }}"
    );
    let output = run_in(Some(&member.netns()), "nft", &[&script]).unwrap();
    assert!(output.success, "{}", output.stderr);
}

fn peer(member: LabMember<'_>) -> Value {
    member.get("/v1/sync").unwrap()["peers"][0].take()
}

fn uses_sync_network(member: LabMember<'_>) -> bool {
    peer(member)["address"].as_str().is_none_or(|it| it.starts_with("10.90."))
}

/// On a busy machine, the connection over the second network can be the first to succeed.
fn move_link_to_sync_network(lab: &TestLab) {
    lab.members().for_each(|it| filter(it, "iifname inside udp dport 7400 drop"));
    wait_until("both nodes use the sync network", || {
        lab.members().all(|it| peer(it)["address"].as_str().is_some_and(|it| it.starts_with("10.90.")))
    });
    wait_in_sync(lab);
    lab.members().for_each(|it| filter(it, "accept"));
}

fn links_established(lab: &TestLab) -> usize {
    let count = lab.member(1).log().unwrap().matches("the replication link to node 2 is up").count();
    assert!(count > 0, "the log no longer has the sentence that this test counts");
    count
}

/// Only node2 sees the loss. Fails if either direction stays on the lossy network, if the link is given up while the
/// other network carries only heartbeats, or if it returns by itself.
#[lab_test]
fn replication_leaves_lossy_network() {
    let lab = start_synced_cluster("lossy-path", 2, |spec| {
        (spec.second_cluster_address, spec.routing) = (true, Routing::Asymmetric)
    });
    move_link_to_sync_network(&lab);
    let (first, second) = (lab.member(1), lab.member(2));
    let links = links_established(&lab);
    filter(first, "iifname inside udp dport 7400 drop");
    filter(second, &format!("udp dport 7401 {RANDOM_LOSS}"));
    wait_until("status names the path", || has_condition(second, "cluster_network_lossy"));
    sleep(std::time::Duration::from_secs(3));
    assert_eq!(links_established(&lab), links);

    filter(first, "accept");
    filter(second, RANDOM_LOSS);
    wait_until("both nodes use the other network", || !lab.members().any(uses_sync_network));
    wait_in_sync(&lab);
    let plan = lab.churn_spec(200, 16, 8000..8008);
    let report = run_paced_churn(&lab.client(), &lab.server(), &plan, 200, &StopFlag::default()).unwrap();
    assert_eq!((report.completed, report.resets), (200, 0), "{:?}", report.errors);

    let links = links_established(&lab);
    filter(second, "accept");
    wait_until("the path is sound", || !has_condition(second, "cluster_network_lossy"));
    assert_eq!(links_established(&lab), links);
}

/// The filter drops half of the heartbeats, but only while the resync is arriving. Fails if the link reconnects.
#[lab_test]
fn saturating_resync_keeps_its_link() {
    let lab = start_synced_cluster("saturated", 2, |spec| {
        (spec.second_cluster_address, spec.capacity) = (true, 200_000);
        spec.policy = Some(format!("{DEFAULT_POLICY}[timeouts]\nudp = 3600\n"));
    });
    move_link_to_sync_network(&lab);
    let (first, second) = (lab.member(1), lab.member(2));
    create_udp_sessions(&open_raw_endpoints_without_sessions(&lab), 20_000..20_001);
    wait_until("the sessions are replicated", || peer(first)["lag_entries"] == 0);
    let shaper = "ethtool -K sync tx-udp-segmentation off; tc qdisc add dev sync root tbf rate 3mbit burst 4k latency 50ms";
    assert!(run_in(Some(&first.netns()), "sh", &["-ec", shaper]).unwrap().success);
    filter(
        second,
        "iifname sync meta length > 1000 update @busy { ip daddr }; \
         ip daddr @busy udp dport 7401 numgen random mod 2 == 0 drop",
    );
    let links = links_established(&lab);
    second.json(&["sync", "resync"]).unwrap();
    wait_until("the resync displaces heartbeats", || has_condition(second, "cluster_network_lossy"));
    wait_until("the resync is complete", || peer(second)["resync_coming"] == false);
    assert_eq!(links_established(&lab), links);
}
