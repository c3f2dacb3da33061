//! Tests iptables rulesets, and the logic shared with the nftables importer: chains, zones, NAT, services and
//! limits.

use super::*;

const UDP: u8 = 17;
const ACCEPT_REPLIES_RULE: &str = "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n";

/// Builds a filter table with `rules`. FORWARD accepts replies and drops by default, and an extra chain `sub`
/// is declared.
pub(super) fn filter_table(rules: &str) -> String {
    format!(
        "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n:sub - [0:0]\n{ACCEPT_REPLIES_RULE}{rules}\nCOMMIT\n"
    )
}

/// Builds a NAT table with `rules` and a filter table with `forward`.
fn filter_and_nat_tables(rules: &str, forward: &str) -> String {
    format!(
        "{}*nat\n:PREROUTING ACCEPT [0:0]\n:POSTROUTING ACCEPT [0:0]\n{rules}\nCOMMIT\n",
        filter_table(forward)
    )
}

pub(super) fn zone_options(entries: &[(&str, &str)]) -> Vec<(String, Vec<String>)> {
    entries
        .iter()
        .map(|(name, list)| ((*name).to_owned(), list.split(',').map(str::to_owned).collect()))
        .collect()
}

fn try_import_iptables(text: &str) -> Result<ImportResult, ImportError> {
    let zones = zone_options(&[("a", "a0"), ("b", "b0")]);
    import(
        Vendor::Iptables,
        text,
        &ImportOptions { interfaces_by_zone: &zones, extra_file_texts: &[""], ..ImportOptions::default() },
    )
}

pub(super) fn import_iptables(text: &str) -> ImportResult {
    let imported = try_import_iptables(text).unwrap_or_else(|error| panic!("{error:?}\n{text}"));
    parse_valid_policy(&imported);
    imported
}

/// Returns the TCP ports among 22, 23 and 80 that a host in `a` can reach in `b`.
pub(super) fn reachable_ports(imported: &ImportResult) -> Vec<u16> {
    permitted_ports(imported, ("10.0.1.1", "10.0.2.1"), &[22, 23, 80])
}

pub(super) fn summary_contains(imported: &ImportResult, text: &str) -> bool {
    imported.summary(true).to_string().contains(text)
}

/// Fails if `RETURN`, `goto` or the chain policy is ignored, or if an unreachable chain has an effect.
#[test]
fn jump_goto_and_return_are_evaluated() {
    let sub = "-A sub -p tcp --dport 23 -j RETURN\n-A sub -p tcp --dport 22:23 -j ACCEPT";
    let web = "-A FORWARD -p tcp --dport 80 -j ACCEPT";
    assert_eq!(
        reachable_ports(&import_iptables(&filter_table(&format!("-A FORWARD -j sub\n{web}\n{sub}")))),
        [22, 80]
    );
    assert_eq!(
        reachable_ports(&import_iptables(&filter_table(&format!("-A FORWARD -g sub\n{web}\n{sub}")))),
        [22]
    );
    let unreachable = import_iptables(&filter_table(&format!("{web}\n{sub}")));
    assert_eq!((reachable_ports(&unreachable), unimported_lines(&unreachable)), (vec![80], vec![7, 8]));
}

/// Fails if an unsupported match is ignored, which would widen an accept, or if a drop with such a match is
/// lost.
#[test]
fn unsupported_matches_fail_closed() {
    let rules = "-A FORWARD -p tcp --dport 22 -m mark --mark 1 -j ACCEPT\n\
                 -A FORWARD -p tcp --dport 23 -m set --match-set bad src -j DROP\n\
                 -A FORWARD -p tcp -m multiport --dports 23,80 -j ACCEPT";
    let imported = import_iptables(&filter_table(rules));
    assert_eq!(reachable_ports(&imported), [80]);
    assert!(summary_contains(
        &imported,
        "line 6: Tidegate rules cannot match on `-m mark`\n    skipped: FORWARD-6"
    ));
    assert!(summary_contains(
        &imported,
        "ipset bad; `--address-lists` converts it to an address list\n    made stricter (denies more): FORWARD-7"
    ));
}

