//! Tests the parsing and validation of `[aging]` and `[limits]` (J20, J22).

use crate::check;
use tidegate_rules::timeouts::AgeoutCutoff;
use tidegate_rules::{AgingSettings, EarlyAgeoutScope, PolicyFile};

/// The zone `tunnel` needs no `services`.
const ZONE_AND_RULE: &str = "
[[zone]]
name = \"tunnel\"
[[rule]]
name = \"r\"
from = \"tunnel\"
to = \"tunnel\"
source = \"any\"
destination = \"any\"
application = \"any\"
action = \"permit\"
critical = true
";

fn check_with_rule(text: &str) -> (Vec<String>, Vec<String>, Option<PolicyFile>) {
    let report = check(&format!("{text}{ZONE_AND_RULE}"), "p");
    let describe = |diagnostics: &[crate::Diagnostic]| {
        diagnostics.iter().map(|d| format!("{}:{} {}", d.line, d.column, d.message)).collect()
    };
    (describe(&report.errors), describe(&report.warnings), report.parsed_policy)
}

/// Fails if an invalid cutoff is accepted, or watermarks with which aggressive ageing could never end.
#[test]
fn j20_j22_invalid_settings_are_rejected() {
    for (text, error) in [
        ("high_watermark = 80\nlow_watermark = 90", "3:17 `low_watermark` 90 is above `high_watermark` 80"),
        ("high_watermark = 80", "2:18 `high_watermark` in [aging] is 80, but `low_watermark` is not set"),
        (
            "high_watermark = 80\nlow_watermark = 0",
            "3:17 `low_watermark` is 0: session table usage cannot fall below 0%",
        ),
        ("high_watermark = 101", "2:18 `high_watermark` in [aging] is `101`, which is out of range"),
        ("early_ageout = 0", "2:16 `early_ageout` in [aging] is `0`, which is out of range"),
        ("dwell = 61", "2:9 `dwell` in [aging] is `61`, which is out of range"),
        (
            "early = [{ cutoff = \"30s\" }]",
            "2:10 each entry of the `early` list in [aging] must have exactly one of",
        ),
        (
            "early = [{ protocol = 6, defaults = true, cutoff = \"30s\" }]",
            "2:10 each entry of the `early` list",
        ),
        ("early = [{ protocol = 6 }]", "2:10 `early` of [aging] has no `cutoff`"),
        ("early = [{ protocol = 6, cutoff = \"30\" }]", "2:35 `30` is not a valid cutoff"),
        ("early = [{ protocol = 6, cutoff = \"101%\" }]", "2:35 `101%` is not a valid cutoff"),
        ("early = [{ application = \"htp\", cutoff = \"5%\" }]", "2:26 there is no application `htp`"),
        (
            "early = [{ protocol = 6, cutoff = \"5%\" }, { protocol = \"tcp\", cutoff = \"6%\" }]",
            "2:43 two entries of the `early` list in [aging] apply to the same sessions",
        ),
        (
            "[limits]\nreserve_percent = 51",
            "3:19 `reserve_percent` in [limits] is `51`, which is out of range",
        ),
    ] {
        let (errors, _, file) = check_with_rule(&format!("[aging]\n{text}\n"));
        assert!(file.is_none() && errors.len() == 1 && errors[0].starts_with(error), "{text}: {errors:?}");
    }
}

/// Fails if there is no warning for an unreachable watermark, or for a cutoff that consumes an entire
/// timeout.
#[test]
fn j20_questionable_settings_cause_warnings() {
    for (text, warning) in [
        ("high_watermark = 98\nlow_watermark = 60", "refuse new sessions when the session table is 98% full"),
        ("high_watermark = 95\nlow_watermark = 60\n[limits]\nreserve_percent = 10", "is 90% full"),
        ("low_watermark = 60", "aggressive ageing never starts"),
        (
            "high_watermark = 80\nlow_watermark = 60\nearly_ageout = 60",
            "the shortest idle timeout is only 60 s (timeouts.udp)",
        ),
    ] {
        let (errors, warnings, _) = check_with_rule(&format!("[aging]\n{text}\n"));
        assert!(errors.is_empty() && warnings.iter().any(|w| w.contains(warning)), "{text}: {warnings:?}");
    }
    let (_, warnings, _) = check_with_rule("[aging]\nhigh_watermark = 80\nlow_watermark = 60\n");
    assert_eq!(warnings, [""; 0]);
}

/// Fails if a setting is stored in the wrong field, or if an older cluster member could receive keys that it
/// does not support.
#[test]
fn aging_and_limits_are_parsed() {
    let text = "[aging]
high_watermark = 80
low_watermark = 60
early_ageout = 30
dwell = 5
early = [{ application = \"http\", cutoff = \"40%\" }, { defaults = true, cutoff = \"10s\" }]
[limits]
sessions_per_source = 7
half_open_percent = 8
";
    let file = check_with_rule(text).2.unwrap();
    let AgingSettings {
        high_watermark, low_watermark, early_ageout_s, dwell_s, early_ageout_overrides, ..
    } = &file.aging;
    assert_eq!((high_watermark, low_watermark, early_ageout_s, dwell_s), (&80, &60, &30, &5));
    let cutoffs: Vec<_> = early_ageout_overrides.iter().map(|e| e.remaining_timeout_cutoff).collect();
    assert_eq!(cutoffs, [AgeoutCutoff::Percent(40), AgeoutCutoff::Seconds(10)]);
    assert_eq!(early_ageout_overrides[1].scope, EarlyAgeoutScope::Defaults);
    let limits = file.limits;
    assert_eq!((limits.sessions_per_source, limits.half_open_percent), (7, 8));
    assert_eq!([limits.effective_reserve_percent(true), limits.effective_reserve_percent(false)], [2, 0]);
    assert!(file.rules[0].may_use_session_reserve);
}

#[test]
fn displace_idle_takes_seconds_or_a_share() {
    let check = |value: &str| {
        check_with_rule(&format!(
            "[aging]\nhigh_watermark = 80\nlow_watermark = 60\ndisplace_idle = {value}\n"
        ))
        .2
    };
    for (value, expected) in [
        ("'50%'", AgeoutCutoff::Percent(50)),
        ("'900s'", AgeoutCutoff::Seconds(900)),
        ("900", AgeoutCutoff::Seconds(900)),
    ] {
        let file = check(value).unwrap();
        assert_eq!(file.aging.displace_idle, Some(expected));
    }
    for value in ["0", "-1", "'0%'", "'101%'", "'15m'", "true", "0.5", "''"] {
        assert!(check(value).is_none(), "{value}");
    }
}
