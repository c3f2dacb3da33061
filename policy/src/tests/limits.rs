//! Tests `[[limit]]`, `limits.fair_share`, and the `limit` and `reverse_path` keys of zones and rules.

use super::diagnostics::{PERMIT_ALL_RULE, TWO_ZONES};
use super::ranges::assert_range;
use super::*;
use tidegate_rules::{Bandwidth, BitRate, LimitId, NamedLimit, PolicyFile, SessionRate};

fn parse_policy(text: &str) -> PolicyFile {
    let report = check(text, "p");
    let diagnostics = format_diagnostics(&report);
    report.parsed_policy.unwrap_or_else(|| panic!("{text}\n{diagnostics}"))
}

/// Returns a limit named `public`. The extra lines start on line 3.
fn limit_toml(extra_lines: &str) -> String {
    format!("[[limit]]\nname = \"public\"\n{extra_lines}\n")
}

/// Returns each diagnostic as `line:column message | help`.
fn describe(diagnostics: &[crate::Diagnostic]) -> Vec<String> {
    let describe_one = |d: &crate::Diagnostic| {
        format!("{}:{} {} | {}", d.line, d.column, d.message, d.suggestion.as_deref().unwrap_or_default())
    };
    diagnostics.iter().map(describe_one).collect()
}

/// Fails if a default changes.
#[test]
fn limits_have_documented_defaults() {
    let file = parse_policy(&limit_toml("description = \"Visitors\""));
    let expected = NamedLimit {
        name: "public".into(),
        id: LimitId::from_name("public"),
        sessions_per_source: 0,
        sessions_per_destination: 0,
        new_per_source: None,
        ipv6_prefix_len: 128,
        syn_flood_handshakes: 0,
        bandwidth_per_source: Bandwidth::default(),
        bandwidth: Bandwidth::default(),
        is_log_only: false,
        text_offset: 0,
    };
    assert_eq!(file.named_limits, [expected]);
    assert!(parse_policy(&limit_toml("log_only = true")).named_limits[0].is_log_only);
    for (line, is_disabled) in [("", false), ("fair_share = true", false), ("fair_share = false", true)] {
        let limits = parse_policy(&format!("[limits]\n{line}\n")).limits;
        assert_eq!(limits.is_fair_share_disabled, is_disabled, "{line}");
    }
}

/// Fails if a bound is off by one, or a key sets the wrong field.
#[test]
fn limit_ranges_are_enforced() {
    let key = |key: &'static str| move |v: i64| limit_toml(&format!("{key} = {v}"));
    assert_range(key("sessions_per_source"), 0, 50_000_000, |f| f.named_limits[0].sessions_per_source);
    assert_range(key("sessions_per_destination"), 0, 50_000_000, |f| {
        f.named_limits[0].sessions_per_destination
    });
    assert_range(key("syn_flood"), 0, 50_000_000, |f| f.named_limits[0].syn_flood_handshakes);
    assert_range(key("ipv6_prefix"), 32, 128, |f| f.named_limits[0].ipv6_prefix_len.into());
    assert_range(
        |v| limit_toml(&format!("new_per_source = \"{v}/s\"")),
        1,
        100_000,
        |f| f.named_limits[0].new_per_source.unwrap().sessions,
    );
    assert_range(
        |v| limit_toml(&format!("new_per_source = \"5/s\"\nburst = {v}")),
        1,
        1_000_000,
        |f| f.named_limits[0].new_per_source.unwrap().burst,
    );
}

/// Fails if the units are confused, or if `burst` does not default to the sessions of one period.
#[test]
fn rates_are_per_second_or_minute() {
    for (text, sessions, period_s) in [("50/s", 50, 1), ("600/m", 600, 60)] {
        let file = parse_policy(&limit_toml(&format!("new_per_source = \"{text}\"")));
        assert_eq!(
            file.named_limits[0].new_per_source,
            Some(SessionRate { sessions, period_s, burst: sessions })
        );
    }
}

/// Fails if a malformed rate is accepted, or if it also causes an error about `burst`.
#[test]
fn malformed_rates_are_rejected() {
    for value in
        ["50", "true", "''", "'50'", "'50/'", "'/s'", "'50/h'", "'0.5/s'", "'50/s/s'", "'99999999999/s'"]
    {
        let errors =
            describe(&check(&limit_toml(&format!("new_per_source = {value}\nburst = 9")), "p").errors);
        assert_eq!(errors.len(), 1, "{value}: {errors:?}");
        assert!(errors[0].starts_with("3:18 `new_per_source` in limit `public` is "), "{errors:?}");
        assert!(errors[0].ends_with("such as \"50/s\" or \"600/m\""), "{errors:?}");
    }
}

