//! Junos: access to the firewall itself.

use super::*;

const ENABLE_IPV6: &str = "security forwarding-options family inet6 mode flow-based";
const ALLOW_SSH: &str = "ZONE a INBOUND system-services ssh";

fn import_statements(statements: &[&str]) -> ImportResult {
    let text: String = statements.iter().map(|statement| format!("set {statement}\n")).collect();
    let text =
        text.replace("ZONE", "security zones security-zone").replace("INBOUND", "host-inbound-traffic");
    import_junos(&(text + &junos_policies(&[["rest", "any", "any", "any", "permit"]])))
}

fn services_of_zone_a(statements: &[&str]) -> Vec<String> {
    zone_services(&import_statements(statements), "a")
}

#[test]
fn no_host_inbound_traffic_opens_nothing() {
    let imported = import_statements(&["ZONE a interfaces ge-0/0/0.0"]);
    assert_eq!([zone_services(&imported, "a"), zone_services(&imported, "b")], [[""; 0]; 2]);
    assert_in_summary(&imported, "No zone allows SSH");
}

#[test]
fn services_keep_their_address_family() {
    assert_eq!(services_of_zone_a(&[ALLOW_SSH]), ["ssh 0.0.0.0/0"]);
    assert_eq!(
        services_of_zone_a(&[ENABLE_IPV6, ALLOW_SSH, "ZONE a INBOUND protocols ospf3"]),
        ["ospf ::/0", "ssh"]
    );
}

#[test]
fn except_removes_a_service() {
    let statements = [ENABLE_IPV6, "ZONE a INBOUND protocols all", "ZONE a INBOUND protocols bgp except"];
    assert_eq!(services_of_zone_a(&statements), ["bfd", "ospf", "pim", "vrrp"]);
}

#[test]
fn interface_list_narrows_the_zone() {
    let statements = [
        ENABLE_IPV6,
        ALLOW_SSH,
        "ZONE a INBOUND system-services ping",
        "ZONE a interfaces ge-0/0/1.0",
        "ZONE a interfaces ge-0/0/2.0 INBOUND system-services ping",
    ];
    assert_eq!(services_of_zone_a(&statements), ["ping"]);
}

#[test]
fn filters_and_host_policies_close_services() {
    let cases: [(&str, &[&str]); 11] = [
        ("interfaces lo0 unit 0 family inet filter input f", &["ssh ::/0"]),
        ("interfaces lo0 unit 0 family inet6 filter input-list [ f g ]", &["ssh 0.0.0.0/0"]),
        ("interfaces lo0 unit 0 family inet filter output f", &["ssh ::/0"]),
        ("interfaces ge-0/0/0 unit 0 family inet filter input f", &["ssh ::/0"]),
        ("interfaces ge-0/0/1 unit 0 family inet filter input f", &["ssh"]),
        ("interfaces interface-range r unit 0 family inet filter input f", &["ssh ::/0"]),
        ("security policies from-zone a to-zone junos-host policy p then deny", &[]),
        ("security policies from-zone a to-zone junos-host policy p then permit", &["ssh"]),
        ("security policies from-zone b to-zone junos-host policy p then deny", &["ssh"]),
        ("security policies global policy p match to-zone junos-host", &[]),
        ("security policies global policy p match from-zone b to-zone junos-host", &["ssh"]),
    ];
    for (statement, expected) in cases {
        let imported = import_statements(&[
            ENABLE_IPV6,
            ALLOW_SSH,
            "ZONE a interfaces ge-0/0/0.0",
            "ZONE b interfaces ge-0/0/1.0",
            statement,
        ]);
        assert_eq!(zone_services(&imported, "a"), expected, "{statement}");
        if expected != ["ssh"] {
            assert_in_summary(&imported, "skipped: ssh over IPv");
        }
    }
}

/// Fails if `NAME.UNIT` is read differently from `NAME unit UNIT`, or if a zone's reference loses its dot.
#[test]
fn abbreviated_units_keep_their_filters() {
    for (lines, expected) in [
        ("interfaces lo0.0 FILTER", "ssh ::/0"),
        ("interfaces ge-0/0/0.7 FILTER", "ssh ::/0"),
        ("interfaces fxp0.0 FILTER", "ssh"),
        ("groups g interfaces lo0.0 FILTER\nset apply-groups g", "ssh ::/0"),
        (
            "groups g interfaces <lo*.0> FILTER\nset apply-groups g\nset interfaces lo0.0 family inet",
            "ssh ::/0",
        ),
        ("version 1\nedit interfaces lo0.0\nset FILTER\ntop", "ssh ::/0"),
        ("interfaces lo0 unit 0 FILTER\ndelete interfaces lo0.0", "ssh"),
        ("interfaces lo0 unit 0 FILTER\ndeactivate interfaces lo0.0", "ssh"),
    ] {
        let lines = lines.replace("FILTER", "family inet filter input f");
        let statements = [ENABLE_IPV6, ALLOW_SSH, "ZONE a interfaces ge-0/0/0.7", &lines];
        assert_eq!(services_of_zone_a(&statements), [expected], "{lines}");
    }
}
