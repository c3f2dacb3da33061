//! What is special about the JSON of nftables: sets, maps, families, and what it hides.

use super::netfilter::{ports, says, zones};
use super::*;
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

/// A table with further objects, and a forward chain that passes replies and has these rules, from handle 2 on.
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

/// Red when a concatenation is read as all its addresses with all its ports.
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

/// Red when `!=` matches packets that have no such header.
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

/// Red when who has knocked once is let in for good.
#[test]
fn an_element_that_expires_permits_nothing() {
    let set =
        json!({"name": "s", "flags": ["timeout"], "elem": [{"elem": {"val": "10.0.1.1", "expires": 9}}]});
    let rule = json!([is(header("ip", "saddr"), "==", json!("@s")), accept()]);
    let imported = nft(&ruleset(&[("set", set)], &[rule]), &[]).unwrap();
    assert!(
        ports(&imported).is_empty() && says(&imported, "inet t forward, handle 2: elements of the set s")
    );
}

/// Red when a gap in the JSON is read as "matches everything", or as "does nothing".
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
    assert!(says(&imported, "handle 2: JSON hides") && says(&imported, "handle 3: JSON hides"));

    let flagged = |flags: &str| {
        ruleset(&[], &[]).replace("\"name\":\"t\"", &format!("\"name\":\"t\",\"flags\":\"{flags}\""))
    };
    assert!(nft(&flagged("t"), &[]).unwrap_err().message.contains("may be dormant"));
    assert!(says(&nft(&flagged("dormant"), &[]).unwrap(), "is dormant"));
    let ingress =
        ruleset(&[], &[]).replace("inet", "netdev").replace("\"hook\":\"forward\"", "\"hook\":\"ingress\"");
    assert!(nft(&ingress, &[]).unwrap_err().message.contains("of which interfaces"));
}

/// Red when a match of iptables is skipped, or what `iptables-save` says does not take its place.
#[test]
fn rules_of_iptables_need_their_own_file() {
    let text = ruleset(&[], &[json!([{"xt": {"type": "match", "name": "multiport"}}, accept()])]);
    let text = text.replace("inet", "ip").replace("\"t\"", "\"filter\"").replace("forward", "FORWARD");
    let refusal = nft(&text, &[]).unwrap_err();
    assert!(
        refusal.message.starts_with("ip filter FORWARD, handle 2")
            && refusal.help.unwrap().contains("iptables-save")
    );
    let saved =
        "*filter\n:FORWARD DROP [0:0]\n-A FORWARD -p tcp -m multiport --ports 22,80 -j ACCEPT\nCOMMIT\n";
    assert_eq!(ports(&nft(&text, &[saved]).unwrap()), [22, 80]);
}

/// Red when a prompt is taken for JSON, or what is no whole JSON is imported.
#[test]
fn json_is_found_between_prompts_and_must_be_whole() {
    let text = ruleset(&[], &[json!([port(22), accept()])]);
    assert_eq!(ports(&nft(&format!("fw# nft -j list ruleset\r\n{text}\r\nfw# "), &[]).unwrap()), [22]);
    let cut = nft(&format!("\n{}", &text[..200]), &[]).unwrap_err();
    assert_eq!((cut.line, &*cut.message), (2, "the JSON is cut off"));
    assert!(nft("table inet t {\n}\n", &[]).unwrap_err().help.unwrap().contains("nft -j list ruleset"));
}
