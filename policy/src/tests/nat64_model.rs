//! Compares generated policies that have `[[nat64]]` with a first-match model. The model reads the generated values,
//! and knows nothing of the parser, the matcher or the search for shadowed rules.

use super::*;
use ipnet::IpNet;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use std::sync::Arc;
use tidegate_rules::addr::proto;
use tidegate_rules::{Action, AddressListSnapshot, AddressRanges, Flow, TimedRules};

/// The prefixes of the entries, which are both from zone `a`. The second is only to zone `b`.
const PREFIXES: [&str; 2] = ["64:ff9b::", "2001:db8:64::"];
const NETS: [&str; 10] = [
    "0.0.0.0/0",
    "10.1.0.0/24",
    "10.1.0.7/32",
    "198.51.100.0/24",
    "198.51.100.7/32",
    "::/0",
    "2001:db8::/32",
    "2001:db8:1::/64",
    "2001:db8:1::7/128",
    "64:ff9b::/96",
];
/// One address from each class that `NETS` tell apart.
const IPV4_HOSTS: [&str; 5] = ["10.1.0.7", "10.1.0.8", "198.51.100.7", "198.51.100.8", "203.0.113.1"];
const IPV6_HOSTS: [&str; 4] = ["2001:db8:1::7", "2001:db8:1::8", "2001:db8:2::1", "fd00::1"];

