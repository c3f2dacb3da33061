//! Tests WireGuard over paths whose MTU is too small for full-size tunnel packets.

use crate::common::wait_until;
use crate::common::wireguard::{SERVER_IP, WireGuardLab, WireGuardPeer, ping_once};
use tidegate_lab::lab::VpnClientHost;

/// The network behind the narrow link, and its router, for IPv4 and IPv6.
const ROUTES: [&str; 2] = ["192.168.7.0/24 via 10.81.1.21", "fd81:7::/64 via fd81:1::21"];

fn set_node_routes(fixture: &WireGuardLab, options: &str) {
    for node in [1, 2] {
        for route in ROUTES {
            fixture.lab.member(node).netns().ip(&format!("route replace {route}{options}")).unwrap();
        }
    }
}

/// Starts a peer behind a link of 1,300 bytes that connects to `endpoint`. Returns its router as well.
fn start_peer_behind_narrow_link(fixture: &WireGuardLab, endpoint: &str) -> (VpnClientHost, WireGuardPeer) {
    let router = fixture.lab.add_vpn_client_host("rt", 21).unwrap();
    let host = router.add_host_behind("ph", "192.168.7").unwrap();
    router.netns().set_sysctl("net/ipv6/conf/all/forwarding", "1").unwrap();
    for (netns, device, number) in [(router.netns(), "ph", 1), (host.netns(), "eth0", 2)] {
        netns.ip(&format!("link set {device} mtu 1300")).unwrap();
        netns.ip(&format!("address add fd81:7::{number}/64 dev {device} nodad")).unwrap();
    }
    host.netns().ip("route add ::/0 via fd81:7::1").unwrap();
    set_node_routes(fixture, "");
    let peer = fixture.start_peer_on(host, "phone", &[], |file| {
        let old_line = file.lines().find(|line| line.starts_with("Endpoint")).unwrap();
        file.replace(old_line, &format!("Endpoint = {endpoint}"))
    });
    wait_until("small packets pass", || ping_once(peer.netns(), &[SERVER_IP]));
    (router, peer)
}

/// Returns true if a packet of the tunnel's full MTU passes in both directions.
fn ping_full_size(peer: &WireGuardPeer) -> bool {
    ping_once(peer.netns(), &["-M", "do", "-s", "1252", SERVER_IP])
}

/// Fails if the gateway sets DF, does not reassemble, or drops packets that exceed its own egress MTU.
#[lab_test]
fn large_packets_cross_narrow_ipv4_path() {
    let fixture = WireGuardLab::start("wgmtu4", "");
    let (_router, peer) = start_peer_behind_narrow_link(&fixture, "10.81.1.254:51820");
    wait_until("the router fragments large packets", || ping_full_size(&peer));

    set_node_routes(&fixture, " mtu 1280");
    wait_until("the node fragments large packets", || {
        let metrics = || fixture.lab.member(fixture.active_node()).metrics().unwrap();
        ping_full_size(&peer) && metrics().sum("tidegate_fragmented_packets_total", &[]).unwrap() as u64 > 0
    });
}

/// Fails if the gateway does not reassemble, or ignores the MTU of a router or of its own route.
#[lab_test]
fn large_packets_cross_narrow_ipv6_path() {
    let fixture = WireGuardLab::start("wgmtu6", "");
    let (_router, peer) = start_peer_behind_narrow_link(&fixture, "[fd81:1::254]:51820");
    wait_until("the gateway learns the path MTU", || ping_full_size(&peer));
    let errors = fixture.drop_count("too_big");
    assert!(errors > 0);

    set_node_routes(&fixture, " mtu 1280");
    wait_until("the gateway learns its route's MTU", || {
        ping_full_size(&peer) && fixture.drop_count("too_big") > errors
    });
}
