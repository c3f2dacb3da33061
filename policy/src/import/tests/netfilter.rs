//! Tests iptables rulesets, and the logic shared with the nftables importer: chains, zones, NAT, services and
//! limits.

use super::*;

const UDP: u8 = 17;
const REPLIES: &str = "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n";

/// Builds a filter table with `rules`. FORWARD accepts replies and drops by default, and an extra chain `sub`
/// is declared.
fn filter(rules: &str) -> String {
    format!("*filter\n:INPUT ACCEPT [0:0]\n:FORWARD DROP [0:0]\n:sub - [0:0]\n{REPLIES}{rules}\nCOMMIT\n")
}

/// Builds a NAT table with `rules` and a filter table with `forward`.
fn nat(rules: &str, forward: &str) -> String {
    format!("{}*nat\n:PREROUTING ACCEPT [0:0]\n:POSTROUTING ACCEPT [0:0]\n{rules}\nCOMMIT\n", filter(forward))
}

pub(super) fn zones(all: &[(&str, &str)]) -> Vec<(String, Vec<String>)> {
    all.iter()
        .map(|(name, list)| ((*name).to_owned(), list.split(',').map(str::to_owned).collect()))
        .collect()
}

fn try_iptables(text: &str) -> Result<Imported, ImportRefusal> {
    let zones = zones(&[("a", "a0"), ("b", "b0")]);
    import(Vendor::Iptables, text, &Options { zones: &zones, further: &[""], ..Options::default() })
}

fn iptables(text: &str) -> Imported {
    let imported = try_iptables(text).unwrap_or_else(|refusal| panic!("{refusal:?}\n{text}"));
    checked(&imported);
    imported
}

/// Returns the TCP ports among 22, 23 and 80 that a host in `a` can reach in `b`.
pub(super) fn ports(imported: &Imported) -> Vec<u16> {
    open(imported, ("10.0.1.1", "10.0.2.1"), &[22, 23, 80])
}

pub(super) fn says(imported: &Imported, text: &str) -> bool {
    imported.summary(true).to_string().contains(text)
}

/// Fails if `RETURN`, `goto` or the chain policy is ignored, or if an unreachable chain has an effect.
#[test]
fn chains_are_followed() {
    let sub = "-A sub -p tcp --dport 23 -j RETURN\n-A sub -p tcp --dport 22:23 -j ACCEPT";
    let web = "-A FORWARD -p tcp --dport 80 -j ACCEPT";
    assert_eq!(ports(&iptables(&filter(&format!("-A FORWARD -j sub\n{web}\n{sub}")))), [22, 80]);
    assert_eq!(ports(&iptables(&filter(&format!("-A FORWARD -g sub\n{web}\n{sub}")))), [22]);
    let dead = iptables(&filter(&format!("{web}\n{sub}")));
    assert_eq!((ports(&dead), lines(&dead)), (vec![80], vec![7, 8]));
}

/// Fails if an unsupported match is ignored, which would widen an accept, or if a drop with such a match is
/// lost.
#[test]
fn what_cannot_be_asked_opens_nothing() {
    let rules = "-A FORWARD -p tcp --dport 22 -m mark --mark 1 -j ACCEPT\n\
                 -A FORWARD -p tcp --dport 23 -m set --match-set bad src -j DROP\n\
                 -A FORWARD -p tcp -m multiport --dports 23,80 -j ACCEPT";
    let imported = iptables(&filter(rules));
    assert_eq!(ports(&imported), [80]);
    assert!(says(&imported, "line 6: Tidegate rules cannot match on `-m mark`\n    skipped: FORWARD-6"));
    assert!(says(&imported, "ipset bad\n    made stricter (denies more): FORWARD-7"));
}

/// Fails if a rate limit closes its service, or is silently lost.
#[test]
fn a_rate_limit_is_named_as_missing() {
    let rules = "-A FORWARD -p tcp --dport 22 -m connlimit --connlimit-above 3 -j DROP\n\
                 -A FORWARD -p tcp --dport 22 -m limit --limit 3/sec -j ACCEPT";
    let imported = iptables(&filter(rules));
    assert_eq!(ports(&imported), [22]);
    let missing = imported.findings.iter().filter(|finding| finding.effect == Effect::Missing);
    assert_eq!(missing.map(|finding| finding.line).collect::<Vec<_>>(), [6, 7]);
}