#[derive(Clone, Debug)]
struct ModelRule {
    action: &'static str,
    zones: [&'static str; 2],
    /// The source and the destination: `any`, or prefixes, `set` and `list`.
    sides: [Vec<&'static str>; 2],
    application: &'static str,
    is_translated: bool,
}

#[derive(Clone, Debug)]
struct Model {
    rules: Vec<ModelRule>,
    set: Vec<&'static str>,
    list: Vec<&'static str>,
    blocked: Vec<&'static str>,
}

#[derive(Clone, Copy, Debug)]
struct ModelFlow {
    zones: [&'static str; 2],
    client: IpAddr,
    server: IpAddr,
    /// The address in the NAT64 prefix.
    embedded: Option<IpAddr>,
    is_https: bool,
    is_dnat: bool,
}

fn nets(texts: &[&str]) -> Vec<IpNet> {
    texts.iter().map(|it| it.parse().unwrap()).collect()
}

fn contains(nets: &[IpNet], address: IpAddr) -> bool {
    nets.iter().any(|net| net.contains(&address))
}

impl Model {
    fn text(&self) -> String {
        let mut text = format!(
            "zone = [{{ name = 'a', services = ['any'] }}, {{ name = 'b', services = ['any'] }}]\n\
             address_list = [{{ name = 'list' }}]\n\
             address_set = [{{ name = 'set', prefixes = {:?} }}]\n\
             nat64 = [{{ name = 'x', from = 'a', prefix = '{}/96', address = 'interface' }},\
                      {{ name = 'y', from = 'a', to = 'b', prefix = '{}/96', address = 'interface' }}]\n",
            self.set, PREFIXES[0], PREFIXES[1]
        );
        for (n, rule) in self.rules.iter().enumerate() {
            let ModelRule {
                action,
                zones: [from, to],
                sides: [source, destination],
                application,
                is_translated,
            } = rule;
            text += &format!(
                "[[rule]]\nname = 'r{n}'\nfrom = '{from}'\nto = '{to}'\nsource = {source:?}\ndestination = {destination:?}\n\
                 application = '{application}'\naction = '{action}'\ntranslated = {is_translated}\n"
            );
        }
        text
    }

    fn expand(&self, side: &[&str], list: &[&str]) -> Vec<IpNet> {
        let one = |entry: &&str| match *entry {
            "any" => nets(&["0.0.0.0/0", "::/0"]),
            "set" => nets(&self.set),
            "list" => nets(list),
            net => nets(&[net]),
        };
        side.iter().flat_map(one).collect()
    }

    fn is_widened(&self, rule: &ModelRule) -> bool {
        rule.action != "permit"
            && !rule.sides[0].contains(&"list")
            && self.expand(&rule.sides[0], &[]).iter().all(|net| net.addr().is_ipv4())
    }

    fn cuts_off_everybody(&self, rule: &ModelRule) -> bool {
        let [sources, servers] = rule.sides.each_ref().map(|side| self.expand(side, &[]));
        let (all, prefixes) =
            (nets(&["0.0.0.0/0"])[0], &PREFIXES[..if rule.zones[1] == "a" { 1 } else { 2 }]);
        self.is_widened(rule)
            && rule.zones[0] != "b"
            && rule.application == "any"
            && !rule.is_translated
            && !sources.contains(&all)
            && (servers.contains(&all) || prefixes.iter().any(|it| contains(&servers, it.parse().unwrap())))
    }

    /// Returns true if, while the list is empty, a NAT64 flow is permitted that has the zones, the server and the
    /// application of the rule.
    fn is_escaped(&self, index: usize) -> bool {
        let rule: &ModelRule = &self.rules[index];
        // A list among a permit rule's destinations may hold any server.
        let mut open = Model { list: vec![], blocked: vec![], ..self.clone() };
        for permit in
            open.rules.iter_mut().filter(|it| it.action == "permit" && it.sides[1].contains(&"list"))
        {
            permit.sides[1] = vec!["any"];
        }
        let (judge, servers) = (open.judge(), self.expand(&rule.sides[1], &["0.0.0.0/0"]));
        all_flows().iter().any(|flow| {
            flow.embedded.is_some()
                && rule.zones.iter().zip(flow.zones).all(|(own, zone)| ["any", zone].contains(own))
                && (flow.is_https || rule.application == "any")
                && contains(&servers, flow.server)
                && judge(flow).is_some_and(|it| self.rules[it].action == "permit")
        })
    }

    /// Returns the function that gives the index of the rule for a flow, or `None` if a block or the default denies it.
    fn judge(&self) -> impl Fn(&ModelFlow) -> Option<usize> {
        let expanded = |rule: &ModelRule| {
            (rule.sides.each_ref().map(|it| self.expand(it, &self.list)), self.is_widened(rule))
        };
        let (blocked, expanded): (_, Vec<_>) =
            (nets(&self.blocked), self.rules.iter().map(expanded).collect());
        move |flow| {
            if [flow.client, flow.server].into_iter().chain(flow.embedded).any(|it| contains(&blocked, it)) {
                return None;
            }
            self.rules.iter().zip(&expanded).position(|(rule, ([sources, servers], is_widened))| {
                rule.zones.iter().zip(flow.zones).all(|(own, zone)| ["any", zone].contains(own))
                    && (flow.is_https || rule.application == "any")
                    && (flow.is_dnat || !rule.is_translated)
                    && (contains(sources, flow.client) || *is_widened && flow.embedded.is_some())
                    && (contains(servers, flow.server)
                        || rule.action != "permit" && flow.embedded.is_some_and(|it| contains(servers, it)))
            })
        }
    }
}

fn all_flows() -> Vec<ModelFlow> {
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let mut flows = Vec::new();
    for zones in [["a", "a"], ["a", "b"], ["b", "a"]] {
        let mut kinds = vec![(&IPV4_HOSTS[..], &IPV4_HOSTS[..], None), (&IPV6_HOSTS, &IPV6_HOSTS, None)];
        let prefixes =
            PREFIXES.iter().take(if zones[0] == "b" { 0 } else { 1 + usize::from(zones[1] == "b") });
        kinds.extend(prefixes.map(|prefix| (&IPV6_HOSTS[..], &IPV4_HOSTS[..], Some(prefix))));
        for (clients, servers, prefix) in kinds {
            for (client, server) in
                clients.iter().flat_map(|client| servers.iter().map(move |server| (client, server)))
            {
                let embedded = prefix.map(|prefix| ip(&format!("{prefix}{server}")));
                for (is_https, is_dnat) in [(true, true), (true, false), (false, true), (false, false)] {
                    flows.push(ModelFlow {
                        zones,
                        client: ip(client),
                        server: ip(server),
                        embedded,
                        is_https,
                        is_dnat,
                    });
                }
            }
        }
    }
    flows
}

fn models() -> impl Strategy<Value = Model> {
    let side = || prop_oneof![1 => Just(vec!["any"]), 4 => subsequence([&NETS[..], &["set", "list"]].concat(), 1..3)];
    let zone = |usual| select(vec![usual, usual, usual, "any", "a", "b"]);
    let actions = select(vec!["permit", "permit", "deny", "reject"]);
    let rule = (
        actions,
        [zone("a"), zone("b")],
        [side(), side()],
        select(vec!["any", "https"]),
        prop::bool::weighted(0.1),
    );
    let rule = rule.prop_map(|(action, zones, sides, application, is_translated)| ModelRule {
        action,
        zones,
        sides,
        application,
        is_translated,
    });
    let blocked = prop_oneof![4 => Just(Vec::new()), 1 => subsequence(NETS.to_vec(), 1)];
    (
        prop::collection::vec(rule, 1..14),
        subsequence(NETS.to_vec(), 1..3),
        subsequence(NETS.to_vec(), 0..3),
        blocked,
    )
        .prop_map(|(rules, set, list, blocked)| Model { rules, set, list, blocked })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: prop::test_runner::RngSeed::Fixed(64),
        failure_persistence: None,
        cases: 600,
        ..ProptestConfig::default()
    })]

