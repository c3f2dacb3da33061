//! Whatever befalls a pair, connections notice nothing but a pause, and one node at a time answers for the addresses.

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

/// A Linux host asks its neighbour three times, a second apart, before it asks everybody. The least of it that is left when
/// the neighbour dies in between.
const UNANSWERED: Duration = Duration::from_secs(2);
/// Moves that a link which comes and goes may cause: away from it, and not back while it does.
const FLAPPING_MOVES_MAX: u64 = 1;

/// Makes a host ignore what nobody asked for about its neighbours, and doubt them after some 2 s instead of 20 to 50 s.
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
    // What it knows already would keep the old times.
    host.ip("neigh flush dev eth0").unwrap();
}

/// Whether a member is connected to another one.
fn is_connected(member: LabMember<'_>, to: &str) -> bool {
    let members = view(member).unwrap()["members"].as_array().cloned().unwrap_or_default();
    members.iter().any(|one| one["node"] == to && one["connected"] == true)
}

/// Waits until a member has given up its connection to another one: by then it has missed many heartbeats.
fn wait_parted(member: LabMember<'_>, from: &str) {
    until(&format!("{} misses {from}", member.name()), || !is_connected(member, from));
}

fn wait_connected(member: LabMember<'_>, to: &str) {
    until(&format!("{} hears {to}", member.name()), || is_connected(member, to));
}

/// Red when nobody takes the addresses of a node that was killed, when a connection is reset or loses a byte by that, when
/// the node that comes back takes them before it is asked to, or when `tidegate probe` does not tell of all this.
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

/// Red when a node keeps the addresses though it reaches no client, hears nobody, or stands still; answers again when that
/// is over; or when the addresses go to and fro with a link that does.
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

/// Red when the addresses move though both nodes forward and one side still sees both: because the nodes do not hear each
/// other directly, or because the witness is dead. When a dead witness keeps them from moving; and when the new holder only
/// announces the addresses, and answers nobody who asks for them.
#[lab_test]
fn addresses_stay_while_the_holder_is_well() {
    let pair = HaPair::start("hastay");
    // What troubles the links takes the place of their switch, which is a trouble by itself.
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

/// Red when the holder lets go though no other node can take the addresses, when the other one takes them though they are
/// answered for, when nobody says what is wrong; or when nodes with a second way to each other are parted at all.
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
    // Each node is reached at its outside port, too.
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
