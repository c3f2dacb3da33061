//! Compares imports of random rulesets with a model that evaluates each packet as the kernel does.

use super::netfilter::zone_options;
use super::netfilter_nft::{match_expr, payload_expr};
use super::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

const INTERFACES: [&str; 3] = ["e0", "e1", "e2"];
const HOSTS: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const PORTS: [u16; 3] = [22, 23, 24];
/// The table, hook and priority of each base chain. Each base chain has two user chains to jump to.
const BASE_CHAINS: [(&str, &str, i32); 4] = [
    ("nat", "PREROUTING", -100),
    ("filter", "FORWARD", 0),
    ("mangle", "FORWARD", -150),
    ("mangle", "PREROUTING", -150),
];

#[derive(Clone, Copy, PartialEq, Debug)]
enum MatchField {
    InInterface,
    OutInterface,
    Source,
    Destination,
    SourcePort,
    DestinationPort,
    Established,
    Dnat,
    /// The packet mark, which a Tidegate policy cannot match.
    Mark,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Verdict {
    Accept,
    Drop,
    Return,
    Jump,
    Goto,
    /// Indexes of the target host and port. Tables other than `nat` use `Accept` instead.
    Dnat(usize, usize),
}

/// A rule's matches and its verdict. Each match is a field, the index of a value, and a negation flag.
type ModelRule = (Vec<(MatchField, usize, bool)>, Verdict);

/// A base chain and two user chains. Each chain can jump to the next.
#[derive(Clone, Debug)]
struct ModelChains {
    is_policy_drop: bool,
    chains: [Vec<ModelRule>; 3],
}

/// A TCP packet. The pairs are indexes into `INTERFACES`, `HOSTS` and `PORTS`.
#[derive(Clone, Copy, Debug)]
struct ModelPacket {
    interfaces: (usize, usize),
    hosts: (usize, usize),
    ports: (usize, usize),
    is_established: bool,
    is_dnat: bool,
    is_marked: bool,
}

impl ModelChains {
    /// Evaluates a chain. Returns `None` if the chain returns without a verdict.
    fn evaluate_chain(&self, chain: usize, packet: &ModelPacket) -> Option<Verdict> {
        for (conditions, verdict) in self.chains.get(chain)? {
            let is_match = |(field, value, negated): &(MatchField, usize, bool)| {
                *negated
                    != match field {
                        MatchField::InInterface => packet.interfaces.0 == *value,
                        MatchField::OutInterface => packet.interfaces.1 == *value,
                        MatchField::Source => packet.hosts.0 == *value,
                        MatchField::Destination => packet.hosts.1 == *value,
                        MatchField::SourcePort => packet.ports.0 == *value,
                        MatchField::DestinationPort => packet.ports.1 == *value,
                        MatchField::Established => packet.is_established,
                        MatchField::Dnat => packet.is_dnat,
                        MatchField::Mark => packet.is_marked,
                    }
            };
            match verdict {
                _ if !conditions.iter().all(is_match) => {}
                Verdict::Return => return None,
                Verdict::Goto => return self.evaluate_chain(chain + 1, packet),
                Verdict::Jump => match self.evaluate_chain(chain + 1, packet) {
                    None => {}
                    decided => return decided,
                },
                _ => return Some(*verdict),
            }
        }
        None
    }

