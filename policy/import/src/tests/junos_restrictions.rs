//! Junos: filters, screens, host names and unknown statements.

use super::*;

const IPV4: (&str, &str) = ("10.0.0.9", "192.0.2.10");
const IPV6: (&str, &str) = ("2001:db8::1", "2001:db8::2");
const BASE: &str = "\
set security forwarding-options family inet6 mode flow-based
set security zones security-zone a interfaces ge-0/0/0.0
set security zones security-zone a host-inbound-traffic system-services [ ssh https snmp traceroute ]
set security zones security-zone b interfaces ge-0/0/1.0
set security zones security-zone c interfaces ge-0/0/2.0
";

/// Imports three zones, a permit from `a` to `b`, and the given statements.
fn import_with(statements: &[&str]) -> ImportResult {
    let text: String = statements.iter().map(|statement| format!("set {statement}\n")).collect();
    import_junos(&(text + BASE + &junos_policies(&[["rest", "any", "any", "any", "permit"]])))
}

/// Returns whether IPv4 and IPv6 pass from `a` to `b`.
fn passes(imported: &ImportResult) -> [bool; 2] {
    [IPV4, IPV6].map(|addresses| !permitted_ports(imported, addresses, &[80]).is_empty())
}

fn import_with_lists(text: &str) -> ImportResult {
    import(Vendor::Junos, text, &ImportOptions { use_address_lists: true, ..ImportOptions::default() })
        .unwrap()
}

#[test]
fn unconverted_statements_close_their_scope() {
    for (statement, expected) in [
        ("interfaces ge-0/0/0 unit 0 family inet filter input f", [false, true]),
        ("interfaces ge-0/0/1 unit 0 family inet6 filter input f", [true, false]),
        ("interfaces ge-0/0/1 unit 0 family inet filter output f", [false, true]),
        ("interfaces ge-0/0/2 unit 0 family inet filter input f", [true, true]),
        ("interfaces lo0 unit 0 family inet filter input f", [true, true]),
        ("interfaces ge-0/0/7 unit 0 family ethernet-switching filter input f", [false, false]),
        ("interfaces ge-0/0/0 gigether-options source-filtering", [false, false]),
        ("forwarding-options family inet filter input f", [false, true]),
        ("security zones security-zone b novelty", [false, false]),
        ("security zones security-zone c novelty", [true, true]),
        ("security flow novelty", [false, false]),
        ("security novelty", [false, false]),
        ("novelty", [false, false]),
        ("apply-groups elsewhere", [false, false]),
        ("security policies from-zone a to-zone b policy rest then novelty", [false, false]),
        ("security policies from-zone a to-zone b policy rest match novelty any", [false, false]),
    ] {
        let imported = import_with(&[statement]);
        assert_eq!(passes(&imported), expected, "{statement}\n{}", imported.policy);
        assert!(imported.findings.iter().any(|finding| finding.line == 1), "{statement}");
    }
}

#[test]
fn rules_behind_a_filter_are_kept() {
    let rule_names = |statements: &[&str]| {
        let file = parse_valid_policy(&import_with(statements));
        file.rules.iter().map(|rule| rule.name.to_string()).collect::<Vec<_>>()
    };
    let filter = "interfaces ge-0/0/0 unit 0 family inet filter input f";
    assert_eq!(rule_names(&[filter]), ["filter-f", "filter-f", "rest"]);
}

#[test]
fn only_accepting_filters_close_nothing() {
    let cases: [(&[&str], bool, bool); 7] = [
        (&["1 from protocol tcp", "1 then count c", "2 then accept"], true, true),
        (&["1 then policer slow"], true, false),
        (&["1 from protocol tcp", "1 then accept"], false, false),
        (&["1 then next term"], false, false),
        (&["1 from protocol tcp", "1 then discard", "2 then accept"], false, false),
        (&["1 from protocol tcp then discard", "2 then accept"], false, false),
        (&["1 then count c discard"], false, false),
    ];
    for (terms, is_open, is_exact) in cases {
        let terms: Vec<String> = terms.iter().map(|term| format!("firewall filter f term {term}")).collect();
        let mut statements: Vec<&str> = terms.iter().map(String::as_str).collect();
        statements.push("interfaces ge-0/0/0 unit 0 family inet filter input f");
        let imported = import_with(&statements);
        assert_eq!(
            (passes(&imported)[0], imported.has_no_traffic_differences()),
            (is_open, is_exact),
            "{terms:?}"
        );
        assert_eq!(zone_services(&imported, "a").contains(&"ssh".to_owned()), is_open, "{terms:?}");
    }
}

