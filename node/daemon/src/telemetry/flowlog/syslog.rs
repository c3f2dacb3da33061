//! Encodes syslog messages (RFC 5424): a header, the record as structured data, and a short human-readable
//! text.

use super::tunnel::TunnelRecord;
use std::fmt::Write as _;
use std::time::SystemTime;
use tidegate_api::FlowRecord;
use tidegate_config::SyslogConfig;
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};
use tidegate_rules::Action;

/// The type of a record, which determines its MSGID.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(const_into_str)]
pub(super) enum RecordKind {
    #[strum(serialize = "session_create")]
    Create,
    #[strum(serialize = "session_close")]
    Close,
    /// A first packet was denied.
    #[strum(serialize = "flow_deny")]
    Deny,
    /// A first packet was rejected.
    #[strum(serialize = "flow_reject")]
    Reject,
}

impl RecordKind {
    /// Returns the type of an event's record, or `None` if the event is not logged.
    pub(super) fn of_event(event: &EngineEvent) -> Option<RecordKind> {
        match event {
            EngineEvent::Session(e) if e.is_rule_logging_enabled => match e.kind {
                SessionEventKind::Created => Some(RecordKind::Create),
                SessionEventKind::Ended(_) => Some(RecordKind::Close),
                SessionEventKind::StateChanged { .. } => None,
            },
            EngineEvent::Refused(e) if e.action == Action::Reject => Some(RecordKind::Reject),
            EngineEvent::Refused(_) => Some(RecordKind::Deny),
            _ => None,
        }
    }

    fn message_id(self) -> &'static str {
        match self {
            RecordKind::Create => "SESSION_CREATE",
            RecordKind::Close => "SESSION_CLOSE",
            RecordKind::Deny => "FLOW_DENY",
            RecordKind::Reject => "FLOW_REJECT",
        }
    }

    /// Returns the human-readable message text.
    pub(super) fn message_text(self) -> &'static str {
        match self {
            RecordKind::Create => "session created",
            RecordKind::Close => "session closed",
            RecordKind::Deny => "flow denied",
            RecordKind::Reject => "flow rejected",
        }
    }

    fn severity(self) -> u8 {
        match self {
            RecordKind::Create | RecordKind::Close => SEVERITY_INFORMATIONAL,
            RecordKind::Deny | RecordKind::Reject => SEVERITY_NOTICE,
        }
    }
}

/// Severities of RFC 5424 section 6.2.1.
const SEVERITY_NOTICE: u8 = 5;
const SEVERITY_INFORMATIONAL: u8 = 6;
/// Longest HOSTNAME (RFC 5424 section 6).
const HOSTNAME_LEN_MAX: usize = 255;

/// Encodes the messages for one server.
#[derive(Clone, Debug)]
pub(super) struct SyslogEncoder {
    facility: u8,
    /// HOSTNAME, APP-NAME and PROCID.
    hostname_app_name_and_procid: String,
    sd_id: String,
}

impl SyslogEncoder {
    pub(super) fn new(node: &str, config: &SyslogConfig) -> SyslogEncoder {
        let host: String = node.chars().filter(char::is_ascii_graphic).take(HOSTNAME_LEN_MAX).collect();
        let host = if host.is_empty() { "-" } else { &host };
        SyslogEncoder {
            facility: config.facility,
            hostname_app_name_and_procid: format!("{host} tidegate {}", std::process::id()),
            sd_id: format!("tidegate@{}", config.enterprise_number),
        }
    }

