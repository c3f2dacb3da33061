//! Imports the timeouts in `config system session-ttl` (F1, F2).

use super::super::draft::{DraftPortTtl, DraftSeconds, DraftSessionTtl};
use super::super::number;
use super::super::report::{Effect, ImportReport};
use super::commands::{Command, OpenBlock};
use std::collections::BTreeMap;
use tidegate_rules::Ttl;

/// The FortiOS session timeout if `default` is not set.
const DEFAULT_S: u32 = 3600;
const TCP: u32 = 6;
const UDP: u32 = 17;
const SCTP: u32 = 132;

/// One `edit` entry in `config port`.
#[derive(Debug)]
struct PortEdit {
    id: u32,
    lines: Vec<u32>,
    fields: BTreeMap<String, (u32, String)>,
}

/// The `session-ttl` block of one VDOM.
#[derive(Debug, Default)]
struct VdomBlock {
    lines: u32,
    default: Option<(u32, String)>,
    entries: Vec<PortEdit>,
}

/// All `session-ttl` blocks of a file.
#[derive(Debug, Default)]
pub(super) struct TtlBlocks {
    /// Keyed by VDOM name, which is empty in a file without VDOMs.
    blocks: BTreeMap<String, VdomBlock>,
}

impl TtlBlocks {
    /// Processes a command of a `session-ttl` block. Returns false if the command is outside such a block or
    /// is not recognized.
    pub(super) fn take(&mut self, command: &Command<'_>) -> bool {
        let &Command { line, verb, vdom, within: inner, .. } = command;
        let rest = command.words.join(" ");
        let rest = rest.as_str();
        let is_block =
            |frame: &OpenBlock| matches!(frame, OpenBlock::Config(path) if path == "system session-ttl");
        let begins = inner.is_empty() && verb == "config" && rest == "system session-ttl";
        if !begins && !inner.first().is_some_and(is_block) {
            return false;
        }
        let depth = inner.len();
        let block = self.blocks.entry(vdom.to_owned()).or_default();
        let (field, value) = rest.split_once(' ').unwrap_or((rest, ""));
        match (depth, verb) {
            (0, _) | (_, "end" | "next" | "config") => {}
            (1, "set") if field == "default" => block.default = Some((line, value.to_owned())),
            (1, "unset") if field == "default" => block.default = None,
            (2, "edit") => block.edit(line, rest),
            (2, "delete") => block.entries.retain(|entry| entry.id.to_string() != rest),
            (2, "purge") => block.entries.clear(),
            (3, "set" | "unset") => {
                if let Some(entry) = block.entries.last_mut() {
                    entry.lines.push(line);
                    entry.fields.remove(field);
                    if verb == "set" {
                        entry.fields.insert(field.to_owned(), (line, value.to_owned()));
                    }
                }
                return true;
            }
            _ => return false,
        }
        block.lines += 1;
        true
    }

    /// Returns the names of the VDOMs that have a `session-ttl` block.
    pub(super) fn vdoms(&self) -> Vec<&str> {
        self.blocks.keys().map(String::as_str).collect()
    }

    /// Returns the session timeouts of a VDOM. `is_all` means that only timeouts are being imported, in which
    /// case the report mentions a missing `session-ttl` block.
    pub(super) fn write(mut self, vdom: &str, is_all: bool, report: &mut ImportReport) -> DraftSessionTtl {
        let mut ttl = DraftSessionTtl::default();
        match self.blocks.remove(vdom) {
            Some(block) => block.write(&mut ttl, report),
            None if is_all => {
                let said = format!(
                    "No `config system session-ttl` was found, so the FortiOS default session timeout of \
                     {DEFAULT_S} s is used"
                );
                report.remarks.push(said);
            }
            None => {}
        }
        ttl.default = ttl.default.or(Some(DraftSeconds(Ttl::Seconds(DEFAULT_S))));
        ttl
    }
}

