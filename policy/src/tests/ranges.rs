//! Tests both bounds of every numeric range in the policy file.

use super::diagnostics::TWO_ZONES;
use super::*;
use tidegate_rules::{ConfiguredIdleTimeout, PolicyFile, PortRange, TimeWaitSetting};

fn parse_policy(text: &str) -> Option<PolicyFile> {
    check(text, "p").parsed_policy
}

/// Asserts that `min` and `max` are accepted and stored, and that `min - 1` and `max + 1` are rejected.
pub(super) fn assert_range(
    make_text: impl Fn(i64) -> String,
    min: i64,
    max: i64,
    get_value: impl Fn(&PolicyFile) -> u32,
) {
    for value in [min, max] {
        let file =
            parse_policy(&make_text(value)).unwrap_or_else(|| panic!("{} is refused", make_text(value)));
        assert_eq!(i64::from(get_value(&file)), value, "{}", make_text(value));
    }
    for value in [min - 1, max + 1] {
        let report = check(&make_text(value), "p");
        assert_eq!(report.errors.len(), 1, "{}: {}", make_text(value), format_diagnostics(&report));
    }
}

fn seconds(ttl: ConfiguredIdleTimeout) -> u32 {
    match ttl {
        ConfiguredIdleTimeout::Seconds(s) => s,
        ConfiguredIdleTimeout::Never => panic!("never"),
    }
}

/// Fails if a bound is off by one, or a key sets the wrong field.
#[test]
fn j2_protocol_timeout_ranges_and_defaults() {
    let key = |key: &'static str| move |v: i64| format!("[timeouts]\n{key} = {v}\n");
    assert_range(key("tcp"), 1, 2_764_800, |f| f.timeouts.tcp_s);
    assert_range(key("udp"), 1, 2_764_800, |f| f.timeouts.udp_s);
    assert_range(key("icmp"), 1, 2_764_800, |f| f.timeouts.icmp_s);
    assert_range(key("icmp_reply"), 1, 2_764_800, |f| f.timeouts.icmp_reply_s);
    assert_range(key("sctp"), 1, 2_764_800, |f| f.timeouts.sctp_s);
    assert_range(key("other"), 1, 2_764_800, |f| f.timeouts.other_s);
    let t = parse_policy("[timeouts]").unwrap().timeouts;
    assert_eq!((t.tcp_s, t.udp_s, t.icmp_s, t.icmp_reply_s, t.sctp_s, t.other_s), (1800, 60, 60, 4, 60, 60));
    assert!(check("[timeouts]\ntcp = \"never\"\n", "p").parsed_policy.is_none());
}

/// Fails if a bound is off by one, or if the term or `never` is not accepted.
#[test]
fn j3_application_ranges_are_enforced() {
    let app = |line: String| format!("[[application]]\nname = \"x\"\nprotocol = \"tcp\"\n{line}\n");
    assert_range(
        |v| app(format!("inactivity_timeout = {v}")),
        1,
        2_764_800,
        |f| seconds(f.applications[0].inactivity_timeout.unwrap()),
    );
    assert_range(
        |v| app(format!("destination_port = {v}")),
        0,
        65_535,
        |f| f.applications[0].terms[0].destination_ports.first.into(),
    );
    assert_range(
        |v| app(format!("source_port = {v}")),
        0,
        65_535,
        |f| f.applications[0].terms[0].source_ports.last.into(),
    );
    assert_range(
        |v| format!("[[application]]\nname = \"x\"\nprotocol = {v}\n"),
        1,
        255,
        |f| f.applications[0].terms[0].protocol.into(),
    );
    let never = parse_policy(&app("inactivity_timeout = \"never\"".into())).unwrap();
    assert_eq!(never.applications[0].inactivity_timeout, Some(ConfiguredIdleTimeout::Never));
    let span = parse_policy(&app("destination_port = \"8000-8010\"".into())).unwrap();
    assert_eq!(span.applications[0].terms[0].destination_ports, PortRange { first: 8000, last: 8010 });
    assert_eq!(span.applications[0].terms[0].source_ports, PortRange::ALL);
    for bad in
        ["\"8010-8000\"", "\"a\"", "\"1-\"", "\"-1\"", "\"1-2-3\"", "\"0-65536\"", "1.5", "[80, 65536]"]
    {
        assert_eq!(check(&app(format!("destination_port = {bad}")), "p").errors.len(), 1, "{bad}");
    }
}

/// Fails if ports are accepted for a protocol that has none, or a name maps to the wrong protocol number.
#[test]
fn j3_ports_require_protocol_with_ports() {
    for (protocol, number, has_ports) in [
        ("\"tcp\"", 6, true),
        ("\"udp\"", 17, true),
        ("\"SCTP\"", 132, true),
        ("\"icmp\"", 1, false),
        ("\"icmpv6\"", 58, false),
        ("\"gre\"", 47, false),
        ("\"esp\"", 50, false),
        ("89", 89, false),
    ] {
        let text = format!("[[application]]\nname = \"x\"\nprotocol = {protocol}\n");
        assert_eq!(parse_policy(&text).unwrap().applications[0].terms[0].protocol, number);
        assert_eq!(parse_policy(&format!("{text}destination_port = 1\n")).is_some(), has_ports, "{protocol}");
        assert_eq!(parse_policy(&format!("{text}source_port = 1\n")).is_some(), has_ports, "{protocol}");
    }
}

