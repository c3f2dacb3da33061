//! FortiOS: policies, zones, addresses and services.

use super::device::{policies, *};
use super::*;
use tidegate_rules::addr::ICMP_ECHO_PORT;

const REST: &str = "lan wan all all ALL; accept";

/// Fails if the action defaults to accept, a disabled policy matches, an interface pair is lost, or IPv6 is
/// implicitly permitted.
#[test]
fn policies_decide_in_their_order() {
    let it = Firewall::of(&[policies(&[
        "lan wan all all HTTP; status disable",
        "lan wan staff all SSH",
        "lan,dmz wan all all SSH,HTTP; accept",
        "any dmz admin server ALL; accept",
        "wan lan all all ALL; accept; status disable",
    ])]);
    it.is_exact();
    it.assert(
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
    assert_eq!(checked(&it.imported).rules.iter().filter(|rule| !rule.enabled).count(), 2);
}

/// Fails if a zone's interfaces become separate zones, or if intrazone traffic ignores the `intrazone`
/// setting.
#[test]
fn a_zone_is_open_within_only_if_it_says_so() {
    let zones = table("system zone", &["in; interface lan dmz; intrazone allow", "out; interface wan"]);
    let it = Firewall::of(&[zones.clone(), policies(&["in in all all SSH", "in out all all ALL; accept"])]);
    it.is_exact();
    it.assert(
        &["in in host 10.0.2.9 80", "in out host client 1"],
        &["in in host 10.0.2.9 22", "out out client admin 80"],
    );
    let it = Firewall::of(&[zones, policies(&["lan out all all ALL; accept"])]);
    it.assert(&[], &["in out 10.0.2.9 client 1"]);
    it.names(Effect::LeftOut, "only some interfaces");
    let sdwan =
        format!("config system sdwan\nset status enable\n{}end\n", table("members", &["1; interface wan"]));
    let it = Firewall::of(&[sdwan, policies(&["lan virtual-wan-link all all ALL; accept; nat enable"])]);
    assert_eq!(it.leaves("lan virtual-wan-link host client 1"), "group");
}

/// Fails if a range, wildcard, exclusion or negation matches different addresses than on the device.
#[test]
fn addresses_are_the_same() {
    let objects = [
        table(
            "firewall address",
            &[
                "10.0.1.20; type iprange; start-ip 10.0.1.20; end-ip 10.0.1.22",
                "odd; type wildcard; wildcard 10.0.0.9 255.255.0.255",
            ],
        ),
        table(
            "firewall addrgrp",
            &["inner; member staff; exclude enable; exclude-member 10.0.1.20", "outer; member inner odd"],
        ),
    ];
    for negated in [false, true] {
        let policy = format!(
            "lan wan outer all ALL; accept; srcaddr-negate {}",
            if negated { "enable" } else { "disable" }
        );
        let it = Firewall::of(&[objects.concat(), policies(&[&policy])]);
        it.is_exact();
        for (host, is_in) in [
            ("1.19", true),
            ("1.20", false),
            ("1.22", false),
            ("1.23", true),
            ("1.128", false),
            ("77.9", true),
            ("77.8", false),
        ] {
            assert_eq!(
                it.reaches(&format!("lan wan 10.0.{host} client 1")).is_some(),
                is_in != negated,
                "{host}"
            );
        }
        it.assert(&[], &["lan wan fd00::1 2001:db8::1 80"]);
    }
}

/// Fails if an unsupported construct widens a permit or narrows a deny, including inside a negation or an
/// exclusion.
#[test]
fn what_is_not_known_narrows_a_permit_and_widens_a_deny() {
    let group = table("firewall addrgrp", &["most; member all; exclude enable; exclude-member site"]);
    let it = Firewall::of(&[policies(&["lan wan all site,admin ALL; accept"])]);
    it.assert(&["lan wan host admin 1"], &["lan wan host client 1"]);
    it.names(Effect::PermitsLess, "type fqdn");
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
        let permit = Firewall::of(&[group.clone(), policies(&[&format!("{policy}; accept")])]);
        permit.assert(&[], &["lan wan host client 80"]);
        permit.names(Effect::LeftOut, reason);
        let deny = Firewall::of(&[group.clone(), policies(&[policy, REST])]);
        deny.assert(&[], &["lan wan host client 80"]);
        deny.names(Effect::DeniesMore, reason);
    }
}

/// Fails if a permit that depends on a schedule, a captive portal or policy-based NGFW mode becomes
/// unconditional.
#[test]
fn conditions_outside_of_a_policy_count() {
    let open = device(&[policies(&[REST])]);
    for (text, reason) in [
        (open.replace("\"always\"", "\"office\""), "schedule office"),
        (open.clone() + &table("firewall schedule recurring", &["always; day monday"]), "schedule always"),
        (
            open.clone() + &table("system interface", &["lan; security-mode captive-portal"]),
            "requires hosts to authenticate",
        ),
        (open.clone() + "config system settings\nset ngfw-mode policy-based\nend\n", "ngfw-mode"),
    ] {
        let it = Firewall::new(&text, &Options::default());
        it.assert(&[], &["lan wan host client 80"]);
        it.names(Effect::LeftOut, reason);
    }
}