impl VdomBlock {
    /// Opens or creates an entry. `edit 0` creates an entry whose ID is one above the highest existing ID.
    fn edit(&mut self, line: u32, id: &str) {
        let free = self.entries.iter().map(|entry| entry.id).max().unwrap_or(0).saturating_add(1);
        let id = if id == "0" { free } else { id.parse().unwrap_or(u32::MAX) };
        let known = self.entries.iter().position(|entry| entry.id == id);
        let mut entry = match known {
            Some(at) => self.entries.remove(at),
            None => PortEdit { id, lines: Vec::new(), fields: BTreeMap::new() },
        };
        entry.lines.push(line);
        self.entries.push(entry);
    }

    fn write(self, ttl: &mut DraftSessionTtl, report: &mut ImportReport) {
        report.lines_taken += self.lines;
        if let Some((line, value)) = self.default {
            match time(&value, 300) {
                Ok(time) => ttl.default = Some(time),
                Err(why) => {
                    let said = format!(
                        "Line {line}: `set default {value}` in `config system session-ttl` is invalid \
                         ({why}); a timeout of {DEFAULT_S} s is used instead"
                    );
                    report.remarks.push(said);
                }
            }
        }
        let mut entries = self.entries;
        entries.sort_by_key(|entry| entry.lines[0]);
        for entry in entries {
            match entry.judge() {
                Ok(port) => {
                    ttl.port.push(port);
                    report.lines_taken += entry.lines.len() as u32 - 1;
                }
                Err((at, why)) => {
                    report.lines_taken -= 1;
                    let said = format!("`session-ttl` port entry {} is skipped: {why}", entry.id);
                    report.finding(at, &said, Effect::Missing, None);
                    let reason = |line| {
                        if line == at {
                            why.clone()
                        } else {
                            format!("the whole entry is skipped because of line {at} ({why})")
                        }
                    };
                    report.not_taken.extend(entry.lines.iter().map(|line| (*line, reason(*line))));
                }
            }
        }
    }
}

impl PortEdit {
    /// Validates and converts the entry. On failure, returns the offending line and the reason.
    fn judge(&self) -> Result<DraftPortTtl, (u32, String)> {
        let at = self.lines[0];
        let mut numbers = [0u32; 3];
        let mut timeout = None;
        for (field, (line, value)) in &self.fields {
            let wrong = |why: String| (*line, why);
            match field.as_str() {
                "protocol" => numbers[0] = number(value, 0..=255).map_err(wrong)?,
                "start-port" => numbers[1] = number(value, 0..=65_535).map_err(wrong)?,
                "end-port" => numbers[2] = number(value, 0..=65_535).map_err(wrong)?,
                "timeout" => timeout = Some(time(value, 1).map_err(wrong)?),
                "refresh-direction" if value == "both" => {}
                "refresh-direction" => {
                    return Err(wrong(
                        "`refresh-direction` is not supported (in Tidegate, packets in either direction \
                         refresh a session)"
                            .into(),
                    ));
                }
                other => return Err(wrong(format!("unknown setting `{other}` in a port entry"))),
            }
        }
        if self.id > 65_535 {
            return Err((at, "the entry ID is not a number from 0 to 65535".into()));
        }
        let [protocol, start, end] = numbers;
        // In FortiOS, 0 for both `start-port` and `end-port` means that no ports are specified.
        let (start_port, end_port) = match (start, end) {
            (0, 0) => (None, None),
            _ if ![0, TCP, UDP, SCTP].contains(&protocol) => {
                return Err((at, format!("protocol {protocol} has no ports")));
            }
            (start, end) if start > end => {
                return Err((at, format!("`start-port` {start} is greater than `end-port` {end}")));
            }
            (start, end) => (Some(start), Some(end)),
        };
        Ok(DraftPortTtl { id: self.id, protocol: Some(protocol), start_port, end_port, timeout })
    }
}

/// Parses a timeout that is either `never` or between `least` and 2,764,800 seconds (32 days).
pub(super) fn time(text: &str, least: u32) -> Result<DraftSeconds, String> {
    if text == "never" {
        return Ok(DraftSeconds(Ttl::Never));
    }
    let ours = number(text, least..=2_764_800).map_err(|e| format!("{e} or `never`"))?;
    Ok(DraftSeconds(Ttl::Seconds(ours)))
}
