//! Junos: NAT.

use super::*;
use tidegate_rules::SourceNatAddress;

/// An office with source NAT to the interface address, a NAT exemption, a pool, a web server and a mail
/// server.
const OFFICE_CONFIG: &str = "\
set interfaces ge-0/0/0 unit 0 family inet address 192.0.2.1/24
set interfaces ge-0/0/1 unit 0 family inet address 10.0.2.1/24
set security zones security-zone a interfaces ge-0/0/1.0
set security zones security-zone b interfaces ge-0/0/0.0
set security address-book global address staff 10.0.4.0/22
set security nat source pool out address 192.0.2.10/32 to 192.0.2.11/32
set security nat source rule-set up from zone a
set security nat source rule-set up to zone b
set security nat source rule-set up rule vpn match source-address 0.0.0.0/0 destination-address 10.9.0.0/16
set security nat source rule-set up rule vpn then source-nat off
set security nat source rule-set up rule staff match source-address-name staff
set security nat source rule-set up rule staff then source-nat pool out
set security nat source rule-set up rule rest match source-address 0.0.0.0/0
set security nat source rule-set up rule rest then source-nat interface
set security nat destination pool web address 10.0.2.10/32 port 443
set security nat destination rule-set in from zone b
set security nat destination rule-set in rule web match destination-address 192.0.2.1/32
set security nat destination rule-set in rule web match destination-port 8443
set security nat destination rule-set in rule web match protocol tcp
set security nat destination rule-set in rule web then destination-nat pool web
set security nat static rule-set own from zone b
set security nat static rule-set own rule mail match destination-address 192.0.2.20/32
set security nat static rule-set own rule mail then static-nat prefix 10.0.2.20/32
set security nat proxy-arp interface ge-0/0/0.0 address 192.0.2.10/32 to 192.0.2.20/32
";

/// Fails if a flow gets a different source address or reaches a different server than in the original.
#[test]
fn office_nat_matches_original() {
    let imported = import_junos(&format!(
        "{OFFICE_CONFIG}{}",
        junos_policies(&[["rest", "any", "any", "any", "permit"]])
    ));
    // The interface statements are skipped because they are per-node configuration.
    assert!(
        imported.has_no_traffic_differences() && unimported_lines(&imported) == [1, 2, 3, 4],
        "{imported:#?}"
    );
    let file = parse_valid_policy(&imported);
    let addresses: Vec<String> =
        file.groups[0].virtual_addresses.iter().map(|(port, a)| format!("{port} {a}")).collect();
    assert_eq!(addresses, ["b 192.0.2.1", "b 192.0.2.10", "b 192.0.2.11", "b 192.0.2.20"]);
    let fixture = Fixture::new(&imported.policy);
    let nat = fixture.policy.nat_rules().unwrap();
    let source_nat = |src, dst| {
        nat.source_nat_address(fixture.zone("a"), fixture.zone("b"), &tuple(src, dst, TCP, 4000, 80))
    };
    assert_eq!(source_nat("10.0.2.7", "10.9.1.1"), SourceNatAddress::Keep);
    assert_eq!(source_nat("10.0.4.7", "198.51.100.1"), SourceNatAddress::Pool(0));
    assert_eq!(source_nat("10.0.2.7", "198.51.100.1"), SourceNatAddress::Group);
    let dnat_target = |dst, port| {
        let translated =
            nat.translate_destination(fixture.zone("b"), &tuple("198.51.100.1", dst, TCP, 4000, port), false);
        translated.map(|translated| (translated.tuple.dst.to_string(), translated.tuple.dst_port))
    };
    assert_eq!(dnat_target("192.0.2.1", 8443), Some(("10.0.2.10".to_owned(), 443)));
    assert_eq!(
        (dnat_target("192.0.2.1", 443), dnat_target("192.0.2.20", 25)),
        (None, Some(("10.0.2.20".to_owned(), 25)))
    );
}

/// Fails if source NAT has no address to translate to when the uplink uses DHCP.
#[test]
fn dhcp_uplink_uses_interface_nat() {
    let file = parse_valid_policy(&import_junos(
        &OFFICE_CONFIG.replace("family inet address 192.0.2.1/24", "family inet dhcp"),
    ));
    assert_eq!(file.source_nat[2].address, SourceNatAddress::Interface);
}

