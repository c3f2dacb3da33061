//! Kills and restarts nodes under traffic. Connections must see no more than a pause, and no forged segment
//! may get through.

use tidegate_lab::lab::{HostRoute, Routing};
use tidegate_lab::sys::StopFlag;

use std::time::Duration;

use crate::common::background_traffic::{
    BackgroundTraffic, STREAM_PORT, STREAM_SESSION_FILTER, rst_check_policy, wait_offloaded_if_enabled,
    wait_owned_by_others,
};
use crate::common::cluster::short_or_soak;
use crate::common::replication::{
    sequence_check_settings, start_synced_cluster, wait_in_sync, wait_sessions_verified,
};
use crate::common::{TestLab, WAIT_TIMEOUT, wait_until};
use crate::multicast::{self, MulticastStream};

/// Fails if:
///
/// - a connection is reset or loses data when its node dies, when traffic moves back, or in a later failover
/// - a forged segment arrives
/// - the nodes have different sessions afterwards
/// - TCP state from the XDP fast path is not replicated, or a restarted node enforces stale state
/// - a multicast stream (J13) ends with its node or is forwarded by two nodes
#[lab_test]
fn connections_survive_owner_death_and_return() {
    let lab = start_synced_cluster("takeover", 2, |spec| {
        spec.policy = Some(rst_check_policy());
        spec.extra_node_config = multicast::multicast_config(&["inside"]);
    });
    assert_eq!(sequence_check_settings(lab.member(1)), [true, true]);
    let traffic = BackgroundTraffic::start(&lab);
    traffic.assert_traffic_flows("at the start", &[1]);
    let mut stream = MulticastStream::start(&lab);
    stream.assert_progress("at the start");
    for round in 0..short_or_soak(2, 10) {
        let (dead, survivor) = if round % 2 == 0 { (1, 2) } else { (2, 1) };
        traffic.set_tracking_nodes(&[]);
        lab.route_via(dead).unwrap();
        traffic.assert_traffic_flows(&format!("round {round}: all through node{dead}"), &[dead]);
        wait_offloaded_if_enabled(&lab, dead);
        let replica_count = lab.member(survivor).sessions(&STREAM_SESSION_FILTER).unwrap().len();
        assert_eq!(replica_count, traffic.connection_count(), "round {round}: what node{survivor} holds");
        traffic.set_tracking_nodes(&[]);
        lab.member(dead).kill().unwrap();
        lab.route_via(survivor).unwrap();
        traffic.assert_traffic_flows(&format!("round {round}: node{dead} is dead"), &[survivor]);
        wait_owned_by_others(&lab, survivor, dead, traffic.connection_count());
        stream.assert_progress(&format!("round {round}: node{dead} is dead"));
        assert_eq!(multicast::template_session(lab.member(survivor))["owner"], lab.member(survivor).name());
        wait_offloaded_if_enabled(&lab, survivor);
        lab.member(dead).start(&StopFlag::default()).unwrap();
        wait_in_sync(&lab);
        traffic.assert_traffic_flows(&format!("round {round}: node{dead} is back"), &[survivor]);
        stream.assert_progress(&format!("round {round}: node{dead} is back"));
        assert_eq!(
            multicast::template_session(lab.member(dead))["owner"],
            lab.member(survivor).name(),
            "it stays where it went"
        );
        wait_sessions_verified(lab.member(survivor));
        // The restarted node has all sessions but owns none, because ownership does not move back.
        wait_owned_by_others(&lab, dead, dead, traffic.connection_count());
        traffic.set_tracking_nodes(&[]);
        lab.route_via(dead).unwrap();
        traffic.assert_traffic_flows(&format!("round {round}: moved back to node{dead}"), &[dead]);
    }
    assert!(traffic.forger.sent_count() > 1_000, "{} were forged", traffic.forger.sent_count());
    drop((traffic, stream));
    alternate_between_nodes(&lab);
}

/// Fails if a node enforces the last TCP window that it saw itself, although the connection has since moved
/// megabytes through another node.
fn alternate_between_nodes(lab: &TestLab) {
    let streams = lab.open_streams(lab.server_v4(STREAM_PORT), 10, Duration::from_millis(4));
    for (round, node) in [1, 2, 1, 2, 1].into_iter().enumerate() {
        lab.route_via(node).unwrap();
        let goal = streams.verified_bytes() + 10 * 500_000;
        wait_until(&format!("round {round}, through node{node}"), || {
            streams
                .wait_for_progress(WAIT_TIMEOUT)
                .unwrap_or_else(|error| panic!("round {round}, through node{node}: {error}"));
            streams.verified_bytes() > goal
        });
    }
}

mod smoke {
    use super::*;

    mod both_hooks {
        use super::*;

        /// Fails if asymmetric replies match no session, or if a flow that ECMP moves to another node in one or both
        /// directions stalls. Both are also checked after a node dies and after it returns.
        #[lab_test]
        fn multipath_connections_survive_each_node_failure() {
            let lab = start_synced_cluster("ways", 3, |spec| {
                (spec.routing, spec.policy) = (Routing::Asymmetric, Some(rst_check_policy()));
            });
            assert_eq!(sequence_check_settings(lab.member(1)), [true, true]);
            let traffic = BackgroundTraffic::start(&lab);
            traffic.assert_traffic_flows("at the start", &[]);
            for round in 0..short_or_soak(2, 12) {
                let dead = [1, 2, 3][round % 3];
                let others @ [second, third] = [dead % 3 + 1, (dead + 1) % 3 + 1];
                let (normal_route, detour_route) = if round % 2 == 0 {
                    (HostRoute::asymmetric(1, 2), HostRoute::asymmetric(second, third))
                } else {
                    (HostRoute::ecmp(&[1, 2, 3]), HostRoute::ecmp(&others))
                };
                lab.set_route(&normal_route).unwrap();
                traffic.assert_traffic_flows(&format!("round {round}: by {normal_route:?}"), &[]);
                lab.member(dead).kill().unwrap();
                lab.set_route(&detour_route).unwrap();
                traffic.assert_traffic_flows(&format!("round {round}: node{dead} is dead"), &[]);
                wait_owned_by_others(&lab, second, dead, traffic.connection_count());
                lab.member(dead).start(&StopFlag::default()).unwrap();
                wait_in_sync(&lab);
                lab.set_route(&normal_route).unwrap();
                traffic.assert_traffic_flows(&format!("round {round}: node{dead} is back"), &[]);
                wait_sessions_verified(lab.member(second));
            }
            assert!(traffic.forger.sent_count() > 1_000, "{} were forged", traffic.forger.sent_count());
        }
    }
}