/// Fails if ICMP types are confused, a type that rules never evaluate is accepted, or the key could be sent
/// to members that do not support it.
#[test]
fn only_icmp_query_types_are_accepted() {
    let text = |protocol: &str, keys: &str| {
        format!("[[application]]\nname = \"x\"\nprotocol = \"{protocol}\"\n{keys}\n")
    };
    for (protocol, kind, port) in [
        ("icmp", "\"echo-request\"", Some(0xffff)),
        ("icmp", "8", Some(0xffff)),
        ("icmp", "13\nicmp_code = 0", Some(0xff0d)),
        ("icmpv6", "\"echo-request\"", Some(0xffff)),
        ("icmpv6", "160", Some(0xffa0)),
        ("icmpv6", "8", None),
        ("icmpv6", "\"timestamp-request\"", None),
        ("icmp", "0", None),
        ("icmp", "3", None),
        ("icmp", "8\nicmp_code = 1", None),
        ("icmp", "true", None),
        ("tcp", "8", None),
    ] {
        let parsed = parse_policy(&text(protocol, &format!("icmp_type = {kind}")));
        let found = parsed.as_ref().map(|file| file.applications[0].terms[0].destination_ports);
        assert_eq!(found, port.map(|port| PortRange { first: port, last: port }), "{protocol} {kind}");
    }
    assert!(parse_policy(&text("icmp", "icmp_code = 0")).is_none());
}

/// Fails if terms and inline keys can be combined, or a term is lost.
#[test]
fn j3_terms_and_inline_keys_are_exclusive() {
    let app = "[[application]]\nname = \"x\"\n";
    let term = "[[application.term]]\nprotocol = \"tcp\"\n";
    assert_eq!(parse_policy(&format!("{app}{term}{term}")).unwrap().applications[0].terms.len(), 2);
    assert!(parse_policy(&format!("{app}protocol = 6\n{term}")).is_none());
    assert!(parse_policy(&format!("{app}term = []\n")).is_none());
    assert!(parse_policy(app).is_none());
}

/// Fails if a bound is off by one or the default changes.
#[test]
fn j4_initial_timeout_range_is_enforced() {
    assert_range(|v| format!("[tcp]\ninitial_timeout = {v}\n"), 4, 300, |f| f.tcp.initial_timeout_s);
    assert_eq!(parse_policy("[tcp]").unwrap().tcp.initial_timeout_s, 20);
}

/// Fails if a bound is off by one, a default changes, or a flag sets the wrong field.
#[test]
fn j5_j6_j7_tcp_ranges_and_defaults() {
    assert_range(
        |v| format!("[tcp]\ntime_wait = {v}\n"),
        2,
        600,
        |f| match f.tcp.time_wait {
            TimeWaitSetting::Seconds(s) => s,
            TimeWaitSetting::Ageout => 0,
        },
    );
    let tcp = |text: &str| parse_policy(&format!("[tcp]\n{text}\n")).unwrap().tcp;
    let default = tcp("");
    assert_eq!(default.time_wait, TimeWaitSetting::Seconds(150));
    assert!(!default.rst_invalidate && !default.fin_invalidate && !default.half_close_time_wait);
    assert!(default.syn_check);
    assert_eq!(tcp("time_wait = \"ageout\"").time_wait, TimeWaitSetting::Ageout);
    assert_eq!(tcp("rst_invalidate = true"), tidegate_rules::TcpSettings { rst_invalidate: true, ..default });
    assert_eq!(tcp("fin_invalidate = true"), tidegate_rules::TcpSettings { fin_invalidate: true, ..default });
    let half = tidegate_rules::TcpSettings { half_close_time_wait: true, ..default };
    assert_eq!(tcp("half_close_time_wait = true"), half);
    assert_eq!(tcp("syn_check = false"), tidegate_rules::TcpSettings { syn_check: false, ..default });
    assert!(default.sequence_check && !default.strict_syn_check && !default.rst_sequence_check);
    let off = tidegate_rules::TcpSettings { sequence_check: false, ..default };
    assert_eq!(tcp("sequence_check = false"), off);
    let strict = tidegate_rules::TcpSettings { strict_syn_check: true, ..default };
    assert_eq!(tcp("strict_syn_check = true"), strict);
    let rst = tidegate_rules::TcpSettings { rst_sequence_check: true, ..default };
    assert_eq!(tcp("rst_sequence_check = true"), rst);
}

/// Fails if a bound is off by one, or the MSS is clamped by default.
#[test]
fn j8_mss_range_is_enforced() {
    let all_tcp = |f: &PolicyFile| f.mss.all_tcp.map_or(0, u32::from);
    assert_range(|v| format!("[mss]\nall_tcp = {v}\n"), 64, 65_535, all_tcp);
    assert_eq!(parse_policy("[mss]").unwrap().mss.all_tcp, None);
    let fits_mtu = |value: &str| Some(parse_policy(&format!("[mss]\nall_tcp = {value}"))?.mss.fits_mtu);
    assert_eq!(["'mtu'", "1400", "'1400'"].map(fits_mtu), [Some(true), Some(false), None]);
}

