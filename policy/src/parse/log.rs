//! Parses `[log]`, which controls logging beyond the `log` key of individual rules.

use crate::parse::keys::LOG_KEYS;
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use tidegate_rules::LogSettings;

pub(crate) fn parse_log(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> LogSettings {
    let mut log = LogSettings::default();
    let Some((at, table)) = root.subtable_with_offset("log", r) else { return log };
    let section = TomlSection::open(table, at, "[log]".into(), LOG_KEYS, r);
    if let Some(enabled) = section.boolean("default_deny", r) {
        log.log_default_deny = enabled;
    }
    log
}