/// Fails if a port range, a port list or a rule without a protocol is imported incompletely.
#[test]
fn destination_nat_ports_are_imported() {
    let imported_ports = |ports: &str| {
        let text = OFFICE_CONFIG.replace("destination-port 8443", ports).replace("/32 port 443", "/32");
        let file = parse_valid_policy(&import_junos(&text));
        let protocol_and_ports = |nat: &tidegate_rules::DestinationNat| {
            let ports =
                nat.destination_ports.iter().map(|ports| (ports.first, ports.last)).collect::<Vec<_>>();
            (nat.protocols.first().copied().unwrap_or(0), ports)
        };
        file.destination_nat.iter().map(protocol_and_ports).collect::<Vec<_>>()
    };
    assert_eq!(imported_ports("destination-port 8000 to 8010"), [(TCP, vec![(8000, 8010)])]);
    assert_eq!(imported_ports("destination-port [ 80 443 ]"), [(TCP, vec![(80, 80), (443, 443)])]);
    let both =
        OFFICE_CONFIG.replace("set security nat destination rule-set in rule web match protocol tcp\n", "");
    let file = parse_valid_policy(&import_junos(&both));
    assert_eq!(
        file.destination_nat.iter().map(|nat| nat.protocols.as_slice()).collect::<Vec<_>>(),
        [[6, 17]]
    );
}

/// Imports `lines` into a configuration that permits everything and has `b` as its outside zone. Lines that
/// do not start with `set` are relative to `security nat`.
fn import_nat_config(lines: &str) -> ImportResult {
    let base_config = "\
set interfaces ge-0/0/0 unit 0 family inet address 192.0.2.1/24
set security zones security-zone a interfaces ge-0/0/1.0
set security zones security-zone b interfaces ge-0/0/0.0
set security zones security-zone c interfaces ge-0/0/2.0
set security policies default-policy permit-all
set security nat source rule-set up from zone a
set security nat source rule-set up to zone b
set security nat destination rule-set in from zone b
set security nat destination pool web address 10.0.2.10/32
set security nat static rule-set own from zone b
";
    let line = |line: &str| match line.trim().split_once(' ') {
        Some(("set", _)) | None => format!("{}\n", line.trim()),
        Some(("up", rest)) => format!("set security nat source rule-set up rule {rest}\n"),
        Some(("in", rest)) => format!("set security nat destination rule-set in rule {rest}\n"),
        Some(("own", rest)) => format!("set security nat static rule-set own rule {rest}\n"),
        Some(_) => format!("set security nat {}\n", line.trim()),
    };
    let imported = import_junos(&(base_config.to_owned() + &lines.lines().map(line).collect::<String>()));
    parse_valid_policy(&imported);
    imported
}

/// Returns the `host:port` that a TCP flow from zone `from` reaches, or `denied`.
fn final_destination(imported: &ImportResult, from: &str, (dst, port): (&str, u16)) -> String {
    let fixture = Fixture::new(&imported.policy);
    let flow = tuple("198.51.100.7", dst, TCP, 4000, port);
    let translated = fixture
        .policy
        .nat_rules()
        .and_then(|nat| nat.translate_destination(fixture.zone(from), &flow, false));
    let flow = translated.map_or(flow, |translated| translated.tuple);
    match fixture
        .policy
        .evaluate_with_dnat_flag(fixture.zone(from), fixture.zone("a"), &flow, translated.is_some())
        .action
    {
        Action::Permit => format!("{}:{}", flow.dst, flow.dst_port),
        _ => "denied".to_owned(),
    }
}

fn source_nat_address(imported: &ImportResult, src: &str, dst: &str) -> SourceNatAddress {
    let fixture = Fixture::new(&imported.policy);
    let flow = tuple(src, dst, TCP, 4000, 80);
    fixture.policy.nat_rules().map_or(SourceNatAddress::Keep, |nat| {
        nat.source_nat_address(fixture.zone("a"), fixture.zone("b"), &flow)
    })
}

