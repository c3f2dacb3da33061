//! Junos: the semantics of security policies.

use super::*;
use tidegate_rules::{Alg, ConfiguredIdleTimeout};

const PERMIT_ALL: [&str; 5] = ["rest", "any", "any", "any", "permit"];
const FLOW_ADDRESSES: (&str, &str) = ("10.0.0.9", "192.0.2.10");

/// Fails if a flow setting is mapped to the wrong key or silently dropped.
#[test]
fn flow_settings_are_imported() {
    let text = "\
set security flow tcp-session rst-invalidate-session
set security flow tcp-session fin-invalidate-session
set security flow tcp-session no-syn-check
set security flow tcp-session no-sequence-check
set security flow tcp-session tcp-initial-timeout 30
set security flow tcp-session tcp-initial-timeout 40
set security flow tcp-session time-wait-state session-timeout 60
set security flow tcp-session time-wait-state apply-to-half-close-state
set security flow tcp-mss all-tcp mss 1350
set security flow aging early-ageout 30
set security flow aging high-watermark 90
set security flow aging low-watermark 70
set security flow aging mid-watermark 80
set system host-name fw";
    let imported = import_junos(text);
    assert_eq!((imported.lines_imported, unimported_lines(&imported)), (12, vec![13, 14]), "{imported:#?}");
    assert!(imported.has_no_traffic_differences());
    let file = parse_valid_policy(&imported);
    assert!(file.tcp.rst_invalidate && file.tcp.fin_invalidate && file.tcp.half_close_time_wait);
    assert!(!file.tcp.syn_check);
    assert_eq!(file.tcp.initial_timeout_s, 40);
    let aging = &file.aging;
    assert_eq!((aging.high_watermark, aging.low_watermark, aging.early_ageout_s), (90, 70, 30));
    for key in ["sequence_check = false", "all_tcp = 1350", "time_wait = 60"] {
        assert!(imported.policy.contains(key), "{key}: {}", imported.policy);
    }
}

/// Fails if a rule loses a match condition, its position, its log flag, its action or its inactive state.
#[test]
fn policies_become_rules() {
    let text = r#"
set security address-book global address web-1 192.0.2.10/32
set security address-book global address web-2 192.0.2.11/32
set security address-book global address-set web address web-1 address web-2
set security address-book global address lab range-address 10.0.0.4 to 10.0.0.11
set applications application pg protocol tcp destination-port 5432 inactivity-timeout never
set security policies global policy last match source-address any destination-address any application any
set security policies global policy last then deny
set security policies from-zone a to-zone b policy web match source-address any destination-address web
set security policies from-zone a to-zone b policy web match application [ junos-http junos-dns-udp ]
set security policies from-zone a to-zone b policy web then permit
set security policies from-zone a to-zone b policy web then log session-close
set security policies from-zone a to-zone b policy db description "the \"old\" one"
set security policies from-zone a to-zone b policy db match source-address lab destination-address any-ipv4
set security policies from-zone a to-zone b policy db match application pg
set security policies from-zone a to-zone b policy db then reject
deactivate security policies from-zone a to-zone b policy db
set security policies default-policy permit-all
"#;
    let imported = import_junos(text);
    let file = parse_valid_policy(&imported);
    let names: Vec<_> =
        file.rules.iter().map(|r| (&*r.name, r.action, r.is_logging_enabled, r.enabled)).collect();
    let expected = [
        ("web", Action::Permit, true, true),
        ("db", Action::Reject, false, false),
        ("last", Action::Deny, false, true),
        ("default-policy", Action::Permit, false, true),
    ];
    assert_eq!(names, expected);
    for part in [
        r#"prefixes = ["192.0.2.10/32", "192.0.2.11/32"]"#,
        r#"prefixes = ["10.0.0.4/30", "10.0.0.8/30"]"#,
        r#"application = ["http", "junos-dns-udp"]"#,
        r#"inactivity_timeout = "never""#,
        r#"description = 'the "old" one'"#,
    ] {
        assert!(imported.policy.contains(part), "{part}: {}", imported.policy);
    }
    assert!(imported.has_no_traffic_differences(), "{:#?}", imported.findings);
    assert!(imported.not_imported.is_empty(), "{:#?}", imported.not_imported);
}

