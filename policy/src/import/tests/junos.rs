//! Junos: the semantics of security policies.

use super::*;
use tidegate_rules::{Alg, Ttl};

const ANY: [&str; 5] = ["rest", "any", "any", "any", "permit"];
const HOSTS: (&str, &str) = ("10.0.0.9", "192.0.2.10");

/// Fails if a flow setting is mapped to the wrong key or silently dropped.
#[test]
fn flow_settings_are_taken_over() {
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
    let imported = junos(text);
    assert_eq!((imported.lines_taken, lines(&imported)), (12, vec![13, 14]), "{imported:#?}");
    assert!(imported.is_complete());
    let file = checked(&imported);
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
    let imported = junos(text);
    let file = checked(&imported);
    let names: Vec<_> = file.rules.iter().map(|r| (&*r.name, r.action, r.log, r.enabled)).collect();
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
    assert!(imported.is_complete(), "{:#?}", imported.findings);
    assert!(imported.not_taken.is_empty(), "{:#?}", imported.not_taken);
}

/// Fails if a partly unsupported deny is skipped, or denies less than the original.
#[test]
fn a_deny_holds_at_least_what_it_holds_in_the_source() {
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
    for (deny, open_ports, said) in cases {
        let imported = junos(&(objects.to_owned() + &policies(&[deny, ANY])));
        assert_eq!(open(&imported, HOSTS, &[23, 80]), open_ports, "{deny:?}\n{}", imported.policy);
        let findings = imported.findings.iter().map(|f| &*f.reason).collect::<Vec<_>>();
        assert_eq!(findings.len(), usize::from(!said.is_empty()), "{findings:?}");
        // The other denies do not cover UDP or all destinations, so they do not shadow the permit.
        let covers_all = ["host name", "nothing-such"].contains(&said);
        let is_told =
            imported.remarks.iter().any(|remark| remark.contains("shadow these later permit rules"));
        assert_eq!(is_told, covers_all, "{said}: {:?}", imported.remarks);
        assert!(findings.iter().all(|reason| reason.contains(said)), "{findings:?}");
        assert!(
            imported.findings.iter().all(|f| f.rules == ["no (a to b)"] && f.effect == Effect::DeniesMore)
        );
    }
    // The deny is widened only to the prefix that encloses the wildcard.
    let odd = junos(&(objects.to_owned() + &policies(&[["no", "any", "odd", "any", "deny"], ANY])));
    assert_eq!(open(&odd, ("10.0.0.9", "198.51.100.1"), &[80]), [80]);
}

/// Fails if a partly unsupported permit allows more, or less, than its supported part.
#[test]
fn a_permit_holds_at_most_what_it_holds_in_the_source() {
    let objects = "\
set security address-book global address site dns-name example.com
set security address-book global address net 192.0.2.0/24
set security address-book global address-set good address site address net
";
    let known = policies(&[["some", "any", "good", "[ junos-vnc nothing-such ]", "permit"]]);
    let imported = junos(&(objects.to_owned() + &known));
    let ports = [5800, 5900, 22];
    assert_eq!(open(&imported, HOSTS, &ports), [5800], "{}", imported.policy);
    assert!(open(&imported, ("10.0.0.9", "198.51.100.1"), &ports).is_empty());
    assert!(imported.findings.iter().all(|f| f.effect == Effect::PermitsLess), "{:#?}", imported.findings);
    assert_eq!(imported.findings.len(), 2);
    // A deny covers the ports that the application has in any Junos release.
    let no_vnc = junos(&policies(&[["no", "any", "any", "junos-vnc", "deny"], ANY]));
    assert_eq!(open(&no_vnc, HOSTS, &ports), [22]);
    assert!(no_vnc.is_complete() && no_vnc.notes.len() == 1, "{no_vnc:#?}");
    let none = junos(&(objects.to_owned() + &policies(&[["some", "site", "any", "any", "permit"]])));
    assert!(checked(&none).rules.is_empty());
    assert_eq!(none.findings[0].effect, Effect::LeftOut);
}

