//! Junos: checks that no statement is silently skipped.

use super::*;

const PERMIT_ALL: [&str; 5] = ["rest", "any", "any", "any", "permit"];

/// Imports a configuration that has `statement` on line 1.
fn import_statement(statement: &str) -> ImportResult {
    import_junos(&format!(
        "set {statement}\nset security zones security-zone a interfaces ge-0/0/0.0\n{}",
        junos_policies(&[PERMIT_ALL])
    ))
}

/// Fails if a statement that affects traffic, or an unknown statement, is not reported with its line number.
#[test]
fn significant_and_unknown_statements_are_reported() {
    let unknown = [
        "security nat",
        "security nat source",
        "security nat source pool p",
        "security nat source pool p port",
        "security nat destination pool p",
        "security nat static rule-set s",
        "security nat proxy-arp interface ge-0/0/0.0",
        "security zones",
        "security zones security-zone a",
        "security zones security-zone a host-inbound-traffic",
        "security zones security-zone a interfaces ge-0/0/0.0",
        "security address-book global",
        "security address-book global address-set s",
        "applications",
        "applications application-set s",
        "interfaces ge-0/0/0",
        "interfaces ge-0/0/0 unit 0",
        "interfaces ge-0/0/0 unit 0 family inet",
        "interfaces interface-range r unit 0 family inet6",
    ];
    let known = [
        ("security nat proxy-ndp interface ge-0/0/0.0 address 2001:db8::1/128", "proxy-ndp"),
        ("security nat source pool p port no-translation", "no-translation"),
        ("interfaces ge-0/0/0 disable", "is disabled"),
        ("interfaces ge-0/0/0 unit 0 family inet rpf-check mode loose", "rpf-check"),
        ("interfaces lo0 unit 0 family inet filter input own", "lo0"),
        ("applications application x protocol udp application-protocol sip", "sip"),
        ("applications application x protocol udp inactivity-timeout soon", "soon"),
    ];
    let unknown = unknown.map(|hierarchy| (format!("{hierarchy} novelty on"), "`novelty`"));
    for (statement, expected) in
        unknown.into_iter().chain(known.map(|(text, expected)| (text.to_owned(), expected)))
    {
        let imported = import_statement(&statement);
        let is_reported = imported.findings.iter().any(|it| it.line == 1 && it.reason.contains(expected));
        assert!(is_reported && unimported_lines(&imported).contains(&1), "{statement}: {imported:#?}");
    }
}

/// Fails if a statement with no effect on traffic makes the import incomplete, or counts as imported.
#[test]
fn harmless_statements_are_only_listed() {
    for statement in [
        "security nat traceoptions flag all",
        "security nat source pool-utilization-alarm raise-threshold 90",
        "security zones security-zone a application-tracking",
        "interfaces ge-0/0/0 gigether-options redundant-parent reth0",
        "interfaces ge-0/0/9 disable",
    ] {
        let imported = import_statement(statement);
        assert!(
            imported.has_no_traffic_differences() && unimported_lines(&imported).contains(&1),
            "{statement}: {imported:#?}"
        );
    }
}

/// Fails if a wildcard address matches different hosts than in the original, or if the expansion limit
/// changes.
#[test]
fn wildcards_expand_to_prefixes() {
    let import_wildcard = |wildcard: &str| {
        let address_book =
            format!("set security address-book global address w wildcard-address {wildcard}\n");
        import_junos(&(address_book + &junos_policies(&[["p", "any", "w", "any", "permit"]])))
    };
    let imported = import_wildcard("10.0.7.64/255.0.255.192");
    let is_permitted = |host: &str| !permitted_ports(&imported, ("192.0.2.9", host), &[80]).is_empty();
    assert_eq!(
        ["10.0.7.64", "10.255.7.127", "10.3.7.128", "10.3.8.64"].map(is_permitted),
        [true, true, false, false]
    );
    let count = |wildcard| {
        parse_valid_policy(&import_wildcard(wildcard)).address_sets.first().map(|set| set.prefixes.len())
    };
    let wildcards =
        ["10.0.0.1/255.240.0.255", "10.0.0.1/255.224.0.255", "10.0.0.1/0.0.0.0", "10.0.0.1/255.255.255.255"];
    assert_eq!(wildcards.map(count), [Some(4096), None, Some(1), Some(1)]);
    assert!(
        imported.has_no_traffic_differences() && !import_wildcard(wildcards[1]).has_no_traffic_differences()
    );
}

/// Fails if only the first of several ranges is denied.
#[test]
fn address_includes_all_its_ranges() {
    let range = "set security address-book global address r range-address";
    let address_book = format!("{range} 10.0.0.1 to 10.0.0.2\n{range} 10.0.0.8 to 10.0.0.9\n");
    let imported =
        import_junos(&(address_book + &junos_policies(&[["no", "any", "r", "any", "deny"], PERMIT_ALL])));
    assert!(permitted_ports(&imported, ("192.0.2.9", "10.0.0.9"), &[80]).is_empty());
}

/// Fails if `junos-ping` permits more than echo requests, or denies less than all of ICMP.
#[test]
fn junos_ping_permits_echo_denies_all_icmp() {
    let is_permitted = |rules: &[[&str; 5]]| {
        let fixture = Fixture::new(&import_junos(&junos_policies(rules)).policy);
        let timestamp = 0xff0d;
        let query = |kind| {
            fixture.evaluate("a", "b", &tuple("10.0.0.1", "10.0.0.2", 1, 7, kind)).action == Action::Permit
        };
        [tidegate_rules::addr::ICMP_ECHO_PSEUDO_PORT, timestamp].map(query)
    };
    assert_eq!(is_permitted(&[PERMIT_ALL]), [true, true]);
    assert_eq!(is_permitted(&[["p", "any", "any", "junos-ping", "permit"]]), [true, false]);
    assert_eq!(is_permitted(&[["p", "any", "any", "junos-ping", "deny"], PERMIT_ALL]), [false, false]);
}

/// Fails if the summary truncates the list of skipped rules.
#[test]
fn summary_lists_every_skipped_rule() {
    let names: Vec<_> = (0..40).map(|i| [format!("p{i}"), format!("gone-{}", i % 8)]).collect();
    let entries: Vec<_> =
        names.iter().map(|[name, address]| [name.as_str(), address, "any", "any", "permit"]).collect();
    let summary = import_junos(&junos_policies(&entries)).summary(false).to_string();
    assert!(names.iter().all(|[name, _]| summary.contains(&format!(" {name} (a to b)"))), "{summary}");
}

/// Fails if an interface silently loses a service because Tidegate has only one service list per zone.
#[test]
fn lost_interface_services_are_reported() {
    let imported = import_statement(
        "security zones security-zone a interfaces ge-0/0/1.0 host-inbound-traffic system-services ssh",
    );
    assert!(imported.findings.iter().any(|it| it.line == 1 && it.reason.ends_with(": ssh")), "{imported:#?}");
}
