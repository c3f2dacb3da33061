//! Tests features specific to nftables JSON: sets, maps, families, and information that the JSON omits.

use super::netfilter::{ports, says, without_rule, zones};
use super::*;
use crate::import::find_native_nft_rule;
use serde_json::{Value, json};

pub(super) fn is(left: Value, operator: &str, right: Value) -> Value {
    json!({"match": {"op": operator, "left": left, "right": right}})
}

pub(super) fn header(protocol: &str, field: &str) -> Value {
    json!({"payload": {"protocol": protocol, "field": field}})
}

fn port(port: u16) -> Value {
    is(header("tcp", "dport"), "==", json!(port))
}

fn accept() -> Value {
    json!({"accept": null})
}

/// Builds a table with `objects` and a forward chain that accepts replies. `rules` follow, starting at handle
/// 2.
fn ruleset(objects: &[(&str, Value)], rules: &[Value]) -> String {
    let replies =
        json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [["established", accept()]]}}}]);
    let rules = (1..).zip([&replies].into_iter().chain(rules));
    let rules =
        rules.map(|(handle, rule)| ("rule", json!({"chain": "forward", "handle": handle, "expr": rule})));
    let chain = json!({"name": "forward", "type": "filter", "hook": "forward", "prio": 0, "policy": "drop"});
    let listed =
        [("table", json!({"name": "t"})), ("chain", chain)].into_iter().chain(objects.to_vec()).chain(rules);
    let listed = listed.map(|(kind, mut object)| {
        (object["family"], object["table"]) = (json!("inet"), json!("t"));
        json!({kind: object})
    });
    json!({"nftables": listed.collect::<Vec<_>>()}).to_string()
}

fn nft(text: &str, further: &[&str]) -> Result<Imported, ImportRefusal> {
    import(
        Vendor::Nftables,
        text,
        &Options { zones: &zones(&[("a", "a0"), ("b", "b0")]), further, ..Options::default() },
    )
}

/// Fails if a concatenation is read as the cross product of its addresses and ports.
#[test]
fn concatenations_and_maps_keep_their_pairs() {
    let pairs = json!({"name": "s", "elem": [{"concat": ["10.0.2.1", 22]}, {"concat": ["10.0.2.2", 23]}]});
    let key = json!({"concat": [header("ip", "daddr"), header("tcp", "dport")]});
    let verdicts = json!({"set": [[23, {"drop": null}], [{"range": [80, 90]}, accept()]]});
    let rules = [
        json!([is(key, "==", json!("@s")), accept()]),
        json!([{"vmap": {"key": header("tcp", "dport"), "data": verdicts}}]),
    ];
    let imported = nft(&ruleset(&[("set", pairs)], &rules), &[]).unwrap();
    assert_eq!(ports(&imported), [22, 80]);
    assert!(imported.is_complete(), "{:?}", imported.findings);
}

/// Fails if `!=` matches packets that do not have the header.
#[test]
fn a_negation_stays_within_its_protocol() {
    let rule = json!([
        is(header("ip", "saddr"), "!=", json!("10.9.9.9")),
        is(header("tcp", "dport"), "!=", json!(23)),
        accept()
    ]);
    let imported = nft(&ruleset(&[], &[rule]), &[]).unwrap();
    assert_eq!(ports(&imported), [22, 80]);
    assert!(open(&imported, ("fd00::1", "fd01::1"), &[22]).is_empty());
    assert_eq!(Fixture::new(&imported.policy).rule(&tuple("10.0.1.1", "10.0.2.1", 17, 9, 22)), "");
}

/// Fails if an expiring set element, such as one added by port knocking, becomes a permanent permit.
#[test]
fn an_element_that_expires_permits_nothing() {
    let set =
        json!({"name": "s", "flags": ["timeout"], "elem": [{"elem": {"val": "10.0.1.1", "expires": 9}}]});
    let rule = json!([is(header("ip", "saddr"), "==", json!("@s")), accept()]);
    let imported = nft(&ruleset(&[("set", set)], &[rule]), &[]).unwrap();
    assert!(ports(&imported).is_empty() && says(&imported, "inet t forward, handle 2: set s has elements"));
}

