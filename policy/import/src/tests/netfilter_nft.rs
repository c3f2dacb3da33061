//! Tests features specific to nftables JSON: sets, maps, families, and information that the JSON omits.

use super::netfilter::{reachable_ports, summary_contains, without_rule, zone_options};
use super::*;
use crate::find_native_nft_rule;
use serde_json::{Value, json};

pub(super) fn match_expr(left: Value, operator: &str, right: Value) -> Value {
    json!({"match": {"op": operator, "left": left, "right": right}})
}

pub(super) fn payload_expr(protocol: &str, field: &str) -> Value {
    json!({"payload": {"protocol": protocol, "field": field}})
}

pub(super) fn match_tcp_port(port: u16) -> Value {
    match_expr(payload_expr("tcp", "dport"), "==", json!(port))
}

fn accept_verdict() -> Value {
    json!({"accept": null})
}

/// Builds a table with `objects` and a forward chain that accepts replies. `rules` follow, starting at handle
/// 2.
pub(super) fn nft_ruleset(objects: &[(&str, Value)], rules: &[Value]) -> String {
    let replies = json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [["established", accept_verdict()]]}}}]);
    let rules = (1..).zip([&replies].into_iter().chain(rules));
    let rules =
        rules.map(|(handle, rule)| ("rule", json!({"chain": "forward", "handle": handle, "expr": rule})));
    let chain = json!({"name": "forward", "type": "filter", "hook": "forward", "prio": 0, "policy": "drop"});
    let entries =
        [("table", json!({"name": "t"})), ("chain", chain)].into_iter().chain(objects.to_vec()).chain(rules);
    let entries = entries.map(|(kind, mut object)| {
        (object["family"], object["table"]) = (json!("inet"), json!("t"));
        json!({kind: object})
    });
    json!({"nftables": entries.collect::<Vec<_>>()}).to_string()
}

pub(super) fn import_nft(text: &str, extra_file_texts: &[&str]) -> Result<ImportResult, ImportError> {
    import(
        Vendor::Nftables,
        text,
        &ImportOptions {
            interfaces_by_zone: &zone_options(&[("a", "a0"), ("b", "b0")]),
            extra_file_texts,
            ..ImportOptions::default()
        },
    )
}

/// Fails if a concatenation is read as the cross product of its addresses and ports.
#[test]
fn concatenations_and_maps_keep_their_pairs() {
    let pairs = json!({"name": "s", "elem": [{"concat": ["10.0.2.1", 22]}, {"concat": ["10.0.2.2", 23]}]});
    let key = json!({"concat": [payload_expr("ip", "daddr"), payload_expr("tcp", "dport")]});
    let verdicts = json!({"set": [[23, {"drop": null}], [{"range": [80, 90]}, accept_verdict()]]});
    let rules = [
        json!([match_expr(key, "==", json!("@s")), accept_verdict()]),
        json!([{"vmap": {"key": payload_expr("tcp", "dport"), "data": verdicts}}]),
    ];
    let imported = import_nft(&nft_ruleset(&[("set", pairs)], &rules), &[]).unwrap();
    assert_eq!(reachable_ports(&imported), [22, 80]);
    assert!(imported.has_no_traffic_differences(), "{:?}", imported.findings);
}

/// Fails if `!=` matches packets that do not have the header.
#[test]
fn negation_stays_within_its_protocol() {
    let rule = json!([
        match_expr(payload_expr("ip", "saddr"), "!=", json!("10.9.9.9")),
        match_expr(payload_expr("tcp", "dport"), "!=", json!(23)),
        accept_verdict()
    ]);
    let imported = import_nft(&nft_ruleset(&[], &[rule]), &[]).unwrap();
    assert_eq!(reachable_ports(&imported), [22, 80]);
    assert!(permitted_ports(&imported, ("fd00::1", "fd01::1"), &[22]).is_empty());
    assert_eq!(
        Fixture::new(&imported.policy).matched_rule_name(&tuple("10.0.1.1", "10.0.2.1", 17, 9, 22)),
        ""
    );
}

/// Fails if an expiring set element, such as one added by port knocking, becomes a permanent permit.
#[test]
fn expiring_set_element_permits_nothing() {
    let set =
        json!({"name": "s", "flags": ["timeout"], "elem": [{"elem": {"val": "10.0.1.1", "expires": 9}}]});
    let rule = json!([match_expr(payload_expr("ip", "saddr"), "==", json!("@s")), accept_verdict()]);
    let imported = import_nft(&nft_ruleset(&[("set", set)], &[rule]), &[]).unwrap();
    assert!(
        reachable_ports(&imported).is_empty()
            && summary_contains(&imported, "inet t forward, handle 2: set s has elements")
    );
}

