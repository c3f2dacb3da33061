//! Tests the limits of the default check of source addresses. The generated sites test its ordinary cases.

use super::*;

const ROUTED_HOST: [&str; 2] = ["10.4.0.2", "fd81:4::2"];

fn route_to(builder: &mut SnapshotBuilder, host: [&str; 2], family: usize, neighbours: &[Neighbour]) {
    let hops = neighbours.iter().map(|it| it.next_hop(family)).collect();
    builder.add_route(ip(host[family]).to_ip().into(), Route::Via(hops));
}

fn to_host(source: [&str; 2], family: usize, src_port: u16) -> Tuple {
    Tuple { src: ip(source[family]), ..inbound(family, proto::UDP, HOST, src_port) }
}

#[test]
fn only_a_route_that_leads_inside_alone_proves_forgery() {
    for family in [V4, V6] {
        for (route, is_forged) in [
            (&[Lan][..], true),
            (&[Lan, ProviderB], false),
            (&[Lan, ProviderA], false),
            (&[ProviderA], false),
            (&[], false),
        ] {
            let mut site = Site::standalone(TwoZones, NO_NAT);
            site.install_snapshot(1, |builder| {
                network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
                if !route.is_empty() {
                    route_to(builder, ROUTED_HOST, family, route);
                }
            });
            let refusal = site.try_start(ProviderB, to_host(ROUTED_HOST, family, 4000)).err();
            assert_eq!(refusal, is_forged.then_some(DropReason::ReversePath), "{route:?}");
        }
    }
}

// A static route still leads through provider A, whose default route is gone.
#[test]
fn provider_without_its_default_route_is_no_inside_network() {
    let mut site = Site::standalone(TwoZones, PORT_FORWARD);
    for (best, src_port) in [(ProviderA, 4000), (ProviderB, 4001)] {
        site.install_snapshot(1, |builder| {
            network::add_default_routes(builder, &[best], &[ProviderB]);
            route_to(builder, REMOTE, V4, &[ProviderA]);
        });
        let flow = site.open(ProviderB, inbound(V4, proto::TCP, PUBLIC_B, src_port));
        site.assert_forwards(&flow);
    }
}

#[test]
fn running_session_is_not_judged() {
    let mut site = Site::standalone(TwoZones, PORT_FORWARD);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(ProviderB, inbound(V4, proto::TCP, PUBLIC_B, 4000));
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
        route_to(builder, REMOTE, V4, &[Lan]);
    });
    site.assert_forwards(&flow);
    assert_eq!(
        site.try_start(ProviderB, Tuple { src_port: 4001, ..flow.sent }),
        Err(DropReason::ReversePath)
    );
}

#[test]
fn own_address_is_forged_unless_the_rule_is_unchecked() {
    let own = ["198.18.9.9"; 2];
    for (keys, refusal) in [("", Some(DropReason::ReversePath)), ("tcp_checks = false", None)] {
        let mut site = Site::standalone(TwoZones, NO_NAT);
        site.active().set_policy(&format!("{BASE_POLICY}{keys}"));
        site.install_snapshot(1, |builder| {
            network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
            builder.local_address(ip(own[V4]));
        });
        for source in [own, ["10.2.0.77"; 2]] {
            assert_eq!(
                site.try_start(ProviderB, to_host(source, V4, 4000)).err(),
                refusal,
                "{source:?} {keys}"
            );
        }
    }
}

// A LAN host has connected to the public address of a modem at provider B, through provider A.
#[test]
fn own_translated_flow_may_return_to_a_port_forward() {
    let mut site = Site::standalone(TwoZones, &format!("{PORT_FORWARD}{GROUP_NAT}"));
    site.set_routes(&[ProviderA], &[ProviderB]);
    let returned = Tuple { src: ip(PUBLIC_A[V4]), ..inbound(V4, proto::TCP, PUBLIC_B, 4000) };
    assert_eq!(site.try_start(ProviderB, returned).err(), None);
    assert_eq!(site.try_start(ProviderB, to_host(PUBLIC_A, V4, 4001)).err(), Some(DropReason::ReversePath));
}

#[test]
fn client_may_fall_back_from_a_private_line_that_is_down() {
    for (down_port, refusal) in [(None, Some(DropReason::ReversePath)), (Some(WAN1), None)] {
        let mut site = Site::standalone(TwoZones, PORT_FORWARD);
        site.down_port = down_port;
        site.install_snapshot(1, |builder| {
            network::add_default_routes(builder, &[ProviderB], &[]);
            route_to(builder, REMOTE, V4, &[ProviderA]);
        });
        assert_eq!(site.try_start(ProviderB, inbound(V4, proto::TCP, PUBLIC_B, 4000)).err(), refusal);
    }
}
