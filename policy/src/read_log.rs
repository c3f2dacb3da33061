//! Parses `[log]`, which controls logging beyond the `log` key of individual rules.

use crate::reader::{Section, TableKeys};
use crate::report::Reporter;
use tidegate_rules::LogSettings;

const LOG: TableKeys =
    TableKeys { known: &["default_deny"], later: &[], node: &["level", "format", "syslog"] };

pub(super) fn log(root: &Section<'_>, r: &mut Reporter<'_>) -> LogSettings {
    let mut log = LogSettings::default();
    let Some((at, table)) = root.table("log", r) else { return log };
    let section = Section::open(table, at, "[log]".into(), LOG, r);
    if let Some(switch) = section.boolean("default_deny", r) {
        log.default_deny = switch;
    }
    log
}
