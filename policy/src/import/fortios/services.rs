//! Resolves services and service groups to the flows that they certainly match and the flows that they may
//! match.

use super::super::number;
use super::output::Output;
use super::session_ttl::time;
use super::tables::{Entry, Vdom};
use super::terms::{self, ALL_PORTS, Service, Term};
use super::{DEPTH_MAX, Doubt, Reading, keys};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::addr::{ICMP_QUERIES, proto};

const UDP_LITE: u8 = 136;

const fn tcp(port: u16) -> Term {
    Term::to(proto::TCP, (port, port))
}

const fn udp(port: u16) -> Term {
    Term::to(proto::UDP, (port, port))
}

/// The most common factory default services, used for files that contain only policies. A full backup defines
/// all services.
const FACTORY: [(&str, &[Term]); 21] = [
    ("ALL", &[Term::ALL]),
    ("ALL_TCP", &[Term::to(proto::TCP, (1, u16::MAX))]),
    ("ALL_UDP", &[Term::to(proto::UDP, (1, u16::MAX))]),
    ("ALL_ICMP", &[Term::whole(proto::ICMP)]),
    ("ALL_ICMP6", &[Term::whole(proto::ICMPV6)]),
    ("PING", &[Term::to(proto::ICMP, (8, 8))]),
    ("PING6", &[Term::to(proto::ICMPV6, (128, 128))]),
    ("DNS", &[tcp(53), udp(53)]),
    ("FTP", &[tcp(21)]),
    ("HTTP", &[tcp(80)]),
    ("HTTPS", &[tcp(443)]),
    ("IMAP", &[tcp(143)]),
    ("IMAPS", &[tcp(993)]),
    ("NTP", &[tcp(123), udp(123)]),
    ("POP3", &[tcp(110)]),
    ("POP3S", &[tcp(995)]),
    ("RDP", &[tcp(3389)]),
    ("SMTP", &[tcp(25)]),
    ("SMTPS", &[tcp(465)]),
    ("SSH", &[tcp(22)]),
    ("TELNET", &[tcp(23)]),
];

/// A resolved service list, as a lower and an upper bound on the flows that it matches.
#[derive(Debug, Default)]
pub(super) struct ServiceList {
    surely: Vec<Rc<Service>>,
    possibly: Vec<Rc<Service>>,
    /// The unsupported constructs that make `surely` and `possibly` differ.
    pub(super) doubts: Vec<Doubt>,
}

/// Resolves service names and caches the results.
#[derive(Debug)]
pub(super) struct Services<'t> {
    vdom: Vdom<'t>,
    known: BTreeMap<&'t str, ServiceList>,
    /// Ignored settings of the services that are in use.
    missing: Vec<Doubt>,
    /// Undefined service names that were resolved from [`FACTORY`].
    assumed: Vec<&'t str>,
}

impl ServiceList {
    /// Returns a list that may match any flow, but is not certain to match any.
    pub(super) fn unknown(doubt: Doubt) -> Self {
        let possibly = Service::of("ALL", vec![Term::ALL], None).into_iter().collect();
        ServiceList { surely: Vec::new(), possibly, doubts: vec![doubt] }
    }

    pub(super) fn read(&self, reading: Reading) -> &[Rc<Service>] {
        if reading == Reading::Surely { &self.surely } else { &self.possibly }
    }

    /// Returns the complement of the list. If the complement needs too many terms, returns
    /// [`ServiceList::unknown`] instead.
    fn negated(self, line: u32) -> Self {
        let others = |all: &[Rc<Service>]| {
            let name = format!("not-{}", all.first().map_or("", |first| first.name.as_str()));
            let rest = terms::others(all.iter().flat_map(|service| service.terms.iter().copied()))?;
            Some(Service::of(&name, rest, None).into_iter().collect())
        };
        match (others(&self.possibly), others(&self.surely)) {
            (Some(surely), Some(possibly)) => ServiceList { surely, possibly, doubts: self.doubts },
            _ => ServiceList::unknown(Doubt::new(
                line,
                "`set service-negate` cannot be imported: listing all other ports would take too many \
                 port ranges",
            )),
        }
    }
}