    fn accepts(&self, packet: &ModelPacket) -> bool {
        self.evaluate_chain(0, packet).map_or(!self.is_policy_drop, |verdict| verdict != Verdict::Drop)
    }
}

/// Returns the indexes of the host and port that the flow reaches, or `None` if any of its packets is
/// dropped.
fn kernel_destination(model: &[ModelChains], first: ModelPacket) -> Option<(usize, usize)> {
    let (server, port, is_dnat) = match model[0].evaluate_chain(0, &first) {
        Some(Verdict::Drop) => return None,
        Some(Verdict::Dnat(server, port)) => (server, port, true),
        _ => (first.hosts.1, first.ports.1, false),
    };
    let translated =
        ModelPacket { hosts: (first.hosts.0, server), ports: (first.ports.0, port), is_dnat, ..first };
    let swap = |(a, b)| (b, a);
    let later = ModelPacket { is_established: true, ..translated };
    let reply = ModelPacket {
        interfaces: swap(translated.interfaces),
        hosts: swap(translated.hosts),
        ports: swap(translated.ports),
        ..later
    };
    let prerouting_packets = [first, ModelPacket { is_established: true, is_dnat, ..first }, reply];
    let is_permitted = prerouting_packets.iter().all(|packet| model[3].accepts(packet))
        && [translated, later, reply]
            .iter()
            .all(|packet| model[1].accepts(packet) && model[2].accepts(packet));
    is_permitted.then_some((server, port))
}

fn chain_name(base: usize, chain: usize) -> String {
    if chain == 0 { BASE_CHAINS[base].1.to_owned() } else { format!("c{base}{chain}") }
}

fn render_iptables(model: &[ModelChains]) -> String {
    let mut text = String::new();
    for (base, chains) in model.iter().enumerate() {
        text += &format!(
            "# Generated by iptables-save\n*{}\n:{} {}\n",
            BASE_CHAINS[base].0,
            BASE_CHAINS[base].1,
            if chains.is_policy_drop { "DROP" } else { "ACCEPT" }
        );
        text.extend((1..=3).map(|chain| format!(":{} -\n", chain_name(base, chain))));
        for (chain, (conditions, verdict)) in
            chains.chains.iter().enumerate().flat_map(|(i, c)| c.iter().map(move |r| (i, r)))
        {
            text += &format!("-A {} -p tcp", chain_name(base, chain));
            for (field, value, negated) in conditions {
                let not = if *negated { "!" } else { "" };
                text += &match field {
                    MatchField::InInterface => format!(" {not} -i {}", INTERFACES[*value]),
                    MatchField::OutInterface => format!(" {not} -o {}", INTERFACES[*value]),
                    MatchField::Source => format!(" {not} -s {}", HOSTS[*value]),
                    MatchField::Destination => format!(" {not} -d {}", HOSTS[*value]),
                    MatchField::SourcePort => format!(" -m tcp {not} --sport {}", PORTS[*value]),
                    MatchField::DestinationPort => format!(" -m tcp {not} --dport {}", PORTS[*value]),
                    MatchField::Established => format!(" -m state {not} --state ESTABLISHED"),
                    MatchField::Dnat => format!(" -m conntrack {not} --ctstate DNAT"),
                    MatchField::Mark => format!(" -m mark {not} --mark 1"),
                };
            }
            text += &match verdict {
                Verdict::Jump => format!(" -j {}\n", chain_name(base, chain + 1)),
                Verdict::Goto => format!(" -g {}\n", chain_name(base, chain + 1)),
                Verdict::Dnat(host, port) => {
                    format!(" -j DNAT --to-destination {}:{}\n", HOSTS[*host], PORTS[*port])
                }
                other => format!(" -j {}\n", format!("{other:?}").to_uppercase()),
            };
        }
        text += "COMMIT\n";
    }
    text
}

fn render_nft_json(model: &[ModelChains]) -> String {
    let mut objects = Vec::new();
    for (base, chains) in model.iter().enumerate() {
        let (table, (kind, hook, priority)) = (format!("t{base}"), BASE_CHAINS[base]);
        objects.push(json!({"table": {"family": "ip", "name": table}}));
        let policy = if chains.is_policy_drop { "drop" } else { "accept" };
        objects.push(
            json!({"chain": {"family": "ip", "table": table, "name": hook, "hook": hook.to_lowercase(),
            "type": if kind == "nat" { "nat" } else { "filter" }, "prio": priority, "policy": policy}}),
        );
        objects.extend(
            (1..=3).map(|i| json!({"chain": {"family": "ip", "table": table, "name": chain_name(base, i)}})),
        );
        for (chain, (conditions, verdict)) in
            chains.chains.iter().enumerate().flat_map(|(i, c)| c.iter().map(move |r| (i, r)))
        {
            let condition_json = |(field, value, negated): &(MatchField, usize, bool)| {
                let (equality_operator, flag_operator) = if *negated { ("!=", "!") } else { ("==", "in") };
                let key_expr = |kind: &str, key: &str| json!({kind: {"key": key}});
                match field {
                    MatchField::InInterface => {
                        match_expr(key_expr("meta", "iifname"), equality_operator, json!(INTERFACES[*value]))
                    }
                    MatchField::OutInterface => {
                        match_expr(key_expr("meta", "oifname"), equality_operator, json!(INTERFACES[*value]))
                    }
                    MatchField::Source => {
                        match_expr(payload_expr("ip", "saddr"), equality_operator, json!(HOSTS[*value]))
                    }
                    MatchField::Destination => {
                        match_expr(payload_expr("ip", "daddr"), equality_operator, json!(HOSTS[*value]))
                    }
                    MatchField::SourcePort => {
                        match_expr(payload_expr("tcp", "sport"), equality_operator, json!(PORTS[*value]))
                    }
                    MatchField::DestinationPort => match_expr(
                        payload_expr("tcp", "dport"),
                        equality_operator,
                        json!({"set": [PORTS[*value]]}),
                    ),
                    MatchField::Established => {
                        match_expr(key_expr("ct", "state"), flag_operator, json!("established"))
                    }
                    MatchField::Dnat => match_expr(key_expr("ct", "status"), flag_operator, json!("dnat")),
                    MatchField::Mark => match_expr(key_expr("meta", "mark"), equality_operator, json!(1)),
                }
            };
            let mut statements: Vec<Value> = conditions.iter().map(condition_json).collect();
            statements.push(match_expr(payload_expr("ip", "protocol"), "==", json!("tcp")));
            statements.push(match verdict {
                Verdict::Jump => json!({"jump": {"target": chain_name(base, chain + 1)}}),
                Verdict::Goto => json!({"goto": {"target": chain_name(base, chain + 1)}}),
                Verdict::Dnat(host, port) => json!({"dnat": {"addr": HOSTS[*host], "port": PORTS[*port]}}),
                other => json!({format!("{other:?}").to_lowercase(): null}),
            });
            let (chain, handle) = (chain_name(base, chain), objects.len());
            objects.push(json!({"rule": {"family": "ip", "table": table, "chain": chain, "handle": handle, "expr": statements}}));
        }
    }
    json!({"nftables": objects}).to_string()
}

fn arb_chains(base: usize) -> impl Strategy<Value = ModelChains> {
    use MatchField::*;
    let mut fields = [[InInterface, Source, Destination, DestinationPort]; 3].concat();
    fields.extend([SourcePort, Established, Dnat, Mark]);
    fields.extend([OutInterface; 3].into_iter().filter(|_| BASE_CHAINS[base].1 == "FORWARD"));
    let conditions =
        prop::collection::vec((prop::sample::select(fields), 0..3usize, prop::bool::weighted(0.2)), 1..4);
    let rule = (conditions, 0..9usize, 0..3usize, 0..3usize).prop_map(
        move |(mut conditions, verdict, host, port)| {
            let verdicts = [
                Verdict::Drop,
                Verdict::Return,
                Verdict::Jump,
                Verdict::Jump,
                Verdict::Goto,
                Verdict::Accept,
            ];
            let other = if base == 0 { Verdict::Dnat(host, port) } else { Verdict::Accept };
            let verdict = verdicts.get(verdict).copied().unwrap_or(other);
            if matches!(verdict, Verdict::Dnat(..)) {
                conditions.push((DestinationPort, (host + port) % 3, false));
            }
            (conditions, verdict)
        },
    );
    let chain = || prop::collection::vec(rule.clone(), 0..if base < 2 { 5 } else { 3 });
    ([chain(), chain(), chain()], prop::bool::weighted(0.4), prop::bool::weighted(0.7)).prop_map(
        move |(mut chains, is_policy_drop, is_stateful)| {
            if is_stateful {
                chains[0].insert(0, (vec![(Established, 0, false)], Verdict::Accept));
            }
            ModelChains { is_policy_drop: is_policy_drop && base == 1, chains }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, rng_seed: RngSeed::Fixed(54), ..ProptestConfig::default() })]