/// Fails if a mistake is accepted, is reported more than once, or lacks its location or fix.
#[test]
fn limit_mistakes_have_location_and_fix() {
    let zone = |line: &str| format!("[[zone]]\nname = \"a\"\n{line}\nservices = ['any']\n{}", limit_toml(""));
    for (text, expected) in [
        (zone("limit = \"pubilc\""), "3:9 there is no limit `pubilc` | did you mean \"public\"?"),
        (zone("limit = \"None\""), "3:9 there is no limit `None` | did you mean \"none\"?"),
        (zone("limit = 200"), "3:9 `limit` in zone `a` is an integer, not a string"),
        (zone("reverse_path = \"strict\""), "3:16 `reverse_path` in zone `a` is the string `strict`"),
        (
            format!("{TWO_ZONES}{PERMIT_ALL_RULE}limit = \"guests\"\n"),
            "15:9 there is no limit `guests` | declare it as [[limit]]",
        ),
        (limit_toml("").repeat(2), "5:8 limit `public` is already defined on line 2 | choose another name"),
        ("[[limit]]\nname = \"none\"\n".to_owned(), "2:8 `none` is reserved"),
        (limit_toml("burst = 5"), "3:9 limit `public` has `burst`, but no `new_per_source` | add a rate"),
        (
            limit_toml("new_per_sorce = \"5/s\"\nburst = 5"),
            "3:1 unknown key `new_per_sorce` in limit `public` | did you mean `new_per_source`?",
        ),
        (limit_toml("block_for = \"10m\""), "3:1 unknown key `block_for` in limit `public` | valid keys:"),
        (
            "[limits]\nnever_block = []\n".to_owned(),
            "2:1 unknown key `never_block` in [limits] | valid keys:",
        ),
        (
            "[limit]\nfair_share = false\n".to_owned(),
            "1:1 `limit` is a table, not a list of tables | write [limits] for",
        ),
        (
            "[limit]\nname = \"public\"\n".to_owned(),
            "1:1 `limit` is a table, not a list of tables | write each entry as [[limit]]",
        ),
        (
            "[[limits]]\nname = \"public\"\n".to_owned(),
            "1:1 `limits` is an array, not a table | write [limits] for",
        ),
    ] {
        let errors = describe(&check(&text, "p").errors);
        assert!(errors.len() == 1 && errors[0].starts_with(expected), "{text}: {errors:?}");
    }
}

/// Fails if the maximum is off by one.
#[test]
fn policy_has_at_most_64_limits() {
    let limits =
        |count: usize| (0..count).map(|i| format!("[[limit]]\nname = \"l{i}\"\n")).collect::<String>();
    assert_eq!(parse_policy(&limits(64)).named_limits.len(), 64);
    let errors = describe(&check(&limits(65), "p").errors);
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(
        errors[0].starts_with("129:1 the policy has more than 64 [[limit]] tables | use one limit"),
        "{errors:?}"
    );
}

/// Fails if a limit without any effect causes no warning, or if an effective limit causes one.
#[test]
fn ineffective_limits_cause_warnings() {
    let warnings = |limit_line: &str, rule: &str| {
        let report = check(&format!("{}{TWO_ZONES}{rule}", limit_toml(limit_line)), "p");
        assert!(report.errors.is_empty(), "{}", format_diagnostics(&report));
        describe(&report.warnings)
    };
    let limited_rule = format!("{PERMIT_ALL_RULE}limit = \"public\"\n");
    for line in
        ["sessions_per_source = 1", "sessions_per_destination = 1", "new_per_source = '1/s'", "syn_flood = 1"]
    {
        assert_eq!(warnings(line, &limited_rule), [""; 0], "{line}");
    }
    // The key before the rule's header belongs to the last zone.
    assert_eq!(warnings("syn_flood = 1", &format!("limit = \"public\"\n{PERMIT_ALL_RULE}")), [""; 0]);
    let no_effect = "18:9 `limit` in rule `all` has no effect without action = \"permit\"";
    for (limit_line, rule, expected) in [
        ("syn_flood = 1", PERMIT_ALL_RULE.to_owned(), "1:1 no zone or rule uses the limit `public`"),
        ("sessions_per_source = 0", limited_rule.clone(), "1:1 the limit `public` limits nothing"),
        ("syn_flood = 1", limited_rule.replace("permit", "deny"), no_effect),
        ("syn_flood = 1", limited_rule.replace("permit", "reject"), no_effect),
    ] {
        let found = warnings(limit_line, &rule);
        assert!(found.len() == 1 && found[0].starts_with(expected), "{expected}: {found:?}");
    }
}

