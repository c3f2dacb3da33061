//! FortiOS: tables and settings outside the policies are converted, harmless or reported.

use super::device::{policy_table, *};
use super::*;

const OUTBOUND: &str = "lan wan host client 80";

fn config_with(extra: &str) -> String {
    device_config(&[
        config_table("system interface", &["lan; allowaccess ssh"]),
        policy_table(&["lan wan all all ALL; accept", "dmz dmz all all ALL; accept"]),
        extra.to_owned(),
    ])
}

fn import_with(extra: &str) -> ImportedFirewall {
    ImportedFirewall::new(&config_with(extra), &ImportOptions::default())
}

fn settings_table(path: &str, setting: &str) -> String {
    format!("config {path}\nset {setting}\nend\n")
}

#[test]
fn harmless_settings_are_not_reported() {
    for extra in [
        config_table("firewall policy", &["1; delay-tcp-npu-sessoin disable"]),
        config_table("system interface", &["lan; role lan; snmp-index 3; drop-overlapped-fragment enable"]),
        config_table("router static", &["1; gateway 192.0.2.254"]),
        config_table("system session-helper", &["1; name ftp; protocol 6; port 21"]),
        config_table("firewall ttl-policy", &["1; srcintf lan; status disable"]),
        settings_table("system global", "hostname edge"),
        settings_table("system settings", "block-land-attack enable"),
        settings_table("log setting", "fwpolicy-implicit-log enable"),
    ] {
        let firewall = import_with(&extra);
        firewall.assert_complete();
        firewall.assert_flows(&[OUTBOUND], &[]);
    }
}

#[test]
fn missing_features_close_nothing() {
    let helpers = ["1; name tftp; protocol 17; port 69", "2; name sip; protocol 17; port 5060"];
    for (extra, reason) in [
        (config_table("system session-helper", &helpers), "sip, tftp"),
        (config_table("system session-helper", &helpers), "no FTP helper"),
        (config_table("router static", &["1; blackhole enable"]), "blackhole"),
        (config_table("system interface", &["lan; inbandwidth 1000"]), "inbandwidth"),
        (settings_table("system global", "something-new enable"), "something-new"),
        (settings_table("something new", "mode strict"), "config something new"),
    ] {
        let firewall = import_with(&extra);
        firewall.assert_finding(TrafficEffect::NotImported, reason);
        firewall.assert_flows(&[OUTBOUND], &[]);
        assert_eq!(zone_services(&firewall.imported, "lan"), ["ssh 0.0.0.0/0"]);
    }
}

/// Fails if a filter leaves transit traffic or SSH open, or if deleting its rules does not restore transit.
#[test]
fn unsupported_filters_close_their_zones() {
    for (extra, reason, is_dmz_open) in [
        (config_table("system interface", &["lan; new-filter enable"]), "new-filter", true),
        (config_table("firewall ttl-policy", &["1; srcintf lan; ttl 1-5"]), "ttl-policy", true),
        (config_table("firewall interface-policy", &["1; interface lan"]), "interface policies", true),
        (config_table("firewall something-new", &["1; intf lan"]), "firewall something-new", false),
        (settings_table("firewall something-new", "mode drop"), "firewall something-new", false),
        (settings_table("system settings", "new-filter enable"), "new-filter", false),
    ] {
        let firewall = import_with(&extra);
        firewall.assert_finding(TrafficEffect::DeniesMore, reason);
        firewall.assert_flows(&[], &[OUTBOUND]);
        assert_eq!(
            firewall.final_destination("dmz dmz 10.0.2.5 10.0.2.9 80").is_some(),
            is_dmz_open,
            "{reason}"
        );
        assert_eq!(zone_services(&firewall.imported, "lan"), [""; 0], "{reason}");
        let rules = |firewall: &ImportedFirewall| {
            let policy: toml::Table = firewall.imported.policy.parse().unwrap();
            let mut rules = policy["rule"].as_array().unwrap().clone();
            rules.retain(|rule| !rule["name"].as_str().unwrap().starts_with("filter-"));
            rules
        };
        assert_eq!(rules(&firewall), rules(&import_with("")));
    }
}

#[test]
fn interface_inspection_is_dropped_on_request() {
    let text = config_with(&config_table("system interface", &["wan; scan-botnet-connections block"]));
    ImportedFirewall::new(&text, &ImportOptions::default()).assert_flows(&[], &[OUTBOUND]);
    let options = ImportOptions { permit_without_inspection: true, ..ImportOptions::default() };
    let firewall = ImportedFirewall::new(&text, &options);
    firewall.assert_flows(&[OUTBOUND], &[]);
    firewall.assert_finding(TrafficEffect::NotImported, "scan-botnet-connections");
}

#[test]
fn node_restrictions_close_only_services() {
    for (extra, reason) in [
        (config_table("system interface", &["lan; trust-ip-1 10.0.1.0 255.255.255.240"]), "trust-ip-1"),
        (config_table("firewall acl", &["1; interface lan; srcaddr staff; dstaddr all; service SSH"]), "acl"),
        (config_table("firewall local-in-policy", &["1; intf wan; action accept; new-key 1"]), "new-key"),
        (config_table("system admin", &["a; new-key 1"]), "new-key"),
    ] {
        let firewall = import_with(&extra);
        assert_eq!(zone_services(&firewall.imported, "lan"), [""; 0], "{reason}");
        firewall.assert_finding(TrafficEffect::PermitSkipped, reason);
        firewall.assert_flows(&[OUTBOUND], &[]);
    }
}

#[test]
fn large_service_lists_stay_valid() {
    let services: Vec<String> = (1..=1100).map(|port| format!("s{port}; tcp-portrange {port}")).collect();
    let names: Vec<String> = (1..=1100).map(|port| format!("s{port}")).collect();
    let ports: Vec<String> = (2001..=3100).map(|port| port.to_string()).collect();
    let firewall = ImportedFirewall::from_tables(&[
        config_table("firewall service custom", &services.iter().map(String::as_str).collect::<Vec<_>>()),
        config_table("firewall service custom", &[&format!("many; tcp-portrange {}", ports.join(" "))]),
        policy_table(&[&format!("lan wan all all many,{}; accept", names.join(","))]),
    ]);
    firewall.assert_flows(
        &["lan wan host client 1100", "lan wan host client 3100"],
        &["lan wan host client 1101"],
    );
}
