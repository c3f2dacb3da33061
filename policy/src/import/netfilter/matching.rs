//! Converts netfilter's per-packet tests to the sets of flows that they match.
//!
//! A policy matches flows by their real addresses. Netfilter matches packets as they appear at a hook:
//! replies have source and destination swapped, and packets carry public addresses before DNAT and after
//! SNAT.

use super::decisions::{Decision, Fate};
use super::flows::{Axis, Flows, LOCAL, PLAIN, TRANSLATED, TooLarge, Work, joined, without_all};
use super::numbers::{self, IpFamily, QUERIES, TCP, WITH_PORTS};
use super::ranges::Ranges;
use super::ruleset::{CONNTRACK, DSTNAT, End, Hook, SRCNAT, Test};
use super::zones::Zones;
use std::rc::Rc;

pub(super) const OWN_UNKNOWN: &str =
    "the rule depends on the router's own addresses; specify them with `--address`";
const EVERY_ADDRESS: &str = "Tidegate cannot limit a service to only some of the firewall's addresses. If \
    this rule is meant for every address of the firewall, import again and list those addresses with \
    `--address`";
const BEFORE_DNAT: &str = "the rule matches on the destination before DNAT, but Tidegate rules see only the \
    translated address and port";

/// The classes of packets in a flow that netfilter may treat differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Packets {
    First,
    /// The client's packets after the first.
    Later,
    Answers,
}

/// Distinguishes transit flows from flows to the router itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Path {
    Through,
    ToRouter,
    /// Not yet determined, because destination NAT has not been applied.
    Open,
}

/// A port forward, described by its flows before and after destination NAT.
#[derive(Debug)]
pub(super) struct Forward {
    pub(super) before: Flows,
    pub(super) after: Flows,
}

/// The NAT that the router performs.
#[derive(Debug, Default)]
pub(super) struct Translations {
    pub(super) forwards: Vec<Forward>,
    /// Disjoint decisions for the flows whose source is translated.
    pub(super) sources: Vec<Decision>,
}

/// Flows that match a test, and optionally the reason why the import cannot tell whether they really match.
pub(super) type Match = (Flows, Option<Rc<str>>);

/// The context in which tests are evaluated: one class of packets, as seen by a base chain.
#[derive(Clone, Copy)]
pub(super) struct View<'v> {
    /// The set of all flows under consideration.
    pub(super) all: &'v Flows,
    pub(super) zones: &'v Zones,
    pub(super) translations: &'v Translations,
    pub(super) work: &'v Work,
    pub(super) path: Path,
    pub(super) packets: Packets,
    pub(super) hook: Hook,
    pub(super) priority: i64,
}