/// Fails if only first packets are considered. A session would then admit replies that the original drops.
#[test]
fn a_flow_without_answers_is_denied() {
    let rules = "-A FORWARD -i a0 -j ACCEPT\n-A FORWARD -i b0 -p tcp --sport 80 ! --syn -j ACCEPT";
    let imported = iptables(&filter(rules).replace(REPLIES, ""));
    assert_eq!(ports(&imported), [80]);
    assert!(says(&imported, "lets some connections start, but drops their replies"));
}

/// Fails if a zone is permitted traffic that only one of its interfaces was permitted.
#[test]
fn a_zone_gets_what_all_its_interfaces_have() {
    let rules = "-A FORWARD -i a0 -p tcp --dport 22:23 -j ACCEPT\n-A FORWARD -i a1 -p tcp --dport 22 -j ACCEPT\n\
                 -A FORWARD -i a+ -p tcp --dport 80 -j ACCEPT";
    let with =
        |zones: &[_]| import(Vendor::Iptables, &filter(rules), &Options { zones, ..Options::default() });
    let imported = with(&zones(&[("a", "a0,a1"), ("b", "b0")])).unwrap();
    assert_eq!(ports(&imported), [22, 80]);
    assert!(says(&imported, "put them in separate zones"));
    assert!(
        with(&[]).unwrap().policy.starts_with("# zone a0: a0\n# zone a1: a1\n# zone a: a*\n# zone other:")
    );
    for wrong in [[("a", "a0"), ("b", "a0")], [("a", "a0"), ("a", "b0")], [("any", "a0"), ("b", "b0")]] {
        assert!(with(&zones(&wrong)).unwrap_err().help.unwrap().contains("--zone"));
    }
}

/// Fails if IPv6 is permitted because there are no IPv6 rules, or if the second file is read as IPv4.
#[test]
fn ipv6_passes_by_its_own_rules_only() {
    let v4 = filter("-A FORWARD -p tcp --dport 22 -j ACCEPT");
    let v6 = filter("-A FORWARD -p tcp --dport 80 -j ACCEPT");
    let zones = zones(&[("a", "a0"), ("b", "b0")]);
    let with = |further: &[&str]| {
        let imported =
            import(Vendor::Iptables, &v4, &Options { zones: &zones, further, ..Options::default() }).unwrap();
        assert_eq!(ports(&imported), [22]);
        (open(&imported, ("fd00::1", "fd01::1"), &[22, 80]), imported.is_complete())
    };
    assert_eq!(with(&[]), (vec![], false));
    assert_eq!(with(&["*filter\n:FORWARD ACCEPT [0:0]\nCOMMIT\n"]), (vec![], false));
    assert_eq!(with(&[&v6]), (vec![80], true));
}

/// Fails if the server behind a port forward is reachable at its real address, or on the wrong port.
#[test]
fn a_port_forward_permits_translated_flows_only() {
    let forward = "-A PREROUTING -d 192.0.2.1 -p tcp --dport 2222 -j DNAT --to-destination 10.0.2.1:22";
    let imported = iptables(&nat(forward, "-A FORWARD -m conntrack --ctstate DNAT -j ACCEPT"));
    let file = checked(&imported);
    assert_eq!((file.destination_nat[0].port, file.rules[0].translated), (Some(22), true));
    assert!(ports(&imported).is_empty());
    // Otherwise, a node with 192.0.2.1 on its interface would treat these flows as local traffic.
    assert!(file.shares_interfaces());
}

/// Fails if flows that the original redirects are permitted, or fall through to a later port forward.
#[test]
fn a_redirect_becomes_a_deny() {
    for target in ["REDIRECT --to-ports 3128", "DNAT --to-destination 127.0.0.1:3128"] {
        let rules = format!(
            "-A PREROUTING -p tcp --dport 80 -j {target}\n-A PREROUTING -d 192.0.2.1 -j DNAT --to-destination 10.0.2.9"
        );
        let imported = iptables(&nat(&rules, "-A FORWARD -j ACCEPT"));
        assert_eq!(ports(&imported), [22, 23]);
        assert_eq!(checked(&imported).destination_nat[0].address, None);
        assert!(says(
            &imported,
            "itself is not supported; matching traffic is denied\n    imported as a deny rule: PREROUTING-11"
        ));
    }
}