/// Fails if a rate limit closes its service, or is silently lost.
#[test]
fn rate_limit_is_reported_as_not_imported() {
    let rules = "-A FORWARD -p tcp --dport 22 -m connlimit --connlimit-above 3 -j DROP\n\
                 -A FORWARD -p tcp --dport 22 -m limit --limit 3/sec -j ACCEPT";
    let imported = import_iptables(&filter_table(rules));
    assert_eq!(reachable_ports(&imported), [22]);
    let missing = imported.findings.iter().filter(|finding| finding.effect == TrafficEffect::NotImported);
    assert_eq!(missing.map(|finding| finding.line).collect::<Vec<_>>(), [7]);
}

/// Fails if only first packets are considered. A session would then admit replies that the original drops.
#[test]
fn flow_with_dropped_replies_is_denied() {
    let rules = "-A FORWARD -i a0 -j ACCEPT\n-A FORWARD -i b0 -p tcp --sport 80 ! --syn -j ACCEPT";
    let imported = import_iptables(&filter_table(rules).replace(ACCEPT_REPLIES_RULE, ""));
    assert_eq!(reachable_ports(&imported), [80]);
    assert!(summary_contains(&imported, "lets some connections start, but drops their replies"));
}

/// Fails if a zone is permitted traffic that only one of its interfaces was permitted.
#[test]
fn zone_permits_intersection_of_its_interfaces() {
    let rules = "-A FORWARD -i a0 -p tcp --dport 22:23 -j ACCEPT\n-A FORWARD -i a1 -p tcp --dport 22 -j ACCEPT\n\
                 -A FORWARD -i a+ -p tcp --dport 80 -j ACCEPT";
    let import_with = |interfaces_by_zone: &[_]| {
        import(
            Vendor::Iptables,
            &filter_table(rules),
            &ImportOptions { interfaces_by_zone, ..ImportOptions::default() },
        )
    };
    let imported = import_with(&zone_options(&[("a", "a0,a1"), ("b", "b0")])).unwrap();
    assert_eq!(reachable_ports(&imported), [22, 80]);
    assert!(summary_contains(&imported, "put them in separate zones"));
    assert!(
        import_with(&[])
            .unwrap()
            .policy
            .starts_with("# zone a0: a0\n# zone a1: a1\n# zone a: a*\n# zone other:")
    );
    for invalid in [[("a", "a0"), ("b", "a0")], [("a", "a0"), ("a", "b0")], [("any", "a0"), ("b", "b0")]] {
        assert!(import_with(&zone_options(&invalid)).unwrap_err().help.unwrap().contains("--zone"));
    }
}

/// Fails if IPv6 is permitted because there are no IPv6 rules, or if the second file is read as IPv4.
#[test]
fn ipv6_is_permitted_only_by_ipv6_rules() {
    let v4 = filter_table("-A FORWARD -p tcp --dport 22 -j ACCEPT");
    let v6 = filter_table("-A FORWARD -p tcp --dport 80 -j ACCEPT");
    let zones = zone_options(&[("a", "a0"), ("b", "b0")]);
    let import_with = |extra_file_texts: &[&str]| {
        let imported = import(
            Vendor::Iptables,
            &v4,
            &ImportOptions { interfaces_by_zone: &zones, extra_file_texts, ..ImportOptions::default() },
        )
        .unwrap();
        assert_eq!(reachable_ports(&imported), [22]);
        (permitted_ports(&imported, ("fd00::1", "fd01::1"), &[22, 80]), imported.has_no_traffic_differences())
    };
    assert_eq!(import_with(&[]), (vec![], false));
    assert_eq!(import_with(&["*filter\n:FORWARD ACCEPT [0:0]\nCOMMIT\n"]), (vec![], false));
    assert_eq!(import_with(&[&v6]), (vec![80], true));
}

/// Fails if the server behind a port forward is reachable at its real address, or on the wrong port.
#[test]
fn port_forward_permits_only_translated_flows() {
    let forward = "-A PREROUTING -d 192.0.2.1 -p tcp --dport 2222 -j DNAT --to-destination 10.0.2.1:22";
    let imported =
        import_iptables(&filter_and_nat_tables(forward, "-A FORWARD -m conntrack --ctstate DNAT -j ACCEPT"));
    let file = parse_valid_policy(&imported);
    assert_eq!(
        (file.destination_nat[0].translated_port, file.rules[0].matches_only_dnat_flows),
        (Some(22), true)
    );
    assert!(reachable_ports(&imported).is_empty());
    // Otherwise, a node with 192.0.2.1 on its interface would treat these flows as local traffic.
    assert!(file.nat_uses_interface_addresses());
}

