//! Generates small rulesets from a seed.

use tidegate_test_support::SeededRng;

use super::network::{INTERFACES, IPSETS, pick};
use super::templates::{IPTABLES, NFTABLES, Syntax};

/// A chain jumps only to later chains of this list, so there are no loops.
const USER_CHAINS: [&str; 3] = ["first", "second", "third"];
const PREFIXES: [[&str; 5]; 2] = [
    ["192.168.1.0/24", "192.168.1.0/25", "10.2.0.0/24", "198.51.100.0/24", "128.0.0.0/1"],
    ["2001:db8:1::/64", "2001:db8:1::/120", "2001:db8:2::/120", "2001:db8:e::/48", "2001:db8::/46"],
];
const RANGES: [&str; 2] = ["10.2.0.6-192.168.1.127", "2001:db8:1::ff-2001:db8:2::5"];

pub(super) enum Ruleset {
    /// The input of `iptables-restore` and `ip6tables-restore`.
    Iptables([String; 2]),
    /// The input of `nft -f`.
    Nftables(String),
}

impl Ruleset {
    pub(super) fn text(&self) -> String {
        match self {
            Ruleset::Iptables([ipv4, ipv6]) => format!("# rules.v4\n{ipv4}# rules.v6\n{ipv6}"),
            Ruleset::Nftables(text) => text.clone(),
        }
    }
}

/// A rule whose matches are not yet in order.
struct Rule {
    matches: Vec<String>,
    verdict: String,
}

struct Chain {
    name: &'static str,
    /// The policy of a base chain. A user chain has none.
    policy: Option<&'static str>,
    rules: Vec<Rule>,
}

pub(super) fn generate_iptables(rng: &mut SeededRng) -> Ruleset {
    Ruleset::Iptables([0, 1].map(|family| {
        let chains = generate_chains(rng, &IPTABLES, &[family]);
        let (mangle, filter) = chains.split_at(1);
        format_iptables_table(rng, "mangle", mangle) + &format_iptables_table(rng, "filter", filter)
    }))
}

pub(super) fn generate_nftables(rng: &mut SeededRng) -> Ruleset {
    let mut text = String::from("table inet firewall {\n");
    for ((name, members), kind) in IPSETS.iter().zip(["ipv4_addr", "ipv6_addr"]) {
        let members = members.join(", ");
        text += &format!("  set {name} {{ type {kind}; flags interval; elements = {{ {members} }}; }}\n");
    }
    for chain in generate_chains(rng, &NFTABLES, &[0, 1]) {
        let name = chain.name;
        text += &format!("  chain {name}_chain {{\n");
        if let Some(policy) = chain.policy {
            text += &format!("    type filter hook {name} priority 0; policy {policy};\n");
        }
        for rule in chain.rules {
            let matches = interleave(rng, rule.matches.iter().map(|text| vec![text.as_str()]).collect());
            text += &format!("    {matches} {}\n", rule.verdict);
        }
        text += "  }\n";
    }
    Ruleset::Nftables(text + "}\n")
}

fn format_iptables_table(rng: &mut SeededRng, table: &str, chains: &[Chain]) -> String {
    let mut declarations = format!("*{table}\n");
    let mut rules = String::new();
    for chain in chains {
        let (name, policy) = match chain.policy {
            Some(policy) => (chain.name.to_uppercase(), policy.to_uppercase()),
            None => (format!("{}_chain", chain.name), "-".to_owned()),
        };
        declarations += &format!(":{name} {policy} [0:0]\n");
        for rule in &chain.rules {
            let parts = rule.matches.iter().chain([&rule.verdict]);
            let options = interleave(rng, parts.map(|text| text.split(" | ").collect()).collect());
            rules += &format!("-A {name} {options}\n");
        }
    }
    declarations + &rules + "COMMIT\n"
}

/// Joins the sequences in a random order that keeps the order within each sequence.
fn interleave(rng: &mut SeededRng, mut sequences: Vec<Vec<&str>>) -> String {
    let mut joined = Vec::new();
    while !sequences.is_empty() {
        let index = rng.below(sequences.len() as u32) as usize;
        joined.push(sequences[index].remove(0));
        sequences.retain(|sequence| !sequence.is_empty());
    }
    joined.join(" ")
}