impl<'t> Services<'t> {
    pub(super) fn new(vdom: Vdom<'t>) -> Self {
        Services { vdom, known: BTreeMap::new(), missing: Vec::new(), assumed: Vec::new() }
    }

    /// Resolves the `set service` list of an entry.
    pub(super) fn of(&mut self, entry: &'t Entry) -> ServiceList {
        let mut list = ServiceList::default();
        self.add((entry, "service"), &mut list, &mut BTreeSet::new(), 0);
        list
    }

    /// Returns the services that a policy matches, with `service-negate` applied.
    pub(super) fn matched_by(&mut self, policy: &'t Entry) -> ServiceList {
        match policy.word("service") {
            None => ServiceList::unknown(Doubt::new(policy.line, "the policy has no `set service`")),
            Some(_) if policy.is_on("service-negate") => {
                self.of(policy).negated(policy.line_of("service-negate"))
            }
            Some(_) => self.of(policy),
        }
    }

    /// Reports the ignored settings and assumed factory defaults of the resolved services.
    pub(super) fn tell(self, out: &mut Output<'_>) {
        self.missing.iter().for_each(|doubt| out.lacks(doubt));
        // The meaning of `ALL` is unambiguous, so the report need not mention it.
        let assumed: Vec<&str> = self.assumed.into_iter().filter(|name| *name != "ALL").collect();
        if !assumed.is_empty() {
            let said = format!(
                "These services are not defined in the file, so the FortiOS factory defaults were used: {}",
                assumed.join(", ")
            );
            out.report.remarks.push(said);
        }
    }

    fn add(
        &mut self,
        (entry, key): (&'t Entry, &str),
        list: &mut ServiceList,
        seen: &mut BTreeSet<&'t str>,
        depth: usize,
    ) {
        for name in entry.list(key) {
            if !seen.insert(name) {
                continue;
            }
            let group = self.vdom.entry("firewall service group", name);
            let unread = group.map(|group| keys::SERVICE_GROUP.unread(group, "a service group").conditions);
            let unread = unread.and_then(|unread| unread.into_iter().next());
            if let Some(group) = group.filter(|_| unread.is_none() && depth < DEPTH_MAX) {
                self.add((group, "member"), list, seen, depth + 1);
                continue;
            }
            if !self.known.contains_key(name.as_str()) {
                let deep = group.map(|group| {
                    Doubt::new(
                        group.line,
                        format!("service group {name} is nested more than {DEPTH_MAX} levels deep"),
                    )
                });
                let found = match unread.or(deep) {
                    Some(doubt) => ServiceList::unknown(doubt),
                    None => self.single(name, entry.line_of(key)),
                };
                self.known.insert(name, found);
            }
            if let Some(found) = self.known.get(name.as_str()) {
                list.surely.extend_from_slice(&found.surely);
                list.possibly.extend_from_slice(&found.possibly);
                list.doubts.extend_from_slice(&found.doubts);
            }
        }
    }

    fn single(&mut self, name: &'t str, line: u32) -> ServiceList {
        let list = |terms, timeout| Service::of(name, terms, timeout).into_iter().collect::<Vec<_>>();
        let Some(entry) = self.vdom.entry("firewall service custom", name) else {
            let Some((_, terms)) = FACTORY.iter().find(|(factory, _)| *factory == name) else {
                return ServiceList::unknown(Doubt::new(
                    line,
                    format!("service or service group {name} is not defined in the file"),
                ));
            };
            self.assumed.push(name);
            let both = list(terms.to_vec(), None);
            return ServiceList { surely: both.clone(), possibly: both, doubts: Vec::new() };
        };
        // Explicit proxy services never match forwarded traffic.
        if entry.is_on("proxy") || entry.is_on("explicit-proxy") {
            return ServiceList::default();
        }
        let unread = keys::SERVICE.unread(entry, "a service");
        self.missing.extend(unread.missing);
        let timeout = entry.word("session-ttl").filter(|ttl| *ttl != "0").and_then(|ttl| {
            let said = |why| {
                Doubt::new(
                    entry.line_of("session-ttl"),
                    format!("the service's `session-ttl` is ignored: {why}"),
                )
            };
            time(ttl, 1).map_err(|why| self.missing.push(said(why))).ok()
        });
        let mut read = ReadTerms::default();
        read.entry(entry);
        let mut possibly = [read.exact.clone(), read.wider].concat();
        if entry.word("udplite-portrange").is_some() {
            possibly.push(Term::whole(UDP_LITE));
        }
        let surely = if unread.conditions.is_empty() { read.exact } else { Vec::new() };
        let doubts = [unread.conditions, read.doubts].concat();
        ServiceList { surely: list(surely, timeout), possibly: list(possibly, timeout), doubts }
    }
}

/// Accumulates the terms of one service during parsing.
#[derive(Debug, Default)]
struct ReadTerms {
    exact: Vec<Term>,
    /// An upper bound on the flows that the service's unsupported settings may match.
    wider: Vec<Term>,
    doubts: Vec<Doubt>,
}

impl ReadTerms {
    fn entry(&mut self, entry: &Entry) {
        match entry.word("protocol").unwrap_or("TCP/UDP/SCTP").to_ascii_uppercase().as_str() {
            "TCP/UDP/SCTP" | "TCP/UDP/UDP-LITE/SCTP" => {
                self.ports(entry, "tcp-portrange", proto::TCP);
                self.ports(entry, "udp-portrange", proto::UDP);
                self.ports(entry, "sctp-portrange", proto::SCTP);
            }
            "ICMP" => self.icmp(entry, proto::ICMP),
            "ICMP6" => self.icmp(entry, proto::ICMPV6),
            "IP" => match number(entry.word("protocol-number").unwrap_or("0"), 0..=255) {
                Ok(protocol) => self.exact.push(Term::whole(protocol as u8)),
                Err(_) => self.doubt(entry, "protocol-number", Some(Term::ALL)),
            },
            _ => self.doubt(entry, "protocol", Some(Term::ALL)),
        }
    }