/// Fails if information missing from the JSON is treated as matching everything or as a no-op.
#[test]
fn information_missing_from_json_fails_closed() {
    let wildcards =
        match_expr(json!({"meta": {"key": "iifname"}}), "==", json!({"set": [{"range": ["", ""]}]}));
    let rules = [
        json!([wildcards, match_tcp_port(22), accept_verdict()]),
        json!([match_tcp_port(23), "jump {\n\tdrop\n}"]),
        json!([match_expr(payload_expr("tcp", "dport"), ">", json!(22)), accept_verdict()]),
    ];
    let imported = import_nft(&nft_ruleset(&[], &rules), &[]).unwrap();
    assert_eq!(reachable_ports(&imported), [80]);
    assert!(
        summary_contains(&imported, "handle 2: wildcard interface names")
            && summary_contains(&imported, "handle 3: the `nft -j` output does not show")
    );

    let flagged = |flags: &str| {
        nft_ruleset(&[], &[]).replace("\"name\":\"t\"", &format!("\"name\":\"t\",\"flags\":\"{flags}\""))
    };
    assert!(import_nft(&flagged("t"), &[]).unwrap_err().message.contains("active or dormant"));
    assert!(summary_contains(&import_nft(&flagged("dormant"), &[]).unwrap(), "is dormant"));
    let ingress = nft_ruleset(&[], &[])
        .replace("inet", "netdev")
        .replace("\"hook\":\"forward\"", "\"hook\":\"ingress\"");
    assert!(import_nft(&ingress, &[]).unwrap_err().message.contains("which interfaces it applies to"));
}

/// Fails if an opaque iptables match is ignored, or is not replaced by the rule from `iptables-save`.
#[test]
fn iptables_extensions_require_iptables_save() {
    let text = shared_table(&[xt_accept_rule()]);
    let error = import_nft(&text, &[]).unwrap_err();
    assert!(
        error.message.starts_with("ip filter FORWARD, handle 2")
            && error.help.unwrap().contains("iptables-save")
    );
    assert_eq!(
        reachable_ports(&import_nft(&text, &[&iptables_save_output(MULTIPORT_RULE)]).unwrap()),
        [22, 80]
    );
}

const MULTIPORT_RULE: &str = "-A FORWARD -p tcp -m multiport --dports 22,80 -j ACCEPT";

pub(super) fn xt_accept_rule() -> Value {
    json!([{"xt": {"type": "match", "name": "multiport"}}, accept_verdict()])
}

/// Returns [`nft_ruleset`] as the table `ip filter`, which iptables uses too.
pub(super) fn shared_table(rules: &[Value]) -> String {
    nft_ruleset(&[], rules)
        .replace("inet", "ip")
        .replace("\"t\"", "\"filter\"")
        .replace("\"forward\"", "\"FORWARD\"")
}

/// Returns what `iptables-save` prints for [`shared_table`]. The first rule has lost its verdict map.
fn iptables_save_output(rules: &str) -> String {
    format!(
        "# Generated by iptables-save v1.8.9 (nf_tables)\n*filter\n:FORWARD DROP [0:0]\n-A FORWARD\n{rules}\nCOMMIT\n"
    )
}

#[test]
fn native_rules_keep_their_sets() {
    let sources = match_expr(payload_expr("ip", "saddr"), "==", json!({"set": ["192.0.2.7", "192.0.2.9"]}));
    let empty_map = json!([{"vmap": {"key": payload_expr("tcp", "dport"), "data": {"set": []}}}]);
    let text = shared_table(&[json!([sources, accept_verdict()]), empty_map, xt_accept_rule()]);
    let imported = import_nft(
        &text,
        &[&iptables_save_output(&format!("-A FORWARD -j ACCEPT\n-A FORWARD\n{MULTIPORT_RULE}"))],
    )
    .unwrap();
    assert_eq!(reachable_ports(&imported), [22, 80]);
    assert_eq!(permitted_ports(&imported, ("192.0.2.9", "10.0.2.1"), &[23]), [23]);
}

#[test]
fn mismatched_iptables_save_is_refused() {
    for rules in [format!("{MULTIPORT_RULE}\n{MULTIPORT_RULE}"), MULTIPORT_RULE.replace("ACCEPT", "DROP")] {
        let error =
            import_nft(&shared_table(&[xt_accept_rule()]), &[&iptables_save_output(&rules)]).unwrap_err();
        assert!(error.message.starts_with("ip filter FORWARD: ") && error.help.is_some(), "{error:?}");
    }
}

#[test]
fn legacy_and_shared_tables_both_filter() {
    let legacy = iptables_save_output("-A FORWARD -p tcp ! --dport 22 -j ACCEPT").replace(" (nf_tables)", "");
    let legacy = legacy.replace("-A FORWARD\n", "-A FORWARD -m state --state ESTABLISHED -j ACCEPT\n");
    assert_eq!(
        reachable_ports(
            &import_nft(
                &shared_table(&[xt_accept_rule()]),
                &[&iptables_save_output(MULTIPORT_RULE), &legacy]
            )
            .unwrap()
        ),
        [80]
    );
}

#[test]
fn json_supplies_chains_that_iptables_cannot_show() {
    let file = format!(
        "# Table `filter' contains incompatible base-chains, use 'nft' tool.\n{}",
        iptables_save_output(MULTIPORT_RULE)
    );
    assert_eq!(reachable_ports(&import_nft(&shared_table(&[xt_accept_rule()]), &[&file]).unwrap()), [22, 80]);
    let error = import(Vendor::Iptables, &file, &ImportOptions::default()).unwrap_err();
    assert!(error.help.unwrap().contains("nft -j list ruleset"));
}

