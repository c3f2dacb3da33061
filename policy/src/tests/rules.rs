//! Tests which rule a flow matches (J1), and which application name it gets (J3).

use super::diagnostics::{PERMIT_ALL_RULE, TWO_ZONES};
use super::*;
use tidegate_rules::Action;
use tidegate_rules::addr::proto::{ESP, GRE, ICMP, ICMPV6, TCP, UDP};

fn rule_toml(
    name: &str,
    [from, to]: [&str; 2],
    [source, destination, application]: [&str; 3],
    action: &str,
) -> String {
    format!(
        "[[rule]]\nname = {name:?}\nfrom = {from:?}\nto = {to:?}\nsource = {source}\ndestination = {destination}\n\
         application = {application}\naction = {action:?}\n"
    )
}

const MATCH_ANY: [&str; 3] = ["\"any\"", "\"any\"", "\"any\""];
const ZONES_A_TO_B: [&str; 2] = ["a", "b"];

fn tcp_flow(port: u16) -> Tuple {
    tuple("10.0.0.1", "10.9.0.1", TCP, 40_000, port)
}

/// Fails if rules are not evaluated in file order.
#[test]
fn j1_first_match_wins() {
    let ssh = rule_toml("ssh", ZONES_A_TO_B, ["\"any\"", "\"any\"", "\"ssh\""], "deny");
    let all = rule_toml("all", ZONES_A_TO_B, MATCH_ANY, "permit");
    assert_eq!(Fixture::new(&format!("{TWO_ZONES}{ssh}{all}")).matched_rule_name(&tcp_flow(22)), "a/b/ssh");
    assert_eq!(Fixture::new(&format!("{TWO_ZONES}{ssh}{all}")).matched_rule_name(&tcp_flow(23)), "a/b/all");
    assert_eq!(Fixture::new(&format!("{TWO_ZONES}{all}{ssh}")).matched_rule_name(&tcp_flow(22)), "a/b/all");
}

/// Fails if a flow that matches no rule is permitted, or is attributed to a rule.
#[test]
fn j1_default_is_deny() {
    let fixture = Fixture::new(&format!(
        "{TWO_ZONES}{}",
        rule_toml("ssh", ZONES_A_TO_B, ["\"any\"", "\"any\"", "\"ssh\""], "permit")
    ));
    let decision = fixture.evaluate("a", "b", &tcp_flow(23));
    assert_eq!((decision.action, decision.rule, decision.should_log), (Action::Deny, None, false));
    assert_eq!(decision.application, tidegate_rules::names::AppId(0));
    assert!(fixture.evaluate("b", "a", &tcp_flow(22)).rule.is_none());
    assert!(fixture.policy.permits(fixture.zone("a"), fixture.zone("b"), &tcp_flow(22)));
    assert!(!fixture.policy.permits(fixture.zone("a"), fixture.zone("b"), &tcp_flow(23)));
    assert_eq!(Fixture::new(TWO_ZONES).matched_rule_name(&tcp_flow(22)), "");
}

/// Fails if a rule's action or log flag differs from the file.
#[test]
fn j1_rule_sets_action_and_log_flag() {
    for (name, action) in [("permit", Action::Permit), ("deny", Action::Deny), ("reject", Action::Reject)] {
        for log in [false, true] {
            let fixture = Fixture::new(&format!(
                "{TWO_ZONES}{}log = {log}\n",
                rule_toml("r", ZONES_A_TO_B, MATCH_ANY, name)
            ));
            let decision = fixture.evaluate("a", "b", &tcp_flow(1));
            assert_eq!((decision.action, decision.should_log), (action, log));
            assert_eq!(
                fixture.policy.permits(fixture.zone("a"), fixture.zone("b"), &tcp_flow(1)),
                name == "permit"
            );
        }
    }
}

