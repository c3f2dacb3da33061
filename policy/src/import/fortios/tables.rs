//! Replays FortiOS commands to build the configuration tables that the device would have after the last
//! command.

use super::super::ImportRefusal;
use super::commands::{Command, OpenBlock};
use std::collections::BTreeMap;

/// Tables that permit or translate traffic. If a VDOM has none of them, only its session timeouts are
/// imported.
const OF_RULES: [&str; 6] = [
    "firewall policy",
    "firewall policy6",
    "firewall security-policy",
    "firewall consolidated policy",
    "firewall vip",
    "system zone",
];
/// The tables that the importer reads. An invalid line in one of these tables fails the import, provided that
/// the file contains a table in `OF_RULES`.
const READ: [&str; 20] = [
    "firewall acl",
    "firewall acl6",
    "firewall policy",
    "firewall policy6",
    "firewall local-in-policy",
    "firewall local-in-policy6",
    "firewall address",
    "firewall address6",
    "firewall addrgrp",
    "firewall addrgrp6",
    "firewall service custom",
    "firewall service group",
    "firewall schedule recurring",
    "firewall vip",
    "firewall vipgrp",
    "firewall ippool",
    "system zone",
    "system interface",
    "system sdwan/members",
    "system virtual-wan-link/members",
];
/// Tables that are also read, but in which an invalid line is skipped, because users often redact the secrets
/// in them and break the syntax.
const READ_LENIENTLY: [&str; 3] = ["system admin", "system snmp community", "system snmp user"];
const AS_SHOWN: &str = "correct the line, or import the output of `show` from the device";

/// The values of one `set` command.
#[derive(Debug, Default)]
pub(super) struct Setting {
    pub(super) line: u32,
    pub(super) values: Vec<String>,
}

/// One `edit` block. In `settings`, a nested table appears as a setting that lists its entry names, and the
/// settings of those entries have keys of the form `TABLE KEY`.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) name: String,
    pub(super) line: u32,
    pub(super) settings: BTreeMap<String, Setting>,
    /// The tables nested directly in the entry, keyed by name. Unlike in `settings`, each nested entry keeps
    /// its own settings.
    pub(super) tables: BTreeMap<String, Table>,
}

/// One `config` block.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// The settings outside any `edit` block.
    pub(super) own: Entry,
    /// All entries, including deleted ones.
    entries: Vec<Entry>,
    /// Indices into `entries`, in the order that the device uses.
    order: Vec<usize>,
    by_name: BTreeMap<String, usize>,
    /// Index of the entry that is being edited.
    open: usize,
    highest_id: u32,
    lines: Vec<u32>,
}

/// All configuration tables of a file.
#[derive(Debug, Default)]
pub(super) struct Tables {
    /// Keyed by VDOM name and path. A table nested directly in another has the path `OUTER/INNER`.
    by_vdom: BTreeMap<String, BTreeMap<String, Table>>,
    /// The line numbers of all processed commands.
    pub(super) lines: Vec<u32>,
    /// The error for the first invalid line.
    pub(super) fault: Option<ImportRefusal>,
    /// True if a table in `OF_RULES` starts anywhere in the file, even if it is wrongly nested.
    pub(super) names_rules: bool,
}

/// A view of one VDOM's tables and the global tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vdom<'t> {
    pub(super) name: &'t str,
    tables: &'t Tables,
}

impl Entry {
    /// Returns the values of a setting, or an empty slice if it is not set.
    pub(super) fn list(&self, key: &str) -> &[String] {
        self.settings.get(key).map_or(&[], |setting| &setting.values)
    }

    /// Returns the first value of a setting.
    pub(super) fn word(&self, key: &str) -> Option<&str> {
        self.list(key).first().map(String::as_str)
    }

    pub(super) fn is_on(&self, key: &str) -> bool {
        self.word(key) == Some("enable")
    }

    /// Returns the entries of a table within this entry.
    pub(super) fn entries(&self, table: &str) -> impl Iterator<Item = &Entry> + use<'_> {
        self.tables.get(table).into_iter().flat_map(Table::entries)
    }

    /// Returns the line of a setting, or the line of the entry if the key is not set.
    pub(super) fn line_of(&self, key: &str) -> u32 {
        self.settings.get(key).map_or(self.line, |setting| setting.line)
    }

    fn change(&mut self, line: u32, verb: &str, key: String, values: &[String]) {
        let setting = self.settings.entry(key.clone()).or_default();
        setting.line = line;
        if !["append", "unselect"].contains(&verb) {
            setting.values.clear();
        }
        match verb {
            "unselect" => setting.values.retain(|value| !values.contains(value)),
            "unset" | "clear" => {}
            _ => setting.values.extend(values.iter().filter(|value| !value.is_empty()).cloned()),
        }
        if setting.values.is_empty() {
            self.settings.remove(&key);
        }
    }
}

