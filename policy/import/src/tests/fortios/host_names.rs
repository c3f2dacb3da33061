//! FortiOS: FQDN addresses and Internet services as address lists.

use super::device::{policy_table, *};
use super::*;

const PERMIT_ALL: &str = "lan wan all all ALL; accept; nat enable";

fn import_with_lists(tables: &[String]) -> ImportedFirewall {
    let options = ImportOptions { use_address_lists: true, ..ImportOptions::default() };
    ImportedFirewall::new(&device_config(tables), &options)
}

/// Returns each rule as `ACTION SOURCES DESTINATIONS`.
fn rules(firewall: &ImportedFirewall) -> Vec<String> {
    let policy: toml::Table = firewall.imported.policy.parse().unwrap();
    let join = |list: &toml::Value| {
        list.as_array().unwrap().iter().map(|it| it.as_str().unwrap()).collect::<Vec<_>>().join(",")
    };
    let describe = |rule: &toml::Value| {
        format!(
            "{} {} {}",
            rule["action"].as_str().unwrap(),
            join(&rule["source"]),
            join(&rule["destination"])
        )
    };
    policy.get("rule").map_or(Vec::new(), |rules| rules.as_array().unwrap().iter().map(describe).collect())
}

#[test]
fn denied_host_name_becomes_a_list() {
    let tables = [policy_table(&["lan wan all site ALL", PERMIT_ALL])];
    let firewall = import_with_lists(&tables);
    assert_eq!(rules(&firewall), ["deny 0.0.0.0/0 site", "permit 0.0.0.0/0 0.0.0.0/0"]);
    firewall.assert_flows(&["lan wan host client 80"], &[]);
    assert_in_summary(&firewall.imported, "example.com");
    let widened = ImportedFirewall::from_tables(&tables);
    widened.assert_flows(&[], &["lan wan host client 80"]);
    widened.assert_finding(TrafficEffect::DeniesMore, "; `--address-lists` converts it to an address list");
}

const DENY_TOR: &str = "lan wan all - -; internet-service enable; internet-service-name Tor";

#[test]
fn denied_internet_service_becomes_a_list() {
    let inbound = "wan lan - all ALL; internet-service-src enable; internet-service-src-group Bad";
    let tables = [policy_table(&[DENY_TOR, inbound, PERMIT_ALL])];
    let firewall = import_with_lists(&tables);
    assert_eq!(rules(&firewall), ["deny 0.0.0.0/0 Tor", "deny Bad 0.0.0.0/0", "permit 0.0.0.0/0 0.0.0.0/0"]);
    firewall.assert_flows(&["lan wan host client 80"], &[]);
    assert_in_summary(&firewall.imported, "tidegate list replace Tor --file Tor.txt");
    ImportedFirewall::from_tables(&tables).assert_flows(&[], &["lan wan host client 80"]);
}

#[test]
fn other_internet_services_stay_closed() {
    for setting in ["internet-service-negate enable", "network-service-dynamic more", "accept; av-profile a"]
    {
        let firewall = import_with_lists(&[policy_table(&[&format!("{DENY_TOR}; {setting}"), PERMIT_ALL])]);
        firewall.assert_flows(&[], &["lan wan host client 80"]);
    }
    assert_eq!(rules(&import_with_lists(&[policy_table(&[&format!("{DENY_TOR}; accept")])])), [""; 0]);
}

#[test]
fn group_keeps_prefixes_and_host_names() {
    let firewall = import_with_lists(&[
        config_table("firewall addrgrp", &["mixed; member admin site"]),
        policy_table(&["lan wan staff mixed ALL; accept; nat enable"]),
    ]);
    assert_eq!(rules(&firewall), ["permit staff mixed", "permit staff mixed_2"]);
    assert_eq!(firewall.source_nat_address("lan wan host client 80"), "group");
}

/// A list also contains the IPv6 addresses of a host, which an IPv4 address object does not match.
#[test]
fn list_matches_only_its_address_family() {
    let firewall = import_with_lists(&[
        config_table("firewall address6", &["web6; ip6 2001:db8::/64"]),
        policy_table(&["lan wan all site ALL; accept; srcaddr6 all; dstaddr6 web6"]),
    ]);
    assert_eq!(rules(&firewall), ["permit any web6", "permit 0.0.0.0/0 site"]);
    let both =
        import_with_lists(&[policy_table(&["lan wan site site ALL; accept", "lan wan site site ALL"])]);
    assert_eq!(rules(&both), ["deny site site"]);
    both.assert_finding(TrafficEffect::DeniesMore, "between two address lists");
}

