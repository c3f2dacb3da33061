//! Typed access to a TOML table that reports errors and continues parsing.
//!
//! Serde's `deny_unknown_fields` has the right semantics but stops at the first error, and operators want to
//! see all errors at once. This module therefore walks the spanned document itself, with the same rules: an
//! unknown key, a wrong type or an out-of-range value is always an error.

use crate::keys::{TableKeys, ValueType};
use crate::location::quote_for_message;
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use crate::units::convert_to_key_unit;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tidegate_rules::ConfiguredIdleTimeout;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

pub const NAME_BYTES_MAX: usize = 63;
const DESCRIPTION_BYTES_MAX: usize = 255;

/// One TOML table of the file, with typed accessors.
///
/// Create it with [`TomlSection::open`], which checks for unknown keys. The accessors return `None` if a key is
/// absent or its value is invalid, and report invalid values to the [`DiagnosticCollector`]. Call [`TomlSection::require`]
/// to report a missing key as well.
#[derive(Clone, Debug)]
pub struct TomlSection<'t> {
    table: &'t DeTable<'t>,
    keys: TableKeys,
    /// Byte offset of the table header.
    pub header_offset: usize,
    /// The name of the table in diagnostics.
    pub diagnostic_label: String,
    /// Valid keys that were suggested for misspelt ones. They are not also reported as missing.
    keys_suggested_for_typos: Vec<&'static str>,
}

/// A TOML value with its source span.
pub type SpannedValue<'t> = &'t Spanned<DeValue<'t>>;

/// Returns the byte offset at which a value starts.
pub fn start_offset<T>(value: &Spanned<T>) -> usize {
    value.span().start
}

impl<'t> TomlSection<'t> {
    /// Opens a table, reports an error for every invalid key, and records the cluster format of the others.
    pub fn open(
        table: &'t DeTable<'t>,
        header_offset: usize,
        diagnostic_label: String,
        keys: TableKeys,
        r: &mut DiagnosticCollector<'_>,
    ) -> Self {
        let mut keys_suggested_for_typos = Vec::new();
        for key in table.keys() {
            let name: &str = key.get_ref();
            if keys.names().any(|valid| valid == name) {
                continue;
            }
            let valid_keys_help = format!("valid keys: {}", keys.names().collect::<Vec<_>>().join(", "));
            if keys.unsupported_keys.contains(&name) {
                let message = format!(
                    "{} in {diagnostic_label} is not supported by this version",
                    quote_for_message(name)
                );
                r.error(key.span().start, message, format!("remove it; {valid_keys_help}"));
                continue;
            }
            if keys.node_config_only_keys.contains(&name) {
                let message = format!("{} does not belong in the policy", quote_for_message(name));
                let help = "this is a per-node setting: move it to the node's configuration file";
                r.error(key.span().start, message, help.to_string());
                continue;
            }
            if table.get(name).is_some_and(|value| (r.is_valid_at_top_level)(name, value.get_ref())) {
                let message =
                    format!("{} is a top-level key, but appears inside a table", quote_for_message(name));
                let help = format!(
                    "move the key above the first [section] header; it was read as part of {diagnostic_label}"
                );
                r.error(key.span().start, message, help);
                r.misplaced_keys.push(name.to_owned());
                continue;
            }
            let guess = closest_name_with_budget(name, keys.names(), &mut r.suggestion_comparisons_left);
            keys_suggested_for_typos.extend(guess);
            let help = guess.map_or(valid_keys_help, |g| format!("did you mean `{g}`?"));
            r.error(
                key.span().start,
                format!("unknown key {} in {diagnostic_label}", quote_for_message(name)),
                help,
            );
        }
        let section = TomlSection { table, keys, header_offset, diagnostic_label, keys_suggested_for_typos };
        for key in keys.valid_keys.iter().filter(|key| key.min_cluster_format > 0) {
            section.record_required_cluster_format(key.min_cluster_format, key.name, r);
        }
        section
    }

    /// Opens a table whose keys are user-defined names, without checking the keys.
    pub fn open_without_key_check(
        table: &'t DeTable<'t>,
        header_offset: usize,
        diagnostic_label: String,
    ) -> Self {
        TomlSection {
            table,
            header_offset,
            diagnostic_label,
            keys: TableKeys::EMPTY,
            keys_suggested_for_typos: Vec::new(),
        }
    }

