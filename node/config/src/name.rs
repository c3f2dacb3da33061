//! Validates the names of nodes, interfaces and zones.

use tidegate_policy::place::quote;
use tidegate_policy::reader::Section;
use tidegate_policy::report::Reporter;

/// Reads `key` as a name of 1 to 63 ASCII letters, digits and characters from `others`.
pub(super) fn name(section: &Section<'_>, key: &str, others: &str, r: &mut Reporter<'_>) -> Option<String> {
    let (at, name) = section.string(key, r)?;
    let ok = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
    if name.is_empty() || name.len() > 63 || !name.chars().all(ok) {
        let message = format!("`{key}` in {} is {}, not a valid name", section.label, quote(name));
        let others = if others.contains('.') { "-, _ or ." } else { "- or _" };
        r.error(at, message, format!("use 1 to 63 letters, digits, {others}"));
        return None;
    }
    Some(name.to_owned())
}
