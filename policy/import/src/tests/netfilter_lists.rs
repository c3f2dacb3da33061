//! Tests the conversion of ipsets to address lists, and that widened denies are safe to delete.

use super::netfilter::zone_options;
use super::*;
use proptest::test_runner::RngSeed;
use std::sync::Arc;
use tidegate_rules::{AddressListSnapshot, AddressRanges};

/// The members of each ipset. The last part of an address is a bitmask of its sets.
const IPSETS: [(&str, &str); 2] =
    [("one", "10.0.1.1 10.0.1.3 10.0.2.1 10.0.2.3"), ("two", "10.0.1.2 10.0.1.3 10.0.2.2 10.0.2.3")];
const HOSTS: [&str; 8] =
    ["10.0.1.0", "10.0.1.1", "10.0.1.2", "10.0.1.3", "10.0.2.0", "10.0.2.1", "10.0.2.2", "10.0.2.3"];
const SERVER: &str = "192.0.2.1";

/// Builds a filter table whose FORWARD chain accepts replies and drops by default. `rules` start on line 5.
fn filter_table(rules: &str) -> String {
    format!(
        "*filter\n:FORWARD DROP [0:0]\n:sub - [0:0]\n\
         -A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n{rules}\nCOMMIT\n"
    )
}

fn import_with_lists(text: &str) -> ImportResult {
    let options = ImportOptions {
        interfaces_by_zone: &zone_options(&[("a", "a0,a1"), ("b", "b0")]),
        use_address_lists: true,
        ..ImportOptions::default()
    };
    import(Vendor::Iptables, text, &options).unwrap_or_else(|error| panic!("{error:?}\n{text}"))
}

/// Compiles the policy and fills its address lists from [`IPSETS`].
fn fill_lists(policy: &str) -> Fixture {
    let fixture = Fixture::new(policy);
    let lists = IPSETS.map(|(name, members)| {
        let prefixes: Vec<ipnet::IpNet> =
            members.split(' ').map(|member| format!("{member}/32").parse().unwrap()).collect();
        (name.to_owned(), Arc::new(AddressRanges::from_prefixes(&prefixes)))
    });
    let snapshot = AddressListSnapshot { lists: lists.into(), ..AddressListSnapshot::default() };
    Fixture { policy: fixture.policy.with_address_lists(&snapshot), names: fixture.names }
}

fn is_permitted(fixture: &Fixture, source: &str, destination: &str, port: u16) -> bool {
    fixture.evaluate("a", "b", &tuple(source, destination, TCP, 40_000, port)).action == Action::Permit
}

/// Returns the indexes of the [`HOSTS`] that may connect to the server.
fn permitted_clients(policy: &str) -> Vec<usize> {
    let fixture = fill_lists(policy);
    (0..HOSTS.len()).filter(|i| is_permitted(&fixture, HOSTS[*i], SERVER, 22)).collect()
}

/// Returns true if the only findings are about the missing IPv6 ruleset.
fn is_exact(imported: &ImportResult) -> bool {
    imported.findings.iter().all(|finding| finding.reason.contains("IPv6"))
}

#[track_caller]
fn assert_exact_clients(rules: &str, expected: &[usize]) {
    let imported = import_with_lists(&filter_table(rules));
    assert!(is_exact(&imported), "{:#?}", imported.findings);
    assert_eq!(permitted_clients(&imported.policy), expected, "{}", imported.policy);
}

fn without_rule(imported: &ImportResult, name: &str) -> String {
    let mut policy: toml::Table = imported.policy.parse().unwrap();
    if let Some(toml::Value::Array(rules)) = policy.get_mut("rule") {
        rules.retain(|rule| rule["name"].as_str() != Some(name));
    }
    toml::to_string(&policy).unwrap()
}

#[test]
fn ipset_matches_become_address_lists() {
    assert_exact_clients(
        "-A FORWARD -m set --match-set one src -j DROP\n-A FORWARD -j ACCEPT",
        &[0, 2, 4, 6],
    );
    assert_exact_clients("-A FORWARD -m set --match-set one src -j ACCEPT", &[1, 3, 5, 7]);
}

#[test]
fn negated_ipset_restricts_later_permits() {
    let drop = "-A FORWARD -m set ! --match-set one src -j DROP";
    assert_exact_clients(&format!("{drop}\n-A FORWARD -j ACCEPT"), &[1, 3, 5, 7]);
    assert_exact_clients(&format!("{drop}\n-A FORWARD -s 10.0.1.0/24 -j ACCEPT"), &[1, 3]);
    let banned = "-A FORWARD -m set --match-set two src -j DROP";
    assert_exact_clients(&format!("{drop}\n{banned}\n-A FORWARD -j ACCEPT"), &[1, 5]);
}

#[test]
fn returned_ipset_members_reach_later_rules() {
    let sub = "-A FORWARD -j sub\n-A sub -m set --match-set one src -j RETURN";
    assert_exact_clients(&format!("{sub}\n-A sub -j ACCEPT"), &[0, 2, 4, 6]);
    assert_exact_clients(
        &format!("{sub}\n-A sub -s 10.0.1.0/24 -j ACCEPT\n-A FORWARD -s 10.0.2.0/24 -j ACCEPT"),
        &[0, 2, 4, 5, 6, 7],
    );
}