    // Fails if a deny rule misses a NAT64 flow, if a permit rule or a native flow is affected by the prefix, or if a
    // rule that is reported as shadowed would match.
    #[test]
    fn generated_policies_agree_with_the_model(mut model in models()) {
        let errors = crate::check_stored_policy(&model.text(), "policy.toml", 0).errors.len();
        let accepted: Vec<_> = model.rules.iter().filter(|rule| !model.cuts_off_everybody(rule)).cloned().collect();
        prop_assert_eq!(errors, model.rules.len() - accepted.len());
        model.rules = accepted;

        for error in check(&model.text(), "policy.toml").errors {
            let index: usize = error.message.split('`').nth(1).unwrap()[1..].parse().unwrap();
            prop_assert!(model.is_escaped(index), "{}", error);
        }

        let file = crate::check_stored_policy(&model.text(), "policy.toml", 0).parsed_policy.unwrap();
        let mut names = NameRegistry::default();
        let policy = compile(&file, 7, &mut names).unwrap();
        let (fixture, judge) = (Fixture { policy, names }, model.judge());
        let ranges = |texts: &[&str]| Arc::new(AddressRanges::from_prefixes(&nets(texts)));
        let policy = fixture.policy.with_address_lists(&AddressListSnapshot {
            lists: [("list".to_owned(), ranges(&model.list))].into(),
            blocked_addresses: ranges(&model.blocked),
            ..AddressListSnapshot::default()
        });
        for flow in all_flows() {
            let dst_port = if flow.is_https { 443 } else { 444 };
            let tuple = Tuple { src: flow.client.into(), dst: flow.server.into(), src_port: 4000, dst_port, protocol: proto::TCP };
            let (zones, addressed) = (flow.zones.map(|it| fixture.zone(it)), flow.embedded.unwrap_or(flow.server).into());
            let judged = Flow { zones, tuple: &tuple, is_dnat: flow.is_dnat, addressed: &addressed };
            let decision = policy.evaluate_with_timed_rules(judged, TimedRules::Active);
            let expected = judge(&flow);
            prop_assert_eq!(decision.rule, expected.map(|index| policy.rules()[index].id), "{:?}", flow);
            prop_assert_eq!(decision.action == Action::Permit, expected.is_some_and(|it| model.rules[it].action == "permit"));
        }
    }
}
