//! Tests that an outbound session keeps its next hop within the best route, or else its provider.

use super::*;
use crate::route::{BackupHop, RouteDetails, TableId};

// Fails if the next hop is hashed again after a route change.
#[test]
fn sessions_stay_when_other_hops_change() {
    for (layout, nat, family) in TIED_TO_PROVIDER.into_iter().chain(FREE_TO_MOVE) {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA, ProviderB], &[]);
        let flows = site.open_many(family);
        assert!([ProviderA, ProviderB].iter().all(|to| flows.iter().any(|flow| flow.to == *to)));
        for best in [&[ProviderASpare, ProviderA, ProviderC, ProviderB][..], &[ProviderB, ProviderA]] {
            site.set_routes(best, &[]);
            flows.iter().for_each(|flow| site.assert_forwards(flow));
        }
    }
}

// Fails if a session leaves the backup line when the main line returns, or if new sessions stay on it.
#[test]
fn session_stays_on_route_with_higher_metric() {
    for (layout, nat, family) in TIED_TO_PROVIDER {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderB], &[]);
        let flow = site.open(Lan, outbound(family, proto::TCP, 4000));
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_forwards(&flow);
        assert_eq!(site.open(Lan, outbound(family, proto::TCP, 4001)).to, ProviderA);
    }
}

// Fails if a session that could use the other provider is interrupted, or stays on the backup line.
#[test]
fn session_follows_best_route_within_its_zone() {
    for (layout, nat, family) in FREE_TO_MOVE {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let moved = Flow { to: ProviderB, ..site.open(Lan, outbound(family, proto::TCP, 4000)) };
        site.set_routes(&[ProviderB], &[]);
        site.assert_forwards(&moved);
        site.wait_ms(AFTER_GRACE_MS);
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.assert_forwards(&Flow { to: ProviderA, ..moved });
    }
}

// Fails if only the best route is searched for a hop on which the session's public address is valid.
#[test]
fn nat_session_moves_to_router_in_its_subnet() {
    for nat in [GROUP_NAT, INTERFACE_NAT] {
        let mut site = Site::standalone(OneZone, nat);
        site.set_routes(&[ProviderA], &[]);
        let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
        site.set_routes(&[ProviderB, ProviderC], &[ProviderASpare]);
        site.assert_forwards(&Flow { to: ProviderASpare, ..flow });
    }
}

// Fails if a session keeps a next hop whose interface has no carrier.
#[test]
fn session_leaves_interface_that_is_down() {
    let mut site = Site::standalone(OneZone, NO_NAT);
    site.set_routes(&[ProviderA], &[]);
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    site.down_port = Some(WAN1);
    site.set_routes(&[ProviderA, ProviderB], &[]);
    site.assert_forwards(&Flow { to: ProviderB, ..flow });
}

// Fails if the default route keeps a session on its uplink although a longer prefix leads elsewhere.
#[test]
fn longer_prefix_overrides_pin() {
    let mut site = Site::standalone(OneZone, NO_NAT);
    site.set_routes(&[ProviderA], &[]);
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderA], &[]);
        builder.add_route("203.0.113.0/24".parse().unwrap(), Route::Via(vec![ProviderB.next_hop(V4)]));
    });
    site.assert_forwards(&Flow { to: ProviderB, ..flow });
}

// Fails if a session bypasses a blackhole route through its pinned next hop, which has a higher metric.
#[test]
fn blackhole_overrides_pin() {
    let mut site = Site::standalone(OneZone, GROUP_NAT);
    site.set_routes(&[ProviderA], &[]);
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    site.install_snapshot(1, |builder| {
        let prefix = "0.0.0.0/0".parse().unwrap();
        let backups = vec![BackupHop { hop: ProviderA.next_hop(V4), preferred_source: None }];
        builder.add_route(prefix, Route::Blackhole);
        builder.add_route_details(TableId::MAIN, prefix, RouteDetails { backups, ..RouteDetails::default() });
    });
    assert_eq!(site.request(&flow), Err(DropReason::RouteRefused));
}

// Fails if a session keeps using its provider in the clear after a kernel tunnel has taken the default route.
#[test]
fn session_does_not_bypass_foreign_interface() {
    let mut site = Site::standalone(OneZone, GROUP_NAT);
    site.set_routes(&[ProviderA], &[]);
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderB], &[ProviderA]);
        builder.add_route(
            "0.0.0.0/0".parse().unwrap(),
            Route::Via(vec![NextHop { port: None, gateway: None, weight: 1, mtu: None }]),
        );
    });
    assert_eq!(site.request(&flow), Err(DropReason::NoRoute));
}