    /// Parses a list of port ranges, each of the form `DESTINATION` or `DESTINATION:SOURCE`.
    fn ports(&mut self, entry: &Entry, key: &str, protocol: u8) {
        for word in entry.list(key) {
            let (destination, source) = word.split_once(':').unwrap_or((word, "0-65535"));
            match (terms::ports(destination), terms::ports(source)) {
                // The predefined service `NONE` uses destination port 0.
                (Some((0, 0)), _) => {}
                // It is unknown whether FortiOS treats source port 0 as no port or as all ports, so the range
                // is only a possible match.
                (Some(destination), Some((0, 0))) => {
                    self.doubt(entry, key, Some(Term::to(protocol, destination)))
                }
                (Some(destination), Some(source)) => self.exact.push(Term { protocol, source, destination }),
                _ => self.doubt(entry, key, Some(Term::whole(protocol))),
            }
        }
    }

    fn icmp(&mut self, entry: &Entry, protocol: u8) {
        let Some(kind) = entry.word("icmptype") else {
            return self.exact.push(Term::to(protocol, ALL_PORTS));
        };
        let Ok(kind) = kind.parse::<u8>() else {
            return self.doubt(entry, "icmptype", Some(Term::whole(protocol)));
        };
        let of_queries = || ICMP_QUERIES.iter().filter(|(of, ..)| *of == protocol);
        let is_error = matches!((protocol, kind), (proto::ICMP, 3 | 4 | 11 | 12) | (proto::ICMPV6, 1..=4));
        let term = Term::to(protocol, (kind.into(), kind.into()));
        if of_queries().any(|(_, query, _)| *query == kind) {
            match entry.word("icmpcode") {
                None | Some("0") => self.exact.push(term),
                Some(_) => self.doubt(entry, "icmpcode", Some(term)),
            }
        } else if !is_error && !of_queries().any(|(.., reply)| *reply == kind) {
            // ICMP errors and replies are forwarded as part of their session. Tidegate never forwards the
            // remaining non-query types.
            self.doubt(entry, "icmptype", None);
        }
    }

    fn doubt(&mut self, entry: &Entry, key: &str, wider: Option<Term>) {
        let reason = format!("the value of `set {key}` in service {} is not supported", entry.name);
        self.doubts.push(Doubt::new(entry.line_of(key), reason));
        self.wider.extend(wider);
    }
}
