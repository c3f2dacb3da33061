//! FortiOS: policies, zones, addresses and services.

use super::device::{policy_table, *};
use super::*;
use tidegate_rules::addr::ICMP_ECHO_PSEUDO_PORT;

const PERMIT_ALL: &str = "lan wan all all ALL; accept";

/// Fails if the action defaults to accept, a disabled policy matches, an interface pair is lost, or IPv6 is
/// implicitly permitted.
#[test]
fn policies_are_evaluated_in_order() {
    let firewall = ImportedFirewall::from_tables(&[policy_table(&[
        "lan wan all all HTTP; status disable",
        "lan wan staff all SSH",
        "lan,dmz wan all all SSH,HTTP; accept",
        "any dmz admin server ALL; accept",
        "wan lan all all ALL; accept; status disable",
    ])]);
    firewall.assert_complete();
    firewall.assert_flows(
        &[
            "lan wan host client 80",
            "lan wan 10.0.1.200 client 22",
            "dmz wan 10.0.2.9 client 22",
            "wan dmz admin 10.0.2.10 9",
        ],
        &[
            "lan wan host client 22",
            "lan wan host client 443",
            "wan lan client host 80",
            "lan wan fd00::1 2001:db8::1 80",
        ],
    );
    assert_eq!(parse_valid_policy(&firewall.imported).rules.iter().filter(|rule| !rule.enabled).count(), 2);
}

/// Fails if a factory service that the file does not define is unknown, or loses one of its ports or ranges.
#[test]
fn factory_services_need_no_definition() {
    let policies = policy_table(&["lan wan all all MYSQL,MS-SQL,X-WINDOWS,IKE,TFTP; accept"]);
    let firewall = ImportedFirewall::from_tables(&[policies]);
    firewall.assert_complete();
    firewall.assert_flows(
        &["lan wan host client 3306", "lan wan host client 1434", "lan wan host client 6063"],
        &["lan wan host client 6064", "lan wan host client 500"],
    );
    assert!(firewall.imported.general_remarks.iter().any(|it| it.contains("no session helper for TFTP")));
}

/// Fails if a zone's interfaces become separate zones, or if intrazone traffic ignores the `intrazone`
/// setting.
#[test]
fn intrazone_traffic_requires_intrazone_allow() {
    let zones =
        config_table("system zone", &["in; interface lan dmz; intrazone allow", "out; interface wan"]);
    let firewall = ImportedFirewall::from_tables(&[
        zones.clone(),
        policy_table(&["in in all all SSH", "in out all all ALL; accept"]),
    ]);
    firewall.assert_complete();
    firewall.assert_flows(
        &["in in host 10.0.2.9 80", "in out host client 1"],
        &["in in host 10.0.2.9 22", "out out client admin 80"],
    );
    let firewall = ImportedFirewall::from_tables(&[zones, policy_table(&["lan out all all ALL; accept"])]);
    firewall.assert_flows(&[], &["in out 10.0.2.9 client 1"]);
    firewall.assert_finding(TrafficEffect::PermitSkipped, "only some interfaces");
    let sdwan = format!(
        "config system sdwan\nset status enable\n{}end\n",
        config_table("members", &["1; interface wan"])
    );
    let firewall = ImportedFirewall::from_tables(&[
        sdwan,
        policy_table(&["lan virtual-wan-link all all ALL; accept; nat enable"]),
    ]);
    assert_eq!(firewall.source_nat_address("lan virtual-wan-link host client 1"), "group");
}

/// Fails if a range, wildcard, exclusion or negation matches different addresses than on the device.
#[test]
fn address_matching_is_preserved() {
    let objects = [
        config_table(
            "firewall address",
            &[
                "10.0.1.20; type iprange; start-ip 10.0.1.20; end-ip 10.0.1.22",
                "odd; type wildcard; wildcard 10.0.0.9 255.255.0.255",
            ],
        ),
        config_table(
            "firewall addrgrp",
            &["inner; member staff; exclude enable; exclude-member 10.0.1.20", "outer; member inner odd"],
        ),
    ];
    for negated in [false, true] {
        let policy = format!(
            "lan wan outer all ALL; accept; srcaddr-negate {}",
            if negated { "enable" } else { "disable" }
        );
        let firewall = ImportedFirewall::from_tables(&[objects.concat(), policy_table(&[&policy])]);
        firewall.assert_complete();
        for (host, is_member) in [
            ("1.19", true),
            ("1.20", false),
            ("1.22", false),
            ("1.23", true),
            ("1.128", false),
            ("77.9", true),
            ("77.8", false),
        ] {
            assert_eq!(
                firewall.final_destination(&format!("lan wan 10.0.{host} client 1")).is_some(),
                is_member != negated,
                "{host}"
            );
        }
        firewall.assert_flows(&[], &["lan wan fd00::1 2001:db8::1 80"]);
    }
}