impl View<'_> {
    /// Restricts `matches` to the flows that satisfy all `tests`.
    pub(super) fn narrow(&self, mut matches: Vec<Match>, tests: &[Test]) -> Result<Vec<Match>, TooLarge> {
        for test in tests {
            if matches.is_empty() {
                break;
            }
            let (holding, mut common) = (self.matches(test)?, Vec::new());
            for (a, doubt) in &matches {
                for (b, further) in &holding {
                    common
                        .extend(a.and(b, self.work)?.map(|flows| (flows, doubt.clone().or(further.clone()))));
                }
            }
            matches = common;
        }
        Ok(matches)
    }

    fn matches(&self, test: &Test) -> Result<Vec<Match>, TooLarge> {
        self.work.spend(4)?;
        let is_answer = self.packets == Packets::Answers;
        // Returns true if this endpoint of the packet is the flow's server.
        let is_server = |end: &End| (*end == End::Destination) != is_answer;
        let is_untracked = self.priority <= CONNTRACK && matches!(self.hook, Hook::Prerouting | Hook::Output);
        Ok(match test {
            Test::Is(holds) => self.all_if(*holds),
            Test::Unknown(why) => vec![(self.all.clone(), Some(why.clone()))],
            Test::Not(test) => {
                let mut matches = self.matches(test)?;
                let rest = without_all(vec![self.all.clone()], matches.iter().map(|m| &m.0), self.work)?;
                matches.retain(|(_, doubt)| doubt.is_some());
                rest.into_iter().map(|flows| (flows, None)).chain(matches).collect()
            }
            Test::All(tests) => self.narrow(self.all_if(true), tests)?,
            Test::Any(tests) => {
                let (mut sure, mut doubtful) = (Vec::new(), Vec::new());
                for test in tests.iter() {
                    for (flows, doubt) in self.matches(test)? {
                        if doubt.is_none() { sure.push(flows) } else { doubtful.push((flows, doubt)) }
                    }
                }
                joined(sure, self.work)?.into_iter().map(|flows| (flows, None)).chain(doubtful).collect()
            }
            Test::Family(family) => self.only(Axis::Source, &family.addresses()),
            Test::Interface(end, name) => {
                let is_there = match end {
                    End::Source => self.hook != Hook::Output && (self.path == Path::Through || !is_answer),
                    End::Destination => !matches!(self.hook, Hook::Prerouting | Hook::Input),
                };
                self.work.spend(self.zones.interface_count() / 8)?;
                match is_there {
                    true => self
                        .only(if is_server(end) { Axis::Out } else { Axis::In }, &self.zones.matching(name)),
                    false => self.all_if(name == "*"),
                }
            }
            Test::Address(end, addresses) => match (is_server(end), self.is_outside(*end)) {
                (true, true) => self.original(Axis::Destination, addresses)?,
                (true, false) => self.server(addresses),
                (false, true) => self.outside_source(addresses)?,
                (false, false) => self.only(Axis::Source, addresses),
            },
            Test::Protocol(protocols) => self.only(Axis::Service, &numbers::whole(protocols)),
            Test::Port(end, ports) => match (is_server(end), self.is_outside(*end)) {
                (true, true) => self.original(Axis::Service, &numbers::services(WITH_PORTS, ports))?,
                (true, false) => self.only(Axis::Service, &numbers::services(WITH_PORTS, ports)),
                (false, _) => {
                    let with_ports = self.all.with(Axis::Service, &numbers::whole(&Ranges::of(WITH_PORTS)));
                    sure(with_ports.and_then(|flows| flows.with(Axis::SourcePort, ports)))
                }
            },
            Test::IcmpType(protocol, types) => {
                let fits = |(of, query, answer): &(u128, u128, u128)| {
                    of == protocol && types.contains(if is_answer { *answer } else { *query })
                };
                let queries = Ranges::of(QUERIES.into_iter().filter(fits).map(|(_, query, _)| query));
                self.only(Axis::Service, &numbers::services([*protocol], &queries))
            }
            Test::TcpFlags(holds) => {
                let segments = match self.packets {
                    Packets::First => &holds[..1],
                    Packets::Answers => &holds[1..],
                    Packets::Later => &holds[2..],
                };
                let doubt =
                    segments.contains(&false).then(|| "Tidegate rules cannot match on TCP flags".into());
                let tcp = self.all.with(Axis::Service, &numbers::whole(&Ranges::of([TCP])));
                tcp.filter(|_| segments.contains(&true)).map(|flows| (flows, doubt)).into_iter().collect()
            }
            Test::State { .. }
            | Test::Reply
            | Test::Dnat
            | Test::OriginalAddress(_)
            | Test::OriginalPort(_)
                if is_untracked =>
            {
                vec![(
                    self.all.clone(),
                    Some("the rule matches on connection state, but its chain runs before conntrack".into()),
                )]
            }
            Test::State { new, established } => {
                self.all_if(if self.packets == Packets::First { *new } else { *established })
            }
            Test::Reply => self.all_if(is_answer),
            Test::Dnat if self.packets == Packets::First && self.is_outside(End::Destination) => Vec::new(),
            Test::Dnat => self.only(Axis::Kind, &Ranges::of([TRANSLATED])),
            Test::OriginalAddress(addresses) => self.original(Axis::Destination, addresses)?,
            Test::OriginalPort(ports) => {
                self.original(Axis::Service, &numbers::services(WITH_PORTS, ports))?
            }
            Test::Local => match (self.path, self.zones.own()) {
                (Path::ToRouter, _) => self.all_if(!is_answer),
                (Path::Through, _) if !self.is_outside(End::Destination) => Vec::new(),
                (Path::Open, None) => self.only(Axis::Kind, &Ranges::of([LOCAL])),
                (_, Some(own)) => self.matches(&Test::Address(End::Destination, own))?,
                (Path::Through, None) => {
                    let translated = match is_answer {
                        true => self.translations.sources.iter().map(|d| d.flows.clone()).collect::<Vec<_>>(),
                        false => self.translations.forwards.iter().map(|f| f.after.clone()).collect(),
                    };
                    translated.into_iter().map(|flows| (flows, Some(OWN_UNKNOWN.into()))).collect()
                }
            },
        })
    }

    /// Returns true if this endpoint of a transit packet has its public address at the current hook: the
    /// destination before DNAT, or the source after SNAT. Returns false on any other path.
    fn is_outside(&self, end: End) -> bool {
        self.path == Path::Through
            && match end {
                End::Destination => self.hook == Hook::Prerouting && self.priority <= DSTNAT,
                End::Source => self.hook == Hook::Postrouting && self.priority >= SRCNAT,
            }
    }

    fn all_if(&self, holds: bool) -> Vec<Match> {
        sure(holds.then(|| self.all.clone()))
    }

    fn only(&self, axis: Axis, values: &Ranges) -> Vec<Match> {
        sure(self.all.with(axis, values))
    }

    /// Returns the flows whose server has one of these addresses. For traffic to the router, the match is
    /// uncertain unless it covers all of the router's addresses in the family.
    fn server(&self, addresses: &Ranges) -> Vec<Match> {
        if self.path != Path::ToRouter {
            return self.only(Axis::Destination, addresses);
        }
        let of_family = |family: IpFamily| {
            let told = self.zones.own().map(|own| own.and(&family.addresses())).filter(|own| !own.is_empty());
            let own = told.unwrap_or_else(|| numbers::unicast().and(&family.addresses()));
            let flows =
                self.all.with(Axis::Source, &family.addresses()).filter(|_| addresses.overlaps(&own))?;
            Some((flows, (!addresses.covers(&own)).then(|| EVERY_ADDRESS.into())))
        };
        [IpFamily::V4, IpFamily::V6].into_iter().filter_map(of_family).collect()
    }

    /// Returns the flows whose original destination address or service, before DNAT, is in `values`.
    fn original(&self, axis: Axis, values: &Ranges) -> Result<Vec<Match>, TooLarge> {
        match (self.path, axis) {
            (Path::Through, _) => {}
            (_, Axis::Destination) => return Ok(self.server(values)),
            _ => return Ok(self.only(axis, values)),
        }
        let mut matches =
            sure(self.all.with(Axis::Kind, &Ranges::of([PLAIN])).and_then(|f| f.with(axis, values)));
        let forwards = &self.translations.forwards;
        self.work.spend(forwards.len())?;
        for forward in forwards.iter().filter(|forward| forward.before[axis].overlaps(values)) {
            self.work.spend(forwards.len())?;
            let mut alike = forwards.iter().filter(|other| other.after.overlaps(&forward.after));
            let doubt = alike.find(|other| !values.covers(&other.before[axis])).map(|other| {
                let is_local = axis == Axis::Destination && !other.before[Axis::Kind].contains(PLAIN);
                if is_local { OWN_UNKNOWN } else { BEFORE_DNAT }.into()
            });
            matches.push((forward.after.clone(), doubt));
        }
        Ok(matches)
    }

    /// Returns the flows whose source address after SNAT is in `addresses`.
    fn outside_source(&self, addresses: &Ranges) -> Result<Vec<Match>, TooLarge> {
        let sources = &self.translations.sources;
        let own = self.all.with(Axis::Source, addresses).into_iter().collect();
        let untranslated = without_all(own, sources.iter().map(|source| &source.flows), self.work)?;
        let mut matches: Vec<Match> = untranslated.into_iter().map(|flows| (flows, None)).collect();
        for source in sources {
            let told = |i: u128| {
                self.zones.addresses.get(i as usize)?.iter().find(|a| numbers::to_address(**a).is_ipv4())
            };
            let outside = match source.fate {
                Fate::Snat((first, last)) => Ranges::span(first, last),
                _ => match source.flows[Axis::Out].numbers().map(told).collect::<Option<Vec<_>>>() {
                    Some(told) => Ranges::of(told.into_iter().copied()),
                    None => numbers::unicast().and(&IpFamily::V4.addresses()),
                },
            };
            if addresses.overlaps(&outside) {
                matches
                    .push((source.flows.clone(), (!addresses.covers(&outside)).then(|| OWN_UNKNOWN.into())));
            }
        }
        Ok(matches)
    }
}

fn sure(flows: Option<Flows>) -> Vec<Match> {
    flows.map(|flows| (flows, None)).into_iter().collect()
}
