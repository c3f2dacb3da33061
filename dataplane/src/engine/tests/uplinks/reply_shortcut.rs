//! Tests that the shortcut for the route of replies gives the same result as the path table.

use super::*;
use crate::engine::path::Permission;
use crate::route::{RoutingAction, RoutingRule, TableId};
use crate::session::Direction;
use crate::table::SlotId;

/// Compares both ways for every session. Returns the number of sessions that take the shortcut.
#[track_caller]
fn count_matching_shortcuts(site: &mut Site) -> usize {
    let state: &ShardState = &site.active().engine.shard_state;
    let (paths, sessions) = (state.router().paths(), &state.sessions);
    let slots = (0..sessions.slot_high_water_mark()).map(SlotId).filter(|slot| sessions.hot(*slot).in_use());
    let mut count: usize = 0;
    for slot in slots {
        let port: Option<PortId> = sessions.ingress_ports(slot)[Direction::Reply];
        if let Some(route) = paths.route_reply_by_only_hop(sessions, slot, port) {
            let permission = |_| Permission::SameTranslation;
            assert_eq!(
                route,
                paths.route_without_shortcut(sessions, slot, Direction::Reply, port, &permission)
            );
            count += 1;
        }
    }
    count
}

/// Routes all packets from the LAN through `neighbour`, with a routing rule and a second table.
fn add_policy_route(builder: &mut SnapshotBuilder, family: usize, neighbour: Neighbour) {
    let default: ipnet::IpNet = ["0.0.0.0/0", "::/0"][family].parse().unwrap();
    let rule = |table: TableId| {
        RoutingRule::match_all(default, RoutingAction::Lookup { table, suppress_prefix_len: None })
    };
    builder.route_in_table(TableId(1), default, Route::Via(vec![neighbour.next_hop(family)]));
    builder.set_routing_rules([
        RoutingRule { ingress_port: Some(Lan.port()), ..rule(TableId(1)) },
        rule(TableId::MAIN),
    ]);
}

// Fails if the shortcut ignores a second next hop, a backup uplink, the arrival interface, the zone or a routing rule.
#[test]
fn reply_shortcut_matches_path_table() {
    let routes: [(&[Neighbour], &[Neighbour]); 6] = [
        (&[ProviderA], &[]),
        (&[ProviderB], &[]),
        (&[ProviderB], &[ProviderA]),
        (&[ProviderASpare, ProviderA, ProviderB], &[]),
        (&[Lan], &[]),
        (&[], &[]),
    ];
    for (layout, nat, family) in TIED_TO_PROVIDER.into_iter().chain(FREE_TO_MOVE).chain(PUBLISHED) {
        let mut site = Site::standalone(layout, &format!("{nat}{}", uplink_tables("all")));
        site.set_routes(&[ProviderA], &[]);
        site.open(Lan, outbound(family, proto::UDP, 4000));
        assert_eq!(count_matching_shortcuts(&mut site), 1);
        // Whether these flows are translated, forwarded as they are or refused depends on the scenario.
        for (to, port) in [(HOST, 4001), (PUBLIC_A, 4002)] {
            if let Ok((server, received)) = site.try_start(ProviderA, inbound(family, proto::UDP, to, port)) {
                let _ = site.try_start(server, received.reversed());
            }
        }
        for down_port in [None, Some(WAN1), Some(Lan.port())] {
            site.down_port = down_port;
            for (best, backups) in routes {
                for policy_route in [None, Some(ProviderASpare), Some(ProviderB)] {
                    site.install_snapshot(1, |builder| {
                        network::add_default_routes(builder, best, backups);
                        network::declare_uplinks(builder, &[ProviderA, ProviderB], true);
                        policy_route.into_iter().for_each(|via| add_policy_route(builder, family, via));
                    });
                    count_matching_shortcuts(&mut site);
                }
            }
        }
    }
}

// Fails if the first reply uses what was known about the client's next hop when the request arrived.
#[test]
fn first_reply_follows_changed_neighbour() {
    let mut site = Site::standalone(OneZone, NO_NAT);
    site.set_routes(&[ProviderA], &[]);
    let flow = site.start(ProviderA, inbound(V4, proto::UDP, HOST, 4000));
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderA], &[]);
        builder.add_neighbour(WAN1, ProviderA.address(V4), ProviderASpare.mac());
    });
    assert_eq!(count_matching_shortcuts(&mut site), 1);
    assert_eq!(site.reply(&flow), Ok((ProviderASpare, flow.sent.reversed())));
}
