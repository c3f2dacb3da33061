//! Imports the timeouts in `config system session-ttl` (F1 and F2 in `docs/reference/session-behaviour.md`).

use super::super::draft::{DraftPortTtl, DraftSessionTtl, DraftTimeout};
use super::super::parse_number;
use super::super::report::{ImportReport, TrafficEffect};
use super::commands::{Command, OpenBlock};
use std::collections::BTreeMap;
use tidegate_rules::ConfiguredIdleTimeout;

/// The FortiOS session timeout if `default` is not set.
const DEFAULT_TIMEOUT_S: u32 = 3600;
const TCP: u32 = 6;
const UDP: u32 = 17;
const SCTP: u32 = 132;

/// One `edit` entry in `config port`.
#[derive(Debug)]
struct PortTtlEntry {
    id: u32,
    line_numbers: Vec<u32>,
    settings_by_key: BTreeMap<String, (u32, String)>,
}

/// The `session-ttl` block of one VDOM.
#[derive(Debug, Default)]
struct VdomSessionTtlBlock {
    line_count: u32,
    default_timeout_line_and_value: Option<(u32, String)>,
    entries: Vec<PortTtlEntry>,
}

/// All `session-ttl` blocks of a file.
#[derive(Debug, Default)]
pub(super) struct SessionTtlBlocks {
    /// Keyed by VDOM name, which is empty in a file without VDOMs.
    by_vdom: BTreeMap<String, VdomSessionTtlBlock>,
}

impl SessionTtlBlocks {
    /// Processes a command of a `session-ttl` block. Returns false if the command is outside such a block or
    /// is not recognized.
    pub(super) fn try_apply_command(&mut self, command: &Command<'_>) -> bool {
        let &Command { line, keyword, vdom, enclosing_blocks, .. } = command;
        let args = command.args.join(" ");
        let args = args.as_str();
        let is_ttl_block =
            |frame: &OpenBlock| matches!(frame, OpenBlock::Config(path) if path == "system session-ttl");
        let opens_block = enclosing_blocks.is_empty() && keyword == "config" && args == "system session-ttl";
        if !opens_block && !enclosing_blocks.first().is_some_and(is_ttl_block) {
            return false;
        }
        let depth = enclosing_blocks.len();
        let block = self.by_vdom.entry(vdom.to_owned()).or_default();
        let (field, value) = args.split_once(' ').unwrap_or((args, ""));
        match (depth, keyword) {
            (0, _) | (_, "end" | "next" | "config") => {}
            (1, "set") if field == "default" => {
                block.default_timeout_line_and_value = Some((line, value.to_owned()))
            }
            (1, "unset") if field == "default" => block.default_timeout_line_and_value = None,
            (2, "edit") => block.open_or_create_entry(line, args),
            (2, "delete") => block.entries.retain(|entry| entry.id.to_string() != args),
            (2, "purge") => block.entries.clear(),
            (3, "set" | "unset") => {
                if let Some(entry) = block.entries.last_mut() {
                    entry.line_numbers.push(line);
                    entry.settings_by_key.remove(field);
                    if keyword == "set" {
                        entry.settings_by_key.insert(field.to_owned(), (line, value.to_owned()));
                    }
                }
                return true;
            }
            _ => return false,
        }
        block.line_count += 1;
        true
    }

    /// Returns the names of the VDOMs that have a `session-ttl` block.
    pub(super) fn vdoms(&self) -> Vec<&str> {
        self.by_vdom.keys().map(String::as_str).collect()
    }

    /// Returns the session timeouts of a VDOM. `is_timeouts_only` means that only timeouts are being imported, in which
    /// case the report mentions a missing `session-ttl` block.
    pub(super) fn into_draft(
        mut self,
        vdom: &str,
        is_timeouts_only: bool,
        report: &mut ImportReport,
    ) -> DraftSessionTtl {
        let mut ttl = DraftSessionTtl::default();
        match self.by_vdom.remove(vdom) {
            Some(block) => block.write_timeouts(&mut ttl, report),
            None if is_timeouts_only => {
                let message = format!(
                    "No `config system session-ttl` was found, so the FortiOS default session timeout of \
                     {DEFAULT_TIMEOUT_S} s is used"
                );
                report.remarks.push(message);
            }
            None => {}
        }
        ttl.default = ttl.default.or(Some(DraftTimeout(ConfiguredIdleTimeout::Seconds(DEFAULT_TIMEOUT_S))));
        ttl
    }
}

