//! Imports keep the source's idle timeouts and TCP resets, or report the difference.

use super::fortios::device::{UDP, config_table, policy_table};
use super::*;
use tidegate_rules::timeouts::TimeoutClass;

const PERMIT_ALL: &str = "a b all all ALL; accept";

fn timeout_class(fixture: &Fixture, protocol: u8, port: u16) -> TimeoutClass {
    fixture.timeout_class(&tuple("10.0.1.5", "198.51.100.9", protocol, 40_000, port))
}

/// Asserts that the import has no findings, and that each protocol and port has the given timeout in seconds.
#[track_caller]
fn assert_timeouts(imported: &ImportResult, expected: &[(u8, u16, u64)]) {
    assert!(imported.has_no_traffic_differences(), "{:?}", imported.findings);
    let fixture = Fixture::new(&imported.policy);
    for &(protocol, port, seconds) in expected {
        assert_eq!(
            timeout_class(&fixture, protocol, port).timeout_ms,
            Some(seconds * 1000),
            "{protocol}/{port}"
        );
    }
}

fn tcp_rst_by_rule(imported: &ImportResult) -> Vec<bool> {
    assert!(imported.has_no_traffic_differences(), "{:?}", imported.findings);
    parse_valid_policy(imported).rules.iter().map(|rule| rule.tcp_rst).collect()
}

fn import_fortios(settings: &str, policies: &[&str]) -> ImportResult {
    let text =
        format!("{settings}{}{}", config_table("system interface", &["a", "b"]), policy_table(policies));
    import(Vendor::FortiOs, &text, &ImportOptions::default()).unwrap()
}

fn global(setting: &str) -> String {
    format!("config system global\nset {setting}\nend\n")
}

#[test]
fn junos_timeouts_apply_to_any_application() {
    let text = junos_policies(&[["out", "any", "any", "any", "permit"]])
        + "set applications application junos-ssh inactivity-timeout 86400\n\
           set applications application junos-telnet term t1 inactivity-timeout 7200\n\
           set applications application junos-stun inactivity-timeout 900\n\
           set applications application junos-ldap inactivity-timeout 7200\n\
           set applications application junos-h323 inactivity-timeout 60\n\
           set applications application junos-udp-any inactivity-timeout 10\n";
    let imported = import_junos(&text);
    assert_timeouts(&imported, &[(50, 0, 1800), (132, 9, 1800), (TCP, 443, 1800), (UDP, 53, 60)]);
    assert_timeouts(&imported, &[(TCP, 22, 86_400), (TCP, 23, 7200), (UDP, 3479, 900), (UDP, 22, 60)]);
    assert_timeouts(&imported, &[(TCP, 389, 7200), (TCP, 1720, 60)]);
}

#[test]
fn junos_tcp_rst_follows_source_zone() {
    let policies =
        junos_policies(&[["no", "any", "any", "junos-ssh", "deny"], ["out", "any", "any", "any", "permit"]]);
    for (zone, expected) in [("a", [false, true, true]), ("b", [false, false, true])] {
        let imported = import_junos(&format!(
            "{policies}set security policies default-policy permit-all\n\
             set security zones security-zone {zone} tcp-rst\n"
        ));
        assert_eq!(tcp_rst_by_rule(&imported), expected);
        assert!(imported.not_imported.is_empty(), "{:?}", imported.not_imported);
    }
}

#[test]
fn junos_no_syn_check_gets_no_resets() {
    let text = junos_policies(&[["out", "any", "any", "any", "permit"]])
        + "set security zones security-zone a tcp-rst\nset security flow tcp-session no-syn-check\n";
    assert_eq!(tcp_rst_by_rule(&import_junos(&text)), [false]);
}

#[test]
fn fortios_udp_timer_keeps_dns_displaceable() {
    for (settings, udp_s, dns_s) in [
        (String::new(), 180, 60),
        (global("udp-idle-timer 600"), 600, 60),
        (global("udp-idle-timer 30"), 30, 30),
    ] {
        for policies in [&[PERMIT_ALL][..], &["a b all all DNS; accept", PERMIT_ALL]] {
            let imported = import_fortios(&settings, policies);
            assert_timeouts(&imported, &[(UDP, 5060, udp_s), (UDP, 53, dns_s), (TCP, 53, 3600)]);
            let fixture = Fixture::new(&imported.policy);
            assert!(!fixture.policy.is_udp_timeout_lengthened(&timeout_class(&fixture, UDP, 53)));
            assert_eq!(imported.summary(false).to_string().contains("UDP port 53"), udp_s != dns_s);
            assert!(!unimported_lines(&imported).contains(&2));
        }
    }
}

/// Fails if the entry for DNS overrides an entry of the source, or reuses its ID.
#[test]
fn fortios_port_entries_keep_precedence() {
    for (entry, dns_s) in
        [("1; protocol 17", 300), ("1; start-port 50; end-port 53", 300), ("1; protocol 6", 60)]
    {
        let settings = format!("config system session-ttl\n{}end\n", config_table("port", &[entry]));
        assert_timeouts(&import_fortios(&settings, &[PERMIT_ALL]), &[(UDP, 53, dns_s)]);
    }
}

#[test]
fn fortios_service_timer_affects_only_udp() {
    let service = "vpn; tcp-portrange 1194; udp-portrange 1194; session-ttl 7200; udp-idle-timer 900";
    let settings = config_table("firewall service custom", &[service]);
    let policies = ["a b all all vpn; accept"];
    assert_timeouts(&import_fortios(&settings, &policies), &[(UDP, 1194, 900), (TCP, 1194, 7200)]);
    assert_in_summary(
        &import_fortios(&settings.replace("900", "x"), &policies),
        "`udp-idle-timer` is ignored",
    );
}

#[test]
fn fortios_changed_tcp_timers_are_converted() {
    for (setting, expected, is_exact) in [
        ("tcp-halfopen-timer 60", "[tcp]\ninitial_timeout = 60\n", true),
        ("tcp-halfclose-timer 300", "[tcp]\ntime_wait = 300\nhalf_close_time_wait = true\n", true),
        ("tcp-halfopen-timer 10", "[timeouts]", true),
        ("tcp-halfclose-timer 120", "[timeouts]", true),
        ("tcp-halfclose-timer 601", "[timeouts]", false),
    ] {
        let imported = import_fortios(&global(setting), &[PERMIT_ALL]);
        parse_valid_policy(&imported);
        assert!(imported.policy.starts_with(expected), "{}", imported.policy);
        assert_eq!(imported.has_no_traffic_differences(), is_exact, "{setting}");
    }
}

#[test]
fn fortios_resets_apply_only_to_permits() {
    let policies = [
        "a b all all FTP; timeout-send-rst enable",
        "a b all all SSH; accept; timeout-send-rst enable",
        PERMIT_ALL,
    ];
    assert_eq!(tcp_rst_by_rule(&import_fortios("", &policies)), [false, true, false]);
    let imported = import_fortios(&global("reset-sessionless-tcp enable"), &policies);
    assert_eq!(tcp_rst_by_rule(&imported), [false, true, true]);
}

#[test]
fn conntrack_timeouts_are_only_a_remark() {
    let text = "*filter\n:FORWARD DROP [0:0]\n-A FORWARD -i eth1 -j ACCEPT\nCOMMIT\n";
    let imported = import(Vendor::Iptables, text, &ImportOptions::default()).unwrap();
    assert!(imported.general_remarks.iter().any(|remark| remark.contains("five days")));
    assert!(!imported.policy.contains("[timeouts]"));
}
