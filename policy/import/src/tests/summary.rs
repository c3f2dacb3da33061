//! Tests the parts of the result that all importers share.

use super::netfilter::zone_options;
use super::*;

fn import_forward_rules(rules: &str, use_address_lists: bool) -> ImportResult {
    let text = format!(
        "*filter\n:FORWARD DROP [0:0]\n-A FORWARD -m state --state ESTABLISHED -j ACCEPT\n{rules}\n\
         -A FORWARD -i a0 -o b0 -j ACCEPT\nCOMMIT\n"
    );
    let zones = zone_options(&[("a", "a0"), ("b", "b0"), ("c", "c0")]);
    let options = ImportOptions { interfaces_by_zone: &zones, use_address_lists, ..ImportOptions::default() };
    import(Vendor::Iptables, &text, &options).unwrap()
}

#[test]
fn zones_without_traffic_come_first() {
    let first_line = |rules| {
        import_forward_rules(rules, false).summary(false).to_string().lines().next().unwrap().to_owned()
    };
    assert!(first_line("").ends_with("no traffic from or to this zone: c"));
    assert!(
        first_line("-A FORWARD -m mac --mac-source 02:00:00:00:00:01 -j DROP")
            .ends_with("these zones: a, b, c")
    );
    assert!(first_line("-A FORWARD -i c0 -o b0 -j ACCEPT").starts_with("Zones"));
}

#[test]
fn summary_gives_safe_order_for_lists() {
    let imported = import_forward_rules("-A FORWARD -m set --match-set bad;'hosts src -j DROP", true);
    let summary = imported.summary(false).to_string();
    let steps = [
        "name = \"bad__hosts\"",
        r"ipset save 'bad;'\''hosts' |",
        "list replace bad__hosts",
        "Apply the imported",
    ];
    assert!(steps.map(|step| summary.find(step).expect(&summary)).is_sorted(), "{summary}");
}

#[test]
fn any_description_passes_the_check() {
    let policy = junos_policies(&[["p", "any", "any", "any", "permit"]]);
    for description in ["tab\there".to_owned(), "next\u{85}line".to_owned(), "ä".repeat(200)] {
        let text = format!(
            "{policy}set security policies from-zone a to-zone b policy p description \"{description}\"\n"
        );
        let imported = import_junos(&text);
        assert!(imported.policy.contains("description"));
        parse_valid_policy(&imported);
    }
}
