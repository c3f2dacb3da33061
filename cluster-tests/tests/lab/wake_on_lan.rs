//! Runs the manual's recipe for Wake-on-LAN on a pair.

use std::net::UdpSocket;

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::run_in;

use crate::common::cluster::start_cluster;
use crate::common::ha_pair::make_active;
use crate::common::replication::wait_in_sync;
use crate::common::wait_until;

/// Fails if a permanent neighbour entry for the broadcast address is ignored, or if the standby forwards the broadcast
/// again.
#[lab_test]
fn magic_packet_reaches_the_lan_once() {
    let page = include_str!("../../../docs/operating/nat.md").split_once("### Wake-on-LAN").unwrap().1;
    let page =
        page.replace("203.0.113.1", "10.81.1.254").replace("10.1.0.", "10.81.2.").replace("eth2", "inside");
    let blocks: Vec<&str> = page.split("```").skip(1).step_by(2).take(2).collect();
    let [command, tables] = [blocks[0], blocks[1].strip_prefix("toml").unwrap()];
    let zones = &DEFAULT_POLICY[..DEFAULT_POLICY.find("[[application]]").unwrap()];
    let lab = start_cluster("wol", 2, true, |spec| {
        spec.routing = Routing::Virtual;
        spec.policy =
            Some(format!("{zones}{VIRTUAL_GROUP_TOML}{}", tables.replace("198.51.100.", "10.81.1.")));
    });
    wait_in_sync(&lab);
    for node in [1, 2] {
        assert!(run_in(Some(&lab.member(node).netns()), "sh", &["-ec", command]).unwrap().success);
    }
    // The sleeping host has no address, and sees only the frames that reach every host.
    let nft = |script: &str| run_in(Some(&lab.server()), "nft", &[script]).unwrap().stdout;
    nft("add table netdev t; add chain netdev t c { type filter hook ingress device eth0 priority 0; }; \
         add rule netdev t c ether daddr ff:ff:ff:ff:ff:ff udp dport 9 counter");
    let arrivals = || {
        let rules = nft("list table netdev t");
        rules.split_once("packets ").unwrap().1.split(' ').next().unwrap().parse::<usize>().unwrap()
    };
    let sender = lab.client().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    let magic_packet = [&[0xff; 6][..], &[2, 0, 0, 0, 0, 7].repeat(16)].concat();
    for (node, sent) in [(1, 10), (2, 20), (1, 30)] {
        make_active(&lab, node);
        for _ in 0..10 {
            sender.send_to(&magic_packet, "10.81.1.254:9").unwrap();
        }
        wait_until("the datagrams arrive", || arrivals() >= sent);
        assert_eq!(arrivals(), sent);
    }
}