const TELNET: &str = "protocol tcp; destination-port telnet";

/// Imports a filter on zone `a` (port 0) or `b` (port 1) that discards `conditions` and accepts the rest.
fn import_filter(port: u8, direction: &str, conditions: &str, others: &[&str]) -> ImportResult {
    let mut lines = vec![format!("interfaces ge-0/0/{port} unit 0 family inet filter {direction} f")];
    lines.extend(conditions.split("; ").map(|it| format!("firewall filter f term 1 from {it}")));
    lines.extend(["1 then discard", "2 then accept"].map(|it| format!("firewall filter f term {it}")));
    import_with(&Vec::from_iter(lines.iter().map(String::as_str).chain(others.iter().copied())))
}

/// Fails if the permit for everything passes a flow whose requests or replies the filter discards.
#[test]
fn discarded_ports_stay_denied() {
    for (port, direction, conditions, expected) in [
        (0, "input", TELNET, &[22, 80][..]),
        (1, "output", TELNET, &[22, 80]),
        (1, "input", TELNET, &[22, 23, 80]),
        (1, "input", "protocol tcp; source-port 23", &[22, 80]),
        (0, "input", "protocol [ udp tcp ]; port 20-23", &[80]),
        (0, "output", "protocol tcp; port [ 22 80 ]", &[23]),
        (0, "input", "protocol tcp; port 23; address 10.0.0.0/8", &[22, 80]),
        (0, "input", "source-address 10.0.0.9/32", &[]),
        (0, "input", "destination-address 10.0.0.9/32", &[22, 23, 80]),
        (0, "input", "protocol gre", &[22, 23, 80]),
    ] {
        let imported = import_filter(port, direction, conditions, &[]);
        assert_eq!(permitted_ports(&imported, IPV4, &[22, 23, 80]), expected, "{direction} {conditions}");
        assert_eq!(permitted_ports(&imported, IPV6, &[23]), [23]);
        assert_eq!(imported.policy.matches("\"permit\"").count(), 1);
    }
}

#[test]
fn ipv6_filter_converts_without_extension_headers() {
    for (header, expected) in [("udp", [true, true]), ("tcp", [true, false]), ("44", [true, false])] {
        let imported = import_with(&[
            "interfaces ge-0/0/0 unit 0 family inet6 filter input f",
            &format!("firewall family inet6 filter f term 1 from next-header {header}"),
            "firewall family inet6 filter f term 1 then reject",
            "firewall family inet6 filter f term 2 then accept",
        ]);
        assert_eq!(passes(&imported), expected, "{header}");
    }
}

#[test]
fn filter_removes_only_matching_services() {
    let imported = import_filter(0, "input", "protocol [ tcp udp ]; destination-port [ 22 33500 ]", &[]);
    assert_eq!(zone_services(&imported, "a"), ["https", "snmp", "ssh ::/0", "traceroute ::/0"]);
}

#[test]
fn other_discarding_filters_close_the_zone() {
    for conditions in ["port 23", "protocol icmp", "source-address 10.9.0.0/16 except", "prefix-list p"] {
        assert!(!passes(&import_filter(0, "input", conditions, &[]))[0], "{conditions}");
    }
    for term in ["2 from protocol udp", "2 then discard", "2 then log discard", "2 then next term"] {
        let term = format!("firewall filter f term {term}");
        assert!(!passes(&import_filter(0, "input", TELNET, &[&term]))[0], "{term}");
    }
}