fn virtual_addresses(imported: &ImportResult) -> Vec<String> {
    parse_valid_policy(imported).groups[0]
        .virtual_addresses
        .iter()
        .map(|(port, address)| format!("{port} {address}"))
        .collect()
}

#[track_caller]
fn assert_all_in_summary(imported: &ImportResult, parts: &[&str]) {
    let summary = imported.summary(false).to_string();
    assert!(parts.iter().all(|part| summary.contains(part)), "{parts:?}\n{summary}");
}

const CATCH_ALL_DNAT_RULE: &str =
    "in rest match destination-address 192.0.2.1/32\nin rest then destination-nat pool web";

/// Fails if the flows of an exemption or a skipped rule fall through to a later destination NAT rule.
#[test]
fn skipped_dnat_rule_does_not_fall_through() {
    for (extra, then, is_reported) in [
        ("", "off", false),
        ("source-address 198.51.100.0/24", "off", false),
        ("source-port 4000", "off", true),
        ("source-address-name nobody", "off", true),
        ("colour red", "off", true),
        ("", "pool gone", true),
    ] {
        let imported = import_nat_config(&format!(
            "in ssh match destination-address 192.0.2.1/32 destination-port 22 {extra}
             in ssh then destination-nat {then}\n{CATCH_ALL_DNAT_RULE}"
        ));
        assert_eq!(final_destination(&imported, "b", ("192.0.2.1", 22)), "192.0.2.1:22", "{extra} {then}");
        assert_eq!(final_destination(&imported, "b", ("192.0.2.1", 80)), "10.0.2.10:80", "{extra} {then}");
        assert_eq!(
            imported.summary(false).to_string().contains("skipped: ssh (from b)"),
            is_reported,
            "{extra}"
        );
    }
}

/// Fails if flows that the original redirects reach their untranslated destination.
#[test]
fn skipped_dnat_rule_denies_its_flows() {
    let imported = import_nat_config(
        "destination pool farm address 10.0.2.10/32 to 10.0.2.14/32
         in dns match destination-address 0.0.0.0/0 destination-port 53
         in dns then destination-nat pool farm",
    );
    assert_all_in_summary(&imported, &["more than one server", "denies", "skipped: dns (from b)"]);
    let results = [("b", 53), ("b", 54), ("c", 53)]
        .map(|(from, port)| final_destination(&imported, from, ("10.1.1.1", port)));
    assert_eq!(results, ["denied", "10.1.1.1:54", "10.1.1.1:53"]);
}

/// Fails if a skipped source NAT rule is not reported, or its flows are translated by a later rule.
#[test]
fn skipped_snat_rules_are_all_reported() {
    let imported = import_nat_config(
        "up vpn match destination-address 10.9.0.0/16 protocol tcp\nup vpn then source-nat off
         up web match source-address 10.1.0.0/16 application junos-http\nup web then source-nat interface
         up six match source-address ::/0\nup six then source-nat interface
         up rest match source-address 0.0.0.0/0 application any\nup rest then source-nat interface",
    );
    let expected = [
        "skipped: vpn (a to b), web (a to b)",
        "untranslated",
        "IPv6",
        "six (a to b)",
        "affected rules: rest (a to b)",
    ];
    assert_all_in_summary(&imported, &expected);
    let flows = [("10.2.0.1", "10.9.0.1"), ("10.1.0.1", "8.8.8.8"), ("10.2.0.1", "8.8.8.8")];
    let results = flows.map(|(src, dst)| source_nat_address(&imported, src, dst));
    assert_eq!(results, [SourceNatAddress::Keep, SourceNatAddress::Keep, SourceNatAddress::Group]);
}

/// Fails if destination NAT rules beyond the limit are dropped without being listed by name.
#[test]
fn dnat_rules_over_limit_are_reported() {
    let rule = |i| {
        format!(
            "in r{i} match destination-address 192.0.2.1/32 destination-port {i}\nin r{i} then destination-nat pool web\n"
        )
    };
    let imported = import_nat_config(&(1..=270).map(rule).collect::<String>());
    assert_eq!(parse_valid_policy(&imported).destination_nat.len(), 256);
    let skipped = (257..=270).map(|i| format!("r{i} (from b)")).collect::<Vec<_>>().join(", ");
    assert_all_in_summary(&imported, &[&format!("skipped: {skipped}\n")]);
}

