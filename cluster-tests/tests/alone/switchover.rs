//! Checks that a switchover in an HA pair loses no datagrams.

use crate::common::cluster::length;
use crate::common::ha_pair::HaPair;
use crate::common::until;

/// Fails if a switchover, or a graceful shutdown of the active node, loses any of 1,000 datagrams per second
/// in each direction.
#[lab_test]
fn a_switchover_loses_nothing() {
    let pair = HaPair::start("haswitch");
    pair.pulse.forget();
    for round in 0..length(5, 20) {
        let (holder, heir) = pair.holder_and_other();
        let when = format!("round {round}: switchover to node{heir}");
        let moved = pair.lab.at(holder).switch_over(pair.lab.at(heir)).unwrap();
        let moves: Vec<_> = moved["moves"].as_array().into_iter().flatten().collect();
        assert_eq!(moves.len(), 1, "{when}: {moved}");
        let [from, to] = [holder, heir].map(|node| serde_json::Value::from(format!("node{node}")));
        assert_eq!((&moves[0]["from"], &moves[0]["to"]), (&from, &to), "{when}");
        pair.wait_held_by(heir, &when);
        pair.goes_on(&when);
        // A reordered datagram may still be in flight.
        until(&format!("{when}: every datagram arrives"), || pair.pulse.missing() == [0, 0]);
    }
    pair.pulse.forget();
    let (holder, heir) = pair.holder_and_other();
    assert_eq!(pair.lab.at(holder).terminate().unwrap(), Some(0));
    pair.wait_held_by(heir, "the holder's daemon has ended");
    pair.goes_on("the holder's daemon has ended");
    until("every datagram arrives", || pair.pulse.missing() == [0, 0]);
    let [server, client] = pair.pulse.longest_gaps();
    println!("switchovers: longest gap {server:.0?} at the server, {client:.0?} at the client");
}

/// Fails if the standby keeps a server's old MAC address, which makes the server unreachable for seconds
/// after a switchover.
#[lab_test]
fn a_switchover_loses_nothing_of_a_server_with_a_new_mac() {
    let pair = HaPair::start("hamac");
    let server = pair.lab.plan().server.ipv4.clone();
    for node in [1, 2] {
        // Make the active node notice the new MAC address sooner.
        let key = "net/ipv4/neigh/inside/base_reachable_time_ms";
        pair.lab.at(node).netns().set_sysctl(key, "1000").unwrap();
    }
    for (round, mac) in ["02:00:00:00:82:01", "02:00:00:00:82:02"].into_iter().enumerate() {
        let (holder, heir) = pair.holder_and_other();
        let when = format!("round {round}: switchover to node{heir}");
        pair.lab.server().ip(&format!("link set eth0 address {mac}")).unwrap();
        for node in [holder, heir] {
            until(&format!("{when}: node{node} knows the new MAC"), || {
                let known = pair.lab.at(node).netns().ip(&format!("neigh show {server} dev inside")).unwrap();
                known.contains(mac)
            });
        }
        pair.goes_on(&when);
        pair.pulse.forget();
        pair.lab.at(holder).switch_over(pair.lab.at(heir)).unwrap();
        pair.wait_held_by(heir, &when);
        pair.goes_on(&when);
        until(&format!("{when}: every datagram arrives"), || pair.pulse.missing() == [0, 0]);
    }
}
