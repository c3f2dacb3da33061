//! Converts static NAT.
//!
//! A Junos rule applies only to the zones of its rule set. `[[static_nat]]` translates inbound flows from all
//! zones, takes precedence over other NAT tables, and has no match conditions. If this makes a difference,
//! the rule is converted to destination NAT and source NAT instead.

use super::super::super::ImportRefusal;
use super::super::super::draft::{DraftRule, DraftStaticNat, NameBook};
use super::super::prefixes::parse;
use super::destination::{Forward, Server, ServerPort};
use super::flows::{Addresses, Flows, has_zone};
use super::pools::Pool;
use super::rules::{NatKind, NatRule};
use super::source::{Leaving, NewSource};
use super::values::{self, overlap, short, size};
use super::{NatWriter, Unsaid, guard, has_room};
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use tidegate_rules::{NAT_ADDRESSES_MAX, PrefixMap};

/// Maximum number of hosts in a rule that is expanded per host. Each host needs two tables and a pool.
const HOSTS_MAX: usize = 16;
/// Maximum number of static NAT rules that are checked for address conflicts with all other rules. Later
/// rules never become `[[static_nat]]` tables. The value exceeds the number of tables that a policy can have.
const COMPARED_MAX: usize = 1024;

/// A static NAT rule, with its internal prefix if that is known.
struct Mapping {
    rule: NatRule,
    inside: Option<IpNet>,
    /// The public prefix and the port translation.
    outside: Result<(IpNet, ServerPort), Unsaid>,
}

impl Mapping {
    /// Returns the public and internal prefixes if the rule is supported and has no source or service
    /// conditions.
    fn plain(&self) -> Option<(IpNet, IpNet)> {
        let is_plain = self.rule.flows.source.is_all() && self.rule.flows.services.is_empty();
        Some((self.outside.as_ref().ok()?.0, self.inside?)).filter(|_| is_plain)
    }

    fn has_inside(&self, net: IpNet) -> bool {
        overlap(self.inside.as_slice(), &[net])
    }

    fn has_outside(&self, net: IpNet) -> bool {
        overlap(&self.rule.flows.destination.nets, &[net])
    }
}

impl NatWriter<'_, '_, '_, '_> {
    /// Writes the `[[static_nat]]` tables. Returns the remaining rules as destination NAT rules and source
    /// NAT rules.
    pub(super) fn statics(
        &mut self,
        rules: Vec<NatRule>,
        forwards: &[Forward],
        sources: &[Leaving],
    ) -> Result<(Vec<Forward>, Vec<Leaving>), ImportRefusal> {
        let all = joined(rules.into_iter().map(|rule| self.mapping(rule)).collect());
        let (mut inward, mut outward, mut written) = (Vec::new(), Vec::new(), Vec::new());
        let (mut names, mut left) = (NameBook::default(), NAT_ADDRESSES_MAX);
        for (place, one) in all.iter().enumerate() {
            let prefixes = one.outside.clone().and_then(|_| {
                let (outside, inside) = one.plain().ok_or_else(|| {
                    format!(
                        "it has a source, protocol or port condition. The import supports these conditions \
                         only for IPv4 rules with up to {HOSTS_MAX} addresses"
                    )
                })?;
                has_room(if place < COMPARED_MAX { written.len() + 1 } else { place })?;
                self.fits_a_table(one, (outside, inside), &all, (forwards, sources))?;
                if let IpNet::V4(_) = outside {
                    let rest = left.checked_sub(size(outside));
                    left = rest.ok_or(format!(
                        "it exceeds Tidegate's limit of {NAT_ADDRESSES_MAX} static NAT addresses"
                    ))?;
                }
                Ok((outside, inside))
            });
            match prefixes {
                Ok((outside, inside)) => {
                    self.static_table(&one.rule, (outside, inside), &mut names);
                    written.push((&one.rule, inside));
                }
                Err(why) => self.host_by_host(one, why, &mut inward, &mut outward),
            }
        }
        self.close_other_zones(&written)?;
        Ok((inward, outward))
    }