/// Fails if a partly unsupported deny is skipped, or denies less than the original.
#[test]
fn partly_unsupported_deny_is_widened() {
    let objects = "\
set security address-book global address site dns-name example.com
set security address-book global address net 203.0.113.0/24
set security address-book global address odd wildcard-address 192.0.0.10/255.0.0.255
set security address-book global address-set bad address site address net
set applications application rpc protocol tcp rpc-program-number 100003
";
    let cases = [
        (["no", "any", "bad", "any", "deny"], vec![], "host name"),
        (["no", "any", "any", "[ junos-telnet nothing-such ]", "deny"], vec![], "nothing-such"),
        (["no", "any", "any", "[ junos-telnet rpc ]", "reject"], vec![], "rpc-program-number"),
        (["no", "any", "odd", "any", "deny"], vec![], "wildcard"),
        (["no", "any", "any", "junos-telnet", "deny"], vec![80], ""),
    ];
    for (deny, open_ports, expected) in cases {
        let imported = import_junos(&(objects.to_owned() + &junos_policies(&[deny, PERMIT_ALL])));
        assert_eq!(
            permitted_ports(&imported, FLOW_ADDRESSES, &[23, 80]),
            open_ports,
            "{deny:?}\n{}",
            imported.policy
        );
        let findings = imported.findings.iter().map(|f| &*f.reason).collect::<Vec<_>>();
        assert_eq!(findings.len(), usize::from(!expected.is_empty()), "{findings:?}");
        // The other denies do not cover UDP or all destinations, so they do not shadow the permit.
        let covers_all = ["host name", "nothing-such"].contains(&expected);
        let is_reported =
            imported.general_remarks.iter().any(|remark| remark.contains("shadow these later permit rules"));
        assert_eq!(is_reported, covers_all, "{expected}: {:?}", imported.general_remarks);
        assert!(findings.iter().all(|reason| reason.contains(expected)), "{findings:?}");
        assert!(
            imported
                .findings
                .iter()
                .all(|f| f.affected_rules == ["no (a to b)"] && f.effect == TrafficEffect::DeniesMore)
        );
    }
    // The deny is widened only to the prefix that encloses the wildcard.
    let wildcard_deny = import_junos(
        &(objects.to_owned() + &junos_policies(&[["no", "any", "odd", "any", "deny"], PERMIT_ALL])),
    );
    assert_eq!(permitted_ports(&wildcard_deny, ("10.0.0.9", "198.51.100.1"), &[80]), [80]);
}

/// Fails if a partly unsupported permit allows more, or less, than its supported part.
#[test]
fn partly_unsupported_permit_is_narrowed() {
    let objects = "\
set security address-book global address site dns-name example.com
set security address-book global address net 192.0.2.0/24
set security address-book global address-set good address site address net
";
    let permit = junos_policies(&[["some", "any", "good", "[ junos-vnc nothing-such ]", "permit"]]);
    let imported = import_junos(&(objects.to_owned() + &permit));
    let ports = [5800, 5900, 22];
    assert_eq!(permitted_ports(&imported, FLOW_ADDRESSES, &ports), [5800], "{}", imported.policy);
    assert!(permitted_ports(&imported, ("10.0.0.9", "198.51.100.1"), &ports).is_empty());
    assert!(
        imported.findings.iter().all(|f| f.effect == TrafficEffect::PermitsLess),
        "{:#?}",
        imported.findings
    );
    assert_eq!(imported.findings.len(), 2);
    // A deny covers the ports that the application has in any Junos release.
    let no_vnc = import_junos(&junos_policies(&[["no", "any", "any", "junos-vnc", "deny"], PERMIT_ALL]));
    assert_eq!(permitted_ports(&no_vnc, FLOW_ADDRESSES, &ports), [22]);
    assert!(no_vnc.has_no_traffic_differences() && no_vnc.notes.len() == 1, "{no_vnc:#?}");
    let skipped =
        import_junos(&(objects.to_owned() + &junos_policies(&[["some", "site", "any", "any", "permit"]])));
    assert!(parse_valid_policy(&skipped).rules.is_empty());
    assert_eq!(skipped.findings[0].effect, TrafficEffect::PermitSkipped);
}