/// Fails if traffic that the original encrypts or inspects falls through to a later, plain permit.
#[test]
fn a_permit_that_does_more_becomes_a_deny() {
    for (then, said) in [
        ("permit tunnel ipsec-vpn site-b", "VPN"),
        ("permit application-services idp", "inspection"),
        ("permit firewall-authentication pass-through", "login"),
    ] {
        let imported = junos(&policies(&[
            ["first", "any", "any", "junos-https", then],
            ["second", "any", "any", "junos-ssh", then],
            ANY,
        ]));
        assert_eq!(open(&imported, HOSTS, &[22, 443, 80]), [80], "{then}");
        let [finding] = imported.findings.as_slice() else { panic!("{:#?}", imported.findings) };
        assert!(finding.reason.contains(said) && finding.effect == Effect::DeniesInstead, "{finding:?}");
        assert_eq!(finding.rules, ["first (a to b)", "second (a to b)"]);
    }
}

/// Fails if a permit with an unsupported condition becomes unconditional, or a deny with one is dropped.
#[test]
fn conditions_that_rules_here_do_not_have() {
    let policy = "set security policies from-zone a to-zone b policy first";
    for condition in
        ["scheduler-name nights", "match source-identity staff", "match dynamic-application junos:HTTP"]
    {
        let with = |then| {
            junos(
                &(policies(&[
                    ["first", "any", "any", "junos-ssh", then],
                    ["rest", "any", "any", "junos-http", "permit"],
                ]) + &format!("{policy} {condition}\n")),
            )
        };
        let permit = with("permit");
        assert_eq!(open(&permit, HOSTS, &[22, 80]), [80], "{condition}");
        assert_eq!(permit.findings[0].effect, Effect::LeftOut);
        let deny = with("deny");
        assert_eq!((open(&deny, HOSTS, &[22, 80]), checked(&deny).rules.len()), (vec![80], 2), "{condition}");
    }
    let any = format!("{policy} match source-identity any\n{policy} match dynamic-application none\n");
    let imported = junos(&(policies(&[["first", "any", "any", "junos-ssh", "permit"]]) + &any));
    assert!(imported.is_complete() && open(&imported, HOSTS, &[22]) == [22]);
}

/// Fails if `-excluded` is inverted, or if the import permits addresses that may be excluded.
#[test]
fn excluded_addresses() {
    let objects = "\
set security address-book global address lab 10.0.0.0/25
set security address-book global address site dns-name example.com
";
    let lines = |name: &str, source: &str, then: &str| {
        let policy = format!(
            "set security policies from-zone a to-zone b policy {name} match source-address-excluded\n"
        );
        policies(&[[name, source, "any", "any", then]]) + &policy
    };
    let port = &[80][..];
    let deny = junos(&(objects.to_owned() + &lines("only-lab", "lab", "deny") + &policies(&[ANY])));
    assert_eq!(open(&deny, ("10.0.0.9", "192.0.2.1"), port), port, "{}", deny.policy);
    assert!(open(&deny, ("10.0.0.200", "192.0.2.1"), port).is_empty());
    let permit = junos(&(objects.to_owned() + &lines("not-lab", "lab", "permit")));
    assert!(open(&permit, ("10.0.0.9", "192.0.2.1"), port).is_empty());
    assert_eq!(open(&permit, ("10.0.0.200", "192.0.2.1"), port), port);
    let unknown = junos(&(objects.to_owned() + &lines("not-site", "[ lab site ]", "permit")));
    assert!(checked(&unknown).rules.is_empty() && !unknown.is_complete());
}

/// Fails if a global policy resolves an address in a zone's address book, or a zone policy uses the wrong
/// address book.
#[test]
fn address_books_have_their_scope() {
    let books = "\
set security address-book global address srv 192.0.2.10/32
set security address-book inner address srv 198.51.100.0/24
set security address-book inner attach zone b
set security zones security-zone a
set security zones security-zone b
";
    let zoned = junos(&(books.to_owned() + &policies(&[["web", "any", "srv", "any", "permit"]])));
    assert_eq!(open(&zoned, ("10.0.0.9", "198.51.100.7"), &[80]), [80]);
    assert!(open(&zoned, ("10.0.0.9", "192.0.2.10"), &[80]).is_empty());
    let global = "\
set security policies global policy web match from-zone a to-zone b
set security policies global policy web match source-address any destination-address srv application any
set security policies global policy web then permit";
    let global = junos(&(books.to_owned() + global));
    assert_eq!(open(&global, ("10.0.0.9", "192.0.2.10"), &[80]), [80]);
    assert!(open(&global, ("10.0.0.9", "198.51.100.7"), &[80]).is_empty());
}

