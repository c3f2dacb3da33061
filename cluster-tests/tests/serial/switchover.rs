//! Checks that a switchover in an HA pair loses no datagrams.

use crate::common::cluster::short_or_soak;
use crate::common::ha_pair::HaPair;
use crate::common::wait_until;

/// Fails if a switchover, or a graceful shutdown of the active node, loses any of 1,000 datagrams per second
/// in each direction.
#[lab_test(repeat_after_stall)]
fn switchover_loses_no_datagrams() {
    let pair = HaPair::start("haswitch");
    // A standby that has only just joined must still copy the active node's neighbours.
    let (standby, plan) = (pair.lab.member(pair.active_and_standby().1).netns(), pair.lab.plan());
    for host in [&plan.client.ipv4, &plan.server.ipv4] {
        wait_until("the standby knows the host", || {
            standby.ip(&format!("neigh show {host}")).unwrap().contains("lladdr")
        });
    }
    pair.udp_flow.reset_stats();
    for round in 0..short_or_soak(5, 20) {
        let (active, standby) = pair.active_and_standby();
        let context = format!("round {round}: switchover to node{standby}");
        let result = pair.lab.member(active).switch_over(pair.lab.member(standby)).unwrap();
        let moves: Vec<_> = result["moves"].as_array().into_iter().flatten().collect();
        assert_eq!(moves.len(), 1, "{context}: {result}");
        let [from, to] = [active, standby].map(|node| serde_json::Value::from(format!("node{node}")));
        assert_eq!((&moves[0]["from"], &moves[0]["to"]), (&from, &to), "{context}");
        pair.wait_active_node(standby, &context);
        pair.assert_traffic_flows(&context);
        // A reordered datagram may still be in flight.
        wait_until(&format!("{context}: every datagram arrives"), || {
            pair.udp_flow.missing_counts() == [0, 0]
        });
    }
    pair.udp_flow.reset_stats();
    let (active, standby) = pair.active_and_standby();
    assert_eq!(pair.lab.member(active).terminate().unwrap(), Some(0));
    pair.wait_active_node(standby, "the holder's daemon has ended");
    pair.assert_traffic_flows("the holder's daemon has ended");
    wait_until("every datagram arrives", || pair.udp_flow.missing_counts() == [0, 0]);
    let [server, client] = pair.udp_flow.longest_gaps();
    println!("switchovers: longest gap {server:.0?} at the server, {client:.0?} at the client");
}

/// Fails if the standby keeps a server's old MAC address, which makes the server unreachable for seconds
/// after a switchover.
#[lab_test(repeat_after_stall)]
fn switchover_is_lossless_after_server_mac_change() {
    let pair = HaPair::start("hamac");
    let server = pair.lab.plan().server.ipv4.clone();
    for node in [1, 2] {
        // Make the active node notice the new MAC address sooner.
        let key = "net/ipv4/neigh/inside/base_reachable_time_ms";
        pair.lab.member(node).netns().set_sysctl(key, "1000").unwrap();
    }
    for (round, mac) in ["02:00:00:00:82:01", "02:00:00:00:82:02"].into_iter().enumerate() {
        let (active, standby) = pair.active_and_standby();
        let context = format!("round {round}: switchover to node{standby}");
        pair.lab.server().ip(&format!("link set eth0 address {mac}")).unwrap();
        for node in [active, standby] {
            wait_until(&format!("{context}: node{node} knows the new MAC"), || {
                let neighbour_entry =
                    pair.lab.member(node).netns().ip(&format!("neigh show {server} dev inside")).unwrap();
                neighbour_entry.contains(mac)
            });
        }
        pair.assert_traffic_flows(&context);
        pair.udp_flow.reset_stats();
        pair.lab.member(active).switch_over(pair.lab.member(standby)).unwrap();
        pair.wait_active_node(standby, &context);
        pair.assert_traffic_flows(&context);
        wait_until(&format!("{context}: every datagram arrives"), || {
            pair.udp_flow.missing_counts() == [0, 0]
        });
    }
}