/// Fails if traffic that the original encrypts or inspects falls through to a later, plain permit.
#[test]
fn permit_with_unsupported_action_becomes_deny() {
    for (then, expected) in [
        ("permit tunnel ipsec-vpn site-b", "VPN"),
        ("permit application-services idp", "inspection"),
        ("permit firewall-authentication pass-through", "login"),
    ] {
        let imported = import_junos(&junos_policies(&[
            ["first", "any", "any", "junos-https", then],
            ["second", "any", "any", "junos-ssh", then],
            PERMIT_ALL,
        ]));
        assert_eq!(permitted_ports(&imported, FLOW_ADDRESSES, &[22, 443, 80]), [80], "{then}");
        let [finding] = imported.findings.as_slice() else { panic!("{:#?}", imported.findings) };
        assert!(
            finding.reason.contains(expected) && finding.effect == TrafficEffect::ImportedAsDeny,
            "{finding:?}"
        );
        assert_eq!(finding.affected_rules, ["first (a to b)", "second (a to b)"]);
    }
}

/// Fails if a permit with an unsupported condition becomes unconditional, or a deny with one is dropped.
#[test]
fn unsupported_conditions_fail_closed() {
    let policy = "set security policies from-zone a to-zone b policy first";
    for condition in
        ["scheduler-name nights", "match source-identity staff", "match dynamic-application junos:HTTP"]
    {
        let import_with_action = |then| {
            import_junos(
                &(junos_policies(&[
                    ["first", "any", "any", "junos-ssh", then],
                    ["rest", "any", "any", "junos-http", "permit"],
                ]) + &format!("{policy} {condition}\n")),
            )
        };
        let permit = import_with_action("permit");
        assert_eq!(permitted_ports(&permit, FLOW_ADDRESSES, &[22, 80]), [80], "{condition}");
        assert_eq!(permit.findings[0].effect, TrafficEffect::PermitSkipped);
        let deny = import_with_action("deny");
        assert_eq!(
            (permitted_ports(&deny, FLOW_ADDRESSES, &[22, 80]), parse_valid_policy(&deny).rules.len()),
            (vec![80], 2),
            "{condition}"
        );
    }
    let any = format!("{policy} match source-identity any\n{policy} match dynamic-application none\n");
    let imported = import_junos(&(junos_policies(&[["first", "any", "any", "junos-ssh", "permit"]]) + &any));
    assert!(
        imported.has_no_traffic_differences() && permitted_ports(&imported, FLOW_ADDRESSES, &[22]) == [22]
    );
}