    fn mapping(&mut self, rule: NatRule) -> Mapping {
        let inside = self.inside(&rule);
        let outside = rule.exact_action().and_then(|action| {
            let (inside, tree) = (inside.clone()?, self.tree);
            let [outside] = rule.flows.destination.nets[..] else {
                return Err("the rule's destination is not a single prefix".to_owned());
            };
            match (outside, inside, tree.word(action).starts_with("nptv6")) {
                (IpNet::V4(_), IpNet::V4(_), false) if outside.prefix_len() == inside.prefix_len() => {}
                (IpNet::V6(outside), IpNet::V6(inside), true)
                    if PrefixMap::new(inside, outside).is_some() => {}
                (IpNet::V4(_), IpNet::V4(_), false) => {
                    return Err("the public and internal prefixes have different lengths".to_owned());
                }
                _ => {
                    return Err("for IPv6, Tidegate supports only `nptv6-prefix`, with two prefixes of the \
                        same length (/64 or shorter)"
                        .to_owned());
                }
            }
            let mapped =
                tree.at(action, &["mapped-port"]).map(|id| values::words(tree, id)).unwrap_or_default();
            let named = rule.flows.services.iter().flat_map(|service| service.ports.iter().copied());
            let port = match (values::ports(&mapped).as_deref(), &named.collect::<Vec<_>>()[..]) {
                (Some([]), _) => ServerPort::Same,
                (Some([(first @ 1.., last)]), [(a, b)]) if last - first == b - a => ServerPort::From(*first),
                _ => {
                    return Err(
                        "`mapped-port` and `destination-port` must be two valid port ranges of the same \
                         size"
                            .to_owned(),
                    );
                }
            };
            self.tell_instance(&rule, action);
            Ok((outside, port))
        });
        Mapping { rule, inside: inside.ok(), outside }
    }

    /// Returns the internal prefix of a rule.
    fn inside(&mut self, rule: &NatRule) -> Result<IpNet, Unsaid> {
        let (tree, action) = (self.tree, rule.action.clone()?);
        let said = tree.said(action, &[]).map(|id| tree.word(id));
        let said: Vec<&str> =
            said.filter(|word| !["mapped-port", "routing-instance"].contains(word)).collect();
        match (tree.word(action), &said[..]) {
            ("prefix" | "nptv6-prefix", [text]) => parse(text).ok_or(format!("{text} is not a valid prefix")),
            ("prefix-name" | "nptv6-prefix-name", [name]) => match self.out.books.prefixes(name)?[..] {
                [one] => Ok(one),
                _ => Err(format!("address {name} is not a single prefix")),
            },
            (other, _) => Err(format!("`static-nat {other}` is not supported")),
        }
    }