#[test]
fn excluded_and_wildcard_names_stay_closed() {
    let objects = [
        config_table("firewall address", &["wild; type fqdn; fqdn *.example.com"]),
        config_table(
            "firewall addrgrp",
            &[
                "most; member all; exclude enable; exclude-member site",
                "part; member site; exclude-member admin",
            ],
        ),
    ];
    for policy in ["all site ALL; dstaddr-negate enable", "all most ALL", "all part ALL", "all wild ALL"] {
        let permit =
            import_with_lists(&[objects.concat(), policy_table(&[&format!("lan wan {policy}; accept")])]);
        assert_eq!(rules(&permit), [""; 0], "{policy}");
        let deny =
            import_with_lists(&[objects.concat(), policy_table(&[&format!("lan wan {policy}"), PERMIT_ALL])]);
        deny.assert_flows(&[], &["lan wan host client 80"]);
        deny.assert_finding(TrafficEffect::DeniesMore, "type fqdn");
    }
}

/// NAT rules cannot use lists, so a permit for a list must not translate the flows of all sources.
#[test]
fn source_list_does_not_open_twin_vip() {
    let vip = |name: &str, port: u16| {
        format!(
            "{name}; extip 192.0.2.10; mappedip 10.0.2.10; portforward enable; extport {port}; mappedport 443"
        )
    };
    let firewall = import_with_lists(&[
        config_table("firewall vip", &[&vip("web", 8443), &vip("twin", 9443)]),
        policy_table(&["wan dmz all web ALL; accept", "wan dmz site twin ALL; accept"]),
    ]);
    firewall.assert_flows(&["wan dmz client 192.0.2.10 8443"], &["wan dmz client 192.0.2.10 9443"]);
    firewall.assert_finding(TrafficEffect::PermitsLess, "same server and port");
}

#[test]
fn deny_beyond_list_limit_is_widened() {
    let objects: Vec<String> = (0..257).map(|n| format!("h{n}; type fqdn; fqdn h{n}.example.com")).collect();
    let denies: Vec<String> = (0..257).map(|n| format!("lan wan all h{n} ALL")).collect();
    let firewall = import_with_lists(&[
        config_table("firewall address", &objects.iter().map(String::as_str).collect::<Vec<_>>()),
        policy_table(&denies.iter().map(String::as_str).chain([PERMIT_ALL]).collect::<Vec<_>>()),
    ]);
    firewall.assert_flows(&[], &["lan wan host client 80"]);
    firewall.assert_finding(TrafficEffect::DeniesMore, "256 address lists");
}

fn with_feeds(deny: &str) -> [String; 3] {
    let feeds = [
        "bad; type address; resource https://user:hunter2@feeds.example/bad.txt; password hunter2",
        "worse; type address",
        "names; type domain",
        "off; type address; status disable",
    ];
    [
        config_table("system external-resource", &feeds),
        config_table("firewall addrgrp", &["both; member bad worse"]),
        policy_table(&[deny, PERMIT_ALL]),
    ]
}

#[test]
fn threat_feed_becomes_a_list() {
    let tables = with_feeds("lan wan all both ALL");
    let firewall = import_with_lists(&tables);
    assert_eq!(
        rules(&firewall),
        ["deny 0.0.0.0/0 bad", "deny 0.0.0.0/0 worse", "permit 0.0.0.0/0 0.0.0.0/0"]
    );
    assert_in_summary(&firewall.imported, "tidegate-feed@bad.timer");
    assert!(!format!("{:?}", firewall.imported).contains("hunter2"));
    let widened = ImportedFirewall::from_tables(&tables);
    widened.assert_flows(&[], &["lan wan host client 80"]);
    widened.assert_finding(
        TrafficEffect::DeniesMore,
        "threat feed `bad` has no fixed prefixes; `--address-lists`",
    );
}

#[test]
fn other_threat_feeds_stay_closed() {
    for policy in ["bad ALL; dstaddr-negate enable", "names ALL", "off ALL", "undefined ALL"] {
        let firewall = import_with_lists(&with_feeds(&format!("lan wan all {policy}")));
        firewall.assert_flows(&[], &["lan wan host client 80"]);
    }
}