/// Fails if a port or protocol is forwarded differently than in the original.
#[test]
fn port_mappings_match_original() {
    let imported = import_nat_config(
        "destination pool one address 10.0.2.11/32\ndestination pool one address port 80
         in many match destination-address 192.0.2.1/32 destination-port 8000 to 8002 protocol tcp
         in many then destination-nat pool one
         in mail match destination-address 192.0.2.1/32 application [ junos-smtp junos-dns-udp ]
         in mail then destination-nat pool web
         in gre match destination-address 192.0.2.1/32 protocol [ gre 99 ]\nin gre then destination-nat pool web
         own ssh match destination-address 192.0.2.1/32 destination-port 2200\nown ssh match destination-port to 2201
         own ssh then static-nat prefix 10.0.2.12/32\nown ssh then static-nat prefix mapped-port 22 to 23",
    );
    let results = [8002, 25, 53, 2201].map(|port| final_destination(&imported, "b", ("192.0.2.1", port)));
    assert_eq!(results, ["10.0.2.11:80", "10.0.2.10:25", "192.0.2.1:53", "10.0.2.12:23"]);
    assert!(imported.findings.iter().all(|it| it.reason.contains("mapped port")), "{:#?}", imported.findings);
    assert!(parse_valid_policy(&imported).applications.is_empty());
}

/// Fails if rule sets are evaluated in file order, or if a rule set for one interface applies to its entire
/// zone.
#[test]
fn interface_rule_set_takes_precedence() {
    let lines = format!(
        "{CATCH_ALL_DNAT_RULE}\ndestination rule-set port from interface ge-0/0/0
         destination pool other address 10.0.2.11/32
         destination rule-set port rule ssh match destination-address 192.0.2.1/32 destination-port 22
         destination rule-set port rule ssh then destination-nat pool other"
    );
    let alone = import_nat_config(&lines);
    assert!(
        alone.has_no_traffic_differences()
            && final_destination(&alone, "b", ("192.0.2.1", 22)) == "10.0.2.11:22"
    );
    let shared =
        import_nat_config(&format!("{lines}\nset security zones security-zone b interfaces ge-0/0/3.0"));
    assert_eq!(final_destination(&shared, "b", ("192.0.2.1", 22)), "192.0.2.1:22");
    assert_all_in_summary(&shared, &["only some interfaces", "skipped: ssh"]);
}

/// Fails if static NAT applies to a zone that its rule set does not list.
#[test]
fn static_nat_applies_only_to_listed_zones() {
    let static_rule =
        "own mail match destination-address 203.0.113.5/32\nown mail then static-nat prefix 10.0.2.20/32";
    let alone = import_nat_config(static_rule);
    assert_eq!(
        ["b", "c"].map(|from| final_destination(&alone, from, ("203.0.113.5", 25))),
        ["10.0.2.20:25", "denied"]
    );
    assert_eq!(final_destination(&alone, "c", ("10.0.2.20", 25)), "10.0.2.20:25");
    let both = import_nat_config(&format!(
        "{static_rule}\ndestination rule-set dmz from zone c
         destination rule-set dmz rule web match destination-address 203.0.113.5/32
         destination rule-set dmz rule web then destination-nat pool web"
    ));
    assert_eq!(
        ["b", "c"].map(|from| final_destination(&both, from, ("203.0.113.5", 25))),
        ["10.0.2.20:25", "10.0.2.10:25"]
    );
    assert!(alone.has_no_traffic_differences() && both.has_no_traffic_differences());
    assert_eq!(source_nat_address(&both, "10.0.2.20", "8.8.8.8"), SourceNatAddress::Pool(0));
}

/// Fails if an NPTv6 mapping is lost, or another kind of IPv6 translation is imported as NPTv6.
#[test]
fn nptv6_is_imported() {
    let import_with = |then: &str| {
        import_nat_config(&format!(
            "own six match destination-address 2001:db8:1::/48\nown six then static-nat {then}"
        ))
    };
    let imported = import_with("nptv6-prefix fd00:1::/48");
    assert!(imported.has_no_traffic_differences() && parse_valid_policy(&imported).prefix_nat.len() == 1);
    for then in ["prefix fd00:1::/48", "nptv6-prefix fd00:1::/64", "inet"] {
        assert_all_in_summary(&import_with(then), &["skipped: six"]);
    }
    assert_all_in_summary(&import_with("inet"), &["add a [[nat64]] table"]);
}

