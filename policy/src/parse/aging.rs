//! Parses `[aging]` (J20 to J22).

use crate::fields;
use crate::location::quote_for_message;
use crate::parse::keys::{AGING_KEYS, EARLY_AGEOUT_ENTRY_KEYS};
use crate::parse::objects::IndexByName;
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use tidegate_rules::timeouts::AgeoutCutoff;
use tidegate_rules::{
    AgingSettings, EARLY_AGEOUT_ENTRIES_MAX, EarlyAgeout, EarlyAgeoutScope, has_too_many_timeout_classes,
};
use tidegate_rules::{ApplicationRef, ConfiguredIdleTimeout, PolicyFile};
use tidegate_rules::{PREDEFINED_APPLICATIONS, predefined};
use toml::de::DeTable;

/// Maximum `early_ageout` and `cutoff`, in seconds (J20).
const EARLY_AGEOUT_S_MAX: u32 = 65_535;

/// Parses `[aging]` (J20 to J22).
pub(crate) fn parse_aging(
    root: &TomlSection<'_>,
    applications: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> AgingSettings {
    let mut settings = AgingSettings::default();
    let Some((start, table)) = root.subtable_with_offset("aging", r) else { return settings };
    let section = TomlSection::open(table, start, "[aging]".into(), AGING_KEYS, r);
    for (key, value) in [
        ("high_watermark", &mut settings.high_watermark),
        ("low_watermark", &mut settings.low_watermark),
        ("early_ageout", &mut settings.early_ageout_s),
        ("dwell", &mut settings.dwell_s),
    ] {
        if let Some(n) = section.integer(key, r) {
            *value = n;
        }
    }
    check_watermarks(&section, &settings, r);
    settings.displace_idle = parse_displace_idle(&section, &settings, r);
    let entries = section.array_of_tables("early", "aging.early", r);
    if let Some((at, _)) = entries.get(EARLY_AGEOUT_ENTRIES_MAX) {
        let help = "remove some entries. One entry can cover a whole protocol: { protocol = \"udp\", \
            cutoff = \"30s\" } shortens all UDP idle timeouts by 30 s during aggressive ageing";
        r.error(
            *at,
            format!("the `early` list in [aging] has more than {EARLY_AGEOUT_ENTRIES_MAX} entries"),
            help.to_string(),
        );
    }
    for (at, table) in entries.into_iter().take(EARLY_AGEOUT_ENTRIES_MAX) {
        let Some(entry) = parse_early_ageout_entry(at, table, applications, r) else { continue };
        if settings.early_ageout_overrides.iter().any(|earlier| earlier.scope == entry.scope) {
            r.error(
                at,
                "two entries of the `early` list in [aging] apply to the same sessions",
                "remove one of the two entries: aggressive ageing can use only one `cutoff` for these \
                 sessions"
                    .to_string(),
            );
        }
        settings.early_ageout_overrides.push(entry);
    }
    settings
}

/// Reports watermarks with which aggressive ageing could never start or never stop (J20).
fn check_watermarks(section: &TomlSection<'_>, settings: &AgingSettings, r: &mut DiagnosticCollector<'_>) {
    let (high, low) = (settings.high_watermark, settings.low_watermark);
    let key_offset = |key| {
        section.get(key).or_else(|| section.get("high_watermark")).map_or(section.header_offset, start_offset)
    };
    if high < 100 && section.get("low_watermark").is_none() {
        let message = format!("`high_watermark` in [aging] is {high}, but `low_watermark` is not set");
        r.error(key_offset("high_watermark"), message, format!("add low_watermark = {}", high * 3 / 4));
    } else if low > high {
        let message = format!("`low_watermark` {low} is above `high_watermark` {high}");
        r.error(
            key_offset("low_watermark"),
            message,
            "reduce `low_watermark`: aggressive ageing starts above the high watermark and stops below the \
             low watermark"
                .to_string(),
        );
    } else if low == 0 && high < 100 {
        let message = "`low_watermark` is 0: session table usage cannot fall below 0%, so aggressive ageing \
                       would never stop";
        r.error(key_offset("low_watermark"), message, "set it to 1 or more".to_string());
    } else if high == 100 && low < 100 {
        let message = "`high_watermark` is 100: aggressive ageing never starts";
        r.warn(
            key_offset("high_watermark"),
            message,
            "set `high_watermark` below 100. If you do not want aggressive ageing, set `low_watermark` to \
             100 as well, which silences this warning"
                .to_string(),
        );
    }
}

/// Parses one entry of the `early` list (J22).
fn parse_early_ageout_entry(
    start: usize,
    table: &DeTable<'_>,
    custom_applications: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Option<EarlyAgeout> {
    let section = TomlSection::open(table, start, "`early` of [aging]".into(), EARLY_AGEOUT_ENTRY_KEYS, r);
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
        fields::parse_protocol(value, 1, &section.diagnostic_label, r).map(EarlyAgeoutScope::Protocol)
    } else if let Some(value) = section.get("defaults") {
        let enabled = section.boolean("defaults", r)?;
        if !enabled {
            r.error(
                start_offset(value),
                "`defaults = false` matches no sessions",
                "remove the entry".to_string(),
            );
        }
        Some(EarlyAgeoutScope::Defaults)
    } else {
        let (at, name) = section.string_with_offset("application", r)?;
        resolve_application(name, at, custom_applications, r).map(EarlyAgeoutScope::Application)
    };
    let cutoff = parse_ageout_cutoff(&section, r);
    Some(EarlyAgeout { scope: scope?, remaining_timeout_cutoff: cutoff? })
}

fn resolve_application(
    name: &str,
    at: usize,
    custom_applications: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Option<ApplicationRef> {
    let found = custom_applications.get(name).map(|i| ApplicationRef::Custom(*i as u16));
    let found = found.or_else(|| predefined::find_by_name_or_alias(name).map(ApplicationRef::Predefined));
    if found.is_none() {
        let known =
            PREDEFINED_APPLICATIONS.iter().map(|p| p.name).chain(custom_applications.keys().map(|k| &**k));
        let help = match closest_name_with_budget(name, known, &mut r.suggestion_comparisons_left) {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None => "use a predefined application, or one that is defined in the policy".to_string(),
        };
        r.report_missing_if_fully_parsed(
            at,
            format!("there is no application {}", quote_for_message(name)),
            help,
        );
    }
    found
}

fn parse_part_of_timeout(text: &str) -> Option<AgeoutCutoff> {
    let number = |unit: &str| text.strip_suffix(unit).and_then(|n| n.trim().parse::<u32>().ok());
    let seconds = number("s").filter(|s| (1..=EARLY_AGEOUT_S_MAX).contains(s)).map(AgeoutCutoff::Seconds);
    let percent = number("%").filter(|p| (1..=100).contains(p)).map(|p| AgeoutCutoff::Percent(p as u8));
    seconds.or(percent)
}

fn parse_displace_idle(
    section: &TomlSection<'_>,
    settings: &AgingSettings,
    r: &mut DiagnosticCollector<'_>,
) -> Option<AgeoutCutoff> {
    let value = section.get("displace_idle")?;
    let idle_time = match value.get_ref().as_integer() {
        Some(seconds) => parse_part_of_timeout(&format!("{seconds}s")),
        None => value.get_ref().as_str().and_then(parse_part_of_timeout),
    };
    if idle_time.is_none() {
        let help = format!(
            "write seconds (\"1s\" to \"{EARLY_AGEOUT_S_MAX}s\") or a percentage of the timeout (\"1%\" to \
             \"100%\"). To displace no idle session, remove the key"
        );
        r.error(start_offset(value), "`displace_idle` in [aging] is not a valid idle time", help);
    } else if settings.is_aggressive_ageing_disabled() {
        r.warn(
            start_offset(value),
            "`displace_idle` has no effect, because aggressive ageing never starts",
            "set high_watermark = 80 and low_watermark = 60".to_string(),
        );
    }
    idle_time
}

fn parse_ageout_cutoff(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<AgeoutCutoff> {
    section.require(
        "cutoff",
        "add cutoff = \"30s\" or cutoff = \"40%\", the amount by which the idle timeout is shortened",
        r,
    )?;
    let (at, text) = section.string_with_offset("cutoff", r)?;
    let cutoff = parse_part_of_timeout(text);
    if cutoff.is_none() {
        let message = format!("{} is not a valid cutoff", quote_for_message(text));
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

/// Checks the ageing settings against the rest of the policy.
pub(crate) fn check_aging(root: &TomlSection<'_>, file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let Some(table) = root.get("aging") else { return };
    let key_offset = |key: &str| {
        let value = table.get_ref().as_table().and_then(|t| t.get(key));
        value.map_or_else(|| start_offset(table), start_offset)
    };
    let settings = &file.aging;
    if has_too_many_timeout_classes(file) {
        let message = "the `early` list in [aging] has too many entries for a policy of this size";
        r.error(
            key_offset("early"),
            message,
            "remove entries from the list. The limit is about 16000 divided by the total number of rules, \
             applications and [[session_ttl.port]] entries"
                .to_string(),
        );
    }
    if settings.is_aggressive_ageing_disabled() {
        return;
    }
    let full_percent = 100 - file.limits.effective_reserve_percent(true);
    if settings.high_watermark >= full_percent {
        let message = format!(
            "aggressive ageing might never start: `high_watermark` is {}%, but `limits.reserve_percent` \
             makes Tidegate refuse new sessions when the session table is {full_percent}% full",
            settings.high_watermark
        );
        r.warn(key_offset("high_watermark"), message, format!("set `high_watermark` below {full_percent}"));
    }
    if let Some((seconds, setting_name)) =
        shortest_idle_timeout(file).filter(|(seconds, _)| *seconds <= settings.early_ageout_s)
    {
        let message = format!(
            "aggressive ageing will cut an idle timeout to the minimum of 3 s: `early_ageout` subtracts {} \
             s, but the shortest idle timeout is only {seconds} s ({setting_name})",
            settings.early_ageout_s
        );
        r.warn(
            key_offset("early_ageout"),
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
fn shortest_idle_timeout(file: &PolicyFile) -> Option<(u32, String)> {
    let timeouts = &file.timeouts;
    let protocols = [
        (timeouts.tcp_s, "timeouts.tcp"),
        (timeouts.udp_s, "timeouts.udp"),
        (timeouts.icmp_s, "timeouts.icmp"),
        (timeouts.sctp_s, "timeouts.sctp"),
        (timeouts.other_s, "timeouts.other"),
    ];
    let protocols = protocols
        .into_iter()
        .map(|(s, setting_name)| (Some(ConfiguredIdleTimeout::Seconds(s)), setting_name.to_string()));
    let ports =
        file.session_ttl.port_entries.iter().map(|p| (Some(p.timeout), format!("session_ttl.port {}", p.id)));
    let applications =
        file.applications.iter().map(|a| (a.inactivity_timeout, format!("application `{}`", a.name)));
    let rules = file.rules.iter().map(|rule| (rule.session_ttl, format!("rule `{}`", rule.name)));
    let all = protocols.chain(ports).chain(applications).chain(rules);
    let seconds = all.filter_map(|(ttl, setting_name)| match ttl {
        Some(ConfiguredIdleTimeout::Seconds(s)) => Some((s, setting_name)),
        _ => None,
    });
    seconds.min_by_key(|(s, _)| *s)
}