/// Fails if `any` permits IPv6 although the original does not forward IPv6.
#[test]
fn ipv6_is_closed_where_the_source_has_it_off() {
    let rest = policies(&[ANY]);
    let v6 = ("2001:db8::1", "2001:db8::2");
    assert!(open(&junos(&rest), v6, &[80]).is_empty());
    assert_eq!(open(&junos(&rest), HOSTS, &[80]), [80]);
    for on in [
        "set security forwarding-options family inet6 mode flow-based\n",
        "set interfaces ge-0/0/1 unit 0 family inet6 address 2001:db8::1/64\n",
        "set security address-book global address x 2001:db8::/32\n",
    ] {
        assert_eq!(open(&junos(&(on.to_owned() + &rest)), v6, &[80]), [80], "{on}");
        let off = "set security forwarding-options family inet6 mode drop\n";
        assert!(open(&junos(&(on.to_owned() + off + &rest)), v6, &[80]).is_empty(), "{on}");
    }
}

/// Fails if a policy for the firewall's own traffic becomes a transit rule.
#[test]
fn policies_for_the_firewall_itself_are_no_rules() {
    let text = "\
set security policies from-zone a to-zone junos-host policy p match source-address any
set security policies from-zone junos-host to-zone a policy p then permit
set security policies global policy g match source-address any destination-address any application any
set security policies global policy g match from-zone a to-zone [ b junos-host ]
set security policies global policy g then permit";
    let imported = junos(text);
    assert_eq!(lines(&imported), [1, 2], "{:#?}", imported.not_taken);
    let file = checked(&imported);
    assert_eq!(file.rules.len(), 1);
    assert_eq!(file.zones.iter().map(|zone| &*zone.name).collect::<Vec<_>>(), ["a", "b"]);
}

/// Fails if setting a timeout on a predefined application makes it unknown, or if the timeout is lost.
#[test]
fn the_vendors_applications_are_known() {
    let timeout = "set applications application junos-ssh inactivity-timeout 7200\n";
    let imported =
        junos(&(timeout.to_owned() + &policies(&[["no", "any", "any", "junos-ssh", "deny"], ANY])));
    assert_eq!(open(&imported, HOSTS, &[22, 80]), [80]);
    assert_eq!(checked(&imported).applications[0].inactivity_timeout, Some(Ttl::Seconds(7200)));
    let names = super::super::junos::predefined::PREDEFINED.iter().map(|(name, _)| *name);
    let names =
        names.filter(|name| !["junos-tcp-any", "junos-udp-any"].contains(name)).collect::<Vec<_>>().join(" ");
    let all = junos(&policies(&[["all", "any", "any", &format!("[ {names} ]"), "permit"]]));
    assert!(all.findings.iter().all(|f| f.reason.contains("RPC")), "{:#?}", all.findings);
    let ports = open(&all, HOSTS, &[23, 79, 139, 445, 515, 5800, 6063, 5900, 9999]);
    assert_eq!(ports, [23, 79, 139, 445, 515, 5800, 6063]);
    let no_rpc = junos(&policies(&[["no", "any", "any", "junos-sun-rpc-mountd-tcp", "deny"], ANY]));
    assert!(open(&no_rpc, HOSTS, &[80]).is_empty() && !no_rpc.is_complete());
}

