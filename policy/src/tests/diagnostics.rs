//! Tests the diagnostics of `check`: all findings in one pass, each with a location and a suggested fix.

use super::*;

/// A valid policy with two zones, to which tests add one mistake.
pub(super) const TWO_ZONES: &str =
    "[[zone]]\nname = \"a\"\nservices = ['any']\n[[zone]]\nname = \"b\"\nservices = ['any']\n";

/// A rule that permits all traffic from `a` to `b`.
pub(super) const PERMIT_ALL_RULE: &str = "[[rule]]\nname = \"all\"\nfrom = \"a\"\nto = \"b\"\nsource = \"any\"\n\
                              destination = \"any\"\napplication = \"any\"\naction = \"permit\"\n";

fn rule_toml(name: &str, source: &str, application: &str, extra_lines: &str) -> String {
    format!(
        "[[rule]]\nname = \"{name}\"\nfrom = \"a\"\nto = \"b\"\nsource = {source}\ndestination = \"any\"\n\
         application = {application}\naction = \"permit\"\n{extra_lines}\n"
    )
}

fn errors(text: &str) -> Vec<String> {
    check(text, "p").errors.iter().map(|d| format!("{}:{} {}", d.line, d.column, d.message)).collect()
}

fn warnings(text: &str) -> Vec<String> {
    let report = check(text, "p");
    assert!(report.errors.is_empty(), "{}", format_diagnostics(&report));
    report.warnings.iter().map(|d| format!("{} {}", d.line, d.message)).collect()
}

/// Fails if the example uses an unknown key or causes a warning.
#[test]
fn example_policy_has_no_warnings() {
    let report = check(include_str!("../../../deploy/examples/policy.toml"), "policy.toml");
    assert_eq!(format_diagnostics(&report), "");
    assert!(report.parsed_policy.is_some());
}

/// Fails if checking stops at the first error, a location is wrong, or a suggestion is missing.
#[test]
fn reports_all_errors_in_one_pass() {
    let text = r#"x = 1
[tcp]
initial_timeout = 3
rst-invalidate = true
[timeouts]
udp = "30m"
tpc = 4
[[zone]]
name = "trust"
services = ["any"]
[[address_set]]
name = "lan"
prefixes = ["10.0.0.1/24", "::ffff:10.0.0.0/120"]
[[rule]]
name = "r"
from = "trust"
to = "turst"
source = ["10.0.0.300", "lna"]
destination = []
application = ["htp", 3]
action = "allow"
"#;
    let report = check(text, "p.toml");
    assert!(report.parsed_policy.is_none());
    let expected = "p.toml:1:1: error: unknown key `x` in the policy file
  help: valid keys: timeouts, tcp, mss, session_ttl, log, replication, aging, limits, limit, group, uplink, virtual_service, nat_pool, source_nat, nat64, destination_nat, static_nat, gateway, auth_group, user, radius, wireguard, zone, address_set, address_list, application, schedule, rule
p.toml:3:19: error: `initial_timeout` in [tcp] is `3`, which is out of range: expected an integer from 4 to 300
  help: the nearest allowed value is 4
p.toml:4:1: error: unknown key `rst-invalidate` in [tcp]
  help: did you mean `rst_invalidate`?
p.toml:6:7: error: `udp` in [timeouts] is the string `30m`, not an integer from 1 to 2764800
  help: times are in seconds: write 1800
p.toml:7:1: error: unknown key `tpc` in [timeouts]
  help: did you mean `tcp`?
p.toml:13:13: error: `10.0.0.1/24` has host bits set
  help: write 10.0.0.0/24 for the prefix, or 10.0.0.1 for the address
p.toml:13:28: error: `::ffff:10.0.0.0/120` is an IPv4 address written as IPv6
  help: write the IPv4 address: 10.0.0.0
p.toml:17:6: error: there is no zone `turst`
  help: did you mean \"trust\"?
p.toml:18:11: error: `10.0.0.300` is not an address or a prefix
  help: write 192.0.2.0/24, 192.0.2.1, 2001:db8::/32 or 2001:db8::1
p.toml:18:25: error: there is no address set `lna`
  help: did you mean \"lan\"?
p.toml:19:15: error: `destination` in rule `r` is empty
  help: add at least one entry
p.toml:20:16: error: there is no application `htp`
  help: did you mean \"http\"?
p.toml:20:23: error: an element of `application` in rule `r` is an integer, not a string
  help: put it in quotes
p.toml:21:10: error: `allow` is not an action
  help: write \"permit\"
";
    assert_eq!(format_diagnostics(&report), expected);
}

