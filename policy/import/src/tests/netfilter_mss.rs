//! Tests how the MSS clamps of nftables and iptables become `mss.all_tcp`.

use super::netfilter::{filter_table, import_iptables, summary_contains};
use super::netfilter_nft::{import_nft, nft_ruleset, shared_table};
use super::*;
use serde_json::{Value, json};

fn import_nft_clamp(value: Value) -> ImportResult {
    let key = json!({"tcp option": {"name": "maxseg", "field": "size"}});
    import_nft(&nft_ruleset(&[], &[json!([{"mangle": {"key": key, "value": value}}])]), &[]).unwrap()
}

fn import_iptables_clamps(options: &[&str]) -> ImportResult {
    let rule = |option: &&str| format!("-A FORWARD -p tcp --tcp-flags SYN,RST SYN -j TCPMSS {option}");
    import_iptables(&filter_table(&Vec::from_iter(options.iter().map(rule)).join("\n")))
}

fn has_mss_finding(imported: &ImportResult, text: &str) -> bool {
    imported.findings.iter().any(|it| it.reason.contains("MSS") && it.reason.contains(text))
}

/// Fails if the clamp becomes a fixed value, which is too high for IPv6 and for links narrower than PPPoE.
#[test]
fn path_mtu_clamp_becomes_mtu() {
    for imported in
        [import_nft_clamp(json!({"rt": {"key": "mtu"}})), import_iptables_clamps(&["--clamp-mss-to-pmtu"])]
    {
        assert!(imported.policy.contains("all_tcp = \"mtu\""), "{}", imported.policy);
        parse_valid_policy(&imported);
        assert!(
            summary_contains(&imported, "all TCP connections to the MTU") && !has_mss_finding(&imported, "")
        );
    }
}

#[test]
fn both_kinds_of_clamp_become_a_fixed_value() {
    for (fixed, expected) in [("--set-mss 1300", "all_tcp = 1300"), ("--set-mss 1460", "all_tcp = 1452")] {
        for options in [[fixed, "--clamp-mss-to-pmtu"], ["--clamp-mss-to-pmtu", fixed]] {
            let imported = import_iptables_clamps(&options);
            assert!(imported.policy.contains(expected), "{}", imported.policy);
            assert!(has_mss_finding(&imported, expected), "{:?}", imported.findings);
        }
    }
}

/// Fails if a value that the import cannot read passes for the path MTU without a finding.
#[test]
fn unreadable_clamp_is_reported() {
    let hidden = json!([{"xt": {"type": "target", "name": "TCPMSS"}}]);
    for imported in [
        import_nft_clamp(json!({"meta": {"key": "mark"}})),
        import_nft(&shared_table(&[hidden]), &["# Table `filter' is incompatible, use 'nft' tool.\n"])
            .unwrap(),
    ] {
        assert!(imported.policy.contains("all_tcp = \"mtu\""), "{}", imported.policy);
        assert!(has_mss_finding(&imported, "cannot read"), "{:?}", imported.findings);
    }
}
