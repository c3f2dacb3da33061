use super::*;
use crate::explain::prediction::predict_under_policy;
use crate::fake::limit_hit;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_dataplane::addr::{Mac, proto};
use tidegate_dataplane::engine::{LimitHit, LimitKind};
use tidegate_dataplane::route::{NextHop, PortInfo, Route, SnapshotBuilder};
use tidegate_rules::LimitId;

const TEST_POLICY: &str = r#"
[[zone]]
name = "lan"
services = ["ssh"]
[[zone]]
name = "wan"
services = ["any"]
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

impl FlowTracer<'_> {
    /// Traces a flow through an engine without sessions. `adjust` stands in for the engine's live state.
    pub(super) fn trace(
        &self,
        tuple: Tuple,
        ingress: Option<PortId>,
        adjust: impl FnOnce(&mut FlowPrediction),
    ) -> FlowTrace {
        let flow = FlowToExplain { tuple, ingress, is_source_port_assumed: false };
        let (mut trace, query) = self.trace_to_engine(&flow);
        if let Some(query) = query {
            let (policy, routes) = (
                Arc::new(self.policy.with_address_lists(&Default::default())),
                Arc::new(self.routes.clone()),
            );
            let mut prediction =
                predict_under_policy(&policy, Arc::default(), &routes, Default::default(), &query)
                    .ok()
                    .unwrap();
            adjust(&mut prediction);
            self.describe_prediction(&flow, &query, &prediction, &mut trace);
        }
        trace
    }
}

