//! Replays FortiOS commands to build the configuration tables that the device would have after the last
//! command.

use super::super::ImportError;
use super::commands::{Command, OpenBlock};
use std::collections::BTreeMap;

/// Tables that permit or translate traffic. If a VDOM has none of them, only its session timeouts are
/// imported.
const FILTER_AND_NAT_TABLES: [&str; 6] = [
    "firewall policy",
    "firewall policy6",
    "firewall security-policy",
    "firewall consolidated policy",
    "firewall vip",
    "system zone",
];
/// The tables that the importer reads. An invalid line in one of these tables fails the import, provided that
/// the file contains a table in `FILTER_AND_NAT_TABLES`.
const IMPORTED_TABLES: [&str; 23] = [
    "firewall DoS-policy",
    "firewall DoS-policy6",
    "firewall shaper per-ip-shaper",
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
/// Further tables that the importer reads in the same way. Their lines count as imported only if they have entries.
const OPTIONAL_TABLES: [&str; 2] = ["firewall schedule onetime", "firewall schedule group"];
/// Tables that are also read, but in which an invalid line is skipped, because users often redact the secrets
/// in them and break the syntax.
const TABLES_TOLERATING_INVALID_LINES: [&str; 3] =
    ["system admin", "system snmp community", "system snmp user"];
const INVALID_LINE_HELP: &str = "correct the line, or import the output of `show` from the device";

/// The values of one `set` command.
#[derive(Debug, Default)]
pub(super) struct SetCommandValues {
    pub(super) line: u32,
    pub(super) values: Vec<String>,
}

/// One `edit` block. In `settings`, a nested table appears as a setting that lists its entry names, and the
/// settings of those entries have keys of the form `TABLE KEY`.
#[derive(Debug, Default)]
pub(super) struct ConfigEntry {
    pub(super) name: String,
    pub(super) line: u32,
    pub(super) settings: BTreeMap<String, SetCommandValues>,
    /// The tables nested directly in the entry, keyed by name. Unlike in `settings`, each nested entry keeps
    /// its own settings.
    pub(super) nested_tables: BTreeMap<String, ConfigTable>,
}

/// One `config` block.
#[derive(Debug, Default)]
pub(super) struct ConfigTable {
    /// The settings outside any `edit` block.
    pub(super) top_level_settings: ConfigEntry,
    /// All entries, including deleted ones.
    entries: Vec<ConfigEntry>,
    /// Indices into `entries`, in the order that the device uses.
    ordered_entry_indices: Vec<usize>,
    entry_index_by_name: BTreeMap<String, usize>,
    /// Index of the entry that is being edited.
    edited_entry_index: usize,
    highest_entry_id: u32,
    command_line_numbers: Vec<u32>,
}

/// All configuration tables of a file.
#[derive(Debug, Default)]
pub(super) struct ConfigTables {
    /// Keyed by VDOM name and path. A table nested directly in another has the path `OUTER/INNER`.
    by_vdom: BTreeMap<String, BTreeMap<String, ConfigTable>>,
    /// The line numbers of all processed commands.
    pub(super) command_line_numbers: Vec<u32>,
    /// The error for the first invalid line.
    pub(super) first_error: Option<ImportError>,
    /// True if a table in `FILTER_AND_NAT_TABLES` starts anywhere in the file, even if it is wrongly nested.
    pub(super) has_rule_table: bool,
}

/// A view of one VDOM's tables and the global tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct Vdom<'t> {
    pub(super) name: &'t str,
    tables: &'t ConfigTables,
}

impl ConfigEntry {
    /// Returns the values of a setting, or an empty slice if it is not set.
    pub(super) fn values(&self, key: &str) -> &[String] {
        self.settings.get(key).map_or(&[], |setting| &setting.values)
    }

