//! Junos: compares imports of random static and destination NAT rules with a model of the device.

use super::*;

const ZONES: [&str; 3] = ["a", "b", "c"];
const PORTS: [u16; 3] = [22, 80, 81];
const CLIENTS: [&str; 2] = ["198.51.100.1", "198.51.100.2"];
const CLIENT_PORTS: [u16; 2] = [4000, 4001];
/// The public addresses. The first belongs to an interface.
const OUTSIDE: [&str; 3] = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];

/// A NAT rule in its own rule set. The `usize` fields are indexes into the arrays above.
#[derive(Clone, Debug)]
struct ModelRule {
    is_static: bool,
    zones: Vec<&'static str>,
    outside: usize,
    client: Option<usize>,
    client_port: Option<usize>,
    port: Option<usize>,
    /// The last octet of the server's address. In a destination NAT rule, 0 means `off`.
    server: u8,
}

fn rules() -> impl Strategy<Value = Vec<ModelRule>> {
    let maybe = |often: f64, count: usize| prop::option::weighted(often, 0..count);
    let zones = prop::sample::subsequence(ZONES.to_vec(), 1..=3);
    let parts = (any::<bool>(), zones, 0..3usize, maybe(0.2, 2), maybe(0.1, 2), maybe(0.4, 3), 0..3u8);
    let rule = parts.prop_map(|(is_static, zones, outside, client, client_port, port, server)| ModelRule {
        is_static,
        zones,
        outside,
        client,
        client_port,
        port,
        server,
    });
    prop::collection::vec(rule, 1..6)
}

fn text(rules: &[ModelRule]) -> String {
    let mut text = "set interfaces ge-0/0/0 unit 0 family inet address 192.0.2.1/24
        set security zones security-zone a interfaces ge-0/0/0.0
        set security zones security-zone b\nset security zones security-zone c
        set security policies default-policy permit-all\n"
        .to_owned();
    for (i, rule) in rules.iter().enumerate() {
        let set = format!(
            "set security nat {} rule-set s{i}",
            if rule.is_static { "static" } else { "destination" }
        );
        let fields = [
            Some(format!("destination-address {}", OUTSIDE[rule.outside])),
            rule.client.map(|at| format!("source-address {}", CLIENTS[at])),
            rule.client_port.map(|at| format!("source-port {}", CLIENT_PORTS[at])),
            rule.port.map(|at| format!("destination-port {}", PORTS[at])),
        ];
        let fields = fields.into_iter().flatten().collect::<Vec<_>>().join(" ");
        let then = match (rule.is_static, rule.server) {
            (true, server) => format!("static-nat prefix 10.0.0.{server}/32"),
            (false, 0) => "destination-nat off".to_owned(),
            (false, _) => format!("destination-nat pool p{i}"),
        };
        text += &format!(
            "{set} from zone [ {} ]\n{set} rule r{i} match {fields}\n{set} rule r{i} then {then}
             set security nat destination pool p{i} address 10.0.0.{}/32\n",
            rule.zones.join(" "),
            rule.server
        );
    }
    text
}

/// Returns the host to which the device would deliver the flow.
fn model(rules: &[ModelRule], zone: &str, [outside, client, client_port, port]: [usize; 4]) -> String {
    let fits = |said: Option<usize>, is: usize| said.is_none_or(|said| said == is);
    let matching = rules.iter().filter(|rule| {
        rule.zones.contains(&zone)
            && rule.outside == outside
            && fits(rule.client, client)
            && fits(rule.client_port, client_port)
            && fits(rule.port, port)
    });
    match matching.min_by_key(|rule| !rule.is_static) {
        Some(rule) if rule.is_static || rule.server > 0 => format!("10.0.0.{}", rule.server),
        _ => OUTSIDE[outside].to_owned(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if a flow reaches a different host than on the device, or misses its server although no rule is
    /// reported as skipped.
    #[test]
    fn no_flow_reaches_another_host(rules in rules()) {
        let imported = junos(&text(&rules));
        let it = Fixture::new(&imported.policy);
        let has_lost = imported.findings.iter().any(|finding| finding.effect == Effect::LeftOut);
        for (zone, n) in ZONES.iter().flat_map(|zone| (0..36).map(move |n| (*zone, n))) {
            let places = [n % 3, n / 3 % 2, n / 6 % 2, n / 12];
            let [outside, client, client_port, port] = places;
            let flow = tuple(CLIENTS[client], OUTSIDE[outside], TCP, CLIENT_PORTS[client_port], PORTS[port]);
            let real = it.policy.nat().and_then(|nat| nat.destination(it.zone(zone), &flow, false));
            let flow = real.map_or(flow, |real| real.tuple);
            let action = it.policy.evaluate_dnat(it.zone(zone), it.zone("b"), &flow, real.is_some()).action;
            let (here, there) = (flow.dst.to_string(), model(&rules, zone, places));
            match action == Action::Permit && here != OUTSIDE[0] {
                true => prop_assert_eq!(here, there, "{} {:?}\n{}", zone, places, imported.policy),
                false => prop_assert!(has_lost || there == OUTSIDE[outside], "{zone} {places:?}\n{}", imported.policy),
            }
        }
    }
}
