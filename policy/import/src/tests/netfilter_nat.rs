//! Tests hairpin rules, and NAT rules for all interfaces but one.

use super::netfilter::zone_options;
use super::*;

fn import_nat(nat_rules: &str, zones: &[(&str, &str)]) -> ImportResult {
    let text = format!(
        "*filter\n:FORWARD ACCEPT [0:0]\n-A FORWARD -p udp -j DROP\nCOMMIT\n\
         *nat\n:PREROUTING ACCEPT [0:0]\n:POSTROUTING ACCEPT [0:0]\n{nat_rules}COMMIT\n"
    );
    let options = ImportOptions { interfaces_by_zone: &zone_options(zones), ..ImportOptions::default() };
    let imported = import(Vendor::Iptables, &text, &options).unwrap();
    parse_valid_policy(&imported);
    imported
}

/// Returns the given fields of each table of one kind, joined by spaces.
fn tables(imported: &ImportResult, kind: &str, fields: [&str; 2]) -> Vec<String> {
    let policy: toml::Table = imported.policy.parse().unwrap();
    let describe = |table: &toml::Value| fields.map(|field| table[field].as_str().unwrap()).join(" ");
    policy[kind].as_array().unwrap().iter().map(describe).collect()
}

fn bridge_rules(count: usize, rule: impl Fn(usize) -> String) -> String {
    (0..count).map(|n| rule(n) + "\n").collect()
}

#[test]
fn port_forward_survives_its_hairpin_rule() {
    let forward = "-A PREROUTING -d 203.0.113.2 -p tcp --dport 443 -j DNAT --to-destination 10.0.2.1\n";
    for hairpin in [
        "-d 10.0.2.1 -p tcp --dport 443 -j MASQUERADE",
        "-s 10.0.1.0/24 -d 10.0.2.1 -p tcp --dport 443 -j SNAT --to-source 10.0.2.254",
        "-m conntrack --ctstate DNAT -j MASQUERADE",
    ] {
        let rules = format!("{forward}-A POSTROUTING {hairpin}\n-A POSTROUTING -o a0 -j MASQUERADE\n");
        let imported = import_nat(&rules, &[("a", "a0"), ("b", "b0")]);
        assert_eq!(permitted_ports(&imported, ("10.0.1.1", "10.0.2.1"), &[443]), [443], "{hairpin}");
        assert_eq!(tables(&imported, "source_nat", ["to", "address"]), ["a interface"], "{hairpin}");
        assert!(imported.findings.iter().all(|finding| finding.effect != TrafficEffect::ImportedAsDeny));
        assert_in_summary(&imported, "hairpin NAT rule");
    }
}

#[test]
fn container_networks_need_two_tables_each() {
    let rules = bridge_rules(40, |n| {
        format!(
            "-A POSTROUTING -s 10.0.{n}.0/24 ! -o br-{n} -j MASQUERADE\n\
             -A PREROUTING -d 203.0.113.2 ! -i br-{n} -p tcp --dport 80{n} -j DNAT --to-destination 10.0.{n}.2"
        )
    }) + &bridge_rules(40, |n| {
        format!("-A POSTROUTING -s 10.0.{n}.2 -d 10.0.{n}.2 -p tcp --dport 80 -j MASQUERADE")
    });
    let imported = import_nat(&rules, &[]);
    let source_nat = tables(&imported, "source_nat", ["to", "address"]);
    assert_eq!(source_nat.len(), 80);
    assert_eq!(source_nat[..2], ["br-0 keep", "any interface"]);
    let destination_nat = tables(&imported, "destination_nat", ["from", "address"]);
    assert_eq!(destination_nat.len(), 80);
    assert_eq!(destination_nat[..2], ["br-0 keep", "any 10.0.0.2"]);
}

#[test]
fn exemption_does_not_hide_later_translation() {
    let rules = "-A POSTROUTING -s 10.0.0.0/24 ! -o br-0 -j MASQUERADE\n".to_owned()
        + &bridge_rules(6, |n| format!("-A POSTROUTING -o br-{n} -j SNAT --to-source 203.0.113.{}", n + 1));
    let source_nat = tables(&import_nat(&rules, &[]), "source_nat", ["to", "address"]);
    assert!(source_nat.contains(&"br-0 pool-203.0.113.1".to_owned()), "{source_nat:?}");
    assert!(!source_nat.contains(&"br-0 keep".to_owned()), "{source_nat:?}");
}
