use super::*;
use crate::ports::PortRuntimeState;
use tidegate_api::PortDownCause;
use tidegate_config::{InterfaceSelector, PartialChecksumsConfig};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::{NextHop, PortInfo};
use tidegate_netlink::{KernelLink, PortState};
use tidegate_policy::check;
use tidegate_sync::groups::penalty;

const POLICY: &str = r#"
[[group]]
id = 1
addresses = { inside = ["10.0.2.1", "fe80::1"], outside = "10.0.1.1" }
priority = { fw-1 = 200, fw-2 = 0 }
monitors = [{ neighbour = "10.0.1.9" }, { route = "0.0.0.0/0" }]
advertise = true
"#;

fn policy_groups() -> Vec<RedundancyGroup> {
    check(POLICY, "p").parsed_policy.unwrap().groups
}

fn port_config(name: &str) -> PortConfig {
    let selector = InterfaceSelector::Interface(name.to_owned());
    let partial_checksums = PartialChecksumsConfig::Auto;
    PortConfig {
        name: name.to_owned(),
        zone: "z".to_owned(),
        selector,
        partial_checksums,
        hook: Default::default(),
        accept_ra: None,
    }
}

/// Returns a healthy network state: two interfaces with carrier, a neighbour and a default route.
fn healthy_network() -> ForwardingState {
    let mut forwarding = ForwardingState::default();
    let nets = [vec!["10.0.1.2/24"], vec!["10.0.2.2/24", "2001:db8:2::2/64", "fe80::2/64", "fd00::2/48"]];
    for (at, nets) in nets.into_iter().enumerate() {
        let id = PortId(at as u8);
        let addresses = nets.iter().map(|net| net.parse().unwrap()).collect();
        let state =
            PortState { id, link: None, no_link_reason: None, allows_partial_checksums: false, addresses };
        forwarding.ports.push(state);
        forwarding.port_infos.push(PortInfo {
            id,
            name: "".into(),
            mac: Mac::default(),
            mtu: 1500,
            up: true,
            zone: None,
            icmp_source_v4: None,
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
    }
    let neighbour = Addr::from("10.0.1.9".parse::<IpAddr>().unwrap());
    forwarding.neighbour_macs.set((PortId(0), neighbour), Some(Mac::default()));
    let hop = NextHop { port: Some(PortId(0)), gateway: Some(neighbour), weight: 1, mtu: None };
    forwarding.routes.main_table.insert("0.0.0.0/0".parse().unwrap(), Route::Via(vec![hop]));
    forwarding
}

fn evaluate(
    history: &mut MonitorAndPrefixHistory,
    forwarding: &ForwardingState,
    drained: bool,
    now: u64,
) -> LocalGroupState {
    evaluate_with_issues(history, forwarding, drained, &[], now)
}

fn evaluate_with_issues(
    history: &mut MonitorAndPrefixHistory,
    forwarding: &ForwardingState,
    is_drained: bool,
    node_wide_issues: &[ReadinessIssue],
    now: u64,
) -> LocalGroupState {
    let ports = [port_config("outside"), port_config("inside")];
    let yield_reasons = GroupYieldReasons { is_drained, ..GroupYieldReasons::default() };
    let runtimes = PortRuntimeMap::default();
    let inputs = HealthInputs {
        uplink_ports: &[],
        services: &BTreeMap::new(),
        node_name: "fw-1",
        port_configs: &ports,
        policy: None,
        forwarding,
        port_runtimes: &runtimes,
        yield_reasons,
        node_id: 1,
        active_groups: &[],
        comparison: &ReadinessComparison {
            node_wide_issues: node_wide_issues.to_vec(),
            ..Default::default()
        },
        now: Now(now),
    };
    history.evaluate_groups(&policy_groups(), &inputs)
}

#[test]
fn healthy_node_has_no_penalty() {
    let local = evaluate(&mut MonitorAndPrefixHistory::default(), &healthy_network(), false, 0);
    let [election_inputs] = local.election_inputs[..] else { panic!("{local:?}") };
    assert_eq!(
        (
            election_inputs.priority,
            election_inputs.health_penalty,
            election_inputs.preempt_delay_ms,
            election_inputs.preempt
        ),
        (200, 0, 10_000, false)
    );
    assert!(local.issues(GroupId(1)).is_empty(), "{local:?}");
    let addresses = local.virtual_addresses.addresses.iter().map(|it| (it.port.0, it.address.to_string()));
    let addresses: Vec<_> = addresses.collect();
    assert_eq!(addresses, [(1, "10.0.2.1".into()), (1, "fe80::1".into()), (0, "10.0.1.1".into())]);
    // Only /64 prefixes are advertised, because SLAAC uses no others. The link-local prefix is excluded.
    let [router] = &local.virtual_addresses.router_adverts[..] else { panic!("{local:?}") };
    assert_eq!(router.settings.prefixes.current, ["2001:db8:2::/64".parse::<Ipv6Net>().unwrap()]);
}

// Fails if a prefix that the provider has withdrawn is not advertised as expired, or is advertised that way
// forever.
#[test]
fn withdrawn_prefix_is_advertised_as_deprecated() {
    let (mut history, mut renumbered) = (MonitorAndPrefixHistory::default(), healthy_network());
    let net = |text: &str| text.parse::<IpNet>().unwrap();
    for port in &mut renumbered.ports {
        port.addresses
            .iter_mut()
            .filter(|net| net.to_string().starts_with("2001:db8:2:"))
            .for_each(|it| *it = net("2001:db8:9::1/64"));
    }
    let mut advertised_at = |forwarding: &ForwardingState, now| {
        let local = evaluate(&mut history, forwarding, false, now);
        let router = local.virtual_addresses.router_adverts[0].clone();
        [router.settings.prefixes.current, router.settings.prefixes.withdrawn]
            .map(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    let (old, new) = (vec!["2001:db8:2::/64".to_owned()], vec!["2001:db8:9::/64".to_owned()]);
    assert_eq!(advertised_at(&healthy_network(), 0), [old.clone(), vec![]]);
    assert_eq!(advertised_at(&renumbered, 1_000), [new.clone(), old.clone()]);
    assert_eq!(advertised_at(&renumbered, 7_200_000), [new.clone(), old.clone()]);
    assert_eq!(advertised_at(&healthy_network(), 7_200_500), [old.clone(), new]);
    assert_eq!(advertised_at(&healthy_network(), 15_000_000), [old, vec![]]);
}

#[test]
fn penalty_persists_during_hold_time() {
    let mut history = MonitorAndPrefixHistory::default();
    let penalty = |local: &LocalGroupState| local.election_inputs[0].health_penalty;
    let mut broken = healthy_network();
    broken.port_infos[1].up = false;
    assert_eq!(penalty(&evaluate(&mut history, &broken, false, 0)), 2);
    broken.neighbour_macs = Default::default();
    broken.port_infos[0].up = false;
    let all_failed = evaluate(&mut history, &broken, false, 1_000);
    assert_eq!(
        (penalty(&all_failed), all_failed.groups[&GroupId(1)].self_detected_issues.len()),
        (5, 4),
        "{all_failed:?}"
    );
    // The neighbour's return has to settle first.
    assert_eq!(penalty(&evaluate(&mut history, &healthy_network(), false, 2_000)), 2);
    assert_eq!(penalty(&evaluate(&mut history, &healthy_network(), false, 11_999)), penalty::MINOR_ISSUE);
    assert_eq!(penalty(&evaluate(&mut history, &healthy_network(), false, 12_000)), 0);
}

#[test]
fn down_port_reports_actual_cause() {
    let link = |admin_up: bool, oper_up: bool| {
        Some(KernelLink {
            ifindex: 2,
            name: "eth1".to_owned(),
            mac: None,
            mtu: 1500,
            admin_up,
            oper_up,
            carrier_changes: 0,
            is_vlan: false,
            in_vrf: false,
            master: None,
            alternative_names: Vec::new(),
        })
    };
    let cases = [
        (link(true, true), false, "port inside is still being initialised"),
        (link(true, true), true, "port inside could not be set up for forwarding"),
        (link(true, false), false, "port inside has no carrier"),
        (link(false, false), false, "port inside is administratively down"),
        (None, false, "port inside has no usable interface"),
    ];
    // The comparison with peers reports the same port with an outdated cause. It must be listed once.
    let common_issues =
        [ReadinessIssue::NoCarrier { port: "inside".to_owned(), cause: PortDownCause::Unknown }];
    for (link, has_open_failed, expected) in cases {
        let (mut forwarding, runtimes) = (healthy_network(), PortRuntimeMap::default());
        (forwarding.ports[1].link, forwarding.port_infos[1].up) = (link, false);
        runtimes.insert(PortId(1), PortRuntimeState { has_open_failed, ..PortRuntimeState::default() });
        let inputs = HealthInputs {
            uplink_ports: &[],
            services: &BTreeMap::new(),
            node_name: "fw-1",
            port_configs: &[port_config("outside"), port_config("inside")],
            policy: None,
            forwarding: &forwarding,
            port_runtimes: &runtimes,
            yield_reasons: GroupYieldReasons::default(),
            node_id: 1,
            active_groups: &[],
            comparison: &ReadinessComparison {
                node_wide_issues: common_issues.to_vec(),
                ..Default::default()
            },
            now: Now(0),
        };
        let local: LocalGroupState =
            MonitorAndPrefixHistory::default().evaluate_groups(&policy_groups(), &inputs);
        let reported: Vec<String> = local.issues(GroupId(1)).iter().map(ToString::to_string).collect();
        assert_eq!(reported, [expected]);
        assert_eq!(local.election_inputs[0].health_penalty, 2, "{expected}");
    }
}

#[test]
fn non_forwarding_interface_counts_as_lost_carrier() {
    for port in 0..2 {
        let (mut unplugged, mut faulty) = (healthy_network(), healthy_network());
        unplugged.port_infos[usize::from(port)].up = false;
        faulty.ports_not_forwarding.insert(PortId(port));
        let [unplugged, faulty] =
            [unplugged, faulty].map(|it| evaluate(&mut MonitorAndPrefixHistory::default(), &it, false, 0));
        assert_eq!(faulty.election_inputs, unplugged.election_inputs);
        assert!(
            matches!(
                faulty.groups[&GroupId(1)].self_detected_issues[0],
                ReadinessIssue::NotForwarding { .. }
            ),
            "{faulty:?}"
        );
    }
}

#[test]
fn new_neighbour_monitor_has_grace_period() {
    // Fails if an unresolved neighbour counts as a fault immediately. Adding a monitor would then make groups
    // flap.
    let mut history = MonitorAndPrefixHistory::default();
    let mut no_neighbours = healthy_network();
    no_neighbours.neighbour_macs = Default::default();
    // The route monitor needs only an egress interface, not a resolved neighbour.
    let penalty = |local: &LocalGroupState| local.election_inputs[0].health_penalty;
    assert_eq!(penalty(&evaluate(&mut history, &no_neighbours, false, 100)), 0);
    assert_eq!(penalty(&evaluate(&mut history, &no_neighbours, false, 3_100)), 2);
    evaluate(&mut history, &healthy_network(), false, 4_000);
    assert_eq!(penalty(&evaluate(&mut history, &healthy_network(), false, 20_000)), 0);
    assert_eq!(penalty(&evaluate(&mut history, &no_neighbours, false, 20_001)), 2, "it has answered before");
}

#[test]
fn unable_drained_and_outdated_nodes_get_penalties() {
    // Fails if a virtual address that is also configured in the kernel is not a fault. The kernel would keep
    // answering for it alongside the active node.
    let penalty = |forwarding: &ForwardingState, is_drained| {
        evaluate(&mut MonitorAndPrefixHistory::default(), forwarding, is_drained, 0).election_inputs[0]
            .health_penalty
    };
    assert_eq!(penalty(&healthy_network(), true), penalty::DRAINED);
    // With one conflicting address, the node can still serve the group's other addresses.
    let mut conflicting = healthy_network();
    conflicting.local_addresses.insert(Addr::from("10.0.2.1".parse::<IpAddr>().unwrap()));
    assert_eq!((penalty(&conflicting, false), penalty(&conflicting, true)), (2, penalty::DRAINED));
    for address in ["fe80::1", "10.0.1.1"] {
        conflicting.local_addresses.insert(Addr::from(address.parse::<IpAddr>().unwrap()));
    }
    assert_eq!(penalty(&conflicting, true), penalty::UNABLE_TO_SERVE);
    let ports = [port_config("outside")];
    let forwarding = healthy_network();
    let yield_reasons = GroupYieldReasons { is_policy_outdated: true, ..GroupYieldReasons::default() };
    let no_reasons = GroupYieldReasons::default();
    let runtimes = PortRuntimeMap::default();
    let inputs = HealthInputs {
        uplink_ports: &[],
        services: &BTreeMap::new(),
        node_name: "fw-2",
        port_configs: &ports,
        policy: None,
        forwarding: &forwarding,
        port_runtimes: &runtimes,
        yield_reasons: no_reasons,
        node_id: 1,
        active_groups: &[],
        comparison: &ReadinessComparison::default(),
        now: Now(0),
    };
    let local = MonitorAndPrefixHistory::default().evaluate_groups(&policy_groups(), &inputs);
    assert_eq!(
        (local.election_inputs[0].priority, local.election_inputs[0].health_penalty),
        (0, 2),
        "it serves the port that it has"
    );
    assert_eq!(
        local.groups[&GroupId(1)].self_detected_issues,
        [ReadinessIssue::NoPort { port: "inside".to_owned() }]
    );
    let unrelated_port = [port_config("third")];
    let local = MonitorAndPrefixHistory::default()
        .evaluate_groups(&policy_groups(), &HealthInputs { port_configs: &unrelated_port, ..inputs });
    assert_eq!(local.election_inputs[0].health_penalty, penalty::UNABLE_TO_SERVE);
    let both_ports = [port_config("outside"), port_config("inside")];
    let local = MonitorAndPrefixHistory::default().evaluate_groups(
        &policy_groups(),
        &HealthInputs { node_name: "fw-1", port_configs: &both_ports, yield_reasons, ..inputs },
    );
    assert_eq!(local.election_inputs[0].health_penalty, penalty::POLICY_OUTDATED);
}

#[test]
fn peer_differences_are_minor_except_zone_mismatch() {
    // Fails if a difference from the peers weighs as much as a failed monitor. An active node without carrier
    // would then keep the group because the standby is missing a route.
    let evaluate_issues = |common_issues: &[ReadinessIssue], drained| {
        evaluate_with_issues(
            &mut MonitorAndPrefixHistory::default(),
            &healthy_network(),
            drained,
            common_issues,
            0,
        )
    };
    let route = ReadinessIssue::NoRoute { prefix: "::/0".to_owned(), zone: "wan".to_owned(), port: None };
    let zone = |port: &str| ReadinessIssue::ZoneMismatch {
        port: port.to_owned(),
        zone: "wan".to_owned(),
        peer_zone: "lan".to_owned(),
    };
    let local = evaluate_issues(
        &[
            route.clone(),
            ReadinessIssue::NoCarrier { port: "guest".to_owned(), cause: PortDownCause::NoCarrier },
        ],
        false,
    );
    assert_eq!(
        (local.election_inputs[0].health_penalty, local.issues(GroupId(1)).len()),
        (penalty::MINOR_ISSUE, 2)
    );
    assert!(local.groups[&GroupId(1)].self_detected_issues.is_empty(), "{local:?}");
    assert_eq!(evaluate_issues(&[zone("inside"), zone("guest")], false).election_inputs[0].health_penalty, 2);
    let drained = evaluate_issues(&[route], true).election_inputs[0];
    assert_eq!(
        (drained.health_penalty, drained.penalty_without_drain),
        (penalty::DRAINED, penalty::MINOR_ISSUE)
    );
}

#[test]
fn settling_uplink_carrier_favours_the_active_node() {
    let steps = [(0, true), (100, false), (2_000, false), (3_000, true), (5_000, true)];
    for (active_groups, expected) in
        [(&[GroupId(1)][..], [false, false, true, false, false]), (&[], [false, true, true, true, false])]
    {
        let (mut history, mut forwarding) = (MonitorAndPrefixHistory::default(), healthy_network());
        let failures = steps.map(|(now, is_up)| {
            forwarding.port_infos[0].up = is_up;
            let local = evaluate_in_role(&mut history, &forwarding, active_groups, now);
            local.groups[&GroupId(1)]
                .self_detected_issues
                .iter()
                .any(|it| matches!(it, ReadinessIssue::NoCarrier { .. } | ReadinessIssue::MonitorHoldDown))
        });
        assert_eq!(failures, expected);
    }
}

fn evaluate_in_role(
    history: &mut MonitorAndPrefixHistory,
    forwarding: &ForwardingState,
    active_groups: &[GroupId],
    now: u64,
) -> LocalGroupState {
    evaluate_beside_peer(history, forwarding, active_groups, &ReadinessComparison::default(), now)
}

fn evaluate_beside_peer(
    history: &mut MonitorAndPrefixHistory,
    forwarding: &ForwardingState,
    active_groups: &[GroupId],
    comparison: &ReadinessComparison,
    now: u64,
) -> LocalGroupState {
    let inputs = HealthInputs {
        uplink_ports: &["outside".to_owned()],
        services: &BTreeMap::new(),
        node_name: "fw-1",
        port_configs: &[port_config("outside"), port_config("inside")],
        policy: None,
        forwarding,
        port_runtimes: &PortRuntimeMap::default(),
        yield_reasons: GroupYieldReasons::default(),
        node_id: 1,
        active_groups,
        comparison,
        now: Now(now),
    };
    history.evaluate_groups(&policy_groups(), &inputs)
}

fn peer_reports(issues: Vec<ReadinessIssue>) -> ReadinessComparison {
    let report = tidegate_api::NodeReadiness { issues_by_group: [(1, issues)].into(), ..Default::default() };
    ReadinessComparison {
        readiness_by_node: [(2, report)].into(),
        nodes_with_recent_report: [2].into(),
        ..Default::default()
    }
}

/// Returns a node's health every 100 ms, while its router is away for `outage_ms`.
fn health_around_outage(
    active_groups: &[GroupId],
    outage_ms: std::ops::Range<u64>,
    peer_issues_at: impl Fn(u64) -> Vec<ReadinessIssue>,
) -> Vec<GroupHealth> {
    let (mut history, mut without_router) = (MonitorAndPrefixHistory::default(), healthy_network());
    without_router.neighbour_macs = Default::default();
    let networks = [healthy_network(), without_router];
    let health = |now| {
        let (network, peer) =
            (&networks[usize::from(outage_ms.contains(&now))], peer_reports(peer_issues_at(now)));
        evaluate_beside_peer(&mut history, network, active_groups, &peer, now).groups[&GroupId(1)].clone()
    };
    (0..40_000).step_by(100).map(health).collect()
}

/// Fails if the active node looks worse than the standby at any time, or if a lasting difference has no effect.
#[test]
fn restarting_router_moves_no_group_whichever_node_notices_first() {
    let long_outage = [8_500..17_000, 8_500..23_000, 11_500..17_000, 11_500..23_000].map(|it| (20_000, it));
    for (returned_at, on_standby) in long_outage.into_iter().chain([(14_000, 8_500..10_500)]) {
        let active = health_around_outage(&[GroupId(1)], 10_000..returned_at, |_| Vec::new());
        // The standby's copy of the active node's report is 1.2 s old.
        let reported = |now: u64| active[now.saturating_sub(1_200) as usize / 100].issues.clone();
        let standby = health_around_outage(&[], on_standby.clone(), reported);
        let is_harmless = |(active, standby): (&GroupHealth, &GroupHealth)| {
            active.inputs.health_penalty <= standby.inputs.health_penalty.max(penalty::MINOR_ISSUE)
        };
        assert!(active.iter().zip(&standby).all(is_harmless), "{on_standby:?}");
        assert_eq!([119, 121].map(|at| active[at].inputs.health_penalty), [0, 2]);
    }
    assert_eq!(health_around_outage(&[], 0..0, |_| Vec::new())[121].inputs.health_penalty, 0);
}

/// Fails if the active node keeps a group without carrier, because the standby's router has only just returned.
#[test]
fn returned_router_delays_no_failover_for_another_fault() {
    let no_carrier = ReadinessIssue::NoCarrier { port: "inside".to_owned(), cause: PortDownCause::Unknown };
    // After a long outage, the standby is ready before it learns of the fault.
    for (lost_at, peer_issues) in [(10_000, vec![]), (19_000, vec![no_carrier])] {
        let standby = health_around_outage(&[], lost_at..20_000, |_| peer_issues.clone());
        assert_eq!([199, 200].map(|at| standby[at].inputs.health_penalty), [2, penalty::MINOR_ISSUE]);
    }
}

#[test]
fn neighbour_that_fails_again_counts_at_once() {
    let (mut history, mut without_router) = (MonitorAndPrefixHistory::default(), healthy_network());
    without_router.neighbour_macs = Default::default();
    let networks = [healthy_network(), without_router];
    let penalties = [0, 1, 2, 3].map(|second| {
        let local =
            evaluate_in_role(&mut history, &networks[second % 2], &[GroupId(1)], 1_000 * second as u64);
        local.election_inputs[0].health_penalty
    });
    assert_eq!(penalties, [0, 0, 0, 2]);
}
