//! Tests the parsing and diagnostics of `[[nat64]]`, and its effect on the rules.

use super::*;
use tidegate_rules::addr::proto;

const SITE: &str = r#"
[[zone]]
name = "a"
services = ["any"]
[[zone]]
name = "b"
services = ["any"]
[[group]]
id = 1
addresses = { outside = "192.0.2.1" }
[[nat64]]
name = "lan"
from = "a"
to = "b"
"#;

fn rule(name: &str, action: &str, source: &str, destination: &str, application: &str) -> String {
    format!(
        "[[rule]]\nname = '{name}'\nfrom = 'a'\nto = 'b'\naction = '{action}'\nsource = {source}\n\
         destination = {destination}\napplication = '{application}'\n"
    )
}

fn permit_all() -> String {
    rule("all", "permit", "'any'", "'any'", "any")
}

// Fails if the search for shadowed rules removes a deny rule that only NAT64 flows can reach.
#[test]
fn deny_rule_for_mixed_families_stays_in_the_matcher() {
    let ipv4_only = rule("ipv4", "permit", "'0.0.0.0/0'", "'0.0.0.0/0'", "any");
    for (earlier, source) in [("", "'2001:db8:1::/64'"), (&ipv4_only, "'any'"), (&ipv4_only, "'10.1.0.0/24'")]
    {
        let denied = rule("denied", "deny", source, "'198.51.100.66'", "any");
        let fixture = Fixture::new(&format!("{SITE}{earlier}{denied}{}", permit_all()));
        let flow = tuple("2001:db8:1::101", "198.51.100.66", proto::TCP, 4000, 443);
        assert_eq!(fixture.matched_rule_name(&flow), "a/b/denied", "{earlier}{source}");
    }
}

fn diagnostics(text: &str) -> String {
    format_diagnostics(&check(text, "policy.toml"))
}

#[test]
fn entry_has_defaults() {
    let report = check(&format!("{SITE}{}", permit_all()), "policy.toml");
    assert_eq!(format_diagnostics(&report), "");
    let file = report.parsed_policy.unwrap();
    assert_eq!(file.nat64[0].prefix.to_string(), "64:ff9b::/96");
    assert_eq!(file.nat64[0].source_nat.address, tidegate_rules::SourceNatAddress::Group);
}

#[test]
fn mistakes_in_an_entry_are_errors() {
    let five_prefixes: String =
        (1..5).map(|n| format!("[[nat64]]\nname = 'e{n}'\nfrom = 'a'\nprefix = 'fd00:{n}::/96'\n")).collect();
    for (more, expected) in [
        ("prefix = '64:ff9b::/64'", "is not an IPv6 prefix of length 96"),
        ("prefix = '192.0.2.0/24'", "is not an IPv6 prefix of length 96"),
        ("prefix = 'fe80::/96'", "is not a routable unicast prefix"),
        ("prefix = '::ffff:0:0/96'", "is an IPv4 address written as IPv6"),
        ("address = 'keep'", "has no IPv4 address to keep"),
        (
            "address = 'cone'\n[[nat_pool]]\nname = 'cone'\naddresses = '192.0.2.1'\nfull_cone = true",
            "does not support `full_cone`",
        ),
        ("source = '10.1.0.0/24'", "its `source` has no IPv6 address"),
        ("destination = '64:ff9b::/96'", "its `destination` has no IPv4 address"),
        ("[[nat64]]\nname = 'other'", "`from`"),
        (&five_prefixes, "more than 4 different NAT64 prefixes"),
        (
            "[[static_nat]]\nname = 'npt'\nzone = 'b'\noutside = '64:ff9b::/48'\ninside = 'fd00::/48'",
            "public prefix of static_nat `npt`",
        ),
    ] {
        let report = check(&format!("{SITE}{more}\n{}", permit_all()), "policy.toml");
        assert!(
            report.errors.iter().any(|it| it.to_string().contains(expected)),
            "{}",
            format_diagnostics(&report)
        );
    }
}

#[test]
fn prefix_with_reserved_bits_warns() {
    let warnings = |prefix: &str| diagnostics(&format!("{SITE}prefix = '{prefix}'\n{}", permit_all()));
    assert_eq!(warnings("2001:db8:1:64:ff:ffff::/96"), "");
    assert!(warnings("2001:db8:1:64:100::/96").contains("warning: bits 64 to 71"));
}

