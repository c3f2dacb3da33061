//! Writes the address sets and applications that rules, NAT tables and zone services refer to.

use super::super::draft::{Draft, DraftAddressSet, DraftApplication, DraftTerm, NameBook};
use super::flows::{Axis, Flows, TooLarge, Work};
use super::numbers::{self, ICMP, ICMPV6, IpFamily, PORT_MAX, QUERIES, SCTP, TCP, UDP};
use super::ranges::Ranges;
use crate::read_objects::{ADDRESS_SETS_MAX, APPLICATIONS_MAX, PREFIXES_MAX};
use std::collections::BTreeMap;
use tidegate_rules::{NODE_SERVICES, PREDEFINED, predefined};

/// Maximum number of prefixes that are listed inline. A longer list becomes an address set.
const INLINE_MAX: usize = 4;
/// Maximum number of terms in an application. A longer list of terms is split into several applications.
const TERMS_MAX: usize = 1024;

/// Writes address sets and applications to the draft, reusing identical ones.
pub(super) struct Objects<'o> {
    pub(super) draft: Draft,
    set_names: &'o BTreeMap<Ranges, String>,
    work: &'o Work,
    sets: BTreeMap<Ranges, Vec<String>>,
    prefixes: usize,
    applications: BTreeMap<(Ranges, Ranges, bool), Vec<String>>,
    own_applications: BTreeMap<Vec<DraftTerm>, String>,
    /// The predefined TCP and UDP applications that have no timeout of their own, and `ping`, each with its
    /// services.
    predefined: Vec<(&'static str, Ranges)>,
    names: [NameBook; 2],
}

impl<'o> Objects<'o> {
    pub(super) fn new(set_names: &'o BTreeMap<Ranges, String>, work: &'o Work) -> Self {
        let has_ports = |protocol: u8| matches!(protocol.into(), TCP | UDP);
        let of_ports = PREDEFINED.iter().filter(|known| known.terms.iter().all(|t| has_ports(t.protocol)));
        // Skip applications that have their own timeout, which could expire connections that netfilter would
        // keep.
        let of_ports = of_ports.filter(|known| known.timeout_s.is_none()).map(|known| {
            let services = known.terms.iter().map(|term| {
                let protocol = u128::from(term.protocol) << 16;
                (protocol + u128::from(term.destination.first), protocol + u128::from(term.destination.last))
            });
            (known.name, services.collect::<Ranges>())
        });
        let mut predefined: Vec<_> = of_ports.collect();
        // Put applications for entire protocols first, so that a protocol is not split into individual ports.
        predefined.sort_by_key(|(_, services)| services.iter().all(|(first, last)| last - first < PORT_MAX));
        predefined.push(("ping", Ranges::of([(ICMP << 16) + 8, (ICMPV6 << 16) + 128])));
        Objects {
            draft: Draft::default(),
            set_names,
            work,
            sets: BTreeMap::new(),
            prefixes: 0,
            applications: BTreeMap::new(),
            own_applications: BTreeMap::new(),
            predefined,
            names: Default::default(),
        }
    }

    /// Returns the `source` and `destination` lists of a rule for these flows. One list is enough to restrict
    /// the address family, so the other may be `any`.
    pub(super) fn ends(&mut self, flows: &Flows) -> Result<(Vec<String>, Vec<String>), TooLarge> {
        let (source, destination) = (&flows[Axis::Source], &flows[Axis::Destination]);
        let is_whole =
            |addresses: &Ranges| IpFamily::of(addresses).is_some_and(|f| *addresses == f.addresses());
        let any = || vec!["any".to_owned()];
        Ok(match (is_whole(source), is_whole(destination)) {
            (_, true) => (self.addresses(source)?, any()),
            (true, false) => (any(), self.addresses(destination)?),
            (false, false) => (self.addresses(source)?, self.addresses(destination)?),
        })
    }

    pub(super) fn addresses(&mut self, addresses: &Ranges) -> Result<Vec<String>, TooLarge> {
        self.work.spend(addresses.len() / 16)?;
        if addresses.iter().eq([(0, u128::MAX)]) {
            return Ok(vec!["any".to_owned()]);
        }
        if let Some(written) = self.sets.get(addresses) {
            return Ok(written.clone());
        }
        let prefixes = numbers::prefixes(addresses);
        self.prefixes += prefixes.len();
        if self.prefixes > PREFIXES_MAX || self.draft.address_set.len() >= ADDRESS_SETS_MAX {
            return Err(TooLarge {
                at: self.work.at.get(),
                of: "addresses or address sets than a policy can hold",
            });
        }
        let written = match self.set_names.get(addresses) {
            None if prefixes.len() <= INLINE_MAX => prefixes,
            wanted => {
                let is_free = |name: &str| numbers::prefix(name).is_none();
                let name = self.names[0].name(wanted.map_or("addresses", String::as_str), is_free);
                self.draft.address_set.push(DraftAddressSet { name: name.clone(), prefixes });
                vec![name]
            }
        };
        self.sets.insert(addresses.clone(), written.clone());
        Ok(written)
    }

