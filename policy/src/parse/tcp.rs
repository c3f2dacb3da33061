//! Parses `[tcp]` (J4 to J7) and `[mss]` (J8).

use crate::parse::keys::{MSS_KEYS, TCP_KEYS};
use crate::reader::{TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use tidegate_rules::{MssSettings, TcpSettings, TimeWaitSetting};
use toml::de::DeValue;

/// Parses `[tcp]` (J4 to J7).
pub(crate) fn parse_tcp(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> TcpSettings {
    let mut settings = TcpSettings::default();
    let Some((at, table)) = root.subtable_with_offset("tcp", r) else { return settings };
    let section = TomlSection::open(table, at, "[tcp]".into(), TCP_KEYS, r);
    if let Some(seconds) = section.integer("initial_timeout", r) {
        settings.initial_timeout_s = seconds;
    }
    for (key, value) in [
        ("rst_invalidate", &mut settings.rst_invalidate),
        ("fin_invalidate", &mut settings.fin_invalidate),
        ("half_close_time_wait", &mut settings.half_close_time_wait),
        ("syn_check", &mut settings.syn_check),
        ("strict_syn_check", &mut settings.strict_syn_check),
        ("sequence_check", &mut settings.sequence_check),
        ("rst_sequence_check", &mut settings.rst_sequence_check),
        ("syn_check_in_tunnel", &mut settings.syn_check_in_tunnel),
    ] {
        if let Some(enabled) = section.boolean(key, r) {
            *value = enabled;
        }
    }
    parse_close_settings(&section, &mut settings, r);
    validate_tcp_check_dependencies(&section, &settings, r);
    settings
}

/// Parses `time_wait`, and warns about connection-close settings that cancel each other (J6).
fn parse_close_settings(
    section: &TomlSection<'_>,
    settings: &mut TcpSettings,
    r: &mut DiagnosticCollector<'_>,
) {
    let key_offset = |key| section.get(key).map_or(section.header_offset, start_offset);
    if let Some(setting) = parse_time_wait(section, r) {
        settings.time_wait = setting;
        if settings.fin_invalidate && !settings.half_close_time_wait {
            let message = "`time_wait` has no effect: with `fin_invalidate`, a session is removed as soon \
                           as both FINs are acknowledged";
            r.warn(key_offset("time_wait"), message, None);
        }
    }
    if settings.half_close_time_wait && settings.time_wait == TimeWaitSetting::Ageout {
        let message = "`half_close_time_wait` has no effect: `time_wait` is \"ageout\"";
        r.warn(key_offset("half_close_time_wait"), message, None);
    }
}

/// Reports an error if a TCP check is enabled but the check that it depends on is not (J7).
fn validate_tcp_check_dependencies(
    section: &TomlSection<'_>,
    settings: &TcpSettings,
    r: &mut DiagnosticCollector<'_>,
) {
    for (key, is_enabled, required_key, is_required_enabled) in [
        ("strict_syn_check", settings.strict_syn_check, "syn_check", settings.syn_check),
        ("rst_sequence_check", settings.rst_sequence_check, "sequence_check", settings.sequence_check),
    ] {
        if is_enabled && !is_required_enabled {
            let message = format!("`{key}` in [tcp] needs `{required_key}`, which is off");
            let help = format!("enable `{required_key}`, or disable `{key}`");
            r.error(section.get(key).map_or(section.header_offset, start_offset), message, help);
        }
    }
}

fn parse_time_wait(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<TimeWaitSetting> {
    let value = section.get("time_wait")?;
    match value.get_ref() {
        DeValue::String(text) if text == "ageout" => Some(TimeWaitSetting::Ageout),
        DeValue::Integer(_) => section.integer("time_wait", r).map(TimeWaitSetting::Seconds),
        _ => {
            let message = format!(
                "`time_wait` in [tcp] is {}, not an integer from 2 to 600 or \"ageout\"",
                describe_type(value)
            );
            let help = "write a number of seconds, or \"ageout\" to keep the session's normal idle timeout";
            r.error(start_offset(value), message, help.to_string());
            None
        }
    }
}

/// Parses `[mss]` (J8).
pub(crate) fn parse_mss(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> MssSettings {
    let Some((at, table)) = root.subtable_with_offset("mss", r) else { return MssSettings::default() };
    let section = TomlSection::open(table, at, "[mss]".into(), MSS_KEYS, r);
    let mut settings = MssSettings::default();
    match section.get("all_tcp").map(|value| (value, value.get_ref())) {
        None => {}
        Some((_, DeValue::String(text))) if text == "mtu" => {
            settings.fits_mtu = true;
        }
        Some((_, DeValue::Integer(_))) => {
            settings.all_tcp = section.integer("all_tcp", r).map(|bytes| bytes as u16);
        }
        Some((value, _)) => {
            let message = format!(
                "`all_tcp` in [mss] is {}, not an integer from 64 to 65535 or \"mtu\"",
                describe_type(value)
            );
            let help =
                "write a number of bytes without quotes, or \"mtu\" to fit the MTU of each flow's routes";
            r.error(start_offset(value), message, help.to_string());
        }
    }
    settings.tunnel_mss = section.integer("tunnel", r).map(|bytes| bytes as u16);
    settings
}