/// Fails if a rule for zone `any` is evaluated out of order, misses a declared zone, or matches an undeclared
/// one.
#[test]
fn j1_any_zone_matches_declared_zones_in_order() {
    let text = format!(
        "{TWO_ZONES}{}{}{}",
        rule_toml("ssh", ["any", "b"], ["\"any\"", "\"any\"", "\"ssh\""], "deny"),
        rule_toml("ab", ZONES_A_TO_B, MATCH_ANY, "permit"),
        rule_toml("rest", ["any", "any"], MATCH_ANY, "permit")
    );
    let fixture = Fixture::new(&text);
    let name = |from, to, port| {
        fixture.names.rule_name(fixture.evaluate(from, to, &tcp_flow(port)).rule.unwrap()).to_string()
    };
    assert_eq!(name("a", "b", 22), "any/b/ssh");
    assert_eq!(name("b", "b", 22), "any/b/ssh");
    assert_eq!(name("a", "b", 23), "a/b/ab");
    assert_eq!(name("b", "a", 23), "any/any/rest");
    let (a, unknown_zone) = (fixture.zone("a"), tidegate_rules::names::ZoneId(99));
    assert!(fixture.policy.evaluate(a, unknown_zone, &tcp_flow(1)).rule.is_none());
    assert!(fixture.policy.evaluate(unknown_zone, a, &tcp_flow(1)).rule.is_none());
}

/// Fails if a zone that only an earlier revision declared still matches.
#[test]
fn j1_removed_zone_is_denied() {
    let mut names = NameRegistry::default();
    let old = check("[[zone]]\nname = \"gone\"\nservices = ['any']\n", "p").parsed_policy.unwrap();
    compile(&old, 1, &mut names).unwrap();
    let file = check(&format!("{TWO_ZONES}{}", rule_toml("all", ["any", "any"], MATCH_ANY, "permit")), "p")
        .parsed_policy
        .unwrap();
    let policy = compile(&file, 2, &mut names).unwrap();
    let (gone, a) = (names.find_zone("gone").unwrap(), names.find_zone("a").unwrap());
    assert!(policy.permits(a, a, &tcp_flow(1)));
    assert!(!policy.permits(gone, a, &tcp_flow(1)) && !policy.permits(a, gone, &tcp_flow(1)));
}

/// Fails if `::/0` matches IPv4, `0.0.0.0/0` matches IPv6, or `any` matches only one family.
#[test]
fn j1_families_do_not_mix() {
    let v6 = tuple("2001:db8::1", "2001:db8::2", TCP, 1, 22);
    for (source, matches_v4, matches_v6) in [
        ("\"any\"", true, true),
        ("\"0.0.0.0/0\"", true, false),
        ("\"::/0\"", false, true),
        ("[\"::/0\", \"0.0.0.0/0\"]", true, true),
    ] {
        let fixture = Fixture::new(&format!(
            "{TWO_ZONES}{}",
            rule_toml("r", ZONES_A_TO_B, [source, "\"any\"", "\"any\""], "permit")
        ));
        assert_eq!(!fixture.matched_rule_name(&tcp_flow(22)).is_empty(), matches_v4, "{source}");
        assert_eq!(!fixture.matched_rule_name(&v6).is_empty(), matches_v6, "{source}");
    }
}

/// Fails if prefix boundaries, further prefixes of a set, or literal addresses match incorrectly.
#[test]
fn j1_addresses_match_by_prefix() {
    let text = format!(
        "{TWO_ZONES}[[address_set]]\nname = \"lan\"\nprefixes = [\"10.0.0.0/30\", \"10.0.0.9\", \"2001:db8::/127\"]\n{}",
        rule_toml("r", ZONES_A_TO_B, ["\"lan\"", "[\"10.9.0.1\", \"2001:db8:f::/48\"]", "\"any\""], "permit")
    );
    let fixture = Fixture::new(&text);
    for (src, dst, is_match) in [
        ("10.0.0.0", "10.9.0.1", true),
        ("10.0.0.3", "10.9.0.1", true),
        ("10.0.0.4", "10.9.0.1", false),
        ("9.255.255.255", "10.9.0.1", false),
        ("10.0.0.9", "10.9.0.1", true),
        ("10.0.0.9", "10.9.0.2", false),
        ("2001:db8::1", "2001:db8:f:ffff::1", true),
        ("2001:db8::2", "2001:db8:f:ffff::1", false),
        ("2001:db8::1", "2001:db8:e::1", false),
    ] {
        assert_eq!(
            !fixture.matched_rule_name(&tuple(src, dst, TCP, 1, 2)).is_empty(),
            is_match,
            "{src} {dst}"
        );
    }
}