// Fails if hosts are sent to a resolver that cannot answer, or if one that can draws a warning.
#[test]
fn virtual_resolver_needs_a_service() {
    let warnings = |resolver: &str, application: &str| {
        diagnostics(&format!(
            "{SITE}{}[[group]]\nid = 2\naddresses = {{ lan = ['fe80::1', 'fd00::1'] }}\nadvertise = true\n\
             advertise_dns = {{ lan = '{resolver}' }}\n\
             [[virtual_service]]\nname = 's'\naddress = 'fd00::1'\napplication = '{application}'\n",
            permit_all()
        ))
    };
    let expected = "is a virtual address at which nothing answers DNS";
    let cases = [("fd00::1", "dns"), ("fd00::53", "ntp"), ("fd00::1", "ntp"), ("fe80::1", "dns")];
    assert_eq!(
        cases.map(|(resolver, it)| warnings(resolver, it).contains(expected)),
        [false, false, true, true]
    );
}

// Fails if a rule for an embedded address is accepted, although no flow would match it.
#[test]
fn addresses_inside_a_prefix_are_refused() {
    for (table, ipv4) in [
        (rule("r", "deny", "'any'", "'64:ff9b::198.51.100.7'", "any"), "198.51.100.7"),
        (rule("r", "permit", "'64:ff9b::198.51.100.0/120'", "'any'", "any"), "198.51.100.0/24"),
        ("[[address_set]]\nname = 's'\nprefixes = '64:ff9b::c633:6407'\n".to_owned(), "198.51.100.7"),
        ("[[group]]\nid = 2\naddresses = { inside = '64:ff9b::c633:6407' }\n".to_owned(), "198.51.100.7"),
    ] {
        let report = check(&format!("{SITE}{table}{}", permit_all()), "policy.toml");
        let [error] = &report.errors[..] else { panic!("{}", format_diagnostics(&report)) };
        assert!(error.to_string().contains(&format!("write the IPv4 address: {ipv4}")), "{error}");
    }
    let whole_prefix = rule("r", "permit", "'any'", "'64:ff9b::/96'", "any");
    assert!(
        diagnostics(&format!("{SITE}{whole_prefix}")).contains("`r` permits nothing to the NAT64 prefix")
    );
}

// Fails if one host's rule silently cuts off the whole network, or if the advice does not help.
#[test]
fn widened_rules_are_named_or_refused() {
    let report = |source, destination, application| {
        let kid = rule("kid", "deny", source, destination, application);
        check(&format!("{SITE}{kid}{}", permit_all()), "policy.toml")
    };
    for destination in ["'any'", "['0.0.0.0/1', '128.0.0.0/1']", "'::/0'"] {
        let refused = report("'10.1.0.7'", destination, "any");
        assert!(refused.errors[0].to_string().contains("`kid` would cut off every client of nat64 `lan`"));
        assert_eq!(format_diagnostics(&report("['10.1.0.7', '2001:db8:1::/64']", destination, "any")), "");
    }
    for (source, destination, application) in [
        ("'10.1.0.7'", "'any'", "ssh"),
        ("'10.1.0.7'", "'198.51.100.0/24'", "any"),
        ("'0.0.0.0/0'", "'any'", "any"),
    ] {
        let named = report(source, destination, application);
        assert!(named.errors.is_empty(), "{}", format_diagnostics(&named));
        assert!(format_diagnostics(&named).contains("rule `kid` is widened to every client of nat64 `lan`"));
    }
    let other_zone = rule("kid", "deny", "'10.1.0.7'", "'any'", "any").replace("from = 'a'", "from = 'b'");
    assert_eq!(diagnostics(&format!("{SITE}{other_zone}{}", permit_all())), "");
}

fn dnat(name: &str, source: &str, keys: &str) -> String {
    format!("[[destination_nat]]\nname = '{name}'\nprotocol = 'udp'\nsource = {source}\n{keys}\n")
}

fn list_rule(source: &str, destination: &str, application: &str) -> String {
    "[[address_list]]\nname = 'bad'\n".to_owned() + &rule("r", "deny", source, destination, application)
}

