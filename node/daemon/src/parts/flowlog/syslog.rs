//! Encodes syslog messages (RFC 5424): a header, the record as structured data, and a short human-readable
//! text.

use super::tunnel::TunnelRecord;
use std::fmt::Write as _;
use std::time::SystemTime;
use tidegate_api::FlowRecord;
use tidegate_config::SyslogConfig;

/// The type of a record, which determines its MSGID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordKind {
    Create,
    Close,
    /// A first packet was denied.
    Deny,
    /// A first packet was rejected.
    Reject,
}

impl RecordKind {
    /// Returns the stable event name used on stderr.
    pub(super) fn name(self) -> &'static str {
        match self {
            RecordKind::Create => "session_create",
            RecordKind::Close => "session_close",
            RecordKind::Deny => "flow_deny",
            RecordKind::Reject => "flow_reject",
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
    pub(super) fn words(self) -> &'static str {
        match self {
            RecordKind::Create => "session created",
            RecordKind::Close => "session closed",
            RecordKind::Deny => "flow denied",
            RecordKind::Reject => "flow rejected",
        }
    }

    fn severity(self) -> u8 {
        match self {
            RecordKind::Create | RecordKind::Close => INFORMATIONAL,
            RecordKind::Deny | RecordKind::Reject => NOTICE,
        }
    }
}

/// Severities of RFC 5424 section 6.2.1.
const NOTICE: u8 = 5;
const INFORMATIONAL: u8 = 6;
/// Longest HOSTNAME (RFC 5424 section 6).
const HOSTNAME_MAX: usize = 255;

/// Encodes the messages for one server.
#[derive(Clone, Debug)]
pub(super) struct Encoder {
    facility: u8,
    /// HOSTNAME, APP-NAME and PROCID.
    origin: String,
    sd_id: String,
}

impl Encoder {
    pub(super) fn new(node: &str, config: &SyslogConfig) -> Encoder {
        let host: String = node.chars().filter(char::is_ascii_graphic).take(HOSTNAME_MAX).collect();
        let host = if host.is_empty() { "-" } else { &host };
        Encoder {
            facility: config.facility,
            origin: format!("{host} tidegate {}", std::process::id()),
            sd_id: format!("tidegate@{}", config.enterprise_number),
        }
    }

    /// Encodes a flow record.
    pub(super) fn record(&self, kind: RecordKind, r: &FlowRecord, left_out: u64) -> String {
        let number = |n: Option<u16>| n.map(|n| n.to_string());
        let reply = |n: u64| r.id.is_some().then(|| n.to_string());
        let fields = [
            ("session", r.id.clone()),
            ("reason", r.reason.clone()),
            ("start", r.started_at.clone()),
            ("end", (kind == RecordKind::Close).then(|| r.time.clone())),
            ("duration_s", r.duration_s.map(|s| format!("{s:.3}"))),
            ("protocol", Some(r.protocol.clone())),
            ("source", Some(r.source.clone())),
            ("source_port", number(r.source_port)),
            ("destination", Some(r.destination.clone())),
            ("destination_port", number(r.destination_port)),
            ("nat_source", r.nat_source.clone()),
            ("nat_source_port", number(r.nat_source_port)),
            ("nat_destination", r.nat_destination.clone()),
            ("nat_destination_port", number(r.nat_destination_port)),
            ("from_zone", Some(r.from_zone.clone())),
            ("to_zone", Some(r.to_zone.clone())),
            ("ingress_port", r.ingress_port.clone()),
            ("egress_port", r.egress_port.clone()),
            ("policy", Some(r.policy.clone())),
            ("application", r.application.clone()),
            ("state", r.state.clone()),
            ("packets", Some(r.packets.to_string())),
            ("bytes", Some(r.bytes.to_string())),
            ("reply_packets", reply(r.reply_packets)),
            ("reply_bytes", reply(r.reply_bytes)),
            ("left_out", (left_out > 0).then(|| left_out.to_string())),
        ];
        self.message(kind.severity(), &r.time, kind.message_id(), &fields, kind.words())
    }

    /// Encodes a tunnel record.
    pub(super) fn tunnel(&self, r: &TunnelRecord, left_out: u64) -> String {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let [_, id, words] = r.names();
        let fields = [
            ("user", Some(r.user.clone())),
            ("group", Some(r.group.clone())),
            ("device", r.device.clone()),
            ("app", Some(r.app.clone()).filter(|app| !app.is_empty())),
            ("source", Some(r.source.clone())),
            ("addresses", Some(r.addresses.join(" "))),
            ("duration_s", r.duration_s.map(|s| format!("{s:.3}"))),
            ("left_out", (left_out > 0).then(|| left_out.to_string())),
        ];
        self.message(INFORMATIONAL, &time, id, &fields, words)
    }

    /// Encodes a message that reports only the number of dropped records.
    pub(super) fn left_out(&self, count: u64) -> String {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let fields = [("left_out", Some(count.to_string()))];
        self.message(NOTICE, &time, "LEFT_OUT", &fields, "flow records were left out")
    }

    fn message(
        &self,
        severity: u8,
        time: &str,
        id: &str,
        fields: &[(&str, Option<String>)],
        words: &str,
    ) -> String {
        let mut out = String::with_capacity(768);
        let priority = u16::from(self.facility) * 8 + u16::from(severity);
        // Writing to a string does not fail.
        let _ = write!(out, "<{priority}>1 {time} {} {id} [{}", self.origin, self.sd_id);
        for (name, value) in fields {
            if let Some(value) = value {
                let _ = write!(out, " {name}=\"");
                escape(value, &mut out);
                out.push('"');
            }
        }
        let _ = write!(out, "] {words}");
        out
    }
}

/// Appends a PARAM-VALUE with `"`, `\` and `]` escaped (RFC 5424 section 6.3.3). Control characters become
/// `?`, because they would break lines on servers that write to files. Names cannot contain them anyway.
fn escape(value: &str, out: &mut String) {
    for c in value.chars() {
        if matches!(c, '"' | '\\' | ']') {
            out.push('\\');
        }
        out.push(if c.is_control() { '?' } else { c });
    }
}
