//! Typed access to one table of the file that reports what is wrong and goes on.
//!
//! Why it exists: serde's `deny_unknown_fields` has the right rules, but stops at the first error; an
//! operator wants all of them. So the spanned document is walked by hand, with the same rules: an
//! unknown key, a wrong type or a value out of range is an error, never ignored.

use crate::place::quote;
use crate::report::Reporter;
use crate::suggest::nearest_within;
use crate::units::to_key_unit;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tidegate_rules::NewerKey;
use tidegate_rules::Ttl;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Longest name.
pub const NAME_BYTES_MAX: usize = 63;
/// Longest description.
const DESCRIPTION_BYTES_MAX: usize = 255;

/// The keys of a table: those that exist, and those that Tidegate knows of but does not have yet.
#[derive(Clone, Copy, Debug)]
pub struct TableKeys {
    /// Those that exist.
    pub known: &'static [&'static str],
    /// Those of a later version.
    pub later: &'static [&'static str],
    /// Keys that belong in a node's configuration file.
    pub node: &'static [&'static str],
}

/// One table of the file.
#[derive(Clone, Debug)]
pub struct Section<'t> {
    table: &'t DeTable<'t>,
    /// Byte offset of its header.
    pub at: usize,
    /// How messages call it.
    pub label: String,
    /// Keys that were meant by unknown ones: they are not missing.
    misspelt: Vec<&'static str>,
}

/// A value and its place.
pub type PlacedValue<'t> = &'t Spanned<DeValue<'t>>;

/// Byte offset of a value.
pub fn at<T>(value: &Spanned<T>) -> usize {
    value.span().start
}

impl TableKeys {
    /// Of a table that has these keys.
    pub const fn new(known: &'static [&'static str]) -> TableKeys {
        TableKeys { known, later: &[], node: &[] }
    }
}

impl<'t> Section<'t> {
    /// Opens a table: every key that it must not have is an error.
    pub fn open(
        table: &'t DeTable<'t>,
        at: usize,
        label: String,
        keys: TableKeys,
        r: &mut Reporter<'_>,
    ) -> Self {
        let mut misspelt = Vec::new();
        for key in table.keys() {
            let name: &str = key.get_ref();
            if keys.known.contains(&name) {
                continue;
            }
            let list = format!("valid keys: {}", keys.known.join(", "));
            if keys.later.contains(&name) {
                let message = format!("{} in {label} is not supported by this version", quote(name));
                r.error(key.span().start, message, format!("remove it; {list}"));
                continue;
            }
            if keys.node.contains(&name) {
                let message = format!("{} does not belong in the policy", quote(name));
                let help = "this is a per-node setting: move it to the node's configuration file";
                r.error(key.span().start, message, help.to_string());
                continue;
            }
            if table.get(name).is_some_and(|value| (r.is_of_root)(name, value.get_ref())) {
                let message = format!("{} is a top-level key, but appears inside a table", quote(name));
                let help =
                    format!("move the key above the first [section] header; it was read as part of {label}");
                r.error(key.span().start, message, help);
                r.misplaced.push(name.to_owned());
                continue;
            }
            let guess = nearest_within(name, keys.known.iter().copied(), &mut r.comparisons_left);
            misspelt.extend(guess);
            let help = guess.map_or(list, |g| format!("did you mean `{g}`?"));
            r.error(key.span().start, format!("unknown key {} in {label}", quote(name)), help);
        }
        Section { table, at, label, misspelt }
    }

    /// Opens a table whose keys are names of things.
    pub fn by_name(table: &'t DeTable<'t>, at: usize, label: String) -> Self {
        Section { table, at, label, misspelt: Vec::new() }
    }

    /// Its keys, each with its place.
    pub fn keys(&self) -> impl Iterator<Item = (usize, &'t str)> + use<'t> {
        self.table.keys().map(|key| (at(key), key.get_ref().as_ref()))
    }

    /// The value of a key, if it is there.
    pub fn get(&self, key: &str) -> Option<PlacedValue<'t>> {
        self.table.get(key)
    }

    /// Says that a key, if it is there, came with this format of the cluster.
    pub fn came_with(&self, format: u16, key: &str, r: &mut Reporter<'_>) {
        let Some(value) = self.get(key) else { return };
        if r.newest_key.as_ref().is_none_or(|newest| newest.format < format) {
            let line = r.lines.position(at(value)).0;
            r.newest_key = Some(NewerKey { format, name: format!("`{key}` in {}", self.label), line });
        }
    }

