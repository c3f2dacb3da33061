//! Parses `[aging]` (J20 to J22), `[limits]`, and the `critical` key of a rule.

use crate::fields;
use crate::place::quote;
use crate::read_objects::IndexByName;
use crate::reader::{Section, TableKeys, at};
use crate::report::Reporter;
use crate::suggest::nearest_within;
use tidegate_rules::timeouts::Cutoff;
use tidegate_rules::{Action, PREDEFINED, predefined};
use tidegate_rules::{AgingSettings, EARLY_MAX, EarlyAgeout, EarlyScope, LimitSettings, are_too_many};
use tidegate_rules::{ApplicationRef, PolicyFile, Ttl};
use toml::de::DeTable;

const AGING: TableKeys = TableKeys {
    known: &["high_watermark", "low_watermark", "early_ageout", "dwell", "early"],
    later: &[],
    node: &[],
};
const EARLY: TableKeys =
    TableKeys { known: &["application", "protocol", "defaults", "cutoff"], later: &[], node: &[] };
const LIMITS: TableKeys = TableKeys {
    known: &["reserve_percent", "sessions_per_source", "half_open_percent"],
    later: &[],
    node: &[],
};

/// Maximum `early_ageout` and `cutoff`, in seconds (J20).
const EARLY_AGEOUT_S_MAX: u32 = 65_535;
/// Maximum `sessions_per_source`, which is the size of the largest session table.
const SESSIONS_MAX: u32 = 50_000_000;

/// Parses `[aging]` (J20 to J22).
pub(super) fn aging(root: &Section<'_>, applications: &IndexByName, r: &mut Reporter<'_>) -> AgingSettings {
    let mut s = AgingSettings::default();
    root.came_with(1, "aging", r);
    let Some((start, table)) = root.table("aging", r) else { return s };
    let section = Section::open(table, start, "[aging]".into(), AGING, r);
    for (key, range, value) in [
        ("high_watermark", 0..=100, &mut s.high_watermark),
        ("low_watermark", 0..=100, &mut s.low_watermark),
        ("early_ageout", 1..=EARLY_AGEOUT_S_MAX, &mut s.early_ageout_s),
        ("dwell", 0..=60, &mut s.dwell_s),
    ] {
        if let Some(n) = section.integer(key, range, r) {
            *value = n;
        }
    }
    watermarks(&section, &s, r);
    let entries = section.tables("early", "aging.early", r);
    if let Some((at, _)) = entries.get(EARLY_MAX) {
        let help = "remove some entries. One entry can cover a whole protocol: { protocol = \"udp\", \
            cutoff = \"30s\" } shortens all UDP idle timeouts by 30 s during aggressive ageing";
        r.error(
            *at,
            format!("the `early` list in [aging] has more than {EARLY_MAX} entries"),
            help.to_string(),
        );
    }
    for (at, table) in entries.into_iter().take(EARLY_MAX) {
        let Some(entry) = early(at, table, applications, r) else { continue };
        if s.early.iter().any(|earlier| earlier.scope == entry.scope) {
            r.error(
                at,
                "two entries of the `early` list in [aging] apply to the same sessions",
                "remove one of the two entries: aggressive ageing can use only one `cutoff` for these \
                 sessions"
                    .to_string(),
            );
        }
        s.early.push(entry);
    }
    s
}

/// Reports watermarks with which aggressive ageing could never start or never stop (J20).
fn watermarks(section: &Section<'_>, s: &AgingSettings, r: &mut Reporter<'_>) {
    let (high, low) = (s.high_watermark, s.low_watermark);
    let place = |key| section.get(key).or_else(|| section.get("high_watermark")).map_or(section.at, at);
    if high < 100 && section.get("low_watermark").is_none() {
        let message = format!("`high_watermark` in [aging] is {high}, but `low_watermark` is not set");
        r.error(place("high_watermark"), message, format!("add low_watermark = {}", high * 3 / 4));
    } else if low > high {
        let message = format!("`low_watermark` {low} is above `high_watermark` {high}");
        r.error(
            place("low_watermark"),
            message,
            "reduce `low_watermark`: aggressive ageing starts above the high watermark and stops below the \
             low watermark"
                .to_string(),
        );
    } else if low == 0 && high < 100 {
        let message = "`low_watermark` is 0: session table usage cannot fall below 0%, so aggressive ageing \
                       would never stop";
        r.error(place("low_watermark"), message, "set it to 1 or more".to_string());
    } else if high == 100 && low < 100 {
        let message = "`high_watermark` is 100: aggressive ageing never starts";
        r.warn(
            place("high_watermark"),
            message,
            "set `high_watermark` below 100. If you do not want aggressive ageing, set `low_watermark` to \
             100 as well, which silences this warning"
                .to_string(),
        );
    }
}

