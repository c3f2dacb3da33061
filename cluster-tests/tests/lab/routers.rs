//! Tests when the manual's recipes for routing daemons announce and withdraw routes.

use tidegate_lab::ecmp::{BgpSite, Suite, adapt_spec};
use tidegate_lab::lab::http_get;
use tidegate_lab::sys::StopFlag;

use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::wait_until;

/// Waits for node 1. The loss of its BGP session does not count as a withdrawal.
fn wait_route(site: &BgpSite<'_>, is_present: bool, context: &str) {
    wait_until(context, || {
        site.wait_announced(1, is_present).expect(context);
        site.has_uplink_session(1).unwrap()
    });
}

/// Fails if the recipe is wrong, if a node that is not ready or is drained keeps announcing routes, or if the
/// last remaining node withdraws them.
#[lab_test]
fn bird_withdraws_only_if_peer_is_healthier() {
    let (lab, stop) =
        (start_synced_cluster("bird", 2, |spec| adapt_spec(spec).unwrap()), StopFlag::default());
    let site = BgpSite::start(&lab, Suite::Bird, &stop).unwrap();
    let node = site.lab.member(1);
    site.lab.unplug(node, "inside").unwrap();
    wait_route(&site, false, "without a cable");
    site.lab.plug(node, "inside").unwrap();
    wait_route(&site, true, "with the cable");

    node.run_checked(&["node", "drain"]).unwrap();
    wait_route(&site, false, "after a drain");
    site.lab.member(2).kill().unwrap();
    wait_route(&site, true, "when the drained node is the last one");

    assert_eq!(node.terminate().unwrap(), Some(0));
    assert!(!node.plan().dir.join("ready").exists());
    wait_route(&site, false, "after the daemon's end");
}

/// Fails if the recipe is wrong, or if the stale readiness file of a killed daemon is trusted.
#[lab_test]
fn frr_withdraws_when_daemon_is_killed() {
    let (lab, stop) = (start_synced_cluster("frr", 2, |spec| adapt_spec(spec).unwrap()), StopFlag::default());
    let site = BgpSite::start(&lab, Suite::Frr, &stop).unwrap();
    let node = site.lab.member(1);
    node.kill().unwrap();
    wait_route(&site, false, "after kill -9");
    assert!(node.plan().dir.join("ready").exists());
    node.start(&StopFlag::default()).unwrap();
    wait_route(&site, true, "after the restart");
}

/// Fails if a drain succeeds although the routes stay, or if a confirmed drain ends with a restart or outlasts the
/// return of a peer.
#[lab_test]
fn lone_node_withdraws_only_after_confirmed_drain() {
    let lab = start_synced_cluster("lonedrain", 2, |spec| spec.ready_file = true);
    let (node, peer, stop) = (lab.member(1), lab.member(2), StopFlag::default());
    let announces = || node.plan().dir.join("ready").exists();
    let is_ready = || http_get(&node.netns(), "/readyz").unwrap().0 == 200;
    wait_until("the node announces", announces);
    peer.kill().unwrap();
    wait_until("the node is alone", || node.tidegate(&["status"]).unwrap().stdout.contains("no live peer"));
    assert!(node.tidegate(&["status"]).unwrap().stdout.contains("1 of 2 members"));
    assert_eq!((node.tidegate(&["node", "drain"]).unwrap().code, announces()), (Some(5), true));
    node.run_checked(&["node", "drain", "--yes"]).unwrap();
    assert!(!announces() && !is_ready());

    node.terminate().unwrap();
    node.spawn().unwrap();
    node.wait_alive(&stop).unwrap();
    wait_in_sync(&lab);
    assert!(!announces() && !is_ready());

    peer.start(&stop).unwrap();
    wait_until("the peer has returned", is_ready);
    peer.kill().unwrap();
    wait_until("the survivor announces", announces);
}