    /// Fails if the import permits a flow that the kernel drops or sends elsewhere, or denies a flow without
    /// reporting it.
    #[test]
    fn imported_policy_matches_kernel_model(
        model in [arb_chains(0), arb_chains(1), arb_chains(2), arb_chains(3)],
        is_json: bool,
        shares_zone in prop::bool::weighted(0.3),
    ) {
        let zone_of = if shares_zone { ["a", "a", "c"] } else { ["a", "b", "c"] };
        let zones = match shares_zone {
            true => zone_options(&[("a", "e0,e1"), ("c", "e2")]),
            false => zone_options(&[("a", "e0"), ("b", "e1"), ("c", "e2")]),
        };
        let (vendor, text) = if is_json { (Vendor::Nftables, render_nft_json(&model)) } else { (Vendor::Iptables, render_iptables(&model)) };
        let imported = import(vendor, &text, &ImportOptions { interfaces_by_zone: &zones, ..ImportOptions::default() }).unwrap();
        let fixture = Fixture::new(&imported.policy);
        // Two findings do not affect the comparison: the model also denies flows whose replies are dropped,
        // and no IPv6 is tested.
        let is_exact = imported.findings.iter().all(|f| f.reason.contains("lets some connections start") || f.reason.contains("IPv6"));
        for number in 0..3usize.pow(6) {
            let pair = |i: u32| (number / 3usize.pow(i) % 3, number / 3usize.pow(i + 1) % 3);
            let (interfaces, hosts, ports) = (pair(0), pair(2), pair(4));
            let (from, to) = (fixture.zone(zone_of[interfaces.0]), fixture.zone(zone_of[interfaces.1]));
            let flow = |(server, port): (usize, usize)| tuple(HOSTS[hosts.0], HOSTS[server], TCP, PORTS[ports.0], PORTS[port]);
            let mut final_flow = flow((hosts.1, ports.1));
            let translated = fixture.policy.nat_rules().and_then(|nat| nat.translate_destination(from, &final_flow, false));
            if let Some(server) = &translated {
                final_flow = server.tuple;
            }
            let is_permitted = fixture.policy.evaluate_with_dnat_flag(from, to, &final_flow, translated.is_some()).action == Action::Permit;
            for is_marked in [false, true] {
                let first = ModelPacket { interfaces, hosts, ports, is_established: false, is_dnat: false, is_marked };
                if is_permitted || is_exact {
                    let expected = kernel_destination(&model, first).map(flow);
                    prop_assert_eq!(is_permitted.then_some(final_flow), expected, "{:?}\n{}\n{}", first, render_iptables(&model), imported.policy);
                }
            }
        }
    }

    /// Fails if a corrupted ruleset makes the importer panic or produce an invalid policy.
    #[test]
    fn damaged_rulesets_never_panic(
        model in [arb_chains(0), arb_chains(1), arb_chains(2), arb_chains(3)],
        is_json: bool,
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>()), 1..4),
    ) {
        let (vendor, text) = if is_json { (Vendor::Nftables, render_nft_json(&model)) } else { (Vendor::Iptables, render_iptables(&model)) };
        // Replacing tokens with other tokens tends to preserve the syntax, so the input gets past the first
        // check.
        let mut tokens: Vec<_> = text.split_inclusive([' ', '"', '\n']).collect();
        for (to, from) in edits {
            let (to, from) = (to.index(tokens.len()), from.index(tokens.len()));
            tokens[to] = tokens[from];
        }
        if let Ok(imported) = import(vendor, &tokens.concat(), &ImportOptions::default()) {
            parse_valid_policy(&imported);
        }
    }
}