/// Fails if a TCP check can be enabled without the check that it depends on, or if the error has the wrong
/// location.
#[test]
fn j7_tcp_check_requires_its_dependency() {
    for (key, required_key) in [("strict_syn_check", "syn_check"), ("rst_sequence_check", "sequence_check")] {
        let invalid = format!("[tcp]\n{key} = true\n{required_key} = false\n");
        let column = key.len() + 4;
        assert_eq!(
            errors(&invalid),
            [format!("2:{column} `{key}` in [tcp] needs `{required_key}`, which is off")]
        );
        for valid in [
            format!("{key} = true"),
            format!("{required_key} = false"),
            format!("{key} = true\n{required_key} = true"),
        ] {
            assert_eq!(errors(&format!("[tcp]\n{valid}\n")), [""; 0], "{valid}");
        }
    }
}

/// Fails if `tcp_rst` is accepted on a reject rule, which already replies, or on a deny rule, which must not
/// reply.
#[test]
fn j7_tcp_rst_requires_permit() {
    let rule_toml = |action: &str| {
        format!(
            "[[zone]]\nname = \"a\"\nservices = ['any']\n\
             [[rule]]\nname = \"r\"\nfrom = \"a\"\nto = \"a\"\nsource = \"any\"\n\
             destination = \"any\"\napplication = \"any\"\naction = \"{action}\"\ntcp_rst = true\n"
        )
    };
    assert_eq!(errors(&rule_toml("permit")), [""; 0]);
    for action in ["deny", "reject"] {
        assert_eq!(
            errors(&rule_toml(action)),
            ["12:11 `tcp_rst` in rule `r` is only valid with action = \"permit\""]
        );
    }
    let unchecked = |action| errors(&rule_toml(action).replace("tcp_rst = true", "tcp_checks = false"));
    assert_eq!(unchecked("permit"), [""; 0]);
    assert_eq!(unchecked("deny"), ["12:14 `tcp_checks` in rule `r` is only valid with action = \"permit\""]);
}

/// Fails if a key that is reserved for a later version is silently accepted, or reported as a typo.
#[test]
fn reserved_keys_are_reported_as_unsupported() {
    for (text, key) in [("[mss]\ngre_in = 1400", "gre_in"), ("[mss]\ngre_out = 1400", "gre_out")] {
        let found = errors(text);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains(&format!("`{key}` in")), "{found:?}");
        assert!(found[0].ends_with("is not supported by this version"), "{found:?}");
    }
    assert_eq!(errors("[table]\ncapacity = 1000"), ["1:2 `table` does not belong in the policy"]);
}

/// Fails if an unknown ALG is accepted, or an ALG for a protocol that it does not handle.
#[test]
fn j12_alg_is_checked() {
    let alg = |protocol: &str, value: &str| {
        errors(&format!("[[application]]\nname = \"x\"\nprotocol = {protocol:?}\nalg = {value}\n"))
    };
    assert_eq!(alg("tcp", "\"ftp\""), [""; 0]);
    assert_eq!(alg("udp", "\"ignore\""), [""; 0]);
    assert_eq!(
        alg("udp", "\"ftp\""),
        ["4:7 `alg` in application `x` is \"ftp\", but the application does not match TCP"]
    );
    assert_eq!(alg("tcp", "\"sip\""), ["4:7 `alg` in application `x` has the invalid value `sip`"]);
    assert_eq!(alg("tcp", "false").len(), 1);
}

/// Fails if an invalid, reserved, predefined or duplicate name is accepted.
#[test]
fn j1_j3_names_are_checked() {
    let zone = |name: &str| format!("[[zone]]\nname = \"{name}\"\nservices = ['any']\n");
    for bad in ["", "-x", ".x", "a b", "a/b", "ä", "any", &"x".repeat(64)] {
        assert_eq!(errors(&zone(bad)).len(), 1, "{bad:?}");
    }
    for good in ["x", "_x", "1", "a.b-c_d", &"x".repeat(63)] {
        assert_eq!(errors(&zone(good)), [""; 0], "{good:?}");
    }
    assert_eq!(errors(&zone("a").repeat(2)), ["5:8 zone `a` is already defined on line 2"]);
    let app = "[[application]]\nname = \"http\"\nprotocol = \"tcp\"\n";
    assert_eq!(errors(app), ["1:1 `http` is a predefined application and cannot be redefined"]);
    let set = "[[address_set]]\nname = \"10.0.0.1\"\nprefixes = [\"10.0.0.1\"]\n";
    assert!(errors(set)[0].contains("would be mistaken for an IP address"));
    let twice = format!("{TWO_ZONES}{PERMIT_ALL_RULE}{PERMIT_ALL_RULE}");
    assert_eq!(errors(&twice), ["16:8 rule `all` from `a` to `b` is already defined on line 8"]);
    let elsewhere =
        format!("{TWO_ZONES}{PERMIT_ALL_RULE}{}", PERMIT_ALL_RULE.replace("to = \"b\"", "to = \"a\""));
    assert_eq!(errors(&elsewhere), [""; 0]);
}