/// Fails if a flow gets the limit of its destination zone, if a rule's `limit` does not replace that of the
/// zone, or if the shortcut for replicated sessions selects another limit than the full search.
#[test]
fn rule_limit_replaces_source_zone_limit() {
    let rule = |name: &str, extra_line: &str| {
        format!(
            "[[rule]]\nname = \"{name}\"\nfrom = \"any\"\nto = \"any\"\nsource = \"any\"\n\
             destination = \"any\"\napplication = \"{name}\"\naction = \"permit\"\n{extra_line}\n"
        )
    };
    let objects = r#"
        limit = [{ name = "of-zone", syn_flood = 1 }, { name = "of-rule", syn_flood = 2 }]
        zone = [
            { name = "a", services = ["any"], limit = "of-zone", reverse_path = true },
            { name = "b", services = ["any"] },
            { name = "c", services = ["any"], limit = "none" },
        ]
    "#;
    let rules = [rule("http", ""), rule("https", "limit = \"of-rule\""), rule("ssh", "limit = \"none\"")];
    let fixture = Fixture::new(&format!("{objects}\n{}", rules.concat()));
    for (from, to, port, expected) in [
        ("a", "b", 80, Some("of-zone")),
        ("a", "b", 443, Some("of-rule")),
        ("a", "b", 22, None),
        ("b", "a", 80, None),
        ("b", "a", 443, Some("of-rule")),
        ("c", "a", 80, None),
    ] {
        let flow = tuple("10.0.0.1", "10.0.1.1", 6, 40_000, port);
        let decision = fixture.evaluate(from, to, &flow);
        let name = decision.limit.map(|index| &*fixture.policy.named_limit(index).unwrap().name);
        assert_eq!(name, expected, "{from} to {to}, port {port}");
        let repeated =
            fixture.policy.evaluate_already_matched_rule(decision.rule.unwrap(), fixture.zone(from), &flow);
        assert_eq!(repeated.unwrap().limit, decision.limit, "{from} to {to}, port {port}");
    }
    assert_eq!(
        ["a", "b"].map(|zone| fixture.policy.reverse_path(fixture.zone(zone))),
        [tidegate_rules::ReversePath::Strict, tidegate_rules::ReversePath::Narrow]
    );
}

fn upload_toml(value: &str) -> String {
    limit_toml(&format!("bandwidth = {{ upload = {value} }}"))
}

#[test]
fn rates_are_read_as_people_write_them() {
    for text in [
        "10Mbit/s",
        "10 Mbps",
        "10mbit",
        "10M",
        "10 MBit/s",
        "10Mb/s",
        "10000kbps",
        "0.01G",
        "10000000 bit/s",
    ] {
        let limit = parse_policy(&upload_toml(&format!("'{text}'"))).named_limits.remove(0);
        assert_eq!(limit.bandwidth, Bandwidth([Some(BitRate(10_000_000)), None]), "{text}");
    }
    let file = parse_policy(&limit_toml("bandwidth_per_source = { download = '1.5G', upload = '10k' }"));
    assert_eq!(
        file.named_limits[0].bandwidth_per_source.to_string(),
        "upload 10 kbit/s, download 1.5 Gbit/s"
    );
}

#[test]
fn bad_rates_are_refused_with_their_cause() {
    for (cause, values) in [
        (
            "could mean bytes",
            &["'10MB'", "'10 MB/s'", "'10MBps'", "'10mb'", "'10mb/s'", "'1MiB/s'", "'1 mbytes'"][..],
        ),
        (
            "not a rate",
            &["10", "'10'", "''", "'fast'", "'1,5G'", "'-1M'", "'1e3k'", "'1.2.3M'", "'10 µbit'", "true"],
        ),
        ("out of range", &["'0M'", "'9.9k'", "'101G'", "'99999999999999999999999G'"]),
    ] {
        for value in values {
            let errors = describe(&check(&upload_toml(value), "p").errors);
            assert!(
                errors.len() == 1 && errors[0].starts_with("3:24 ") && errors[0].contains(cause),
                "{errors:?}"
            );
        }
    }
    for (line, help) in [("bandwidth = '10M'", "{ upload = "), ("bandwidth = { uplaod = '1M' }", "`upload`?")]
    {
        let errors = describe(&check(&limit_toml(line), "p").errors);
        assert!(errors.len() == 1 && errors[0].contains(help), "{errors:?}");
    }
}

/// Fails if a cluster with a member of the previous release could accept a key.
#[test]
fn bandwidth_needs_the_new_format() {
    for key in ["bandwidth", "bandwidth_per_source"] {
        let file = parse_policy(&limit_toml(&format!("{key} = {{}}")));
        assert_eq!(file.key_needing_newest_format.unwrap().min_cluster_format, crate::keys::NEW_KEYS_FORMAT);
    }
}

#[test]
fn lifting_a_zone_limit_draws_a_warning_only_with_bandwidth() {
    let (count, rate) = ("sessions_per_source = 5", "bandwidth = { upload = '1M' }");
    for (of_zone, of_rule, lifted) in [
        (count, rate, Some("`sessions_per_source`")),
        (rate, "bandwidth = { download = '1M' }", Some("`bandwidth.upload`")),
        (rate, &format!("{rate}\nlog_only = true"), Some("`bandwidth.upload`")),
        (count, &format!("{count}\n{rate}"), None),
        (count, "syn_flood = 5", None),
    ] {
        let zones = TWO_ZONES.replace("[[zone]]\n", "[[zone]]\nlimit = 'public'\n");
        let rule = format!("{PERMIT_ALL_RULE}limit = 'own'\n[[limit]]\nname = 'own'\n{of_rule}\n");
        let warnings = describe(&check(&format!("{}{zones}{rule}", limit_toml(of_zone)), "p").warnings);
        assert_eq!(warnings.len(), usize::from(lifted.is_some()), "{warnings:?}");
        assert!(lifted.is_none_or(|key| warnings[0].contains(key)), "{warnings:?}");
    }
}