    /// Returns the first value of a setting.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.values(key).first().map(String::as_str)
    }

    pub(super) fn is_enabled(&self, key: &str) -> bool {
        self.value(key) == Some("enable")
    }

    /// Returns the entries of a table within this entry.
    pub(super) fn entries(&self, table: &str) -> impl Iterator<Item = &ConfigEntry> + use<'_> {
        self.nested_tables.get(table).into_iter().flat_map(ConfigTable::entries)
    }

    /// Returns the line of a setting, or the line of the entry if the key is not set.
    pub(super) fn line_of(&self, key: &str) -> u32 {
        self.settings.get(key).map_or(self.line, |setting| setting.line)
    }

    fn update_setting(&mut self, line: u32, keyword: &str, key: String, values: &[String]) {
        let setting = self.settings.entry(key.clone()).or_default();
        setting.line = line;
        if !["append", "unselect"].contains(&keyword) {
            setting.values.clear();
        }
        match keyword {
            "unselect" => setting.values.retain(|value| !values.contains(value)),
            "unset" | "clear" => {}
            _ => setting.values.extend(values.iter().filter(|value| !value.is_empty()).cloned()),
        }
        if setting.values.is_empty() {
            self.settings.remove(&key);
        }
    }
}

impl ConfigTable {
    pub(super) fn entries(&self) -> impl Iterator<Item = &ConfigEntry> {
        self.ordered_entry_indices.iter().map(|at| &self.entries[*at])
    }

    /// Opens or creates an entry. `edit 0` creates an entry whose ID is one above the highest ID used so far.
    fn open_or_create_entry(&mut self, line: u32, name: String) {
        let name = if name == "0" { self.highest_entry_id.saturating_add(1).to_string() } else { name };
        self.highest_entry_id = self.highest_entry_id.max(name.parse().unwrap_or(0));
        self.edited_entry_index = *self.entry_index_by_name.entry(name.clone()).or_insert(self.entries.len());
        if self.edited_entry_index == self.entries.len() {
            self.ordered_entry_indices.push(self.edited_entry_index);
            self.entries.push(ConfigEntry { name, line, ..ConfigEntry::default() });
        }
    }

    /// Applies a command such as `move 3 before 1`. Returns `None` if the arguments are invalid.
    fn move_entry(&mut self, args: &[String]) -> Option<()> {
        let [moved, relation, other] = args else { return None };
        let offset = ["before", "after"].iter().position(|keyword| keyword == relation)?;
        let (moved, other) = (*self.entry_index_by_name.get(moved)?, *self.entry_index_by_name.get(other)?);
        if moved != other {
            self.ordered_entry_indices.retain(|at| *at != moved);
            let position = self.ordered_entry_indices.iter().position(|at| *at == other)?;
            self.ordered_entry_indices.insert(position + offset, moved);
        }
        Some(())
    }

