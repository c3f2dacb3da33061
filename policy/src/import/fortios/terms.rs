//! Protocols and ports as sets: what two have in common, and what is left of one.

use super::super::draft::{DraftSeconds, DraftTerm};
use std::rc::Rc;
use tidegate_rules::addr::{ICMP_QUERIES, proto};

/// The first and the last port.
pub(super) type Ports = (u16, u16);
pub(super) const ALL_PORTS: Ports = (0, u16::MAX);
/// Most terms of an application.
const TERMS_MAX: usize = 1000;

/// Flows of one protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Term {
    /// 0: every protocol.
    pub(super) protocol: u8,
    pub(super) source: Ports,
    /// Of ICMP: types.
    pub(super) destination: Ports,
}

/// What becomes one application. It has terms.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) terms: Vec<Term>,
    pub(super) timeout: Option<DraftSeconds>,
}

impl Term {
    pub(super) const ALL: Term = Term::whole(0);

    pub(super) const fn whole(protocol: u8) -> Term {
        Term::to(protocol, ALL_PORTS)
    }

    pub(super) const fn to(protocol: u8, destination: Ports) -> Term {
        Term { protocol, source: ALL_PORTS, destination }
    }

    /// The flows that are in both.
    pub(super) fn common(self, other: Term) -> Option<Term> {
        let both =
            |a: Ports, b: Ports| Some((a.0.max(b.0), a.1.min(b.1))).filter(|(first, last)| first <= last);
        let protocol = match (self.protocol, other.protocol) {
            (0, protocol) | (protocol, 0) => protocol,
            (own, other) => (own == other).then_some(own)?,
        };
        let source = both(self.source, other.source)?;
        Some(Term { protocol, source, destination: both(self.destination, other.destination)? })
    }

    /// Whether `[[destination_nat]]` can match on exactly these flows.
    pub(super) fn fits_a_table(self) -> bool {
        let has_ports = [proto::TCP, proto::UDP].contains(&self.protocol);
        self.source == ALL_PORTS && (has_ports || self.destination == ALL_PORTS)
    }

    /// The same flows after their ports were moved by so much.
    pub(super) fn shifted(self, by: u16) -> Term {
        let (first, last) = self.destination;
        Term { destination: (first.wrapping_add(by), last.wrapping_add(by)), ..self }
    }

    /// As a policy file says it. Of ICMP only queries count: nothing else needs a rule.
    pub(super) fn written(self) -> Vec<DraftTerm> {
        let whole = |protocol: u8| DraftTerm { protocol: protocol.into(), ..DraftTerm::default() };
        let (first, last) = self.destination;
        match self.protocol {
            0 => (1..=u8::MAX).map(whole).collect(),
            proto::ICMP | proto::ICMPV6 if self.destination != ALL_PORTS => {
                let is_its = |(of, query, _): &&(u8, u8, u8)| {
                    *of == self.protocol && (first..=last).contains(&u16::from(*query))
                };
                let of_query = |(_, query, _): &(u8, u8, u8)| DraftTerm {
                    icmp_type: Some(u32::from(*query)),
                    ..whole(self.protocol)
                };
                ICMP_QUERIES.iter().filter(is_its).map(of_query).collect()
            }
            protocol => vec![DraftTerm {
                source_port: ports_text(self.source),
                destination_port: ports_text(self.destination),
                ..whole(protocol)
            }],
        }
    }

    /// What is left of one protocol's flows without those of another term.
    fn without(self, other: Term) -> Vec<Term> {
        let Some(gone) = self.common(other) else { return vec![self] };
        let around = |all: Ports, hole: Ports| {
            let below = (all.0 < hole.0).then(|| (all.0, hole.0 - 1));
            below.into_iter().chain((hole.1 < all.1).then(|| (hole.1 + 1, all.1)))
        };
        let by_destination =
            around(self.destination, gone.destination).map(|destination| Term { destination, ..self });
        by_destination.chain(around(self.source, gone.source).map(|source| Term { source, ..gone })).collect()
    }
}

impl Service {
    /// None, if there are no flows in it that a rule could match.
    pub(super) fn of(name: &str, mut terms: Vec<Term>, timeout: Option<DraftSeconds>) -> Option<Rc<Service>> {
        terms.retain(|term| *term == Term::ALL || !term.written().is_empty());
        terms.sort_unstable();
        terms.dedup();
        (!terms.is_empty()).then(|| Rc::new(Service { name: name.to_owned(), terms, timeout }))
    }
}

/// The flows that are in both lists.
pub(super) fn common(one: &[Term], other: &[Term]) -> Vec<Term> {
    one.iter().flat_map(|a| other.iter().filter_map(|b| a.common(*b))).collect()
}

/// All flows that are in none of these. `None`: an application cannot hold so many terms.
pub(super) fn others(terms: impl Iterator<Item = Term>) -> Option<Vec<Term>> {
    let mut rest: Vec<Term> = (1..=u8::MAX).map(Term::whole).collect();
    for term in terms {
        rest = rest.into_iter().flat_map(|left| left.without(term)).collect();
        if rest.len() > TERMS_MAX {
            return None;
        }
    }
    Some(rest)
}

/// `80` or `8000-8010`.
pub(super) fn ports(text: &str) -> Option<Ports> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((first.parse().ok()?, last.parse().ok()?)).filter(|(first, last)| first <= last)
}

/// The other way round; nothing for all ports.
pub(super) fn ports_text(ports: Ports) -> Option<String> {
    match ports {
        ALL_PORTS => None,
        (first, last) if first == last => Some(first.to_string()),
        (first, last) => Some(format!("{first}-{last}")),
    }
}
