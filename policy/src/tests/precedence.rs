//! Tests which timeout a session gets, and which setting is reported as its source (F1 to F6, J2).

use super::diagnostics::TWO_ZONES;
use super::*;
use tidegate_rules::TimeWait;
use tidegate_rules::addr::proto::{ESP, GRE, ICMP, ICMPV6, SCTP, TCP, UDP};
use tidegate_rules::timeouts::TimeoutSource as Source;

fn policy_with_rule(application: &str, extra_lines: &str) -> String {
    format!(
        "{TWO_ZONES}[[rule]]\nname = \"r\"\nfrom = \"a\"\nto = \"b\"\nsource = \"any\"\ndestination = \"any\"\n\
         application = {application}\naction = \"permit\"\n{extra_lines}\n"
    )
}

fn flow(protocol: u8, port: u16) -> Tuple {
    let port =
        if matches!(protocol, ICMP | ICMPV6) { tidegate_rules::addr::ICMP_ECHO_PSEUDO_PORT } else { port };
    tuple("192.0.2.1", "198.51.100.1", protocol, 40_000, port)
}

fn timeout_class(seconds: u64, source: Source) -> TimeoutClass {
    TimeoutClass { timeout_ms: Some(seconds * 1000), source, early_ageout_cutoff: None }
}

/// Checks every combination of timeout settings, for a custom application, a predefined one and `any`, over
/// TCP and UDP. Fails if two precedence levels are swapped or one is ignored.
#[test]
fn f5_precedence_holds_for_every_combination() {
    for level_mask in 0..16u8 {
        let [has_app_timeout, has_rule_ttl, has_port_entry, has_default] =
            [0, 1, 2, 3].map(|i| level_mask >> i & 1 == 1);
        for kind in ["own", "http", "any"] {
            for protocol in [TCP, UDP] {
                if kind == "http" && protocol == UDP {
                    continue;
                }
                let mut text = policy_with_rule(
                    &format!("{kind:?}"),
                    if has_rule_ttl { "session_ttl = 102" } else { "" },
                );
                let timeout_line = if has_app_timeout { "inactivity_timeout = 101" } else { "" };
                text += &format!(
                    "[[application]]\nname = \"own\"\nprotocol = {protocol}\ndestination_port = 80\n{timeout_line}\n"
                );
                if has_port_entry {
                    text += "[[session_ttl.port]]\nid = 3\nstart_port = 80\nend_port = 80\ntimeout = 103\n";
                }
                if has_default {
                    text += "[session_ttl]\ndefault = 304\n";
                }
                // TOML allows a table to be defined after its subtables.
                let actual = Fixture::new(&text).timeout_class(&flow(protocol, 80));
                let expected = if kind == "own" && has_app_timeout {
                    timeout_class(101, Source::Application)
                } else if has_rule_ttl {
                    timeout_class(102, Source::Rule)
                } else if has_port_entry {
                    timeout_class(103, Source::SessionTtlPortEntry(3))
                } else if has_default && protocol == TCP {
                    timeout_class(304, Source::SessionTtlDefault)
                } else if kind != "own" && protocol == TCP {
                    timeout_class(300, Source::PredefinedApplication)
                } else {
                    timeout_class(if protocol == TCP { 1800 } else { 60 }, Source::Protocol)
                };
                assert_eq!(actual, expected, "{kind} {protocol} {level_mask:04b}");
            }
        }
    }
}

/// Fails if a protocol gets the timeout of another protocol.
#[test]
fn j2_each_protocol_has_its_own_timeout() {
    let text = policy_with_rule(
        "\"any\"",
        "[timeouts]\ntcp = 11\nudp = 12\nicmp = 13\nicmp_reply = 3\nsctp = 14\nother = 15",
    );
    let fixture = Fixture::new(&text);
    for (protocol, seconds) in
        [(TCP, 11), (UDP, 12), (ICMP, 13), (ICMPV6, 13), (SCTP, 14), (GRE, 15), (ESP, 15), (200, 15), (0, 15)]
    {
        assert_eq!(
            fixture.timeout_class(&flow(protocol, 7)),
            timeout_class(seconds, Source::Protocol),
            "{protocol}"
        );
    }
    let classes = fixture.policy.timeout_classes();
    assert_eq!(
        classes[usize::from(fixture.policy.icmp_reply_timeout_class().0)],
        timeout_class(3, Source::IcmpReply)
    );
}

