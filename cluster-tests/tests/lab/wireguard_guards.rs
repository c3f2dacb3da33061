//! WireGuard never grants more than the policy says, and never sends a tunnel's traffic in the clear.

use std::net::UdpSocket;

use serde_json::json;
use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::RawWire;

use crate::common::wireguard::WireGuardLab;
use crate::common::{PATIENCE, until};

/// Addresses of a host at the site and of a roaming peer, in IPv4 and IPv6.
const IN_TUNNELS: [&str; 4] = ["10.20.0.5:514", "[fd20::5]:514", "10.98.0.77:514", "[fd98::77]:514"];

fn send(from: &Netns, to: &str, text: &str) -> bool {
    let local = if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" };
    from.run(|| UdpSocket::bind(local).unwrap().send_to(text.as_bytes(), to).is_ok()).unwrap()
}

#[lab_test]
fn own_packets_to_tunnel_prefixes_never_leave() {
    let it = WireGuardLab::start("wgleak", "");
    it.add_peer("site", &["--network", "10.20.0.0/16", "--network", "fd20::/48"]);
    for number in [1, 2] {
        let node = it.lab.at(number).netns();
        node.ip("route replace default via 10.81.1.10").unwrap();
        node.ip("-6 route replace default via fd81:1::10").unwrap();
        // Neither a more specific route nor another table may lead around the tunnel.
        node.ip("route add 10.20.0.0/24 via 10.81.1.10").unwrap();
        node.ip("route add default via 10.81.1.10 table 100").unwrap();
        node.ip("rule add priority 100 to 10.98.0.0/16 table 100").unwrap();
        until("the site is unreachable", || IN_TUNNELS.iter().all(|to| !send(&node, to, "early")));
    }
    let uplink = RawWire::open(&it.lab.client(), &it.lab.plan().client.ifname).unwrap();
    let assert_no_cleartext = |number: u32| {
        let node = it.lab.at(number).netns();
        IN_TUNNELS.iter().for_each(|to| _ = send(&node, to, "cleartext"));
        // These take the same path, so they arrive after anything that has leaked.
        for control in ["10.21.0.5:514", "[fd21::5]:514"] {
            assert!(send(&node, control, "control"));
            let frames = std::iter::from_fn(|| uplink.receive(PATIENCE).unwrap()).take(100_000);
            let mut ours =
                frames.filter(|frame| frame.ends_with(b"cleartext") || frame.ends_with(b"control"));
            assert!(ours.next().unwrap().ends_with(b"control"), "node {number} has sent cleartext");
        }
    };
    [1, 2].into_iter().for_each(assert_no_cleartext);

    let (member, node) = (it.lab.at(2), it.lab.at(2).netns());
    node.ip("route flush table 7400").unwrap();
    node.ip("-6 rule del priority 50").unwrap();
    until("the routes are restored", || IN_TUNNELS.iter().all(|to| !send(&node, to, "early")));
    // A management network inside the site's prefix stays reachable.
    node.ip("link add mgmt up type veth peer name mgmt-peer").unwrap();
    node.ip("address add 10.20.9.1/24 dev mgmt").unwrap();
    until("the management network is exempt", || send(&node, "10.20.9.2:514", "local"));

    it.edit(|policy| policy.replace("10.20.0.0/16", "10.22.0.0/16")).unwrap();
    until("the old prefix is released", || send(&node, IN_TUNNELS[0], "released"));
    member.kill().unwrap();
    assert!(!send(&node, "10.22.0.5:514", "stopped"), "the routes must outlive the daemon");
    assert!(member.tidegate(&["port", "release"]).unwrap().success);
    assert!(send(&node, "10.22.0.5:514", "released"));
    assert!(!(node.ip("rule").unwrap() + &node.ip("-6 route show table all").unwrap()).contains("7400"));
}

#[lab_test]
fn add_peer_respects_trials_lists_and_blocks() {
    let it = WireGuardLab::start("wgadd", "[[address_list]]\nname = \"admins\"\n");
    let node = it.lab.at(1);
    let succeeds = |arguments: &[&str]| {
        let output = node.tidegate(arguments).unwrap();
        assert!(output.success, "{output:?}");
        output.stdout
    };
    let trial = node.file("trial.toml", &(succeeds(&["policy", "export"]) + "# trial\n")).unwrap();
    succeeds(&["policy", "apply", trial.to_str().unwrap(), "--confirm-within", "1h"]);
    let refused = node.tidegate(&["gateway", "add-peer", "ann", "--apply", "--yes"]).unwrap();
    assert!(refused.code == Some(4) && refused.stderr.contains("policy confirm"), "{refused:?}");
    assert!(refused.stdout.is_empty() && !succeeds(&["policy", "export"]).contains("\"ann\""));
    succeeds(&["policy", "confirm"]);

    succeeds(&["list", "add", "admins", "10.98.0.1", "10.0.0.0/8"]);
    succeeds(&["block", "10.98.0.2/31", "--yes"]);
    assert_eq!(it.add_peer("ann", &[])["addresses"], json!(["10.98.0.4", "fd98::1"]));
}