/// Fails if `-excluded` is inverted, or if the import permits addresses that may be excluded.
#[test]
fn excluded_addresses_match_complement() {
    let objects = "\
set security address-book global address lab 10.0.0.0/25
set security address-book global address site dns-name example.com
";
    let lines = |name: &str, source: &str, then: &str| {
        let policy = format!(
            "set security policies from-zone a to-zone b policy {name} match source-address-excluded\n"
        );
        junos_policies(&[[name, source, "any", "any", then]]) + &policy
    };
    let port = &[80][..];
    let deny = import_junos(
        &(objects.to_owned() + &lines("only-lab", "lab", "deny") + &junos_policies(&[PERMIT_ALL])),
    );
    assert_eq!(permitted_ports(&deny, ("10.0.0.9", "192.0.2.1"), port), port, "{}", deny.policy);
    assert!(permitted_ports(&deny, ("10.0.0.200", "192.0.2.1"), port).is_empty());
    let permit = import_junos(&(objects.to_owned() + &lines("not-lab", "lab", "permit")));
    assert!(permitted_ports(&permit, ("10.0.0.9", "192.0.2.1"), port).is_empty());
    assert_eq!(permitted_ports(&permit, ("10.0.0.200", "192.0.2.1"), port), port);
    let unknown = import_junos(&(objects.to_owned() + &lines("not-site", "[ lab site ]", "permit")));
    assert!(parse_valid_policy(&unknown).rules.is_empty() && !unknown.has_no_traffic_differences());
}

/// Fails if a global policy resolves an address in a zone's address book, or a zone policy uses the wrong
/// address book.
#[test]
fn address_books_are_scoped_to_zones() {
    let address_books = "\
set security address-book global address srv 192.0.2.10/32
set security address-book inner address srv 198.51.100.0/24
set security address-book inner attach zone b
set security zones security-zone a
set security zones security-zone b
";
    let zoned = import_junos(
        &(address_books.to_owned() + &junos_policies(&[["web", "any", "srv", "any", "permit"]])),
    );
    assert_eq!(permitted_ports(&zoned, ("10.0.0.9", "198.51.100.7"), &[80]), [80]);
    assert!(permitted_ports(&zoned, ("10.0.0.9", "192.0.2.10"), &[80]).is_empty());
    let global = "\
set security policies global policy web match from-zone a to-zone b
set security policies global policy web match source-address any destination-address srv application any
set security policies global policy web then permit";
    let global = import_junos(&(address_books.to_owned() + global));
    assert_eq!(permitted_ports(&global, ("10.0.0.9", "192.0.2.10"), &[80]), [80]);
    assert!(permitted_ports(&global, ("10.0.0.9", "198.51.100.7"), &[80]).is_empty());
}

/// Fails if `any` permits IPv6 although the original does not forward IPv6.
#[test]
fn ipv6_is_denied_when_disabled_in_junos() {
    let rest = junos_policies(&[PERMIT_ALL]);
    let v6 = ("2001:db8::1", "2001:db8::2");
    assert!(permitted_ports(&import_junos(&rest), v6, &[80]).is_empty());
    assert_eq!(permitted_ports(&import_junos(&rest), FLOW_ADDRESSES, &[80]), [80]);
    for on in [
        "set security forwarding-options family inet6 mode flow-based\n",
        "set interfaces ge-0/0/1 unit 0 family inet6 address 2001:db8::1/64\n",
        "set security address-book global address x 2001:db8::/32\n",
    ] {
        assert_eq!(permitted_ports(&import_junos(&(on.to_owned() + &rest)), v6, &[80]), [80], "{on}");
        let off = "set security forwarding-options family inet6 mode drop\n";
        assert!(permitted_ports(&import_junos(&(on.to_owned() + off + &rest)), v6, &[80]).is_empty(), "{on}");
    }
}

/// Fails if a policy for the firewall's own traffic becomes a transit rule.
#[test]
fn junos_host_policies_create_no_transit_rules() {
    let text = "\
set security policies from-zone a to-zone junos-host policy p match source-address any
set security policies from-zone junos-host to-zone a policy p then permit
set security policies global policy g match source-address any destination-address any application any
set security policies global policy g match from-zone a to-zone [ b junos-host ]
set security policies global policy g then permit";
    let imported = import_junos(text);
    assert_eq!(unimported_lines(&imported), [1, 2], "{:#?}", imported.not_imported);
    let file = parse_valid_policy(&imported);
    assert_eq!(file.rules.len(), 1);
    assert_eq!(file.zones.iter().map(|zone| &*zone.name).collect::<Vec<_>>(), ["a", "b"]);
}

