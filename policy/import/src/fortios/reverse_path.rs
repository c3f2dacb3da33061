//! Converts `src-check` and `strict-src-check` to `reverse_path`. Only explicit settings are converted,
//! because the check that FortiOS performs by default is looser than `reverse_path = true`.

use super::UnsupportedConstruct;
use super::output::ImportOutput;
use super::tables::{ConfigEntry, Vdom};
use super::zones::ZoneTable;

/// Sets `reverse_path` in the zones, which must already be in the draft.
pub(super) fn write_reverse_path_checks(vdom: Vdom<'_>, zones: &ZoneTable<'_>, out: &mut ImportOutput<'_>) {
    // Asymmetric routing turns the check off.
    if ["asymroute", "asymroute6"].iter().any(|key| vdom.system_setting(key) == Some("enable")) {
        out.draft.zones.iter_mut().for_each(|zone| zone.reverse_path = Some(false));
        return;
    }
    let strict_line: Option<u32> = vdom
        .table("system settings")
        .filter(|table| table.top_level_settings.is_enabled("strict-src-check"))
        .map(|table| table.top_level_settings.line_of("strict-src-check"));
    for zone in zones.iter() {
        let check_lines: Vec<Option<u32>> =
            zone.interface_entries().map(|interface| check_line(interface, strict_line)).collect();
        let is_disabled =
            |entry: Option<&ConfigEntry>| entry.and_then(|it| it.value("src-check")) == Some("disable");
        if zone.interface_entries().any(is_disabled)
            && let Some(draft_zone) = out.draft.zones.iter_mut().find(|it| it.name == zone.name)
        {
            draft_zone.reverse_path = Some(false);
        }
        let Some(line) = check_lines.iter().flatten().next().copied() else { continue };
        if check_lines.contains(&None) {
            let reason: String = format!(
                "`src-check` is not imported for zone {}, because only some of its interfaces have it. To \
                 check all of them, set `reverse_path` in the zone",
                zone.name
            );
            out.report_missing_feature(&UnsupportedConstruct::new(line, reason));
            continue;
        }
        if let Some(draft_zone) = out.draft.zones.iter_mut().find(|it| it.name == zone.name) {
            draft_zone.reverse_path = Some(true);
        }
        let reason: &str = match (strict_line, check_lines.len()) {
            (None, _) => {
                "`reverse_path` is stricter than `src-check`: the most specific route to the source must lead \
                 into the ingress zone, whereas FortiOS accepts any matching route"
            }
            (Some(_), 1) => continue,
            (Some(_), _) => {
                "`reverse_path` is looser than `strict-src-check` in a zone with several interfaces, because \
                 it compares zones, not interfaces"
            }
        };
        out.report_missing_feature(&UnsupportedConstruct::new(line, reason));
    }
}

/// Returns the line that enables the check on an interface, if there is one.
fn check_line(interface: Option<&ConfigEntry>, strict_line: Option<u32>) -> Option<u32> {
    match interface.and_then(|entry| Some((entry.value("src-check")?, entry.line_of("src-check")))) {
        Some(("disable", _)) => None,
        Some((_, line)) => Some(line),
        None => strict_line,
    }
}