    /// Returns the `application` list of a rule for these flows. A policy cannot match the ports of DCCP or
    /// UDP-Lite. If the flows depend on such ports, a permit omits the protocol and a deny covers all of it.
    /// The list may therefore be empty.
    pub(super) fn applications(&mut self, flows: &Flows, permits: bool) -> Result<Vec<String>, TooLarge> {
        let (mut services, source_ports) = (flows[Axis::Service].clone(), &flows[Axis::SourcePort]);
        // Add the other family's echo request, which cannot occur in these flows, so that `ping` can be used.
        let echo = |protocol: u128, query: u128| Ranges::of([(protocol << 16) + query]);
        let (v4, v6) = (echo(ICMP, 8), echo(ICMPV6, 128));
        match IpFamily::of(&flows[Axis::Source]) {
            Some(IpFamily::V4) if services.covers(&v4) => services = services.or(&v6),
            Some(IpFamily::V6) if services.covers(&v6) => services = services.or(&v4),
            _ => {}
        }
        let key = (services, source_ports.clone(), permits);
        if let Some(names) = self.applications.get(&key) {
            return Ok(names.clone());
        }
        let (mut rest, mut names) = (key.0.clone(), Vec::new());
        if source_ports.iter().eq([(0, PORT_MAX)]) {
            if rest.covers(&numbers::all_services()) {
                (rest, names) = (Ranges::default(), vec!["any".to_owned()]);
            }
            // Use a predefined application only if it covers a whole protocol or matches entire port ranges,
            // because removing a port from the middle would split a range.
            for (name, services) in &self.predefined {
                let is_protocol = services.iter().all(|(first, last)| last - first == PORT_MAX);
                let is_apart = || services.iter().all(|range| rest.iter().any(|other| other == range));
                if rest.covers(services) && (is_protocol || is_apart()) {
                    names.push((*name).to_owned());
                    rest = rest.without(services);
                }
            }
        }
        self.work.spend(rest.len().saturating_mul(source_ports.len()).saturating_mul(20))?;
        for terms in terms(&rest, source_ports, permits).chunks(TERMS_MAX) {
            names.push(self.application(terms)?);
        }
        self.applications.insert(key, names.clone());
        Ok(names)
    }

    fn application(&mut self, terms: &[DraftTerm]) -> Result<String, TooLarge> {
        if let Some(name) = self.own_applications.get(terms) {
            return Ok(name.clone());
        }
        if self.draft.application.len() >= APPLICATIONS_MAX {
            return Err(TooLarge { at: self.work.at.get(), of: "applications than a policy can hold" });
        }
        let word = |term: &DraftTerm| {
            let protocol = match term.protocol.into() {
                TCP => "tcp".to_owned(),
                UDP => "udp".to_owned(),
                SCTP => "sctp".to_owned(),
                ICMP => "icmp".to_owned(),
                ICMPV6 => "icmpv6".to_owned(),
                number => format!("protocol-{number}"),
            };
            let port = term.destination_port.clone().or(term.icmp_type.map(|query| query.to_string()));
            let parts = [Some(protocol), port, term.source_port.as_ref().map(|port| format!("from-{port}"))];
            parts.into_iter().flatten().collect::<Vec<_>>().join("-")
        };
        let mut words: Vec<_> = terms.iter().take(3).map(word).collect();
        words.extend((terms.len() > 3).then(|| "more".to_owned()));
        let is_free = |name: &str| {
            predefined::find(name).is_none() && NODE_SERVICES.iter().all(|known| known.name != name)
        };
        let name = self.names[1].name(&words.join("_"), is_free);
        let application = DraftApplication { name: name.clone(), term: terms.to_vec(), ..Default::default() };
        self.draft.application.push(application);
        self.own_applications.insert(terms.to_vec(), name.clone());
        Ok(name)
    }
}

fn terms(services: &Ranges, source_ports: &Ranges, permits: bool) -> Vec<DraftTerm> {
    let text = |range| (range != (0, PORT_MAX)).then(|| numbers::port_text(range));
    let is_all = |ports: &Ranges| ports.iter().eq([(0, PORT_MAX)]);
    let mut terms = Vec::new();
    for (protocol, ports) in numbers::by_protocol(services) {
        let whole = DraftTerm { protocol: protocol as u32, ..Default::default() };
        match protocol {
            TCP | UDP | SCTP => terms.extend(ports.iter().flat_map(|to| {
                let whole = &whole;
                let term = move |from| DraftTerm {
                    source_port: text(from),
                    destination_port: text(to),
                    ..whole.clone()
                };
                source_ports.iter().map(term)
            })),
            ICMP | ICMPV6
                if QUERIES.iter().any(|(of, query, _)| *of == protocol && !ports.contains(*query)) =>
            {
                terms.extend(
                    ports.numbers().map(|query| DraftTerm { icmp_type: Some(query as u32), ..whole.clone() }),
                );
            }
            ICMP | ICMPV6 => terms.push(whole),
            _ if !permits || is_all(&ports) && is_all(source_ports) => terms.push(whole),
            _ => {}
        }
    }
    terms
}
