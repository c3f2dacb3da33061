//! Parses `[timeouts]` (J2) and `[session_ttl]` (F1, F2).

use crate::fields::parse_protocol;
use crate::parse::keys::{PORT_ENTRY_KEYS, SESSION_TTL_KEYS, TIMEOUTS_KEYS};
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use std::collections::BTreeMap;
use tidegate_rules::PROTOCOLS_WITH_PORTS;
use tidegate_rules::{ConfiguredIdleTimeout, PortRange, SessionTtl, SessionTtlPortEntry, Timeouts};
use toml::de::DeTable;

/// Maximum number of `[[session_ttl.port]]` entries in a policy.
pub(crate) const PORT_TTL_ENTRIES_MAX: usize = 4096;

/// Default timeout of a `[[session_ttl.port]]` entry, in seconds (F2).
const PORT_ENTRY_DEFAULT_TIMEOUT_S: u32 = 300;

/// Parses `[timeouts]` (J2).
pub(crate) fn parse_timeouts(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Timeouts {
    let mut timeouts = Timeouts::default();
    let Some((at, table)) = root.subtable_with_offset("timeouts", r) else { return timeouts };
    let section = TomlSection::open(table, at, "[timeouts]".into(), TIMEOUTS_KEYS, r);
    for (key, value) in [
        ("tcp", &mut timeouts.tcp_s),
        ("udp", &mut timeouts.udp_s),
        ("icmp", &mut timeouts.icmp_s),
        ("icmp_reply", &mut timeouts.icmp_reply_s),
        ("sctp", &mut timeouts.sctp_s),
        ("other", &mut timeouts.other_s),
    ] {
        if let Some(seconds) = section.integer(key, r) {
            *value = seconds;
        }
    }
    timeouts
}

/// Parses `[session_ttl]` (F1, F2).
pub(crate) fn parse_session_ttl(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> SessionTtl {
    let mut ttl = SessionTtl::default();
    let Some((at, table)) = root.subtable_with_offset("session_ttl", r) else { return ttl };
    let section = TomlSection::open(table, at, "[session_ttl]".into(), SESSION_TTL_KEYS, r);
    ttl.default = section.ttl("default", r);
    let entries = section.array_of_tables("port", "session_ttl.port", r);
    if let Some((at, _)) = entries.get(PORT_TTL_ENTRIES_MAX) {
        let help = "merge adjacent ports into ranges, or set `session_ttl` in rules";
        r.error(
            *at,
            format!("the policy has more than {PORT_TTL_ENTRIES_MAX} [[session_ttl.port]] entries"),
            help.to_string(),
        );
    }
    let mut id_offsets = BTreeMap::new();
    for (at, table) in entries.into_iter().take(PORT_TTL_ENTRIES_MAX) {
        if let Some(entry) = parse_port_ttl_entry(at, table, &mut id_offsets, r) {
            ttl.port_entries.push(entry);
        }
    }
    ttl
}

/// Parses one `[[session_ttl.port]]` entry (F2). `id_offsets` maps the IDs seen so far to their byte offsets.
fn parse_port_ttl_entry(
    start: usize,
    table: &DeTable<'_>,
    id_offsets: &mut BTreeMap<u16, usize>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<SessionTtlPortEntry> {
    let section = TomlSection::open(table, start, "[[session_ttl.port]]".into(), PORT_ENTRY_KEYS, r);
    section.require("id", "give each entry a unique `id` from 0 to 65535", r);
    let id = section.integer("id", r).map(|id| id as u16);
    if let (Some(id), Some(value)) = (id, section.get("id"))
        && let Some(first_offset) = id_offsets.insert(id, start_offset(value))
    {
        let (line, _) = r.line_starts.line_and_column(first_offset);
        let message = format!("id {id} is already used by the [[session_ttl.port]] entry on line {line}");
        r.error(start_offset(value), message, "give each entry a unique `id`".to_string());
    }
    section.description(r);
    let protocol = match section.get("protocol") {
        None => Some(0),
        Some(value) => parse_protocol(value, 0, &section.diagnostic_label, r),
    };
    let ports = parse_start_and_end_port(&section, protocol, r);
    let timeout = match section.get("timeout") {
        None => Some(ConfiguredIdleTimeout::Seconds(PORT_ENTRY_DEFAULT_TIMEOUT_S)),
        Some(_) => section.ttl("timeout", r),
    };
    Some(SessionTtlPortEntry {
        id: id?,
        protocol: protocol?,
        ports: ports?,
        timeout: timeout?,
        text_offset: start,
    })
}

/// Parses `start_port` and `end_port` (F2). They must appear together and in ascending order, and the
/// protocol must have ports or be 0 (any). Returns `Some(None)` if both keys are absent.
fn parse_start_and_end_port(
    section: &TomlSection<'_>,
    protocol: Option<u8>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Option<PortRange>> {
    let (start, end) = (section.get("start_port"), section.get("end_port"));
    let first = section.integer("start_port", r);
    let last = section.integer("end_port", r);
    let offset = match (start, end) {
        (None, None) => return Some(None),
        (Some(value), Some(_)) => start_offset(value),
        (Some(value), None) | (None, Some(value)) => {
            let missing = if end.is_none() { "end_port" } else { "start_port" };
            let message = format!("{} has only one of `start_port` and `end_port`", section.diagnostic_label);
            let help = match first.or(last) {
                Some(port) => format!(
                    "add {missing} = {port} to match a single port, or omit both keys to match all ports"
                ),
                None => format!("add {missing}, or omit both keys to match all ports"),
            };
            r.error(start_offset(value), message, help);
            return None;
        }
    };
    if let Some(protocol) = protocol.filter(|p| *p != 0 && !PROTOCOLS_WITH_PORTS.contains(p)) {
        let message = format!(
            "{} sets a port range, but protocol {protocol} does not use ports",
            section.diagnostic_label
        );
        r.error(
            offset,
            message,
            "remove `start_port` and `end_port`: they are only valid with protocol 6 (TCP), 17 (UDP), 132 \
             (SCTP) or 0 (any)"
                .to_string(),
        );
        return None;
    }
    let (first, last) = (first?, last?);
    if first > last {
        let message = format!("start_port {first} is above end_port {last}");
        r.error(offset, message, format!("write start_port = {last} and end_port = {first}"));
        return None;
    }
    Some(Some(PortRange { first: first as u16, last: last as u16 }))
}
