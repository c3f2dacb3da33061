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
fn entry_has_defaults_and_needs_format_12() {
    let report = check(&format!("{SITE}{}", permit_all()), "policy.toml");
    assert_eq!(format_diagnostics(&report), "");
    let file = report.parsed_policy.unwrap();
    assert_eq!(file.nat64[0].prefix.to_string(), "64:ff9b::/96");
    assert_eq!(file.nat64[0].source_nat.address, tidegate_rules::SourceNatAddress::Group);
    assert_eq!(file.key_needing_newest_format.unwrap().min_cluster_format, 12);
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
        assert_eq!(format_diagnostics(&report("['10.1.0.7', '2001:db8:1::7']", destination, "any")), "");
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

// Fails if a restriction of some IPv4 hosts silently misses their NAT64 flows, or if the advice does not help.
#[test]
fn restrictions_that_are_not_widened_are_reported() {
    let dnat =
        |keys: &str| format!("[[destination_nat]]\nname = 'n'\nprotocol = 'udp'\nsource = [HOSTS]\n{keys}\n");
    let list =
        |source| "[[address_list]]\nname = 'bad'\n".to_owned() + &rule("r", "deny", source, "'any'", "ssh");
    for (table, is_reported) in [
        (list("[HOSTS, 'bad']"), true),
        (list("'bad'"), false),
        (dnat("from = 'a'\ndestination = 'any'\naddress = '10.0.0.53'"), true),
        (dnat("destination = '192.0.2.1'\naddress = 'keep'"), true),
        (dnat("from = 'b'\ndestination = '192.0.2.1'\naddress = 'keep'"), false),
        (dnat("destination = '192.0.2.1'\naddress = '10.0.0.53'"), false),
    ] {
        let reports = |hosts| {
            let text = diagnostics(&format!("{SITE}{}{}", table.replace("HOSTS", hosts), permit_all()));
            assert!(!text.contains("error"), "{text}");
            text.contains("can escape it through nat64 `lan`")
        };
        assert_eq!(
            [reports("'10.1.0.0/24'"), reports("'10.1.0.0/24', 'fd00::/64'")],
            [is_reported, false],
            "{table}"
        );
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
    assert_eq!(file.key_needing_newest_format.unwrap().min_cluster_format, 12);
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
