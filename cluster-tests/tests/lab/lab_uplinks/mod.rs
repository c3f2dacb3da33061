//! Tests a site with two uplinks: which provider a session uses, and what happens when a provider fails.

mod traffic;

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tidegate_dataplane::engine::UPLINK_LOSS_GRACE_MS;
use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{Destination, TcpEcho, check_echo, connect};

use crate::common::ha_pair::{active_node, make_active, make_active_for_group};
use crate::common::replication::wait_in_sync;
use crate::common::two_providers::{
    DefaultRoutes, FIRST_PROVIDER, FORWARDED_PORT, PROVIDERS, Provider, REMOTE_ADDRESSES, SECOND_PROVIDER,
    TwoProviders, ZoneLayout,
};
use crate::common::{WAIT_TIMEOUT, now, parse_ip, sleep, start_lab, wait_for, wait_until};
use traffic::{Traffic, UdpFlows, observed_source};

/// The remote host's TCP and UDP port.
const ECHO_PORT: u16 = 7000;
/// Indexes into the fixture's address pairs.
const IPV4: usize = 0;
const IPV6: usize = 1;
const GRACE_PERIOD: Duration = Duration::from_millis(UPLINK_LOSS_GRACE_MS);

/// Records the provider's interface, family, protocol and source port of each flow to `ECHO_PORT`.
fn record_flows_at_providers(site: &TwoProviders) {
    let key = "iifname . meta nfproto . meta l4proto . th sport";
    site.run_nft(&format!(
        "add table inet flows
         add set inet flows seen {{ typeof {key}; flags dynamic; }}
         add chain inet flows record {{ type filter hook prerouting priority 0; }}
         add rule inet flows record meta l4proto {{ tcp, udp }} th dport {ECHO_PORT} add @seen {{ {key} }}"
    ));
}

/// Returns the recorded flows, such as `"eth0" . ipv4 . tcp . 54912`.
fn flows_at_providers(site: &TwoProviders) -> BTreeSet<String> {
    let listing = site.run_nft("list set inet flows seen");
    let elements = listing.split([',', '{', '}']).map(str::trim);
    elements.filter(|element| element.starts_with('"')).map(str::to_owned).collect()
}

fn remote_endpoint(family: usize) -> SocketAddr {
    SocketAddr::new(REMOTE_ADDRESSES[family], ECHO_PORT)
}

/// Starts the given numbers of connections and flows to the remote host in each family.
fn start_outbound_traffic(site: &TwoProviders, tcp_count: usize, udp_count: usize) -> [Traffic; 2] {
    [IPV4, IPV6].map(|family| {
        Traffic::start(&site.inside(), &site.internet(), remote_endpoint(family).into(), tcp_count, udp_count)
    })
}

fn assert_unbroken(site: &TwoProviders, traffic: &[Traffic], context: &str) {
    for traffic in traffic {
        traffic.assert_unbroken(context);
    }
    assert_eq!(site.foreign_source_drops(), 0, "{context}: a provider received a foreign source address");
}

/// Returns the families in which the second provider has a public address of its own.
fn families_with_two_addresses(layout: ZoneLayout) -> &'static [usize] {
    match layout {
        ZoneLayout::OneZone => &[IPV4],
        ZoneLayout::TwoZones => &[IPV4, IPV6],
    }
}

fn public_address(provider: Provider, family: usize) -> IpAddr {
    parse_ip(provider.public_addresses[family])
}

/// Changes the routes of the standby first, so that it never has a route that the active node has lost.
fn withdraw_routes(site: &TwoProviders, remaining: DefaultRoutes) {
    for node in [2, 1] {
        site.set_node_routes(node, remaining);
    }
}

