//! Tests failures in an HA pair. Connections must see no more than a pause, and only one node at a time may
//! answer for the virtual addresses.

use std::time::Duration;

use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::{Netns, Stop};
use tidegate_lab::traffic::Pulse;

use crate::common::cluster::{length, view};
use crate::common::ha_pair::HaPair;
use crate::common::repl::wait_in_sync;
use crate::common::{PATIENCE, pause, until};
use crate::probe::LabProbe;

/// Minimum outage of a host that ignores announcements. Linux sends three unicast probes, one second apart,
/// before it broadcasts, and the neighbour may die between probes.
const UNANSWERED: Duration = Duration::from_secs(2);
/// A flapping link may cause one failover, and no failback while it keeps flapping.
const FLAPPING_MOVES_MAX: u64 = 1;

/// Makes a host ignore gratuitous ARP and unsolicited neighbour advertisements, and revalidate its neighbours
/// after about 2 s instead of 20 to 50 s.
fn ignore_announcements(host: &Netns) {
    for (key, value) in [
        ("ipv4/conf/eth0/drop_gratuitous_arp", "1"),
        ("ipv6/conf/eth0/drop_unsolicited_na", "1"),
        ("ipv4/neigh/eth0/base_reachable_time_ms", "1000"),
        ("ipv6/neigh/eth0/base_reachable_time_ms", "1000"),
        ("ipv4/neigh/eth0/delay_first_probe_time", "1"),
        ("ipv6/neigh/eth0/delay_first_probe_time", "1"),
    ] {
        host.set_sysctl(&format!("net/{key}"), value).unwrap();
    }
    // Existing entries would keep the old timers.
    host.ip("neigh flush dev eth0").unwrap();
}

/// Returns true if `member` is connected to the member named `to`.
fn is_connected(member: LabMember<'_>, to: &str) -> bool {
    let members = view(member).unwrap()["members"].as_array().cloned().unwrap_or_default();
    members.iter().any(|one| one["node"] == to && one["connected"] == true)
}

/// Waits until `member` has dropped its connection to `from`. By then it has missed many heartbeats.
fn wait_parted(member: LabMember<'_>, from: &str) {
    until(&format!("{} misses {from}", member.name()), || !is_connected(member, from));
}

fn wait_connected(member: LabMember<'_>, to: &str) {
    until(&format!("{} hears {to}", member.name()), || is_connected(member, to));
}

/// Fails if no node takes over from a killed active node, if a connection is reset or loses data, if the
/// restarted node preempts, or if `tidegate probe` misreports the events.
#[lab_test]
fn connections_outlive_the_holder_of_their_gateways_and_its_return() {
    let pair = HaPair::start("hakill");
    let probe = LabProbe::start(&pair.lab);
    for round in 0..length(2, 10) {
        let (holder, heir) = pair.holder_and_other();
        let dead = pair.lab.at(holder);
        pair.moves(heir, &format!("round {round}: node{holder} is killed"), || dead.kill().unwrap());
        probe.saw_a_pause_and_nothing_lost();
        pair.stays(heir, &format!("round {round}: node{holder} is back"), || {
            dead.start(&Stop::default()).unwrap();
            wait_in_sync(&pair.lab);
        });
    }
    probe.sees_a_cable_that_is_out();
}

/// Fails if a node stays active although it has lost an interface, is partitioned or is paused. Also fails if
/// that node answers again after it recovers, or if the group flaps with a link.
#[lab_test]
fn a_holder_that_is_cut_off_or_stands_still_is_replaced() {
    let pair = HaPair::start("hacutoff");
    for segment in ["outside", "inside", "sync"] {
        let (holder, heir) = pair.holder_and_other();
        let cut_off = pair.lab.at(holder);
        pair.moves(heir, &format!("the {segment} cable of node{holder} is out"), || {
            pair.lab.unplug(cut_off, segment).unwrap();
        });
        pair.stays(heir, &format!("the {segment} cable of node{holder} is in again"), || {
            pair.lab.plug(cut_off, segment).unwrap();
            wait_in_sync(&pair.lab);
        });
    }
    let (holder, heir) = pair.holder_and_other();
    let frozen = pair.lab.at(holder);
    pair.moves(heir, &format!("node{holder} stands still"), || frozen.freeze().unwrap());
    pair.stays(heir, &format!("node{holder} goes on"), || {
        frozen.thaw().unwrap();
        wait_in_sync(&pair.lab);
    });
    let (holder, heir) = pair.holder_and_other();
    let (flapping, before) = (pair.lab.at(holder), pair.held_at(heir).claim);
    pair.moves(heir, &format!("the outside link of node{holder} flaps"), || {
        for _ in 0..10 {
            pair.lab.unplug(flapping, "outside").unwrap();
            pause(Duration::from_millis(200));
            pair.lab.plug(flapping, "outside").unwrap();
            pause(Duration::from_millis(200));
        }
    });
    let moves = pair.held_at(heir).claim - before;
    assert!(moves <= FLAPPING_MOVES_MAX, "{moves} moves");
}