/// Fails if inspected traffic is permitted without `--without-inspection`, by its own rule or a later one, or
/// if the lost profiles are not counted.
#[test]
fn inspection_is_dropped_only_when_asked() {
    let text = device(&[policies(&[
        "lan wan staff all ALL; accept; utm-status enable; av-profile default; ips-sensor default",
        "dmz wan all all ALL; accept; utm-status enable; ips-sensor default",
        "lan wan all all ALL; accept; ssl-ssh-profile certificate-inspection",
    ])]);
    let it = Firewall::new(&text, &Options::default());
    it.assert(&["lan wan 10.0.1.200 client 80"], &["lan wan host client 80", "dmz wan 10.0.2.9 client 80"]);
    it.names(Effect::DeniesInstead, "inspection");
    assert!(it.imported.remarks[0].contains("--without-inspection"), "{:?}", it.imported.remarks);
    let it = Firewall::new(&text, &Options { without_inspection: true, ..Options::default() });
    it.assert(&["lan wan host client 80", "dmz wan 10.0.2.9 client 80"], &[]);
    it.names(Effect::Missing, "inspection");
    let said = "2 policies is now permitted without inspection. These security profiles were not \
        imported: antivirus (1), intrusion prevention (2)";
    assert!(it.imported.remarks[0].ends_with(said), "{:?}", it.imported.remarks);
    let vpn = device(&[policies(&["lan wan staff all ALL; action ipsec; vpntunnel branch", REST])]);
    let it = Firewall::new(&vpn, &Options { without_inspection: true, ..Options::default() });
    it.assert(&[], &["lan wan host client 80"]);
}

/// Fails if destination ports, source ports, protocols or ICMP types match differently than on the device,
/// with or without negation.
#[test]
fn services_are_the_same() {
    let objects = [
        table(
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
        table(
            "firewall service group",
            &["some; member db gre echo", "more; member some HTTP NONE webproxy"],
        ),
    ];
    for negated in [false, true] {
        let policy =
            format!("lan wan all all more; accept{}", if negated { "; service-negate enable" } else { "" });
        let it = Firewall::of(&[objects.concat(), policies(&[&policy])]);
        it.is_exact();
        let timestamp = tidegate_rules::addr::icmp_query_port(1, 13);
        for (protocol, source, port, is_in) in [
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
            (1, 7, ICMP_ECHO_PORT, true),
            (1, 7, timestamp, false),
        ] {
            let passes = it.arrives(("lan", "wan"), tuple(HOST, CLIENT, protocol, source, port)).is_some();
            assert_eq!(passes, is_in != negated, "{protocol} {source} {port}");
        }
    }
    let narrow = table("firewall service custom", &["one; tcp-portrange 22; iprange 198.51.100.7"]);
    let it = Firewall::of(&[narrow, policies(&["lan wan all all one; accept"])]);
    it.assert(&[], &["lan wan host client 22"]);
    it.names(Effect::LeftOut, "set iprange");
}

/// Fails if a policy for one address family also matches the other.
#[test]
fn ipv6_has_its_own_addresses() {
    let objects = table("firewall address6", &["staff; ip6 fd00:1::/64"]);
    let old = policies(&["dmz wan all all ALL; accept"]).replace("firewall policy", "firewall policy6");
    let it =
        Firewall::of(&[objects, policies(&["lan wan - - ALL; accept; srcaddr6 staff; dstaddr6 all"]), old]);
    it.is_exact();
    it.assert(
        &["lan wan fd00:1::5 2001:db8::1 80", "dmz wan fd00:2::5 2001:db8::1 80"],
        &["lan wan fd00:2::5 2001:db8::1 80", "lan wan host client 80", "dmz wan 10.0.2.9 client 80"],
    );
}

/// Fails if timeout, logging or reject settings are lost.
#[test]
fn settings_come_along() {
    let it = Firewall::of(&[
        table("firewall service custom", &["db; tcp-portrange 5432; session-ttl 7200"]),
        policies(&[
            "lan dmz all all db; accept; session-ttl never; logtraffic all",
            "lan wan all all ALL; send-deny-packet enable",
        ]),
    ]);
    it.is_exact();
    let file = checked(&it.imported);
    assert_eq!((file.rules[0].session_ttl, file.rules[0].log), (Some(Ttl::Never), true));
    assert_eq!((file.rules[1].action, file.rules[1].log), (Action::Reject, false));
    assert!(it.imported.policy.contains("inactivity_timeout = 7200"), "{}", it.imported.policy);
}

/// Fails if a setting that affects traffic is silently skipped.
#[test]
fn what_is_not_here_is_named() {
    for (more, reason) in [
        (table("firewall something-new", &["1; intf wan"]), "firewall something-new"),
        (table("firewall central-snat-map", &["1; srcintf lan"]), "central NAT"),
        ("config system settings\nset central-nat enable\nend\n".to_owned(), "central-nat"),
        (table("firewall policy", &["1; tcp-mss-sender 1400"]), "tcp-mss-sender"),
    ] {
        let it = Firewall::of(&[policies(&[REST]), more]);
        it.names(Effect::Missing, reason);
        it.assert(&["lan wan host client 80"], &[]);
    }
}
