//! Decides whether an edited export would revert a change that was committed after the export.
//!
//! Each later revision is compared with its predecessor, setting by setting. The file must contain those of
//! its changes that are still active. An operator may also keep editing a file that they have already applied,
//! and so take back a part of their own change.

use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

/// A revision that was committed after the export.
pub struct LaterRevision<'t> {
    pub text: &'t str,
    /// True if the user who applies the file also requested this revision.
    pub is_by_same_user: bool,
    pub is_rollback: bool,
}

/// Returns true if `file`, an edited copy of `exported`, lacks a change of the `later` revisions. The last of
/// those is the active one.
pub fn reverts_later_change(exported: &str, later: &[LaterRevision<'_>], file: &str) -> bool {
    let Some(active) = later.last().map(|revision| revision.text) else { return false };
    let has_changed_lines: bool = exported == active || includes_changed_lines(exported, active, file);
    let shared_names: BTreeSet<String> = [active, file].into_iter().flat_map(shared_rule_names).collect();
    let read = |text: &str| Contents::read(text, &shared_names);
    let (active, file, mut before) = (read(active), read(file), read(exported));
    let edits: BTreeSet<&Setting> = file.settings.iter().filter(|it| !before.settings.contains(it)).collect();
    later.iter().any(|revision| {
        let after: Contents = read(revision.text);
        let added = || after.settings.difference(&before.settings).filter(|it| active.settings.contains(it));
        let removed =
            || before.settings.difference(&after.settings).filter(|it| !active.settings.contains(it));
        let missing: Vec<&Setting> = added().filter(|it| !file.settings.contains(it)).collect();
        let has_old_state: bool = removed().any(|it| file.settings.contains(it))
            || after.swapped_since(&before).any(|(a, b)| active.is_ordered(a, b) && file.is_ordered(b, a));
        // The file was evidently the source of this revision, or only changes the same keys once more.
        let changed_paths: BTreeSet<&String> =
            before.settings.difference(&after.settings).map(|(path, _)| path).collect();
        let is_further_edit: bool = revision.is_rollback
            || added().any(|it| edits.contains(it))
            || !has_old_state && missing.iter().all(|(path, _)| changed_paths.contains(path));
        let is_reverted: bool = (has_old_state || !missing.is_empty())
            && !(revision.is_by_same_user && has_changed_lines && is_further_edit);
        before = after;
        is_reverted
    })
}

/// Returns true if `text` has every line that only `after` has, and none that only `before` has. Returns false
/// if there are no such lines.
fn includes_changed_lines(before: &str, after: &str, text: &str) -> bool {
    let lines = |text| -> BTreeSet<&str> { str::lines(text).map(str::trim).collect() };
    let (before, after, text) = (lines(before), lines(after), lines(text));
    before != after
        && before.symmetric_difference(&after).all(|line| text.contains(line) == after.contains(line))
}

/// Returns the names that rules of several zone pairs use.
fn shared_rule_names(text: &str) -> Vec<String> {
    let (document, mut seen): (Table, BTreeSet<String>) = (text.parse().unwrap_or_default(), BTreeSet::new());
    let rules = document.get("rule").and_then(Value::as_array).into_iter().flatten();
    rules
        .filter_map(|rule| Some(rule.get("name")?.to_string()))
        .filter(|name| !seen.insert(name.clone()))
        .collect()
}

/// The path of a key, and its value or one element of its value. A comment has an empty path.
type Setting = (String, String);

/// A policy without its formatting.
#[derive(Default)]
struct Contents {
    settings: BTreeSet<Setting>,
    /// The position of each table of an array, such as a rule, by path.
    positions: BTreeMap<String, usize>,
}

impl Contents {
    fn read(text: &str, shared_names: &BTreeSet<String>) -> Contents {
        let mut contents = Contents::default();
        let comments = text.lines().filter_map(|line| line.split_once('#'));
        contents.settings.extend(comments.map(|(_, comment)| (String::new(), comment.trim().to_owned())));
        // A revision that is not valid TOML counts as a single value.
        contents.add("", &text.parse().map_or_else(|_| text.into(), Value::Table), shared_names);
        contents
    }

    fn add(&mut self, path: &str, value: &Value, shared_names: &BTreeSet<String>) {
        match value {
            Value::Table(table) if !table.is_empty() => {
                table.iter().for_each(|(key, value)| self.add(&format!("{path}.{key}"), value, shared_names));
            }
            Value::Array(items) if !items.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    let mut path: String = path.to_owned();
                    if item.is_table() {
                        path += &format!(
                            "[{}]",
                            identify(item, shared_names).unwrap_or_else(|| index.to_string())
                        );
                        self.positions.insert(path.clone(), self.positions.len());
                    }
                    self.add(&path, item, shared_names);
                }
            }
            _ => drop(self.settings.insert((path.to_owned(), value.to_string()))),
        }
    }

    /// Returns true if both tables exist, and `first` precedes `second`.
    fn is_ordered(&self, first: &str, second: &str) -> bool {
        self.positions
            .get(first)
            .zip(self.positions.get(second))
            .is_some_and(|(first, second)| first < second)
    }

    /// Returns the neighbouring tables that `before` has in the opposite order.
    fn swapped_since<'a>(&'a self, before: &'a Contents) -> impl Iterator<Item = (&'a String, &'a String)> {
        let mut common: Vec<&String> =
            self.positions.keys().filter(|it| before.positions.contains_key(*it)).collect();
        common.sort_by_key(|path| self.positions[*path]);
        common.clone().into_iter().zip(common.into_iter().skip(1)).filter(|(a, b)| before.is_ordered(b, a))
    }
}