/// Fails if the FTP ALG is enabled or disabled differently than in the original, or if its term is lost.
#[test]
fn j12_the_helper_for_ftp_is_as_it_was() {
    let rules = "\
set applications application my-ftp application-protocol ftp protocol tcp destination-port 2121
set applications application files term t1 alg ignore protocol tcp destination-port 20-22
set applications application files term t2 protocol tcp destination-port 2020
set applications application talk protocol udp
set applications application talk application-protocol sip
"
    .to_owned()
        + &policies(&[["p", "any", "any", "[ junos-ftp my-ftp files talk ]", "permit"]]);
    let imported = junos(&rules);
    assert_eq!((lines(&imported), imported.notes.len()), (vec![5], 0), "{imported:#?}");
    let algs = |imported: &Imported| {
        let file = checked(imported);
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
    assert_eq!(open(&imported, HOSTS, &[21, 22, 2020, 2121, 80]), [21, 22, 2020, 2121]);
    let off = junos(&format!("{rules}set security alg ftp disable\nset security alg sip disable"));
    assert_eq!((lines(&off), off.is_complete()), (vec![5], true), "{off:#?}");
    let all = ["my-ftp", "files", "junos-ftp"].map(|name| named(name, Alg::Ignore));
    assert!(all.iter().all(|one| algs(&off).contains(one)), "{}", off.policy);
}

/// Fails if an object is renamed without updating its references, or without a note.
#[test]
fn names_that_the_file_cannot_hold_are_changed_everywhere_and_noted() {
    let text = "\
set security address-book global address 10.1.0.0/16 10.1.0.0/16
set security address-book global address \"print server\" 192.0.2.30/32
set applications application ssh protocol tcp destination-port 2222
"
    .to_owned()
        + &policies(&[["p!q", "10.1.0.0/16", "\"print server\"", "ssh", "permit"]]);
    let imported = junos(&text);
    assert!(imported.not_taken.is_empty(), "{:#?}", imported.not_taken);
    for part in [r#"["ssh_2"]"#, r#"["10.1.0.0_16"]"#, r#"["print_server"]"#, r#"name = "p_q""#] {
        assert!(imported.policy.contains(part), "{part}: {}", imported.policy);
    }
    assert_eq!(imported.notes.len(), 1, "{:#?}", imported.notes);
}

/// Fails if a setting that affects traffic is silently skipped.
#[test]
fn what_is_missing_is_named_once() {
    let text = "\
set security nat natv6v4 no-v6-frag-header
set security nat source rule-set x to zone b
set security zones security-zone a screen s
set interfaces ge-0/0/0 unit 0 family inet filter input f
set interfaces lo0 unit 0 family inet filter input own
set apply-groups elsewhere
"
    .to_owned()
        + &policies(&[ANY]);
    let imported = junos(&text);
    let found = imported.findings.iter().map(|f| (f.line, f.effect)).collect::<Vec<_>>();
    assert_eq!(found, [1, 3, 4, 5, 6].map(|line| (line, Effect::Missing)), "{:#?}", imported.findings);
    let many = (0..400).map(|i| [format!("p{i}"), format!("gone-{i}")]).collect::<Vec<_>>();
    let many = many.iter().map(|[name, address]| [name.as_str(), address, "any", "any", "deny"]);
    let summary = junos(&(text + &policies(&many.collect::<Vec<_>>()))).summary(false).to_string();
    assert!(summary.lines().count() <= 24, "{summary}");
    let long = "x".repeat(100_000);
    let summary = junos(&policies(&[[&long, &long, "any", "any", "deny"]])).summary(true).to_string();
    assert!(summary.len() < 3000, "{}", summary.len());
}

/// Fails if a large address set is resolved again for each policy that refers to it.
#[test]
fn a_set_is_resolved_once() {
    let book = "set security address-book global address";
    let mut text = String::new();
    for i in 0..2000 {
        text += &format!("{book} n{i} 10.{}.{}.0/24\n{book}-set feed address n{i}\n", i / 250, i % 250);
    }
    let names = (0..3000).map(|i| format!("p{i}")).collect::<Vec<_>>();
    text += &policies(
        &names.iter().map(|name| [name.as_str(), "any", "feed", "junos-https", "deny"]).collect::<Vec<_>>(),
    );
    let imported = junos(&text);
    assert_eq!(imported.policy.matches("[[address_set]]").count(), 1);
    assert_eq!(imported.policy.matches("10.7.249.0/24").count(), 1);
    assert_eq!(checked(&imported).rules.len(), 3000);
}

/// Fails if an application for one ICMP type matches another type, or if an ICMP error type produces a rule.
#[test]
fn icmp_types_and_codes_are_those_of_the_source() {
    let app = "set applications application echo protocol";
    let terms = |own: &str, name: &str| {
        let imported = junos(&format!("{own}\n{}", policies(&[["echo", "any", "any", name, "permit"]])));
        let file = checked(&imported);
        let mut rules = file.rules.iter().flat_map(|rule| &rule.application);
        let terms = rules.next().and_then(|application| file.terms(*application));
        terms
            .map(|terms| terms.iter().map(|term| (term.protocol, term.destination.first)).collect::<Vec<_>>())
    };
    let echo = tidegate_rules::addr::ICMP_ECHO_PORT;
    assert_eq!(terms("", "junos-icmp-ping"), Some(vec![(1, echo)]));
    assert_eq!(terms("", "junos-icmp6-echo-request"), Some(vec![(58, echo)]));
    assert_eq!(terms("", "junos-ping"), Some(vec![(1, echo)]));
    for (own, kept) in [
        ("icmp\nset applications application echo icmp-type 8", Some((1, echo))),
        ("icmp\nset applications application echo icmp-type echo-request icmp-code 0", Some((1, echo))),
        ("icmp\nset applications application echo icmp-type timestamp", Some((1, 0xff0d))),
        ("icmp6\nset applications application echo icmp6-type 128", Some((58, echo))),
        ("icmp\nset applications application echo icmp-type 3 icmp-code 4", None),
        ("icmp\nset applications application echo icmp-type 8 icmp-code 1", None),
    ] {
        assert_eq!(terms(&format!("{app} {own}"), "echo"), kept.map(|term| vec![term]), "{own}");
    }
}

/// Fails if a section that the device hid in its output is treated as absent.
#[test]
fn what_the_display_left_out_is_refused() {
    for mark in ["OMITTED", "ACCESS-DENIED"] {
        let text = format!(
            "security {{\n policies {{\n  from-zone a to-zone b {{ /* {mark} */ }};\n  global {{ policy rest {{ then {{ permit; }} }} }}\n }}\n}}"
        );
        let refusal = refused(&text);
        assert_eq!(refusal.line, 3, "{refusal:?}");
        assert!(refusal.message.contains("is hidden") && refusal.help.unwrap().contains("display set"));
    }
    assert!(junos("/* OMIT */\nset security policies default-policy permit-all").is_complete());
}

/// Fails if the summary omits a difference in behaviour, or misjudges whether it makes the import incomplete.
#[test]
fn what_is_not_here_is_named_in_the_summary() {
    let says = |text: &str| {
        let imported = junos(&(text.to_owned() + "\n" + &policies(&[ANY])));
        (imported.summary(false).to_string(), imported.is_complete())
    };
    let (said, complete) = says("set security alg ftp disable");
    assert!(said.contains("the FTP ALG is disabled in Junos") && !complete, "{said}");
    let (said, complete) = says("set security policies from-zone a to-zone junos-host policy p then deny");
    assert!(said.contains("junos-host") && !complete, "{said}");
    let (said, complete) =
        says("set security zones security-zone a host-inbound-traffic system-services ping");
    assert!(said.contains("No zone allows SSH") && complete, "{said}");
    let (said, complete) = says("set security forwarding-options family mpls mode packet-based");
    assert!(said.contains("packet mode") && complete, "{said}");
    let (said, complete) = says("set system host-name fw");
    assert!(!said.contains("work differently") && complete, "{said}");
}

/// Fails if the importer rejects a `replace:` tag, as generators write it, or a configuration that is
/// entirely inside a group.
#[test]
fn tags_and_groups_hold_whole_parts() {
    let policy = "policies { from-zone a to-zone b { policy p { match { source-address any; destination-address any; \
                  application junos-http; } then { permit; } } } }";
    let texts = [
        format!("security {{ replace: {policy} }}"),
        format!("groups {{ g {{ security {{ {policy} }} }} }}\napply-groups g;"),
    ];
    for text in texts {
        assert_eq!(open(&junos(&text), HOSTS, &[80, 443]), [80], "{text}");
    }
}