const REDIRECT: &str = "from = 'a'\ndestination = 'any'\ndestination_port = 53\naddress = '10.0.0.53'";
const EXEMPTION: &str = "destination = '192.0.2.1'\naddress = 'keep'";
const FORWARD: &str = "destination = '192.0.2.1'\ndestination_port = 53\nport = 5353\naddress = '10.0.0.53'";

// Fails if a new policy lets hosts escape, if a stored one stops working, or if the advice does not help.
#[test]
fn escape_is_refused_only_in_new_policy() {
    let bad_destinations = rule("feed", "deny", "'any'", "'bad'", "any");
    for table in [
        list_rule("[HOSTS, 'bad']", "'any'", "ssh"),
        list_rule("[HOSTS, 'bad']", "'any'", "ping"),
        list_rule("[HOSTS, 'bad']", "'192.0.2.128/25'", "any"),
        bad_destinations + &list_rule("[HOSTS, 'bad']", "'any'", "any"),
        dnat("n", "[HOSTS]", REDIRECT),
        dnat("n", "[HOSTS]", EXEMPTION) + &dnat("forward", "'any'", FORWARD),
    ] {
        let policy = |hosts| format!("{SITE}{}{}", table.replace("HOSTS", hosts), permit_all());
        let text = policy("'10.1.0.0/24'");
        for (report, is_accepted) in [
            (check(&text, "p"), false),
            (crate::check_first_policy(&text, "p"), false),
            (crate::check_stored_policy(&text, "p", 0), true),
            (crate::check_committed_policy(&text, "p"), true),
        ] {
            assert_eq!(report.parsed_policy.is_some(), is_accepted, "{table}");
            assert!(format_diagnostics(&report).contains("can escape it through nat64 `lan`"), "{table}");
        }
        for hosts in ["'10.1.0.0/24', 'fd00::/64'", "'10.1.0.0/24', '100::/64'"] {
            assert_eq!(diagnostics(&policy(hosts)), "", "{table}");
        }
    }
}

// Fails if a policy in which nothing escapes is refused, or if the restriction is not named.
#[test]
fn restriction_without_escape_is_only_named() {
    let (hosts, all) = ("['10.1.0.7', 'bad']", permit_all());
    let ssh = list_rule(hosts, "'any'", "ssh");
    let redirect = dnat("n", "'10.1.0.0/24'", REDIRECT);
    let exemption = dnat("n", "'10.1.0.7'", EXEMPTION);
    let remote = list_rule("['198.51.100.9', 'bad']", "'any'", "any").replace("from = 'a'", "from = 'any'");
    for tables in [
        ssh.clone(),
        format!("{all}{ssh}"),
        format!("{ssh}expires = '2027-01-01T00:00:00Z'\n{all}"),
        format!("{ssh}{}", rule("p", "permit", "'any'", "'any'", "https")),
        format!("{ssh}{}", rule("p", "permit", "'10.1.0.0/24'", "'any'", "any")),
        format!("{ssh}{}{all}", rule("v6", "deny", "'fd00::/64'", "'any'", "ssh")),
        format!("{ssh}{}{all}", rule("widened", "deny", "'10.1.0.8'", "'any'", "ssh")),
        format!("destination = '192.0.2.0/25'\n{}{all}", list_rule(hosts, "'192.0.2.128/25'", "any")),
        list_rule(hosts, "'2001:db8::/32'", "any") + &all,
        list_rule(hosts, "'10.2.0.0/16'", "any") + &all,
        list_rule(hosts, "'any'", "gre") + &all,
        remote + &all,
        format!("{redirect}{}", rule("p", "permit", "'any'", "'10.0.0.53'", "any")),
        format!("{redirect}{}{all}", dnat("v6", "'fd00::/64'", REDIRECT)),
        format!("{exemption}{all}"),
        format!("{exemption}{}{all}", dnat("redirect", "'any'", REDIRECT)),
        format!("{exemption}{}{all}", dnat("forward", "'10.1.0.0/24'", FORWARD)),
    ] {
        let report = crate::check_at_time(&format!("{SITE}{tables}"), "p", 2_000_000_000);
        let text = format_diagnostics(&report);
        assert!(report.errors.is_empty(), "{tables}{text}");
        assert!(text.contains("does not apply to the clients of nat64 `lan`"), "{tables}{text}");
    }
    for table in [
        list_rule("'bad'", "'any'", "ssh"),
        dnat("n", "'10.1.0.0/24'", &format!("from = 'b'\n{EXEMPTION}")),
        dnat("n", "'10.1.0.0/24'", FORWARD),
    ] {
        assert_eq!(diagnostics(&format!("{SITE}{table}{all}")), "", "{table}");
    }
}

