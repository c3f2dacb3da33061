//! Set operations on protocols and port ranges: intersection, difference and complement.

use super::super::draft::{DraftSeconds, DraftTerm};
use std::rc::Rc;
use tidegate_rules::addr::{ICMP_QUERIES, proto};

/// An inclusive port range.
pub(super) type Ports = (u16, u16);
pub(super) const ALL_PORTS: Ports = (0, u16::MAX);
/// Maximum number of terms in the complement of a service list. This is just below the limit for a Tidegate
/// application.
const TERMS_MAX: usize = 1000;

/// A set of flows, defined by a protocol and port ranges.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Term {
    /// The IP protocol number, or 0 for all protocols.
    pub(super) protocol: u8,
    pub(super) source: Ports,
    /// The destination ports or, for ICMP, the message types.
    pub(super) destination: Ports,
}

/// A service that becomes one application. It always has at least one term.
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

    /// Returns the intersection of two terms, or `None` if it is empty.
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

    /// Returns true if a `[[destination_nat]]` rule can match exactly these flows.
    pub(super) fn fits_a_table(self) -> bool {
        let has_ports = [proto::TCP, proto::UDP].contains(&self.protocol);
        self.source == ALL_PORTS && (has_ports || self.destination == ALL_PORTS)
    }

    /// Returns the term with `by` added to its destination ports, using wrapping arithmetic.
    pub(super) fn shifted(self, by: u16) -> Term {
        let (first, last) = self.destination;
        Term { destination: (first.wrapping_add(by), last.wrapping_add(by)), ..self }
    }

    /// Converts the term to policy file terms. For ICMP, only query types are included, because no other type
    /// needs a rule.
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

    /// Returns the terms that remain after subtracting `other`. `self` must be for a single protocol.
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
    /// Creates a service with sorted, deduplicated terms. Returns `None` if the terms contain no flows that a
    /// rule could match.
    pub(super) fn of(name: &str, mut terms: Vec<Term>, timeout: Option<DraftSeconds>) -> Option<Rc<Service>> {
        terms.retain(|term| *term == Term::ALL || !term.written().is_empty());
        terms.sort_unstable();
        terms.dedup();
        (!terms.is_empty()).then(|| Rc::new(Service { name: name.to_owned(), terms, timeout }))
    }
}

/// Returns the intersection of two lists of terms.
pub(super) fn common(one: &[Term], other: &[Term]) -> Vec<Term> {
    one.iter().flat_map(|a| other.iter().filter_map(|b| a.common(*b))).collect()
}

/// Returns the complement of `terms`, or `None` if it needs more than `TERMS_MAX` terms.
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

/// Parses a port or range, such as `80` or `8000-8010`.
pub(super) fn ports(text: &str) -> Option<Ports> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some((first.parse().ok()?, last.parse().ok()?)).filter(|(first, last)| first <= last)
}

/// Formats a port or range. Returns `None` for all ports.
pub(super) fn ports_text(ports: Ports) -> Option<String> {
    match ports {
        ALL_PORTS => None,
        (first, last) if first == last => Some(first.to_string()),
        (first, last) => Some(format!("{first}-{last}")),
    }
}
