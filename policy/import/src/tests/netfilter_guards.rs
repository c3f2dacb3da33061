//! Tests the conversion of netfilter limits and reverse-path checks, and the effects that close nothing.

use super::netfilter::{reachable_ports, summary_contains, without_rule, zone_options};
use super::*;

const PERMIT_ALL: &str = "-A FORWARD -i a0 -o b0 -j ACCEPT";
const SSH_CONNLIMIT: &str = "-A FORWARD -p tcp --dport 22 -m connlimit --connlimit-above 3 -j REJECT";
const RPFILTER: &str = "*raw\n:PREROUTING ACCEPT\n-A PREROUTING -m rpfilter --invert -j DROP\nCOMMIT\n";

/// Builds a stateful filter table that drops by default. `rules` starts on line 7.
fn filter(rules: &[&str]) -> String {
    format!(
        "*filter\n:INPUT DROP\n:FORWARD DROP\n:sub -\n-A INPUT -m state --state ESTABLISHED -j ACCEPT\n\
         -A FORWARD -m state --state ESTABLISHED -j ACCEPT\n{}\nCOMMIT\n",
        rules.join("\n")
    )
}

fn import_files(v4: &str, v6: &str) -> ImportResult {
    let zones = zone_options(&[("a", "a0"), ("b", "b0")]);
    let options =
        ImportOptions { interfaces_by_zone: &zones, extra_file_texts: &[v6], ..ImportOptions::default() };
    let imported = import(Vendor::Iptables, v4, &options).unwrap_or_else(|error| panic!("{error:?}\n{v4}"));
    parse_valid_policy(&imported);
    imported
}

fn import_v4(text: &str) -> ImportResult {
    import_files(text, &filter(&[]))
}

fn import_with_source_nat(nat_rules: &str, other_tables: &str) -> ImportResult {
    import_v4(&format!(
        "{}*nat\n:POSTROUTING ACCEPT\n{nat_rules}\n-A POSTROUTING -o b0 -j MASQUERADE\nCOMMIT\n{other_tables}",
        filter(&[PERMIT_ALL])
    ))
}

fn find_table(imported: &ImportResult, kind: &str, name: &str) -> toml::Value {
    let policy: toml::Table = imported.policy.parse().unwrap();
    let table = policy[kind].as_array().unwrap().iter().find(|table| table["name"].as_str() == Some(name));
    table.unwrap_or_else(|| panic!("no {kind} {name} in\n{}", imported.policy)).clone()
}

/// Returns the settings of the limit that applies to a TCP port, in alphabetical order.
fn limit_of_port(imported: &ImportResult, port: u16) -> Vec<String> {
    let flow = tuple("10.0.1.1", "10.0.2.1", TCP, 40_000, port);
    let matched = Fixture::new(&imported.policy).matched_rule_name(&flow);
    let file = parse_valid_policy(imported);
    let rule = file.rules.iter().find(|rule| matched.ends_with(&*rule.name)).unwrap();
    let rule = find_table(imported, "rule", &rule.name);
    let Some(name) = rule.get("limit") else { return Vec::new() };
    let limit = find_table(imported, "limit", name.as_str().unwrap());
    let settings = limit.as_table().unwrap().iter().filter(|(key, _)| *key != "name");
    let mut settings: Vec<String> = settings.map(|(key, value)| format!("{key}={value}")).collect();
    settings.sort();
    settings
}

fn hashlimit(rate: &str) -> String {
    format!(
        "-m hashlimit --hashlimit-above {rate} --hashlimit-burst 4 --hashlimit-mode srcip --hashlimit-name x -j DROP"
    )
}

#[test]
fn connection_limit_applies_only_to_guarded_flows() {
    let imported = import_v4(&filter(&[SSH_CONNLIMIT, PERMIT_ALL]));
    assert_eq!(reachable_ports(&imported), [22, 23, 80]);
    assert_eq!(limit_of_port(&imported, 22), ["sessions_per_source=3"]);
    assert!(limit_of_port(&imported, 80).is_empty());
    assert!(imported.has_no_traffic_differences(), "{}", imported.summary(true));
}

#[test]
fn zero_connection_limit_denies() {
    let imported = import_v4(&filter(&[&SSH_CONNLIMIT.replace("above 3", "above 0"), PERMIT_ALL]));
    assert_eq!(reachable_ports(&imported), [23, 80]);
}