impl VdomSessionTtlBlock {
    /// Opens or creates an entry. `edit 0` creates an entry whose ID is one above the highest existing ID.
    fn open_or_create_entry(&mut self, line: u32, id: &str) {
        let next_id = self.entries.iter().map(|entry| entry.id).max().unwrap_or(0).saturating_add(1);
        let id = if id == "0" { next_id } else { id.parse().unwrap_or(u32::MAX) };
        let existing = self.entries.iter().position(|entry| entry.id == id);
        let mut entry = match existing {
            Some(at) => self.entries.remove(at),
            None => PortTtlEntry { id, line_numbers: Vec::new(), settings_by_key: BTreeMap::new() },
        };
        entry.line_numbers.push(line);
        self.entries.push(entry);
    }

    fn write_timeouts(self, ttl: &mut DraftSessionTtl, report: &mut ImportReport) {
        report.lines_imported += self.line_count;
        if let Some((line, value)) = self.default_timeout_line_and_value {
            match parse_timeout(&value, 300) {
                Ok(timeout) => ttl.default = Some(timeout),
                Err(error) => {
                    let message = format!(
                        "Line {line}: `set default {value}` in `config system session-ttl` is invalid \
                         ({error}); a timeout of {DEFAULT_TIMEOUT_S} s is used instead"
                    );
                    report.remarks.push(message);
                }
            }
        }
        let mut entries = self.entries;
        entries.sort_by_key(|entry| entry.line_numbers[0]);
        for entry in entries {
            match entry.to_port_ttl() {
                Ok(port) => {
                    ttl.port_timeouts.push(port);
                    report.lines_imported += entry.line_numbers.len() as u32 - 1;
                }
                Err((error_line, error)) => {
                    report.lines_imported -= 1;
                    let message = format!("`session-ttl` port entry {} is skipped: {error}", entry.id);
                    report.add_finding(error_line, &message, TrafficEffect::NotImported, None);
                    let reason = |line| {
                        if line == error_line {
                            error.clone()
                        } else {
                            format!("the whole entry is skipped because of line {error_line} ({error})")
                        }
                    };
                    report
                        .not_imported_lines_with_reasons
                        .extend(entry.line_numbers.iter().map(|line| (*line, reason(*line))));
                }
            }
        }
    }
}

impl PortTtlEntry {
    /// Validates and converts the entry. On failure, returns the offending line and the reason.
    fn to_port_ttl(&self) -> Result<DraftPortTtl, (u32, String)> {
        let first_line = self.line_numbers[0];
        let mut numbers = [0u32; 3];
        let mut timeout = None;
        for (field, (line, value)) in &self.settings_by_key {
            let error_at_line = |error: String| (*line, error);
            match field.as_str() {
                "protocol" => numbers[0] = parse_number(value, 0..=255).map_err(error_at_line)?,
                "start-port" => numbers[1] = parse_number(value, 0..=65_535).map_err(error_at_line)?,
                "end-port" => numbers[2] = parse_number(value, 0..=65_535).map_err(error_at_line)?,
                "timeout" => timeout = Some(parse_timeout(value, 1).map_err(error_at_line)?),
                "refresh-direction" if value == "both" => {}
                "refresh-direction" => {
                    return Err(error_at_line(
                        "`refresh-direction` is not supported (in Tidegate, packets in either direction \
                         refresh a session)"
                            .into(),
                    ));
                }
                other => return Err(error_at_line(format!("unknown setting `{other}` in a port entry"))),
            }
        }
        if self.id > 65_535 {
            return Err((first_line, "the entry ID is not a number from 0 to 65535".into()));
        }
        let [protocol, start, end] = numbers;
        // In FortiOS, 0 for both `start-port` and `end-port` means that no ports are specified.
        let (start_port, end_port) = match (start, end) {
            (0, 0) => (None, None),
            _ if ![0, TCP, UDP, SCTP].contains(&protocol) => {
                return Err((first_line, format!("protocol {protocol} has no ports")));
            }
            (start, end) if start > end => {
                return Err((first_line, format!("`start-port` {start} is greater than `end-port` {end}")));
            }
            (start, end) => (Some(start), Some(end)),
        };
        Ok(DraftPortTtl { id: self.id, protocol: Some(protocol), start_port, end_port, timeout })
    }
}

/// Parses a timeout that is either `never` or between `min_seconds` and 2,764,800 seconds (32 days).
pub(super) fn parse_timeout(text: &str, min_seconds: u32) -> Result<DraftTimeout, String> {
    if text == "never" {
        return Ok(DraftTimeout(ConfiguredIdleTimeout::Never));
    }
    let seconds = parse_number(text, min_seconds..=2_764_800).map_err(|e| format!("{e} or `never`"))?;
    Ok(DraftTimeout(ConfiguredIdleTimeout::Seconds(seconds)))
}
