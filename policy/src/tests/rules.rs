//! Tests which rule a flow matches (J1), and which application name it gets (J3).

use super::diagnostics::{ALL, PAIR};
use super::*;
use tidegate_rules::Action;
use tidegate_rules::addr::proto::{ESP, GRE, ICMP, ICMPV6, TCP, UDP};

fn rule(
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

const ANY: [&str; 3] = ["\"any\"", "\"any\"", "\"any\""];
const AB: [&str; 2] = ["a", "b"];

fn tcp(port: u16) -> Tuple {
    tuple("10.0.0.1", "10.9.0.1", TCP, 40_000, port)
}

/// Fails if rules are not evaluated in file order.
#[test]
fn j1_the_first_match_wins() {
    let ssh = rule("ssh", AB, ["\"any\"", "\"any\"", "\"ssh\""], "deny");
    let all = rule("all", AB, ANY, "permit");
    assert_eq!(Fixture::new(&format!("{PAIR}{ssh}{all}")).rule(&tcp(22)), "a/b/ssh");
    assert_eq!(Fixture::new(&format!("{PAIR}{ssh}{all}")).rule(&tcp(23)), "a/b/all");
    assert_eq!(Fixture::new(&format!("{PAIR}{all}{ssh}")).rule(&tcp(22)), "a/b/all");
}

/// Fails if a flow that matches no rule is permitted, or is attributed to a rule.
#[test]
fn j1_the_default_is_deny() {
    let fixture =
        Fixture::new(&format!("{PAIR}{}", rule("ssh", AB, ["\"any\"", "\"any\"", "\"ssh\""], "permit")));
    let judgement = fixture.judge("a", "b", &tcp(23));
    assert_eq!((judgement.action, judgement.rule, judgement.log), (Action::Deny, None, false));
    assert_eq!(judgement.application, tidegate_rules::names::AppId(0));
    assert!(fixture.judge("b", "a", &tcp(22)).rule.is_none());
    assert!(fixture.policy.permits(fixture.zone("a"), fixture.zone("b"), &tcp(22)));
    assert!(!fixture.policy.permits(fixture.zone("a"), fixture.zone("b"), &tcp(23)));
    assert_eq!(Fixture::new(PAIR).rule(&tcp(22)), "");
}

/// Fails if a rule's action or log flag differs from the file.
#[test]
fn j1_actions_and_the_log_flag_come_from_the_rule() {
    for (name, action) in [("permit", Action::Permit), ("deny", Action::Deny), ("reject", Action::Reject)] {
        for log in [false, true] {
            let fixture = Fixture::new(&format!("{PAIR}{}log = {log}\n", rule("r", AB, ANY, name)));
            let judgement = fixture.judge("a", "b", &tcp(1));
            assert_eq!((judgement.action, judgement.log), (action, log));
            assert_eq!(
                fixture.policy.permits(fixture.zone("a"), fixture.zone("b"), &tcp(1)),
                name == "permit"
            );
        }
    }
}

/// Fails if a rule for zone `any` is evaluated out of order, misses a declared zone, or matches an undeclared
/// one.
#[test]
fn j1_any_zone_is_every_declared_zone_in_file_order() {
    let text = format!(
        "{PAIR}{}{}{}",
        rule("ssh", ["any", "b"], ["\"any\"", "\"any\"", "\"ssh\""], "deny"),
        rule("ab", AB, ANY, "permit"),
        rule("rest", ["any", "any"], ANY, "permit")
    );
    let fixture = Fixture::new(&text);
    let name = |from, to, port| {
        fixture.names.rule_name(fixture.judge(from, to, &tcp(port)).rule.unwrap()).to_string()
    };
    assert_eq!(name("a", "b", 22), "any/b/ssh");
    assert_eq!(name("b", "b", 22), "any/b/ssh");
    assert_eq!(name("a", "b", 23), "a/b/ab");
    assert_eq!(name("b", "a", 23), "any/any/rest");
    let (a, stranger) = (fixture.zone("a"), tidegate_rules::names::ZoneId(99));
    assert!(fixture.policy.evaluate(a, stranger, &tcp(1)).rule.is_none());
    assert!(fixture.policy.evaluate(stranger, a, &tcp(1)).rule.is_none());
}

/// Fails if a zone that only an earlier revision declared still matches.
#[test]
fn j1_a_zone_that_this_revision_does_not_declare_is_denied() {
    let mut names = Names::default();
    let old = check("[[zone]]\nname = \"gone\"\n", "p").file.unwrap();
    compile(&old, 1, &mut names).unwrap();
    let file = check(&format!("{PAIR}{}", rule("all", ["any", "any"], ANY, "permit")), "p").file.unwrap();
    let policy = compile(&file, 2, &mut names).unwrap();
    let (gone, a) = (names.find_zone("gone").unwrap(), names.find_zone("a").unwrap());
    assert!(policy.permits(a, a, &tcp(1)));
    assert!(!policy.permits(gone, a, &tcp(1)) && !policy.permits(a, gone, &tcp(1)));
}

/// Fails if `::/0` matches IPv4, `0.0.0.0/0` matches IPv6, or `any` matches only one family.
#[test]
fn j1_families_do_not_mix() {
    let v6 = tuple("2001:db8::1", "2001:db8::2", TCP, 1, 22);
    for (source, holds_v4, holds_v6) in [
        ("\"any\"", true, true),
        ("\"0.0.0.0/0\"", true, false),
        ("\"::/0\"", false, true),
        ("[\"::/0\", \"0.0.0.0/0\"]", true, true),
    ] {
        let fixture =
            Fixture::new(&format!("{PAIR}{}", rule("r", AB, [source, "\"any\"", "\"any\""], "permit")));
        assert_eq!(!fixture.rule(&tcp(22)).is_empty(), holds_v4, "{source}");
        assert_eq!(!fixture.rule(&v6).is_empty(), holds_v6, "{source}");
    }
}

/// Fails if prefix boundaries, further prefixes of a set, or literal addresses match incorrectly.
#[test]
fn j1_addresses_match_by_prefix() {
    let text = format!(
        "{PAIR}[[address_set]]\nname = \"lan\"\nprefixes = [\"10.0.0.0/30\", \"10.0.0.9\", \"2001:db8::/127\"]\n{}",
        rule("r", AB, ["\"lan\"", "[\"10.9.0.1\", \"2001:db8:f::/48\"]", "\"any\""], "permit")
    );
    let fixture = Fixture::new(&text);
    for (src, dst, hit) in [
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
        assert_eq!(!fixture.rule(&tuple(src, dst, TCP, 1, 2)).is_empty(), hit, "{src} {dst}");
    }
}

/// Fails if a disabled rule matches, or is missing from the rule list.
#[test]
fn j1_a_rule_that_is_not_enabled_matches_nothing() {
    let off = rule("off", AB, ANY, "permit") + "enabled = false\n";
    let fixture = Fixture::new(&format!("{PAIR}{off}{ALL}"));
    assert_eq!(fixture.rule(&tcp(1)), "a/b/all");
    let rules = fixture.policy.rules();
    assert_eq!(
        rules.iter().map(|r| (&*r.name, r.enabled)).collect::<Vec<_>>(),
        [("off", false), ("all", true)]
    );
    assert_eq!(fixture.names.rule_name(rules[0].id), "a/b/off");
    assert_eq!(rules[1].line, 14);
    assert_eq!(fixture.policy.zones().iter().map(|z| &*z.name).collect::<Vec<_>>(), ["a", "b"]);
}

/// Fails if a term's source port is ignored, or ends the search at the wrong rule.
#[test]
fn j3_source_ports_count() {
    let app = "[[application]]\nname = \"x\"\nprotocol = \"tcp\"\nsource_port = \"100-200\"\ndestination_port = 5\n";
    let first = rule("x", AB, ["\"any\"", "\"any\"", "\"x\""], "deny");
    let fixture = Fixture::new(&format!("{PAIR}{app}{first}{ALL}"));
    let flow = |source| tuple("10.0.0.1", "10.9.0.1", TCP, source, 5);
    for (source, name) in [(99, "all"), (100, "x"), (200, "x"), (201, "all")] {
        assert_eq!(fixture.rule(&flow(source)), format!("a/b/{name}"));
    }
}

/// Fails if a flow gets the wrong application name, or gets none under a rule for `any`.
#[test]
fn j3_the_first_application_that_matches_names_the_flow() {
    let app = "[[application]]\nname = \"mine\"\nprotocol = \"tcp\"\ndestination_port = \"79-81\"\n";
    let label = |list: &str, tuple: &Tuple| {
        let text = format!("{PAIR}{app}{}", rule("r", AB, ["\"any\"", "\"any\"", list], "permit"));
        let fixture = Fixture::new(&text);
        fixture.names.application_name(fixture.judge("a", "b", tuple).application).to_string()
    };
    assert_eq!(label("[\"http\", \"mine\"]", &tcp(80)), "http");
    assert_eq!(label("[\"mine\", \"http\"]", &tcp(80)), "mine");
    assert_eq!(label("[\"http\", \"mine\"]", &tcp(81)), "mine");
    assert_eq!(label("\"any\"", &tcp(80)), "http");
    assert_eq!(label("\"any\"", &tcp(81)), "");
    assert_eq!(label("[\"mine\", \"any\"]", &tcp(443)), "https");
    assert_eq!(label("\"any\"", &tuple("10.0.0.1", "10.9.0.1", UDP, 9, 53)), "dns");
    assert_eq!(label("\"tcp-any\"", &tcp(22)), "tcp-any");
    assert_eq!(label("\"any\"", &tuple("10.0.0.1", "10.9.0.1", GRE, 0, 0)), "");
}

/// Fails if a predefined application has a wrong term, and thus matches the wrong flows.
#[test]
fn j3_predefined_applications_match_their_flows() {
    let query = tidegate_rules::addr::ICMP_ECHO_PORT;
    for (name, protocol, port, hit) in [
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
        let text = format!("{PAIR}{}", rule("r", AB, ["\"any\"", "\"any\"", &application], "permit"));
        let flow = tuple("10.0.0.1", "10.9.0.1", protocol, 7, port);
        assert_eq!(!Fixture::new(&text).rule(&flow).is_empty(), hit, "{name} {protocol} {port}");
    }
}

/// The compiled policy is shared between threads. Fails to compile if it contains an `Rc` or a cell.
#[test]
fn a_policy_is_shared_between_workers() {
    fn shared<T: Send + Sync>() {}
    shared::<Policy>();
    shared::<CheckReport>();
}

/// Fails if the FTP ALG is applied to flows that are not FTP, misses FTP flows, or ignores `alg`.
#[test]
fn j12_ftp_is_port_21_unless_the_application_says_otherwise() {
    let own =
        |name: &str, more: &str| format!("[[application]]\nname = {name:?}\nprotocol = \"tcp\"\n{more}\n");
    let applications = [
        own("off", "destination_port = \"20-25\"\nalg = \"ignore\""),
        own("on", "destination_port = 2121\nalg = \"ftp\""),
        own("plain", "destination_port = \"20-25\""),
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
        let rule = rule("r", AB, ["\"any\"", "\"any\"", &format!("{application:?}")], action);
        let fixture = Fixture::new(&format!("{PAIR}{applications}{rule}"));
        assert_eq!(fixture.judge("a", "b", &tcp(port)).ftp, is_ftp, "{application} {action} {port}");
    }
    let udp = Tuple { protocol: UDP, ..tcp(21) };
    assert!(!Fixture::new(&format!("{PAIR}{}", rule("r", AB, ANY, "permit"))).judge("a", "b", &udp).ftp);
}
