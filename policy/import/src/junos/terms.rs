//! Parses the terms of a Junos application: protocol, ports, timeout and ALG.

use super::super::draft::{DraftTerm, DraftTimeout};
use super::super::parse_number;
use super::predefined::{PORT_NAMES, PROTOCOL_NAMES};
use super::tree::{ConfigTree, StatementId};
use crate::draft::format_port_range;
use tidegate_rules::ConfiguredIdleTimeout;
use tidegate_rules::addr::{ICMP_QUERY_TYPES, proto};

const ICMP: u32 = proto::ICMP as u32;
const ICMPV6: u32 = proto::ICMPV6 as u32;
pub(super) const PROTOCOLS_WITH_PORTS: [u32; 3] = [proto::TCP as u32, proto::UDP as u32, proto::SCTP as u32];

/// The supported values of `alg` and `application-protocol`. Tidegate has only an FTP ALG.
pub(super) const SUPPORTED_ALGS: [&str; 2] = ["ftp", "ignore"];

/// A parsed term. If it cannot be imported exactly, `traffic_upper_bound` covers all traffic that it may match and
/// `unsupported_reason` says why. `exact_term` is also `None` for an ICMP message that needs no rule, such as a
/// reply or an error.
#[derive(Debug, Default)]
pub(super) struct ParsedTerm {
    pub(super) exact_term: Option<DraftTerm>,
    pub(super) traffic_upper_bound: Option<TrafficUpperBound>,
    pub(super) timeout: Option<DraftTimeout>,
    pub(super) alg: Option<&'static str>,
    pub(super) unsupported_reason: Option<String>,
}

/// Parses the fields of an application or of one of its terms.
pub(super) fn parse_term(tree: &ConfigTree<'_>, id: StatementId) -> ParsedTerm {
    let mut parsed = ParsedTerm::default();
    let mut term = DraftTerm::default();
    let mut unsupported_reason = None;
    let (mut icmp_type, mut icmp_code) = (None, "0");
    let mut needs_no_rule = false;
    for field in tree.active_children(id) {
        let value = tree.value_at(field, &[]).map_or("", |value| tree.word(value));
        match tree.word(field) {
            "protocol" => match parse_protocol(value) {
                Some(protocol) => term.protocol = protocol,
                None => unsupported_reason = Some(format!("unknown protocol {value}")),
            },
            "destination-port" | "source-port" => match parse_port_range(value).map(format_port_range) {
                Some(ports) if tree.word(field) == "source-port" => term.source_port = Some(ports),
                Some(ports) => term.destination_port = Some(ports),
                None => unsupported_reason = Some(format!("unknown port {value}")),
            },
            "inactivity-timeout" => parsed.timeout = parse_timeout(value),
            "alg" | "application-protocol" => {
                parsed.alg = SUPPORTED_ALGS.into_iter().find(|alg| *alg == value)
            }
            "icmp-type" | "icmp6-type" => icmp_type = Some((tree.word(field), value)),
            "icmp-code" | "icmp6-code" => icmp_code = value,
            "description" | "term" => {}
            other => unsupported_reason = Some(format!("Tidegate cannot match on `{other}`")),
        }
    }
    if let Some((field, value)) = icmp_type {
        let family = if field == "icmp-type" { ICMP } else { ICMPV6 };
        term.protocol = if term.protocol == 0 { family } else { term.protocol };
        match classify_icmp_type(term.protocol, value) {
            // ICMP queries always have code 0.
            Some(IcmpTypeClass::Query(query)) if icmp_code == "0" => term.icmp_type = Some(query),
            Some(_) => needs_no_rule = true,
            None => unsupported_reason = Some(format!("Tidegate cannot match on `{field} {value}`")),
        }
    }
    if icmp_type.is_none() && icmp_code != "0" {
        unsupported_reason = Some("Tidegate cannot match on an ICMP code without an ICMP type".to_owned());
    }
    let has_ports = term.source_port.is_some() || term.destination_port.is_some();
    if has_ports && !PROTOCOLS_WITH_PORTS.contains(&term.protocol) {
        unsupported_reason.get_or_insert_with(|| {
            "ports are specified, but the protocol is not TCP, UDP or SCTP".to_owned()
        });
    }
    if term.protocol == 0 {
        unsupported_reason.get_or_insert_with(|| "no protocol is specified".to_owned());
    }
    parsed.traffic_upper_bound = unsupported_reason.is_some().then_some(match term.protocol {
        0 => TrafficUpperBound::Any,
        protocol => TrafficUpperBound::Protocol(protocol),
    });
    parsed.exact_term = (unsupported_reason.is_none() && !needs_no_rule).then_some(term);
    parsed.unsupported_reason = unsupported_reason;
    parsed
}

