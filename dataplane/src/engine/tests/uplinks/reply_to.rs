//! Tests that replies, ICMP errors and resets leave by the uplink of their session.

use super::*;
use crate::packet::L4;

// Fails if replies follow the best route, or get the public address of the other provider. `Site::open`
// checks the first reply.
#[test]
fn replies_leave_where_connection_arrived() {
    for (layout, nat, family) in PUBLISHED {
        for (best, backups) in [(&[ProviderA][..], &[ProviderB][..]), (&[ProviderA, ProviderB][..], &[][..])]
        {
            let mut site = Site::standalone(layout, nat);
            site.set_routes(best, backups);
            let mut flows = Vec::new();
            for port in 4000..4008 {
                flows.push(site.open(ProviderA, inbound(family, proto::TCP, PUBLIC_A, port)));
                flows.push(site.open(ProviderB, inbound(family, proto::TCP, PUBLIC_B, port + 100)));
                flows.push(site.open(ProviderB, inbound(family, proto::UDP, PUBLIC_B, port)));
            }
            site.set_routes(&[ProviderB], &[ProviderA]);
            site.wait_ms(AFTER_GRACE_MS);
            flows.iter().for_each(|flow| site.assert_forwards(flow));
        }
    }
}

// Fails if only port forwards and prefixes count as translated on arrival.
#[test]
fn static_nat_replies_use_arrival_uplink() {
    let mut site = Site::standalone(OneZone, STATIC_NAT);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(ProviderB, inbound(V4, proto::TCP, PUBLIC_B, 4000));
    site.assert_forwards(&flow);
}

