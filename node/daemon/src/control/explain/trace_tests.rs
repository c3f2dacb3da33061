use super::*;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_dataplane::route::{NextHop, SnapshotBuilder};

const TEST_POLICY: &str = r#"
[[zone]]
name = "lan"
services = ["ssh"]
[[zone]]
name = "wan"
[[rule]]
name = "web"
from = "lan"
to = "wan"
source = "any"
destination = "any"
application = "https"
action = "permit"
[[destination_nat]]
name = "mail"
from = "lan"
destination = "203.0.113.1"
protocol = "tcp"
destination_port = 25
address = "192.0.2.25"
[[destination_nat]]
name = "shared"
from = "lan"
destination = "interface"
protocol = "tcp"
destination_port = "20-30"
address = "192.0.2.20"
[[group]]
id = 1
addresses = { lan = "10.0.0.254" }
[limits]
sessions_per_source = 100
"#;

fn ip(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// Explains a TCP flow from 10.0.0.7.
fn explain(
    change: impl FnOnce(&mut SnapshotBuilder),
    to: &str,
    port: u16,
    is_table_full: bool,
) -> Explanation {
    explain_with_session_count(change, to, port, is_table_full, 99)
}

/// Like `explain`, but the source host already has `sessions_from_source_address` sessions. Its limit is 100.
fn explain_with_session_count(
    change: impl FnOnce(&mut SnapshotBuilder),
    to: &str,
    port: u16,
    is_table_full: bool,
    sessions_from_source_address: u32,
) -> Explanation {
    let mut names = NameRegistry::default();
    let file = tidegate_policy::check(TEST_POLICY, "p").parsed_policy.unwrap();
    let policy = tidegate_rules::compile(&file, 7, &mut names).unwrap();
    let port_info = |id: u8, name: &str| PortInfo {
        id: PortId(id),
        name: name.into(),
        mac: Mac([2, 0, 0, 0, 0, id]),
        mtu: 1500,
        up: true,
        zone: names.find_zone(name),
        icmp_source_v4: None,
        icmp_source_v6: None,
        accepts_partial_checksums: false,
    };
    let route = |port: u8, gateway: Option<&str>| {
        let gateway = gateway.map(ip);
        Route::Via(vec![NextHop { port: Some(PortId(port)), gateway, weight: 1, mtu: None }])
    };
    let mut routes = SnapshotBuilder::new(1);
    routes.port(port_info(0, "lan")).port(port_info(1, "wan"));
    let net = |text: &str| text.parse::<IpNet>().unwrap();
    routes
        .add_route(net("10.0.0.0/24"), route(0, None))
        .add_route(net("192.0.2.0/24"), route(1, Some("198.51.100.1")));
    routes.add_neighbour(PortId(1), ip("198.51.100.1"), Mac([2, 0, 0, 0, 9, 9]));
    routes.local_address(ip("10.0.0.1"));
    change(&mut routes);
    let tuple =
        Tuple { src: ip("10.0.0.7"), dst: ip(to), src_port: 49_152, dst_port: port, protocol: proto::TCP };
    let routes = routes.build();
    FlowTracer {
        routes: &routes,
        names: &names,
        policy: &policy,
        address_lists: &Default::default(),
        policy_file: &file,
        local_delivery_state: &LocalDeliveryState {
            has_listener: [22, 80].contains(&port),
            ..LocalDeliveryState::default()
        },
        is_table_full,
        is_behind_committed_policy: false,
        sessions_from_source_address,
        is_past_revision: false,
    }
    .trace(&tuple, None)
    .0
}

#[test]
fn drop_reason_is_reported_at_failing_step() {
    // Fails if a step is skipped, so that a drop gets the wrong cause or none.
    let forwarded = explain(|_| (), "192.0.2.10", 443, false);
    let step_kinds: Vec<_> = forwarded.steps.iter().map(|step| &*step.kind).collect();
    assert_eq!(step_kinds, ["comes_in", "route", "zones", "rule", "neighbour"]);
    assert_eq!(
        (&*forwarded.outcome, forwarded.rule_line_number, forwarded.policy_revision),
        ("forwarded", Some(7), Some(7))
    );
    let unresolved_next_hop = |routes: &mut SnapshotBuilder| {
        let other =
            NextHop { port: Some(PortId(1)), gateway: Some(ip("198.51.100.2")), weight: 1, mtu: None };
        routes.add_route("192.0.2.0/24".parse().unwrap(), Route::Via(vec![other]));
    };
    for (explained, step_kind, reason) in [
        (explain(|_| (), "192.0.2.10", 80, false), "rule", "policy_default"),
        (explain(|_| (), "172.16.0.1", 443, false), "route", "no_route"),
        (explain(|_| (), "192.0.2.10", 443, true), "table", "table_reserved"),
        (explain(unresolved_next_hop, "192.0.2.10", 443, false), "neighbour", "neighbour_unresolved"),
        (explain_with_session_count(|_| (), "192.0.2.10", 443, false, 100), "table", "source_limit"),
    ] {
        let last = explained.steps.last().unwrap();
        assert_eq!(
            (&*last.kind, last.fails, explained.drop_reason.as_deref()),
            (step_kind, true, Some(reason))
        );
    }
}

#[test]
fn local_and_direct_traffic_differ_from_transit() {
    // Fails if non-transit traffic is evaluated against the rules, which would send the operator to fix an
    // irrelevant rule.
    for (to, port, outcome, reason, step_kind) in [
        ("10.0.0.1", 22, "local", None, "services"),
        ("10.0.0.1", 80, "dropped", Some("service"), "services"),
        ("10.0.0.1", 25, "dropped", Some("policy_default"), "rule"),
        ("10.0.0.1", 443, "dropped", Some("nat_mismatch"), "translation"),
        ("10.0.0.254", 22, "dropped", Some("nat_mismatch"), "translation"),
        ("10.0.0.9", 22, "direct", None, "route"),
        ("240.0.0.1", 443, "dropped", Some("martian"), "addresses"),
    ] {
        let explanation = explain(|_| (), to, port, false);
        let last = explanation.steps.last().unwrap();
        assert_eq!(
            (&*explanation.outcome, explanation.drop_reason.as_deref(), &*last.kind),
            (outcome, reason, step_kind),
            "{to}:{port}: {explanation:?}"
        );
    }
}

#[test]
fn rules_match_destination_after_nat() {
    // Fails if rules are evaluated against the destination before NAT instead of the real server.
    let mail = explain(|_| (), "203.0.113.1", 25, false);
    assert!(
        mail.steps
            .iter()
            .any(|step| step.description == "destination NAT translates 203.0.113.1:25 to 192.0.2.25:25"),
        "{mail:?}"
    );
    assert_eq!(mail.drop_reason.as_deref(), Some("policy_default"));
}