impl Table {
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.order.iter().map(|at| &self.entries[*at])
    }

    /// Opens or creates an entry. `edit 0` creates an entry whose ID is one above the highest ID used so far.
    fn edit(&mut self, line: u32, name: String) {
        let name = if name == "0" { self.highest_id.saturating_add(1).to_string() } else { name };
        self.highest_id = self.highest_id.max(name.parse().unwrap_or(0));
        self.open = *self.by_name.entry(name.clone()).or_insert(self.entries.len());
        if self.open == self.entries.len() {
            self.order.push(self.open);
            self.entries.push(Entry { name, line, ..Entry::default() });
        }
    }

    /// Applies a command such as `move 3 before 1`. Returns `None` if the arguments are invalid.
    fn reorder(&mut self, words: &[String]) -> Option<()> {
        let [moved, side, other] = words else { return None };
        let behind = ["before", "after"].iter().position(|word| word == side)?;
        let (moved, other) = (*self.by_name.get(moved)?, *self.by_name.get(other)?);
        if moved != other {
            self.order.retain(|at| *at != moved);
            let place = self.order.iter().position(|at| *at == other)?;
            self.order.insert(place + behind, moved);
        }
        Some(())
    }

    /// Applies a command to the table, or returns the reason why it is invalid. `within` lists the blocks
    /// that are open inside the table.
    fn follow(&mut self, command: &Command<'_>, within: &[OpenBlock]) -> Result<(), String> {
        let &Command { line, verb, words, .. } = command;
        let is_change = ["set", "unset", "append", "select", "unselect", "clear"].contains(&verb);
        if let ([_, OpenBlock::Config(name), rest @ ..], Some(entry)) =
            (within, self.entries.get_mut(self.open))
            && rest.len() <= 1
        {
            // Ignore an error from the nested table, because the `match` below decides whether the command is
            // valid.
            entry.tables.entry(name.clone()).or_default().follow(command, rest).ok();
        }
        match (within, verb) {
            // `new` starts the console's confirmation message, `new entry '1' added`.
            (_, "config" | "next" | "end" | "show" | "get" | "new") => {}
            _ if command.is_prompt => {}
            ([], "edit") => self.edit(line, words.join(" ")),
            ([], "delete") => {
                let gone = self.by_name.remove(&words.join(" "));
                self.order.retain(|at| Some(*at) != gone);
            }
            ([], "purge") => (self.order, self.by_name) = Default::default(),
            ([], "move") => {
                self.reorder(words).ok_or("`move` must refer to two existing entries of the table")?
            }
            ([.., OpenBlock::Config(inner)], "edit") => {
                let entry = self
                    .entries
                    .get_mut(self.open)
                    .ok_or("an `edit` line is missing before the `config` block that contains this line")?;
                entry.change(line, "append", inner.clone(), words);
            }
            (_, "edit") => return Err("missing `next` before this `edit`".to_owned()),
            _ if is_change => {
                let (key, values) = words.split_first().ok_or(format!("`{verb}` requires a setting name"))?;
                if verb == "set" && values.is_empty() {
                    return Err(format!("`set {key}` has no value"));
                }
                let entry = self.entries.get_mut(self.open).filter(|_| !within.is_empty());
                match (entry, within) {
                    (Some(entry), [_, OpenBlock::Config(inner), ..]) => {
                        entry.change(line, "append", format!("{inner} {key}"), values);
                    }
                    (Some(entry), _) => entry.change(line, verb, key.clone(), values),
                    (None, _) => {
                        self.own.change(line, verb, key.clone(), values);
                        return Err(format!("`{verb} {key}` is outside an `edit` block"));
                    }
                }
            }
            _ => return Err(format!("unknown or unsupported command `{verb}`")),
        }
        Ok(())
    }
}