/// Returns the prerouting chain, followed by the input, forward and user chains.
fn generate_chains(rng: &mut SeededRng, syntax: &Syntax, families: &[usize]) -> Vec<Chain> {
    let mut chains = Vec::new();
    for name in ["prerouting", "input", "forward"].into_iter().chain(USER_CHAINS) {
        let user_index = USER_CHAINS.iter().position(|user_chain| *user_chain == name);
        let (policy, rule_count) = match name {
            "prerouting" => (Some("accept"), rng.below(3)),
            "input" | "forward" => (Some(pick(rng, &["drop", "drop", "accept"])), 3 + rng.below(5)),
            _ => (None, 1 + rng.below(4)),
        };
        let mut rules = Vec::new();
        // Without this rule, most rulesets would drop replies, and the import would then permit nothing.
        if policy.is_some() && rng.below(20) > 0 {
            rules.push(Rule { matches: Vec::new(), verdict: syntax.accept_established.to_owned() });
        }
        let jump_targets = &USER_CHAINS[user_index.map_or(0, |index| index + 1)..];
        for _ in 0..rule_count {
            let family = pick(rng, families);
            rules.push(generate_rule(rng, syntax, family, name, jump_targets));
        }
        chains.push(Chain { name, policy, rules });
    }
    chains
}

fn generate_rule(
    rng: &mut SeededRng,
    syntax: &Syntax,
    family: usize,
    chain: &str,
    jump_targets: &[&str],
) -> Rule {
    let egress_percent = if matches!(chain, "prerouting" | "input") { 0 } else { 25 };
    let mut matches = Vec::new();
    for (percent, group) in
        syntax.match_groups.iter().copied().chain([(egress_percent, syntax.egress_matches)])
    {
        if rng.below(100) < percent {
            let template = pick(rng, group);
            matches.push(expand(rng, syntax, family, template));
        }
    }
    // iptables rejects a list of addresses in a rule that also negates an address.
    if matches.iter().any(|text| text.starts_with("--src ")) {
        matches.retain(|text| !text.starts_with("! -d ") && !text.starts_with("! --destination "));
    }
    let verdict = if chain == "prerouting" {
        pick(rng, syntax.prerouting_verdicts).to_owned()
    } else if !jump_targets.is_empty() && rng.below(4) == 0 {
        format!("{} {}_chain", pick(rng, syntax.jumps), pick(rng, jump_targets))
    } else {
        let template = pick(rng, syntax.verdicts);
        expand(rng, syntax, family, template)
    };
    Rule { matches, verdict }
}

/// Replaces each `$NAME` in the template with a random value for the family: 0 is IPv4, and 1 is IPv6.
fn expand(rng: &mut SeededRng, syntax: &Syntax, family: usize, template: &str) -> String {
    let mut parts = template.split('$');
    let mut text = parts.next().unwrap().to_owned();
    for part in parts {
        let name_length = part.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(part.len());
        let (name, rest) = part.split_at(name_length);
        let interface = &INTERFACES[rng.below(3) as usize];
        text += match name {
            "NOT" => pick(rng, &["", "", "", syntax.negation]),
            "INTERFACE" => interface.name,
            "HOST" => pick(rng, &interface.hosts[family]),
            "ROUTER" => interface.router_addresses[family],
            "PREFIX" => pick(rng, &PREFIXES[family]),
            "RANGE" => RANGES[family],
            "SET" => IPSETS[family].0,
            "L4" => pick(rng, &["tcp", "udp"]),
            "PORT" => pick(rng, &["22", "53", "80", "443", "1024", "8080"]),
            "LOW" => pick(rng, &["22", "53", "80"]),
            "HIGH" => pick(rng, &["443", "1023", "8080"]),
            "FAMILY" => ["ipv4", "ipv6"][family],
            "IP" => ["ip", "ip6"][family],
            "ICMP" => ["icmp", "icmpv6"][family],
            "TTL" => ["ttl", "hl"][family],
            "HOPS" => ["ttl", "hoplimit"][family],
            _ => panic!("unknown placeholder {name} in {template}"),
        };
        text += rest;
    }
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