/// Returns what identifies a table in its array across revisions, if anything does.
fn identify(table: &Value, shared_names: &BTreeSet<String>) -> Option<String> {
    let name: String = table.get("name").or(table.get("id"))?.to_string();
    Some(match table.get("from").zip(table.get("to")) {
        Some((from, to)) if shared_names.contains(&name) => format!("{from}/{to}/{name}"),
        _ => name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expands words such as `web+` (permit), `web-` (deny) and `web!` (reject) to rules. Three further rules
    /// make sure that no action is a new line.
    fn policy(rules: &str) -> String {
        let rule = |word: &str| {
            let (name, action) = word.split_at(word.len() - 1);
            let (from, name) = name.split_once('/').unwrap_or(("any", name));
            format!("[[rule]]\nname = \"{name}\"\nfrom = \"{from}\"\nto = \"any\"\naction = \"{action}\"\n")
        };
        format!("x+ y- z! {rules}").split_whitespace().map(rule).collect()
    }

    /// `history` begins with the export. A revision that starts with `<` is a rollback.
    fn reverts(history: &[&str], file: &str, is_by_same_user: bool) -> bool {
        let texts: Vec<_> =
            history.iter().map(|it| (policy(it.trim_start_matches('<')), it.starts_with('<'))).collect();
        let later: Vec<_> = texts[1..]
            .iter()
            .map(|(text, is_rollback)| LaterRevision { text, is_by_same_user, is_rollback: *is_rollback })
            .collect();
        reverts_later_change(&texts[0].0, &later, &policy(file))
    }

    // Operators often share the root account, so none of these cases may depend on the user.
    #[test]
    fn missed_change_is_detected() {
        for (history, file) in [
            (&["web+", "web+ ntp+", "web- ntp+"][..], "web+ ntp+ imap+"),
            (&["web+", "web+ ntp+", "web+ ntp-"], "web+ ntp+"),
            (&["web+", "web+ ntp+", "web+"], "web+ ntp+ imap+"),
            (&["web+", "web+ ntp+", "web! ntp+", "web- ntp+"], "web+ ntp+"),
            (&["web+ bad-", "web+ bad- ntp+", "bad- web+ ntp+"], "web+ bad- ntp+"),
            (&["a/w+ b/w-", "a/w+ b/w- ntp+", "a/w- b/w+ ntp+"], "a/w+ b/w- ntp+"),
            (&["web+ bad-", "web+", "web+ bad-"], "web+ ntp+"),
            (&["web+", "bad- web+"], "web+ ntp+"),
            (&["web+ dns+", "dns+"], "web+ dns+ ntp+"),
        ] {
            assert!(reverts(history, file, true), "{history:?}, then {file}");
        }
    }

    #[test]
    fn merged_file_is_accepted() {
        for (history, file) in [
            (&["web+", "web-"][..], "web- ntp+"),
            (&["web+ bad-", "bad- web+"], "bad- ntp+ web+"),
            (&["web+", "web-", "web+"], "web+ ntp+"),
        ] {
            assert!(!reverts(history, file, false), "{history:?}, then {file}");
        }
    }

    #[test]
    fn own_change_can_be_revised() {
        for (history, file) in [
            (&["web+", "web+ ntp+"][..], "web+ ntp-"),
            (&["web+", "web- ntp+"], "web+ ntp+"),
            (&["web+", "web+ ntp+", "web- ntp+"], "web! ntp+"),
            (&["web+", "web+ ntp+", "<web+"], "web+ ntp+"),
        ] {
            assert_eq!([true, false].map(|same| reverts(history, file, same)), [false, true], "{history:?}");
        }
    }
}