/// Fails if an unsupported construct widens a permit or narrows a deny, including inside a negation or an
/// exclusion.
#[test]
fn unsupported_constructs_narrow_permits_and_widen_denies() {
    let group = config_table("firewall addrgrp", &["most; member all; exclude enable; exclude-member site"]);
    let firewall = ImportedFirewall::from_tables(&[policy_table(&["lan wan all site,admin ALL; accept"])]);
    firewall.assert_flows(&["lan wan host admin 1"], &["lan wan host client 1"]);
    firewall.assert_finding(TrafficEffect::PermitsLess, "type fqdn");
    for (policy, reason) in [
        ("lan wan all site ALL", "type fqdn"),
        ("lan wan all site ALL; dstaddr-negate enable", "type fqdn"),
        ("lan wan all most ALL", "type fqdn"),
        ("lan wan all nowhere ALL", "address group `nowhere` is not defined"),
        ("lan wan all all nothing", "service group nothing is not defined"),
        (
            "lan wan all - -; internet-service enable; internet-service-name Some-Cloud",
            "set internet-service",
        ),
        ("lan wan all all ALL; groups sales", "set groups"),
        ("lan wan all all ALL; some-new-filter disable", "set some-new-filter"),
        ("lan wan - all ALL", "has no `set srcaddr`"),
    ] {
        let permit =
            ImportedFirewall::from_tables(&[group.clone(), policy_table(&[&format!("{policy}; accept")])]);
        permit.assert_flows(&[], &["lan wan host client 80"]);
        permit.assert_finding(TrafficEffect::PermitSkipped, reason);
        let deny = ImportedFirewall::from_tables(&[group.clone(), policy_table(&[policy, PERMIT_ALL])]);
        deny.assert_flows(&[], &["lan wan host client 80"]);
        deny.assert_finding(TrafficEffect::DeniesMore, reason);
    }
}

/// Fails if a permit that depends on a schedule, a captive portal or policy-based NGFW mode becomes
/// unconditional.
#[test]
fn permit_with_external_condition_is_skipped() {
    let base_config = device_config(&[policy_table(&[PERMIT_ALL])]);
    for (text, reason) in [
        (base_config.replace("\"always\"", "\"office\""), "schedule office"),
        (
            base_config.clone() + &config_table("firewall schedule recurring", &["always; day monday"]),
            "`--time-zone`",
        ),
        (
            base_config.clone() + &config_table("system interface", &["lan; security-mode captive-portal"]),
            "requires hosts to authenticate",
        ),
        (base_config.clone() + "config system settings\nset ngfw-mode policy-based\nend\n", "ngfw-mode"),
    ] {
        let firewall = ImportedFirewall::new(&text, &ImportOptions::default());
        firewall.assert_flows(&[], &["lan wan host client 80"]);
        firewall.assert_finding(TrafficEffect::PermitSkipped, reason);
    }
}

/// Fails if inspected traffic is permitted without `--without-inspection`, by its own rule or a later one, or
/// if the lost profiles are not counted.
#[test]
fn inspection_is_dropped_only_on_request() {
    let text = device_config(&[policy_table(&[
        "lan wan staff all ALL; accept; utm-status enable; av-profile default; ips-sensor default",
        "dmz wan all all ALL; accept; utm-status enable; ips-sensor default",
        "lan wan all all ALL; accept; ssl-ssh-profile certificate-inspection",
    ])]);
    let firewall = ImportedFirewall::new(&text, &ImportOptions::default());
    firewall.assert_flows(
        &["lan wan 10.0.1.200 client 80"],
        &["lan wan host client 80", "dmz wan 10.0.2.9 client 80"],
    );
    firewall.assert_finding(TrafficEffect::ImportedAsDeny, "inspection");
    assert!(
        firewall.imported.general_remarks[0].contains("--without-inspection"),
        "{:?}",
        firewall.imported.general_remarks
    );
    let firewall = ImportedFirewall::new(
        &text,
        &ImportOptions { permit_without_inspection: true, ..ImportOptions::default() },
    );
    firewall.assert_flows(&["lan wan host client 80", "dmz wan 10.0.2.9 client 80"], &[]);
    firewall.assert_finding(TrafficEffect::NotImported, "inspection");
    let expected = "2 policies is now permitted without inspection. These security profiles were not \
        imported: antivirus (1), intrusion prevention (2)";
    assert!(
        firewall.imported.general_remarks[0].ends_with(expected),
        "{:?}",
        firewall.imported.general_remarks
    );
    let vpn = device_config(&[policy_table(&[
        "lan wan staff all ALL; action ipsec; vpntunnel branch",
        PERMIT_ALL,
    ])]);
    let firewall = ImportedFirewall::new(
        &vpn,
        &ImportOptions { permit_without_inspection: true, ..ImportOptions::default() },
    );
    firewall.assert_flows(&[], &["lan wan host client 80"]);
}

