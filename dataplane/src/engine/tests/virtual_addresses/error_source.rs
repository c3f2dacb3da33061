//! Tests which address a node with virtual addresses sends its ICMP errors from.

use super::*;
use crate::route::RouteKey;

/// Fails if errors leave from an address that the provider would filter, or if traceroute no longer shows a node that
/// has a public address.
#[test]
fn errors_use_group_address_only_if_node_has_none_on_link() {
    // The outside address of the node, the gateway, and the expected source.
    for (own, gateway, expected) in [
        (Some("10.1.0.1/24"), "10.1.0.9", "10.1.0.1"),
        (Some("192.168.9.1/30"), "10.1.0.9", "10.1.0.254"),
        (Some("203.0.113.1/32"), "10.1.0.9", "203.0.113.1"),
        (None, "10.1.0.9", "10.1.0.254"),
        (Some("2001:db8::1/64"), "2001:db8::9", "2001:db8::1"),
        (Some("2001:db8::1/64"), "fe80::9", "2001:db8::1"),
        (Some("fd01::1/64"), "2001:db8::9", "2001:db8::fe"),
        (Some("fd01::1/64"), "fe80::9", "2001:db8::fe"),
        (None, "fe80::9", "2001:db8::fe"),
    ] {
        let mut lab = VirtualAddressLab::new().lab;
        let addresses =
            ["10.1.0.254", "fe80::1", "2001:db8::fe"].map(|address| virtual_address(OUT, address));
        let addresses = VirtualAddresses { addresses: addresses.into(), ..default_addresses() };
        lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, Arc::new(addresses));
        let own: Option<ipnet::IpNet> = own.map(|it| it.parse().unwrap());
        let [default, lan_address, remote] = match ip(gateway).is_v4() {
            true => ["0.0.0.0/0", "10.2.0.1", "198.51.100.7"],
            false => ["::/0", "2001:db8:2::1", "2001:db8:f::7"],
        };
        let source = Some(own.map_or(ip(lan_address), |it| it.addr().into()));
        let outside = lab.engine.shard_state.routes.port(OUT).unwrap().clone();
        let mut routes = SnapshotBuilder::new(9);
        routes.port(PortInfo { icmp_source_v4: source, icmp_source_v6: source, ..outside });
        own.into_iter().for_each(|own| _ = routes.add_source_address(OUT, own));
        let hop = NextHop { port: Some(OUT), gateway: Some(ip(gateway)), weight: 1, mtu: None };
        routes.add_route(default.parse().unwrap(), Route::Via(vec![hop]));
        let key = RouteKey::between(ip(lan_address), ip(remote), None);
        let chosen =
            lab.engine.forwarder.virtual_addresses.icmp_error_source(&routes.build(), &key, OUT, lab.now);
        assert_eq!(chosen, Some(ip(expected)), "{own:?} via {gateway}");
    }
}
