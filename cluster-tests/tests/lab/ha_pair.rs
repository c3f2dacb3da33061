//! Tests failures in an HA pair. Connections must see no more than a pause, and only one node at a time may
//! answer for the virtual addresses.

use std::time::Duration;

use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::{Netns, StopFlag};
use tidegate_lab::traffic::DuplexUdpFlow;

use crate::common::cluster::{cluster_view, short_or_soak};
use crate::common::ha_pair::HaPair;
use crate::common::replication::wait_in_sync;
use crate::common::{WAIT_TIMEOUT, sleep, wait_until};
use crate::probe::LabProbe;

/// Minimum outage of a host that ignores announcements. Linux sends three unicast probes, one second apart,
/// before it broadcasts, and the neighbour may die between probes.
const MIN_NEIGHBOUR_OUTAGE: Duration = Duration::from_secs(2);
/// A flapping link may cause one failover, and no failback while it keeps flapping.
const MAX_FLAP_FAILOVERS: u64 = 1;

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

/// Returns true if `member` is connected to the member named `peer_name`.
fn is_connected(member: LabMember<'_>, peer_name: &str) -> bool {
    let members = cluster_view(member).unwrap()["members"].as_array().cloned().unwrap_or_default();
    members.iter().any(|entry| entry["node"] == peer_name && entry["connected"] == true)
}

/// Waits until `member` has dropped its connection to `peer_name`. By then it has missed many heartbeats.
fn wait_disconnected(member: LabMember<'_>, peer_name: &str) {
    wait_until(&format!("{} misses {peer_name}", member.name()), || !is_connected(member, peer_name));
}

fn wait_connected(member: LabMember<'_>, peer_name: &str) {
    wait_until(&format!("{} hears {peer_name}", member.name()), || is_connected(member, peer_name));
}

/// Fails if a node stays active although it has lost an interface, is partitioned or is paused. Also fails if
/// that node answers again after it recovers, or if the group flaps with a link.
#[lab_test]
fn isolated_or_paused_active_node_is_replaced() {
    let pair = HaPair::start("hacutoff");
    for segment in ["outside", "inside", "sync"] {
        let (active, standby) = pair.active_and_standby();
        let isolated = pair.lab.member(active);
        pair.assert_fails_over(standby, &format!("the {segment} cable of node{active} is out"), || {
            pair.lab.unplug(isolated, segment).unwrap();
        });
        pair.assert_stays_active(
            standby,
            &format!("the {segment} cable of node{active} is in again"),
            || {
                pair.lab.plug(isolated, segment).unwrap();
                wait_in_sync(&pair.lab);
            },
        );
    }
    let (active, standby) = pair.active_and_standby();
    let frozen = pair.lab.member(active);
    pair.assert_fails_over(standby, &format!("node{active} stands still"), || frozen.freeze().unwrap());
    pair.assert_stays_active(standby, &format!("node{active} goes on"), || {
        frozen.thaw().unwrap();
        wait_in_sync(&pair.lab);
    });
    let (active, standby) = pair.active_and_standby();
    let (flapping, before) = (pair.lab.member(active), pair.wait_group_view(standby).claim_number);
    pair.assert_fails_over(standby, &format!("the outside link of node{active} flaps"), || {
        for _ in 0..10 {
            pair.lab.unplug(flapping, "outside").unwrap();
            sleep(Duration::from_millis(200));
            pair.lab.plug(flapping, "outside").unwrap();
            sleep(Duration::from_millis(200));
        }
    });
    let failovers = pair.wait_group_view(standby).claim_number - before;
    assert!(failovers <= MAX_FLAP_FAILOVERS, "{failovers} moves");
}