impl Tables {
    /// Applies a command to the table that it belongs to.
    pub(super) fn take(&mut self, command: &Command<'_>) {
        self.lines.push(command.line);
        self.check_nesting(command);
        let within = without_global(command.within);
        let mut path: Vec<&str> = Vec::new();
        for block in within.iter().take(2) {
            let OpenBlock::Config(name) = block else { break };
            path.push(name);
        }
        let within = &within[path.len()..];
        let begun = command.words.join(" ");
        if command.verb == "config" && within.is_empty() && path.len() < 2 {
            path.push(&begun);
        }
        if path.is_empty() {
            if ["set", "edit"].contains(&command.verb) {
                let said = format!("`{}` is outside a `config` block", command.verb);
                self.refuse(
                    command.line,
                    said,
                    "remove the preceding `end`, or add the missing `config` line",
                );
            }
            return;
        }
        let path = path.join("/");
        let is_read = READ.contains(&path.as_str());
        let table = self.by_vdom.entry(command.vdom.to_owned()).or_default().entry(path).or_default();
        if table.lines.is_empty() {
            table.own.line = command.line;
        }
        table.lines.push(command.line);
        match table.follow(command, within) {
            _ if !is_read => {}
            _ if command.is_torn => {
                self.refuse(command.line, "missing closing quote", "add the closing quote on this line")
            }
            Ok(()) => {}
            Err(why) => self.refuse(command.line, why, AS_SHOWN),
        }
    }

    /// Records an error if a `firewall` or `system` table starts inside another table, because it could
    /// otherwise be skipped together with the outer table. Also updates `names_rules`.
    pub(super) fn check_nesting(&mut self, command: &Command<'_>) {
        if command.verb != "config" {
            return;
        }
        let path = command.words.join(" ");
        self.names_rules |= OF_RULES.contains(&path.as_str());
        let is_outermost = path.starts_with("firewall ") || path.starts_with("system ");
        if let Some(OpenBlock::Config(outer)) =
            without_global(command.within).first().filter(|_| is_outermost)
        {
            let said = format!("`config {path}` is nested inside `config {outer}`");
            self.refuse(command.line, said, "add the missing `end` before this line");
        }
    }

    pub(super) fn vdom<'t>(&'t self, name: &'t str) -> Vdom<'t> {
        Vdom { name, tables: self }
    }

    fn refuse(&mut self, line: u32, why: impl Into<String>, help: &str) {
        self.fault.get_or_insert_with(|| ImportRefusal::new(line, why).help(help));
    }
}

impl<'t> Vdom<'t> {
    /// Returns the VDOM's table at `path`, falling back to the global table.
    pub(super) fn table(self, path: &str) -> Option<&'t Table> {
        [self.name, ""].into_iter().find_map(|vdom| self.tables.by_vdom.get(vdom)?.get(path))
    }

    pub(super) fn entries(self, path: &str) -> impl Iterator<Item = &'t Entry> + use<'t> {
        self.table(path).into_iter().flat_map(Table::entries)
    }

    pub(super) fn entry(self, path: &str, name: &str) -> Option<&'t Entry> {
        let table = self.table(path)?;
        table.by_name.get(name).map(|at| &table.entries[*at])
    }

    /// Returns the first value of a key in `config system settings`.
    pub(super) fn setting(self, key: &str) -> Option<&'t str> {
        self.table("system settings")?.own.word(key)
    }

    /// Returns the VDOM's tables and the global tables, with their paths.
    pub(super) fn tables(self) -> impl Iterator<Item = (&'t str, &'t Table)> {
        let its = self.tables.by_vdom.iter().filter(move |(vdom, _)| vdom.is_empty() || *vdom == self.name);
        its.flat_map(|(_, tables)| tables).map(|(path, table)| (path.as_str(), table))
    }

    /// Returns the tables that are not listed in `READ`.
    pub(super) fn other_tables(self) -> impl Iterator<Item = (&'t str, &'t Table)> {
        self.tables().filter(|(path, _)| !READ.contains(path))
    }

    pub(super) fn lines_read(self) -> impl Iterator<Item = u32> {
        let read = self.tables().filter(|(path, _)| READ.contains(path) || READ_LENIENTLY.contains(path));
        read.flat_map(|(_, table)| table.lines.iter().copied())
    }

    pub(super) fn has_rules(self) -> bool {
        let own = self.tables.by_vdom.get(self.name);
        own.is_some_and(|tables| OF_RULES.iter().any(|path| tables.contains_key(*path)))
    }
}

fn without_global(blocks: &[OpenBlock]) -> &[OpenBlock] {
    match blocks {
        [OpenBlock::Config(kind), within @ ..] if kind == "global" => within,
        _ => blocks,
    }
}
