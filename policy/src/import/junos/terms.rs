//! Parses the terms of a Junos application: protocol, ports, timeout and ALG.

use super::super::draft::{DraftSeconds, DraftTerm};
use super::super::number;
use super::predefined::{PORTS, PROTOCOLS};
use super::tree::{Id, WordTree};
use tidegate_rules::Ttl;
use tidegate_rules::addr::{ICMP_QUERIES, proto};

const ICMP: u32 = proto::ICMP as u32;
const ICMPV6: u32 = proto::ICMPV6 as u32;
const WITH_PORTS: [u32; 3] = [proto::TCP as u32, proto::UDP as u32, proto::SCTP as u32];

/// The supported values of `alg` and `application-protocol`. Tidegate has only an FTP ALG.
pub(super) const HELPERS: [&str; 2] = ["ftp", "ignore"];

/// A parsed term. If it cannot be imported exactly, `wider` is an upper bound on its traffic and `doubt`
/// gives the reason. `exact` is also `None` for an ICMP message that needs no rule, such as a reply or an
/// error.
#[derive(Debug, Default)]
pub(super) struct ReadTerm {
    pub(super) exact: Option<DraftTerm>,
    pub(super) wider: Option<Wider>,
    pub(super) timeout: Option<DraftSeconds>,
    pub(super) alg: Option<&'static str>,
    pub(super) doubt: Option<String>,
}

/// Parses the fields of an application or of one of its terms.
pub(super) fn read(tree: &WordTree<'_>, id: Id) -> ReadTerm {
    let mut read = ReadTerm::default();
    let mut term = DraftTerm::default();
    let mut unknown = None;
    let (mut kind, mut code) = (None, "0");
    let mut needs_no_rule = false;
    for field in tree.children(id) {
        let value = tree.value(field, &[]).map_or("", |value| tree.word(value));
        match tree.word(field) {
            "protocol" => match protocol(value) {
                Some(protocol) => term.protocol = protocol,
                None => unknown = Some(format!("unknown protocol {value}")),
            },
            "destination-port" | "source-port" => match ports(value) {
                Some(ports) if tree.word(field) == "source-port" => term.source_port = Some(ports),
                Some(ports) => term.destination_port = Some(ports),
                None => unknown = Some(format!("unknown port {value}")),
            },
            "inactivity-timeout" => read.timeout = timeout(value),
            "alg" | "application-protocol" => read.alg = HELPERS.into_iter().find(|helper| *helper == value),
            "icmp-type" | "icmp6-type" => kind = Some((tree.word(field), value)),
            "icmp-code" | "icmp6-code" => code = value,
            "description" | "term" => {}
            other => unknown = Some(format!("Tidegate cannot match on `{other}`")),
        }
    }
    if let Some((field, value)) = kind {
        let family = if field == "icmp-type" { ICMP } else { ICMPV6 };
        term.protocol = if term.protocol == 0 { family } else { term.protocol };
        match icmp(term.protocol, value) {
            // ICMP queries always have code 0.
            Some(IcmpKind::Query(query)) if code == "0" => term.icmp_type = Some(query),
            Some(_) => needs_no_rule = true,
            None => unknown = Some(format!("Tidegate cannot match on `{field} {value}`")),
        }
    }
    if kind.is_none() && code != "0" {
        unknown = Some("Tidegate cannot match on an ICMP code without an ICMP type".to_owned());
    }
    let has_ports = term.source_port.is_some() || term.destination_port.is_some();
    if has_ports && !WITH_PORTS.contains(&term.protocol) {
        unknown.get_or_insert_with(|| {
            "ports are specified, but the protocol is not TCP, UDP or SCTP".to_owned()
        });
    }
    if term.protocol == 0 {
        unknown.get_or_insert_with(|| "no protocol is specified".to_owned());
    }
    read.wider = unknown.is_some().then_some(match term.protocol {
        0 => Wider::Any,
        protocol => Wider::Protocol(protocol),
    });
    read.exact = (unknown.is_none() && !needs_no_rule).then_some(term);
    read.doubt = unknown;
    read
}

/// Returns true for ICMP and ICMPv6.
pub(super) fn is_icmp(protocol: u32) -> bool {
    [ICMP, ICMPV6].contains(&protocol)
}

/// Specifies whether rules apply to an ICMP type.
enum IcmpKind {
    /// A query type, which rules can match. Contains the type number.
    Query(u32),
    /// A reply or error, which is forwarded as part of its session and needs no rule.
    Follows,
}

/// The Junos names of the query types, with their ICMPv4 type numbers.
const QUERY_NAMES: [(&str, &str); 4] =
    [("echo-request", "8"), ("timestamp", "13"), ("info-request", "15"), ("mask-request", "17")];

/// Classifies an ICMP type given by name or number. Returns `None` for unknown names and for types that
/// Tidegate never forwards.
fn icmp(protocol: u32, kind: &str) -> Option<IcmpKind> {
    let named = QUERY_NAMES.iter().find(|(name, _)| *name == kind);
    let number = match (protocol, named) {
        (ICMPV6, Some(("echo-request", _))) => "128",
        (ICMP, Some((_, number))) => number,
        _ => kind,
    };
    let number: Option<u8> = number.parse().ok();
    let of_query = ICMP_QUERIES.iter().find(|(of, query, reply)| {
        u32::from(*of) == protocol && (number == Some(*query) || number == Some(*reply))
    });
    match (of_query, protocol, number, kind) {
        (Some((_, query, _)), ..) if number == Some(*query) => Some(IcmpKind::Query(u32::from(*query))),
        (Some(_), ..) | (_, ICMP, Some(3 | 4 | 11 | 12), _) | (_, ICMPV6, Some(1..=4), _) => {
            Some(IcmpKind::Follows)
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
        ) => Some(IcmpKind::Follows),
        _ => None,
    }
}

/// Parses a protocol name or number.
pub(super) fn protocol(text: &str) -> Option<u32> {
    let named = PROTOCOLS.iter().find(|(name, _)| *name == text);
    named.map(|(_, number)| u32::from(*number)).or_else(|| number(text, 1..=255).ok())
}

/// Parses an `inactivity-timeout` value, which is a number of seconds or `never`.
pub(super) fn timeout(text: &str) -> Option<DraftSeconds> {
    match text {
        "never" => Some(DraftSeconds(Ttl::Never)),
        _ => number(text, 1..=2_764_800).ok().map(|s| DraftSeconds(Ttl::Seconds(s))),
    }
}

/// Parses a port or port range given by number or name, and returns it in numeric form.
fn ports(text: &str) -> Option<String> {
    let port = |text: &str| {
        let named = PORTS.iter().find(|(name, _)| *name == text);
        named.map(|(_, port)| *port).or_else(|| text.parse::<u16>().ok())
    };
    if let Some(port) = port(text) {
        return Some(port.to_string());
    }
    let (first, last) = text.split_once('-')?;
    match (port(first)?, port(last)?) {
        (first, last) if first == last => Some(first.to_string()),
        (first, last) if first < last => Some(format!("{first}-{last}")),
        _ => None,
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Wider {
    /// The name and terms of an application that is written only if a rule needs it.
    Terms(String, Vec<DraftTerm>),
    Protocol(u32),
    Any,
}