/// Runs 200 TCP connections and 50 UDP flows, half of them over IPv6, through ten switchovers and ten kills
/// of the active node. In active/active, the other node has the second provider's addresses.
fn check_sessions_keep_uplinks(test_name: &str, layout: ZoneLayout, is_active_active: bool) {
    // The test has 450 sockets, and shares the process with other tests.
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    let site = TwoProviders::start(test_name, layout, DefaultRoutes::LoadSharing);
    if is_active_active {
        site.apply_policy(&site.policy_with_two_groups());
    }
    let arrange = |node: u32| match is_active_active {
        true => [(1, node), (2, 3 - node)]
            .into_iter()
            .for_each(|(group, node)| make_active_for_group(&site.lab, group, node)),
        false => make_active(&site.lab, node),
    };
    arrange(1);
    record_flows_at_providers(&site);
    let traffic = start_outbound_traffic(&site, 100, 25);
    let initial_flows = flows_at_providers(&site);
    assert_eq!(initial_flows.len(), 250, "each flow uses one provider: {initial_flows:?}");
    let kinds: BTreeSet<&str> = initial_flows.iter().map(|flow| flow.rsplit_once(" . ").unwrap().0).collect();
    assert_eq!(kinds.len(), 8, "both providers carry both protocols in both families: {kinds:?}");
    let assert_unchanged = |context: &str| {
        assert_unbroken(&site, &traffic, context);
        let flows = flows_at_providers(&site);
        let moved: Vec<&String> = flows.difference(&initial_flows).collect();
        assert!(moved.is_empty(), "{context}: flows changed their provider or port: {moved:?}");
    };

    for (round, target) in (1..=10).zip([2, 1].into_iter().cycle()) {
        arrange(target);
        assert_unchanged(&format!("switchover {round}"));
    }
    // From the second kill on, the node that takes over has restarted and has learned every session by resync.
    for round in 1..=10 {
        let active = wait_for("a node is active", || active_node(site.lab.member(1)));
        let (killed, survivor) = (site.lab.member(active), site.lab.member(3 - active));
        killed.kill().unwrap();
        wait_until("the standby takes over", || active_node(survivor) == Some(survivor.number()));
        assert_unchanged(&format!("kill {round}"));
        killed.start(&StopFlag::default()).unwrap();
        wait_in_sync(&site.lab);
        arrange(survivor.number());
    }
    assert_unchanged("at the end");
}

/// Fails if the node that takes over chooses a session's next hop anew. In this layout, only the providers'
/// records reveal such a change for IPv6.
#[lab_test]
fn sessions_keep_uplinks_in_one_zone() {
    check_sessions_keep_uplinks("upkeep1", ZoneLayout::OneZone, false);
}

/// Fails if the node that takes over chooses a session's next hop anew, and thereby another zone.
#[lab_test]
fn sessions_keep_uplinks_in_two_zones() {
    check_sessions_keep_uplinks("upkeep2", ZoneLayout::TwoZones, false);
}

/// Fails if a session whose two directions cross different nodes loses its uplink.
#[lab_test]
fn sessions_keep_uplinks_in_active_active() {
    check_sessions_keep_uplinks("upkeep3", ZoneLayout::TwoZones, true);
}

/// Connects from the remote host to the public addresses of the backup provider, and then to those of each
/// provider under load sharing. Each set of connections goes through a switchover.
fn check_replies_use_arrival_uplink(test_name: &str, layout: ZoneLayout) {
    let site = TwoProviders::start(test_name, layout, DefaultRoutes::Backup);
    let (internet, inside) = (site.internet(), site.inside());
    // Connect from the remote host's addresses. Replies to a gateway's address would use the connected route.
    let [remote_v4, remote_v6] = REMOTE_ADDRESSES;
    for provider in PROVIDERS {
        let Provider { gateway_interface, prefix, prefix_next_hop, .. } = provider;
        let address = public_address(provider, IPV4);
        internet.ip(&format!("route add {address} dev {gateway_interface} src {remote_v4}")).unwrap();
        internet.ip(&format!("route replace {prefix} via {prefix_next_hop} src {remote_v6}")).unwrap();
    }
    for (routes, provider, target) in [
        (DefaultRoutes::Backup, SECOND_PROVIDER, 2),
        (DefaultRoutes::LoadSharing, FIRST_PROVIDER, 1),
        (DefaultRoutes::LoadSharing, SECOND_PROVIDER, 2),
    ] {
        site.set_routes(routes);
        let start_traffic = |family: &usize| {
            let to = Destination {
                connect_address: SocketAddr::new(public_address(provider, *family), FORWARDED_PORT),
                listen_address: SocketAddr::new(site.inside_addresses()[*family], FORWARDED_PORT),
            };
            Traffic::start(&internet, &inside, to, 10, 10)
        };
        let traffic: Vec<Traffic> = families_with_two_addresses(layout).iter().map(start_traffic).collect();
        make_active(&site.lab, target);
        assert_unbroken(&site, &traffic, &format!("{routes:?}, through {}", provider.interface));
    }
}

