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

// Fails if replies leave by the other provider, if a brief absence ends the connection, or if a long one
// does not.
#[test]
fn inbound_connection_ends_with_its_uplink() {
    for (layout, nat, family) in PUBLISHED {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flow = site.open(ProviderB, inbound(family, proto::TCP, PUBLIC_B, 4000));
        site.set_routes(&[ProviderA], &[]);
        site.wait_ms(WITHIN_GRACE_MS);
        assert_eq!(site.reply(&flow), Err(DropReason::UplinkLost));
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.assert_forwards(&flow);
        site.set_routes(&[ProviderA], &[]);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_session_count(0);
        let resets = site.take_resets();
        assert!(resets.contains(&(Lan, flow.received, 1001)), "{resets:?}");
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