fn ip(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// Explains a TCP flow from 10.0.0.7.
fn explain(change: impl FnOnce(&mut SnapshotBuilder), to: &str, port: u16) -> Explanation {
    trace(TEST_POLICY, change, to, port, None).explanation
}

/// Explains a permitted flow from a zone with the limit `office`, given the prediction of the workers.
fn explain_with_hit(hit: Option<LimitHit>) -> Explanation {
    let policy =
        policy_with_lan_key("limit = \"office\"") + "[[limit]]\nname = \"office\"\nsyn_flood = 200\n";
    trace(&policy, |_| (), "192.0.2.10", 443, hit).explanation
}

fn policy_with_lan_key(line: &str) -> String {
    TEST_POLICY.replace("services = [\"ssh\"]", &format!("services = [\"any\"]\n{line}"))
}

fn route(port: u8, gateway: Option<&str>) -> Route {
    Route::Via(vec![NextHop { port: Some(PortId(port)), gateway: gateway.map(ip), weight: 1, mtu: None }])
}

/// Traces a TCP flow from 10.0.0.7 or fd00::7. It arrives from zone `lan`, even if `change` alters the route back.
fn trace(
    policy_text: &str,
    change: impl FnOnce(&mut SnapshotBuilder),
    to: &str,
    port: u16,
    predicted_limit_hit: Option<LimitHit>,
) -> FlowTrace {
    let mut names = NameRegistry::default();
    let file = tidegate_policy::check(policy_text, "p").parsed_policy.unwrap();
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
    let mut routes = SnapshotBuilder::new(1);
    routes.port(port_info(0, "lan")).port(port_info(1, "wan"));
    let net = |text: &str| text.parse::<IpNet>().unwrap();
    routes
        .add_route(net("10.0.0.0/24"), route(0, None))
        .add_route(net("192.0.2.0/24"), route(1, Some("198.51.100.1")));
    routes.add_neighbour(PortId(1), ip("198.51.100.1"), Mac([2, 0, 0, 0, 9, 9]));
    routes.local_address(ip("10.0.0.1"));
    change(&mut routes);
    let src = ip(if ip(to).is_v4() { "10.0.0.7" } else { "fd00::7" });
    let tuple = Tuple { src, dst: ip(to), src_port: 49_152, dst_port: port, protocol: proto::TCP };
    let routes = routes.build();
    let ingress = (!routes.is_reverse_path_in_zone(&tuple, tuple.dst, names.find_zone("lan").unwrap()))
        .then_some(PortId(0));
    FlowTracer {
        routes: &routes,
        names: &names,
        policy: &policy,
        time: None,
        address_lists: &Default::default(),
        policy_file: &file,
        local_delivery_state: &LocalDeliveryState {
            has_listener: [22, 80].contains(&port),
            ..LocalDeliveryState::default()
        },
    }
    .trace(tuple, ingress, |prediction| {
        let Some(hit) = predicted_limit_hit else { return };
        *prediction.steps.last_mut().unwrap() = FlowStep::Limit(Some(hit));
        if !hit.is_log_only && hit.kind != LimitKind::SynFlood {
            prediction.outcome = FlowOutcome::Dropped(hit.kind.drop_reason());
        }
    })
}

#[test]
fn drop_reason_is_reported_at_failing_step() {
    // Fails if a step is skipped, so that a drop gets the wrong cause or none.
    let forwarded = explain(|_| (), "192.0.2.10", 443);
    let step_kinds: Vec<_> = forwarded.steps.iter().map(|step| &*step.kind).collect();
    assert_eq!(step_kinds, ["comes_in", "route", "zones", "rule", "uplink", "neighbour"]);
    assert_eq!(
        (&*forwarded.outcome, forwarded.rule_line_number, forwarded.policy_revision),
        ("forwarded", Some(8), Some(7))
    );
    let unresolved_next_hop = |routes: &mut SnapshotBuilder| {
        let other =
            NextHop { port: Some(PortId(1)), gateway: Some(ip("198.51.100.2")), weight: 1, mtu: None };
        routes.add_route("192.0.2.0/24".parse().unwrap(), Route::Via(vec![other]));
    };
    let explain_unnamed_limit = |kind| explain_with_hit(Some(limit_hit(kind, "10.0.0.7")));
    for (explained, step_kind, reason) in [
        (explain(|_| (), "192.0.2.10", 80), "rule", "policy_default"),
        (explain(|_| (), "172.16.0.1", 443), "route", "no_route"),
        (explain_unnamed_limit(LimitKind::TableReserve), "table", "table_reserved"),
        (explain_unnamed_limit(LimitKind::TableFull), "table", "table_full"),
        (explain_unnamed_limit(LimitKind::SourceShare), "limit", "fair_share"),
        (explain(unresolved_next_hop, "192.0.2.10", 443), "neighbour", "neighbour_unresolved"),
        (explain_unnamed_limit(LimitKind::SessionsPerSource), "table", "source_limit"),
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
        let explanation = explain(|_| (), to, port);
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
    let mail = explain(|_| (), "203.0.113.1", 25);
    assert!(
        mail.steps
            .iter()
            .any(|step| step.description == "destination NAT translates 203.0.113.1:25 to 192.0.2.25:25"),
        "{mail:?}"
    );
    assert_eq!(mail.drop_reason.as_deref(), Some("policy_default"));
}

#[test]
fn named_limit_fails_only_if_it_refuses() {
    let hit =
        |kind| LimitHit { named_limit: Some(LimitId::from_name("office")), ..limit_hit(kind, "10.0.0.7") };
    let log_only = LimitHit { is_log_only: true, ..hit(LimitKind::SessionsPerSource) };
    for (predicted, reason, text) in [
        (None, None, "is not reached"),
        (Some(hit(LimitKind::SessionsPerSource)), Some("source_limit"), "it has 201, and the limit is 200"),
        (Some(hit(LimitKind::NewSessionRate)), Some("rate_limit"), "`new_per_source`"),
        (Some(log_only), None, "only logged"),
        (Some(hit(LimitKind::SynFlood)), None, "answered with a challenge"),
    ] {
        let explanation = explain_with_hit(predicted);
        let last = explanation.steps.last().unwrap();
        assert_eq!(
            (&*last.kind, last.fails, explanation.drop_reason.as_deref(), explanation.outcome == "forwarded"),
            ("limit", reason.is_some(), reason, reason.is_none())
        );
        assert!(last.description.contains("limit office") && last.description.contains(text), "{last:?}");
    }
}

#[test]
fn reverse_path_is_checked_before_route_and_rules() {
    let strict = policy_with_lan_key("reverse_path = true");
    let route_source_to_wan = |routes: &mut SnapshotBuilder| {
        routes.add_route("10.0.0.7/32".parse().unwrap(), route(1, Some("198.51.100.1")));
    };
    // There is no route to this destination, so a later check would report `no_route`.
    let forged = trace(&strict, route_source_to_wan, "172.16.0.1", 443, None).explanation;
    let last = forged.steps.last().unwrap();
    assert_eq!(
        (&*last.kind, last.fails, forged.drop_reason.as_deref()),
        ("reverse_path", true, Some("reverse_path"))
    );
    assert!(
        format!("{last:?}").contains("10.0.0.7 has the route 10.0.0.7/32 via 198.51.100.1 on"),
        "{last:?}"
    );
    let genuine = trace(&strict, |_| (), "192.0.2.10", 443, None).explanation;
    assert_eq!((&*genuine.outcome, &*genuine.steps[1].kind), ("forwarded", "reverse_path"));
    let unchecked = policy_with_lan_key("reverse_path = false");
    assert_eq!(
        trace(&unchecked, route_source_to_wan, "192.0.2.10", 443, None).explanation.outcome,
        "forwarded"
    );
    assert_eq!(explain(route_source_to_wan, "192.0.2.10", 443).drop_reason.as_deref(), Some("reverse_path"));
}

/// Fails if the trace hides the IPv4 server, the entry, the reason for a refusal, or that a rule is widened.
#[test]
fn nat64_flow_shows_both_families() {
    let policy = "zone = [{ name = 'lan', services = ['any'] }, { name = 'wan', services = ['any'] }]\n\
        nat_pool = [{ name = 'public', addresses = '203.0.113.8' }]\n\
        nat64 = [{ name = 'v6', from = 'lan', to = 'wan', prefix = 'fd64::/96', address = 'public' }]\n\
        rule = [\n\
        { name = 'no-ssh', from = 'lan', to = 'wan', source = '10.0.0.0/24', destination = 'any', application = 'ssh', action = 'deny' },\n\
        { name = 'rest', from = 'lan', to = 'any', source = 'any', destination = 'any', application = 'any', action = 'permit' }]";
    for (to, port, expected) in [
        ("fd64::192.0.2.10", 443, &["stands for 192.0.2.10", "the entry v6", "203.0.113.8"][..]),
        ("fd64::192.0.2.10", 22, &["no-ssh", "widened"]),
        ("fd64::10.0.0.1", 443, &["10.0.0.1 is an address of a node"]),
        ("fd64::10.0.0.9", 443, &["no [[nat64]] entry"]),
    ] {
        let add_lan =
            |routes: &mut SnapshotBuilder| _ = routes.add_route("fd00::/64".parse().unwrap(), route(0, None));
        let text = format!("{:?}", trace(policy, add_lan, to, port, None).explanation);
        assert!(expected.iter().all(|it| text.contains(it)), "{text}");
    }
}