/// Returns true for ICMP and ICMPv6.
pub(super) fn is_icmp(protocol: u32) -> bool {
    [ICMP, ICMPV6].contains(&protocol)
}

/// Specifies whether rules apply to an ICMP type.
enum IcmpTypeClass {
    /// A query type, which rules can match. Contains the type number.
    Query(u32),
    /// A reply or error, which is forwarded as part of its session and needs no rule.
    ReplyOrError,
}

/// The Junos names of the query types, with their ICMPv4 type numbers.
const ICMP_QUERY_NAMES: [(&str, &str); 4] =
    [("echo-request", "8"), ("timestamp", "13"), ("info-request", "15"), ("mask-request", "17")];

/// Classifies an ICMP type given by name or number. Returns `None` for unknown names and for types that
/// Tidegate never forwards.
fn classify_icmp_type(protocol: u32, icmp_type: &str) -> Option<IcmpTypeClass> {
    let named = ICMP_QUERY_NAMES.iter().find(|(name, _)| *name == icmp_type);
    let number = match (protocol, named) {
        (ICMPV6, Some(("echo-request", _))) => "128",
        (ICMP, Some((_, number))) => number,
        _ => icmp_type,
    };
    let number: Option<u8> = number.parse().ok();
    let query_entry = ICMP_QUERY_TYPES.iter().find(|(query_protocol, query, reply)| {
        u32::from(*query_protocol) == protocol && (number == Some(*query) || number == Some(*reply))
    });
    match (query_entry, protocol, number, icmp_type) {
        (Some((_, query, _)), ..) if number == Some(*query) => Some(IcmpTypeClass::Query(u32::from(*query))),
        (Some(_), ..) | (_, ICMP, Some(3 | 4 | 11 | 12), _) | (_, ICMPV6, Some(1..=4), _) => {
            Some(IcmpTypeClass::ReplyOrError)
        }
        (
            ..,
            "echo-reply"
            | "timestamp-reply"
            | "info-reply"
            | "mask-reply"
            | "unreachable"
            | "source-quench"
            | "time-exceeded"
            | "parameter-problem"
            | "destination-unreachable"
            | "packet-too-big",
        ) => Some(IcmpTypeClass::ReplyOrError),
        _ => None,
    }
}

/// Parses a protocol name or number.
pub(super) fn parse_protocol(text: &str) -> Option<u32> {
    let named = PROTOCOL_NAMES.iter().find(|(name, _)| *name == text);
    named.map(|(_, number)| u32::from(*number)).or_else(|| parse_number(text, 1..=255).ok())
}

/// Parses an `inactivity-timeout` value, which is a number of seconds or `never`.
pub(super) fn parse_timeout(text: &str) -> Option<DraftTimeout> {
    match text {
        "never" => Some(DraftTimeout(ConfiguredIdleTimeout::Never)),
        _ => parse_number(text, 1..=2_764_800).ok().map(|s| DraftTimeout(ConfiguredIdleTimeout::Seconds(s))),
    }
}

/// Parses a port or port range given by number or name.
pub(super) fn parse_port_range(text: &str) -> Option<(u16, u16)> {
    let parse_port = |text: &str| {
        let named = PORT_NAMES.iter().find(|(name, _)| *name == text);
        named.map(|(_, port)| *port).or_else(|| text.parse::<u16>().ok())
    };
    if let Some(port) = parse_port(text) {
        return Some((port, port));
    }
    let (first, last) = text.split_once('-')?;
    Some((parse_port(first)?, parse_port(last)?)).filter(|(first, last)| first <= last)
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum TrafficUpperBound {
    /// The name and terms of an application that is written only if a rule needs it.
    Terms(String, Vec<DraftTerm>),
    Protocol(u32),
    Any,
}