    /// The value of a key that must be there.
    pub fn require(&self, key: &str, help: &str, r: &mut Reporter<'_>) -> Option<PlacedValue<'t>> {
        let value = self.get(key);
        if value.is_none() && !self.was_meant(key, r) {
            r.missing(self.at, format!("{} has no `{key}`", self.label), help.to_string());
        }
        value
    }

    /// Whether a key is not there because it is misspelt, or stands in another table.
    pub fn was_meant(&self, key: &str, r: &Reporter<'_>) -> bool {
        self.misspelt.contains(&key) || r.misplaced.iter().any(|misplaced| misplaced == key)
    }

    /// An integer in a range.
    pub fn integer(&self, key: &str, range: RangeInclusive<u32>, r: &mut Reporter<'_>) -> Option<u32> {
        self.integer_value(self.get(key)?, key, range, "", r)
    }

    /// A timeout: seconds from `min` to 2764800, or `never` (F6), which is warned about.
    pub fn ttl(&self, key: &str, min: u32, r: &mut Reporter<'_>) -> Option<Ttl> {
        let value = self.get(key)?;
        if let DeValue::String(text) = value.get_ref() {
            if text == "never" {
                let message =
                    format!("the timeout in {} is `never`: idle sessions will not expire", self.label);
                let help = "prefer a long timeout. Sessions that never expire may fill only 10% of the \
                            session table. Above that limit, new ones expire after 32 idle days (2764800 s)";
                r.warn(at(value), message, help.to_string());
                return Some(Ttl::Never);
            }
            if text.eq_ignore_ascii_case("never") {
                let message = format!("`{key}` in {} has the invalid value {}", self.label, quote(text));
                r.error(at(value), message, "write \"never\"".to_string());
                return None;
            }
        }
        self.integer_value(value, key, min..=TIMEOUT_S_MAX, " or \"never\"", r).map(Ttl::Seconds)
    }

    fn integer_value(
        &self,
        value: PlacedValue<'t>,
        key: &str,
        range: RangeInclusive<u32>,
        or: &str,
        r: &mut Reporter<'_>,
    ) -> Option<u32> {
        let (min, max) = (*range.start(), *range.end());
        let wanted = format!("an integer from {min} to {max}{or}");
        let DeValue::Integer(integer) = value.get_ref() else {
            let message = format!("`{key}` in {} is {}, not {wanted}", self.label, kind(value));
            r.error(at(value), message, integer_help(key, value));
            return None;
        };
        match i128::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(n) if i128::from(min) <= n && n <= i128::from(max) => Some(n as u32),
            outside => {
                let message = format!(
                    "`{key}` in {} is {}, which is out of range: expected {wanted}",
                    self.label,
                    quote(integer.as_str())
                );
                let nearest = if outside.is_ok_and(|n| n < i128::from(min)) { min } else { max };
                r.error(at(value), message, format!("the nearest allowed value is {nearest}"));
                None
            }
        }
    }

    /// `true` or `false`.
    pub fn boolean(&self, key: &str, r: &mut Reporter<'_>) -> Option<bool> {
        let value = self.get(key)?;
        if let DeValue::Boolean(b) = value.get_ref() {
            return Some(*b);
        }
        let message = format!("`{key}` in {} is {}, not true or false", self.label, kind(value));
        r.error(at(value), message, "write true or false, without quotes".to_string());
        None
    }

    /// A string and its place.
    pub fn string(&self, key: &str, r: &mut Reporter<'_>) -> Option<(usize, &'t str)> {
        let value = self.get(key)?;
        if let DeValue::String(text) = value.get_ref() {
            return Some((at(value), text));
        }
        let message = format!("`{key}` in {} is {}, not a string", self.label, kind(value));
        r.error(at(value), message, format!("write {key} = \"...\""));
        None
    }

    /// A free text for people.
    pub fn description(&self, r: &mut Reporter<'_>) -> Option<Arc<str>> {
        let (at, text) = self.string("description", r)?;
        if text.len() > DESCRIPTION_BYTES_MAX || text.chars().any(char::is_control) {
            let message =
                format!("the description of {} is too long or contains control characters", self.label);
            r.error(at, message, format!("use a single line of at most {DESCRIPTION_BYTES_MAX} bytes"));
            return None;
        }
        Some(text.into())
    }