/// Fails if a rule may omit its match conditions, or another table its required keys.
#[test]
fn j1_missing_required_keys_are_reported() {
    let found = errors("[[rule]]\n[[zone]]\n[[address_set]]\n[[application]]\n[[session_ttl.port]]\n");
    for missing in
        ["name", "from", "to", "source", "destination", "application", "action", "prefixes", "protocol", "id"]
    {
        assert!(found.iter().any(|e| e.contains(&format!("has no `{missing}`"))), "{missing}: {found:?}");
    }
}

/// Fails if a value of the wrong type is accepted or aborts the check.
#[test]
fn wrong_value_types_are_reported() {
    for (text, message) in [
        ("tcp = 1", "`tcp` is an integer, not a table"),
        ("rule = 1", "`rule` is an integer, not a list of tables"),
        ("rule = [1]", "an element of `rule` is an integer, not a table"),
        ("[zone]\nname = \"a\"\nservices = []", "`zone` is a table, not a list of tables"),
        ("[tcp]\nsyn_check = 1", "`syn_check` in [tcp] is an integer, not true or false"),
        ("[timeouts]\ntcp = 1.5", "is a floating-point number, not an integer"),
        ("[timeouts]\ntcp = 1979-05-27", "is a date or time, not an integer"),
        ("[timeouts]\ntcp = 99999999999999999999999", "out of range"),
        ("[tcp]\ntime_wait = \"Ageout\"", "is the string `Ageout`, not an integer from 2 to 600 or"),
        ("[[zone]]\nname = 3\nservices = []", "`name` in [[zone]] is an integer, not a string"),
        ("[session_ttl]\ndefault = \"Never\"", "has the invalid value `Never`"),
    ] {
        let found = errors(text);
        assert!(found.len() == 1 && found[0].contains(message), "{text}: {found:?}");
    }
}

/// Fails if the input size limits are not enforced.
#[test]
fn size_limits_are_enforced() {
    let zones: String =
        (0..1025).map(|i| format!("[[zone]]\nname = \"z{i}\"\nservices = ['any']\n")).collect();
    assert_eq!(errors(&zones), ["3073:1 the policy has more than 1024 [[zone]] tables"]);
    let ports: String = (0..4097).map(|i| format!("[[session_ttl.port]]\nid = {i}\n")).collect();
    assert_eq!(errors(&ports), ["8193:1 the policy has more than 4096 [[session_ttl.port]] entries"]);
    let long = format!("[[zone]]\nname = \"a\"\nservices = ['any']\ndescription = \"{}\"\n", "x".repeat(256));
    assert!(errors(&long)[0].contains("too long"));
    let big = " ".repeat(crate::FILE_BYTES_MAX + 1);
    assert!(errors(&big)[0].contains("at most"));
}

/// Fails if 1,000,000 prefixes are rejected or 1,000,001 are accepted.
#[test]
fn prefix_limit_is_one_million() {
    let set = |n: u32| {
        let prefixes: String =
            (0..n).map(|i| format!("\"{}\",", std::net::Ipv4Addr::from(0x0a00_0000 + i))).collect();
        format!("{TWO_ZONES}{PERMIT_ALL_RULE}[[address_set]]\nname = \"big\"\nprefixes = [{prefixes}]\n")
    };
    assert_eq!(errors(&set(1_000_000)), [""; 0]);
    assert!(errors(&set(1_000_001))[0].contains("more than 1000000 prefixes"));
}

/// Fails if a timeout of `never` causes no warning (F6).
#[test]
fn f6_every_never_timeout_warns() {
    let text = format!(
        "{TWO_ZONES}[session_ttl]\ndefault = \"never\"\n[[session_ttl.port]]\nid = 1\nprotocol = 17\ntimeout = \"never\"\n\
         [[application]]\nname = \"x\"\nprotocol = 6\ninactivity_timeout = \"never\"\n{}",
        rule_toml("r", "\"any\"", "[\"x\", \"any\"]", "session_ttl = \"never\"")
    );
    let found = warnings(&text);
    assert_eq!(found.iter().filter(|w| w.contains("`never`")).count(), 4, "{found:?}");
}

