//! Validates `[ready]`.

use crate::ReadyFileConfig;
use crate::keys::READY_KEYS;
use std::path::PathBuf;
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::TomlSection;
use tidegate_policy::report::DiagnosticCollector;

/// Default time for which a node keeps forwarding at shutdown after it has removed the ready file.
const LINGER_S_DEFAULT: u32 = 3;

pub(crate) fn parse_ready_section(
    root: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<ReadyFileConfig> {
    let ready = root.open_subsection("ready", "ready", READY_KEYS, r)?;
    let linger_s = ready.integer("linger_s", r).unwrap_or(LINGER_S_DEFAULT);
    ready.require("file", "add file = \"/run/tidegate/ready\", or remove [ready]", r)?;
    let (at, text) = ready.string_with_offset("file", r)?;
    let file = PathBuf::from(text);
    if !file.is_absolute() || file.file_name().is_none() || text.ends_with('/') {
        let message =
            format!("`file` in [ready] is {}, not an absolute path to a file", quote_for_message(text));
        r.error(at, message, "write a path such as /run/tidegate/ready".to_owned());
    }
    Some(ReadyFileConfig { file, linger_s })
}