/// Fails if the replies of a port forward follow the best route, or if the standby does not learn their
/// uplink.
#[lab_test]
fn replies_use_arrival_uplink_in_one_zone() {
    check_replies_use_arrival_uplink("upreply1", ZoneLayout::OneZone);
}

/// Fails if the replies of a port forward or of an IPv6 prefix follow the best route into another zone.
#[lab_test]
fn replies_use_arrival_uplink_in_two_zones() {
    check_replies_use_arrival_uplink("upreply2", ZoneLayout::TwoZones);
}

fn open_connection(site: &TwoProviders, family: usize) -> TcpStream {
    let mut stream = connect(&site.inside(), remote_endpoint(family), WAIT_TIMEOUT).unwrap();
    check_echo(&mut stream, b"hello", WAIT_TIMEOUT).unwrap();
    stream
}

/// Asserts that `session show` on both nodes names `provider` as the uplink of a connection.
fn assert_shown_uplink(site: &TwoProviders, stream: &TcpStream, provider: Provider) {
    let source = stream.local_addr().unwrap();
    let (address, port) = (source.ip().to_string(), source.port().to_string());
    let filter = ["--local", "--protocol", "tcp", "--source-prefix", &address, "--source-port", &port];
    for node in [1, 2].map(|number| site.lab.member(number)) {
        let session = wait_for("the node has the session", || node.sessions(&filter).unwrap().pop());
        let shown = node.json(&["session", "show", session["id"].as_str().unwrap(), "--local"]).unwrap();
        assert_eq!(shown["uplink"]["port"], provider.interface, "{shown}");
        assert_eq!(shown["uplink"]["gateway"], provider.gateways[usize::from(source.is_ipv6())], "{shown}");
    }
}

/// Withdraws the first provider's routes on both nodes, and then restores them.
fn check_withdrawal_moves_traffic(test_name: &str, layout: ZoneLayout) {
    let site = TwoProviders::start(test_name, layout, DefaultRoutes::Backup);
    let (internet, inside) = (site.internet(), site.inside());
    let _servers = [IPV4, IPV6].map(|family| TcpEcho::start(&internet, remote_endpoint(family)).unwrap());
    let flows =
        [IPV4, IPV6].map(|family| UdpFlows::start(&inside, &internet, remote_endpoint(family).into(), 5));
    let changes_address = |family: usize| families_with_two_addresses(layout).contains(&family);
    let assert_udp_used = |providers: &[Provider], context: &str| {
        for (family, flows) in flows.iter().enumerate() {
            let providers = if changes_address(family) { providers } else { &providers[..1] };
            let expected: Vec<IpAddr> =
                providers.iter().map(|provider| public_address(*provider, family)).collect();
            for sources in flows.wait_for_replies(context) {
                assert_eq!(sources.iter().map(SocketAddr::ip).collect::<Vec<_>>(), expected, "{context}");
            }
        }
    };
    assert_udp_used(&[FIRST_PROVIDER], "at the start");
    // The connections stay idle, so a reset can come only from the node.
    let mut streams = [IPV4, IPV6].map(|family| open_connection(&site, family));
    for stream in &streams {
        assert_shown_uplink(&site, stream, FIRST_PROVIDER);
    }

    withdraw_routes(&site, DefaultRoutes::OnlySecond);
    for (family, stream) in streams.iter_mut().enumerate() {
        if changes_address(family) {
            let result = stream.read(&mut [0; 1]).map_err(|error| error.kind());
            assert_eq!(result, Err(ErrorKind::ConnectionReset), "to {}", remote_endpoint(family));
            *stream = open_connection(&site, family);
        } else {
            // The public prefix is valid at both providers, so the connection moves without a reset.
            check_echo(stream, b"moved", WAIT_TIMEOUT).unwrap();
        }
    }
    assert_udp_used(&PROVIDERS, "after the withdrawal");
    assert_eq!(
        active_node(site.lab.member(1)),
        Some(1),
        "the group moved although both nodes lost the route"
    );

    site.set_routes(DefaultRoutes::Backup);
    for (family, remote) in REMOTE_ADDRESSES.into_iter().enumerate() {
        wait_until("new connections use the first provider again", || {
            observed_source(&inside, &internet, remote) == Some(public_address(FIRST_PROVIDER, family))
        });
    }
    for node in [1, 2] {
        make_active(&site.lab, node);
        assert_udp_used(&PROVIDERS, &format!("after the return, through node{node}"));
        for (family, stream) in streams.iter_mut().enumerate() {
            check_echo(stream, b"still here", WAIT_TIMEOUT).unwrap();
            assert_shown_uplink(&site, stream, PROVIDERS[usize::from(changes_address(family))]);
        }
    }
    assert_eq!(site.foreign_source_drops(), 0);
}