    /// The `name` of a table that must have one.
    pub fn name(&self, r: &mut Reporter<'_>) -> Option<(usize, Arc<str>)> {
        self.require("name", "add name = \"...\"", r)?;
        let (at, name) = self.string("name", r)?;
        let first = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric() || b == b'_');
        let rest = name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.'));
        if !first || !rest || name.len() > NAME_BYTES_MAX {
            let help = format!(
                "use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `-` or `.`, starting with a letter, a \
                 digit or `_`"
            );
            r.error(at, format!("{} is not a valid name", quote(name)), help);
            return None;
        }
        if name == "any" {
            r.error(at, "`any` is reserved and cannot be used as a name", "choose another name".to_string());
            return None;
        }
        Some((at, name.into()))
    }

    /// A string, or an array of strings that is not empty. Elements that are wrong are left out.
    pub fn strings(&self, key: &str, r: &mut Reporter<'_>) -> Option<Vec<(usize, &'t str)>> {
        let value = self.get(key)?;
        if value.get_ref().as_array().is_some_and(|items| items.is_empty()) {
            let message = format!("`{key}` in {} is empty", self.label);
            r.error(at(value), message, "add at least one entry".to_string());
            return None;
        }
        self.list(key, r).map(|(_, strings)| strings)
    }

    /// The same, or an empty array; with its place.
    pub fn list(&self, key: &str, r: &mut Reporter<'_>) -> Option<(usize, Vec<(usize, &'t str)>)> {
        let value = self.get(key)?;
        let items = match value.get_ref() {
            DeValue::String(text) => return Some((at(value), vec![(at(value), text)])),
            DeValue::Array(items) => items,
            _ => {
                let message = format!("`{key}` in {} is {}, not a list of strings", self.label, kind(value));
                r.error(at(value), message, format!("write {key} = [\"...\"]"));
                return None;
            }
        };
        let mut strings = Vec::with_capacity(items.len());
        for item in items.iter() {
            match item.get_ref() {
                DeValue::String(text) => strings.push((at(item), text.as_ref())),
                _ => {
                    let message =
                        format!("an element of `{key}` in {} is {}, not a string", self.label, kind(item));
                    r.error(at(item), message, "put it in quotes".to_string());
                }
            }
        }
        Some((at(value), strings))
    }

    /// One of some words.
    pub fn word<T: Copy>(&self, key: &str, known: &[(&str, T)], r: &mut Reporter<'_>) -> Option<T> {
        let (at, text) = self.string(key, r)?;
        self.known_word((at, text), key, known, r)
    }

    /// The same of an element of a list.
    pub fn known_word<T: Copy>(
        &self,
        (at, text): (usize, &str),
        key: &str,
        known: &[(&str, T)],
        r: &mut Reporter<'_>,
    ) -> Option<T> {
        let found = known.iter().find(|(word, _)| *word == text).map(|(_, value)| *value);
        if found.is_none() {
            let words = known.iter().map(|(word, _)| *word);
            let help = match nearest_within(text, words.clone(), &mut r.comparisons_left) {
                Some(word) => format!("did you mean \"{word}\"?"),
                None => format!("valid values: {}", words.collect::<Vec<_>>().join(", ")),
            };
            r.error(at, format!("`{key}` in {} has the invalid value {}", self.label, quote(text)), help);
        }
        found
    }

    /// A table under that key.
    pub fn table(&self, key: &str, r: &mut Reporter<'_>) -> Option<(usize, &'t DeTable<'t>)> {
        let value = self.get(key)?;
        if let DeValue::Table(table) = value.get_ref() {
            return Some((at(value), table));
        }
        r.error(at(value), format!("`{key}` is {}, not a table", kind(value)), format!("write [{key}]"));
        None
    }

    /// The section under that key, which messages call `[path]`.
    pub fn section(
        &self,
        key: &str,
        path: &str,
        keys: TableKeys,
        r: &mut Reporter<'_>,
    ) -> Option<Section<'t>> {
        let (at, table) = self.table(key, r)?;
        Some(Section::open(table, at, format!("[{path}]"), keys, r))
    }

    /// The tables of a `[[path]]`, whose last part is `key`.
    pub fn tables(&self, key: &str, path: &str, r: &mut Reporter<'_>) -> Vec<(usize, &'t DeTable<'t>)> {
        let Some(value) = self.get(key) else { return Vec::new() };
        let help = format!("write each entry as [[{path}]]");
        let items = match value.get_ref() {
            DeValue::Array(items) => items,
            other => {
                r.error(at(value), format!("`{path}` is {}, not a list of tables", kind(value)), help);
                return other.as_table().map(|table| (at(value), table)).into_iter().collect();
            }
        };
        let mut tables = Vec::with_capacity(items.len());
        for item in items.iter() {
            match item.get_ref() {
                DeValue::Table(table) => tables.push((at(item), table)),
                _ => {
                    let message = format!("an element of `{path}` is {}, not a table", kind(item));
                    r.error(at(item), message, help.clone());
                }
            }
        }
        tables
    }
}

/// What a value is, for messages.
pub fn kind(value: PlacedValue<'_>) -> String {
    match value.get_ref() {
        DeValue::String(text) => format!("the string {}", quote(text)),
        DeValue::Integer(_) => "an integer".into(),
        DeValue::Float(_) => "a floating-point number".into(),
        DeValue::Boolean(b) => format!("the boolean `{b}`"),
        DeValue::Datetime(_) => "a date or time".into(),
        DeValue::Array(_) => "an array".into(),
        DeValue::Table(_) => "a table".into(),
    }
}

/// For a string where an integer belongs: often the number is in it.
fn integer_help(key: &str, value: PlacedValue<'_>) -> Option<String> {
    let text = match value.get_ref() {
        DeValue::String(text) => text,
        DeValue::Float(_) => return Some("write a whole number".to_string()),
        _ => return None,
    };
    if let Ok(number) = text.trim().parse::<u32>() {
        return Some(format!("write {number}, without quotes"));
    }
    to_key_unit(key, text).map(|(number, unit)| format!("{unit}write {number}"))
}
