//! Tests the nftables statements that have no verdict, and the checks that ordinary traffic passes.

use super::netfilter::{reachable_ports, summary_contains};
use super::netfilter_nft::{
    import_nft, match_expr, match_tcp_port, nft_ruleset, payload_expr, shared_table, xt_accept_rule,
};
use super::*;
use serde_json::{Value, json};

const ALL_PORTS: [u16; 3] = [22, 23, 80];

fn import_rules(objects: &[(&str, Value)], rules: &[Value]) -> ImportResult {
    let imported = import_nft(&nft_ruleset(objects, rules), &[]).unwrap();
    parse_valid_policy(&imported);
    imported
}

/// Imports a rule that drops the packets that `statement` selects, followed by a rule that accepts the rest.
fn import_drop(objects: &[(&str, Value)], statement: &Value) -> ImportResult {
    import_rules(objects, &[json!([statement, {"drop": null}]), json!([{"accept": null}])])
}

fn ipv6_ports(imported: &ImportResult) -> Vec<u16> {
    permitted_ports(imported, ("fd00::1", "fd01::1"), &ALL_PORTS)
}

/// Asserts that the import closes nothing and reports something as missing.
fn assert_open_and_named(imported: &ImportResult) {
    let summary = imported.summary(true).to_string();
    assert_eq!(reachable_ports(imported), ALL_PORTS, "{summary}");
    assert_eq!(ipv6_ports(imported), ALL_PORTS, "{summary}");
    assert!(!imported.findings.is_empty(), "{summary}");
    assert!(
        imported.findings.iter().all(|finding| finding.effect == TrafficEffect::NotImported),
        "{summary}"
    );
}

fn masked(field: Value, mask: Value) -> Value {
    json!({"&": [field, mask]})
}

#[test]
fn malformed_packet_checks_need_no_finding() {
    let flags = || payload_expr("tcp", "flags");
    for check in [
        match_expr(json!({"exthdr": {"name": "rt", "field": "type"}}), "==", json!(0)),
        match_expr(masked(flags(), json!(["fin", "syn", "rst", "psh", "ack", "urg"])), "<", json!("fin")),
        match_expr(masked(flags(), json!(["fin", "syn"])), "==", json!(["fin", "syn"])),
        match_expr(masked(payload_expr("ip", "frag-off"), json!(0x3fff)), "!=", json!(0)),
    ] {
        let imported = import_drop(&[], &check);
        assert_eq!(reachable_ports(&imported), ALL_PORTS, "{check}");
        assert_eq!(ipv6_ports(&imported), ALL_PORTS, "{check}");
        assert!(imported.has_no_traffic_differences(), "{check}: {:?}", imported.findings);
    }
}

#[test]
fn checks_without_equivalent_are_named() {
    for check in [
        match_expr(
            json!({"tcp option": {"name": "maxseg", "field": "size"}}),
            "==",
            json!({"range": [1, 536]}),
        ),
        match_expr(json!({"exthdr": {"name": "rt", "field": "type"}}), "==", json!(2)),
        match_expr(payload_expr("tcp", "flags"), "in", json!("urg")),
        match_expr(json!({"meta": {"key": "ipsec"}}), "==", json!(true)),
        match_expr(json!({"fib": {"result": "oif", "flags": ["saddr"]}}), "==", json!(false)),
        json!({"limit": {"rate": 5, "per": "second", "inv": true}}),
        json!({"ct count": {"val": 5, "inv": true}}),
    ] {
        assert_open_and_named(&import_drop(&[], &check));
    }
}

#[test]
fn fragment_check_before_reassembly_is_named() {
    let early =
        json!({"name": "early", "type": "filter", "hook": "prerouting", "prio": -450, "policy": "accept"});
    let check = match_expr(masked(payload_expr("ip", "frag-off"), json!(0x1fff)), "!=", json!(0));
    let rule = json!({"chain": "early", "handle": 9, "expr": [check, {"drop": null}]});
    assert_open_and_named(&import_rules(&[("chain", early), ("rule", rule)], &[json!([{"accept": null}])]));
}

#[test]
fn checks_that_match_ordinary_traffic_deny_it() {
    for check in [
        match_expr(json!({"tcp option": {"name": "maxseg", "field": "size"}}), "<", json!(1400)),
        match_expr(masked(payload_expr("ip", "frag-off"), json!(0x4000)), "!=", json!(0)),
        match_expr(json!({"meta": {"key": "ipsec"}}), "==", json!(false)),
        json!({"ct count": {"val": 0, "inv": true}}),
        json!({"limit": {"rate": 5, "per": "second", "inv": true, "novel": 1}}),
    ] {
        assert!(reachable_ports(&import_drop(&[], &check)).is_empty(), "{check}");
    }
}

#[test]
fn strict_fib_check_sets_reverse_path() {
    let fib = json!({"fib": {"result": "oif", "flags": ["saddr", "mark", "iif"]}});
    let imported = import_drop(&[], &match_expr(fib, "==", json!(false)));
    assert_eq!(reachable_ports(&imported), ALL_PORTS);
    assert!(imported.policy.contains("reverse_path = true"), "{}", imported.policy);
}

#[test]
fn connection_count_per_source_becomes_limit() {
    let count = json!({"ct count": {"val": 37, "inv": true}});
    let meter = json!({"meter": {"name": "m", "key": payload_expr("ip", "saddr"), "stmt": count}});
    let update = json!({"set": {"op": "add", "elem": payload_expr("ip", "saddr"), "set": "@s"}});
    for statement in [meter, update] {
        let imported = import_drop(&[("set", json!({"name": "s", "stmt": [count]}))], &statement);
        assert_eq!(reachable_ports(&imported), ALL_PORTS);
        assert!(
            imported.policy.contains("[[limit]]") && imported.policy.contains("37"),
            "{}",
            imported.policy
        );
    }
}

