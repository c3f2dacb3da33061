//! Hosts with static entries behind a pair with `virtual_mac`.

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{
    DEFAULT_POLICY, GatewayMode, Routing, VIRTUAL_GROUP_TOML, VIRTUAL_MAC, VIRTUAL_MAC_TOML, WITNESS,
};
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{PacketSocket, TcpEcho, check_echo, connect};

use crate::common::cluster::{apply_policy, has_condition, start_cluster};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::wait_in_sync;
use crate::common::wireguard::{SERVER_IP, WireGuardLab, ping_once};
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, start_lab, wait_until};

const GATEWAYS: [&str; 2] = ["10.81.1.254", "fd81:1::254"];
const SERVICE: &str = r#"
[[virtual_service]]
name = "echo"
address = ["10.81.1.254", "fd81:1::254"]
application = "tcp/7"
"#;

fn policy(key: &str) -> String {
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}hold_s = 1\n{key}{SERVICE}")
}

fn start(name: &str, key: &str) -> TestLab {
    let lab = start_cluster(name, 2, true, |spec| {
        (spec.routing, spec.policy) = (Routing::Virtual, Some(policy(key)))
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    lab
}

fn fastpath_packets(lab: &TestLab, node: u32) -> f64 {
    lab.member(node).metrics().unwrap().sum("tidegate_express_packets_total", &[]).unwrap_or(0.0)
}

/// Checks the fast path, pings, a virtual service, and a login to the node's address on the other network.
fn assert_gateway_works(lab: &TestLab, node: u32) {
    if lab.spec().no_fastpath_reason.is_none() {
        let target = fastpath_packets(lab, node) + 200.0;
        wait_until(&format!("node{node} uses the fast path"), || fastpath_packets(lab, node) > target);
    }
    let own_address = lab.plan().links[1].node_ipv4(node).to_string();
    for address in [GATEWAYS[0], GATEWAYS[1], &own_address] {
        wait_until(&format!("{address} answers pings"), || ping_once(&lab.client(), &[address]));
        let mut stream =
            connect(&lab.client(), SocketAddr::new(address.parse().unwrap(), 7), WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, &[7; 20_000], WAIT_TIMEOUT).unwrap();
    }
}

mod both_hooks {
    use super::*;

    #[lab_test(repeat_after_stall)]
    fn static_entries_follow_every_failover() {
        let lab = start("vmac", "");
        let _services =
            [1, 2].map(|it| TcpEcho::start(&lab.member(it).netns(), "[::]:7".parse().unwrap()).unwrap());
        let streams = [lab.server_v4(7000), lab.server_v6(7000)]
            .map(|it| lab.open_streams(it, 4, Duration::from_millis(20)));
        let file = lab.member(1).write_file("key.toml", &policy(VIRTUAL_MAC_TOML)).unwrap();
        let applied = lab.member(1).tidegate(&["policy", "apply", file.to_str().unwrap()]).unwrap();
        assert!(applied.success && applied.stderr.contains("--confirm-within"), "{applied:?}");
        assert!(
            lab.member(2)
                .run_checked(&["group", "show", "1"])
                .unwrap()
                .contains("00:00:5e:00:01:33 (outside)")
        );
        wait_until("the client learns the address", || {
            lab.client().ip("neighbour").unwrap().matches("00:00:5e:00:01:33").count() == 2
        });
        lab.pin_gateways_to_virtual_mac().unwrap();
        let assert_serves = |node: u32| {
            wait_until(&format!("node{node} is active"), || active_node(lab.member(node)) == Some(node));
            streams.iter().for_each(|it| it.wait_for_progress(WAIT_TIMEOUT).unwrap());
            assert_gateway_works(&lab, node);
        };
        assert_serves(1);

        lab.member(1).kill().unwrap();
        assert_serves(2);
        lab.member(1).start(&StopFlag::default()).unwrap();
        wait_until("node2 is drained", || lab.member(2).run_checked(&["node", "drain"]).is_ok());
        assert_serves(1);
        lab.member(2).run_checked(&["node", "undrain"]).unwrap();
        lab.unplug(lab.member(1), "inside").unwrap();
        assert_serves(2);
    }

    /// The switch floods all frames for the address, as it would after forgetting it.
    #[lab_test(repeat_after_stall)]
    fn standby_forwards_no_flooded_frame() {
        let lab = start("vflood", VIRTUAL_MAC_TOML);
        lab.pin_gateways_to_virtual_mac().unwrap();
        let switch = lab.segment("outside").unwrap();
        switch.ip("link set br0 type bridge ageing_time 0").unwrap();
        let flow = lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(5));
        let has_no_duplicates = || {
            let first = flow.next_sequence();
            sleep(Duration::from_millis(500));
            let received = flow.received_since(first);
            received > 0 && received as u64 <= flow.next_sequence() - first
        };
        flow.wait_arrival(WAIT_TIMEOUT).unwrap();
        make_active(&lab, 2);
        wait_until("the previous active node stops forwarding", has_no_duplicates);

        let (tap, mut frame) = (PacketSocket::open(&switch, "node1").unwrap(), [0; 64]);
        assert!((0..5).all(|_| has_no_duplicates()));
        assert!(
            lab.member(1)
                .metrics()
                .unwrap()
                .sum("tidegate_dropped_packets_total", &[("reason", "not_for_us")])
                > Some(100.0)
        );
        while tap.try_receive_ingress(&mut frame).unwrap().is_some() {
            assert_ne!(frame[6..12], VIRTUAL_MAC, "the standby has sent {frame:02x?}");
        }
    }
}

/// The active node is cut off from the other members, and its switch ports reflect its frames.
#[lab_test(repeat_after_stall)]
fn split_brain_ends_although_frames_are_reflected() {
    let lab = start("vsplit", VIRTUAL_MAC_TOML);
    lab.pin_gateways_to_virtual_mac().unwrap();
    lab.heal_links().unwrap();
    for segment in ["outside", "inside"] {
        for node in ["node1", "node2"] {
            lab.segment(segment)
                .unwrap()
                .ip(&format!("link set {node} type bridge_slave hairpin on"))
                .unwrap();
        }
    }
    let (flow, monitors) = (
        lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(10)),
        lab.monitor_gateways(GatewayMode::VirtualMac).unwrap(),
    );
    let has_stepped_down =
        || lab.member(1).tidegate(&["status"]).unwrap().stdout.contains("serves no virtual addresses");
    // The active node relies on probes only if a standby's probe has shown that they work.
    sleep(Duration::from_millis(2_500));
    for peer in [2, WITNESS] {
        lab.change_link(1, peer, LinkChange::CUT).unwrap();
    }
    wait_until("node2 takes over, and node1 steps down", || {
        active_node(lab.member(2)) == Some(2) && has_stepped_down()
    });
    for (monitor, addresses) in &monitors {
        let conflict = monitor.longest_conflict(addresses[0], Duration::from_millis(500));
        assert!(conflict < Duration::from_millis(1_800), "{conflict:?}");
    }

    lab.member(2).kill().unwrap();
    wait_until("node1 takes over", || !has_stepped_down());
    for _ in 0..8 {
        sleep(Duration::from_millis(500));
        assert!(!has_stepped_down(), "node1 takes its own frames for a peer's");
    }
    flow.wait_arrival(WAIT_TIMEOUT).unwrap();
}