/// Fails if a virtual address of the group is missing, duplicated or assigned to the wrong interface.
#[test]
fn nat_addresses_become_virtual_addresses() {
    let hairpin = import_nat_config(&format!("destination rule-set in from zone a\n{CATCH_ALL_DNAT_RULE}"));
    assert_eq!(virtual_addresses(&hairpin), ["b 192.0.2.1"]);
    let static_prefix = import_nat_config(
        "own net match destination-address 192.0.2.16/31\nown net then static-nat prefix 10.0.2.16/31
         proxy-arp interface ge-0/0/0.0 address 192.0.2.16/32 to 192.0.2.17/32
         proxy-arp interface ge-0/0/0.0 address 192.0.2.99/32",
    );
    assert_eq!(virtual_addresses(&static_prefix), ["b 192.0.2.16", "b 192.0.2.17"]);
    assert_all_in_summary(
        &static_prefix,
        &["line 14: these `proxy-arp` addresses are skipped because no imported NAT rule uses them"],
    );
    let with_second_uplink = |family: &str| {
        import_nat_config(&format!(
            "set interfaces ge-0/0/3 unit 0 family inet {family}
             set security zones security-zone b interfaces ge-0/0/3.0
             up rest match source-address 0.0.0.0/0\nup rest then source-nat interface"
        ))
    };
    assert_eq!(
        virtual_addresses(&with_second_uplink("address 203.0.113.1/24")),
        ["ge-0_0_0_0 192.0.2.1", "ge-0_0_3_0 203.0.113.1"]
    );
    assert_all_in_summary(&with_second_uplink("dhcp"), &["ge-0/0/3.0 has no static address"]);
}

/// Fails if a pool claims the only address that other flows could be translated to.
#[test]
fn pool_containing_interface_address_is_shared() {
    let imported = import_nat_config(
        "source pool p address 192.0.2.1/32\nup one match source-address 10.0.2.9/32\nup one then source-nat pool p
         up rest match source-address 0.0.0.0/0\nup rest then source-nat interface",
    );
    assert_eq!(source_nat_address(&imported, "10.0.2.7", "8.8.8.8"), SourceNatAddress::Pool(0));
    assert_all_in_summary(&imported, &["uses pool `p` instead of"]);
}

/// Fails if full-cone NAT is silently lost, or exposes the hosts of another rule.
#[test]
fn persistent_nat_requires_dedicated_pool() {
    let cone = "persistent-nat permit any-remote-host";
    let import_with = |then: &str, extra: &str| {
        import_nat_config(&format!(
            "source pool p address 192.0.2.9/32\nup games match source-address 10.0.8.0/24
             up games then source-nat {then}\n{extra}"
        ))
    };
    let dedicated = import_with("pool p", &format!("up games then source-nat pool {cone}"));
    assert!(dedicated.has_no_traffic_differences() && parse_valid_policy(&dedicated).has_full_cone());
    for other in [
        import_with(&format!("pool p {cone}"), "up rest then source-nat pool p"),
        import_with(&format!("interface {cone}"), ""),
        import_with("pool p persistent-nat permit target-host", ""),
    ] {
        assert!(!parse_valid_policy(&other).has_full_cone());
        assert_all_in_summary(
            &other,
            &["external hosts can no longer initiate", "affected rules: games (a to b)"],
        );
    }
}

/// Fails if the import permits hosts that the original drops because the pool has no address for them.
#[test]
fn hosts_outside_address_base_range_are_denied() {
    let imported = import_nat_config(
        "source pool p address 192.0.2.8/31\nsource pool p host-address-base 10.0.2.5/32
         up all match source-address 10.0.2.0/24\nup all then source-nat pool p",
    );
    let is_permitted = |host: &str| !permitted_ports(&imported, (host, "8.8.8.8"), &[80]).is_empty();
    assert_eq!(
        ["10.0.2.4", "10.0.2.6", "10.0.2.7", "10.0.3.1"].map(is_permitted),
        [false, true, false, true]
    );
    assert_all_in_summary(&imported, &["host-address-base"]);
}

