//! Compares imports of random rulesets with a model that evaluates each packet as the kernel does.

use super::netfilter::zones;
use super::netfilter_nft::{header, is};
use super::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

const INTERFACES: [&str; 3] = ["e0", "e1", "e2"];
const HOSTS: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
const PORTS: [u16; 3] = [22, 23, 24];
/// The table, hook and priority of each base chain. Each base chain has two user chains to jump to.
const BASES: [(&str, &str, i32); 4] = [
    ("nat", "PREROUTING", -100),
    ("filter", "FORWARD", 0),
    ("mangle", "FORWARD", -150),
    ("mangle", "PREROUTING", -150),
];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Asked {
    In,
    Out,
    Source,
    Destination,
    SourcePort,
    Port,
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
type ModelRule = (Vec<(Asked, usize, bool)>, Verdict);

/// A base chain and two user chains. Each chain can jump to the next.
#[derive(Clone, Debug)]
struct ModelChains {
    drops: bool,
    chains: [Vec<ModelRule>; 3],
}

/// A TCP packet. The pairs are indexes into `INTERFACES`, `HOSTS` and `PORTS`.
#[derive(Clone, Copy, Debug)]
struct Packet {
    interfaces: (usize, usize),
    hosts: (usize, usize),
    ports: (usize, usize),
    is_established: bool,
    is_dnat: bool,
    is_marked: bool,
}

impl ModelChains {
    /// Evaluates a chain. Returns `None` if the chain returns without a verdict.
    fn run(&self, chain: usize, packet: &Packet) -> Option<Verdict> {
        for (tests, verdict) in self.chains.get(chain)? {
            let holds = |(asked, value, negated): &(Asked, usize, bool)| {
                *negated
                    != match asked {
                        Asked::In => packet.interfaces.0 == *value,
                        Asked::Out => packet.interfaces.1 == *value,
                        Asked::Source => packet.hosts.0 == *value,
                        Asked::Destination => packet.hosts.1 == *value,
                        Asked::SourcePort => packet.ports.0 == *value,
                        Asked::Port => packet.ports.1 == *value,
                        Asked::Established => packet.is_established,
                        Asked::Dnat => packet.is_dnat,
                        Asked::Mark => packet.is_marked,
                    }
            };
            match verdict {
                _ if !tests.iter().all(holds) => {}
                Verdict::Return => return None,
                Verdict::Goto => return self.run(chain + 1, packet),
                Verdict::Jump => match self.run(chain + 1, packet) {
                    None => {}
                    decided => return decided,
                },
                _ => return Some(*verdict),
            }
        }
        None
    }

    fn passes(&self, packet: &Packet) -> bool {
        self.run(0, packet).map_or(!self.drops, |verdict| verdict != Verdict::Drop)
    }
}

/// Returns the indexes of the host and port that the flow reaches, or `None` if any of its packets is
/// dropped.
fn kernel(model: &[ModelChains], first: Packet) -> Option<(usize, usize)> {
    let (server, port, is_dnat) = match model[0].run(0, &first) {
        Some(Verdict::Drop) => return None,
        Some(Verdict::Dnat(server, port)) => (server, port, true),
        _ => (first.hosts.1, first.ports.1, false),
    };
    let real = Packet { hosts: (first.hosts.0, server), ports: (first.ports.0, port), is_dnat, ..first };
    let swap = |(a, b)| (b, a);
    let later = Packet { is_established: true, ..real };
    let answer = Packet {
        interfaces: swap(real.interfaces),
        hosts: swap(real.hosts),
        ports: swap(real.ports),
        ..later
    };
    let early = [first, Packet { is_established: true, is_dnat, ..first }, answer];
    let passes = early.iter().all(|packet| model[3].passes(packet))
        && [real, later, answer].iter().all(|packet| model[1].passes(packet) && model[2].passes(packet));
    passes.then_some((server, port))
}

fn chain_name(base: usize, chain: usize) -> String {
    if chain == 0 { BASES[base].1.to_owned() } else { format!("c{base}{chain}") }
}

fn as_iptables(model: &[ModelChains]) -> String {
    let mut text = String::new();
    for (base, chains) in model.iter().enumerate() {
        text += &format!(
            "*{}\n:{} {}\n",
            BASES[base].0,
            BASES[base].1,
            if chains.drops { "DROP" } else { "ACCEPT" }
        );
        text.extend((1..=3).map(|chain| format!(":{} -\n", chain_name(base, chain))));
        for (chain, (tests, verdict)) in
            chains.chains.iter().enumerate().flat_map(|(i, c)| c.iter().map(move |r| (i, r)))
        {
            text += &format!("-A {} -p tcp", chain_name(base, chain));
            for (asked, value, negated) in tests {
                let not = if *negated { "!" } else { "" };
                text += &match asked {
                    Asked::In => format!(" {not} -i {}", INTERFACES[*value]),
                    Asked::Out => format!(" {not} -o {}", INTERFACES[*value]),
                    Asked::Source => format!(" {not} -s {}", HOSTS[*value]),
                    Asked::Destination => format!(" {not} -d {}", HOSTS[*value]),
                    Asked::SourcePort => format!(" -m tcp {not} --sport {}", PORTS[*value]),
                    Asked::Port => format!(" -m tcp {not} --dport {}", PORTS[*value]),
                    Asked::Established => format!(" -m state {not} --state ESTABLISHED"),
                    Asked::Dnat => format!(" -m conntrack {not} --ctstate DNAT"),
                    Asked::Mark => format!(" -m mark {not} --mark 1"),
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

fn as_json(model: &[ModelChains]) -> String {
    let mut listed = Vec::new();
    for (base, chains) in model.iter().enumerate() {
        let (table, (kind, hook, priority)) = (format!("t{base}"), BASES[base]);
        listed.push(json!({"table": {"family": "ip", "name": table}}));
        let policy = if chains.drops { "drop" } else { "accept" };
        listed.push(
            json!({"chain": {"family": "ip", "table": table, "name": hook, "hook": hook.to_lowercase(),
            "type": kind, "prio": priority, "policy": policy}}),
        );
        listed.extend(
            (1..=3).map(|i| json!({"chain": {"family": "ip", "table": table, "name": chain_name(base, i)}})),
        );
        for (chain, (tests, verdict)) in
            chains.chains.iter().enumerate().flat_map(|(i, c)| c.iter().map(move |r| (i, r)))
        {
            let test = |(asked, value, negated): &(Asked, usize, bool)| {
                let (equal, has) = if *negated { ("!=", "!") } else { ("==", "in") };
                let of = |kind: &str, key: &str| json!({kind: {"key": key}});
                match asked {
                    Asked::In => is(of("meta", "iifname"), equal, json!(INTERFACES[*value])),
                    Asked::Out => is(of("meta", "oifname"), equal, json!(INTERFACES[*value])),
                    Asked::Source => is(header("ip", "saddr"), equal, json!(HOSTS[*value])),
                    Asked::Destination => is(header("ip", "daddr"), equal, json!(HOSTS[*value])),
                    Asked::SourcePort => is(header("tcp", "sport"), equal, json!(PORTS[*value])),
                    Asked::Port => is(header("tcp", "dport"), equal, json!({"set": [PORTS[*value]]})),
                    Asked::Established => is(of("ct", "state"), has, json!("established")),
                    Asked::Dnat => is(of("ct", "status"), has, json!("dnat")),
                    Asked::Mark => is(of("meta", "mark"), equal, json!(1)),
                }
            };
            let mut statements: Vec<Value> = tests.iter().map(test).collect();
            statements.push(is(header("ip", "protocol"), "==", json!("tcp")));
            statements.push(match verdict {
                Verdict::Jump => json!({"jump": {"target": chain_name(base, chain + 1)}}),
                Verdict::Goto => json!({"goto": {"target": chain_name(base, chain + 1)}}),
                Verdict::Dnat(host, port) => json!({"dnat": {"addr": HOSTS[*host], "port": PORTS[*port]}}),
                other => json!({format!("{other:?}").to_lowercase(): null}),
            });
            let (chain, handle) = (chain_name(base, chain), listed.len());
            listed.push(json!({"rule": {"family": "ip", "table": table, "chain": chain, "handle": handle, "expr": statements}}));
        }
    }
    json!({"nftables": listed}).to_string()
}

fn chains(base: usize) -> impl Strategy<Value = ModelChains> {
    use Asked::*;
    let mut asked = [[In, Source, Destination, Port]; 3].concat();
    asked.extend([SourcePort, Established, Dnat, Mark]);
    asked.extend([Out; 3].into_iter().filter(|_| BASES[base].1 == "FORWARD"));
    let tests =
        prop::collection::vec((prop::sample::select(asked), 0..3usize, prop::bool::weighted(0.2)), 1..4);
    let rule = (tests, 0..9usize, 0..3usize, 0..3usize).prop_map(move |(mut tests, verdict, host, port)| {
        let verdicts =
            [Verdict::Drop, Verdict::Return, Verdict::Jump, Verdict::Jump, Verdict::Goto, Verdict::Accept];
        let other = if base == 0 { Verdict::Dnat(host, port) } else { Verdict::Accept };
        let verdict = verdicts.get(verdict).copied().unwrap_or(other);
        if matches!(verdict, Verdict::Dnat(..)) {
            tests.push((Port, (host + port) % 3, false));
        }
        (tests, verdict)
    });
    let chain = || prop::collection::vec(rule.clone(), 0..if base < 2 { 5 } else { 3 });
    ([chain(), chain(), chain()], prop::bool::weighted(0.4), prop::bool::weighted(0.7)).prop_map(
        move |(mut chains, drops, is_stateful)| {
            if is_stateful {
                chains[0].insert(0, (vec![(Established, 0, false)], Verdict::Accept));
            }
            ModelChains { drops: drops && base == 1, chains }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, rng_seed: RngSeed::Fixed(54), ..ProptestConfig::default() })]

    /// Fails if the import permits a flow that the kernel drops or sends elsewhere, or denies a flow without
    /// reporting it.
    #[test]
    fn a_policy_passes_what_the_kernel_does(
        model in [chains(0), chains(1), chains(2), chains(3)],
        is_json: bool,
        shares_zone in prop::bool::weighted(0.3),
    ) {
        let zone_of = if shares_zone { ["a", "a", "c"] } else { ["a", "b", "c"] };
        let zones = match shares_zone {
            true => zones(&[("a", "e0,e1"), ("c", "e2")]),
            false => zones(&[("a", "e0"), ("b", "e1"), ("c", "e2")]),
        };
        let (vendor, text) = if is_json { (Vendor::Nftables, as_json(&model)) } else { (Vendor::Iptables, as_iptables(&model)) };
        let imported = import(vendor, &text, &Options { zones: &zones, ..Options::default() }).unwrap();
        let fixture = Fixture::new(&imported.policy);
        // Two findings do not affect the comparison: the model also denies flows whose replies are dropped,
        // and no IPv6 is tested.
        let is_exact = imported.findings.iter().all(|f| f.reason.contains("first packet") || f.reason.contains("IPv6"));
        for number in 0..3usize.pow(6) {
            let pair = |i: u32| (number / 3usize.pow(i) % 3, number / 3usize.pow(i + 1) % 3);
            let (interfaces, hosts, ports) = (pair(0), pair(2), pair(4));
            let (from, to) = (fixture.zone(zone_of[interfaces.0]), fixture.zone(zone_of[interfaces.1]));
            let flow = |(server, port): (usize, usize)| tuple(HOSTS[hosts.0], HOSTS[server], TCP, PORTS[ports.0], PORTS[port]);
            let mut real = flow((hosts.1, ports.1));
            let translated = fixture.policy.nat().and_then(|nat| nat.destination(from, &real, false));
            if let Some(server) = &translated {
                real = server.tuple;
            }
            let passes = fixture.policy.evaluate_dnat(from, to, &real, translated.is_some()).action == Action::Permit;
            for is_marked in [false, true] {
                let first = Packet { interfaces, hosts, ports, is_established: false, is_dnat: false, is_marked };
                if passes || is_exact {
                    let wanted = kernel(&model, first).map(flow);
                    prop_assert_eq!(passes.then_some(real), wanted, "{:?}\n{}\n{}", first, as_iptables(&model), imported.policy);
                }
            }
        }
    }

    /// Fails if a corrupted ruleset makes the importer panic or produce an invalid policy.
    #[test]
    fn damaged_rulesets_never_panic(
        model in [chains(0), chains(1), chains(2), chains(3)],
        is_json: bool,
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>()), 1..4),
    ) {
        let (vendor, text) = if is_json { (Vendor::Nftables, as_json(&model)) } else { (Vendor::Iptables, as_iptables(&model)) };
        // Replacing tokens with other tokens tends to preserve the syntax, so the input gets past the first
        // check.
        let mut words: Vec<_> = text.split_inclusive([' ', '"', '\n']).collect();
        for (to, from) in edits {
            let (to, from) = (to.index(words.len()), from.index(words.len()));
            words[to] = words[from];
        }
        if let Ok(imported) = import(vendor, &words.concat(), &Options::default()) {
            checked(&imported);
        }
    }
}