// Fails if a restriction that a temporary address defeats goes unreported, with or without NAT64.
#[test]
fn single_ipv6_source_is_reported_with_advertisements() {
    let group = "[[group]]\nid = 2\naddresses = { inside = 'fe80::1' }\nadvertise = true\n";
    let set = "[[address_set]]\nname = 's'\nprefixes = 'fd00::50'\n";
    let deny = |source| rule("kid", "deny", source, "'any'", "any");
    for site in [SITE, SITE.split_once("[[nat64]]").unwrap().0] {
        for (table, is_reported) in [
            (deny("['10.1.0.50', 'fd00::50']"), true),
            (deny("'s'") + set, true),
            (dnat("kid", "'fd00::50'", REDIRECT), true),
            (deny("['10.1.0.50', 'fd00::/64']"), false),
            (rule("kid", "permit", "'fd00::50'", "'any'", "any"), false),
        ] {
            let reports = |group| {
                diagnostics(&format!("{site}{group}{table}{}", permit_all()))
                    .contains("`kid` has the source fd00::50/128")
            };
            assert_eq!([reports(group), reports("")], [is_reported, false], "{table}");
        }
    }
}

#[test]
fn resolver_may_be_an_ipv4_server() {
    let group = "[[group]]\nid = 2\naddresses = { inside = 'fe80::1' }\nadvertise = true\n\
                 advertise_dns = { inside = '64:ff9b::198.51.100.53' }\n";
    assert_eq!(diagnostics(&format!("{SITE}{group}{}", permit_all())), "");
}

#[test]
fn entry_without_a_permit_rule_is_reported() {
    let permit = |source, destination| rule("p", "permit", source, destination, "any");
    for (rules, is_reported) in [
        (permit("'0.0.0.0/0'", "'0.0.0.0/0'"), true),
        (permit("'::/0'", "'::/0'"), true),
        (permit("'2001:db8:2::/64'", "'any'"), true),
        (rule("d", "deny", "'0.0.0.0/0'", "'0.0.0.0/0'", "any") + &permit_all(), true),
        (permit("'2001:db8:1::7'", "'198.51.100.7'"), false),
    ] {
        let text = diagnostics(&format!("{SITE}source = '2001:db8:1::/64'\n{rules}"));
        assert_eq!(text.contains("no rule permits the flows of nat64 `lan`"), is_reported, "{rules}{text}");
        assert!(!text.contains("never matches"), "{rules}{text}");
    }
}

#[test]
fn advertise_dns_needs_router_advertisements() {
    let group = |keys: &str| {
        let addresses = "addresses = { inside = 'fe80::1', outside = '2001:db8:a::1' }";
        check(&format!("[[group]]\nid = 1\n{addresses}\n{keys}\n"), "policy.toml")
    };
    let file = group("advertise = true\nadvertise_dns = { inside = ['2001:db8:1::1', 'fe80::1'] }")
        .parsed_policy
        .unwrap();
    assert_eq!(
        format!("{:?}", file.groups[0].advertised_resolvers),
        r#"[("inside", 2001:db8:1::1), ("inside", fe80::1)]"#
    );
    for (keys, expected) in [
        ("advertise_dns = { inside = '2001:db8:1::1' }", "sends no router advertisements"),
        ("advertise = true\nadvertise_dns = { outside = '2001:db8:1::1' }", "sends no router advertisements"),
        ("advertise = true\nadvertise_dns = { inside = '10.1.0.1' }", "only IPv6 resolvers"),
        (
            "advertise = true\nadvertise_dns = { inside = ['fd00::1', 'fd00::2', 'fd00::3', 'fd00::4'] }",
            "more than 3",
        ),
        ("advertise = true\nadvertise_dns = '2001:db8:1::1'", "not a table"),
    ] {
        let report = group(keys);
        assert!(
            report.errors.iter().any(|it| it.to_string().contains(expected)),
            "{}",
            format_diagnostics(&report)
        );
    }
}