/// `iptables -f -j DROP` uses no extension, so the rule is read from JSON.
#[test]
fn fragment_drop_closes_nothing() {
    let fragment = match_expr(json!({"&": [payload_expr("ip", "frag-off"), 8191]}), "!=", json!(0));
    let text = shared_table(&[json!([fragment, {"drop": null}]), xt_accept_rule()]);
    assert_eq!(
        reachable_ports(
            &import_nft(&text, &[&iptables_save_output(&format!("-A FORWARD -f -j DROP\n{MULTIPORT_RULE}"))])
                .unwrap()
        ),
        [22, 80]
    );
}

#[test]
fn native_and_iptables_rules_are_distinguished() {
    let find = |statements: Value| {
        let rule =
            json!({"family": "ip", "table": "filter", "chain": "INPUT", "handle": 4, "expr": statements});
        find_native_nft_rule(&json!({"nftables": [{"rule": rule}]}).to_string()).unwrap()
    };
    assert_eq!((find(xt_accept_rule()), find(json!([match_tcp_port(22), accept_verdict()]))), (None, None));
    for right in [json!({"set": [22, 23]}), json!("@ports")] {
        let found = find(json!([match_expr(payload_expr("tcp", "dport"), "==", right), accept_verdict()]));
        assert_eq!(found.as_deref(), Some("ip filter INPUT, handle 4"));
    }
}

#[test]
fn unknown_json_keys_open_nothing() {
    let inner = json!({"payload": {"tunnel": "vxlan", "protocol": "tcp", "field": "dport"}});
    let quota = json!({"set": [{"elem": {"val": 22, "quota": {"val": 1}}}]});
    let skip =
        json!({"vmap": {"key": payload_expr("tcp", "dport"), "data": {"set": [[22, {"continue": null}]]}}});
    for rules in [
        vec![json!([match_expr(inner.clone(), "==", json!(22)), accept_verdict()])],
        vec![json!([{"vmap": {"key": inner, "data": {"set": [[22, accept_verdict()]]}}}])],
        vec![json!([match_expr(payload_expr("tcp", "dport"), "==", quota), accept_verdict()])],
        vec![json!([skip, {"drop": null}]), json!([match_tcp_port(22), accept_verdict()])],
    ] {
        let imported = import_nft(&nft_ruleset(&[], &rules), &[]).unwrap();
        assert!(reachable_ports(&imported).is_empty() && !imported.has_no_traffic_differences(), "{rules:?}");
    }
}

/// Handles are unique only within a table.
#[test]
fn summary_distinguishes_rules_with_equal_handles() {
    let mark = match_expr(json!({"meta": {"key": "mark"}}), "==", json!(1));
    let v4 = nft_ruleset(&[], &[json!([match_tcp_port(22), accept_verdict()])]).replace("inet", "ip");
    let v6 =
        nft_ruleset(&[], &[json!([mark, {"drop": null}]), json!([match_tcp_port(80), accept_verdict()])])
            .replace("inet", "ip6");
    let imported = import_nft(&format!("{v4}\n{v6}"), &[]).unwrap();
    assert!(summary_contains(&imported, "(denies more): forward-2_2\n"), "{}", imported.summary(true));
    assert_eq!(
        permitted_ports(&without_rule(&imported, "forward-2_2"), ("fd00::1", "fd01::1"), &[22, 80]),
        [80]
    );
}

/// Fails if a shell prompt is parsed as JSON, or if truncated JSON is imported.
#[test]
fn prompts_are_skipped_and_truncated_json_rejected() {
    let text = nft_ruleset(&[], &[json!([match_tcp_port(22), accept_verdict()])]);
    assert_eq!(
        reachable_ports(&import_nft(&format!("fw# nft -j list ruleset\r\n{text}\r\nfw# "), &[]).unwrap()),
        [22]
    );
    let truncated = import_nft(&format!("\n{}", &text[..200]), &[]).unwrap_err();
    assert_eq!((truncated.line, &*truncated.message), (2, "the `nft -j` output is truncated"));
    assert!(
        import_nft("table inet t {\n}\n", &[]).unwrap_err().help.unwrap().contains("nft -j list ruleset")
    );
}

#[test]
fn broadcast_permit_by_packet_type_is_reported() {
    let input = json!({"name": "input", "type": "filter", "hook": "input", "prio": 0, "policy": "drop"});
    let is_broadcast = match_expr(json!({"meta": {"key": "pkttype"}}), "==", json!("broadcast"));
    let rule = json!({"chain": "input", "handle": 9, "expr": [is_broadcast, accept_verdict()]});
    let imported = import_nft(&nft_ruleset(&[("chain", input), ("rule", rule)], &[]), &[]).unwrap();
    assert!(summary_contains(&imported, "accepts multicast or broadcast"));
}
