//! Tests for the source address of NAT and of ICMP errors, on an interface that has several addresses.

use super::*;
use crate::route::{RouteDetails, TableId};

// Fails if NAT uses the interface's first address, which only reaches the modem.
#[test]
fn interface_nat_follows_next_hop() {
    let mut site = Site::standalone(OneZone, INTERFACE_NAT);
    site.set_routes(&[ProviderA], &[]);
    let to_internet = site.open(Lan, outbound(V4, proto::TCP, 4000));
    let to_modem = site.open(Lan, Tuple { dst: Modem.address(V4), ..outbound(V4, proto::TCP, 4001) });
    assert_eq!((to_internet.to, to_internet.received.src), (ProviderA, ip("192.0.2.2")));
    assert_eq!((to_modem.to, to_modem.received.src), (Modem, ip("192.168.100.2")));
    // A policy change checks again that each session's public address is in use.
    site.active().set_policy(&format!("{BASE_POLICY}{INTERFACE_NAT}"));
    site.wait_ms(AFTER_GRACE_MS);
    site.assert_forwards(&to_internet);
    site.assert_forwards(&to_modem);
}

// Fails if the route's `src` is ignored, or if a session ends because that address is outside the gateway's
// subnet.
#[test]
fn interface_nat_prefers_source_of_route() {
    let mut site = Site::standalone(OneZone, INTERFACE_NAT);
    let add_routes = |builder: &mut SnapshotBuilder| {
        network::add_default_routes(builder, &[ProviderA], &[]);
        let details = RouteDetails { preferred_source: Some(ip("100.64.0.2")), ..RouteDetails::default() };
        builder.add_route_details(TableId::MAIN, "0.0.0.0/0".parse().unwrap(), details);
    };
    site.install_snapshot(1, add_routes);
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    assert_eq!((flow.to, flow.received.src), (ProviderA, ip("100.64.0.2")));
    site.install_snapshot(1, add_routes);
    site.wait_ms(AFTER_GRACE_MS);
    site.assert_forwards(&flow);
}

// Fails if two providers on one interface get the same virtual address.
#[test]
fn group_nat_follows_next_hop() {
    let mut site = Site::standalone(OneZone, GROUP_NAT);
    site.set_routes(&[ProviderA, ProviderB, ProviderC], &[]);
    let mut used: Vec<_> = site.open_many(V4).iter().map(|flow| (flow.received.src, flow.to)).collect();
    used.sort_by_key(|(address, _)| *address);
    used.dedup();
    assert_eq!(
        used,
        [(ip(PUBLIC_C), ProviderC), (ip(PUBLIC_A[V4]), ProviderA), (ip(PUBLIC_B[V4]), ProviderB)]
    );
}

// Fails if an ICMP error always has the interface's first address, which a provider would discard.
#[test]
fn icmp_error_source_follows_next_hop() {
    for (family, from, sender, expected) in [
        (V4, ProviderA, ip(REMOTE[V4]), "192.0.2.2"),
        (V4, Modem, Modem.address(V4), "192.168.100.2"),
        (V6, ProviderA, ip(REMOTE[V6]), "2001:db8:a::2"),
        (V6, Modem, Modem.address(V6), "fd99::2"),
    ] {
        let mut site = Site::standalone(OneZone, NO_NAT);
        site.set_routes(&[ProviderA], &[]);
        let probe = Tuple { src: sender, ..inbound(family, proto::UDP, HOST, 4000) };
        assert_eq!(site.send(from, frames::expiring_datagram(&probe)).err(), Some(DropReason::TtlExpired));
        let errors: Vec<_> = site.take_generated().iter().map(|(to, error)| (*to, error.tuple.src)).collect();
        assert_eq!(errors, [(from, ip(expected))]);
    }
}