#[test]
fn marks_and_helpers_are_named() {
    let helper = json!({"name": "h", "type": "tftp", "protocol": "udp"});
    for (statement, text) in [
        (json!({"mangle": {"key": {"meta": {"key": "mark"}}, "value": 1}}), "the mark is not set"),
        (json!({"ct helper": "h"}), "helper `tftp`"),
    ] {
        let imported =
            import_rules(&[("ct helper", helper.clone())], &[json!([statement]), json!([{"accept": null}])]);
        assert_open_and_named(&imported);
        assert!(summary_contains(&imported, text), "{text}");
    }
}

#[test]
fn set_filled_by_rules_keeps_static_elements() {
    let source = || payload_expr("ip", "saddr");
    let imported = import_rules(
        &[("set", json!({"name": "s", "elem": ["192.0.2.7"]}))],
        &[
            json!([match_tcp_port(23), {"set": {"op": "add", "elem": source(), "set": "@s"}}]),
            json!([match_expr(source(), "==", json!("@s")), {"drop": null}]),
            json!([{"accept": null}]),
        ],
    );
    // A caller of port 23 bans itself. The set holds only IPv4 addresses.
    assert_eq!(reachable_ports(&imported), [22, 80]);
    assert_eq!(ipv6_ports(&imported), ALL_PORTS);
    assert!(permitted_ports(&imported, ("192.0.2.7", "10.0.2.1"), &ALL_PORTS).is_empty());
    assert!(summary_contains(&imported, "the update of set s"));
}

/// The kernel skips the rest of a rule if a map lacks the key, a header is absent, or a flow is not offloaded.
#[test]
fn failing_statement_skips_the_verdict() {
    let map = json!({"map": {"key": payload_expr("tcp", "dport"), "data": {"set": [[22, "x"]]}}});
    let accept_after = |statement: Value| {
        import_rules(&[("set", json!({"name": "s"}))], &[json!([statement, {"accept": null}])])
    };
    let mark = json!({"mangle": {"key": {"meta": {"key": "mark"}}, "value": map}});
    assert_eq!(reachable_ports(&accept_after(mark)), [22]);
    assert_eq!(reachable_ports(&accept_after(json!({"counter": map}))), [22]);
    assert!(reachable_ports(&accept_after(json!({"flow": {"op": "add", "flowtable": "@f"}}))).is_empty());
    for ipv4_only in [
        json!({"set": {"op": "add", "elem": payload_expr("ip", "saddr"), "set": "@s"}}),
        json!({"mangle": {"key": payload_expr("ip", "dscp"), "value": 1}}),
    ] {
        let imported = accept_after(ipv4_only);
        assert_eq!(reachable_ports(&imported), ALL_PORTS);
        assert!(ipv6_ports(&imported).is_empty());
    }
}

#[test]
fn unknown_options_open_nothing() {
    let mut comparison = match_tcp_port(22);
    comparison["match"]["novel"] = json!(true);
    let set = json!({"name": "s", "flags": ["novel"], "elem": [22]});
    for rule in [
        json!([comparison, {"accept": null}]),
        json!([match_expr(payload_expr("tcp", "dport"), "==", json!("@s")), {"accept": null}]),
        json!([{"accept": {"novel": true}}]),
        json!([{"accept": null, "novel": true}]),
        json!([{"mangle": {"key": {"meta": {"key": "pkttype"}}, "value": "other"}}, {"accept": null}]),
    ] {
        let imported = import_rules(&[("set", set.clone())], std::slice::from_ref(&rule));
        assert!(reachable_ports(&imported).is_empty() && !imported.has_no_traffic_differences(), "{rule}");
    }
}

#[test]
fn unknown_objects_are_refused() {
    for (kind, object, text) in [
        ("element", json!({"name": "s", "elem": [22]}), "`element`"),
        ("chain", json!({"name": "c", "novel": true}), "`novel`"),
    ] {
        assert!(import_nft(&nft_ruleset(&[(kind, object)], &[]), &[]).unwrap_err().message.contains(text));
    }
}

#[test]
fn table_that_iptables_cannot_show_is_read() {
    let comment = json!({"xt": {"type": "match", "name": "comment"}});
    let text = shared_table(&[
        xt_accept_rule(),
        json!([match_tcp_port(23), {"xt": {"type": "target", "name": "NFQUEUE"}}]),
        json!([match_expr(payload_expr("tcp", "dport"), "<", json!(80)), comment, {"accept": null}]),
    ]);
    let imported = import_nft(&text, &["# Table `filter' is incompatible, use 'nft' tool.\n"]).unwrap();
    assert_eq!(reachable_ports(&imported), [22]);
    assert!(summary_contains(&imported, "-m multiport"));
}

#[test]
fn empty_output_names_the_likely_cause() {
    for text in ["", r#"{"nftables": [{"metainfo": {}}]}"#] {
        let help = import_nft(text, &[]).unwrap_err().help.unwrap();
        assert!(help.contains("nft probably failed") && help.contains("nftables.conf"), "{help}");
    }
}

#[test]
fn byte_limit_names_the_bandwidth_keys() {
    let limit = json!({"limit": {"rate": 5, "per": "second", "rate_unit": "mbytes", "inv": true}});
    let imported = import_drop(&[], &limit);
    assert_open_and_named(&imported);
    assert!(imported.findings.iter().any(|it| it.reason.contains("`bandwidth_per_source`")));
}