#[lab_test(repeat_after_stall)]
fn tunnel_works_through_virtual_mac() {
    let site = WireGuardLab::start("vmacwg", "");
    let lab = &site.lab;
    let text = lab.member(1).run_checked(&["policy", "export"]).unwrap();
    let with_key = |key: &str| text.replace("[[group]]\n", &format!("[[group]]\n{key}"));
    let own_mac = lab.member(2).netns().ip("-br link show inside").unwrap();
    let own_mac = own_mac.split_whitespace().nth(2).unwrap();
    let refused = apply_policy(lab.member(1), &with_key(&format!("virtual_mac.inside = '{own_mac}'\n")), &[])
        .unwrap_err();
    assert!(refused.code == Some(4) && refused.stderr.contains("node node2"), "{refused:?}");

    apply_policy(lab.member(1), &with_key(VIRTUAL_MAC_TOML), &[]).unwrap();
    lab.pin_gateways_to_virtual_mac().unwrap();
    let host = lab.add_vpn_client_host("peer", 21).unwrap();
    let peer = site.start_peer_on(host, "peer", &[], str::to_owned);
    for node in [1, 2] {
        make_active(lab, node);
        // The standby relays the replies to the virtual MAC address.
        let standby = lab.plan().links[1].node_ipv4(3 - node);
        lab.server().ip(&format!("route replace default via {standby}")).unwrap();
        wait_until("the peer reaches the server", || ping_once(peer.netns(), &[SERVER_IP]));
    }
}

#[lab_test]
fn bridge_uses_its_own_address() {
    let lab = start_lab("vbridge", |spec| spec.policy = Some(policy(VIRTUAL_MAC_TOML).replace(SERVICE, "")));
    let (member, node) = (lab.member(1), lab.member(1).netns());
    member.terminate().unwrap();
    assert!(member.tidegate(&["port", "release", "--yes"]).unwrap().success);
    let script = "ip link set outside down; ip link set outside name lower; ip address flush dev lower; \
        ip link add outside up type bridge; ip link set lower master outside up; ip address add 10.81.1.1/24 dev outside";
    assert!(run_in(Some(&node), "sh", &["-ec", script]).unwrap().success);
    member.start(&StopFlag::default()).unwrap();
    for (host, gateway, is_virtual) in
        [(lab.client(), GATEWAYS[0], false), (lab.server(), "10.81.2.254", true)]
    {
        wait_until(&format!("{gateway} answers pings"), || ping_once(&host, &[gateway]));
        assert_eq!(
            host.ip(&format!("neighbour show {gateway}")).unwrap().contains("00:00:5e:00:01:33"),
            is_virtual
        );
    }
    assert!(has_condition(member, "virtual_mac_unused"));
    member.run_checked(&["status"]).unwrap();
}