/// Fails if a flow gets a different source address than in the original.
#[test]
fn source_nat_by_port_is_denied_unless_all_ports_agree() {
    let all = "-A POSTROUTING -o b0 -j MASQUERADE";
    let with = |first: &str| {
        iptables(&nat(
            &format!("-A POSTROUTING -o b0 -p tcp --dport 23 -j {first}\n{all}"),
            "-A FORWARD -j ACCEPT",
        ))
    };
    assert_eq!(ports(&with("MASQUERADE")), [22, 23, 80]);
    let other = with("SNAT --to-source 192.0.2.7");
    assert_eq!((ports(&other), checked(&other).source_nat.len()), (vec![22, 80], 1));
}

/// Fails if the router's addresses, given in the options, are ignored.
#[test]
fn addresses_of_the_router_make_it_exact() {
    let rules = "-A PREROUTING -p tcp --dport 80 -j DNAT --to-destination 192.0.2.1:81\n\
                 -A POSTROUTING -o b0 -j SNAT --to-source 192.0.2.1";
    let (zones, addresses) =
        (zones(&[("a", "a0"), ("b", "b0")]), [("b0".to_owned(), vec![[192, 0, 2, 1].into()])]);
    let options = Options { zones: &zones, addresses: &addresses, ..Options::default() };
    let imported = import(Vendor::Iptables, &nat(rules, "-A FORWARD -j ACCEPT"), &options).unwrap();
    assert_eq!(ports(&imported), [22, 23]);
    assert!(imported.policy.contains("address = \"interface\"") && !imported.policy.contains("nat_pool"));
}

/// Fails if a drop in the INPUT chain is lost. Zone services cannot deny, so the drop must narrow their
/// sources.
#[test]
fn the_input_chain_becomes_services() {
    let rules = "-A INPUT -m state --state ESTABLISHED -j ACCEPT\n-A INPUT -s 128.0.0.0/1 -j DROP\n\
                 -A INPUT -i a0 -p tcp --dport 22 -j ACCEPT\n-A INPUT -d 192.0.2.1 -p tcp --dport 23 -j ACCEPT";
    let imported = iptables(&filter(rules).replace("INPUT ACCEPT", "INPUT DROP"));
    let zones = &imported.policy.parse::<toml::Table>().unwrap()["zone"];
    let wanted = "a = [{ service = 'ssh', source = ['0.0.0.0/1'] }]\nb = []".parse::<toml::Table>().unwrap();
    assert_eq!((&zones[0]["services"], &zones[1]["services"]), (&wanted["a"], &wanted["b"]));
    assert!(says(&imported, "--address"));
}

/// Fails if the node's own SSH is opened on a port that the original forwards to a server.
#[test]
fn a_forwarded_port_is_no_service() {
    let input = "-A INPUT -p tcp -m multiport --dports 22,443 -j ACCEPT";
    let text = nat("-A PREROUTING -i a0 -p tcp --dport 22 -j DNAT --to-destination 10.0.2.1", input);
    let imported = iptables(&text.replace("INPUT ACCEPT", "INPUT DROP"));
    let services = checked(&imported)
        .zones
        .iter()
        .map(|zone| zone.services.iter().flatten().count())
        .collect::<Vec<_>>();
    assert!(
        services == [1, 2] && says(&imported, "no longer reach the firewall's own services"),
        "{}",
        imported.policy
    );
}

