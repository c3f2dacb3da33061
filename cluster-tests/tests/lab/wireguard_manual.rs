//! Runs the policy fragments and commands of the manual's WireGuard recipes, unchanged.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use ipnet::IpNet;
use tidegate_lab::lab::WireGuardGo;
use tidegate_lab::sys::Netns;

use crate::common::wireguard::{SERVER_IP, WireGuardLab, ping_once};
use crate::common::{ATTEMPT_TIMEOUT, wait_for, wait_until};

const MANUAL_PAGE: &str = include_str!("../../../docs/operating/wireguard.md");
const FULL_TUNNEL_HEADING: &str = "## Send all traffic through WireGuard";
const SITES_HEADING: &str = "## Site-to-site tunnels";
/// The IPv6 prefix that the full-tunnel recipe expects the provider to route to the cluster.
const PUBLIC_PREFIX: &str = "2001:db8:1:98::/64";

/// Returns the code block with the given index after `heading`.
fn code_block(heading: &str, index: usize) -> &'static str {
    tidegate_lab::manual::code_block(MANUAL_PAGE, heading, index).unwrap()
}

/// Runs an `add-peer` command line of the manual, and starts a peer in `netns` with the file that it prints.
fn start_peer(fixture: &WireGuardLab, command: &str, netns: &Netns) -> WireGuardGo {
    let command = command.lines().find(|line| line.starts_with("tidegate ")).unwrap();
    let arguments: Vec<&str> = command.split_whitespace().skip(1).take_while(|word| *word != ">").collect();
    let added = fixture.lab.member(1).tidegate(&arguments).unwrap();
    assert!(added.success, "{added:?}");
    WireGuardGo::start(netns, &fixture.credentials.file_path("."), &added.stdout).unwrap()
}

/// Connects from `client` to `address` in `server`, and returns the source address that the server sees.
fn observed_source(client: &Netns, server: &Netns, address: &str) -> IpAddr {
    let address: SocketAddr = address.parse().unwrap();
    let listener: TcpListener = server.run(|| TcpListener::bind(address).unwrap()).unwrap();
    let _stream: TcpStream = wait_for("the peer connects", || {
        client.run(|| TcpStream::connect_timeout(&address, ATTEMPT_TIMEOUT).ok()).unwrap()
    });
    listener.accept().unwrap().1.ip()
}

/// Fails if the recipe omits the rule, either NAT entry or either default route. The lab's client acts as the
/// provider's router and as a server on the Internet.
#[lab_test]
fn full_tunnel_recipe_reaches_the_internet() {
    let fixture = WireGuardLab::start("wgfull", "");
    let internet: Netns = fixture.lab.client();
    internet.ip("address add 198.51.100.1/32 dev lo").unwrap();
    internet.ip("address add 2001:db8:ffff::1/128 dev lo nodad").unwrap();
    internet.ip(&format!("route replace {PUBLIC_PREFIX} via fd81:1::254")).unwrap();
    for number in [1, 2] {
        let node: Netns = fixture.lab.member(number).netns();
        node.ip("route replace default via 10.81.1.10").unwrap();
        node.ip("-6 route replace default via fd81:1::10").unwrap();
    }
    let recipe: String = [0, 2].map(|index| code_block(FULL_TUNNEL_HEADING, index)).concat();
    // The lab's policy ends in `[wireguard]`. As in the manual's setup, `routes` names only the inside network.
    fixture.edit_policy(|policy| format!("{policy}routes = \"10.81.2.0/24\"\n{recipe}")).unwrap();

    // The peer's endpoint is on its own segment, so the default routes into the tunnel cause no loop.
    let host = fixture.lab.add_vpn_client_host("ann", 21).unwrap();
    let _peer = start_peer(&fixture, code_block(FULL_TUNNEL_HEADING, 1), host.netns());
    assert_eq!(observed_source(host.netns(), &internet, "198.51.100.1:80").to_string(), "10.81.1.254");
    let source: IpAddr = observed_source(host.netns(), &internet, "[2001:db8:ffff::1]:80");
    assert!(PUBLIC_PREFIX.parse::<IpNet>().unwrap().contains(&source), "{source}");
}

/// Fails if the recipe uses a zone that it does not declare, or omits a rule for either direction.
#[lab_test]
fn site_recipe_connects_both_directions() {
    let fixture = WireGuardLab::start("wgbranch", "");
    let recipe: &str = code_block(SITES_HEADING, 0);
    fixture.edit_policy(|policy| format!("{policy}routes = \"10.81.2.0/24\"\n{recipe}")).unwrap();
    let router = fixture.lab.add_vpn_client_host("site", 21).unwrap();
    let desk = router.add_host_behind("desk", "10.20.0").unwrap();
    let _peer = start_peer(&fixture, code_block(SITES_HEADING, 1), router.netns());
    wait_until("the site reaches the server", || ping_once(desk.netns(), &[SERVER_IP]));
    wait_until("the server reaches the site", || ping_once(&fixture.lab.server(), &["10.20.0.2"]));
}