/// Fails if a deny rule replaces a term that sees a different address or port than the rule does.
#[test]
fn filter_affected_by_nat_closes_the_zone() {
    for (nat, conditions, is_open) in [
        ("destination rule-set s from zone a", TELNET, false),
        ("destination rule-set s from interface ge-0/0/0.0", TELNET, false),
        ("destination rule-set s from zone b", TELNET, true),
        ("static rule-set s from zone a", "destination-address 203.0.113.1/32", false),
        ("static rule-set s from zone a", "source-address 203.0.113.1/32", true),
        ("source rule-set s to zone a", TELNET, true),
        ("source rule-set s to zone a", "protocol tcp; destination-port 3389", false),
        ("source rule-set s to zone a", "destination-address 203.0.113.1/32", false),
        ("source rule-set s to zone b", "destination-address 203.0.113.1/32", true),
    ] {
        let imported = import_filter(0, "input", conditions, &[&format!("security nat {nat}")]);
        assert_eq!(passes(&imported)[0], is_open, "{nat}: {conditions}");
    }
}

#[test]
fn tuning_statements_close_nothing() {
    let imported = import_with(&[
        "security forwarding-options resource-manager cpu re 1",
        "security distribution-profile fat-core",
        "security flow drop-flow timeout 10",
        "security l3vpn vrf-group spare vrf one",
    ]);
    assert_eq!(imported.policy, import_with(&[]).policy);
}

#[test]
fn operator_declares_unknown_statements_harmless() {
    let text = format!("{BASE}set security novelty 1\nset security flow novelty\n")
        + &junos_policies(&[["rest", "any", "any", "any", "permit"]]);
    let declare = |paths: &[&str]| {
        let paths = Vec::from_iter(paths.iter().map(|path| (*path).to_owned()));
        let options =
            ImportOptions { harmless_statements: &paths, file_name: "fw.set", ..ImportOptions::default() };
        import(Vendor::Junos, &text, &options)
    };
    let one = declare(&["security novelty"]).unwrap();
    assert_eq!(passes(&one), [false, false]);
    assert_in_summary(&one, "junos fw.set --harmless 'security flow novelty' --harmless 'security novelty'");
    let both = declare(&["security novelty", "security flow novelty"]).unwrap();
    assert_eq!((both.policy, both.reimport_command), (import_with(&[]).policy, None));
    assert!(declare(&["security policies"]).is_err());
}

#[test]
fn daemon_restrictions_close_services() {
    let cases: [(&[&str], &[&str]); 7] = [
        (&[], &["https", "snmp", "ssh", "traceroute"]),
        (&["system services ssh root-login deny"], &["ssh", "traceroute"]),
        (&["system services ssh port 2222"], &["traceroute"]),
        (&["system services web-management https interface ge-0/0/0.0"], &["https", "traceroute"]),
        (&["system services web-management https interface ge-0/0/1.0"], &["traceroute"]),
        (&["snmp community c clients 10.0.0.0/8"], &["https", "ssh", "traceroute"]),
        (&["snmp community c authorization read-only"], &["https", "snmp", "ssh", "traceroute"]),
    ];
    for (statements, expected) in cases {
        assert_eq!(zone_services(&import_with(statements), "a"), expected, "{statements:?}");
    }
}

#[test]
fn screens_become_limits() {
    let import_screen = |options: &[&str]| {
        let options: Vec<String> =
            options.iter().map(|option| format!("security screen ids-option s {option}")).collect();
        let mut statements: Vec<&str> = options.iter().map(String::as_str).collect();
        statements.push("security zones security-zone a screen s");
        let imported = import_with(&statements);
        assert_eq!(passes(&imported), [true, true]);
        imported
    };
    let exact = import_screen(&["limit-session source-ip-based 50", "ip spoofing", "tcp syn-fin"]);
    for part in ["sessions_per_source = 50", "limit = \"a\"", "reverse_path = true"] {
        assert!(exact.policy.contains(part), "{part}: {}", exact.policy);
    }
    assert!(exact.has_no_traffic_differences(), "{:#?}", exact.findings);
    let alarms = import_screen(&[
        "alarm-without-drop",
        "ip spoofing",
        "tcp syn-flood attack-threshold 300 source-threshold 40",
        "tcp port-scan threshold 5000",
    ]);
    for part in ["syn_flood = 300", "new_per_source = \"40/s\"", "log_only = true"] {
        assert!(alarms.policy.contains(part), "{part}: {}", alarms.policy);
    }
    assert!(!alarms.policy.contains("reverse_path"));
    assert_in_summary(&alarms, "`syn-flood` is approximate");
    assert_in_summary(&alarms, "`tcp port-scan` is not imported");
}

