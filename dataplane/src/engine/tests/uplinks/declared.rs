//! Tests for sessions on declared uplinks that are up.

use super::*;
use crate::engine::tests::replica::ReplicationRecord;
use crate::route::{BackupHop, RouteDetails, RoutingAction, RoutingRule, TableId};
use crate::session::EndReason;

/// Prefers the first of two healthy uplinks.
fn prefer(site: &mut Site, uplinks: [Neighbour; 2]) {
    for node in [1, 2] {
        site.install_snapshot(node, |builder| {
            network::add_default_routes(builder, &uplinks[..1], &uplinks);
            network::declare_uplinks(builder, &uplinks, true);
        });
    }
}

fn open_and_prefer_other(site: &mut Site, [own, other]: [Neighbour; 2]) -> Flow {
    prefer(site, [own, other]);
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    prefer(site, [other, own]);
    flow
}

#[test]
fn providers_on_one_interface_keep_their_sessions() {
    let mut site = Site::pair(OneZone, GROUP_NAT);
    let flow = open_and_prefer_other(&mut site, [ProviderASpare, ProviderA]);
    for node in [1, 2] {
        site.switch_over_to(node);
        site.assert_forwards(&flow);
    }
}

#[test]
fn untranslated_session_follows_its_replies_and_then_the_routes() {
    for layout in [OneZone, TwoZones] {
        let mut site = Site::pair(layout, NO_NAT);
        let flow = open_and_prefer_other(&mut site, [ProviderB, ProviderA]);
        site.assert_forwards(&flow);
        let moved = Flow { to: ProviderA, ..flow };
        site.reply(&moved).unwrap();
        site.switch_over_to(2);
        site.assert_forwards(&moved);
        prefer(&mut site, [ProviderB, ProviderA]);
        site.assert_forwards(&flow);
    }
}

#[test]
fn first_reply_on_peer_keeps_call_on_backup() {
    let mut site = Site::pair(TwoZones, &(uplink_tables("all") + GROUP_NAT));
    prefer(&mut site, [ProviderB, ProviderA]);
    let call = site.start(Lan, outbound(V4, proto::UDP, 4000));
    prefer(&mut site, [ProviderA, ProviderB]);
    for _ in 0..6 {
        assert_eq!(site.request(&call), Ok((ProviderB, call.received)));
        site.switch_over_to(2);
        site.reply(&call).unwrap();
        site.switch_over_to(1);
        site.wait_ms(1_000);
    }
}

#[test]
fn change_of_scope_does_not_unpin() {
    let mut site = Site::pair(TwoZones, NO_NAT);
    site.install_snapshot(1, |builder| {
        builder.add_route(ip(REMOTE[V4]).to_ip().into(), Route::Via(vec![ProviderB.next_hop(V4)]));
    });
    let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
    for uplinks in [[ProviderB, ProviderA], [ProviderA, ProviderB]] {
        prefer(&mut site, uplinks);
        site.assert_forwards(&flow);
    }
}

#[test]
fn undeclared_default_route_is_not_bypassed() {
    let mut site = Site::pair(TwoZones, GROUP_NAT);
    let flow = open_and_prefer_other(&mut site, [ProviderA, ProviderB]);
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderB], &[ProviderA]);
        network::declare_uplinks(builder, &[ProviderA], true);
    });
    assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
}

