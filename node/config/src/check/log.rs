//! Validates `[log]` and `[[log.syslog]]`.

use super::ipfix::{IpfixConfig, parse_collectors};
use crate::keys::{LOG_KEYS, SYSLOG_KEYS};
use crate::{LogFormat, LogLevel, SyslogConfig, SyslogTls, SyslogTransport};
use rustls_pki_types::ServerName;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::{TomlSection, start_offset};
use tidegate_policy::report::DiagnosticCollector;

/// Default rate limit for flow records on stderr, in records per second.
const STDERR_RECORDS_PER_S_DEFAULT: u32 = 200;
/// Default rate limit for each syslog server, in records per second.
const SYSLOG_RECORDS_PER_S_DEFAULT: u32 = 1_000;
const SYSLOG_SERVERS_MAX: usize = 8;
/// The private enterprise number that RFC 5612 reserves for documentation. Tidegate has no number of its own.
const ENTERPRISE_NUMBER_DEFAULT: u32 = 32_473;

const LOG_LEVEL_KEYWORDS: [(&str, LogLevel); 5] = [
    ("error", LogLevel::Error),
    ("warn", LogLevel::Warn),
    ("info", LogLevel::Info),
    ("debug", LogLevel::Debug),
    ("trace", LogLevel::Trace),
];
const LOG_FORMATS: [(&str, LogFormat); 2] = [("text", LogFormat::Text), ("json", LogFormat::Json)];
const SYSLOG_TRANSPORTS: [(&str, &str); 3] = [("udp", "udp"), ("tcp", "tcp"), ("tls", "tls")];
/// Keys that are only valid with `transport = "tls"`.
const TLS_ONLY_KEYS: [&str; 4] = ["server_name", "ca", "certificate", "key"];
/// Facility codes (RFC 5424 section 6.2.1), with the names that syslog.conf uses.
const FACILITIES: [(&str, u8); 20] = [
    ("kern", 0),
    ("user", 1),
    ("mail", 2),
    ("daemon", 3),
    ("auth", 4),
    ("syslog", 5),
    ("lpr", 6),
    ("news", 7),
    ("uucp", 8),
    ("cron", 9),
    ("authpriv", 10),
    ("ftp", 11),
    ("local0", 16),
    ("local1", 17),
    ("local2", 18),
    ("local3", 19),
    ("local4", 20),
    ("local5", 21),
    ("local6", 22),
    ("local7", 23),
];
const FACILITY_LOCAL0: u8 = 16;

/// The validated `[log]` section.
pub(crate) struct LogConfig {
    pub(crate) level: LogLevel,
    pub(crate) format: LogFormat,
    pub(crate) rate_per_s: u32,
    pub(crate) syslog: Vec<SyslogConfig>,
    pub(crate) ipfix: Vec<IpfixConfig>,
}

pub(crate) fn parse_log(
    root: &TomlSection<'_>,
    forwards_traffic: bool,
    r: &mut DiagnosticCollector<'_>,
) -> LogConfig {
    let mut log = LogConfig {
        level: LogLevel::Info,
        format: LogFormat::Text,
        rate_per_s: STDERR_RECORDS_PER_S_DEFAULT,
        syslog: Vec::new(),
        ipfix: Vec::new(),
    };
    let Some(section) = root.open_subsection("log", "log", LOG_KEYS, r) else { return log };
    log.level = section.read_keyword("level", &LOG_LEVEL_KEYWORDS, r).unwrap_or(log.level);
    log.format = section.read_keyword("format", &LOG_FORMATS, r).unwrap_or(log.format);
    log.rate_per_s = section.integer("rate_per_s", r).unwrap_or(log.rate_per_s);
    let servers = section.array_of_tables("syslog", "log.syslog", r);
    if let Some((at, _)) = servers.get(SYSLOG_SERVERS_MAX) {
        r.error(
            *at,
            format!("more than {SYSLOG_SERVERS_MAX} syslog servers"),
            "remove some [[log.syslog]] entries".to_owned(),
        );
    }
    log.syslog = servers
        .into_iter()
        .filter_map(|(at, table)| {
            let section = TomlSection::open(table, at, "[[log.syslog]]".to_owned(), SYSLOG_KEYS, r);
            parse_syslog(&section, r)
        })
        .collect();
    log.ipfix = parse_collectors(&section, forwards_traffic, r);
    log
}