/// The raw table also sees replies, so connections to a member fail too.
#[test]
fn raw_drop_denies_both_directions() {
    let raw = "*raw\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING -m set --match-set one src -j DROP\nCOMMIT\n";
    let imported = import_with_lists(&format!("{raw}{}", filter_table("-A FORWARD -j ACCEPT")));
    assert_eq!(permitted_clients(&imported.policy), [0, 2, 4, 6]);
    let fixture = fill_lists(&imported.policy);
    assert_eq!([0, 1].map(|i| is_permitted(&fixture, SERVER, HOSTS[i], 22)), [true, false]);
}

#[test]
fn intersection_of_ipsets_fails_closed() {
    let both = "-A FORWARD -m set --match-set one src -m set --match-set two src";
    let permit = import_with_lists(&filter_table(&format!("{both} -j ACCEPT")));
    assert!(permitted_clients(&permit.policy).is_empty());
    assert_in_summary(&permit, "skipped: FORWARD-5");
    let deny = import_with_lists(&filter_table(&format!("{both} -j DROP\n-A FORWARD -j ACCEPT")));
    assert_eq!(permitted_clients(&deny.policy), [0, 2, 4, 6]);
    assert_in_summary(&deny, "(denies more): FORWARD-5");
}

#[test]
fn list_rule_keeps_its_address_family() {
    let imported = import_with_lists(&filter_table("-A FORWARD -m set --match-set one src -j ACCEPT"));
    assert!(
        imported.policy.contains("source = [\"one\"]\ndestination = [\"0.0.0.0/0\"]"),
        "{}",
        imported.policy
    );
}

#[test]
fn awkward_ipset_names_stay_valid_and_distinct() {
    let rules = ["any", "1.2", "a:b", "a/b", "addresses"]
        .map(|name| format!("-A FORWARD -m set --match-set {name} src -j DROP\n"))
        .concat();
    let imported = import_with_lists(&filter_table(&format!("{rules}-A FORWARD ! -s 10.0.0.1 -j ACCEPT")));
    assert_eq!(parse_valid_policy(&imported).address_lists.len(), 5);
}

/// Only one interface of the zone is permitted. The widened deny hides the difference until it is deleted.
#[test]
fn deleting_widened_deny_keeps_zone_closed() {
    let rules = "-A FORWARD -m ttl --ttl-eq 3 -j DROP\n-A FORWARD -i a0 -j ACCEPT\n\
                 -A FORWARD -s 10.0.2.0/24 -j ACCEPT";
    let imported = import_with_lists(&filter_table(rules));
    assert_eq!(permitted_clients(&without_rule(&imported, "FORWARD-5")), [4, 5, 6, 7]);
}

const CONDITIONS: [&str; 7] = [
    "-m set NOT --match-set one src",
    "-m set NOT --match-set two src",
    "-m set NOT --match-set one dst",
    "NOT -s 10.0.1.0/24",
    "NOT -d 10.0.1.0/24",
    "-p tcp NOT --dport 22",
    "-m set NOT --match-set two dst",
];
const TARGETS: [&str; 4] = ["ACCEPT", "ACCEPT", "DROP", "RETURN"];

/// A rule's conditions, as indexes into [`CONDITIONS`] with their negation, and its index into [`TARGETS`].
type ModelRule = (std::collections::BTreeMap<usize, bool>, usize);

fn render_chain(chain: &str, rules: &[ModelRule]) -> String {
    let mut text = String::new();
    for (conditions, target) in rules {
        text += &format!("-A {chain}");
        for (i, is_negated) in conditions {
            text += &format!(" {}", CONDITIONS[*i].replace("NOT ", if *is_negated { "! " } else { "" }));
        }
        text += &format!(" -j {}\n", TARGETS[*target]);
    }
    text
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    /// Fails if the policy permits a flow that the chains drop, or denies another flow without a finding.
    #[test]
    fn list_rules_match_the_chains(
        chains in prop::array::uniform2(prop::collection::vec(
            (prop::collection::btree_map(0..CONDITIONS.len(), any::<bool>(), 0..3), 0..TARGETS.len()),
            1..4,
        )),
    ) {
        let rules = format!("-A FORWARD -j sub\n{}{}", render_chain("sub", &chains[0]), render_chain("FORWARD", &chains[1]));
        let imported = import_with_lists(&filter_table(&rules));
        let fixture = fill_lists(&imported.policy);
        for number in 0..128usize {
            let (client, server, port) = (number % 8, number / 8 % 8, if number < 64 { 22 } else { 80 });
            let holds = [client & 1 != 0, client & 2 != 0, server & 1 != 0, client < 4, server < 4, port == 22, server & 2 != 0];
            let verdict = chains.iter().find_map(|chain| {
                let rule = chain.iter().find(|(conditions, _)| conditions.iter().all(|(i, is_negated)| holds[*i] != *is_negated));
                rule.map(|(_, target)| TARGETS[*target]).filter(|target| *target != "RETURN")
            });
            let actual = is_permitted(&fixture, HOSTS[client], HOSTS[server], port);
            if actual || is_exact(&imported) {
                prop_assert_eq!(actual, verdict == Some("ACCEPT"), "{:?}\n{}\n{}", (client, server, port), rules, imported.policy);
            }
        }
    }
}