    /// Applies a command to the table, or returns the reason why it is invalid. `open_blocks` lists the blocks
    /// that are open inside the table.
    fn apply_command(&mut self, command: &Command<'_>, open_blocks: &[OpenBlock]) -> Result<(), String> {
        let &Command { line, keyword, args, .. } = command;
        let is_change = ["set", "unset", "append", "select", "unselect", "clear"].contains(&keyword);
        if let ([_, OpenBlock::Config(name), rest @ ..], Some(entry)) =
            (open_blocks, self.entries.get_mut(self.edited_entry_index))
            && rest.len() <= 1
        {
            // Ignore an error from the nested table, because the `match` below decides whether the command is
            // valid.
            entry.nested_tables.entry(name.clone()).or_default().apply_command(command, rest).ok();
        }
        match (open_blocks, keyword) {
            // `new` starts the console's confirmation message, `new entry '1' added`.
            (_, "config" | "next" | "end" | "show" | "get" | "new") => {}
            _ if command.is_prompt_without_command => {}
            ([], "edit") => self.open_or_create_entry(line, args.join(" ")),
            ([], "delete") => {
                let removed = self.entry_index_by_name.remove(&args.join(" "));
                self.ordered_entry_indices.retain(|at| Some(*at) != removed);
            }
            ([], "purge") => (self.ordered_entry_indices, self.entry_index_by_name) = Default::default(),
            ([], "move") => {
                self.move_entry(args).ok_or("`move` must refer to two existing entries of the table")?
            }
            ([.., OpenBlock::Config(inner)], "edit") => {
                let entry = self
                    .entries
                    .get_mut(self.edited_entry_index)
                    .ok_or("an `edit` line is missing before the `config` block that contains this line")?;
                entry.update_setting(line, "append", inner.clone(), args);
            }
            (_, "edit") => return Err("missing `next` before this `edit`".to_owned()),
            _ if is_change => {
                let (key, values) =
                    args.split_first().ok_or(format!("`{keyword}` requires a setting name"))?;
                if keyword == "set" && values.is_empty() {
                    return Err(format!("`set {key}` has no value"));
                }
                let entry = self.entries.get_mut(self.edited_entry_index).filter(|_| !open_blocks.is_empty());
                match (entry, open_blocks) {
                    (Some(entry), [_, OpenBlock::Config(inner), ..]) => {
                        entry.update_setting(line, "append", format!("{inner} {key}"), values);
                    }
                    (Some(entry), _) => entry.update_setting(line, keyword, key.clone(), values),
                    (None, _) => {
                        self.top_level_settings.update_setting(line, keyword, key.clone(), values);
                        return Err(format!("`{keyword} {key}` is outside an `edit` block"));
                    }
                }
            }
            _ => return Err(format!("unknown or unsupported command `{keyword}`")),
        }
        Ok(())
    }
}

impl ConfigTables {
    /// Applies a command to the table that it belongs to.
    pub(super) fn apply_command(&mut self, command: &Command<'_>) {
        self.command_line_numbers.push(command.line);
        self.check_table_nesting(command);
        let open_blocks = strip_global_block(command.enclosing_blocks);
        let mut path: Vec<&str> = Vec::new();
        for block in open_blocks.iter().take(2) {
            let OpenBlock::Config(name) = block else { break };
            path.push(name);
        }
        let open_blocks = &open_blocks[path.len()..];
        let opened_path = command.args.join(" ");
        if command.keyword == "config" && open_blocks.is_empty() && path.len() < 2 {
            path.push(&opened_path);
        }
        if path.is_empty() {
            if ["set", "edit"].contains(&command.keyword) {
                let message = format!("`{}` is outside a `config` block", command.keyword);
                self.record_error(
                    command.line,
                    message,
                    "remove the preceding `end`, or add the missing `config` line",
                );
            }
            return;
        }
        let path = path.join("/");
        let is_imported =
            IMPORTED_TABLES.contains(&path.as_str()) || OPTIONAL_TABLES.contains(&path.as_str());
        let table = self.by_vdom.entry(command.vdom.to_owned()).or_default().entry(path).or_default();
        if table.command_line_numbers.is_empty() {
            table.top_level_settings.line = command.line;
        }
        table.command_line_numbers.push(command.line);
        match table.apply_command(command, open_blocks) {
            _ if !is_imported => {}
            _ if command.has_unclosed_quote => {
                self.record_error(command.line, "missing closing quote", "add the closing quote on this line")
            }
            Ok(()) => {}
            Err(message) => self.record_error(command.line, message, INVALID_LINE_HELP),
        }
    }

    /// Records an error if a `firewall` or `system` table starts inside another table, because it could
    /// otherwise be skipped together with the outer table. Also updates `has_rule_table`.
    pub(super) fn check_table_nesting(&mut self, command: &Command<'_>) {
        if command.keyword != "config" {
            return;
        }
        let path = command.args.join(" ");
        self.has_rule_table |= FILTER_AND_NAT_TABLES.contains(&path.as_str());
        let is_outermost = path.starts_with("firewall ") || path.starts_with("system ");
        if let Some(OpenBlock::Config(outer)) =
            strip_global_block(command.enclosing_blocks).first().filter(|_| is_outermost)
        {
            let message = format!("`config {path}` is nested inside `config {outer}`");
            self.record_error(command.line, message, "add the missing `end` before this line");
        }
    }