/// Fails if destination ports, source ports, protocols or ICMP types match differently than on the device,
/// with or without negation.
#[test]
fn service_matching_is_preserved() {
    let objects = [
        config_table(
            "firewall service custom",
            &[
                "db; tcp-portrange 5432 7000-7002:1-1023; udp-portrange 53",
                "gre; protocol IP; protocol-number 47",
                "echo; protocol ICMP; icmptype 8",
                "HTTP; tcp-portrange 8080",
                "NONE; tcp-portrange 0",
                "webproxy; proxy enable; protocol ALL; tcp-portrange 0-65535:0-65535",
            ],
        ),
        config_table(
            "firewall service group",
            &["some; member db gre echo", "more; member some HTTP NONE webproxy"],
        ),
    ];
    for negated in [false, true] {
        let policy =
            format!("lan wan all all more; accept{}", if negated { "; service-negate enable" } else { "" });
        let firewall = ImportedFirewall::from_tables(&[objects.concat(), policy_table(&[&policy])]);
        firewall.assert_complete();
        let timestamp = tidegate_rules::addr::icmp_query_port(1, 13);
        for (protocol, source, port, is_member) in [
            (TCP, 4000, 5432, true),
            (TCP, 900, 7002, true),
            (TCP, 4000, 7002, false),
            (TCP, 900, 7003, false),
            (UDP, 4000, 53, true),
            (TCP, 4000, 53, false),
            (TCP, 4000, 8080, true),
            (TCP, 4000, 80, false),
            (47, 0, 0, true),
            (50, 0, 0, false),
            (1, 7, ICMP_ECHO_PSEUDO_PORT, true),
            (1, 7, timestamp, false),
        ] {
            let is_permitted = firewall
                .evaluate_flow(("lan", "wan"), tuple(LAN_HOST_IP, CLIENT_IP, protocol, source, port))
                .is_some();
            assert_eq!(is_permitted, is_member != negated, "{protocol} {source} {port}");
        }
    }
    let narrow = config_table("firewall service custom", &["one; tcp-portrange 22; iprange 198.51.100.7"]);
    let firewall = ImportedFirewall::from_tables(&[narrow, policy_table(&["lan wan all all one; accept"])]);
    firewall.assert_flows(&[], &["lan wan host client 22"]);
    firewall.assert_finding(TrafficEffect::PermitSkipped, "set iprange");
}

/// Fails if a policy for one address family also matches the other.
#[test]
fn policies_match_only_their_address_family() {
    let objects = config_table("firewall address6", &["staff; ip6 fd00:1::/64"]);
    let old = policy_table(&["dmz wan all all ALL; accept"]).replace("firewall policy", "firewall policy6");
    let firewall = ImportedFirewall::from_tables(&[
        objects,
        policy_table(&["lan wan - - ALL; accept; srcaddr6 staff; dstaddr6 all"]),
        old,
    ]);
    firewall.assert_complete();
    firewall.assert_flows(
        &["lan wan fd00:1::5 2001:db8::1 80", "dmz wan fd00:2::5 2001:db8::1 80"],
        &["lan wan fd00:2::5 2001:db8::1 80", "lan wan host client 80", "dmz wan 10.0.2.9 client 80"],
    );
}

/// Fails if timeout, logging or reject settings are lost.
#[test]
fn timeout_log_and_reject_settings_are_imported() {
    let firewall = ImportedFirewall::from_tables(&[
        config_table("firewall service custom", &["db; tcp-portrange 5432; session-ttl 7200"]),
        policy_table(&[
            "lan dmz all all db; accept; session-ttl never; logtraffic all",
            "lan wan all all ALL; send-deny-packet enable",
        ]),
    ]);
    firewall.assert_complete();
    let file = parse_valid_policy(&firewall.imported);
    assert_eq!(
        (file.rules[0].session_ttl, file.rules[0].is_logging_enabled),
        (Some(ConfiguredIdleTimeout::Never), true)
    );
    assert_eq!((file.rules[1].action, file.rules[1].is_logging_enabled), (Action::Reject, false));
    assert!(firewall.imported.policy.contains("inactivity_timeout = 7200"), "{}", firewall.imported.policy);
}

/// Fails if a setting that affects traffic is silently skipped.
#[test]
fn unsupported_settings_are_reported() {
    for (extra_table, reason) in [
        (config_table("system something-new", &["1; intf wan"]), "system something-new"),
        (config_table("firewall central-snat-map", &["1; srcintf lan"]), "central NAT"),
        ("config system settings\nset central-nat enable\nend\n".to_owned(), "central-nat"),
        (config_table("firewall policy", &["1; tcp-mss-sender 1400"]), "tcp-mss-sender"),
    ] {
        let firewall = ImportedFirewall::from_tables(&[policy_table(&[PERMIT_ALL]), extra_table]);
        firewall.assert_finding(TrafficEffect::NotImported, reason);
        firewall.assert_flows(&["lan wan host client 80"], &[]);
    }
}