/// Fails if flows that the original redirects are permitted, or fall through to a later port forward.
#[test]
fn redirect_becomes_deny() {
    for target in ["REDIRECT --to-ports 3128", "DNAT --to-destination 127.0.0.1:3128"] {
        let rules = format!(
            "-A PREROUTING -p tcp --dport 80 -j {target}\n-A PREROUTING -d 192.0.2.1 -j DNAT --to-destination 10.0.2.9"
        );
        let imported = import_iptables(&filter_and_nat_tables(&rules, "-A FORWARD -j ACCEPT"));
        assert_eq!(reachable_ports(&imported), [22, 23]);
        assert_eq!(parse_valid_policy(&imported).destination_nat[0].address, None);
        assert!(summary_contains(
            &imported,
            "itself is not supported; matching traffic is denied\n    imported as a deny rule: PREROUTING-11"
        ));
    }
}

/// Fails if a flow gets a different source address than in the original.
#[test]
fn conflicting_per_port_source_nat_is_denied() {
    let masquerade_all = "-A POSTROUTING -o b0 -j MASQUERADE";
    let import_with = |first: &str| {
        import_iptables(&filter_and_nat_tables(
            &format!("-A POSTROUTING -o b0 -p tcp --dport 23 -j {first}\n{masquerade_all}"),
            "-A FORWARD -j ACCEPT",
        ))
    };
    assert_eq!(reachable_ports(&import_with("MASQUERADE")), [22, 23, 80]);
    let other = import_with("SNAT --to-source 192.0.2.7");
    assert_eq!((reachable_ports(&other), parse_valid_policy(&other).source_nat.len()), (vec![22, 80], 1));
}

/// Fails if the router's addresses, given in the options, are ignored.
#[test]
fn router_addresses_make_import_exact() {
    let rules = "-A PREROUTING -p tcp --dport 80 -j DNAT --to-destination 192.0.2.1:81\n\
                 -A POSTROUTING -o b0 -j SNAT --to-source 192.0.2.1";
    let (zones, addresses) =
        (zone_options(&[("a", "a0"), ("b", "b0")]), [("b0".to_owned(), vec![[192, 0, 2, 1].into()])]);
    let options = ImportOptions {
        interfaces_by_zone: &zones,
        addresses_by_interface: &addresses,
        ..ImportOptions::default()
    };
    let imported =
        import(Vendor::Iptables, &filter_and_nat_tables(rules, "-A FORWARD -j ACCEPT"), &options).unwrap();
    assert_eq!(reachable_ports(&imported), [22, 23]);
    assert!(imported.policy.contains("address = \"interface\"") && !imported.policy.contains("nat_pool"));
}

/// Fails if a drop in the INPUT chain is lost. Zone services cannot deny, so the drop must narrow their
/// sources.
#[test]
fn input_chain_becomes_zone_services() {
    let rules = "-A INPUT -m state --state ESTABLISHED -j ACCEPT\n-A INPUT -s 128.0.0.0/1 -j DROP\n\
                 -A INPUT -i a0 -p tcp --dport 22 -j ACCEPT\n-A INPUT -d 192.0.2.1 -p tcp --dport 23 -j ACCEPT";
    let imported = import_iptables(&filter_table(rules).replace("INPUT ACCEPT", "INPUT DROP"));
    let zones = &imported.policy.parse::<toml::Table>().unwrap()["zone"];
    let expected =
        "a = [{ service = 'ssh', source = ['0.0.0.0/1'] }]\nb = []".parse::<toml::Table>().unwrap();
    assert_eq!((&zones[0]["services"], &zones[1]["services"]), (&expected["a"], &expected["b"]));
    assert!(summary_contains(&imported, "--address"));
}

/// Fails if an open input chain leaves out `services`, or opens the node to VPN clients.
#[test]
fn open_input_chain_permits_any_service() {
    let zones = zone_options(&[("a", "a0"), ("tunnel", "b0")]);
    let options =
        ImportOptions { interfaces_by_zone: &zones, extra_file_texts: &[""], ..ImportOptions::default() };
    let imported = import(Vendor::Iptables, &filter_table(""), &options).unwrap();
    assert_eq!(zone_services(&imported, "a"), ["any"]);
    assert!(zone_services(&imported, "tunnel").is_empty());
    assert!(summary_contains(&imported, "VPN clients share this zone"));
}