/// Fails if the ICMP reply timeout overrides a setting that F5 ranks above the protocol timeout.
#[test]
fn j2_f5_icmp_reply_shortens_only_protocol_timeout() {
    let without_ttl = Fixture::new(&policy_with_rule("\"any\"", ""));
    let service = without_ttl.evaluate("a", "b", &flow(ICMP, 0)).timeout_class;
    assert_eq!(
        without_ttl.policy.answered_icmp_timeout_class(service),
        without_ttl.policy.icmp_reply_timeout_class()
    );
    let with_ttl = Fixture::new(&policy_with_rule("\"any\"", "session_ttl = 90"));
    let service = with_ttl.evaluate("a", "b", &flow(ICMP, 0)).timeout_class;
    assert_eq!(with_ttl.policy.answered_icmp_timeout_class(service), service);
}

/// Fails if the default applies to protocols other than TCP and SCTP.
#[test]
fn f1_default_is_for_tcp_and_sctp() {
    let fixture = Fixture::new(&policy_with_rule("\"any\"", "[session_ttl]\ndefault = 777"));
    for protocol in [TCP, SCTP] {
        assert_eq!(fixture.timeout_class(&flow(protocol, 9)), timeout_class(777, Source::SessionTtlDefault));
    }
    for protocol in [UDP, ICMP, ICMPV6, GRE, ESP, 99] {
        assert_eq!(fixture.timeout_class(&flow(protocol, 9)), timeout_class(60, Source::Protocol));
    }
}

/// Fails if an entry with ports matches a protocol without ports, or an entry without ports misses a
/// protocol.
#[test]
fn f2_entries_match_their_protocols_and_ports() {
    let any_port = "[[session_ttl.port]]\nid = 5\ntimeout = 500";
    let fixture = Fixture::new(&policy_with_rule("\"any\"", any_port));
    for protocol in [TCP, UDP, SCTP, ICMP, ICMPV6, GRE, ESP, 0, 255] {
        assert_eq!(
            fixture.timeout_class(&flow(protocol, 9)),
            timeout_class(500, Source::SessionTtlPortEntry(5)),
            "{protocol}"
        );
    }
    let with_ports = format!("{any_port}\nstart_port = 9\nend_port = 65535");
    let fixture = Fixture::new(&policy_with_rule("\"any\"", &with_ports));
    for protocol in [TCP, UDP, SCTP] {
        assert_eq!(fixture.timeout_class(&flow(protocol, 9)).source, Source::SessionTtlPortEntry(5));
        assert_eq!(fixture.timeout_class(&flow(protocol, 65_535)).source, Source::SessionTtlPortEntry(5));
        assert_eq!(fixture.timeout_class(&flow(protocol, 8)).source, Source::Protocol);
    }
    for protocol in [ICMP, ICMPV6, GRE, ESP, 0, 255] {
        assert_eq!(fixture.timeout_class(&flow(protocol, 9)).source, Source::Protocol, "{protocol}");
    }
    let gre = Fixture::new(&policy_with_rule("\"any\"", "[[session_ttl.port]]\nid = 5\nprotocol = 47"));
    assert_eq!(gre.timeout_class(&flow(GRE, 0)), timeout_class(300, Source::SessionTtlPortEntry(5)));
    assert_eq!(gre.timeout_class(&flow(ESP, 0)).source, Source::Protocol);
}

/// Fails if the source port or the reply direction is used for the lookup.
#[test]
fn f3_lookup_uses_original_destination_port() {
    let entry = "[[session_ttl.port]]\nid = 5\nprotocol = 6\nstart_port = 5000\nend_port = 5000";
    let fixture = Fixture::new(&policy_with_rule("\"any\"", entry));
    assert_eq!(fixture.timeout_class(&flow(TCP, 5000)).source, Source::SessionTtlPortEntry(5));
    assert_eq!(fixture.timeout_class(&flow(TCP, 5000).reversed()).source, Source::Protocol);
}