/// Fails if the group moves because the nodes lose their direct link or the witness dies, while both nodes
/// still forward. Also fails if a dead witness prevents a failover, or if the new active node announces the
/// addresses but does not answer requests for them.
#[lab_test(repeat_after_stall)]
fn healthy_active_node_keeps_addresses() {
    let pair = HaPair::start("hastay");
    // Start the link impairment relay now. It replaces the sync bridge, and that swap is itself a disruption.
    pair.lab.heal_links().unwrap();
    wait_in_sync(&pair.lab);
    let (first, second, witness) = (pair.lab.member(1), pair.lab.member(2), pair.lab.member(WITNESS));
    let (active, standby) = pair.active_and_standby();
    pair.assert_stays_active(active, "the nodes do not hear each other", || {
        pair.lab.change_link(1, 2, LinkChange::CUT).unwrap();
        wait_disconnected(first, "node2");
        wait_disconnected(second, "node1");
    });
    pair.assert_stays_active(active, "they hear each other again", || {
        pair.lab.heal_links().unwrap();
        wait_connected(first, "node2");
        wait_connected(second, "node1");
        wait_in_sync(&pair.lab);
    });
    pair.assert_stays_active(active, "the witness is dead", || {
        witness.kill().unwrap();
        wait_disconnected(first, "witness");
        wait_disconnected(second, "witness");
    });
    let client = pair.lab.client();
    ignore_announcements(&client);
    let (server, address) = (pair.lab.server(), pair.lab.server_v6(4000));
    let v6_flow = DuplexUdpFlow::start(&client, &server, address, Duration::from_millis(1)).unwrap();
    pair.assert_traffic_flows("with a host that ignores announcements");
    v6_flow.reset_stats();
    pair.assert_fails_over(standby, &format!("without a witness, node{active} is killed"), || {
        pair.lab.member(active).kill().unwrap();
    });
    v6_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
    for (family, flow) in [("IPv4", &pair.udp_flow), ("IPv6", &v6_flow)] {
        let [gap_at_server, _] = flow.longest_gaps();
        assert!(
            gap_at_server > MIN_NEIGHBOUR_OUTAGE,
            "{family}: the host believed an announcement after {gap_at_server:?}"
        );
        println!("{family}: the host's datagrams stood still for {gap_at_server:.1?}");
    }
}

/// Fails if the active node releases addresses that no other node can take, if the standby takes addresses
/// that are still answered, or if the fault is not reported. Also fails if nodes with a second heartbeat path
/// are partitioned.
#[lab_test(repeat_after_stall)]
fn sync_switch_failure_causes_no_failover() {
    let pair = HaPair::start("haswitch");
    let lab = &pair.lab;
    let set_sync_links = |is_up: bool| {
        for member in lab.members() {
            if is_up { lab.plug(member, "sync").unwrap() } else { lab.unplug(member, "sync").unwrap() }
        }
    };
    let (active, standby) = pair.active_and_standby();
    // Without a quorum, a node relies on probes only once one has been answered. The standby's first probe can precede
    // the active node's first answer, and is repeated after two seconds.
    sleep(Duration::from_secs(3));
    pair.assert_stays_active(active, "the switch has failed", || {
        set_sync_links(false);
        for (node, peer) in [(active, standby), (standby, active)] {
            wait_disconnected(lab.member(node), lab.member(peer).name());
        }
        sleep(Duration::from_secs(short_or_soak(5, 120) as u64));
        for node in [active, standby] {
            let status = lab.member(node).status().unwrap();
            assert!(status["degraded"].to_string().contains("is not connected"), "{status}");
        }
    });
    pair.assert_stays_active(active, "the switch is back", || {
        set_sync_links(true);
        wait_in_sync(lab);
    });
    // Add each node's outside interface as a second heartbeat path.
    for node in [standby, active] {
        let plan = lab.member(node).plan();
        let listen_addresses =
            [&plan.sync_port.as_ref().unwrap().ipv4, &plan.ports.as_ref().unwrap().outside.ipv4];
        let config = std::fs::read_to_string(&plan.config_path).unwrap();
        let config = config.replace("[cluster]\n", &format!("[cluster]\nlisten = {listen_addresses:?}\n"));
        std::fs::write(&plan.config_path, config).unwrap();
        lab.member(node).terminate().unwrap();
        lab.member(node).start(&StopFlag::default()).unwrap();
        wait_in_sync(lab);
    }
    let (active, standby) = pair.active_and_standby();
    pair.assert_stays_active(active, "the switch has failed, and there is another way", || {
        set_sync_links(false);
        let witness = lab.member(WITNESS).name();
        wait_disconnected(lab.member(active), witness);
        sleep(Duration::from_secs(2));
        wait_connected(lab.member(active), lab.member(standby).name());
        wait_in_sync(lab);
        set_sync_links(true);
        wait_connected(lab.member(active), witness);
    });
}

mod smoke {
    use super::*;

    mod both_hooks {
        use super::*;

        /// Fails if no node takes over from a killed active node, if a connection is reset or loses data, if the
        /// restarted node preempts, or if `tidegate probe` misreports the events.
        #[lab_test]
        fn connections_survive_active_node_death_and_return() {
            let pair = HaPair::start("hakill");
            let probe = LabProbe::start(&pair.lab);
            for round in 0..short_or_soak(2, 10) {
                let (active, standby) = pair.active_and_standby();
                let dead = pair.lab.member(active);
                pair.assert_fails_over(standby, &format!("round {round}: node{active} is killed"), || {
                    dead.kill().unwrap()
                });
                probe.assert_no_reset_or_corruption();
                pair.assert_stays_active(standby, &format!("round {round}: node{active} is back"), || {
                    dead.start(&StopFlag::default()).unwrap();
                    wait_in_sync(&pair.lab);
                });
            }
            probe.check_unplugged_cable_is_reported();
        }
    }
}
