use super::*;
use std::net::IpAddr;
use tidegate_api::ReadinessIssue;
use tidegate_config::{InterfaceSelector, PartialChecksumsConfig};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::RouteDetails;
use tidegate_dataplane::route::{BackupHop, PortId, PortInfo, RoutingAction, RoutingRule, TableId};
use tidegate_health::routes::{SpecificRouteHistory, missing_default_routes};

const DEFAULT: &str = "0.0.0.0/0";
/// The names and zones of the interfaces, in the order of their IDs.
const PORTS: [(&str, &str); 4] = [("wan1", "wan"), ("wan2", "wan"), ("lte", "mobile"), ("lan", "lan")];

/// Returns a next hop through an interface and the gateway with the given host number.
fn hop(port: &str, gateway: u8) -> NextHop {
    let id = PORTS.iter().position(|(name, _)| *name == port).unwrap() as u8;
    let gateway = Addr::from(IpAddr::from([192, 0, id, gateway]));
    NextHop { port: Some(PortId(id)), gateway: Some(gateway), weight: 1, mtu: None }
}

fn add_route(forwarding: &mut ForwardingState, prefix: &str, best: Route, backups: &[NextHop]) {
    let prefix: IpNet = prefix.parse().unwrap();
    let backups = backups.iter().map(|hop| BackupHop { hop: *hop, preferred_source: None }).collect();
    forwarding.routes.main_table.insert(prefix, best);
    let details = RouteDetails { backups, ..RouteDetails::default() };
    forwarding.routes.main_table.insert_details(prefix, details);
}

