//! Tests which address a node with virtual addresses sends its ICMP errors from.

use super::*;
use crate::route::RouteKey;

/// Returns the source of an error to `remote`. The node's address `own` is on the outside interface if it has a prefix
/// length, and is otherwise borrowed from another interface.
fn error_source(own: &str, group: &[&str], gateway: &str, remote: &str) -> Addr {
    error_source_for(None, own, group, gateway, remote)
}

/// The same for a packet to `addressed`, which is an inside host with a public address by default.
fn error_source_for(addressed: Option<&str>, own: &str, group: &[&str], gateway: &str, remote: &str) -> Addr {
    let mut lab = VirtualAddressLab::new().lab;
    let addresses = group.iter().map(|address| virtual_address(OUT, address)).collect();
    let addresses = VirtualAddresses { addresses, ..default_addresses() };
    lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, Arc::new(addresses));
    let [default, host] =
        if ip(gateway).is_v4() { ["0.0.0.0/0", "192.0.2.7"] } else { ["::/0", "2001:db8:2::7"] };
    let source = own.split('/').next().map(ip);
    let outside = lab.engine.shard_state.routes.port(OUT).unwrap().clone();
    let mut routes = SnapshotBuilder::new(9);
    routes.port(PortInfo { icmp_source_v4: source, icmp_source_v6: source, ..outside });
    if own.contains('/') {
        routes.add_source_address(OUT, own.parse().unwrap());
    }
    let hop = NextHop { port: Some(OUT), gateway: Some(ip(gateway)), weight: 1, mtu: None };
    routes.add_route(default.parse().unwrap(), Route::Via(vec![hop]));
    let key = RouteKey::between(ip(host), ip(remote), None);
    let addressed = ip(addressed.unwrap_or(host));
    lab.engine
        .forwarder
        .virtual_addresses
        .icmp_error_source(&routes.build(), &key, addressed, OUT, lab.now)
        .unwrap()
}

fn public_host(gateway: &str) -> &'static str {
    if ip(gateway).is_v4() { "198.51.100.7" } else { "2001:db8:f::7" }
}

/// Fails if errors leave from an address that the provider would filter, or if traceroute no longer shows a node that
/// has a public address.
#[test]
fn errors_use_group_address_if_node_has_none_on_link() {
    for (own, gateway, expected) in [
        ("10.1.0.1/24", "10.1.0.9", "10.1.0.1"),
        ("192.168.9.1/30", "10.1.0.9", "10.1.0.254"),
        ("203.0.113.1/32", "10.1.0.9", "203.0.113.1"),
        ("10.2.0.1", "10.1.0.9", "10.1.0.254"),
        ("2001:db8::1/64", "2001:db8::9", "2001:db8::1"),
        ("2001:db8::1/64", "fe80::9", "2001:db8::1"),
        ("fd01::1/64", "2001:db8::9", "2001:db8::fe"),
        ("fd01::1/64", "fe80::9", "2001:db8::fe"),
        ("2001:db8:2::1", "fe80::9", "2001:db8::fe"),
    ] {
        let source =
            error_source(own, &["10.1.0.254", "fe80::1", "2001:db8::fe"], gateway, public_host(gateway));
        assert_eq!(source, ip(expected), "{own} via {gateway}");
    }
}

/// Fails if an error to the Internet leaves from a transfer network although the node or its group has a public address.
#[test]
fn errors_prefer_public_address() {
    for (own, group, gateway, expected) in [
        ("203.0.113.1", &["10.1.0.254"][..], "10.1.0.9", "203.0.113.1"),
        ("203.0.113.1", &["100.64.0.254"], "100.64.0.9", "203.0.113.1"),
        ("203.0.113.1/32", &["169.254.0.254"], "169.254.0.9", "203.0.113.1"),
        ("2001:db8:2::1", &["fd01::fe"], "fd01::9", "2001:db8:2::1"),
        ("2001:db8:2::1", &["fd01::fe"], "fe80::9", "2001:db8:2::1"),
        ("100.64.0.1", &["10.1.0.254"], "10.1.0.9", "10.1.0.254"),
        ("10.2.0.1", &["10.1.0.254", "203.0.113.254"], "10.1.0.9", "203.0.113.254"),
        ("10.1.0.1/24", &["10.1.0.254", "203.0.113.254"], "10.1.0.9", "203.0.113.254"),
        ("fd01::1/64", &["fd01::fe", "2001:db8::fe"], "fd01::9", "2001:db8::fe"),
    ] {
        assert_eq!(
            error_source(own, group, gateway, public_host(gateway)),
            ip(expected),
            "{own} and {group:?}"
        );
    }
}

#[test]
fn errors_to_private_hosts_keep_private_address() {
    assert_eq!(error_source("203.0.113.1", &["10.1.0.254"], "10.1.0.9", "10.9.0.7"), ip("10.1.0.254"));
    for (own, expected) in [("10.1.0.1/24", "10.1.0.1"), ("10.2.0.1", "10.1.0.254")] {
        assert_eq!(error_source(own, &["10.1.0.254", "203.0.113.254"], "10.1.0.9", "10.9.0.7"), ip(expected));
    }
}

/// Fails if a provider's NAT router gets an error from the public address of another uplink, which it would drop.
#[test]
fn errors_behind_a_nat_router_come_from_its_network() {
    // The router translates to the group's address, or has a route to the inside host.
    for addressed in ["10.1.0.254", "10.2.0.7"] {
        let source =
            error_source_for(Some(addressed), "203.0.113.1", &["10.1.0.254"], "10.1.0.9", "198.51.100.7");
        assert_eq!(source, ip("10.1.0.254"), "{addressed}");
    }
}