/// Fails if information missing from the JSON is treated as matching everything or as a no-op.
#[test]
fn what_json_hides_opens_nothing() {
    let wildcards = is(json!({"meta": {"key": "iifname"}}), "==", json!({"set": [{"range": ["", ""]}]}));
    let rules = [
        json!([wildcards, port(22), accept()]),
        json!([port(23), "jump {\n\tdrop\n}"]),
        json!([is(header("tcp", "dport"), ">", json!(22)), accept()]),
    ];
    let imported = nft(&ruleset(&[], &rules), &[]).unwrap();
    assert_eq!(ports(&imported), [80]);
    assert!(
        says(&imported, "handle 2: wildcard interface names")
            && says(&imported, "handle 3: the `nft -j` output does not show")
    );

    let flagged = |flags: &str| {
        ruleset(&[], &[]).replace("\"name\":\"t\"", &format!("\"name\":\"t\",\"flags\":\"{flags}\""))
    };
    assert!(nft(&flagged("t"), &[]).unwrap_err().message.contains("active or dormant"));
    assert!(says(&nft(&flagged("dormant"), &[]).unwrap(), "is dormant"));
    let ingress =
        ruleset(&[], &[]).replace("inet", "netdev").replace("\"hook\":\"forward\"", "\"hook\":\"ingress\"");
    assert!(nft(&ingress, &[]).unwrap_err().message.contains("which interfaces it applies to"));
}

/// Fails if an opaque iptables match is ignored, or is not replaced by the rule from `iptables-save`.
#[test]
fn rules_of_iptables_need_their_own_file() {
    let text = shared_table(&[hidden_accept()]);
    let refusal = nft(&text, &[]).unwrap_err();
    assert!(
        refusal.message.starts_with("ip filter FORWARD, handle 2")
            && refusal.help.unwrap().contains("iptables-save")
    );
    assert_eq!(ports(&nft(&text, &[&saved(WEB)]).unwrap()), [22, 80]);
}

const WEB: &str = "-A FORWARD -p tcp -m multiport --dports 22,80 -j ACCEPT";

fn hidden_accept() -> Value {
    json!([{"xt": {"type": "match", "name": "multiport"}}, accept()])
}

/// Returns [`ruleset`] as the table `ip filter`, which iptables uses too.
fn shared_table(rules: &[Value]) -> String {
    ruleset(&[], rules)
        .replace("inet", "ip")
        .replace("\"t\"", "\"filter\"")
        .replace("\"forward\"", "\"FORWARD\"")
}

/// Returns what `iptables-save` prints for [`shared_table`]. The first rule has lost its verdict map.
fn saved(rules: &str) -> String {
    format!(
        "# Generated by iptables-save v1.8.9 (nf_tables)\n*filter\n:FORWARD DROP [0:0]\n-A FORWARD\n{rules}\nCOMMIT\n"
    )
}

#[test]
fn native_rules_keep_their_sets() {
    let sources = is(header("ip", "saddr"), "==", json!({"set": ["192.0.2.7", "192.0.2.9"]}));
    let empty_map = json!([{"vmap": {"key": header("tcp", "dport"), "data": {"set": []}}}]);
    let text = shared_table(&[json!([sources, accept()]), empty_map, hidden_accept()]);
    let imported = nft(&text, &[&saved(&format!("-A FORWARD -j ACCEPT\n-A FORWARD\n{WEB}"))]).unwrap();
    assert_eq!(ports(&imported), [22, 80]);
    assert_eq!(open(&imported, ("192.0.2.9", "10.0.2.1"), &[23]), [23]);
}

#[test]
fn mismatched_iptables_save_is_refused() {
    for rules in [format!("{WEB}\n{WEB}"), WEB.replace("ACCEPT", "DROP")] {
        let refusal = nft(&shared_table(&[hidden_accept()]), &[&saved(&rules)]).unwrap_err();
        assert!(refusal.message.starts_with("ip filter FORWARD: ") && refusal.help.is_some(), "{refusal:?}");
    }
}

#[test]
fn legacy_table_filters_beside_shared_table() {
    let legacy = saved("-A FORWARD -p tcp ! --dport 22 -j ACCEPT").replace(" (nf_tables)", "");
    let legacy = legacy.replace("-A FORWARD\n", "-A FORWARD -m state --state ESTABLISHED -j ACCEPT\n");
    assert_eq!(ports(&nft(&shared_table(&[hidden_accept()]), &[&saved(WEB), &legacy]).unwrap()), [80]);
}