/// Fails if setting a timeout on a predefined application makes it unknown, or if the timeout is lost.
#[test]
fn predefined_applications_are_resolved() {
    let timeout = "set applications application junos-ssh inactivity-timeout 7200\n";
    let imported = import_junos(
        &(timeout.to_owned() + &junos_policies(&[["no", "any", "any", "junos-ssh", "deny"], PERMIT_ALL])),
    );
    assert_eq!(permitted_ports(&imported, FLOW_ADDRESSES, &[22, 80]), [80]);
    assert_eq!(
        parse_valid_policy(&imported).applications[0].inactivity_timeout,
        Some(ConfiguredIdleTimeout::Seconds(7200))
    );
    let names = super::super::junos::predefined::PREDEFINED_APPLICATIONS.iter().map(|(name, _)| *name);
    let names =
        names.filter(|name| !["junos-tcp-any", "junos-udp-any"].contains(name)).collect::<Vec<_>>().join(" ");
    let all = import_junos(&junos_policies(&[["all", "any", "any", &format!("[ {names} ]"), "permit"]]));
    assert!(
        all.findings.iter().all(|f| f.reason.contains("RPC") || f.reason.contains("ALG")),
        "{:#?}",
        all.findings
    );
    let ports = permitted_ports(&all, FLOW_ADDRESSES, &[23, 79, 139, 445, 515, 5800, 6063, 5900, 9999]);
    assert_eq!(ports, [23, 79, 139, 445, 515, 5800, 6063]);
    let no_rpc = import_junos(&junos_policies(&[
        ["no", "any", "any", "junos-sun-rpc-mountd-tcp", "deny"],
        PERMIT_ALL,
    ]));
    assert!(
        permitted_ports(&no_rpc, FLOW_ADDRESSES, &[80]).is_empty() && !no_rpc.has_no_traffic_differences()
    );
}

/// Fails if the FTP ALG is enabled or disabled differently than in the original, or if its term is lost.
#[test]
fn j12_ftp_alg_setting_is_preserved() {
    let rules = "\
set applications application my-ftp application-protocol ftp protocol tcp destination-port 2121
set applications application files term t1 alg ignore protocol tcp destination-port 20-22
set applications application files term t2 protocol tcp destination-port 2020
set applications application talk protocol udp
set applications application talk application-protocol sip
"
    .to_owned()
        + &junos_policies(&[["p", "any", "any", "[ junos-ftp my-ftp files talk ]", "permit"]]);
    let imported = import_junos(&rules);
    assert_eq!((unimported_lines(&imported), imported.notes.len()), (vec![5], 0), "{imported:#?}");
    let algs = |imported: &ImportResult| {
        let file = parse_valid_policy(imported);
        file.applications.iter().map(|a| (a.name.to_string(), a.alg)).collect::<Vec<_>>()
    };
    let named = |name: &str, alg| (name.to_owned(), alg);
    let on = [
        named("my-ftp", Alg::Ftp),
        named("files", Alg::Ignore),
        named("files_2", Alg::ByPort),
        named("talk", Alg::ByPort),
    ];
    assert_eq!(algs(&imported), on);
    assert_eq!(permitted_ports(&imported, FLOW_ADDRESSES, &[21, 22, 2020, 2121, 80]), [21, 22, 2020, 2121]);
    let off = import_junos(&format!("{rules}set security alg ftp disable\nset security alg sip disable"));
    assert_eq!((unimported_lines(&off), off.has_no_traffic_differences()), (vec![5], true), "{off:#?}");
    let all = ["my-ftp", "files", "junos-ftp"].map(|name| named(name, Alg::Ignore));
    assert!(all.iter().all(|entry| algs(&off).contains(entry)), "{}", off.policy);
}