#[test]
fn overlapping_limits_are_combined() {
    let imported =
        import_v4(&filter(&[SSH_CONNLIMIT, &format!("-A FORWARD {}", hashlimit("30/min")), PERMIT_ALL]));
    assert_eq!(limit_of_port(&imported, 22), ["burst=4", "new_per_source=\"30/m\"", "sessions_per_source=3"]);
    assert_eq!(limit_of_port(&imported, 80), ["burst=4", "new_per_source=\"30/m\""]);
    assert!(summary_contains(&imported, "combined limit"));
}

#[test]
fn rounded_rate_is_reported() {
    let imported = import_v4(&filter(&[&format!("-A FORWARD {}", hashlimit("150/hour")), PERMIT_ALL]));
    assert_eq!(limit_of_port(&imported, 22), ["burst=4", "new_per_source=\"2/m\""]);
    assert!(summary_contains(&imported, "its rate is 2/m instead of"));
}

#[test]
fn packet_rate_is_not_a_limit() {
    let mangle = format!("*mangle\n:FORWARD ACCEPT\n-A FORWARD {}\nCOMMIT\n", hashlimit("30/min"));
    let imported = import_v4(&(filter(&[PERMIT_ALL]) + &mangle));
    assert!(limit_of_port(&imported, 22).is_empty());
    assert!(summary_contains(&imported, "applies to packets of established connections"));
}

#[test]
fn limit_on_logging_is_not_reported() {
    let logging =
        ["-A FORWARD -m limit --limit 3/min -j sub", "-A sub -m limit --limit 1/min -j LOG", PERMIT_ALL];
    let imported = import_v4(&filter(&logging));
    assert!(imported.has_no_traffic_differences(), "{}", imported.summary(true));
}

#[test]
fn guards_that_act_only_together_are_reported() {
    let both = format!("-A FORWARD -m connlimit --connlimit-above 3 {}", hashlimit("30/min"));
    let imported = import_v4(&filter(&[&both, PERMIT_ALL]));
    assert!(limit_of_port(&imported, 22).is_empty());
    assert!(summary_contains(&imported, "only together with another check"));
}

#[test]
fn limit_survives_deleting_widened_deny() {
    let imported = import_v4(&filter(&["-A FORWARD -m mark --mark 1 -j DROP", SSH_CONNLIMIT, PERMIT_ALL]));
    assert_eq!(limit_of_port(&without_rule(&imported, "FORWARD-7"), 22), ["sessions_per_source=3"]);
}

#[test]
fn limit_on_node_access_is_reported() {
    let imported = import_v4(&filter(&[
        &SSH_CONNLIMIT.replace("FORWARD", "INPUT"),
        "-A INPUT -p tcp --dport 22 -j ACCEPT",
    ]));
    assert_eq!(zone_services(&imported, "a"), ["ssh 0.0.0.0/0"]);
    assert!(summary_contains(&imported, "traffic to the node itself"));
}

#[test]
fn limits_beyond_maximum_are_reported() {
    let rules: Vec<String> = (1..=65).map(|port| SSH_CONNLIMIT.replace("22", &port.to_string())).collect();
    let imported = import_v4(&filter(&[&rules.join("\n"), PERMIT_ALL]));
    assert_eq!(imported.policy.matches("[[limit]]").count(), 64);
    assert!(summary_contains(&imported, "more limits than a policy can hold"));
}

#[test]
fn reverse_path_requires_both_families() {
    let unchecked = filter(&[PERMIT_ALL]);
    let checked = format!("{unchecked}{RPFILTER}");
    assert!(find_table(&import_files(&checked, &checked), "zone", "a").get("reverse_path").is_some());
    let ipv6_only = import_files(&unchecked, &checked);
    assert!(find_table(&ipv6_only, "zone", "a").get("reverse_path").is_none());
    assert!(summary_contains(&ipv6_only, "set `reverse_path = true` in these zones: a"));
}

#[test]
fn filled_ipset_closes_and_opens_nothing() {
    let fill = "-A INPUT -p tcp --dport 23 -j SET --add-set seen src";
    let ban = import_v4(&filter(&[fill, "-A FORWARD -m set --match-set seen src -j DROP", PERMIT_ALL]));
    assert_eq!(reachable_ports(&ban), [22, 23, 80]);
    let knock = import_v4(&filter(&[fill, "-A FORWARD -m set --match-set seen src -j ACCEPT"]));
    assert!(reachable_ports(&knock).is_empty());
    assert!(
        summary_contains(&ban, "ipset seen, which rules fill")
            && summary_contains(&knock, "accepts only because of it")
    );
}