/// Fails if one of the three tie-breaking criteria is missing, or their order changes.
#[test]
fn f4_overlapping_entries_break_ties_in_order() {
    let entry = |id: u16, protocol: u8, first: u16, last: u16| {
        format!(
            "[[session_ttl.port]]\nid = {id}\nprotocol = {protocol}\nstart_port = {first}\nend_port = {last}\n"
        )
    };
    let winner = |entries: String, port| match Fixture::new(&policy_with_rule("\"any\"", &entries))
        .timeout_class(&flow(TCP, port))
        .source
    {
        Source::SessionTtlPortEntry(id) => id,
        other => panic!("{other:?}"),
    };
    // An exact protocol wins over a narrower range and a lower ID.
    assert_eq!(winner(entry(1, 0, 80, 80) + &entry(9, 6, 1, 1000), 80), 9);
    // A narrower range wins over a lower ID, even if it is nested in the wider range.
    assert_eq!(winner(entry(1, 6, 1, 1000) + &entry(9, 6, 80, 90), 80), 9);
    assert_eq!(winner(entry(1, 6, 1, 1000) + &entry(9, 6, 80, 90), 91), 1);
    assert_eq!(winner(entry(1, 6, 1, 1000) + &entry(9, 6, 80, 90), 79), 1);
    // The lower ID breaks any remaining tie, regardless of file order.
    assert_eq!(winner(entry(9, 6, 80, 90) + &entry(1, 6, 85, 95), 87), 1);
    assert_eq!(winner(entry(1, 6, 85, 95) + &entry(9, 6, 80, 90), 87), 1);
    // An entry without ports counts as the widest range.
    assert_eq!(
        winner("[[session_ttl.port]]\nid = 1\nprotocol = 6\n".to_string() + &entry(9, 6, 1, 65_535), 87),
        9
    );
}

/// Fails unless `never` keeps its source and has a fallback class with the maximum timeout and the same
/// source. Finite classes must have no fallback.
#[test]
fn f6_never_falls_back_to_maximum_timeout() {
    let text = policy_with_rule("\"any\"", "session_ttl = \"never\"");
    let fixture = Fixture::new(&text);
    let never = fixture.evaluate("a", "b", &flow(TCP, 80)).timeout_class;
    let classes = fixture.policy.timeout_classes();
    assert_eq!(
        classes[usize::from(never.0)],
        TimeoutClass { timeout_ms: None, source: Source::Rule, early_ageout_cutoff: None }
    );
    let fallback = fixture.policy.never_timeout_fallback(never).unwrap();
    assert_eq!(classes[usize::from(fallback.0)], timeout_class(2_764_800, Source::Rule));
    assert_eq!(fixture.policy.never_timeout_fallback(fallback), None);
    assert_eq!(tidegate_rules::NEVER_EXPIRING_SESSIONS_PERCENT_MAX, 10);
}

/// Fails if a `never` class from an older revision, which live sessions may still use, loses its fallback.
#[test]
fn f6_f7_classes_of_older_revisions_stay_valid() {
    let mut names = NameRegistry::default();
    let old = check(&policy_with_rule("\"any\"", "session_ttl = \"never\""), "p").parsed_policy.unwrap();
    let new = check(&policy_with_rule("\"any\"", "session_ttl = 5"), "p").parsed_policy.unwrap();
    let old = compile(&old, 1, &mut names).unwrap();
    let (a, b) = (names.find_zone("a").unwrap(), names.find_zone("b").unwrap());
    let never = old.evaluate(a, b, &flow(TCP, 80)).timeout_class;
    let new = compile(&new, 2, &mut names).unwrap();
    assert_eq!((old.revision(), new.revision()), (1, 2));
    assert_eq!(new.timeout_classes()[usize::from(never.0)], old.timeout_classes()[usize::from(never.0)]);
    assert!(new.never_timeout_fallback(never).is_some());
    let now = new.evaluate(a, b, &flow(TCP, 80)).timeout_class;
    assert_eq!(new.timeout_classes()[usize::from(now.0)], timeout_class(5, Source::Rule));
    assert_ne!(new.fingerprint(), old.fingerprint());
}

/// Fails if a setting is compiled to the timeout class or source of another setting.
#[test]
fn j4_j5_j6_tcp_settings_are_compiled() {
    let text = policy_with_rule(
        "\"any\"",
        "[tcp]\ninitial_timeout = 30\ntime_wait = 99\nhalf_close_time_wait = true\nrst_invalidate = true\n\
         fin_invalidate = true\nsyn_check = false",
    );
    let fixture = Fixture::new(&text);
    let tcp = fixture.policy.tcp();
    let get = |id: tidegate_rules::names::TimeoutClassId| fixture.policy.timeout_classes()[usize::from(id.0)];
    assert_eq!(get(tcp.handshake_timeout_class), timeout_class(30, Source::TcpInitial));
    assert_eq!(get(tcp.last_ack_timeout_class), timeout_class(2, Source::TcpLastAck));
    let TimeWait::Class(time_wait) = tcp.time_wait else { panic!() };
    assert_eq!(get(time_wait), timeout_class(99, Source::TcpTimeWait));
    assert!(tcp.half_close_time_wait && tcp.rst_invalidate && tcp.fin_invalidate && !tcp.syn_check);
    let ageout = Fixture::new(&policy_with_rule("\"any\"", "[tcp]\ntime_wait = \"ageout\""));
    assert_eq!(ageout.policy.tcp().time_wait, TimeWait::Ageout);
}