/// Parses one entry of the `early` list (J22).
fn early(start: usize, table: &DeTable<'_>, own: &IndexByName, r: &mut Reporter<'_>) -> Option<EarlyAgeout> {
    let section = Section::open(table, start, "`early` of [aging]".into(), EARLY, r);
    let scopes = ["application", "protocol", "defaults"];
    if scopes.iter().filter(|key| section.get(key).is_some()).count() != 1 {
        let message = "each entry of the `early` list in [aging] must have exactly one of these keys to \
            select sessions: `application`, `protocol` or `defaults`";
        r.error(
            start,
            message,
            "for example, { application = \"http\", cutoff = \"40%\" } shortens the idle timeout of HTTP \
             sessions by 40% during aggressive ageing"
                .to_string(),
        );
        return None;
    }
    let scope = if let Some(value) = section.get("protocol") {
        fields::protocol(value, 1, &section.label, r).map(EarlyScope::Protocol)
    } else if let Some(value) = section.get("defaults") {
        let on = section.boolean("defaults", r)?;
        if !on {
            r.error(at(value), "`defaults = false` matches no sessions", "remove the entry".to_string());
        }
        Some(EarlyScope::Defaults)
    } else {
        let (at, name) = section.string("application", r)?;
        application(name, at, own, r).map(EarlyScope::Application)
    };
    let cutoff = cutoff(&section, r);
    Some(EarlyAgeout { scope: scope?, cutoff: cutoff? })
}

fn application(name: &str, at: usize, own: &IndexByName, r: &mut Reporter<'_>) -> Option<ApplicationRef> {
    let found = own.get(name).map(|i| ApplicationRef::Own(*i as u16));
    let found = found.or_else(|| predefined::meant(name).map(ApplicationRef::Predefined));
    if found.is_none() {
        let known = PREDEFINED.iter().map(|p| p.name).chain(own.keys().map(|k| &**k));
        let help = match nearest_within(name, known, &mut r.comparisons_left) {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None => "use a predefined application, or one that is defined in the policy".to_string(),
        };
        r.missing(at, format!("there is no application {}", quote(name)), help);
    }
    found
}

fn cutoff(section: &Section<'_>, r: &mut Reporter<'_>) -> Option<Cutoff> {
    section.require(
        "cutoff",
        "add cutoff = \"30s\" or cutoff = \"40%\", the amount by which the idle timeout is shortened",
        r,
    )?;
    let (at, text) = section.string("cutoff", r)?;
    let number = |unit: &str| text.strip_suffix(unit).and_then(|n| n.trim().parse::<u32>().ok());
    let seconds = number("s").filter(|s| (1..=EARLY_AGEOUT_S_MAX).contains(s)).map(Cutoff::Seconds);
    let percent = number("%").filter(|p| (1..=100).contains(p)).map(|p| Cutoff::Percent(p as u8));
    let cutoff = seconds.or(percent);
    if cutoff.is_none() {
        let message = format!("{} is not a valid cutoff", quote(text));
        r.error(
            at,
            message,
            format!(
                "`cutoff` sets how much aggressive ageing shortens an idle timeout. Write seconds (\"1s\" \
                 to \"{EARLY_AGEOUT_S_MAX}s\") or a percentage of the timeout (\"1%\" to \"100%\")"
            ),
        );
    }
    cutoff
}

