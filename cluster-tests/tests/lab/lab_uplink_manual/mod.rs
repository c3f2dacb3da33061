//! Tests the policy and the uplinks of `docs/operating/two-uplinks.md`. Only addresses and interface names are
//! replaced.

mod chosen_hosts;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tidegate_lab::lab::{GatewayCredentials, PeerKeys, WireGuardGo};
use tidegate_lab::sys::{Netns, StopFlag};
use tidegate_lab::traffic::EchoStreams;

use crate::common::cluster::apply_policy;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::two_providers::{
    DefaultRoutes, FIRST_PROVIDER, PROVIDERS, Provider, REMOTE_ADDRESSES, SECOND_PROVIDER, TwoProviders,
    ZoneLayout,
};
use crate::common::{ATTEMPT_TIMEOUT, WAIT_TIMEOUT, lab_name_prefix, now, parse_ip, sleep, wait_until};

const MANUAL_PAGE: &str = include_str!("../../../../docs/operating/two-uplinks.md");
/// The page's other IPv4 target stays dead.
const PING_TARGETS: [&str; 2] = ["198.51.100.2", "2001:db8:ffff::1"];
/// Longer than a group takes to move because of a lost uplink.
const HANDOVER_TIME: Duration = Duration::from_secs(8);

/// The page's names and addresses, each with its counterpart in the lab. The order matters where one text is
/// a prefix of another.
const REPLACEMENTS: [(&str, &str); 14] = [
    ("wan1", FIRST_PROVIDER.interface),
    ("192.0.2.254", FIRST_PROVIDER.gateways[0]),
    ("2001:db8:a::fe", FIRST_PROVIDER.gateways[1]),
    ("192.0.2.100", FIRST_PROVIDER.public_addresses[0]),
    ("2001:db8:a::100", FIRST_PROVIDER.prefix_next_hop),
    ("203.0.113.254", SECOND_PROVIDER.gateways[0]),
    ("2001:db8:b::fe", SECOND_PROVIDER.gateways[1]),
    ("203.0.113.100", SECOND_PROVIDER.public_addresses[0]),
    ("2001:db8:b::100", SECOND_PROVIDER.prefix_next_hop),
    (r#""10.1.0.1", "fd00:1::1""#, r#""10.81.2.254", "fd81:2::254""#),
    ("10.1.0.10", "10.81.2.10"),
    ("10.1.0.20", "10.81.2.10"),
    ("fd00:1::20", "fd81:2::10"),
    ("fd00:1::", "fd81:2::"),
];

/// Returns the first code block after `heading`, adapted to the lab.
fn code_block(heading: &str) -> String {
    let block = MANUAL_PAGE.split_once(heading).unwrap().1.split("```").nth(1).unwrap();
    REPLACEMENTS
        .iter()
        .fold(block.split_once('\n').unwrap().1.to_owned(), |text, (page, lab)| text.replace(page, lab))
}

fn policy_without_uplinks() -> String {
    // The longer heartbeat interval prevents false failovers on a busy machine.
    code_block("## Policy") + "\n[replication]\nheartbeat_interval_ms = 100\n"
}

fn policy() -> String {
    policy_without_uplinks() + &code_block("## Uplinks").replace("targets =", "hold_s = 1\ntargets =")
}

fn start_site(test_name: &str, policy: &str) -> TwoProviders {
    let site = TwoProviders::start(test_name, ZoneLayout::TwoZones, DefaultRoutes::Absent);
    for target in PING_TARGETS {
        site.internet().ip(&format!("address add {target} dev lo")).unwrap();
    }
    site.lab.member(1).netns().set_sysctl("net/ipv4/conf/all/rp_filter", "1").unwrap();
    site.apply_policy(policy);
    for node in [1, 2] {
        wait_states(&site, node, ["up"; 4]);
    }
    site
}

/// Waits for the IPv4 and IPv6 states of the first provider, and then of the second.
fn wait_states(site: &TwoProviders, node: u32, expected: [&str; 4]) {
    wait_until(&format!("the uplinks of node{node} are {expected:?}"), || {
        let status = status(site, node);
        (0..4).all(|index| status["uplinks"][index]["state"] == expected[index])
    });
}

fn status(site: &TwoProviders, node: u32) -> serde_json::Value {
    site.lab.member(node).status().unwrap_or_default()
}

fn wait_condition(site: &TwoProviders, code: &str) {
    wait_until(code, || status(site, 1)["conditions"].to_string().contains(&format!("\"{code}\"")));
}

/// Returns the routes and rules that the daemon of node 1 owns.
fn owned_routes(site: &TwoProviders) -> String {
    let show = |command| site.lab.member(1).netns().ip(command).unwrap();
    ["route show table all proto 74", "-4 rule show iif lo", "-6 rule show iif lo"].map(show).concat()
}

fn open_streams(site: &TwoProviders) -> EchoStreams {
    let server = SocketAddr::new(REMOTE_ADDRESSES[0], 7000);
    EchoStreams::open(&site.inside(), &site.internet(), server, 10, Duration::from_millis(250)).unwrap()
}

/// Returns a TCP connection from `client` to `server`, or `None` if the attempt fails.
fn connect(client: &Netns, server: SocketAddr) -> Option<TcpStream> {
    client.run(|| TcpStream::connect_timeout(&server, ATTEMPT_TIMEOUT)).unwrap().ok()
}

/// Returns the source addresses with which 20 new connections arrive, unless one fails.
fn public_sources(site: &TwoProviders, client: &Netns, remote: IpAddr) -> Option<BTreeSet<IpAddr>> {
    let source = |_| {
        let listener = site.internet().run(|| TcpListener::bind((remote, 0))).unwrap().unwrap();
        let _connection = connect(client, listener.local_addr().unwrap())?;
        Some(listener.accept().unwrap().1.ip())
    };
    (0..20).map(source).collect()
}

/// Waits until new connections use exactly `providers`, and the node's own connections work too.
fn wait_providers_in_use(site: &TwoProviders, providers: &[Provider]) {
    for (family, remote) in REMOTE_ADDRESSES.into_iter().enumerate() {
        let expected = providers.iter().map(|provider| parse_ip(provider.public_addresses[family])).collect();
        wait_until(&format!("new connections come from {expected:?}"), || {
            public_sources(site, &site.inside(), remote).as_ref() == Some(&expected)
        });
        wait_until("the node can connect", || {
            public_sources(site, &site.lab.member(1).netns(), remote).is_some()
        });
    }
}

fn wait_web_server_on_both_providers(site: &TwoProviders) {
    for (family, server) in site.inside_addresses().into_iter().enumerate() {
        let _listener: TcpListener = site.inside().run(|| TcpListener::bind((server, 443))).unwrap().unwrap();
        for provider in PROVIDERS {
            let public: SocketAddr = SocketAddr::new(parse_ip(provider.public_addresses[family]), 443);
            // Replies to the gateway's own address would take the connected route, so the client uses the
            // remote address.
            let (gateway, client): (&str, IpAddr) = (provider.gateway_interface, REMOTE_ADDRESSES[family]);
            let next_hop: &str = [provider.public_addresses[0], provider.prefix_next_hop][family];
            let route: String =
                format!("route replace {} via {next_hop} dev {gateway} src {client}", public.ip());
            site.internet().ip(&route).unwrap();
            wait_until(&format!("{public} accepts a connection"), || {
                connect(&site.internet(), public).is_some()
            });
        }
    }
}

/// Fails if a silent provider stays in use or never returns, if its failure affects the other provider, or if the
/// routes do not follow the policy.
#[lab_test]
fn shared_uplinks_follow_probes_and_policy() {
    let policy = policy().replace("priority = 2", "weight = 2");
    let site = start_site("manshare", &policy);
    let node = site.lab.member(1);
    wait_providers_in_use(&site, &PROVIDERS);
    let healthy_routes = owned_routes(&site);

    site.set_connectivity(SECOND_PROVIDER, false);
    let failed_at = now();
    wait_states(&site, 1, ["up", "up", "down", "down"]);
    wait_providers_in_use(&site, &[FIRST_PROVIDER]);
    println!("the provider was avoided after {:.1?}", failed_at.elapsed());
    wait_condition(&site, "uplink_down");
    let (streams, routes) = (open_streams(&site), owned_routes(&site));
    node.terminate().unwrap();
    node.spawn().unwrap();
    wait_until("the restarted node has probed", || {
        assert_eq!(owned_routes(&site), routes);
        status(&site, 1)["uplinks"][0]["state"] == "up"
    });
    site.set_connectivity(SECOND_PROVIDER, true);
    wait_providers_in_use(&site, &PROVIDERS);
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
    assert_eq!(site.foreign_source_drops(), 0);
    assert!(node.tidegate(&["events"]).unwrap().stdout.contains("uplink provider2 (IPv6) is down"));

    apply_policy(node, &policy.replace(FIRST_PROVIDER.gateways[0], "10.99.0.1"), &["--confirm-within", "5s"])
        .unwrap();
    wait_until("the wrong gateway has a route", || owned_routes(&site).contains("10.99.0.1"));
    wait_until("the routes return with the policy", || owned_routes(&site) == healthy_routes);

    node.netns().ip("route add default via 10.81.1.10").unwrap();
    wait_condition(&site, "uplink_routes");
    site.apply_policy(&policy_without_uplinks());
    wait_until("the routes go with their uplinks", || owned_routes(&site).is_empty());
    wait_until("the override is no longer reported", || {
        !status(&site, 1).to_string().contains("uplink_routes")
    });
    sleep(Duration::from_secs(2));
    node.netns().ip("route del default via 10.81.1.10").unwrap();
    wait_condition(&site, "default_route_lost");
}

/// Fails if mistaken probes break a connection or a port forward, or if a group moves to a node that cannot show
/// that it reaches the provider, or stays on the only node that has lost it.
#[lab_test]
fn groups_move_only_to_a_working_uplink() {
    let site = start_site("manbackup", &policy());
    wait_providers_in_use(&site, &[FIRST_PROVIDER]);
    let (streams, standby) = (open_streams(&site), site.lab.member(2).netns());

    standby.ip("address del 10.81.1.2/24 dev outside").unwrap();
    site.run_nft("add rule inet providers outage_outside meta l4proto { icmp, icmpv6 } drop");
    wait_states(&site, 1, ["down", "down", "up", "up"]);
    wait_states(&site, 2, ["unknown", "down", "up", "up"]);
    wait_providers_in_use(&site, &[SECOND_PROVIDER]);
    wait_web_server_on_both_providers(&site);
    sleep(HANDOVER_TIME);
    assert_eq!(active_node(site.lab.member(1)), Some(1));
    make_active(&site.lab, 2);
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();

    standby.ip("address add 10.81.1.2/24 dev outside").unwrap();
    site.set_connectivity(FIRST_PROVIDER, true);
    for node in [1, 2] {
        wait_states(&site, node, ["up"; 4]);
    }
    let link = standby.ip("-brief link show outside").unwrap();
    let mac = link.split_whitespace().nth(2).unwrap();
    site.run_nft(&format!(
        "add rule inet providers from_site ether saddr {mac} ip daddr 198.51.100.0/24 drop"
    ));
    wait_until("the group moves", || active_node(site.lab.member(1)) == Some(1));
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
}

/// Fails if an idle tunnel stays on a silent provider, or on the backup line after the provider's return.
#[lab_test]
fn wireguard_follows_the_working_uplink() {
    let site = start_site("manwg", &policy());
    let credentials =
        GatewayCredentials::new(&format!("{}manwg", lab_name_prefix(std::process::id()))).unwrap();
    for node in [2, 1].map(|number| site.lab.member(number)) {
        let config = std::fs::read_to_string(&node.plan().config_path).unwrap();
        std::fs::write(&node.plan().config_path, config + &credentials.wireguard_node_config()).unwrap();
        node.terminate().unwrap();
        node.start(&StopFlag::default()).unwrap();
    }
    let (keys, gateway_policy) = (PeerKeys::new().unwrap(), credentials.wireguard_policy());
    let tables = &gateway_policy[gateway_policy.find("[wireguard]").unwrap()..];
    let gateway_key = tables.split("public_key = \"").nth(1).unwrap().split('"').next().unwrap();
    let config = format!(
        "[Interface]\nPrivateKey = {}\nListenPort = 51820\nAddress = 10.98.0.7/32\nMTU = 1280\n\
[Peer]\nPublicKey = {gateway_key}\nAllowedIPs = 10.81.2.0/24\n",
        tidegate_rules::PublicKey(keys.private.0)
    );
    let peer = WireGuardGo::start(&site.internet(), &credentials.file_path("."), &config).unwrap();
    site.apply_policy(&format!(
        "{}{tables}{}endpoint = \"{}\"\nkeepalive = 600\n",
        policy().replace("zone = [", "zone = [{ name = \"tunnel\" }, "),
        keys.peer_toml("branch", "10.98.0.7"),
        REMOTE_ADDRESSES[0]
    ));
    for (is_connected, provider) in [(true, FIRST_PROVIDER), (false, SECOND_PROVIDER), (true, FIRST_PROVIDER)]
    {
        site.set_connectivity(FIRST_PROVIDER, is_connected);
        let changed_at = now();
        wait_until(&format!("the tunnel uses {}", provider.interface), || {
            let shown =
                tidegate_lab::sys::run_in(Some(&site.internet()), "wg", &["show", &peer.device, "endpoints"]);
            shown.unwrap().stdout.contains(provider.public_addresses[0])
        });
        println!("the tunnel used {} after {:.1?}", provider.interface, changed_at.elapsed());
    }
}

/// Fails if the active node does not probe from the virtual address, if a standby without a public address raises an
/// alarm or prefers a dead line, or if a static neighbour entry counts as an answer.
#[lab_test]
fn probes_need_only_the_virtual_address() {
    let site = start_site("manone", &policy());
    for node in [1, 2] {
        site.lab.member(node).netns().ip("-4 address flush dev outside").unwrap();
    }
    site.lab.member(2).netns().ip("address add 192.168.7.2/30 dev outside").unwrap();
    wait_states(&site, 2, ["unknown", "up", "up", "up"]);
    site.set_connectivity(FIRST_PROVIDER, false);
    wait_states(&site, 1, ["down", "down", "up", "up"]);
    wait_until("the standby avoids the line", || status(&site, 2)["uplinks"][0]["in_use"] == false);
    make_active(&site.lab, 2);
    site.set_connectivity(FIRST_PROVIDER, true);
    wait_states(&site, 2, ["up"; 4]);
    wait_states(&site, 1, ["unknown", "up", "up", "up"]);

    let node = site.lab.member(2);
    node.netns().ip("neighbour add 10.82.1.99 lladdr 02:00:00:00:00:99 dev wan2 nud permanent").unwrap();
    site.apply_policy(
        &(policy()
            + "[[uplink]]\nname = 'absent'\ninterface = 'wan2'\ngateway = '10.82.1.99'\npriority = 3\n"),
    );
    wait_until("the gateway's state is unknown", || {
        status(&site, 2)["uplinks"][4]["reason"].to_string().contains("static neighbour entry")
    });
}