/// Fails if a permit for translated flows lets untranslated flows through, directly or by a later rule, or
/// vice versa.
#[test]
fn drop_translated_and_untranslated_are_enforced() {
    let destinations_with = |drop_option: &str| {
        let policy = "set security policies from-zone b to-zone a policy web";
        let imported = import_nat_config(&format!(
            "{CATCH_ALL_DNAT_RULE}\n{policy} match source-address any destination-address any application any
             {policy} then permit destination-address {drop_option}"
        ));
        assert!(imported.has_no_traffic_differences());
        ["192.0.2.1", "10.0.2.10"].map(|destination| final_destination(&imported, "b", (destination, 80)))
    };
    assert_eq!(destinations_with("drop-untranslated"), ["10.0.2.10:80", "denied"]);
    assert_eq!(destinations_with("drop-translated"), ["denied", "10.0.2.10:80"]);
}

/// Fails if NAT in the brace format is imported differently than the equivalent `set` lines.
#[test]
fn brace_format_nat_matches_set_format() {
    let braces = "security { nat {
        source { pool p { address { 192.0.2.8/32 to 192.0.2.9/32; } }
          rule-set up { from zone [ a c ]; to zone b; rule r { match { source-address 10.0.0.0/8; }
            then { source-nat { pool { p; persistent-nat { permit any-remote-host; } } } } } } }
        destination { pool web { address 10.0.2.10/32 port 80; }
          rule-set in { from zone b; rule r { match { destination-address 192.0.2.1/32;
            destination-port { 81; 90 { to { 91; } } } } then { destination-nat { pool { web; } } } } } }
        static { rule-set own { from zone b; rule r { match { destination-address 192.0.2.2/32; destination-port 1 to 2; }
            then { static-nat { prefix { 10.0.2.2/32; mapped-port 3 to 4; } } } } } } } }";
    let set = "source pool p address 192.0.2.8/32 to 192.0.2.9/32
        source rule-set up from zone a\nsource rule-set up from zone c\nsource rule-set up to zone b
        source rule-set up rule r match source-address 10.0.0.0/8
        source rule-set up rule r then source-nat pool p persistent-nat permit any-remote-host
        destination pool web address 10.0.2.10/32\ndestination pool web address port 80
        destination rule-set in from zone b\ndestination rule-set in rule r match destination-address 192.0.2.1/32
        destination rule-set in rule r match destination-port 81 destination-port 90 to 91
        destination rule-set in rule r then destination-nat pool web\nstatic rule-set own from zone b
        static rule-set own rule r match destination-address 192.0.2.2/32 destination-port 1 destination-port to 2
        static rule-set own rule r then static-nat prefix 10.0.2.2/32 mapped-port 3 mapped-port to 4";
    let set = import_junos(&set.lines().map(|line| format!("set security nat {line}\n")).collect::<String>());
    assert_eq!(import_junos(braces).policy, set.policy);
    assert_eq!(
        (parse_valid_policy(&set).destination_nat.len(), parse_valid_policy(&set).source_nat.len()),
        (4, 2)
    );
}

/// Fails if `policy check` does not warn about a source NAT rule that can never translate a flow.
#[test]
fn unusable_source_nat_rules_cause_warning() {
    let warns = |extra: &str, expected: &str| {
        let text = format!(
            "[[group]]\nid = 1\naddresses = {{ b = \"192.0.2.1\" }}\n[[source_nat]]\nname = \"out\"\naddress = \"group\"\n{extra}"
        );
        check(&text, "policy.toml").warnings.iter().any(|warning| warning.to_string().contains(expected))
    };
    assert!(
        warns("source = \"::/0\"", "has only IPv6 addresses")
            && !warns("source = [\"::/0\", \"10.0.0.0/8\"]", "has only IPv6 addresses")
    );
    let pool = |address: &str| format!("[[nat_pool]]\nname = \"p\"\naddresses = \"{address}\"");
    assert!(warns(&pool("192.0.2.1"), "is dropped") && !warns(&pool("192.0.2.2"), "is dropped"));
}
