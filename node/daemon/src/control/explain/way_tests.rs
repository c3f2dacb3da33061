use super::*;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_dataplane::route::{NextHop, SnapshotBuilder};

const POLICY: &str = r#"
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
fn explain(change: impl FnOnce(&mut SnapshotBuilder), to: &str, port: u16, is_full: bool) -> Explanation {
    explain_with(change, to, port, is_full, 99)
}

/// Like `explain`, but the source host already has `of_source` sessions. Its limit is 100.
fn explain_with(
    change: impl FnOnce(&mut SnapshotBuilder),
    to: &str,
    port: u16,
    is_full: bool,
    of_source: u32,
) -> Explanation {
    let mut names = Names::default();
    let file = tidegate_policy::check(POLICY, "p").file.unwrap();
    let policy = tidegate_rules::compile(&file, 7, &mut names).unwrap();
    let info = |id: u8, name: &str| PortInfo {
        id: PortId(id),
        name: name.into(),
        mac: Mac([2, 0, 0, 0, 0, id]),
        mtu: 1500,
        up: true,
        zone: names.find_zone(name),
        ipv4: None,
        ipv6: None,
        partial_checksums: false,
    };
    let route = |port: u8, gateway: Option<&str>| {
        let gateway = gateway.map(ip);
        Route::Via(vec![NextHop { port: Some(PortId(port)), gateway, weight: 1, mtu: None }])
    };
    let mut routes = SnapshotBuilder::new(1);
    routes.port(info(0, "lan")).port(info(1, "wan"));
    let net = |text: &str| text.parse::<IpNet>().unwrap();
    routes
        .route(net("10.0.0.0/24"), route(0, None))
        .route(net("192.0.2.0/24"), route(1, Some("198.51.100.1")));
    routes.neighbour(PortId(1), ip("198.51.100.1"), Mac([2, 0, 0, 0, 9, 9]));
    routes.local(ip("10.0.0.1"));
    change(&mut routes);
    let tuple =
        Tuple { src: ip("10.0.0.7"), dst: ip(to), src_port: 49_152, dst_port: port, protocol: proto::TCP };
    let routes = routes.build();
    Way {
        routes: &routes,
        names: &names,
        policy: &policy,
        lists: &Default::default(),
        file: &file,
        own_end: &OwnEnd { is_awaited: [22, 80].contains(&port), ..OwnEnd::default() },
        is_full,
        is_behind: false,
        of_source,
        is_past: false,
    }
    .of(&tuple, None)
    .0
}

#[test]
fn each_cause_is_named_where_the_engine_meets_it() {
    // Fails if a step is skipped, so that a drop gets the wrong cause or none.
    let forwarded = explain(|_| (), "192.0.2.10", 443, false);
    let about: Vec<_> = forwarded.steps.iter().map(|step| &*step.about).collect();
    assert_eq!(about, ["comes_in", "route", "zones", "rule", "neighbour"]);
    assert_eq!((&*forwarded.outcome, forwarded.line, forwarded.revision), ("forwarded", Some(7), Some(7)));
    let wan_down = |routes: &mut SnapshotBuilder| {
        let other =
            NextHop { port: Some(PortId(1)), gateway: Some(ip("198.51.100.2")), weight: 1, mtu: None };
        routes.route("192.0.2.0/24".parse().unwrap(), Route::Via(vec![other]));
    };
    for (explained, about, reason) in [
        (explain(|_| (), "192.0.2.10", 80, false), "rule", "policy_default"),
        (explain(|_| (), "172.16.0.1", 443, false), "route", "no_route"),
        (explain(|_| (), "192.0.2.10", 443, true), "table", "table_reserved"),
        (explain(wan_down, "192.0.2.10", 443, false), "neighbour", "neighbour_unresolved"),
        (explain_with(|_| (), "192.0.2.10", 443, false, 100), "table", "source_limit"),
    ] {
        let last = explained.steps.last().unwrap();
        assert_eq!((&*last.about, last.fails, explained.drop_reason.as_deref()), (about, true, Some(reason)));
    }
}

#[test]
fn what_is_for_the_node_or_never_comes_to_it_is_told_from_what_it_forwards() {
    // Fails if non-transit traffic is evaluated against the rules, which would send the operator to fix an
    // irrelevant rule.
    for (to, port, outcome, reason, about) in [
        ("10.0.0.1", 22, "local", None, "services"),
        ("10.0.0.1", 80, "dropped", Some("service"), "services"),
        ("10.0.0.1", 25, "dropped", Some("policy_default"), "rule"),
        ("10.0.0.1", 443, "dropped", Some("nat_mismatch"), "translation"),
        ("10.0.0.254", 22, "dropped", Some("nat_mismatch"), "translation"),
        ("10.0.0.9", 22, "direct", None, "route"),
        ("240.0.0.1", 443, "dropped", Some("martian"), "addresses"),
    ] {
        let found = explain(|_| (), to, port, false);
        let last = found.steps.last().unwrap();
        assert_eq!(
            (&*found.outcome, found.drop_reason.as_deref(), &*last.about),
            (outcome, reason, about),
            "{to}:{port}: {found:?}"
        );
    }
}

#[test]
fn a_translated_flow_is_judged_by_the_server_that_it_leads_to() {
    // Fails if rules are evaluated against the destination before NAT instead of the real server.
    let mail = explain(|_| (), "203.0.113.1", 25, false);
    assert!(
        mail.steps
            .iter()
            .any(|step| step.says == "destination NAT translates 203.0.113.1:25 to 192.0.2.25:25"),
        "{mail:?}"
    );
    assert_eq!(mail.drop_reason.as_deref(), Some("policy_default"));
}