/// Fails if the group moves because the nodes lose their direct link or the witness dies, while both nodes
/// still forward. Also fails if a dead witness prevents a failover, or if the new active node announces the
/// addresses but does not answer requests for them.
#[lab_test]
fn addresses_stay_while_the_holder_is_well() {
    let pair = HaPair::start("hastay");
    // Start the link impairment relay now. It replaces the sync bridge, and that swap is itself a disruption.
    pair.lab.heal_links().unwrap();
    wait_in_sync(&pair.lab);
    let (first, second, witness) = (pair.lab.at(1), pair.lab.at(2), pair.lab.at(WITNESS));
    let (holder, heir) = pair.holder_and_other();
    pair.stays(holder, "the nodes do not hear each other", || {
        pair.lab.link(1, 2, LinkChange::CUT).unwrap();
        wait_parted(first, "node2");
        wait_parted(second, "node1");
    });
    pair.stays(holder, "they hear each other again", || {
        pair.lab.heal_links().unwrap();
        wait_connected(first, "node2");
        wait_connected(second, "node1");
        wait_in_sync(&pair.lab);
    });
    pair.stays(holder, "the witness is dead", || {
        witness.kill().unwrap();
        wait_parted(first, "witness");
        wait_parted(second, "witness");
    });
    let client = pair.lab.client();
    ignore_announcements(&client);
    let (server, address) = (pair.lab.server(), pair.lab.server_v6(4000));
    let v6 = Pulse::start(&client, &server, address, Duration::from_millis(1)).unwrap();
    pair.goes_on("with a host that ignores announcements");
    v6.forget();
    pair.moves(heir, &format!("without a witness, node{holder} is killed"), || {
        pair.lab.at(holder).kill().unwrap();
    });
    v6.go_on(PATIENCE).unwrap();
    for (family, pulse) in [("IPv4", &pair.pulse), ("IPv6", &v6)] {
        let [at_server, _] = pulse.longest_gaps();
        assert!(at_server > UNANSWERED, "{family}: the host believed an announcement after {at_server:?}");
        println!("{family}: the host's datagrams stood still for {at_server:.1?}");
    }
}

/// Fails if the active node releases addresses that no other node can take, if the standby takes addresses
/// that are still answered, or if the fault is not reported. Also fails if nodes with a second heartbeat path
/// are partitioned.
#[lab_test]
fn addresses_stay_when_the_switch_between_the_members_fails() {
    let pair = HaPair::start("haswitch");
    let lab = &pair.lab;
    let switch = |up: bool| {
        for member in lab.members() {
            if up { lab.plug(member, "sync").unwrap() } else { lab.unplug(member, "sync").unwrap() }
        }
    };
    let (holder, other) = pair.holder_and_other();
    pair.stays(holder, "the switch has failed", || {
        switch(false);
        for (node, peer) in [(holder, other), (other, holder)] {
            wait_parted(lab.at(node), lab.at(peer).name());
        }
        pause(Duration::from_secs(length(5, 120) as u64));
        for node in [holder, other] {
            let status = lab.at(node).json(&["status"]).unwrap();
            assert!(status["degraded"].to_string().contains("is not connected"), "{status}");
        }
    });
    pair.stays(holder, "the switch is back", || {
        switch(true);
        wait_in_sync(lab);
    });
    // Add each node's outside interface as a second heartbeat path.
    for node in [other, holder] {
        let plan = lab.at(node).plan();
        let ways = [&plan.sync.as_ref().unwrap().ipv4, &plan.ports.as_ref().unwrap().outside.ipv4];
        let config = std::fs::read_to_string(&plan.config).unwrap();
        let config = config.replace("[cluster]\n", &format!("[cluster]\nlisten = {ways:?}\n"));
        std::fs::write(&plan.config, config).unwrap();
        lab.at(node).terminate().unwrap();
        lab.at(node).start(&Stop::default()).unwrap();
        wait_in_sync(lab);
    }
    let (holder, other) = pair.holder_and_other();
    pair.stays(holder, "the switch has failed, and there is another way", || {
        switch(false);
        let witness = lab.at(WITNESS).name();
        wait_parted(lab.at(holder), witness);
        pause(Duration::from_secs(2));
        wait_connected(lab.at(holder), lab.at(other).name());
        wait_in_sync(lab);
        switch(true);
        wait_connected(lab.at(holder), witness);
    });
}
