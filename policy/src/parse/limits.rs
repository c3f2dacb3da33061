//! Parses the settings that protect the session table: `[limits]`, `[[limit]]`, the `limit` key of zones and
//! rules, and the `critical` key of rules.

use crate::location::quote_for_message;
use crate::parse::bandwidth::parse_bandwidth;
use crate::parse::keys::{LIMITS_KEYS, NAMED_LIMIT_KEYS};
use crate::parse::objects::{IndexByName, name_or_placeholder, open_named_tables};
use crate::reader::{TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use std::sync::Arc;
use tidegate_rules::{
    Action, LimitId, LimitIndex, NAMED_LIMITS_MAX, NamedLimit, RuleLimit, SessionLimitSettings, SessionRate,
};

/// Maximum number of sessions per period in `new_per_source`.
const RATE_SESSIONS_MAX: u32 = 100_000;

/// The value of `limit` that selects no limit.
const NO_LIMIT_KEYWORD: &str = "none";

const LIMIT_OR_LIMITS_HELP: &str =
    "write [limits] for the settings of the whole session table, or [[limit]] for each named limit";

/// Parses `[limits]`, the settings that preserve capacity in the session table.
pub(crate) fn parse_limits(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> SessionLimitSettings {
    if let Some(value) = root.get("limits").filter(|value| value.get_ref().as_array().is_some()) {
        r.error(start_offset(value), "`limits` is an array, not a table", LIMIT_OR_LIMITS_HELP.to_string());
        return SessionLimitSettings::default();
    }
    let Some(section) = root.open_subsection("limits", "limits", LIMITS_KEYS, r) else {
        return SessionLimitSettings::default();
    };
    SessionLimitSettings {
        reserve_percent: section.integer("reserve_percent", r),
        sessions_per_source: parse_session_count(&section, "sessions_per_source", r),
        half_open_percent: section.integer("half_open_percent", r).unwrap_or(0),
        is_fair_share_disabled: section.boolean("fair_share", r) == Some(false),
    }
}

/// Parses `[[limit]]`, and adds the names of the limits to `index`.
pub(crate) fn parse_named_limits(
    root: &TomlSection<'_>,
    index: &mut IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<NamedLimit> {
    // A single `[limit]` table without a name is most likely a misspelt `[limits]`.
    if let Some(value) = root.get("limit")
        && value.get_ref().as_table().is_some_and(|table| table.get("name").is_none())
    {
        let message: &str = "`limit` is a table, not a list of tables";
        r.error(start_offset(value), message, LIMIT_OR_LIMITS_HELP.to_string());
        return Vec::new();
    }
    open_named_tables(root, "limit", NAMED_LIMIT_KEYS, NAMED_LIMITS_MAX, index, r)
        .into_iter()
        .map(|(section, name)| parse_named_limit(&section, name_or_placeholder(name), r))
        .collect()
}

fn parse_named_limit(
    section: &TomlSection<'_>,
    name: Arc<str>,
    r: &mut DiagnosticCollector<'_>,
) -> NamedLimit {
    if &*name == NO_LIMIT_KEYWORD {
        r.error(
            section.get("name").map_or(section.header_offset, start_offset),
            "`none` is reserved and cannot be used as the name of a limit",
            "choose another name: limit = \"none\" means that no limit applies".to_string(),
        );
    }
    section.description(r);
    NamedLimit {
        id: LimitId::from_name(&name),
        name,
        sessions_per_source: parse_session_count(section, "sessions_per_source", r),
        sessions_per_destination: parse_session_count(section, "sessions_per_destination", r),
        new_per_source: parse_session_rate(section, r),
        ipv6_prefix_len: section.integer("ipv6_prefix", r).unwrap_or(128) as u8,
        syn_flood_handshakes: parse_session_count(section, "syn_flood", r),
        bandwidth_per_source: parse_bandwidth(section, "bandwidth_per_source", r),
        bandwidth: parse_bandwidth(section, "bandwidth", r),
        is_log_only: section.boolean("log_only", r).unwrap_or(false),
        text_offset: section.header_offset,
    }
}

/// Parses a maximum number of sessions. Returns 0, which means no limit, if the key is absent.
fn parse_session_count(section: &TomlSection<'_>, key: &str, r: &mut DiagnosticCollector<'_>) -> u32 {
    section.integer(key, r).unwrap_or(0)
}

/// Parses `new_per_source` and `burst`.
fn parse_session_rate(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<SessionRate> {
    let burst: Option<u32> = section.integer("burst", r);
    let Some(value) = section.get("new_per_source") else {
        if let Some(burst_value) = section.get("burst")
            && !section.is_misspelt_or_misplaced("new_per_source", r)
        {
            r.report_missing_if_fully_parsed(
                start_offset(burst_value),
                format!("{} has `burst`, but no `new_per_source`", section.diagnostic_label),
                "add a rate such as new_per_source = \"50/s\", or remove `burst`".to_string(),
            );
        }
        return None;
    };
    let Some((sessions, period_s)) = value.get_ref().as_str().and_then(parse_sessions_per_period) else {
        let message: String = format!(
            "`new_per_source` in {} is {}, not a valid rate",
            section.diagnostic_label,
            describe_type(value)
        );
        let help: String = format!(
            "write 1 to {RATE_SESSIONS_MAX} sessions per second or per minute, such as \"50/s\" or \"600/m\""
        );
        r.error(start_offset(value), message, help);
        return None;
    };
    Some(SessionRate { sessions, period_s, burst: burst.unwrap_or(sessions) })
}

/// Parses `N/s` or `N/m`, and returns the number of sessions and the period in seconds.
fn parse_sessions_per_period(text: &str) -> Option<(u32, u32)> {
    let (number, unit): (&str, &str) = text.split_once('/')?;
    let period_s: u32 = match unit {
        "s" => 1,
        "m" => 60,
        _ => return None,
    };
    let sessions: u32 = number.parse().ok()?;
    (1..=RATE_SESSIONS_MAX).contains(&sessions).then_some((sessions, period_s))
}

/// Parses the `limit` key of a zone. Returns `None` if the zone has no limit.
pub(crate) fn parse_zone_limit(
    section: &TomlSection<'_>,
    limits: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Option<LimitIndex> {
    parse_limit_reference(section, limits, r)?.or_zone_limit(None)
}

/// Parses the `limit` key of a rule, and warns if the rule is not a permit rule.
pub(crate) fn parse_rule_limit(
    section: &TomlSection<'_>,
    action: Option<Action>,
    limits: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> RuleLimit {
    if let (Some(Action::Deny | Action::Reject), Some(value)) = (action, section.get("limit")) {
        r.warn(
            start_offset(value),
            format!("`limit` in {} has no effect without action = \"permit\"", section.diagnostic_label),
            "remove `limit`: a rule that denies or rejects traffic creates no sessions".to_string(),
        );
    }
    parse_limit_reference(section, limits, r).unwrap_or(RuleLimit::FromZone)
}

/// Resolves a table's `limit` key. Returns `None` if the key is absent or invalid.
fn parse_limit_reference(
    section: &TomlSection<'_>,
    limits: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Option<RuleLimit> {
    let (at, name): (usize, &str) = section.string_with_offset("limit", r)?;
    if name == NO_LIMIT_KEYWORD {
        return Some(RuleLimit::Exempt);
    }
    if let Some(index) = limits.get(name) {
        return Some(RuleLimit::Named(LimitIndex(*index as u8)));
    }
    let guess: Option<&str> = closest_name_with_budget(
        name,
        limits.keys().map(|known| &**known).chain([NO_LIMIT_KEYWORD]),
        &mut r.suggestion_comparisons_left,
    );
    let help: String = match guess {
        Some(guess) => format!("did you mean \"{guess}\"?"),
        None => "declare it as [[limit]], or write \"none\" for no limit".to_string(),
    };
    r.report_missing_if_fully_parsed(at, format!("there is no limit {}", quote_for_message(name)), help);
    None
}

/// Parses the `critical` key of a rule, which is valid only in permit rules.
pub(crate) fn parse_rule_critical_flag(
    section: &TomlSection<'_>,
    action: Option<Action>,
    r: &mut DiagnosticCollector<'_>,
) -> bool {
    let critical = section.boolean("critical", r).unwrap_or(false);
    if let (true, Some(Action::Deny | Action::Reject), Some(value)) =
        (critical, action, section.get("critical"))
    {
        let message =
            format!("`critical` in {} is only valid with action = \"permit\"", section.diagnostic_label);
        r.error(
            start_offset(value),
            message,
            "remove `critical`. It lets a rule create sessions when the session table is nearly full, but a \
             deny or reject rule creates no sessions"
                .to_string(),
        );
    }
    critical
}