/// Fails if a bound is off by one, or if an unset default does not leave the protocol timeout in effect.
#[test]
fn f1_default_ttl_range_is_enforced() {
    assert_range(
        |v| format!("[session_ttl]\ndefault = {v}\n"),
        300,
        2_764_800,
        |f| seconds(f.session_ttl.default.unwrap()),
    );
    assert_eq!(parse_policy("[session_ttl]").unwrap().session_ttl.default, None);
    let never = parse_policy("[session_ttl]\ndefault = \"never\"\n").unwrap();
    assert_eq!(never.session_ttl.default, Some(ConfiguredIdleTimeout::Never));
}

/// Fails if a bound is off by one or a default changes.
#[test]
fn f2_port_entry_ranges_and_defaults() {
    let entry = |lines: String| format!("[[session_ttl.port]]\n{lines}\n");
    assert_range(|v| entry(format!("id = {v}")), 0, 65_535, |f| f.session_ttl.port_entries[0].id.into());
    assert_range(
        |v| entry(format!("id = 1\nprotocol = {v}")),
        0,
        255,
        |f| f.session_ttl.port_entries[0].protocol.into(),
    );
    assert_range(
        |v| entry(format!("id = 1\ntimeout = {v}")),
        1,
        2_764_800,
        |f| seconds(f.session_ttl.port_entries[0].timeout),
    );
    assert_range(
        |v| entry(format!("id = 1\nstart_port = {v}\nend_port = 65535")),
        0,
        65_535,
        |f| f.session_ttl.port_entries[0].ports.unwrap().first.into(),
    );
    assert_range(
        |v| entry(format!("id = 1\nstart_port = 0\nend_port = {v}")),
        0,
        65_535,
        |f| f.session_ttl.port_entries[0].ports.unwrap().last.into(),
    );
    let defaults = parse_policy(&entry("id = 1".into())).unwrap().session_ttl.port_entries[0];
    assert_eq!(
        (defaults.protocol, defaults.ports, defaults.timeout),
        (0, None, ConfiguredIdleTimeout::Seconds(300))
    );
    let never = parse_policy(&entry("id = 1\ntimeout = \"never\"".into())).unwrap();
    assert_eq!(never.session_ttl.port_entries[0].timeout, ConfiguredIdleTimeout::Never);
}

/// Fails if one of the constraints of F2 is not enforced.
#[test]
fn f2_port_entries_are_checked() {
    let check_entry = |lines: &str| check(&format!("[[session_ttl.port]]\nid = 1\n{lines}\n"), "p");
    for (lines, message) in [
        ("start_port = 1", "only one of `start_port` and `end_port`"),
        ("end_port = 1", "only one of `start_port` and `end_port`"),
        ("start_port = 2\nend_port = 1", "start_port 2 is above end_port 1"),
        ("protocol = 1\nstart_port = 1\nend_port = 1", "protocol 1 does not use ports"),
        ("protocol = \"gre\"\nstart_port = 1\nend_port = 1", "protocol 47 does not use ports"),
    ] {
        let report = check_entry(lines);
        assert_eq!(report.errors.len(), 1, "{lines}");
        assert!(report.errors[0].message.contains(message), "{}", format_diagnostics(&report));
        assert!(report.errors[0].suggestion.is_some());
    }
    for protocol in [0, 6, 17, 132] {
        assert!(
            check_entry(&format!("protocol = {protocol}\nstart_port = 7\nend_port = 7"))
                .parsed_policy
                .is_some()
        );
    }
    let twice = check("[[session_ttl.port]]\nid = 1\n[[session_ttl.port]]\nid = 1\nprotocol = 6\n", "p");
    assert_eq!(twice.errors.len(), 1);
    assert!(
        twice.errors[0].message.contains("already used by the [[session_ttl.port]] entry on line 2"),
        "{}",
        format_diagnostics(&twice)
    );
}

/// Fails if a bound is off by one or a default changes.
#[test]
fn j1_rule_ranges_and_defaults() {
    let rule = |line: String| format!("{TWO_ZONES}{}{line}\n", super::diagnostics::PERMIT_ALL_RULE);
    assert_range(
        |v| rule(format!("session_ttl = {v}")),
        1,
        2_764_800,
        |f| seconds(f.rules[0].session_ttl.unwrap()),
    );
    let defaults = &parse_policy(&rule(String::new())).unwrap().rules[0];
    assert_eq!(
        (defaults.session_ttl, defaults.is_logging_enabled, defaults.enabled, defaults.line),
        (None, false, true, 7)
    );
    let set =
        &parse_policy(&rule("session_ttl = \"never\"\nlog = true\nenabled = false".into())).unwrap().rules[0];
    assert_eq!(
        (set.session_ttl, set.is_logging_enabled, set.enabled),
        (Some(ConfiguredIdleTimeout::Never), true, false)
    );
}