#[test]
fn strict_rpf_check_becomes_reverse_path() {
    let check = "interfaces ge-0/0/0 unit 0 family inet rpf-check";
    let strict = import_with(&[check]);
    assert!(strict.policy.contains("reverse_path = true") && strict.has_no_traffic_differences());
    let one_family = import_with(&[check, "interfaces ge-0/0/0 unit 0 family inet6"]);
    assert!(!one_family.policy.contains("reverse_path = true") && !one_family.has_no_traffic_differences());
}

#[test]
fn host_names_become_lists_with_the_flag() {
    let site = "set security address-book global address site dns-name example.com\n";
    let text = site.to_owned()
        + &junos_policies(&[["no", "any", "site", "any", "deny"], ["rest", "any", "any", "any", "permit"]]);
    let widened = import_junos(&text);
    assert!(!passes(&widened)[0]);
    assert!(widened.findings[0].reason.ends_with("; `--address-lists` converts it to an address list"));
    let listed = import_with_lists(&text);
    assert!(passes(&listed)[0] && listed.policy.contains("destination = [\"site\"]"), "{}", listed.policy);

    let between =
        import_with_lists(&(site.to_owned() + &junos_policies(&[["p", "site", "site", "any", "permit"]])));
    assert_eq!(&*parse_valid_policy(&between).rules[0].name, "no-ipv6");

    let excluded = site.to_owned()
        + &junos_policies(&[["p", "site", "any", "any", "permit"]])
        + "set security policies from-zone a to-zone b policy p match source-address-excluded";
    assert!(parse_valid_policy(&import_with_lists(&excluded)).rules.is_empty());
}

#[test]
fn deny_without_active_addresses_is_widened() {
    let text =
        junos_policies(&[["no", "gone", "any", "any", "deny"], ["rest", "any", "any", "any", "permit"]])
            + "deactivate security policies from-zone a to-zone b policy no match source-address gone";
    assert!(!passes(&import_junos(&text))[0]);
}

#[test]
fn unified_permit_does_not_override_standard_deny() {
    let unified = junos_policies(&[["p", "any", "any", "any", "permit"]])
        + "set security policies from-zone a to-zone b policy p match dynamic-application any\n";
    assert!(passes(&import_junos(&unified))[0]);
    assert!(!passes(&import_junos(&(unified + &junos_policies(&[["no", "any", "any", "any", "deny"]]))))[0]);
}

#[test]
fn algs_of_predefined_applications_are_named() {
    let text = junos_policies(&[["p", "any", "any", "junos-pptp", "permit"]]);
    assert_in_summary(&import_junos(&text), "without the pptp ALG");
    assert!(import_junos(&(text + "set security alg pptp disable")).has_no_traffic_differences());
}

#[test]
fn awkward_names_and_values_give_a_valid_policy() {
    let imported = import_with(&[
        "security address-book global address 10.1 10.1.0.0/16",
        "security address-book global address mapped ::ffff:0:0/96",
        "security policies global policy g match source-address [ 10.1 mapped ] destination-address any",
        "applications application traceroute protocol tcp destination-port 22",
        "security flow tcp-session no-syn-check strict-syn-check",
        "security flow aging high-watermark 50 low-watermark 80",
    ]);
    assert_eq!(&*parse_valid_policy(&imported).applications[0].name, "traceroute_2");
}

#[test]
fn policers_and_shapers_name_the_bandwidth_keys() {
    let (filter, policer) = (
        "interfaces ge-0/0/0 unit 0 family inet filter input f",
        "firewall filter f term 2 then policer slow",
    );
    for statements in [
        &["interfaces ge-0/0/0 unit 0 family inet policer input slow"][..],
        &["class-of-service interfaces ge-0/0/0 shaping-rate 10m"],
        &[filter, policer],
        &[filter, "firewall filter f term 1 then discard", policer],
    ] {
        let findings = import_with(statements).findings;
        assert!(findings.iter().any(|it| it.reason.contains("`bandwidth_per_source`")), "{findings:#?}");
    }
}