/// Fails if a disabled rule matches, or is missing from the rule list.
#[test]
fn j1_disabled_rule_matches_nothing() {
    let off = rule_toml("off", ZONES_A_TO_B, MATCH_ANY, "permit") + "enabled = false\n";
    let fixture = Fixture::new(&format!("{TWO_ZONES}{off}{PERMIT_ALL_RULE}"));
    assert_eq!(fixture.matched_rule_name(&tcp_flow(1)), "a/b/all");
    let rules = fixture.policy.rules();
    assert_eq!(
        rules.iter().map(|r| (&*r.name, r.enabled)).collect::<Vec<_>>(),
        [("off", false), ("all", true)]
    );
    assert_eq!(fixture.names.rule_name(rules[0].id), "a/b/off");
    assert_eq!(rules[1].line, 16);
    assert_eq!(fixture.policy.zones().iter().map(|z| &*z.name).collect::<Vec<_>>(), ["a", "b"]);
}

/// Fails if a term's source port is ignored, or ends the search at the wrong rule.
#[test]
fn j3_source_ports_are_matched() {
    let app = "[[application]]\nname = \"x\"\nprotocol = \"tcp\"\nsource_port = \"100-200\"\ndestination_port = 5\n";
    let first = rule_toml("x", ZONES_A_TO_B, ["\"any\"", "\"any\"", "\"x\""], "deny");
    let fixture = Fixture::new(&format!("{TWO_ZONES}{app}{first}{PERMIT_ALL_RULE}"));
    let flow = |source| tuple("10.0.0.1", "10.9.0.1", TCP, source, 5);
    for (source, name) in [(99, "all"), (100, "x"), (200, "x"), (201, "all")] {
        assert_eq!(fixture.matched_rule_name(&flow(source)), format!("a/b/{name}"));
    }
}

/// Fails if a flow gets the wrong application name, or gets none under a rule for `any`.
#[test]
fn j3_first_matching_application_names_flow() {
    let app = "[[application]]\nname = \"mine\"\nprotocol = \"tcp\"\ndestination_port = \"79-81\"\n";
    let label = |list: &str, tuple: &Tuple| {
        let text = format!(
            "{TWO_ZONES}{app}{}",
            rule_toml("r", ZONES_A_TO_B, ["\"any\"", "\"any\"", list], "permit")
        );
        let fixture = Fixture::new(&text);
        fixture.names.application_name(fixture.evaluate("a", "b", tuple).application).to_string()
    };
    assert_eq!(label("[\"http\", \"mine\"]", &tcp_flow(80)), "http");
    assert_eq!(label("[\"mine\", \"http\"]", &tcp_flow(80)), "mine");
    assert_eq!(label("[\"http\", \"mine\"]", &tcp_flow(81)), "mine");
    assert_eq!(label("\"any\"", &tcp_flow(80)), "http");
    assert_eq!(label("\"any\"", &tcp_flow(81)), "");
    assert_eq!(label("[\"mine\", \"any\"]", &tcp_flow(443)), "https");
    assert_eq!(label("\"any\"", &tuple("10.0.0.1", "10.9.0.1", UDP, 9, 53)), "dns");
    assert_eq!(label("\"tcp-any\"", &tcp_flow(22)), "tcp-any");
    assert_eq!(label("\"any\"", &tuple("10.0.0.1", "10.9.0.1", GRE, 0, 0)), "");
}

/// Fails if a rule permits TFTP without a warning, or if a rule that does not ask for TFTP gets the warning.
#[test]
fn permitting_tftp_warns_about_missing_helper() {
    let applications = "[[application]]\nname = 'boot'\n\
                        term = [{ protocol = 'tcp' }, { protocol = 'udp', destination_port = 69 }]\n\
                        [[application]]\nname = 'other'\n\
                        term = [{ protocol = 'tcp', destination_port = 69 }, { protocol = 'udp' }]\n";
    for (application, action, extra_line, is_warned) in [
        ("'tftp'", "permit", "", true),
        ("['dns', 'junos-tftp']", "permit", "", true),
        ("'boot'", "permit", "", true),
        ("'tftp'", "permit", "enabled = false", false),
        ("'tftp'", "deny", "", false),
        ("'tftp'", "reject", "", false),
        ("'any'", "permit", "", false),
        ("['udp-any', 'other']", "permit", "", false),
    ] {
        let rule = rule_toml("r", ZONES_A_TO_B, ["'any'", "'any'", application], action);
        let report = check(&format!("{TWO_ZONES}{applications}{rule}{extra_line}\n"), "p");
        let output = format_diagnostics(&report);
        assert!(report.errors.is_empty(), "{output}");
        assert_eq!(output.contains("`tftp` has no helper"), is_warned, "{rule}{extra_line}\n{output}");
    }
}

