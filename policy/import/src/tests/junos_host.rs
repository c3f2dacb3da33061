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

/// Imports a firewall whose zone `a` has a static address and whose zone `b` has a DHCP client. Both zones
/// admit `service`.
fn import_with_dhcp_uplink(service: &str, statement: &str) -> ImportResult {
    import_statements(&[
        ENABLE_IPV6,
        "interfaces ge-0/0/0 unit 0 family inet dhcp",
        "interfaces ge-0/0/1 unit 0 family inet address 10.0.1.1/24",
        "ZONE a interfaces ge-0/0/1.0",
        "ZONE b interfaces ge-0/0/0.0",
        &format!("ZONE a INBOUND system-services {service}"),
        &format!("ZONE b INBOUND system-services {service}"),
        statement,
    ])
}

const DHCP_SERVER: &str = "system services dhcp-local-server group g interface ge-0/0/1.0";

/// Fails if a DHCP server or relay is closed, or if it is opened to the zone of the DHCP client.
#[test]
fn dhcp_opens_only_where_it_is_served() {
    let (v4, v6): (&[&str], &[&str]) = (&["dhcp-server 0.0.0.0/0"], &["udp/547 ::/0"]);
    for (service, statement, expected) in [
        ("dhcp", DHCP_SERVER, v4),
        ("all", DHCP_SERVER, v4),
        ("dhcp", &format!("routing-instances r {DHCP_SERVER}"), v4),
        ("dhcp", "system services dhcp pool 10.0.1.0/24 router 10.0.1.1", v4),
        ("dhcp", "forwarding-options dhcp-relay group g interface ge-0/0/1.0", v4),
        ("bootp", "forwarding-options helpers bootp interface ge-0/0/1.0", v4),
        ("dhcpv6", "system services dhcp-local-server dhcpv6 group g interface ge-0/0/1.0", v6),
        ("dhcpv6", "forwarding-options dhcp-relay dhcpv6 group g interface ge-0/0/1.0", v6),
        ("dhcpv6", DHCP_SERVER, &[]),
        ("ping", DHCP_SERVER, &[]),
        ("dhcp", &format!("{DHCP_SERVER} exclude"), &[]),
        ("dhcp", "system services ssh", &[]),
    ] {
        let imported = import_with_dhcp_uplink(service, statement);
        let dhcp_services = |zone: &str| {
            let mut services: Vec<String> = zone_services(&imported, zone);
            services.retain(|name| name.starts_with("dhcp") || name.starts_with("udp/"));
            services
        };
        assert_eq!(dhcp_services("a"), expected, "{service}: {statement}");
        assert_eq!(dhcp_services("b"), [""; 0], "{service}: {statement}");
        let summary: String = imported.summary(true).to_string();
        assert!(!summary.contains("(zone b)"), "{summary}");
        assert!(statement.starts_with("forwarding") || imported.has_no_traffic_differences(), "{summary}");
    }
}

/// Fails if DHCP is opened on a guess or closed in silence, or if the zone of the DHCP client is reported.
#[test]
fn possible_dhcp_server_is_reported() {
    for statement in [
        "version 1",
        "system services dhcp-local-server group g interface all",
        "system services dhcp pool 10.9.0.0/24",
        "forwarding-options helpers bootp server 10.9.0.1\nset system services ssh",
    ] {
        let imported = import_with_dhcp_uplink("dhcp", statement);
        assert_eq!([zone_services(&imported, "a"), zone_services(&imported, "b")], [[""; 0]; 2]);
        assert_in_summary(&imported, "skipped: dhcp-server (zone a)\n");
    }
    assert_in_summary(&import_statements(&["ZONE a INBOUND system-services dhcp"]), "dhcp-server (zone a)");
}

#[test]
fn discard_filter_closes_dhcpv6() {
    let statements = "system services dhcp-local-server dhcpv6 group g interface ge-0/0/1.0
set interfaces ge-0/0/1 unit 0 family inet6 filter input f
set firewall family inet6 filter f term t from next-header udp
set firewall family inet6 filter f term t from destination-port 547
set firewall family inet6 filter f term t then discard
set firewall family inet6 filter f term rest then accept";
    let imported = import_with_dhcp_uplink("dhcpv6", statements);
    assert_eq!(zone_services(&imported, "a"), [""; 0]);
    assert_in_summary(&imported, "became deny rules");
    assert_in_summary(&imported, "skipped: udp/547 over IPv6 (zone a)");
}

/// Fails if a service without a Tidegate name is closed in silence, or if `all` reports daemons that do not run.
#[test]
fn services_without_equivalent_are_reported() {
    let cases: [(&[&str], &[&str]); 7] = [
        (&["ZONE a INBOUND system-services netconf"], &["netconf (zone a)"]),
        (&["ZONE a interfaces ge-0/0/1.0 INBOUND protocols rip"], &["rip (zone a)"]),
        (&["ZONE a INBOUND system-services any-service"], &["any-service (zone a)"]),
        (&["ZONE a INBOUND system-services all", "system services netconf ssh"], &["netconf (zone a)"]),
        (&["ZONE a INBOUND protocols all", "protocols rip group g"], &["rip (zone a)"]),
        (
            &["ZONE a INBOUND protocols all", "protocols rip group g", "ZONE a INBOUND protocols rip except"],
            &[],
        ),
        (&["ZONE a INBOUND protocols all", "ZONE a INBOUND system-services all"], &[]),
    ];
    for (statements, expected) in cases {
        let imported = import_statements(&[statements, &["system services ssh"]].concat());
        let reported: Vec<&String> = imported.findings.iter().flat_map(|it| &it.affected_rules).collect();
        assert_eq!(reported, expected, "{statements:?}");
    }
}