/// Fails if logging, comments, MSS clamping or zero hit counts are lost, or if all rules of a freshly loaded
/// ruleset are marked as unused.
#[test]
fn logs_comments_and_counters_are_taken() {
    let rules = "-A FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS --set-mss 1300\n\
                 -A FORWARD -p udp --dport 69 -j LOG --log-prefix \"-j DROP\"\n\
                 [0:0] -A FORWARD -p tcp --dport 22 -m comment --comment \"a \\\"b\\\"\" -j ACCEPT\n\
                 [7:420] -A FORWARD -p udp -j ACCEPT\n-A FORWARD -j LOG";
    let imported = iptables(&filter(rules));
    assert!(imported.policy.contains("all_tcp = 1300"));
    let rules_of = |imported: &Imported| imported.policy.parse::<toml::Table>().unwrap()["rule"].clone();
    let description = |imported: &Imported| rules_of(imported)[0]["description"].as_str().unwrap().to_owned();
    assert_eq!(description(&imported), "no hits in the original ruleset: a \"b\"");
    assert_eq!(description(&iptables(&filter(&rules.replace("7:420", "0:0")))), "a \"b\"");
    let (fixture, file) = (Fixture::new(&imported.policy), checked(&imported));
    let is_logged = |port| {
        let name = fixture.rule(&tuple("10.0.1.1", "10.0.2.1", UDP, 40_000, port));
        file.rules.iter().any(|rule| name.ends_with(&*rule.name) && rule.log)
    };
    assert_eq!((is_logged(69), is_logged(70)), (true, false));
}

/// Fails if a malformed file is partially imported, or the error has the wrong location.
#[test]
fn a_broken_file_gets_its_line() {
    for (text, line, said) in [
        (filter("").replace("COMMIT", ""), 1, "before its COMMIT"),
        (filter("-A FORWARD -s 10.0.0.300 -j DROP"), 6, "cannot parse"),
        (filter("-A FORWARD -p tcp --dport 2 2 -j DROP"), 6, "cannot parse"),
        (filter("-A FORWARD -m comment --comment \"a"), 6, "quote"),
        (filter("-I FORWARD -j DROP"), 6, "expected a rule"),
        (filter("-A nowhere -j DROP"), 6, "not declared"),
        (filter("-A FORWARD -j nowhere"), 6, "nowhere does not exist"),
        (filter("-A FORWARD -j sub\n-A sub -j sub"), 4, "form a loop"),
        (filter("") + "-A FORWARD -j DROP", 8, "outside a table"),
    ] {
        let refusal = try_iptables(&text).unwrap_err();
        assert!(
            refusal.line == line && refusal.message.contains(said) && refusal.help.is_some(),
            "{refusal:?}"
        );
    }
    let second = Options { further: &["*filter\n"], ..Options::default() };
    assert_eq!(import(Vendor::Iptables, &filter(""), &second).unwrap_err().file, 1);
}

/// Fails if line endings or shell prompts change the result.
#[test]
fn a_file_from_a_terminal_is_read() {
    let text = filter("-A FORWARD -p tcp --dport 22 -j ACCEPT");
    let pasted = format!("[root@fw ~]# iptables-save\n{}[root@fw ~]# ", text.replace('\n', " \r\n\r\n"));
    assert_eq!(ports(&iptables(&pasted)), [22]);
}

/// Fails if the work is quadratic in the number of rules, which would exceed the step limit.
#[test]
fn twenty_thousand_rules_are_within_the_bound() {
    let rule = |i: u32| {
        let (host, target) =
            (std::net::Ipv4Addr::from(0x0a00_0000 + 2 * i), ["ACCEPT", "DROP"][i as usize % 2]);
        format!("-A FORWARD -i a0 -d {host} -p tcp --dport {} -j {target}\n", 1 + i % 1000)
    };
    let imported = try_iptables(&filter(&(0..20_001).map(rule).collect::<String>())).unwrap();
    assert!(imported.contents.starts_with("20001 rules"), "{}", imported.contents);
}

/// Fails if every rule for replies is compared with every rule for first packets.
#[test]
fn long_chains_without_state_are_within_the_bound() {
    let pair = |i: u32| {
        let host = std::net::Ipv4Addr::from(0x0a00_0201 + i);
        format!(
            "-A FORWARD -d {host} -p tcp --dport 80 -j ACCEPT\n-A FORWARD -s {host} -p tcp --sport 80 -j ACCEPT\n"
        )
    };
    let text = filter(&(0..2_500).map(pair).collect::<String>()).replace(REPLIES, "");
    let text = text
        .replace("FORWARD -d", "FORWARD -i a0 -s 10.0.1.1 -d")
        .replace("--sport 80", "--sport 80 -d 10.0.1.1");
    assert_eq!(ports(&try_iptables(&text).unwrap()), [80]);
}