    /// Checks that a `[[static_nat]]` table would behave like the Junos rule, and returns the reason if not.
    fn fits_a_table(
        &self,
        one: &Mapping,
        (outside, inside): (IpNet, IpNet),
        all: &[Mapping],
        (forwards, sources): (&[Forward], &[Leaving]),
    ) -> Result<(), Unsaid> {
        let zones = &one.rule.flows.from;
        let is_v6 = matches!(outside, IpNet::V6(_));
        let clashes = |other: &Mapping| match is_v6 {
            // A multihomed network may map one internal prefix to a different public prefix in each zone.
            true => {
                let is_same_zone =
                    other.rule.flows.from.iter().any(|zone| zone == "any" || has_zone(zones, zone));
                other.has_inside(outside)
                    || other.has_outside(inside)
                    || is_same_zone && other.has_inside(inside)
            }
            false => other.has_inside(inside),
        };
        let mut others = all.iter().filter(|other| other.rule.id != one.rule.id);
        if is_v6 && one.has_inside(outside)
            || others.any(|other| other.has_outside(outside) || clashes(other))
        {
            return Err("it uses an address that static NAT already uses, in this rule or another".to_owned());
        }
        if is_v6 {
            return Ok(());
        }
        let is_in_the_way = |(rule, server): &Forward| {
            let leads_there =
                matches!(server, Ok(Some(to)) if inside.contains(&IpNet::V4(to.address.into())));
            (leads_there || overlap(&rule.flows.destination.nets, &[outside]))
                && !rule.flows.from.iter().all(|zone| has_zone(zones, zone))
        };
        if forwards.iter().any(is_in_the_way) {
            return Err("its addresses are also used for destination NAT in another zone".to_owned());
        }
        let is_given_out = |(rule, source): &Leaving| match source {
            Ok(NewSource::Pool(pool)) => overlap(&pool.nets, &[outside]),
            Ok(NewSource::Interface) => {
                let mut units = rule.flows.to.iter().flat_map(|zone| self.units.of_zone(zone));
                units.any(|(_, unit)| {
                    unit.addresses.first().is_some_and(|a| outside.contains(&IpNet::V4((*a).into())))
                })
            }
            _ => false,
        };
        if sources.iter().any(is_given_out) {
            return Err("its public addresses are also used for source NAT".to_owned());
        }
        match zones.len() > 1 && !self.is_every_zone(zones) && size(outside) <= HOSTS_MAX {
            true => Err("it applies to several zones, but static NAT in Tidegate applies to one zone or to \
                all zones"
                .to_owned()),
            false => Ok(()),
        }
    }

    fn is_every_zone(&self, zones: &[String]) -> bool {
        self.out.zones.keys().all(|zone| has_zone(zones, zone))
    }

    fn static_table(&mut self, rule: &NatRule, (outside, inside): (IpNet, IpNet), names: &mut NameBook) {
        let zone = match &rule.flows.from[..] {
            [one] => one.clone(),
            all if self.is_every_zone(all) => "any".to_owned(),
            all => {
                let answered = all.iter().find(|zone| self.answers.is_in_zone(outside, zone));
                let zone = answered.or(all.first()).cloned().unwrap_or_default();
                self.differs(
                    rule,
                    rule.id,
                    &format!(
                        "Junos applied this rule to several zones. In Tidegate, outbound flows get the \
                         static public address only when they go to zone {zone}. Flows to other zones use \
                         the source NAT rules"
                    ),
                );
                zone
            }
        };
        let (name, zone) = (names.name(&rule.name, |_| true), self.out.zone(&zone));
        let table = DraftStaticNat { name, zone, outside: short(outside), inside: short(inside) };
        self.out.draft.static_nat.push(table);
        self.answers.given_out(&[outside]);
    }

    /// Expands a rule that cannot be a `[[static_nat]]` table to a destination NAT rule for each host, plus a
    /// source NAT rule unless the rule matches on services. If the rule is unsupported, is not IPv4 or has
    /// more than [`HOSTS_MAX`] hosts, it is skipped with the reason `why`.
    fn host_by_host(
        &mut self,
        one: &Mapping,
        why: Unsaid,
        inward: &mut Vec<Forward>,
        outward: &mut Vec<Leaving>,
    ) {
        let rule = &one.rule;
        let has_ports = !rule.flows.services.is_empty();
        let back = |hosts: IpNet| NatRule {
            flows: Flows {
                from: vec!["any".to_owned()],
                to: rule.flows.from.clone(),
                source: Addresses::of(&[hosts]),
                destination: rule.flows.source.clone(),
                services: Vec::new(),
            },
            ..rule.clone()
        };
        let (outside, inside, port) = match (&one.outside, one.inside) {
            (Ok((IpNet::V4(outside), port)), Some(IpNet::V4(inside))) if size(inside.into()) <= HOSTS_MAX => {
                (*outside, inside, *port)
            }
            (_, inside) => {
                inward.push((rule.clone(), Err(why.clone())));
                return outward.extend(inside.filter(|_| !has_ports).map(|hosts| (back(hosts), Err(why))));
            }
        };
        if has_ports {
            let what = "only inbound connections use the mapped port. The server's outbound connections use \
                ordinary source NAT";
            self.differs(rule, rule.id, what);
        }
        for (seen, own) in hosts(outside).zip(hosts(inside)) {
            let seen = IpNet::V4(seen.into());
            let flows = Flows { destination: Addresses::of(&[seen]), ..rule.flows.clone() };
            inward.push((NatRule { flows, ..rule.clone() }, Ok(Some(Server { address: own, port }))));
            if !has_ports {
                let pool = Pool { name: rule.name.clone(), nets: vec![seen], full_cone: false };
                outward.push((back(IpNet::V4(own.into())), Ok(NewSource::Pool(pool))));
            }
        }
    }