    pub(super) fn vdom<'t>(&'t self, name: &'t str) -> Vdom<'t> {
        Vdom { name, tables: self }
    }

    fn record_error(&mut self, line: u32, message: impl Into<String>, help: &str) {
        self.first_error.get_or_insert_with(|| ImportError::new(line, message).with_help(help));
    }
}

impl<'t> Vdom<'t> {
    /// Returns the VDOM's table at `path`, falling back to the global table.
    pub(super) fn table(self, path: &str) -> Option<&'t ConfigTable> {
        [self.name, ""].into_iter().find_map(|vdom| self.tables.by_vdom.get(vdom)?.get(path))
    }

    pub(super) fn entries(self, path: &str) -> impl Iterator<Item = &'t ConfigEntry> + use<'t> {
        self.table(path).into_iter().flat_map(ConfigTable::entries)
    }

    /// Returns the entries of a table that do not have `set status disable`.
    pub(super) fn enabled_entries(self, path: &str) -> impl Iterator<Item = &'t ConfigEntry> + use<'t> {
        self.entries(path).filter(|entry| entry.value("status") != Some("disable"))
    }

    pub(super) fn entry(self, path: &str, name: &str) -> Option<&'t ConfigEntry> {
        let table = self.table(path)?;
        table.entry_index_by_name.get(name).map(|at| &table.entries[*at])
    }

    /// Returns an entry of a table that may exist both in the VDOM and globally.
    pub(super) fn own_or_global_entry(self, path: &str, name: &str) -> Option<&'t ConfigEntry> {
        self.entry(path, name).or_else(|| Vdom { name: "", ..self }.entry(path, name))
    }

    /// Returns the first value of a key in `config system settings`.
    pub(super) fn system_setting(self, key: &str) -> Option<&'t str> {
        self.table("system settings")?.top_level_settings.value(key)
    }

    /// Returns the VDOM's tables and the global tables, with their paths.
    pub(super) fn visible_tables(self) -> impl Iterator<Item = (&'t str, &'t ConfigTable)> {
        let visible =
            self.tables.by_vdom.iter().filter(move |(vdom, _)| vdom.is_empty() || *vdom == self.name);
        visible.flat_map(|(_, tables)| tables).map(|(path, table)| (path.as_str(), table))
    }

    /// Returns the tables that are not listed in `IMPORTED_TABLES`.
    pub(super) fn unimported_tables(self) -> impl Iterator<Item = (&'t str, &'t ConfigTable)> {
        self.visible_tables().filter(|(path, _)| !IMPORTED_TABLES.contains(path))
    }

    pub(super) fn imported_lines(self) -> impl Iterator<Item = u32> {
        let imported = self.visible_tables().filter(|(path, table)| {
            IMPORTED_TABLES.contains(path)
                || TABLES_TOLERATING_INVALID_LINES.contains(path)
                || OPTIONAL_TABLES.contains(path) && table.entries().next().is_some()
        });
        imported.flat_map(|(_, table)| table.command_line_numbers.iter().copied())
    }

    pub(super) fn has_rules(self) -> bool {
        let vdom_tables = self.tables.by_vdom.get(self.name);
        vdom_tables.is_some_and(|tables| FILTER_AND_NAT_TABLES.iter().any(|path| tables.contains_key(*path)))
    }
}

fn strip_global_block(blocks: &[OpenBlock]) -> &[OpenBlock] {
    match blocks {
        [OpenBlock::Config(kind), open_blocks @ ..] if kind == "global" => open_blocks,
        _ => blocks,
    }
}
