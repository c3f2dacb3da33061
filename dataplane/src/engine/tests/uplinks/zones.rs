//! Tests for sessions whose route leads into another zone.

use super::*;

/// Translates only the flows that leave through provider B.
const BACKUP_NAT: &str = "[[source_nat]]\nname = \"b\"\nto = \"backup\"\naddress = \"group\"\n";

fn pair_with_flow(nat: &str, from: Neighbour, tuple: Tuple) -> (Site, Flow) {
    let mut site = Site::pair(TwoZones, nat);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(from, tuple);
    site.wait_ms(100);
    (site, flow)
}

fn route_remote_via(site: &mut Site, hop: NextHop, default: Neighbour) {
    let tunnel =
        PortInfo { id: TUNNEL_PORT, ..site.active().engine.shard_state.routes.port(WAN1).unwrap().clone() };
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder.port(tunnel), &[default], &[]);
        builder.add_route("203.0.113.0/24".parse().unwrap(), Route::Via(vec![hop]));
        builder.add_neighbour(TUNNEL_PORT, ip(REMOTE[V4]), Modem.mac());
    });
}

// Fails if only one direction can move a session, if the standby refuses the move, or if a count leaks.
#[test]
fn either_packet_moves_either_host() {
    for (family, is_inbound, is_reply_first) in (0..8).map(|n| (n & 1, n & 2 != 0, n & 4 != 0)) {
        let tuple = outbound(family, proto::TCP, 443);
        let (from, tuple) = if is_inbound { (ProviderA, tuple.reversed()) } else { (Lan, tuple) };
        let (mut site, flow) = pair_with_flow("[limits]\nsessions_per_source = 9\n", from, tuple);
        let moved =
            if is_inbound { Flow { from: ProviderB, ..flow } } else { Flow { to: ProviderB, ..flow } };
        site.set_routes(&[ProviderB], &[ProviderA]);
        assert!(!is_reply_first || site.reply(&moved).is_ok());
        site.assert_forwards(&moved);
        site.switch_over_to(2);
        site.set_routes(&[ProviderA, ProviderB], &[]);
        site.assert_forwards(&moved);
        for lab in &mut site.cluster.nodes {
            lab.engine
                .shard_state
                .ending()
                .end_session(crate::table::SlotId(0), crate::session::EndReason::Cleared);
            assert!(lab.engine.shard_state.limits.are_all_counts_zero());
        }
    }
}

#[test]
fn packet_from_zone_without_best_route_moves_nothing() {
    let (mut site, flow) = pair_with_flow(NO_NAT, Lan, outbound(V4, proto::UDP, 4000));
    assert_eq!(site.reply(&Flow { to: ProviderB, ..flow }), Err(DropReason::ZoneMismatch));
    site.wait_ms(AFTER_GRACE_MS);
    site.assert_forwards(&flow);
}

// Fails if a host on the Internet can make a server send its replies to another provider or into the LAN.
#[test]
fn replies_do_not_follow_forged_source() {
    let mut site = Site::standalone(TwoZones, NO_NAT);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let forged =
        site.start(ProviderB, Tuple { src: Modem.address(V4), ..inbound(V4, proto::UDP, HOST, 4000) });
    assert_eq!(site.reply(&forged), Err(DropReason::ZoneMismatch));
}

#[test]
fn session_waits_if_new_zone_denies_it() {
    for nat in [NO_NAT, GROUP_NAT] {
        let (mut site, flow) = pair_with_flow(nat, Lan, outbound(V4, proto::TCP, 4000));
        let only_a = BASE_POLICY.replace("to = \"any\"", "to = \"outside\"") + nat;
        site.cluster.nodes.iter_mut().for_each(|lab| lab.set_policy(&only_a));
        site.set_routes(&[ProviderB], &[]);
        assert!(site.request(&flow).is_err());
        site.wait_ms(AFTER_GRACE_MS);
        site.set_routes(&[ProviderB], &[ProviderA]);
        site.assert_forwards(&flow);
    }
}

#[test]
fn session_ends_if_new_zone_translates_it() {
    let prefix_at_b = &PREFIX_NAT[PREFIX_NAT.rfind("[[").unwrap()..];
    for (policy, family) in
        [(format!("{BASE_POLICY}{BACKUP_NAT}"), V4), (format!("{BASE_POLICY}{prefix_at_b}"), V6)]
    {
        let (mut site, flow) = pair_with_flow(NO_NAT, Lan, outbound(family, proto::TCP, 4000));
        site.cluster.nodes.iter_mut().for_each(|lab| lab.set_policy(&policy));
        site.set_routes(&[ProviderB], &[]);
        assert_eq!(site.request(&flow), Err(DropReason::ZoneMismatch));
        site.wait_ms(WITHIN_GRACE_MS);
        site.assert_session_count(1);
        site.wait_ms(AFTER_GRACE_MS - WITHIN_GRACE_MS);
        site.assert_session_count(0);
        assert_eq!(site.take_resets(), [(Lan, flow.sent.reversed(), 5001)]);
    }
}

// Node 2 has never had the specific route. Fails if either node lets the session out by the default route.
#[test]
fn session_waits_for_its_specific_route() {
    let (mut site, flow) = pair_with_flow(NO_NAT, Lan, outbound(V4, proto::TCP, 4000));
    route_remote_via(&mut site, ProviderA.next_hop(V4), ProviderB);
    site.assert_forwards(&flow);
    site.set_routes(&[ProviderB], &[]);
    for node in [2, 1] {
        site.switch_over_to(node);
        assert_eq!(site.request(&flow), Err(DropReason::ZoneMismatch));
        assert_eq!(site.reply(&Flow { to: ProviderB, ..flow }), Err(DropReason::ZoneMismatch));
        site.wait_ms(AFTER_GRACE_MS);
    }
    route_remote_via(&mut site, ProviderB.next_hop(V4), ProviderA);
    site.assert_forwards(&Flow { to: ProviderB, ..flow });
}

#[test]
fn session_never_leaves_tunnel() {
    let mut site = Site::standalone(TwoZones, NO_NAT);
    route_remote_via(
        &mut site,
        NextHop { port: Some(TUNNEL_PORT), gateway: None, weight: 1, mtu: None },
        ProviderA,
    );
    let tuple = outbound(V4, proto::UDP, 4000);
    let mut frame = frames::transport(&tuple, 0, (0, 0), "");
    frame[..6].copy_from_slice(&port_mac(Lan.port()).0);
    assert_eq!(site.active().verdict(Lan.port(), frame), Verdict::Transmit(TUNNEL_PORT));
    for provider in [ProviderA, ProviderB] {
        route_remote_via(&mut site, provider.next_hop(V4), provider);
        site.wait_ms(AFTER_GRACE_MS);
        assert_eq!(site.try_start(Lan, tuple), Err(DropReason::ZoneMismatch));
    }
}

// Fails if a reply alone takes a port forward to a provider that may not accept its address.
#[test]
fn port_forward_moves_only_with_its_client() {
    let (mut site, flow) = pair_with_flow(PORT_FORWARD, ProviderA, inbound(V4, proto::TCP, PUBLIC_A, 4000));
    site.set_routes(&[ProviderB], &[]);
    assert_eq!(site.reply(&flow), Err(DropReason::UplinkLost));
    site.assert_forwards(&Flow { from: ProviderB, ..flow });
}
