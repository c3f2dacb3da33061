//! FortiOS: DoS policies, per-IP shapers and source checks.

use super::device::{policy_table, *};
use super::*;

const INBOUND: &str = "wan dmz all all ALL; accept";

/// Builds a DoS policy for `wan`. Each anomaly is `NAME ACTION THRESHOLD`.
fn dos_policy(id: u32, destination: &str, anomalies: &[&str]) -> String {
    let entry = |anomaly: &&str| {
        let words: Vec<&str> = anomaly.split(' ').collect();
        format!("{}; status enable; action {}; threshold {}", words[0], words[1], words[2])
    };
    let entries: Vec<String> = anomalies.iter().map(entry).collect();
    format!(
        "config firewall DoS-policy\nedit {id}\nset interface wan\nset srcaddr all\nset dstaddr {destination}\n\
         set service ALL\n{}next\nend\n",
        config_table("anomaly", &entries.iter().map(String::as_str).collect::<Vec<_>>())
    )
}

/// Returns a key of the first `[[table]]` with this name.
fn setting(firewall: &ImportedFirewall, table: &str, name: &str, key: &str) -> Option<toml::Value> {
    let policy: toml::Table = firewall.imported.policy.parse().unwrap();
    policy.get(table)?.as_array()?.iter().find(|it| it["name"].as_str() == Some(name))?.get(key).cloned()
}

#[test]
fn dos_policy_becomes_zone_limit() {
    let anomalies = ["ip_src_session block 300", "ip_dst_session pass 9"];
    let firewall =
        ImportedFirewall::from_tables(&[dos_policy(1, "all", &anomalies), policy_table(&[INBOUND])]);
    firewall.assert_complete();
    assert_eq!(setting(&firewall, "zone", "wan", "limit"), Some("dos-1".into()));
    assert_eq!(setting(&firewall, "zone", "lan", "limit"), None);
    assert_eq!(setting(&firewall, "limit", "dos-1", "sessions_per_source"), Some(300.into()));
    assert_eq!(setting(&firewall, "limit", "dos-1", "sessions_per_destination"), None);
}

#[test]
fn approximate_and_missing_anomalies_are_named() {
    let anomalies = [
        "tcp_syn_flood block 2000",
        "tcp_port_scan block 100",
        "udp_scan block 50",
        "udp_src_session block 5",
        "ip_dst_session block 2000000000",
        "icmp_flood block 250",
    ];
    let firewall =
        ImportedFirewall::from_tables(&[dos_policy(1, "all", &anomalies), policy_table(&[INBOUND])]);
    assert_eq!(setting(&firewall, "limit", "dos-1", "syn_flood"), Some(2000.into()));
    assert_eq!(setting(&firewall, "limit", "dos-1", "new_per_source"), Some("150/s".into()));
    assert_eq!(setting(&firewall, "limit", "dos-1", "sessions_per_source"), None);
    for reason in ["SYNs per second", "sum of both", "icmp_flood, ip_dst_session, udp_src_session"] {
        firewall.assert_finding(TrafficEffect::NotImported, reason);
    }
}

/// The first entry exempts the server from the second, so neither entry can limit the whole zone.
#[test]
fn partial_dos_policy_limits_nothing() {
    let firewall = ImportedFirewall::from_tables(&[
        dos_policy(1, "server", &["ip_src_session block 9000"]),
        dos_policy(2, "all", &["ip_src_session block 10"]),
        policy_table(&[INBOUND]),
    ]);
    assert_eq!(setting(&firewall, "zone", "wan", "limit"), None);
    firewall.assert_finding(TrafficEffect::NotImported, "entry 1 of");
    firewall.assert_finding(TrafficEffect::NotImported, "entry 2 of");
    firewall.assert_flows(&["wan dmz client 10.0.2.10 80"], &[]);
}

#[test]
fn shaper_limit_includes_zone_limit() {
    let firewall = ImportedFirewall::from_tables(&[
        config_table(
            "firewall shaper per-ip-shaper",
            &["none; max-concurrent-session 40; max-bandwidth 100"],
        ),
        dos_policy(1, "all", &["ip_src_session block 300", "ip_dst_session block 900"]),
        policy_table(&[
            &format!("{INBOUND}; per-ip-shaper none"),
            "lan wan all all ALL; accept; per-ip-shaper none",
        ]),
    ]);
    assert_eq!(setting(&firewall, "rule", "policy-1", "limit"), Some("none-dos-1".into()));
    assert_eq!(setting(&firewall, "limit", "none-dos-1", "sessions_per_source"), Some(40.into()));
    assert_eq!(setting(&firewall, "limit", "none-dos-1", "sessions_per_destination"), Some(900.into()));
    assert_eq!(setting(&firewall, "rule", "policy-2", "limit"), Some("none_2".into()));
    firewall.assert_finding(TrafficEffect::NotImported, "max-bandwidth");
}

#[test]
fn only_explicit_source_checks_are_imported() {
    let checked_zones = |settings: &str, interfaces: &[&str]| {
        let firewall = ImportedFirewall::from_tables(&[
            format!("config system settings\n{settings}\nend\n"),
            config_table("system interface", interfaces),
            policy_table(&[INBOUND]),
        ]);
        ["wan", "lan"]
            .map(|zone| setting(&firewall, "zone", zone, "reverse_path").map(|it| it.to_string() == "true"))
    };
    assert_eq!(checked_zones("", &[]), [None, None]);
    assert_eq!(checked_zones("", &["wan; src-check enable"]), [Some(true), None]);
    assert_eq!(
        checked_zones("set strict-src-check enable", &["wan; src-check disable"]),
        [Some(false), Some(true)]
    );
    assert_eq!(checked_zones("set asymroute enable", &["wan; src-check enable"]), [Some(false); 2]);
}

#[test]
fn shapers_name_the_bandwidth_keys() {
    let per_ip = config_table("firewall shaper per-ip-shaper", &["slow; max-bandwidth 100"]);
    for (table, policy_keys) in [
        (per_ip, "; per-ip-shaper slow"),
        (String::new(), "; traffic-shaper slow"),
        (config_table("firewall shaping-policy", &["1; traffic-shaper slow"]), ""),
        (config_table("system interface", &["lan; outbandwidth 1000"]), ""),
    ] {
        let firewall =
            ImportedFirewall::from_tables(&[table, policy_table(&[&format!("{INBOUND}{policy_keys}")])]);
        firewall.assert_finding(TrafficEffect::NotImported, "`bandwidth_per_source`");
    }
}