#[test]
fn json_supplies_chains_that_iptables_cannot_show() {
    let file = format!("# Table `filter' contains incompatible base-chains, use 'nft' tool.\n{}", saved(WEB));
    assert_eq!(ports(&nft(&shared_table(&[hidden_accept()]), &[&file]).unwrap()), [22, 80]);
    let refusal = import(Vendor::Iptables, &file, &Options::default()).unwrap_err();
    assert!(refusal.help.unwrap().contains("nft -j list ruleset"));
}

/// `iptables -f -j DROP` uses no extension, so the rule is read from JSON.
#[test]
fn fragment_drop_closes_nothing() {
    let fragment = is(json!({"&": [header("ip", "frag-off"), 8191]}), "!=", json!(0));
    let text = shared_table(&[json!([fragment, {"drop": null}]), hidden_accept()]);
    assert_eq!(ports(&nft(&text, &[&saved(&format!("-A FORWARD -f -j DROP\n{WEB}"))]).unwrap()), [22, 80]);
}

#[test]
fn native_rules_are_told_from_iptables_rules() {
    let find = |statements: Value| {
        let rule =
            json!({"family": "ip", "table": "filter", "chain": "INPUT", "handle": 4, "expr": statements});
        find_native_nft_rule(&json!({"nftables": [{"rule": rule}]}).to_string()).unwrap()
    };
    assert_eq!((find(hidden_accept()), find(json!([port(22), accept()]))), (None, None));
    for right in [json!({"set": [22, 23]}), json!("@ports")] {
        let found = find(json!([is(header("tcp", "dport"), "==", right), accept()]));
        assert_eq!(found.as_deref(), Some("ip filter INPUT, handle 4"));
    }
}

#[test]
fn unknown_json_keys_open_nothing() {
    let inner = json!({"payload": {"tunnel": "vxlan", "protocol": "tcp", "field": "dport"}});
    let quota = json!({"set": [{"elem": {"val": 22, "quota": {"val": 1}}}]});
    let skip = json!({"vmap": {"key": header("tcp", "dport"), "data": {"set": [[22, {"continue": null}]]}}});
    for rules in [
        vec![json!([is(inner.clone(), "==", json!(22)), accept()])],
        vec![json!([{"vmap": {"key": inner, "data": {"set": [[22, accept()]]}}}])],
        vec![json!([is(header("tcp", "dport"), "==", quota), accept()])],
        vec![json!([skip, {"drop": null}]), json!([port(22), accept()])],
    ] {
        let imported = nft(&ruleset(&[], &rules), &[]).unwrap();
        assert!(ports(&imported).is_empty() && !imported.is_complete(), "{rules:?}");
    }
}

/// Handles are unique only within a table.
#[test]
fn summary_names_the_deny_among_equal_handles() {
    let mark = is(json!({"meta": {"key": "mark"}}), "==", json!(1));
    let v4 = ruleset(&[], &[json!([port(22), accept()])]).replace("inet", "ip");
    let v6 =
        ruleset(&[], &[json!([mark, {"drop": null}]), json!([port(80), accept()])]).replace("inet", "ip6");
    let imported = nft(&format!("{v4}\n{v6}"), &[]).unwrap();
    assert!(says(&imported, "(denies more): forward-2_2\n"), "{}", imported.summary(true));
    assert_eq!(open(&without_rule(&imported, "forward-2_2"), ("fd00::1", "fd01::1"), &[22, 80]), [80]);
}

/// Fails if a shell prompt is parsed as JSON, or if truncated JSON is imported.
#[test]
fn json_is_found_between_prompts_and_must_be_whole() {
    let text = ruleset(&[], &[json!([port(22), accept()])]);
    assert_eq!(ports(&nft(&format!("fw# nft -j list ruleset\r\n{text}\r\nfw# "), &[]).unwrap()), [22]);
    let cut = nft(&format!("\n{}", &text[..200]), &[]).unwrap_err();
    assert_eq!((cut.line, &*cut.message), (2, "the `nft -j` output is truncated"));
    assert!(nft("table inet t {\n}\n", &[]).unwrap_err().help.unwrap().contains("nft -j list ruleset"));
}