/// Fails if an object is renamed without updating its references, or without a note.
#[test]
fn invalid_names_are_renamed_and_noted() {
    let text = "\
set security address-book global address 10.1.0.0/16 10.1.0.0/16
set security address-book global address \"print server\" 192.0.2.30/32
set applications application ssh protocol tcp destination-port 2222
"
    .to_owned()
        + &junos_policies(&[["p!q", "10.1.0.0/16", "\"print server\"", "ssh", "permit"]]);
    let imported = import_junos(&text);
    assert!(imported.not_imported.is_empty(), "{:#?}", imported.not_imported);
    for part in [r#"["ssh_2"]"#, r#"["10.1.0.0_16"]"#, r#"["print_server"]"#, r#"name = "p_q""#] {
        assert!(imported.policy.contains(part), "{part}: {}", imported.policy);
    }
    assert_eq!(imported.notes.len(), 1, "{:#?}", imported.notes);
}

/// Fails if a setting that affects traffic is silently skipped.
#[test]
fn unimported_settings_are_reported_once() {
    let text = "\
set security nat natv6v4 no-v6-frag-header
set security nat source rule-set x to zone b
set security zones security-zone a screen s
set interfaces ge-0/0/0 unit 0 family inet filter input f
set interfaces lo0 unit 0 family inet filter input own
"
    .to_owned()
        + &junos_policies(&[PERMIT_ALL]);
    let imported = import_junos(&text);
    let found = imported.findings.iter().map(|f| (f.line, f.effect)).collect::<Vec<_>>();
    assert_eq!(
        found,
        [1, 3, 4, 5].map(|line| (line, TrafficEffect::NotImported)),
        "{:#?}",
        imported.findings
    );
    let many = (0..400).map(|i| [format!("p{i}"), format!("gone-{i}")]).collect::<Vec<_>>();
    let many = many.iter().map(|[name, address]| [name.as_str(), address, "any", "any", "deny"]);
    let summary =
        import_junos(&(text + &junos_policies(&many.collect::<Vec<_>>()))).summary(false).to_string();
    assert!(summary.lines().count() <= 24, "{summary}");
    let long = "x".repeat(100_000);
    let summary =
        import_junos(&junos_policies(&[[&long, &long, "any", "any", "deny"]])).summary(true).to_string();
    assert!(summary.len() < 3000, "{}", summary.len());
}

/// Fails if a large address set is resolved again for each policy that refers to it.
#[test]
fn address_set_is_resolved_once() {
    let address_prefix = "set security address-book global address";
    let mut text = String::new();
    for i in 0..2000 {
        text += &format!(
            "{address_prefix} n{i} 10.{}.{}.0/24\n{address_prefix}-set feed address n{i}\n",
            i / 250,
            i % 250
        );
    }
    let names = (0..3000).map(|i| format!("p{i}")).collect::<Vec<_>>();
    text += &junos_policies(
        &names.iter().map(|name| [name.as_str(), "any", "feed", "junos-https", "deny"]).collect::<Vec<_>>(),
    );
    let imported = import_junos(&text);
    assert_eq!(imported.policy.matches("[[address_set]]").count(), 1);
    assert_eq!(imported.policy.matches("10.7.249.0/24").count(), 1);
    assert_eq!(parse_valid_policy(&imported).rules.len(), 3000);
}

