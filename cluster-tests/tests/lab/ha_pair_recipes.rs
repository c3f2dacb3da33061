//! Runs recipes as printed, on a pair with the interface names, addresses and policy of the HA pair guide.

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use tidegate_lab::lab::LabMember;
use tidegate_lab::manual::code_block;
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::EchoStreams;

use crate::common::cluster::{apply_policy, start_cluster, wait_enforced};
use crate::common::ha_pair::make_active;
use crate::common::replication::wait_in_sync;
use crate::common::wireguard::ping_once;
use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, wait_until};
use crate::node_access::wait_healthy;

const GUIDE: &str = include_str!("../../../docs/operating/ha-pair.md");
const NAT_PAGE: &str = include_str!("../../../docs/operating/nat.md");
const INTERFACES_PAGE: &str = include_str!("../../../docs/operating/interfaces.md");
const INTERNET_SERVER: &str = "198.51.100.10";

fn guide_policy() -> String {
    code_block(GUIDE, "## 5. Write the policy", 0).unwrap().replace("fw-", "node")
}

fn apply(lab: &TestLab, policy: &str) {
    apply_policy(lab.member(1), policy, &[]).unwrap();
    for node in [1, 2] {
        wait_enforced(lab.member(node), policy);
        wait_healthy(lab.member(node));
    }
}

fn run_shell(node: LabMember<'_>, command: &str) {
    let output = run_in(Some(&node.netns()), "sh", &["-ec", command]).unwrap();
    assert!(output.success, "{command}: {output:?}");
}

/// The lab's client is the upstream router and the Internet, and its server is the inside host.
fn start_guide_pair(test_name: &str) -> TestLab {
    let lab = start_cluster(test_name, 2, true, |_| ());
    lab.client().ip("address add 203.0.113.254/24 dev eth0").unwrap();
    lab.client().ip(&format!("address add {INTERNET_SERVER}/32 dev lo")).unwrap();
    lab.server().ip("address add 10.1.0.100/24 dev eth0").unwrap();
    lab.server().ip("route replace default via 10.1.0.1").unwrap();
    let config = code_block(GUIDE, "## 3. Configure the nodes", 0).unwrap();
    for number in [1, 2] {
        let node = lab.member(number).netns();
        for (port, network) in [("outside", "203.0.113"), ("inside", "10.1.0")] {
            let after_zone = config.split_once(&format!("zone = \"{port}\"\ninterface = ")).unwrap().1;
            let interface = after_zone.split('"').nth(1).unwrap();
            node.ip(&format!("link property add dev {port} altname {interface}")).unwrap();
            node.ip(&format!("address add {network}.1{number}/24 dev {port}")).unwrap();
        }
        node.ip("route replace default via 203.0.113.254").unwrap();
    }
    apply(&lab, &guide_policy());
    wait_in_sync(&lab);
    lab
}

/// Fails if the recipe names the wrong interface, if a permanent neighbour entry for the broadcast address is ignored, or
/// if the standby forwards the broadcast again.
#[lab_test]
fn magic_packet_reaches_the_lan_once() {
    let [command, tables] = [0, 1].map(|index| code_block(NAT_PAGE, "### Wake-on-LAN", index).unwrap());
    let lab = start_guide_pair("wol");
    apply(&lab, &(guide_policy() + tables));
    for node in [1, 2] {
        run_shell(lab.member(node), command);
    }
    // The sleeping host has no address, and sees only the frames that reach every host.
    let nft = |script: &str| run_in(Some(&lab.server()), "nft", &[script]).unwrap().stdout;
    nft("add table netdev t; add chain netdev t c { type filter hook ingress device eth0 priority 0; }; \
         add rule netdev t c ether daddr ff:ff:ff:ff:ff:ff udp dport 9 counter");
    let arrivals = || {
        let rules = nft("list table netdev t");
        rules.split_once("packets ").unwrap().1.split(' ').next().unwrap().parse::<usize>().unwrap()
    };
    let sender = lab.client().run(|| UdpSocket::bind((INTERNET_SERVER, 0))).unwrap().unwrap();
    let magic_packet = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 7].repeat(16)].concat();
    for (node, sent) in [(1, 10), (2, 20), (1, 30)] {
        make_active(&lab, node);
        for _ in 0..10 {
            sender.send_to(&magic_packet, "203.0.113.1:9").unwrap();
        }
        wait_until("the datagrams arrive", || arrivals() >= sent);
        assert_eq!(arrivals(), sent);
    }
}

/// Cables each node's unconfigured `eth4` to a new guest, and returns the guest.
fn wire_guest_network(lab: &TestLab) -> Netns {
    lab.wire_second_uplink(&StopFlag::default()).unwrap();
    for node in [1, 2] {
        run_shell(lab.member(node), "ip address flush wan2; ip link set wan2 down name eth4");
    }
    let guest = Netns::new(format!("{}.guest", lab.client().name()));
    guest.create().unwrap();
    lab.client().ip(&format!("link set eth1 netns {}", guest.name())).unwrap();
    for command in
        ["address add 10.1.100.50/24 dev eth1", "link set eth1 up", "route add default via 10.1.100.1"]
    {
        guest.ip(command).unwrap();
    }
    guest
}

/// Fails if the steps' order degrades a node, so that the second restart is refused, or if a step breaks a connection.
#[lab_test]
fn network_is_added_under_traffic() {
    let [tables, port, restart, addresses] =
        [0, 1, 2, 3].map(|index| code_block(INTERFACES_PAGE, "## Add a network", index).unwrap());
    let lab = start_guide_pair("addnet");
    let (guest, internet) = (wire_guest_network(&lab), lab.client());
    let connect = |host: &Netns, port: u16| {
        wait_until("the host reaches the Internet", || ping_once(host, &[INTERNET_SERVER]));
        let server = SocketAddr::new(parse_ip(INTERNET_SERVER), port);
        EchoStreams::open(host, &internet, server, 5, Duration::from_millis(100)).unwrap()
    };
    let office = connect(&lab.server(), 7000);

    let policy = guide_policy() + tables;
    apply(&lab, &policy);
    for number in [1, 2] {
        let node = lab.member(number);
        let config = &node.plan().config_path;
        fs::write(config, fs::read_to_string(config).unwrap() + port).unwrap();
        for command in restart.replace("10.1.100.11", &format!("10.1.100.1{number}")).split("&&") {
            match command.split_whitespace().collect::<Vec<_>>()[..] {
                ["tidegate", ref arguments @ ..] => drop(node.run_checked(arguments).unwrap()),
                ["systemctl", "restart", "tidegate"] => {
                    node.terminate().unwrap();
                    node.spawn().unwrap();
                    node.wait_alive(&StopFlag::default()).unwrap();
                }
                _ => run_shell(node, command),
            }
        }
        office.wait_for_progress(WAIT_TIMEOUT).unwrap();
    }
    let old_addresses = policy.lines().find(|line| line.starts_with("addresses = ")).unwrap();
    apply(&lab, &policy.replace(old_addresses, addresses.trim()));

    let guests = connect(&guest, 7001);
    for node in [2, 1] {
        make_active(&lab, node);
        office.wait_for_progress(WAIT_TIMEOUT).unwrap();
        guests.wait_for_progress(WAIT_TIMEOUT).unwrap();
    }
    assert!(!ping_once(&guest, &["10.1.0.100"]), "a guest reaches the office");
}