/// Fails if a predefined application has a wrong term, and thus matches the wrong flows.
#[test]
fn j3_predefined_applications_match_their_flows() {
    let query = tidegate_rules::addr::ICMP_ECHO_PSEUDO_PORT;
    for (name, protocol, port, is_match) in [
        ("ssh", TCP, 22, true),
        ("ssh", UDP, 22, false),
        ("ssh", TCP, 23, false),
        ("dns", UDP, 53, true),
        ("dns", TCP, 53, true),
        ("tftp", UDP, 69, true),
        ("ike", UDP, 4500, true),
        ("snmp", UDP, 162, true),
        ("ping", ICMP, query, true),
        ("ping", ICMPV6, query, true),
        ("ping", ICMP, 0, false),
        ("ping", ICMP, tidegate_rules::addr::icmp_query_port(ICMP, 13), false),
        ("icmp-any", ICMP, 0, true),
        ("gre", GRE, 0, true),
        ("esp", ESP, 0, true),
        ("esp", GRE, 0, false),
    ] {
        let application = format!("{name:?}");
        let text = format!(
            "{TWO_ZONES}{}",
            rule_toml("r", ZONES_A_TO_B, ["\"any\"", "\"any\"", &application], "permit")
        );
        let flow = tuple("10.0.0.1", "10.9.0.1", protocol, 7, port);
        assert_eq!(
            !Fixture::new(&text).matched_rule_name(&flow).is_empty(),
            is_match,
            "{name} {protocol} {port}"
        );
    }
}

/// The compiled policy is shared between threads. Fails to compile if it contains an `Rc` or a cell.
#[test]
fn policy_is_send_and_sync() {
    fn assert_send_sync<T: Send + Sync>() {}
    assert_send_sync::<Policy>();
    assert_send_sync::<CheckReport>();
}

/// Fails if the FTP ALG is applied to flows that are not FTP, misses FTP flows, or ignores `alg`.
#[test]
fn j12_ftp_alg_defaults_to_port_21() {
    let application_toml = |name: &str, extra_lines: &str| {
        format!("[[application]]\nname = {name:?}\nprotocol = \"tcp\"\n{extra_lines}\n")
    };
    let applications = [
        application_toml("off", "destination_port = \"20-25\"\nalg = \"ignore\""),
        application_toml("on", "destination_port = 2121\nalg = \"ftp\""),
        application_toml("plain", "destination_port = \"20-25\""),
    ]
    .concat();
    for (application, action, port, is_ftp) in [
        ("any", "permit", 21, true),
        ("any", "permit", 2121, false),
        ("any", "reject", 21, false),
        ("ftp", "permit", 21, true),
        ("tcp-any", "permit", 21, true),
        ("plain", "permit", 21, true),
        ("plain", "permit", 22, false),
        ("off", "permit", 21, false),
        ("on", "permit", 2121, true),
        ("on", "permit", 21, false),
    ] {
        let rule = rule_toml("r", ZONES_A_TO_B, ["\"any\"", "\"any\"", &format!("{application:?}")], action);
        let fixture = Fixture::new(&format!("{TWO_ZONES}{applications}{rule}"));
        assert_eq!(
            fixture.evaluate("a", "b", &tcp_flow(port)).is_ftp_control,
            is_ftp,
            "{application} {action} {port}"
        );
    }
    let udp = Tuple { protocol: UDP, ..tcp_flow(21) };
    assert!(
        !Fixture::new(&format!("{TWO_ZONES}{}", rule_toml("r", ZONES_A_TO_B, MATCH_ANY, "permit")))
            .evaluate("a", "b", &udp)
            .is_ftp_control
    );
}