/// Fails if exponentially branching chains are expanded without a limit.
#[test]
fn a_ruleset_that_blows_up_is_refused() {
    let chains: String = (0..=40).map(|i| format!(":c{i} - [0:0]\n")).collect();
    let jumps: String = (0..40).map(|i| format!("-A c{i} -j c{}\n", i + 1).repeat(2)).collect();
    let refusal = try_iptables(&filter(&format!("{chains}-A FORWARD -j c0\n{jumps}"))).unwrap_err();
    assert!(refusal.line > 0 && refusal.message.contains("needs more computation"), "{refusal:?}");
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
        assert_eq!(ports(&iptables(&filter(&format!("-A FORWARD -p tcp {rule}")))), [22], "{rule}");
    }
    let forward = "-A PREROUTING -d 192.0.2.1 -p tcp -j DNAT --dport 8080 --to 10.0.2.1 --random";
    let imported = iptables(&nat(forward, "-A FORWARD -j ACCEPT"));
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
        assert!(ports(&iptables(&filter(&format!("-A FORWARD {rule}")))).is_empty(), "{rule}");
    }
    for rule in ["-jDROP", "-p tcp --dport 022 -j ACCEPT", "-s 010.0.0.0/8 -j ACCEPT", "-i a* -j ACCEPT"] {
        let refusal = try_iptables(&filter(&format!("-A FORWARD {rule}"))).expect_err(rule);
        assert_eq!(refusal.line, 6, "{rule}");
    }
}

/// Returns the import without the rule of this name, as if the operator had deleted it.
pub(super) fn without_rule(imported: &Imported, name: &str) -> Imported {
    let mut policy = imported.policy.parse::<toml::Table>().unwrap();
    let rules = policy["rule"].as_array_mut().unwrap();
    let index = rules.iter().position(|rule| rule["name"].as_str() == Some(name));
    rules.remove(index.unwrap_or_else(|| panic!("no rule {name} in\n{}", imported.policy)));
    Imported { policy: policy.to_string(), ..imported.clone() }
}

fn dual_stack(v4: &str) -> Imported {
    let (zones, v6) = (zones(&[("a", "a0"), ("b", "b0")]), filter("-A FORWARD -p tcp --dport 80 -j ACCEPT"));
    import(Vendor::Iptables, v4, &Options { zones: &zones, further: &[&v6], ..Options::default() }).unwrap()
}

#[test]
fn dual_stack_adds_no_final_permit() {
    let file = checked(&dual_stack(&filter("-A FORWARD -p tcp --dport 22 -j ACCEPT")));
    let names: Vec<&str> = file.rules.iter().map(|rule| &*rule.name).collect();
    assert_eq!(names, ["FORWARD-6", "FORWARD-policy", "FORWARD-6-v6"]);
}

#[test]
fn rules_behind_a_widened_deny_are_kept() {
    let (ban, ssh) = ("-m set --match-set bad src -j DROP", "-A FORWARD -p tcp --dport 22 -j ACCEPT");
    let mangle = format!("*mangle\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING {ban}\nCOMMIT\n");
    let not_ssh = "-A FORWARD -p tcp ! --dport 22 -j DROP";
    for (text, deny) in [
        (filter(&format!("-A FORWARD {ban}\n{ssh}")), "FORWARD-6"),
        (
            filter(&format!("-A FORWARD {ban}\n{not_ssh}")).replace("FORWARD DROP", "FORWARD ACCEPT"),
            "FORWARD-6",
        ),
        (filter(&format!("-A FORWARD -j NFQUEUE\n{ssh}")), "FORWARD-6"),
        (mangle + &filter(ssh), "PREROUTING-3"),
        (nat("-A POSTROUTING -m mark --mark 1 -j MASQUERADE", ssh), "POSTROUTING-11"),
    ] {
        let imported = dual_stack(&text);
        assert!(ports(&imported).is_empty(), "{text}");
        assert_eq!(ports(&without_rule(&imported, deny)), [22], "{text}");
        assert!(says(&imported, &format!("{deny} (all IPv4 from any to any)")), "{}", imported.summary(true));
        assert!(says(&imported, "shadow these later permit rules"), "{text}");
    }
}