/// Parses `[limits]`, the settings that preserve capacity in the session table.
pub(super) fn limits(root: &Section<'_>, r: &mut Reporter<'_>) -> LimitSettings {
    root.came_with(1, "limits", r);
    let Some((at, table)) = root.table("limits", r) else { return LimitSettings::default() };
    let section = Section::open(table, at, "[limits]".into(), LIMITS, r);
    LimitSettings {
        reserve_percent: section.integer("reserve_percent", 0..=50, r),
        sessions_per_source: section.integer("sessions_per_source", 0..=SESSIONS_MAX, r).unwrap_or(0),
        half_open_percent: section.integer("half_open_percent", 0..=100, r).unwrap_or(0),
    }
}

/// Parses the `critical` key of a rule, which is valid only in permit rules.
pub(super) fn critical(section: &Section<'_>, action: Option<Action>, r: &mut Reporter<'_>) -> bool {
    section.came_with(1, "critical", r);
    let critical = section.boolean("critical", r).unwrap_or(false);
    if let (true, Some(Action::Deny | Action::Reject), Some(value)) =
        (critical, action, section.get("critical"))
    {
        let message = format!("`critical` in {} is only valid with action = \"permit\"", section.label);
        r.error(
            at(value),
            message,
            "remove `critical`. It lets a rule create sessions when the session table is nearly full, but a \
             deny or reject rule creates no sessions"
                .to_string(),
        );
    }
    critical
}

/// Checks the ageing settings against the rest of the policy.
pub(super) fn check(root: &Section<'_>, file: &PolicyFile, r: &mut Reporter<'_>) {
    let Some(table) = root.get("aging") else { return };
    let place = |key: &str| {
        let written = table.get_ref().as_table().and_then(|t| t.get(key));
        written.map_or_else(|| at(table), at)
    };
    let s = &file.aging;
    if are_too_many(file) {
        let message = "the `early` list in [aging] has too many entries for a policy of this size";
        r.error(
            place("early"),
            message,
            "remove entries from the list. The limit is about 16000 divided by the total number of rules, \
             applications and [[session_ttl.port]] entries"
                .to_string(),
        );
    }
    if s.is_never() {
        return;
    }
    let full = 100 - file.limits.reserve(true);
    if s.high_watermark >= full {
        let message = format!(
            "aggressive ageing might never start: `high_watermark` is {}%, but `limits.reserve_percent` \
             makes Tidegate refuse new sessions when the session table is {full}% full",
            s.high_watermark
        );
        r.warn(place("high_watermark"), message, format!("set `high_watermark` below {full}"));
    }
    if let Some((seconds, what)) = shortest(file).filter(|(seconds, _)| *seconds <= s.early_ageout_s) {
        let message = format!(
            "aggressive ageing will cut an idle timeout to the minimum of 3 s: `early_ageout` subtracts {} \
             s, but the shortest idle timeout is only {seconds} s ({what})",
            s.early_ageout_s
        );
        r.warn(
            place("early_ageout"),
            message,
            format!(
                "set `early_ageout` to less than {seconds} s. To subtract less from this timeout only, add \
                 an entry to the `early` list in [aging]"
            ),
        );
    }
}

/// Returns the shortest idle timeout in seconds, and the name of the setting that defines it. Timeouts for
/// handshakes and answered queries are ignored, because those sessions are meant to expire first.
fn shortest(file: &PolicyFile) -> Option<(u32, String)> {
    let t = &file.timeouts;
    let protocols = [
        (t.tcp_s, "timeouts.tcp"),
        (t.udp_s, "timeouts.udp"),
        (t.icmp_s, "timeouts.icmp"),
        (t.sctp_s, "timeouts.sctp"),
        (t.other_s, "timeouts.other"),
    ];
    let protocols = protocols.into_iter().map(|(s, what)| (Some(Ttl::Seconds(s)), what.to_string()));
    let ports =
        file.session_ttl.ports.iter().map(|p| (Some(p.timeout), format!("session_ttl.port {}", p.id)));
    let applications =
        file.applications.iter().map(|a| (a.inactivity_timeout, format!("application `{}`", a.name)));
    let rules = file.rules.iter().map(|rule| (rule.session_ttl, format!("rule `{}`", rule.name)));
    let all = protocols.chain(ports).chain(applications).chain(rules);
    let seconds = all.filter_map(|(ttl, what)| match ttl {
        Some(Ttl::Seconds(s)) => Some((s, what)),
        _ => None,
    });
    seconds.min_by_key(|(s, _)| *s)
}