/// Fails if the node's own SSH is opened on a port that the original forwards to a server.
#[test]
fn forwarded_port_is_excluded_from_services() {
    let input = "-A INPUT -p tcp -m multiport --dports 22,443 -j ACCEPT";
    let text = filter_and_nat_tables(
        "-A PREROUTING -i a0 -p tcp --dport 22 -j DNAT --to-destination 10.0.2.1",
        input,
    );
    let imported = import_iptables(&text.replace("INPUT ACCEPT", "INPUT DROP"));
    let services = parse_valid_policy(&imported)
        .zones
        .iter()
        .map(|zone| zone.permitted_host_services.iter().flatten().count())
        .collect::<Vec<_>>();
    assert!(
        services == [1, 2] && summary_contains(&imported, "no longer reach the firewall's own services"),
        "{}",
        imported.policy
    );
}

/// Fails if logging, comments, MSS clamping or zero hit counts are lost, or if all rules of a freshly loaded
/// ruleset are marked as unused.
#[test]
fn logs_comments_and_counters_are_imported() {
    let rules = "-A FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --set-mss 1300\n\
                 -A FORWARD -p udp --dport 69 -j LOG --log-prefix \"-j DROP\"\n\
                 [0:0] -A FORWARD -p tcp --dport 22 -m comment --comment \"a \\\"b\\\"\" -j ACCEPT\n\
                 [7:420] -A FORWARD -p udp -j ACCEPT\n-A FORWARD -j LOG";
    let imported = import_iptables(&filter_table(rules));
    assert!(imported.policy.contains("all_tcp = 1300"));
    let rules_of = |imported: &ImportResult| imported.policy.parse::<toml::Table>().unwrap()["rule"].clone();
    let description =
        |imported: &ImportResult| rules_of(imported)[0]["description"].as_str().unwrap().to_owned();
    assert_eq!(description(&imported), "no hits in the original ruleset: a \"b\"");
    assert_eq!(description(&import_iptables(&filter_table(&rules.replace("7:420", "0:0")))), "a \"b\"");
    let (fixture, file) = (Fixture::new(&imported.policy), parse_valid_policy(&imported));
    let is_logged = |port| {
        let name = fixture.matched_rule_name(&tuple("10.0.1.1", "10.0.2.1", UDP, 40_000, port));
        file.rules.iter().any(|rule| name.ends_with(&*rule.name) && rule.is_logging_enabled)
    };
    assert_eq!((is_logged(69), is_logged(70)), (true, false));
}

/// Fails if a malformed file is partially imported, or the error has the wrong location.
#[test]
fn malformed_file_error_has_line_number() {
    for (text, line, expected) in [
        (filter_table("").replace("COMMIT", ""), 1, "before its COMMIT"),
        (filter_table("-A FORWARD -s 10.0.0.300 -j DROP"), 6, "cannot parse"),
        (filter_table("-A FORWARD -p tcp --dport 2 2 -j DROP"), 6, "cannot parse"),
        (filter_table("-A FORWARD -m comment --comment \"a"), 6, "quote"),
        (filter_table("-E sub other"), 6, "expected a rule"),
        (filter_table("-A nowhere -j DROP"), 6, "not declared"),
        (filter_table("-A FORWARD -j nowhere"), 6, "nowhere does not exist"),
        (filter_table("-A FORWARD -j sub\n-A sub -j sub"), 4, "form a loop"),
        (filter_table("") + "-A FORWARD -j DROP", 8, "outside a table"),
    ] {
        let error = try_import_iptables(&text).unwrap_err();
        assert!(error.line == line && error.message.contains(expected) && error.help.is_some(), "{error:?}");
    }
    let second = ImportOptions { extra_file_texts: &["*filter\n"], ..ImportOptions::default() };
    assert_eq!(import(Vendor::Iptables, &filter_table(""), &second).unwrap_err().file_index, 1);
}

/// Fails if line endings or shell prompts change the result.
#[test]
fn pasted_terminal_output_is_imported() {
    let text = filter_table("-A FORWARD -p tcp --dport 22 -j ACCEPT");
    let pasted = format!("[root@fw ~]# iptables-save\n{}[root@fw ~]# ", text.replace('\n', " \r\n\r\n"));
    assert_eq!(reachable_ports(&import_iptables(&pasted)), [22]);
}