    /// Iterates over the table's keys, each with its byte offset.
    pub fn keys_with_offsets(&self) -> impl Iterator<Item = (usize, &'t str)> + use<'t> {
        self.table.keys().map(|key| (start_offset(key), key.get_ref().as_ref()))
    }

    pub fn get(&self, key: &str) -> Option<SpannedValue<'t>> {
        self.table.get(key)
    }

    /// Records that the file needs at least this cluster format (the version of the data that all nodes must
    /// understand) if `key` is present. A parser calls this for a value that is newer than its key.
    pub(crate) fn record_required_cluster_format(
        &self,
        min_cluster_format: u16,
        key: &str,
        r: &mut DiagnosticCollector<'_>,
    ) {
        let Some(value) = self.get(key) else { return };
        r.require_cluster_format(min_cluster_format, start_offset(value), || {
            format!("`{key}` in {}", self.diagnostic_label)
        });
    }

    /// Returns the value of a required key, and reports an error if the key is missing.
    pub fn require(
        &self,
        key: &str,
        help: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<SpannedValue<'t>> {
        let value = self.get(key);
        if value.is_none() && !self.is_misspelt_or_misplaced(key, r) {
            r.report_missing_if_fully_parsed(
                self.header_offset,
                format!("{} has no `{key}`", self.diagnostic_label),
                help.to_string(),
            );
        }
        value
    }

    /// Returns true if an error already explains the absence of `key`: it is misspelt or in the wrong table.
    pub fn is_misspelt_or_misplaced(&self, key: &str, r: &DiagnosticCollector<'_>) -> bool {
        self.keys_suggested_for_typos.contains(&key)
            || r.misplaced_keys.iter().any(|misplaced| misplaced == key)
    }

    /// Reads an integer that must lie within the range in the key table.
    pub fn integer(&self, key: &str, r: &mut DiagnosticCollector<'_>) -> Option<u32> {
        self.integer_within(key, self.declared_range(key), r)
    }

    fn declared_range(&self, key: &str) -> RangeInclusive<u32> {
        self.keys
            .value_type(key)
            .and_then(ValueType::integer_range)
            .expect("the key is declared as an integer")
    }