/// Returns the report of a node whose interfaces are up, after `change` has added its routes.
fn report(change: impl FnOnce(&mut ForwardingState)) -> NodeReadiness {
    let mut forwarding = ForwardingState::default();
    let mut ports = Vec::new();
    for (id, (name, zone)) in (0..).zip(PORTS) {
        ports.push(PortConfig {
            name: name.to_owned(),
            zone: zone.to_owned(),
            selector: InterfaceSelector::Interface(name.to_owned()),
            partial_checksums: PartialChecksumsConfig::Auto,
            hook: Default::default(),
            accept_ra: None,
        });
        forwarding.port_infos.push(PortInfo {
            id: PortId(id),
            name: name.into(),
            mac: Mac::default(),
            mtu: 1500,
            up: true,
            zone: None,
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
    }
    change(&mut forwarding);
    route_report(&forwarding, &ports, &[])
}

/// Returns the report of a node with a default route through each interface. The first route is the best.
fn with_uplinks(ports: &[&str]) -> NodeReadiness {
    let hops: Vec<NextHop> = ports.iter().map(|port| hop(port, 1)).collect();
    report(|forwarding| {
        if let Some((best, backups)) = hops.split_first() {
            add_route(forwarding, DEFAULT, Route::Via(vec![*best]), backups);
        }
    })
}

fn with_routes(routes: &[(&str, &str)]) -> NodeReadiness {
    report(|forwarding| {
        for (prefix, port) in routes {
            add_route(forwarding, prefix, Route::Via(vec![hop(port, 1)]), &[]);
        }
    })
}

fn no_route(prefix: &str, zone: &str, port: Option<&str>) -> ReadinessIssue {
    ReadinessIssue::NoRoute {
        prefix: prefix.to_owned(),
        zone: zone.to_owned(),
        port: port.map(str::to_owned),
    }
}

#[test]
fn uplinks_of_one_zone_are_compared() {
    let both = with_uplinks(&["wan1", "wan2"]);
    for (kept, lost) in [("wan1", "wan2"), ("wan2", "wan1")] {
        assert_eq!(
            missing_default_routes(&with_uplinks(&[kept]), &both),
            [no_route(DEFAULT, "wan", Some(lost))]
        );
        assert_eq!(missing_default_routes(&both, &with_uplinks(&[kept])), []);
    }
    assert_eq!(missing_default_routes(&with_uplinks(&[]), &both), [no_route(DEFAULT, "wan", None)]);
}

#[test]
fn backup_route_counts_for_its_zone() {
    // Fails if the healthy node is not ready because its peer has fallen back to the backup line.
    let (healthy, on_backup) = (with_uplinks(&["wan1", "lte"]), with_uplinks(&["lte"]));
    assert_eq!(missing_default_routes(&healthy, &on_backup), []);
    assert_eq!(missing_default_routes(&on_backup, &healthy), [no_route(DEFAULT, "wan", None)]);
}

#[test]
fn interface_of_one_node_is_ignored() {
    let mut smaller = with_uplinks(&["wan1"]);
    smaller.ports.truncate(1);
    assert_eq!(missing_default_routes(&smaller, &with_uplinks(&["wan1", "wan2", "lte"])), []);
}

#[test]
fn gateways_of_one_interface_are_counted() {
    let via = |gateways: &[u8]| {
        let hops = gateways.iter().map(|gateway| hop("wan1", *gateway)).collect();
        report(|forwarding| add_route(forwarding, DEFAULT, Route::Via(hops), &[]))
    };
    assert_eq!(missing_default_routes(&via(&[1]), &via(&[2])), []);
    assert_eq!(missing_default_routes(&via(&[1]), &via(&[1, 2])), [no_route(DEFAULT, "wan", Some("wan1"))]);
}

#[test]
fn unusable_routes_are_not_reported() {
    let rejected = report(|forwarding| add_route(forwarding, DEFAULT, Route::Blackhole, &[hop("wan1", 1)]));
    let unplugged = report(|forwarding| {
        add_route(forwarding, DEFAULT, Route::Via(vec![hop("wan1", 1)]), &[]);
        forwarding.port_infos[0].up = false;
    });
    assert_eq!([rejected, unplugged], [with_uplinks(&[]), with_uplinks(&[])]);
}

#[test]
fn specific_route_is_missing_only_once_lost() {
    let (peer, without) = (with_routes(&[("10.9.0.0/16", "lan")]), with_routes(&[(DEFAULT, "wan1")]));
    let mut history = SpecificRouteHistory::default();
    history.record(&without);
    assert_eq!(history.lost_routes(&without, &peer), []);
    history.record(&peer);
    assert_eq!(history.lost_routes(&peer, &peer), []);
    history.record(&without);
    assert_eq!(history.lost_routes(&without, &peer), [no_route("10.9.0.0/16", "lan", None)]);
    assert_eq!(history.lost_routes(&without, &without), []);
    let aggregated = with_routes(&[(DEFAULT, "wan1"), ("10.0.0.0/8", "lan")]);
    assert_eq!(history.lost_routes(&aggregated, &peer), []);
}

#[test]
fn large_table_loses_no_routes() {
    // Fails if the routes that a report omits are taken for lost.
    let peer = with_routes(&[("10.0.0.0/24", "lan")]);
    let large = report(|forwarding| {
        for number in 0..=MAX_COMPARED_ROUTES {
            let prefix = format!("10.{}.{}.0/24", number / 256, number % 256);
            add_route(forwarding, &prefix, Route::Via(vec![hop("lan", 1)]), &[]);
        }
    });
    let mut history = SpecificRouteHistory::default();
    history.record(&peer);
    history.record(&large);
    assert!(large.specific_routes.is_empty());
    assert_eq!(history.lost_routes(&large, &peer), []);
}

#[test]
fn blocking_ipsec_default_counts_as_missing_route() {
    use tidegate_dataplane::route::{IpsecDirection, IpsecPolicies};
    let blocked = report(|forwarding| {
        add_route(forwarding, DEFAULT, Route::Via(vec![hop("wan1", 1)]), &[]);
        forwarding.ipsec_policies = IpsecPolicies::new(Vec::new(), vec![IpsecDirection::Forward]);
    });
    assert_eq!(missing_default_routes(&blocked, &with_uplinks(&["wan1"])).len(), 1);
}

#[test]
fn lost_route_counts_only_in_table_for_transit() {
    for (table, is_selected, count) in [(100, true, 1), (100, false, 0), (7410, true, 0)] {
        let complete = report(|forwarding| {
            let (routes, prefix) = (&mut forwarding.routes, DEFAULT.parse().unwrap());
            (routes.other_tables, routes.other_table_ids) = (vec![RouteTable::default()], vec![table]);
            routes.other_tables[0].insert(prefix, Route::Via(vec![hop("lan", 9)]));
            let lookup = RoutingAction::Lookup { table: TableId(1), suppress_prefix_len: None };
            routes.rules.extend(is_selected.then(|| RoutingRule::match_all(prefix, lookup)));
        });
        let (empty, mut history) = (report(|_| ()), SpecificRouteHistory::default());
        assert!(history.lost_rule_routes(&empty, &complete).is_empty(), "the node never had the route");
        history.record(&complete);
        let names = |local, peer| {
            history
                .lost_rule_routes(local, peer)
                .iter()
                .filter_map(ReadinessIssue::accept_command_argument)
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&empty, &complete), vec!["table:100"; count]);
        assert!(names(&empty, &empty).is_empty() && names(&complete, &complete).is_empty());
    }
}