/// Fails if the work is quadratic in the number of rules, which would exceed the step limit.
#[test]
fn twenty_thousand_rules_fit_step_limit() {
    let rule = |i: u32| {
        let (host, target) =
            (std::net::Ipv4Addr::from(0x0a00_0000 + 2 * i), ["ACCEPT", "DROP"][i as usize % 2]);
        format!("-A FORWARD -i a0 -d {host} -p tcp --dport {} -j {target}\n", 1 + i % 1000)
    };
    let imported = try_import_iptables(&filter_table(&(0..20_001).map(rule).collect::<String>())).unwrap();
    assert!(imported.policy_summary.starts_with("20001 rules"), "{}", imported.policy_summary);
}

/// Fails if every rule for replies is compared with every rule for first packets.
#[test]
fn long_stateless_chains_fit_step_limit() {
    let pair = |i: u32| {
        let host = std::net::Ipv4Addr::from(0x0a00_0201 + i);
        format!(
            "-A FORWARD -d {host} -p tcp --dport 80 -j ACCEPT\n-A FORWARD -s {host} -p tcp --sport 80 -j ACCEPT\n"
        )
    };
    let text = filter_table(&(0..2_500).map(pair).collect::<String>()).replace(ACCEPT_REPLIES_RULE, "");
    let text = text
        .replace("FORWARD -d", "FORWARD -i a0 -s 10.0.1.1 -d")
        .replace("--sport 80", "--sport 80 -d 10.0.1.1");
    assert_eq!(reachable_ports(&try_import_iptables(&text).unwrap()), [80]);
}

/// Fails if exponentially branching chains are expanded without a limit.
#[test]
fn exponentially_branching_ruleset_is_rejected() {
    let chains: String = (0..=40).map(|i| format!(":c{i} - [0:0]\n")).collect();
    let jumps: String = (0..40).map(|i| format!("-A c{i} -j c{}\n", i + 1).repeat(2)).collect();
    let error =
        try_import_iptables(&filter_table(&format!("{chains}-A FORWARD -j c0\n{jumps}"))).unwrap_err();
    assert!(error.line > 0 && error.message.contains("needs more computation"), "{error:?}");
}

#[test]
fn conditions_after_extensions_are_read() {
    for rule in [
        "-j ACCEPT --dport 22",
        "-j ACCEPT --dport=22",
        "-m limit --limit 3/sec --dport 22 -j ACCEPT",
        "-m recent --set --dport 22 -j ACCEPT",
        "-m comment --comment x \"--dport\" 22 -j ACCEPT",
        "-j sub --dport 22\n-A sub -j ACCEPT",
        "-j REJECT ! --dport 22 --reject-with tcp-reset\n-A FORWARD -j ACCEPT",
        "! --dport 22 --jump=DROP\n-A FORWARD -j ACCEPT",
        "! --dport 22 --ju DROP\n-A FORWARD -j ACCEPT",
    ] {
        assert_eq!(
            reachable_ports(&import_iptables(&filter_table(&format!("-A FORWARD -p tcp {rule}")))),
            [22],
            "{rule}"
        );
    }
    let forward = "-A PREROUTING -d 192.0.2.1 -p tcp -j DNAT --dport 8080 --to 10.0.2.1 --random";
    let imported = import_iptables(&filter_and_nat_tables(forward, "-A FORWARD -j ACCEPT"));
    assert!(imported.policy.contains("destination_port = \"8080\""), "{}", imported.policy);
}

#[test]
fn unusual_spellings_open_nothing() {
    for rule in [
        "-j ACCEPT --source 198.51.100.7",
        "-p tcp -j ACCEPT --dpo 443",
        "-m recent --set --name a -m recent --rcheck --name b -j ACCEPT",
        "-m conntrack --ctdir reply -j ACCEPT",
        "-m pkttype ! --pkt-type UNICAST -j ACCEPT",
        "-m comment --comment a\"b -s 192.0.2.1 --comment c\" -j DROP\n-A FORWARD -j ACCEPT",
    ] {
        assert!(
            reachable_ports(&import_iptables(&filter_table(&format!("-A FORWARD {rule}")))).is_empty(),
            "{rule}"
        );
    }
    for rule in ["-jDROP", "-p tcp --dport 022 -j ACCEPT", "-s 010.0.0.0/8 -j ACCEPT", "-i a* -j ACCEPT"] {
        let error = try_import_iptables(&filter_table(&format!("-A FORWARD {rule}"))).expect_err(rule);
        assert_eq!(error.line, 6, "{rule}");
    }
}