/// Fails if the IPv4 sessions of a failed provider hang instead of ending, if an IPv6 session ends although
/// the other provider accepts its prefix, or if IPv4 sessions move back when the provider returns.
#[lab_test]
fn withdrawal_moves_traffic_in_one_zone() {
    check_withdrawal_moves_traffic("upgone1", ZoneLayout::OneZone);
}

/// Fails if the sessions of a failed provider hang instead of ending, or if sessions move back when the
/// provider returns.
#[lab_test]
fn withdrawal_moves_traffic_in_two_zones() {
    check_withdrawal_moves_traffic("upgone2", ZoneLayout::TwoZones);
}

/// Fails if sessions end as soon as their route is withdrawn, if the grace period keeps running after the
/// route has returned, or if time without any route counts towards the grace period.
#[lab_test]
fn brief_route_absence_ends_nothing() {
    let site = TwoProviders::start("upbrief", ZoneLayout::TwoZones, DefaultRoutes::Backup);
    let lost_packets = || site.lab.drop_count("uplink_lost").unwrap();
    let traffic = wait_for("the route returns within the grace period", || {
        let traffic = start_outbound_traffic(&site, 5, 5);
        let (lost_before, start) = (lost_packets(), now());
        withdraw_routes(&site, DefaultRoutes::OnlySecond);
        wait_until("the active node notices the withdrawal", || lost_packets() > lost_before);
        site.set_routes(DefaultRoutes::Backup);
        // If the machine stalled, the sessions may legitimately have ended. Start again.
        (start.elapsed() < GRACE_PERIOD * 2 / 3).then_some(traffic)
    });
    let beyond_grace_period = GRACE_PERIOD + Duration::from_secs(1);
    sleep(beyond_grace_period);
    assert_unbroken(&site, &traffic, "after a brief withdrawal");

    // Remove the backup route first, so that the sessions never have another uplink to leave by.
    withdraw_routes(&site, DefaultRoutes::OnlyFirst);
    withdraw_routes(&site, DefaultRoutes::Absent);
    sleep(beyond_grace_period);
    site.set_routes(DefaultRoutes::Backup);
    assert_unbroken(&site, &traffic, "after a time without any route");
}

/// The uplink's first address reaches only the modem, and the public address is added later, as by DHCP.
/// Fails if NAT or ICMP errors use the interface's first address regardless of the next hop.
#[lab_test]
fn source_address_follows_next_hop() {
    const OUTBOUND_NAT_TOML: &str = r#"
[[rule]]
name = "out"
from = "inside"
to = "outside"
source = "any"
destination = "any"
application = "any"
action = "permit"

[[source_nat]]
name = "office"
from = "inside"
address = "interface"
"#;
    let lab = start_lab("upmodem", |spec| spec.policy = Some(format!("{DEFAULT_POLICY}{OUTBOUND_NAT_TOML}")));
    let (node, internet, inside, remote) = (lab.node(), lab.client(), lab.server(), REMOTE_ADDRESSES[IPV4]);
    internet.ip("address add 192.168.100.1/24 dev eth0").unwrap();
    internet.ip(&format!("address add {remote} dev lo")).unwrap();
    node.ip("-4 address flush dev outside").unwrap();
    node.ip("address add 192.168.100.2/24 dev outside").unwrap();
    node.ip("address add 10.81.1.1/24 dev outside").unwrap();
    node.ip("route add default via 10.81.1.10").unwrap();

    for (server, expected) in [(remote, "10.81.1.1"), (parse_ip("192.168.100.1"), "192.168.100.2")] {
        let source = wait_for("the connection comes up", || observed_source(&inside, &internet, server));
        assert_eq!(source, parse_ip(expected), "towards {server}");
        let sender = server.to_string();
        let arguments = ["-n", "-c", "1", "-W", "20", "-t", "1", "-I", &sender, &lab.plan().server.ipv4];
        let ping = run_in(Some(&internet), "ping", &arguments).unwrap().stdout;
        assert!(ping.contains(&format!("From {expected} ")) && ping.contains("exceeded"), "{ping}");
    }
}
