//! WireGuard never grants more than the policy says, and never sends a tunnel's traffic in the clear.

use std::net::UdpSocket;

use serde_json::json;
use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::PacketSocket;

use crate::common::wireguard::WireGuardLab;
use crate::common::{WAIT_TIMEOUT, wait_until};

/// Addresses of a host at the site and of a roaming peer, in IPv4 and IPv6.
const TUNNEL_DESTINATIONS: [&str; 4] = ["10.20.0.5:514", "[fd20::5]:514", "10.98.0.77:514", "[fd98::77]:514"];

fn try_send(from: &Netns, to: &str, text: &str) -> bool {
    let local = if to.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" };
    from.run(|| UdpSocket::bind(local).unwrap().send_to(text.as_bytes(), to).is_ok()).unwrap()
}

#[lab_test]
fn own_packets_to_tunnel_prefixes_never_leave() {
    let fixture = WireGuardLab::start("wgleak", "");
    fixture.add_peer("site", &["--network", "10.20.0.0/16", "--network", "fd20::/48"]);
    for number in [1, 2] {
        let node = fixture.lab.member(number).netns();
        node.ip("route replace default via 10.81.1.10").unwrap();
        node.ip("-6 route replace default via fd81:1::10").unwrap();
        // Neither a more specific route nor another table may lead around the tunnel.
        node.ip("route add 10.20.0.0/24 via 10.81.1.10").unwrap();
        node.ip("route add default via 10.81.1.10 table 100").unwrap();
        node.ip("rule add priority 100 to 10.98.0.0/16 table 100").unwrap();
        // The active node sends these packets into the tunnels, and the standby refuses them.
        wait_until("the node has routes for the site", || {
            let routes = node.ip("route show table all").unwrap();
            ["10.20.0.0/16", "fd20::/48"].iter().all(|it| routes.contains(&format!("unreachable {it}")))
        });
    }
    let uplink = PacketSocket::open(&fixture.lab.client(), &fixture.lab.plan().client.ifname).unwrap();
    let assert_no_cleartext = |number: u32| {
        let node = fixture.lab.member(number).netns();
        TUNNEL_DESTINATIONS.iter().for_each(|to| _ = try_send(&node, to, "cleartext"));
        // These take the same path, so they arrive after anything that has leaked.
        for control in ["10.21.0.5:514", "[fd21::5]:514"] {
            assert!(try_send(&node, control, "control"));
            let frames = std::iter::from_fn(|| uplink.receive(WAIT_TIMEOUT).unwrap()).take(100_000);
            let mut test_frames =
                frames.filter(|frame| frame.ends_with(b"cleartext") || frame.ends_with(b"control"));
            assert!(test_frames.next().unwrap().ends_with(b"control"), "node {number} has sent cleartext");
        }
    };
    [1, 2].into_iter().for_each(assert_no_cleartext);

    let member = fixture.lab.member(3 - fixture.active_node());
    let node = member.netns();
    node.ip("route flush table 7400").unwrap();
    node.ip("-6 rule del priority 50").unwrap();
    wait_until("the routes are restored", || {
        TUNNEL_DESTINATIONS.iter().all(|to| !try_send(&node, to, "early"))
    });
    // A management network inside the site's prefix stays reachable.
    node.ip("link add mgmt up type veth peer name mgmt-peer").unwrap();
    node.ip("address add 10.20.9.1/24 dev mgmt").unwrap();
    wait_until("the management network is exempt", || try_send(&node, "10.20.9.2:514", "local"));

    fixture.edit_policy(|policy| policy.replace("10.20.0.0/16", "10.22.0.0/16")).unwrap();
    wait_until("the old prefix is released", || try_send(&node, TUNNEL_DESTINATIONS[0], "released"));
    member.kill().unwrap();
    assert!(!try_send(&node, "10.22.0.5:514", "stopped"), "the routes must outlive the daemon");
    assert!(member.tidegate(&["port", "release"]).unwrap().success);
    assert!(try_send(&node, "10.22.0.5:514", "released"));
    assert!(!(node.ip("rule").unwrap() + &node.ip("-6 route show table all").unwrap()).contains("7400"));
}

#[lab_test]
fn add_peer_respects_commit_confirm_lists_and_blocks() {
    let fixture = WireGuardLab::start("wgadd", "[[address_list]]\nname = \"admins\"\n");
    let node = fixture.lab.member(1);
    let run_checked = |arguments: &[&str]| {
        let output = node.tidegate(arguments).unwrap();
        assert!(output.success, "{output:?}");
        output.stdout
    };
    let unconfirmed_policy =
        node.write_file("trial.toml", &(run_checked(&["policy", "export"]) + "# trial\n")).unwrap();
    run_checked(&["policy", "apply", unconfirmed_policy.to_str().unwrap(), "--confirm-within", "1h"]);
    let refused = node.tidegate(&["gateway", "add-peer", "ann", "--apply", "--yes"]).unwrap();
    assert!(refused.code == Some(4) && refused.stderr.contains("policy confirm"), "{refused:?}");
    assert!(refused.stdout.is_empty() && !run_checked(&["policy", "export"]).contains("\"ann\""));
    run_checked(&["policy", "confirm"]);

    run_checked(&["list", "add", "admins", "10.98.0.1", "10.0.0.0/8"]);
    run_checked(&["block", "10.98.0.2/31", "--yes"]);
    assert_eq!(fixture.add_peer("ann", &[])["addresses"], json!(["10.98.0.4", "fd98::1"]));
}