/// Fails if a port whose callers are banned and then dropped is imported as open, or if the ban closes more.
#[test]
fn port_that_bans_its_callers_is_closed() {
    for (add, check) in [
        ("-m recent --set", "-m recent --rcheck"),
        ("-j SET --add-set banned src", "-m set --match-set banned src"),
    ] {
        let drop = &format!("-A FORWARD {check} -j DROP");
        let established = "-A FORWARD -m state --state ESTABLISHED -j ACCEPT";
        let ban = &format!("-N BAN\n-A BAN {add}\n-A FORWARD -p tcp --dport 23 -j BAN");
        let in_table = |table: &str| {
            let exempt = "-A PREROUTING -p tcp --dport 22 -j ACCEPT";
            format!("*{table}\n{exempt}\n-A PREROUTING -p tcp --dport 22:23 {add}\nCOMMIT\n")
                + &filter(&[established, drop, PERMIT_ALL])
        };
        let without_state = format!("*filter\n:FORWARD ACCEPT\n{drop}\n{ban}\nCOMMIT\n");
        for (text, expected) in [
            (filter(&[established, ban, drop, PERMIT_ALL]), &[22, 80][..]),
            (in_table("raw"), &[22, 80]),
            (in_table("nat"), &[22, 80]),
            // The SYN passes, but no later packet does.
            (without_state, &[22, 80]),
            // The first connection works.
            (filter(&[established, drop, ban, PERMIT_ALL]), &[22, 23, 80]),
        ] {
            assert_eq!(reachable_ports(&import_v4(&text)), expected, "{text}");
        }
    }
}

#[test]
fn mark_without_verdict_is_named() {
    let mangle = "*mangle\n:PREROUTING ACCEPT\n-A PREROUTING -j MARK --set-mark 2\nCOMMIT\n";
    let imported = import_v4(&format!("{mangle}{}", filter(&[PERMIT_ALL])));
    assert_eq!(reachable_ports(&imported), [22, 23, 80]);
    let findings: Vec<_> = imported.findings.iter().map(|finding| (finding.line, finding.effect)).collect();
    assert_eq!(findings, [(3, TrafficEffect::NotImported)]);
}

#[test]
fn uncertain_source_nat_is_skipped() {
    for rule in [
        "-m mark --mark 1 -j MASQUERADE",
        "-m mark --mark 1 -j RETURN",
        "-m policy --dir out --pol ipsec -j ACCEPT",
    ] {
        let imported = import_with_source_nat(&format!("-A POSTROUTING {rule}"), "");
        assert_eq!(reachable_ports(&imported), [22, 23, 80], "{rule}");
        assert_eq!(parse_valid_policy(&imported).source_nat.len(), 1, "{rule}");
        assert!(summary_contains(&imported, "affected rules: POSTROUTING-11"), "{}", imported.summary(true));
    }
}

/// The skipped rule may translate to the address whose replies the raw table drops.
#[test]
fn address_after_skipped_source_nat_is_uncertain() {
    let nat_rules = "-A POSTROUTING -m mark --mark 1 -j SNAT --to-source 192.0.2.7\n\
                     -A POSTROUTING -j SNAT --to-source 192.0.2.8";
    let raw = "*raw\n:PREROUTING ACCEPT\n-A PREROUTING -d 192.0.2.7 -p tcp --sport 22 -j DROP\nCOMMIT\n";
    assert_eq!(reachable_ports(&import_with_source_nat(nat_rules, raw)), [23, 80]);
}

/// The deny for dropped replies covers the drop of port 23, which must remain when that deny is deleted.
#[test]
fn deny_for_dropped_replies_absorbs_no_rule() {
    let mangle = "*mangle\n:FORWARD ACCEPT\n-A FORWARD -p tcp --sport 22:23 -m state --state ESTABLISHED \
                  -m conntrack --ctdir REPLY -j DROP\nCOMMIT\n";
    let rules = filter(&[
        "-A FORWARD -p udp -j ACCEPT",
        "-A FORWARD -p tcp --dport 23 -j DROP",
        "-A FORWARD -j ACCEPT",
    ]);
    let imported = import_v4(&format!("{mangle}{rules}"));
    assert_eq!(reachable_ports(&imported), [80]);
    assert_eq!(reachable_ports(&without_rule(&imported, "FORWARD-3")), [22, 80]);
}