/// Fails if an overlap is missed, disjoint entries are reported as overlapping, or the wrong entry is named
/// as taking precedence (F4).
#[test]
fn f4_overlap_warning_names_winning_entry() {
    let entry = |id: u16, protocol: u8, ports: Option<(u16, u16)>| {
        let ports = ports.map_or(String::new(), |(a, b)| format!("start_port = {a}\nend_port = {b}\n"));
        format!("[[session_ttl.port]]\nid = {id}\nprotocol = {protocol}\n{ports}")
    };
    let winning_id = |a: String, b: String| {
        let list = warnings(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}{a}{b}"));
        assert!(list.len() <= 1, "{list:?}");
        list.first().map(|w| {
            let at = w.find("both match, entry ").unwrap() + "both match, entry ".len();
            w[at..].split(' ').next().unwrap().parse::<u16>().unwrap()
        })
    };
    let r = |a, b| Some((a, b));
    assert_eq!(winning_id(entry(1, 6, r(1, 10)), entry(2, 6, r(11, 20))), None);
    assert_eq!(winning_id(entry(1, 6, r(1, 10)), entry(2, 17, r(1, 10))), None);
    assert_eq!(winning_id(entry(1, 6, r(1, 10)), entry(2, 6, r(10, 30))), Some(1));
    assert_eq!(winning_id(entry(1, 6, r(1, 30)), entry(2, 6, r(10, 30))), Some(2));
    assert_eq!(winning_id(entry(9, 6, r(1, 10)), entry(2, 6, r(1, 10))), Some(2));
    assert_eq!(winning_id(entry(1, 0, r(5, 5)), entry(2, 6, r(1, 10))), Some(2));
    assert_eq!(winning_id(entry(1, 6, None), entry(2, 6, r(1, 10))), Some(2));
    assert_eq!(winning_id(entry(1, 47, None), entry(2, 0, r(0, 65_535))), None);
    assert_eq!(winning_id(entry(1, 47, None), entry(2, 0, None)), Some(1));
}

/// Fails if any of these warnings is missing.
#[test]
fn unused_and_redundant_settings_warn() {
    let with_unused_objects = format!(
        "{TWO_ZONES}[[zone]]\nname = \"c\"\nservices = ['any']\n\
         [[address_set]]\nname = \"s\"\nprefixes = \"10.0.0.0/8\"\n\
         [[application]]\nname = \"x\"\nprotocol = 6\n{PERMIT_ALL_RULE}"
    );
    let found = warnings(&with_unused_objects);
    assert!(found[0].starts_with("7 no rule uses the zone `c`"), "{found:?}");
    assert_eq!(found[1], "10 no rule uses the address set `s`");
    assert_eq!(found[2], "13 no rule uses the application `x`");
    assert_eq!(found.len(), 3);
    assert_eq!(warnings(TWO_ZONES), ["1 the policy has no rules: all forwarded traffic is denied"]);
    let redundant_rule = rule_toml("r", "[\"any\", \"10.0.0.0/8\"]", "[\"any\", \"ssh\", \"any\"]", "");
    let found = warnings(&format!("{TWO_ZONES}{redundant_rule}"));
    assert!(found.iter().any(|w| w.contains("makes the other entries redundant")), "{found:?}");
    assert!(found.iter().any(|w| w.contains("`ssh` comes after `any`")), "{found:?}");
    assert!(found.iter().any(|w| w.contains("`any` is listed twice")), "{found:?}");
    let tcp = |settings: &str| warnings(&format!("{TWO_ZONES}{PERMIT_ALL_RULE}[tcp]\n{settings}"));
    assert!(tcp("fin_invalidate = true\ntime_wait = 9")[0].contains("`time_wait` has no effect"));
    assert!(tcp("half_close_time_wait = true\ntime_wait = \"ageout\"")[0].contains("`half_close_time_wait`"));
    assert_eq!(tcp("fin_invalidate = true\nhalf_close_time_wait = true\ntime_wait = 9"), [""; 0]);
}