fn parse_syslog(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<SyslogConfig> {
    section.require("server", "add server = \"192.0.2.9:514\"", r);
    let server = parse_server(section, r);
    let transport = parse_transport(section, server, r);
    let facility = section.read_keyword("facility", &FACILITIES, r).unwrap_or(FACILITY_LOCAL0);
    let rate_per_s = section.integer("rate_per_s", r);
    let enterprise = section.integer("enterprise_number", r);
    Some(SyslogConfig {
        server: server?,
        transport: transport?,
        facility,
        rate_per_s: rate_per_s.unwrap_or(SYSLOG_RECORDS_PER_S_DEFAULT),
        enterprise_number: enterprise.unwrap_or(ENTERPRISE_NUMBER_DEFAULT),
    })
}

fn parse_transport(
    section: &TomlSection<'_>,
    server: Option<SocketAddr>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<SyslogTransport> {
    let transport_name = section.read_keyword("transport", &SYSLOG_TRANSPORTS, r);
    if transport_name == Some("tls") {
        return parse_tls(section, server, r).map(SyslogTransport::Tls);
    }
    for (key, value) in TLS_ONLY_KEYS.into_iter().filter_map(|key| Some((key, section.get(key)?))) {
        let message = format!(
            "`{key}` in [[log.syslog]] is a TLS setting, but TLS is not enabled. Log messages would be \
             sent unencrypted"
        );
        r.error(start_offset(value), message, "add transport = \"tls\"".to_owned());
    }
    Some(if transport_name == Some("tcp") { SyslogTransport::Tcp } else { SyslogTransport::Udp })
}

fn parse_tls(
    section: &TomlSection<'_>,
    server: Option<SocketAddr>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<SyslogTls> {
    let [ca, certificate, key] = ["ca", "certificate", "key"].map(|key| {
        let (at, text) = section.string_with_offset(key, r)?;
        if !Path::new(text).is_absolute() {
            let help = "write the absolute path of a PEM file, such as \"/etc/tidegate/syslog.pem\"";
            r.error(at, format!("`{key}` in [[log.syslog]] is not an absolute path"), help.to_owned());
        }
        Some(PathBuf::from(text))
    });
    if certificate.is_some() || key.is_some() {
        for key in ["certificate", "key"] {
            section.require(key, "to use a client certificate, set both `certificate` and `key`", r);
        }
    }
    let server_name = match section.string_with_offset("server_name", r) {
        None => server?.ip().into(),
        Some((at, text)) => {
            let message = format!(
                "`server_name` in [[log.syslog]] is {}, not a valid host name",
                quote_for_message(text)
            );
            let help = "use the host name that appears in the server's certificate, such as \
                        \"logs.example.net\"";
            ServerName::try_from(text.to_owned()).map_err(|_| r.error(at, message, help.to_owned())).ok()?
        }
    };
    Some(SyslogTls { server_name, ca, certificate_and_key: certificate.zip(key) })
}

/// Parses `server` as an IP address and port. Host names are rejected, because logging must not depend on
/// DNS.
fn parse_server(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<SocketAddr> {
    let (at, text) = section.string_with_offset("server", r)?;
    let parsed = text.parse().ok();
    if parsed.is_none() {
        let message = format!(
            "`server` in [[log.syslog]] is {}, not an IP address with a port",
            quote_for_message(text)
        );
        let help = "write an address such as 192.0.2.9:514 or [2001:db8::9]:6514; host names are not \
                    supported";
        r.error(at, message, help.to_owned());
    }
    parsed
}