    /// Encodes a flow record.
    pub(super) fn encode_flow(&self, kind: RecordKind, record: &FlowRecord, dropped: u64) -> String {
        let format_port = |n: Option<u16>| n.map(|n| n.to_string());
        let reply_counter = |n: u64| record.session_id.is_some().then(|| n.to_string());
        let fields = [
            ("session", record.session_id.clone()),
            ("reason", record.end_reason.clone()),
            ("start", record.started_at.clone()),
            ("end", (kind == RecordKind::Close).then(|| record.time.clone())),
            ("duration_s", record.duration_s.map(|s| format!("{s:.3}"))),
            ("displaced", record.displaced.map(|it| it.to_string())),
            ("idle_s", record.idle_s.map(|s| format!("{s:.3}"))),
            ("protocol", Some(record.protocol.clone())),
            ("source", Some(record.source.clone())),
            ("source_port", format_port(record.source_port)),
            ("destination", Some(record.destination.clone())),
            ("destination_port", format_port(record.destination_port)),
            ("nat_source", record.nat_source.clone()),
            ("nat_source_port", format_port(record.nat_source_port)),
            ("nat_destination", record.nat_destination.clone()),
            ("nat_destination_port", format_port(record.nat_destination_port)),
            ("from_zone", Some(record.from_zone.clone())),
            ("to_zone", Some(record.to_zone.clone())),
            ("ingress_port", record.ingress_port.clone()),
            ("egress_port", record.egress_port.clone()),
            ("policy", Some(record.policy_rule.clone())),
            ("application", record.application.clone()),
            ("state", record.state.clone()),
            ("packets", Some(record.packets.to_string())),
            ("bytes", Some(record.bytes.to_string())),
            ("reply_packets", reply_counter(record.reply_packets)),
            ("reply_bytes", reply_counter(record.reply_bytes)),
            ("source_mac", record.source_mac.clone()),
            ("left_out", (dropped > 0).then(|| dropped.to_string())),
        ];
        self.format_message(kind.severity(), &record.time, kind.message_id(), &fields, kind.message_text())
    }

    /// Encodes a tunnel record.
    pub(super) fn encode_tunnel(&self, record: &TunnelRecord, time: SystemTime, dropped: u64) -> String {
        let time = humantime::format_rfc3339_millis(time).to_string();
        let [_, message_id, text] = record.event_name_msgid_and_text();
        let fields = [
            ("user", Some(record.user.clone())),
            ("group", Some(record.auth_group.clone())),
            ("device", record.device.clone()),
            ("app", Some(record.app.clone()).filter(|app| !app.is_empty())),
            ("source", Some(record.outer_address.clone())),
            ("addresses", Some(record.inner_addresses.join(" "))),
            ("duration_s", record.duration_s.map(|s| format!("{s:.3}"))),
            ("left_out", (dropped > 0).then(|| dropped.to_string())),
        ];
        self.format_message(SEVERITY_INFORMATIONAL, &time, message_id, &fields, text)
    }

    /// Encodes a message that reports only the number of dropped records.
    pub(super) fn encode_dropped_record_count(&self, count: u64) -> String {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let fields = [("left_out", Some(count.to_string()))];
        self.format_message(SEVERITY_NOTICE, &time, "LEFT_OUT", &fields, "flow records were left out")
    }

    fn format_message(
        &self,
        severity: u8,
        time: &str,
        message_id: &str,
        fields: &[(&str, Option<String>)],
        text: &str,
    ) -> String {
        let mut out = String::with_capacity(768);
        let priority = u16::from(self.facility) * 8 + u16::from(severity);
        // Writing to a string does not fail.
        let _ = write!(
            out,
            "<{priority}>1 {time} {} {message_id} [{}",
            self.hostname_app_name_and_procid, self.sd_id
        );
        for (name, value) in fields {
            if let Some(value) = value {
                let _ = write!(out, " {name}=\"");
                escape_param_value(value, &mut out);
                out.push('"');
            }
        }
        let _ = write!(out, "] {text}");
        out
    }
}

/// Appends a PARAM-VALUE with `"`, `\` and `]` escaped (RFC 5424 section 6.3.3). Control characters become
/// `?`, because they would break lines on servers that write to files. Names cannot contain them anyway.
fn escape_param_value(value: &str, out: &mut String) {
    for c in value.chars() {
        if matches!(c, '"' | '\\' | ']') {
            out.push('\\');
        }
        out.push(if c.is_control() { '?' } else { c });
    }
}
