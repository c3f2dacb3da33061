//! Validates `[[log.ipfix]]`.

use crate::keys::IPFIX_KEYS;
use std::net::SocketAddr;
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::TomlSection;
use tidegate_policy::report::DiagnosticCollector;

const COLLECTORS_MAX: usize = 4;
/// Default export rate, in flow records per second.
const RECORDS_PER_S_DEFAULT: u32 = 20_000;
/// Default interval between template retransmissions.
const TEMPLATE_INTERVAL_S_DEFAULT: u32 = 30;

const EXPORTED_SESSIONS_CHOICES: [(&str, ExportedSessionScope); 2] =
    [("all", ExportedSessionScope::All), ("logged", ExportedSessionScope::Logged)];

/// The settings for one IPFIX collector (`[[log.ipfix]]`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IpfixConfig {
    /// The collector's UDP address.
    pub collector: SocketAddr,
    pub sessions: ExportedSessionScope,
    /// Maximum number of flow records per second.
    pub rate_per_s: u32,
    /// Interval between template retransmissions.
    pub template_interval_s: u32,
    /// Observation domain ID (RFC 7011 section 3.1).
    pub observation_domain: u32,
}

/// Selects the sessions that are exported to a collector (`log.ipfix.sessions`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExportedSessionScope {
    All,
    /// Only sessions of rules with `log = true`.
    Logged,
}

/// Validates and returns all collectors under `[log]`. `forwards_traffic` is false on a witness.
pub(crate) fn parse_collectors(
    log: &TomlSection<'_>,
    forwards_traffic: bool,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<IpfixConfig> {
    let tables = log.array_of_tables("ipfix", "log.ipfix", r);
    if let Some((at, _)) = tables.first().filter(|_| !forwards_traffic) {
        r.error(
            *at,
            "a witness has no flows to export, so [[log.ipfix]] does not apply",
            "remove [[log.ipfix]]".to_owned(),
        );
    }
    if let Some((at, _)) = tables.get(COLLECTORS_MAX) {
        r.error(
            *at,
            format!("more than {COLLECTORS_MAX} IPFIX collectors"),
            "remove some [[log.ipfix]] entries".to_owned(),
        );
    }
    let mut collectors = Vec::new();
    for (at, table) in tables {
        let section = TomlSection::open(table, at, "[[log.ipfix]]".to_owned(), IPFIX_KEYS, r);
        collectors.extend(parse_collector(&section, &collectors, r));
    }
    collectors
}

fn parse_collector(
    section: &TomlSection<'_>,
    earlier_collectors: &[IpfixConfig],
    r: &mut DiagnosticCollector<'_>,
) -> Option<IpfixConfig> {
    let sessions =
        section.read_keyword("sessions", &EXPORTED_SESSIONS_CHOICES, r).unwrap_or(ExportedSessionScope::All);
    let rate_per_s = section.integer("rate_per_s", r).unwrap_or(RECORDS_PER_S_DEFAULT);
    let interval_s = section.integer("template_interval_s", r);
    let template_interval_s = interval_s.unwrap_or(TEMPLATE_INTERVAL_S_DEFAULT);
    let observation_domain = section.integer("observation_domain", r).unwrap_or(1);
    section.require("collector", "add collector = \"192.0.2.9:4739\"", r)?;
    let (at, text) = section.string_with_offset("collector", r)?;
    let is_reachable = |it: &SocketAddr| it.port() != 0 && !it.ip().is_unspecified();
    let Some(collector) = text.parse().ok().filter(is_reachable) else {
        let message = format!(
            "`collector` in [[log.ipfix]] is {}, not a valid IP address with a port",
            quote_for_message(text)
        );
        let help = "write an address such as 192.0.2.9:4739 or [2001:db8::9]:4739; host names are not \
                    supported";
        r.error(at, message, help.to_owned());
        return None;
    };
    if earlier_collectors.iter().any(|other| other.collector == collector) {
        r.error(
            at,
            format!("collector {collector} is listed twice, so it would receive each flow record twice"),
            "remove the duplicate".to_owned(),
        );
    }
    Some(IpfixConfig { collector, sessions, rate_per_s, template_interval_s, observation_domain })
}