    /// Reads an integer whose range the key table cannot express.
    pub fn integer_within(
        &self,
        key: &str,
        range: RangeInclusive<u32>,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<u32> {
        self.integer_value(self.get(key)?, key, range, "", r)
    }

    /// Reads a timeout: a number of seconds, or `never` (F6), which produces a warning.
    pub fn ttl(&self, key: &str, r: &mut DiagnosticCollector<'_>) -> Option<ConfiguredIdleTimeout> {
        let value = self.get(key)?;
        if let DeValue::String(text) = value.get_ref() {
            if text == "never" {
                let message = format!(
                    "the timeout in {} is `never`: idle sessions will not expire",
                    self.diagnostic_label
                );
                let help = "prefer a long timeout. Sessions that never expire may fill only 10% of the \
                            session table. Above that limit, new ones expire after 32 idle days (2764800 s)";
                r.warn(start_offset(value), message, help.to_string());
                return Some(ConfiguredIdleTimeout::Never);
            }
            if text.eq_ignore_ascii_case("never") {
                let message = format!(
                    "`{key}` in {} has the invalid value {}",
                    self.diagnostic_label,
                    quote_for_message(text)
                );
                r.error(start_offset(value), message, "write \"never\"".to_string());
                return None;
            }
        }
        self.integer_value(value, key, self.declared_range(key), " or \"never\"", r)
            .map(ConfiguredIdleTimeout::Seconds)
    }

    fn integer_value(
        &self,
        value: SpannedValue<'t>,
        key: &str,
        range: RangeInclusive<u32>,
        alternative: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<u32> {
        let (min, max) = (*range.start(), *range.end());
        let expected = format!("an integer from {min} to {max}{alternative}");
        let DeValue::Integer(integer) = value.get_ref() else {
            let message =
                format!("`{key}` in {} is {}, not {expected}", self.diagnostic_label, describe_type(value));
            r.error(start_offset(value), message, suggest_integer_fix(key, value));
            return None;
        };
        match i128::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(n) if i128::from(min) <= n && n <= i128::from(max) => Some(n as u32),
            parsed => {
                let message = format!(
                    "`{key}` in {} is {}, which is out of range: expected {expected}",
                    self.diagnostic_label,
                    quote_for_message(integer.as_str())
                );
                let nearest = if parsed.is_ok_and(|n| n < i128::from(min)) { min } else { max };
                r.error(start_offset(value), message, format!("the nearest allowed value is {nearest}"));
                None
            }
        }
    }

    pub fn boolean(&self, key: &str, r: &mut DiagnosticCollector<'_>) -> Option<bool> {
        let value = self.get(key)?;
        if let DeValue::Boolean(b) = value.get_ref() {
            return Some(*b);
        }
        let message =
            format!("`{key}` in {} is {}, not true or false", self.diagnostic_label, describe_type(value));
        r.error(start_offset(value), message, "write true or false, without quotes".to_string());
        None
    }

    /// Reads a string, and returns it with its byte offset.
    pub fn string_with_offset(&self, key: &str, r: &mut DiagnosticCollector<'_>) -> Option<(usize, &'t str)> {
        let value = self.get(key)?;
        if let DeValue::String(text) = value.get_ref() {
            return Some((start_offset(value), text));
        }
        let message =
            format!("`{key}` in {} is {}, not a string", self.diagnostic_label, describe_type(value));
        r.error(start_offset(value), message, format!("write {key} = \"...\""));
        None
    }

    /// Reads the optional `description`, a single line of free text.
    pub fn description(&self, r: &mut DiagnosticCollector<'_>) -> Option<Arc<str>> {
        let (at, text) = self.string_with_offset("description", r)?;
        if text.len() > DESCRIPTION_BYTES_MAX || text.chars().any(char::is_control) {
            let message = format!(
                "the description of {} is too long or contains control characters",
                self.diagnostic_label
            );
            r.error(at, message, format!("use a single line of at most {DESCRIPTION_BYTES_MAX} bytes"));
            return None;
        }
        Some(text.into())
    }

    /// Reads and validates the required `name`, and returns it with its byte offset.
    pub fn name(&self, r: &mut DiagnosticCollector<'_>) -> Option<(usize, Arc<str>)> {
        self.require("name", "add name = \"...\"", r)?;
        let (at, name) = self.string_with_offset("name", r)?;
        if let Err(help) = check_name_syntax(name) {
            r.error(at, format!("{} is not a valid name", quote_for_message(name)), help);
            return None;
        }
        if name == "any" {
            r.error(at, "`any` is reserved and cannot be used as a name", "choose another name".to_string());
            return None;
        }
        Some((at, name.into()))
    }

    /// Reads a string or a non-empty array of strings, with the byte offset of each. Elements of another type
    /// are reported and skipped.
    pub fn strings(&self, key: &str, r: &mut DiagnosticCollector<'_>) -> Option<Vec<(usize, &'t str)>> {
        let value = self.get(key)?;
        if value.get_ref().as_array().is_some_and(|items| items.is_empty()) {
            let message = format!("`{key}` in {} is empty", self.diagnostic_label);
            r.error(start_offset(value), message, "add at least one entry".to_string());
            return None;
        }
        self.strings_allow_empty(key, r).map(|(_, strings)| strings)
    }

    /// Like [`Self::strings`], but accepts an empty array and also returns the byte offset of the value.
    pub fn strings_allow_empty(
        &self,
        key: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<(usize, Vec<(usize, &'t str)>)> {
        let value = self.get(key)?;
        let items = match value.get_ref() {
            DeValue::String(text) => return Some((start_offset(value), vec![(start_offset(value), text)])),
            DeValue::Array(items) => items,
            _ => {
                let message = format!(
                    "`{key}` in {} is {}, not a list of strings",
                    self.diagnostic_label,
                    describe_type(value)
                );
                r.error(start_offset(value), message, format!("write {key} = [\"...\"]"));
                return None;
            }
        };
        let mut strings = Vec::with_capacity(items.len());
        for item in items.iter() {
            match item.get_ref() {
                DeValue::String(text) => strings.push((start_offset(item), text.as_ref())),
                _ => {
                    let message = format!(
                        "an element of `{key}` in {} is {}, not a string",
                        self.diagnostic_label,
                        describe_type(item)
                    );
                    r.error(start_offset(item), message, "put it in quotes".to_string());
                }
            }
        }
        Some((start_offset(value), strings))
    }

    /// Reads a string that must be one of the keywords in `known`, and returns the associated value.
    pub fn read_keyword<T: Copy>(
        &self,
        key: &str,
        known: &[(&str, T)],
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<T> {
        let (at, text) = self.string_with_offset(key, r)?;
        self.resolve_keyword(at, text, key, known, r)
    }

    /// Like [`Self::read_keyword`], but for a string that was already read, such as a list element.
    pub fn resolve_keyword<T: Copy>(
        &self,
        at: usize,
        text: &str,
        key: &str,
        known: &[(&str, T)],
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<T> {
        debug_assert_eq!(
            self.keys.value_type(key).map(ValueType::keywords),
            Some(known.iter().map(|(keyword, _)| *keyword).collect())
        );
        let found = known.iter().find(|(keyword, _)| *keyword == text).map(|(_, value)| *value);
        if found.is_none() {
            let keywords = known.iter().map(|(keyword, _)| *keyword);
            let help =
                match closest_name_with_budget(text, keywords.clone(), &mut r.suggestion_comparisons_left) {
                    Some(keyword) => format!("did you mean \"{keyword}\"?"),
                    None => format!("valid values: {}", keywords.collect::<Vec<_>>().join(", ")),
                };
            r.error(
                at,
                format!(
                    "`{key}` in {} has the invalid value {}",
                    self.diagnostic_label,
                    quote_for_message(text)
                ),
                help,
            );
        }
        found
    }

    /// Returns the subtable at `key` with its byte offset.
    pub fn subtable_with_offset(
        &self,
        key: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<(usize, &'t DeTable<'t>)> {
        let value = self.get(key)?;
        if let DeValue::Table(table) = value.get_ref() {
            return Some((start_offset(value), table));
        }
        r.error(
            start_offset(value),
            format!("`{key}` is {}, not a table", describe_type(value)),
            format!("write [{key}]"),
        );
        None
    }

    /// Opens the subtable at `key` as a section, labelled `[path]` in diagnostics.
    pub fn open_subsection(
        &self,
        key: &str,
        path: &str,
        keys: TableKeys,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<TomlSection<'t>> {
        let (at, table) = self.subtable_with_offset(key, r)?;
        Some(TomlSection::open(table, at, format!("[{path}]"), keys, r))
    }

    /// Returns the tables of the array `[[path]]` with their byte offsets. `key` is the last component of
    /// `path`. A single `[path]` table is reported as an error, but still returned so that its keys are
    /// checked.
    pub fn array_of_tables(
        &self,
        key: &str,
        path: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Vec<(usize, &'t DeTable<'t>)> {
        let Some(value) = self.get(key) else { return Vec::new() };
        let help = format!("write each entry as [[{path}]]");
        let items = match value.get_ref() {
            DeValue::Array(items) => items,
            other => {
                r.error(
                    start_offset(value),
                    format!("`{path}` is {}, not a list of tables", describe_type(value)),
                    help,
                );
                return other.as_table().map(|table| (start_offset(value), table)).into_iter().collect();
            }
        };
        let mut tables = Vec::with_capacity(items.len());
        for item in items.iter() {
            match item.get_ref() {
                DeValue::Table(table) => tables.push((start_offset(item), table)),
                _ => {
                    let message = format!("an element of `{path}` is {}, not a table", describe_type(item));
                    r.error(start_offset(item), message, help.clone());
                }
            }
        }
        tables
    }
}

/// Describes the type of a value for use in diagnostics.
pub fn describe_type(value: SpannedValue<'_>) -> String {
    match value.get_ref() {
        DeValue::String(text) => format!("the string {}", quote_for_message(text)),
        DeValue::Integer(_) => "an integer".into(),
        DeValue::Float(_) => "a floating-point number".into(),
        DeValue::Boolean(b) => format!("the boolean `{b}`"),
        DeValue::Datetime(_) => "a date or time".into(),
        DeValue::Array(_) => "an array".into(),
        DeValue::Table(_) => "a table".into(),
    }
}

/// Suggests a fix for a value that should be an integer. A string often contains the intended number.
fn suggest_integer_fix(key: &str, value: SpannedValue<'_>) -> Option<String> {
    let text = match value.get_ref() {
        DeValue::String(text) => text,
        DeValue::Float(_) => return Some("write a whole number".to_string()),
        _ => return None,
    };
    if let Ok(number) = text.trim().parse::<u32>() {
        return Some(format!("write {number}, without quotes"));
    }
    convert_to_key_unit(key, text).map(|(number, unit)| format!("{unit}write {number}"))
}

/// Checks the name of a rule, list or other object. The error describes valid names.
pub fn check_name_syntax(name: &str) -> Result<(), String> {
    let is_first_byte_valid = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric() || b == b'_');
    let are_bytes_valid = name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.'));
    if is_first_byte_valid && are_bytes_valid && name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `-` or `.`, starting with a letter, a digit or `_`"
    ))
}