    /// Denies flows that `[[static_nat]]` would translate from zones in which the Junos rule did not apply.
    /// Internal hosts that a zone reaches through another `[[static_nat]]` table are exempt.
    fn close_other_zones(&mut self, written: &[(&NatRule, IpNet)]) -> Result<(), ImportRefusal> {
        let mut closed = Vec::new();
        for zone in self.out.zones.keys().cloned().collect::<Vec<_>>() {
            let (its, others): (Vec<_>, Vec<_>) =
                written.iter().partition(|(rule, _)| has_zone(&rule.flows.from, &zone));
            let is_reached =
                |hosts: IpNet| its.iter().any(|(_, own): &&(_, IpNet)| overlap(&[*own], &[hosts]));
            let hosts: Vec<IpNet> =
                others.iter().map(|(_, hosts)| *hosts).filter(|hosts| !is_reached(*hosts)).collect();
            let (Some((first, _)), false) = (others.first(), hosts.is_empty()) else { continue };
            let flows = Flows {
                from: vec![zone.clone()],
                to: vec!["any".to_owned()],
                source: Addresses::any(),
                destination: Addresses::of(&hosts),
                services: Vec::new(),
            };
            let like = DraftRule {
                translated: true,
                ..guard(
                    NatKind::Static,
                    "on Junos, this zone could not reach the internal hosts at their public addresses. \
                     This rule keeps that access blocked",
                )
            };
            if self.deny(("static-nat", self.tree.line(first.id)), &flows, like)? {
                closed.push(zone);
            }
        }
        if !closed.is_empty() {
            self.remark(format!(
                "In Tidegate, [[static_nat]] applies to traffic from every zone. The Junos rule sets cover \
                 fewer zones, so deny rules named `static-nat` were added. They block access to the public \
                 addresses from these zones: {}",
                closed.join(", ")
            ));
        }
        Ok(())
    }
}

/// Merges rules that have the same mapping for different zones and no source or service conditions.
fn joined(all: Vec<Mapping>) -> Vec<Mapping> {
    let mut joined: Vec<Mapping> = Vec::new();
    let mut places: BTreeMap<(IpNet, IpNet), usize> = BTreeMap::new();
    for one in all {
        let Some((outside, inside)) = one.plain() else {
            joined.push(one);
            continue;
        };
        // Merging moves this rule ahead of the intervening rules, so none of them may overlap it.
        let is_free =
            |at: &usize| !joined[at + 1..].iter().any(|it| it.has_outside(outside) || it.has_inside(inside));
        match places.get(&(outside, inside)).copied().filter(is_free) {
            Some(at) => {
                let first = &mut joined[at].rule;
                let more: Vec<_> = one
                    .rule
                    .flows
                    .from
                    .into_iter()
                    .filter(|zone| !has_zone(&first.flows.from, zone))
                    .collect();
                first.flows.from.extend(more);
                first.label = format!("{}, {}", first.label, one.rule.label);
            }
            None => {
                places.insert((outside, inside), joined.len());
                joined.push(one);
            }
        }
    }
    joined
}

/// Returns all addresses of a prefix, including the network and broadcast addresses.
fn hosts(net: Ipv4Net) -> impl Iterator<Item = Ipv4Addr> {
    (net.network().to_bits()..=net.broadcast().to_bits()).map(Ipv4Addr::from_bits)
}