// Fails if asymmetric routing is overridden for a session that NAT did not translate. With the port forward,
// the session reserves its tuple but is still not translated.
#[test]
fn untranslated_replies_follow_best_route() {
    for (nat, family) in [(NO_NAT, V4), (NO_NAT, V6), (PORT_FORWARD, V4)] {
        let mut site = Site::standalone(OneZone, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flow = site.start(ProviderB, inbound(family, proto::UDP, HOST, 4000));
        assert_eq!(site.reply(&flow), Ok((ProviderA, flow.sent.reversed())));
    }
}

// Fails if an interface that only ever receives traffic is treated as a lost uplink.
#[test]
fn interface_without_route_uses_best_route() {
    let mut site = Site::standalone(OneZone, PORT_FORWARD);
    site.set_routes(&[ProviderA], &[]);
    let flow = site.start(ProviderB, inbound(V4, proto::UDP, PUBLIC_B, 4000));
    let id = site.active().only_session().id;
    for _ in 0..2 {
        assert_eq!(site.reply(&flow), Ok((ProviderA, flow.sent.reversed())));
        site.set_routes(&[ProviderA], &[ProviderASpare]);
        site.wait_ms(AFTER_GRACE_MS);
    }
    assert_eq!(site.active().only_session().id, id);
}

// Fails if replies leave by the other provider, if a brief absence ends anything, or if a long one ends a TCP
// connection, whose client no reset could reach.
#[test]
fn only_inbound_udp_ends_with_its_uplink() {
    for (layout, nat, family) in PUBLISHED {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flows =
            [proto::TCP, proto::UDP].map(|it| site.open(ProviderB, inbound(family, it, PUBLIC_B, 4000)));
        for (absence_ms, survivors) in [(WITHIN_GRACE_MS, &flows[..]), (AFTER_GRACE_MS, &flows[..1])] {
            site.set_routes(&[ProviderA], &[]);
            site.wait_ms(absence_ms);
            site.assert_session_count(survivors.len());
            survivors.iter().for_each(|flow| assert_eq!(site.reply(flow), Err(DropReason::UplinkLost)));
            site.set_routes(&[ProviderA], &[ProviderB]);
            survivors.iter().for_each(|flow| site.assert_forwards(flow));
        }
    }
}

// Fails if the replies to a client on the LAN always come from the first provider's prefix.
#[test]
fn hairpin_reply_uses_prefix_that_client_addressed() {
    let mut site = Site::standalone(TwoZones, PREFIX_NAT);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let client = ip(network::OTHER_HOST_V6);
    for (public, port) in [(PUBLIC_A, 4000), (PUBLIC_B, 4001)] {
        let flow = site.open(Lan, Tuple { src: client, ..inbound(V6, proto::TCP, public, port) });
        assert_eq!((flow.to, flow.received.dst), (Lan, ip(HOST[V6])));
        assert_ne!(flow.received.src, client, "the server would reply directly");
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_forwards(&flow);
    }
}

/// Opens an inbound and an outbound flow through provider B, and then makes provider A the best route.
fn open_both_on_backup(site: &mut Site, family: usize, protocol: u8) -> [Flow; 2] {
    site.set_routes(&[ProviderB], &[]);
    let flows = [
        site.open(ProviderB, inbound(family, protocol, PUBLIC_B, 4000)),
        site.open(Lan, outbound(family, protocol, 4001)),
    ];
    site.set_routes(&[ProviderA], &[ProviderB]);
    flows
}

// Fails if an ICMP error from the LAN follows the best route, or names the other provider's address.
#[test]
fn icmp_errors_use_uplink_of_session() {
    for (layout, nat, family) in PUBLISHED {
        let mut site = Site::standalone(layout, &format!("{nat}{GROUP_NAT}"));
        let [incoming, outgoing] = open_both_on_backup(&mut site, family, proto::UDP);
        for (on_lan, on_internet) in
            [(incoming.received, incoming.sent), (outgoing.sent.reversed(), outgoing.received.reversed())]
        {
            let (to, error) = site.send(Lan, frames::time_exceeded(&on_lan)).unwrap();
            assert_eq!((to, error.tuple.src), (ProviderB, ip(PUBLIC_B[family])));
            assert!(
                matches!(error.l4_info, L4::IcmpError(it) if it.quoted_tuple == on_internet),
                "{error:?}"
            );
        }
    }
}

// A new policy rejects live connections. Fails if the resets for the remote host follow the best route.
#[test]
fn resets_use_uplink_of_session() {
    for (layout, nat, family) in PUBLISHED {
        let nat = format!("{nat}{GROUP_NAT}");
        let mut site = Site::standalone(layout, &nat);
        let flows = open_both_on_backup(&mut site, family, proto::TCP);
        site.active().set_policy(&format!("{BASE_POLICY}{nat}").replace("permit", "reject"));
        site.wait_ms(2_000);
        let resets = site.take_resets();
        for flow in flows {
            assert!(resets.contains(&(flow.from, flow.sent.reversed(), 5001)), "{flow:?} {resets:?}");
            assert!(resets.contains(&(flow.to, flow.received, 1001)), "{flow:?} {resets:?}");
        }
    }
}

// Fails if a host at a provider can use a port forward with an address from the LAN.
#[test]
fn inside_source_on_uplink_is_refused() {
    for (layout, nat, family) in PUBLISHED {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let src = ip(["10.2.0.77", network::OTHER_HOST_V6][family]);
        let forged = Tuple { src, ..inbound(family, proto::TCP, PUBLIC_B, 4000) };
        assert_eq!(site.try_start(ProviderB, forged), Err(DropReason::ReversePath));
        site.assert_session_count(0);
    }
}

// Fails if the network of one provider counts as inside, so that its hosts cannot connect through the other.
#[test]
fn provider_network_may_use_other_uplink() {
    let mut site = Site::standalone(TwoZones, PORT_FORWARD);
    site.set_routes(&[ProviderA], &[ProviderB]);
    for (from, public, client) in [(ProviderA, PUBLIC_A, ProviderB), (ProviderB, PUBLIC_B, ProviderA)] {
        let flow =
            site.open(from, Tuple { src: client.address(V4), ..inbound(V4, proto::TCP, public, 4000) });
        site.assert_forwards(&flow);
    }
}

// The client's address moves behind a tunnel. Fails if packets for it still leave by the uplink.
#[test]
fn reply_never_overrides_tunnel_route() {
    for (layout, nat, family) in PUBLISHED {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flow = site.open(ProviderB, inbound(family, proto::UDP, PUBLIC_B, 4000));
        let lan = site.active().engine.shard_state.routes.port(Lan.port()).unwrap().clone();
        site.install_snapshot(1, |builder| {
            network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
            let hop = NextHop { port: Some(TUNNEL_PORT), ..Lan.next_hop(family) };
            builder.port(PortInfo { id: TUNNEL_PORT, ..lan });
            builder.add_route(flow.sent.src.to_ip().into(), Route::Via(vec![hop]));
        });
        assert_eq!(site.reply(&flow), Err(DropReason::UplinkLost));
        let new_flow = Tuple { src_port: 4001, ..flow.sent };
        assert_eq!(site.try_start(ProviderB, new_flow), Err(DropReason::ReversePath));
    }
}

// A client uses one source port for both providers. Fails if the server sees another address for the second
// flow, or if the changed port is lost in a switchover.
#[test]
fn colliding_client_keeps_its_address() {
    for protocol in [proto::TCP, proto::UDP] {
        let mut site = Site::pair(TwoZones, &format!("{PORT_FORWARD}{INTERFACE_NAT}"));
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flows = [(ProviderA, PUBLIC_A), (ProviderB, PUBLIC_B)]
            .map(|(from, public)| site.open(from, inbound(V4, protocol, public, 4000)));
        assert_eq!(flows.map(|flow| flow.received.src), [ip(REMOTE[V4]); 2]);
        site.wait_ms(100);
        site.switch_over_to(2);
        flows.iter().for_each(|flow| site.assert_forwards(flow));
    }
}