/// Fails if the primary line counts as lossy because the operator's own route has it only as a fallback.
#[test]
fn replies_obey_rules_and_specific_routes() {
    for (table, prefix) in [(TableId(1), "0.0.0.0/0"), (TableId::MAIN, "203.0.113.0/24")] {
        let (mut site, prefix) = (Site::pair(OneZone, &uplink_tables("all")), prefix.parse().unwrap());
        for node in [1, 2] {
            site.install_snapshot(node, |builder| {
                network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
                network::declare_uplinks(builder, &[ProviderA, ProviderB], true);
                builder.route_in_table(table, prefix, Route::Via(vec![ProviderB.next_hop(V4)]));
                let backups = [BackupHop { hop: ProviderA.next_hop(V4), preferred_source: None }].into();
                builder.add_route_details(table, prefix, RouteDetails { backups, ..RouteDetails::default() });
                builder.set_routing_rules([(TableId::MAIN, Some(0)), (table, None)].map(
                    |(table, suppress_prefix_len)| {
                        RoutingRule::match_all(
                            "0.0.0.0/0".parse().unwrap(),
                            RoutingAction::Lookup { table, suppress_prefix_len },
                        )
                    },
                ));
            });
        }
        let flow = site.open(ProviderB, inbound(V4, proto::TCP, HOST, 4000));
        site.switch_over_to(2);
        assert_eq!(site.reply(&flow), Ok((ProviderB, flow.sent.reversed())));
    }
}

#[test]
fn replies_obey_an_overriding_default_route_in_its_family() {
    let mut site = Site::pair(OneZone, &uplink_tables("all"));
    for node in [1, 2] {
        site.install_snapshot(node, |builder| {
            network::add_default_routes(builder, &[ProviderB], &[ProviderA]);
            network::declare_uplinks(builder, &[ProviderA, ProviderB], true);
            builder.set_uplinks_overridden([true, false]);
        });
    }
    for (family, line) in [(V4, ProviderB), (V6, ProviderA)] {
        let flow = site.start(ProviderA, inbound(family, proto::UDP, HOST, 4000));
        assert_eq!(site.reply(&flow), Ok((line, flow.sent.reversed())));
    }
}

#[test]
fn private_flow_restarts_on_its_floating_route() {
    let nat = "[[source_nat]]\nname = 'a'\nto = 'outside'\naddress = 'group'\n";
    let mut site = Site::standalone(TwoZones, &(uplink_tables("all") + nat));
    let route_via = |site: &mut Site, line: Neighbour| {
        site.install_snapshot(1, |builder| {
            network::add_default_routes(builder, &[ProviderA], &[line]);
            network::declare_uplinks(builder, &[ProviderA, line], true);
            builder.add_route("10.30.0.0/16".parse().unwrap(), Route::Via(vec![line.next_hop(V4)]));
        });
    };
    route_via(&mut site, ProviderB);
    let flow = site.open(Lan, Tuple { dst: ip("10.30.0.5"), ..outbound(V4, proto::UDP, 4000) });
    site.down_port = Some(WAN2);
    route_via(&mut site, ProviderA);
    assert!(site.request(&flow).is_err());
    site.wait_ms(AFTER_GRACE_MS);
    assert_eq!(site.request(&flow).map(|(line, sent)| (line, sent.src)), Ok((ProviderA, ip(PUBLIC_A[V4]))));
}

#[test]
fn lossy_primary_line_ignores_keep_sessions() {
    let mut site = Site::pair(TwoZones, &(uplink_tables("none") + GROUP_NAT));
    let flow = open_and_prefer_other(&mut site, [ProviderA, ProviderB]);
    site.wait_ms(AFTER_GRACE_MS);
    site.assert_forwards(&flow);
}

// Fails if a new `keep_sessions` waits for the next failback, or if peers receive another end reason.
#[test]
fn excluded_session_ends_as_path_changed() {
    let mut site = Site::pair(TwoZones, &(uplink_tables("tcp") + GROUP_NAT));
    let flow = open_and_prefer_other(&mut site, [ProviderB, ProviderA]);
    site.wait_ms(AFTER_GRACE_MS);
    site.assert_forwards(&flow);
    let lab = site.active();
    lab.set_policy(&[BASE_POLICY, GROUP_NAT, &uplink_tables("none")].concat());
    lab.wait_ms(AFTER_GRACE_MS);
    let counters = lab.engine.shard_state.counters();
    assert_eq!(
        (counters.sessions_ended_by_reason[EndReason::PathChanged as usize], counters.resets_sent),
        (1, 2)
    );
    assert!(
        matches!(site.cluster.read_records(1, 2).last(), Some(ReplicationRecord::Deletion(it)) if it.reason == EndReason::PathChanged)
    );
}