/// Fails if an application for one ICMP type matches another type, or if an ICMP error type produces a rule.
#[test]
fn icmp_types_and_codes_are_preserved() {
    let app = "set applications application echo protocol";
    let terms = |definition: &str, name: &str| {
        let imported = import_junos(&format!(
            "{definition}\n{}",
            junos_policies(&[["echo", "any", "any", name, "permit"]])
        ));
        let file = parse_valid_policy(&imported);
        let mut rules = file.rules.iter().flat_map(|rule| &rule.application);
        let terms = rules.next().and_then(|application| file.application_terms(*application));
        terms.map(|terms| {
            terms.iter().map(|term| (term.protocol, term.destination_ports.first)).collect::<Vec<_>>()
        })
    };
    let echo = tidegate_rules::addr::ICMP_ECHO_PSEUDO_PORT;
    assert_eq!(terms("", "junos-icmp-ping"), Some(vec![(1, echo)]));
    assert_eq!(terms("", "junos-icmp6-echo-request"), Some(vec![(58, echo)]));
    assert_eq!(terms("", "junos-ping"), Some(vec![(1, echo)]));
    for (definition, expected) in [
        ("icmp\nset applications application echo icmp-type 8", Some((1, echo))),
        ("icmp\nset applications application echo icmp-type echo-request icmp-code 0", Some((1, echo))),
        ("icmp\nset applications application echo icmp-type timestamp", Some((1, 0xff0d))),
        ("icmp6\nset applications application echo icmp6-type 128", Some((58, echo))),
        ("icmp\nset applications application echo icmp-type 3 icmp-code 4", None),
        ("icmp\nset applications application echo icmp-type 8 icmp-code 1", None),
    ] {
        assert_eq!(
            terms(&format!("{app} {definition}"), "echo"),
            expected.map(|term| vec![term]),
            "{definition}"
        );
    }
}

/// Fails if a section that the device hid in its output is treated as absent.
#[test]
fn hidden_config_sections_are_rejected() {
    for marker in ["OMITTED", "ACCESS-DENIED"] {
        let text = format!(
            "security {{\n policies {{\n  from-zone a to-zone b {{ /* {marker} */ }};\n  global {{ policy rest {{ then {{ permit; }} }} }}\n }}\n}}"
        );
        let error = junos_import_error(&text);
        assert_eq!(error.line, 3, "{error:?}");
        assert!(error.message.contains("is hidden") && error.help.unwrap().contains("display set"));
    }
    assert!(
        import_junos("/* OMIT */\nset security policies default-policy permit-all")
            .has_no_traffic_differences()
    );
}

/// Fails if the summary omits a difference in behaviour, or misjudges whether it makes the import incomplete.
#[test]
fn summary_reports_behaviour_differences() {
    let summarize = |text: &str| {
        let imported = import_junos(&(text.to_owned() + "\n" + &junos_policies(&[PERMIT_ALL])));
        (imported.summary(false).to_string(), imported.has_no_traffic_differences())
    };
    let (summary, complete) = summarize("set security alg ftp disable");
    assert!(summary.contains("the FTP ALG is disabled in Junos") && !complete, "{summary}");
    let (summary, complete) =
        summarize("set security policies from-zone a to-zone junos-host policy p then deny");
    assert!(summary.contains("junos-host") && !complete, "{summary}");
    let (summary, complete) =
        summarize("set security zones security-zone a host-inbound-traffic system-services ping");
    assert!(summary.contains("No zone allows SSH") && complete, "{summary}");
    let (summary, complete) = summarize("set security forwarding-options family mpls mode packet-based");
    assert!(summary.contains("packet mode") && complete, "{summary}");
    let (summary, complete) = summarize("set system host-name fw");
    assert!(!summary.contains("work differently") && complete, "{summary}");
}

/// Fails if the importer rejects a `replace:` tag, as generators write it, or a configuration that is
/// entirely inside a group.
#[test]
fn policies_inside_tags_and_groups_are_imported() {
    let policy = "policies { from-zone a to-zone b { policy p { match { source-address any; destination-address any; \
                  application junos-http; } then { permit; } } } }";
    let texts = [
        format!("security {{ replace: {policy} }}"),
        format!("groups {{ g {{ security {{ {policy} }} }} }}\napply-groups g;"),
    ];
    for text in texts {
        assert_eq!(permitted_ports(&import_junos(&text), FLOW_ADDRESSES, &[80, 443]), [80], "{text}");
    }
}