/// Fails if a shadowed rule is not reported, or the advice is wrong.
#[test]
fn shadow_warning_names_covering_rule() {
    let text = format!("{TWO_ZONES}{}{}", rule_toml("wide", "\"10.0.0.0/8\"", "\"tcp-any\"", ""), {
        let narrow = rule_toml("narrow", "\"10.1.0.0/16\"", "\"ssh\"", "");
        narrow.replace("\"permit\"", "\"deny\"")
    });
    let report = check(&text, "p");
    assert_eq!(
        format_diagnostics(&report),
        "p:16:1: warning: rule `narrow` never matches: it is shadowed by rule `wide` on line 7\n  help: \
         move the shadowed rule before `wide`, or remove it\n"
    );
    // Neither a disabled rule nor a broader rule that comes later shadows another rule.
    let off = format!(
        "{TWO_ZONES}{}{}{}",
        rule_toml("off", "\"any\"", "\"any\"", "enabled = false"),
        rule_toml("narrow", "\"10.1.0.0/16\"", "\"ssh\"", ""),
        rule_toml("wide", "\"10.0.0.0/8\"", "\"tcp-any\"", "")
    );
    assert_eq!(warnings(&off), [""; 0]);
    let mixed = rule_toml("mixed", "\"10.0.0.0/8\"", "\"any\"", "")
        .replace("destination = \"any\"", "destination = \"2001:db8::/32\"");
    assert!(
        warnings(&format!("{TWO_ZONES}{mixed}"))[0]
            .contains("its source is IPv4-only and its destination is IPv6-only, or the reverse")
    );
}

/// Fails if the entries of one rule are not combined, or if a gap of a single address or port is missed.
#[test]
fn combined_entries_can_shadow_rule() {
    let is_shadowed = |wide: [&str; 2], narrow: [&str; 2]| {
        let apps: String = [
            ("low", "1-99", "0-65535"),
            ("high", "100-200", "0-65535"),
            ("above", "101-200", "0-65535"),
            ("all", "1-200", "0-65535"),
            ("below-src", "1-200", "0-999"),
            ("from-src", "50-200", "1000-65535"),
            ("low-src", "1-99", "1000-65535"),
            ("inner", "50-60", "0-65535"),
        ]
        .iter()
        .map(|(name, to, from)| {
            format!(
                "[[application]]\nname = \"{name}\"\nprotocol = \"tcp\"\ndestination_port = \"{to}\"\n\
                 source_port = \"{from}\"\n"
            )
        })
        .collect();
        let (wide, narrow) = (rule_toml("w", wide[0], wide[1], ""), rule_toml("n", narrow[0], narrow[1], ""));
        warnings(&format!("{TWO_ZONES}{apps}{wide}{narrow}")).iter().any(|w| w.contains("`n` never matches"))
    };
    let any = "\"any\"";
    for (wide, narrow, covered) in [
        ("[\"10.0.0.2/31\", \"10.0.0.0/31\"]", "\"10.0.0.0/30\"", true),
        ("[\"10.0.0.0/31\", \"10.0.0.2\"]", "\"10.0.0.0/30\"", false),
        ("[\"10.0.0.1\", \"10.0.0.2/31\"]", "\"10.0.0.0/30\"", false),
        ("[\"0.0.0.0/1\", \"128.0.0.0/1\"]", "\"10.0.0.0/8\"", true),
        ("[\"0.0.0.0/0\", \"::/0\"]", any, true),
        ("[\"0.0.0.0/0\", \"::/1\"]", any, false),
        ("[\"::/1\", \"8000::/1\", \"0.0.0.0/0\"]", any, true),
    ] {
        assert_eq!(is_shadowed([wide, any], [narrow, any]), covered, "{wide} {narrow}");
    }
    for (wide, narrow, covered) in [
        ("[\"high\", \"low\"]", "\"all\"", true),
        ("[\"low\", \"above\"]", "\"all\"", false),
        ("[\"from-src\", \"below-src\"]", "\"inner\"", true),
        ("\"from-src\"", "\"inner\"", false),
        ("\"below-src\"", "\"inner\"", false),
        // Source ports from 1000 up are not covered for destination ports below 50.
        ("[\"from-src\", \"below-src\"]", "\"all\"", false),
        // Here they are not covered for destination ports above 99.
        ("[\"low-src\", \"below-src\"]", "\"all\"", false),
        ("[\"inner\", \"low\", \"high\"]", "[\"inner\", \"all\"]", true),
        ("\"tcp-any\"", "[\"all\", \"udp-any\"]", false),
    ] {
        assert_eq!(is_shadowed([any, wide], [any, narrow]), covered, "{wide} {narrow}");
    }
}