/// Returns the import without the rule of this name, as if the operator had deleted it.
pub(super) fn without_rule(imported: &ImportResult, name: &str) -> ImportResult {
    let mut policy = imported.policy.parse::<toml::Table>().unwrap();
    let rules = policy["rule"].as_array_mut().unwrap();
    let index = rules.iter().position(|rule| rule["name"].as_str() == Some(name));
    rules.remove(index.unwrap_or_else(|| panic!("no rule {name} in\n{}", imported.policy)));
    ImportResult { policy: policy.to_string(), ..imported.clone() }
}

fn import_dual_stack(v4: &str) -> ImportResult {
    let (zones, v6) =
        (zone_options(&[("a", "a0"), ("b", "b0")]), filter_table("-A FORWARD -p tcp --dport 80 -j ACCEPT"));
    import(
        Vendor::Iptables,
        v4,
        &ImportOptions { interfaces_by_zone: &zones, extra_file_texts: &[&v6], ..ImportOptions::default() },
    )
    .unwrap()
}

#[test]
fn dual_stack_adds_no_final_permit() {
    let file =
        parse_valid_policy(&import_dual_stack(&filter_table("-A FORWARD -p tcp --dport 22 -j ACCEPT")));
    let names: Vec<&str> = file.rules.iter().map(|rule| &*rule.name).collect();
    assert_eq!(names, ["FORWARD-6", "FORWARD-policy", "FORWARD-6-v6"]);
}

#[test]
fn rules_after_widened_deny_are_kept() {
    let (ban, ssh) = ("-m set --match-set bad src -j DROP", "-A FORWARD -p tcp --dport 22 -j ACCEPT");
    let mangle = format!("*mangle\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING {ban}\nCOMMIT\n");
    let not_ssh = "-A FORWARD -p tcp ! --dport 22 -j DROP";
    for (text, deny) in [
        (filter_table(&format!("-A FORWARD {ban}\n{ssh}")), "FORWARD-6"),
        (
            filter_table(&format!("-A FORWARD {ban}\n{not_ssh}")).replace("FORWARD DROP", "FORWARD ACCEPT"),
            "FORWARD-6",
        ),
        (filter_table(&format!("-A FORWARD -j NFQUEUE\n{ssh}")), "FORWARD-6"),
        (mangle + &filter_table(ssh), "PREROUTING-3"),
        (filter_and_nat_tables("-A POSTROUTING -j NETMAP --to 192.0.2.0/24", ssh), "POSTROUTING-11"),
    ] {
        let imported = import_dual_stack(&text);
        assert!(reachable_ports(&imported).is_empty(), "{text}");
        assert_eq!(reachable_ports(&without_rule(&imported, deny)), [22], "{text}");
        assert!(
            summary_contains(&imported, &format!("{deny} (all IPv4 from any to any)")),
            "{}",
            imported.summary(true)
        );
        assert!(summary_contains(&imported, "shadow these later permit rules"), "{text}");
    }
}

/// Imports input rules, which follow a rule for replies in a chain that drops by default.
fn import_input_rules(rules: &str) -> ImportResult {
    let rules: String = format!("-A INPUT -m state --state ESTABLISHED -j ACCEPT\n{rules}");
    import_iptables(&filter_table(&rules).replace(":INPUT ACCEPT", ":INPUT DROP"))
}

/// Fails if the summary omits an input rule that the zones' `services` cannot express.
#[test]
fn skipped_input_permits_are_reported() {
    let multicast: &str = "accepts multicast or broadcast";
    for (rules, text, is_reported) in [
        ("-A INPUT -m addrtype --dst-type BROADCAST -p udp --dport 67 -j ACCEPT", multicast, true),
        ("-A INPUT -m addrtype --dst-type BROADCAST -p udp --dport 68 -j ACCEPT", multicast, false),
        ("-A INPUT -m addrtype --dst-type BROADCAST,MULTICAST -j ACCEPT", multicast, true),
        ("-A INPUT -m pkttype --pkt-type multicast -j ACCEPT", multicast, true),
        ("-A INPUT -d 224.0.0.0/4 -j sub\n-A sub -p 89 -j ACCEPT", multicast, true),
        ("-A INPUT -m addrtype --dst-type BROADCAST -j sub\n-A sub -j DROP", multicast, false),
        ("-A INPUT -m addrtype --src-type BROADCAST -j ACCEPT", multicast, false),
        ("-A INPUT -p udplite -m multiport --dports 5000 -j ACCEPT", "only for TCP, UDP and SCTP", true),
    ] {
        assert_eq!(summary_contains(&import_input_rules(rules), text), is_reported, "{rules}");
    }
}
