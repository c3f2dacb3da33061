//! Converts the decisions of NAT chains to `[[destination_nat]]` and `[[source_nat]]` tables.
//!
//! Flows whose translation cannot be reproduced are denied, so that they neither pass untranslated nor fall
//! through to a later table.

use super::super::draft::{Draft, DraftDestinationNat, DraftNatPool, DraftSourceNat, NameBook};
use super::super::report::{Effect, ImportReport};
use super::decisions::{Decision, Fate, of_whole_zones, overlaps, reaching, taken_from_others};
use super::flows::{Axis, Flows, LOCAL, PLAIN, TRANSLATED, TooLarge, Work};
use super::matching::{Forward, OWN_UNKNOWN, Translations};
use super::numbers::{self, IpFamily, PORT_MAX, TCP, UDP};
use super::objects::Objects;
use super::ranges::Ranges;
use super::ruleset::{NatTarget, Ruleset};
use super::zones::Zones;
use tidegate_rules::{NAT_ADDRESSES_MAX, NAT_TABLES_MAX};

/// Maximum length of a list in `[[destination_nat]]`.
const LIST_MAX: usize = 64;
/// Up to this many port ranges are written as separate tables instead of one table with a port list. A list
/// requires cluster format 6, which older clusters do not accept.
const TABLES_OF_PORTS_MAX: usize = 4;
const TABLES: &str = "NAT rules than a policy can hold";
const IPV6: &str = "IPv6 NAT cannot be imported";

/// The `protocol`, `destination_port` and `port` fields of a `[[destination_nat]]` table.
type PortKeys = (Vec<String>, Vec<String>, Option<u16>);

/// Writes the NAT tables, and collects the flows that must be denied.
pub(super) struct NatWriter<'n> {
    pub(super) ruleset: &'n Ruleset,
    pub(super) zones: &'n Zones,
    pub(super) work: &'n Work,
    pub(super) names: NameBook,
    pub(super) translations: Translations,
    /// Transit flows that must be denied.
    pub(super) denied: Vec<Decision>,
    /// Flows to the router itself that must be denied.
    pub(super) denied_services: Vec<Decision>,
    /// Flows to the router's own addresses that port forwards redirect.
    pub(super) forwarded_services: Vec<Decision>,
    pub(super) pools: Vec<((u128, u128), String)>,
}

impl NatWriter<'_> {
    pub(super) fn destinations(
        &mut self,
        list: &[Decision],
        objects: &mut Objects<'_>,
        report: &mut ImportReport,
    ) -> Result<(), TooLarge> {
        let own = self.zones.own();
        let last = list.iter().rposition(|decision| matches!(decision.fate, Fate::Dnat(_)));
        let overlaps = overlaps(list);
        for (i, decision) in list.iter().enumerate() {
            self.work.at.set(decision.place);
            let is_local = !decision.flows[Axis::Kind].contains(PLAIN);
            if is_local && !decision.flows[Axis::Destination].overlaps(&numbers::unicast()) {
                continue;
            }
            let mut later = list.get(i + 1..=last.unwrap_or(0)).unwrap_or_default().iter();
            let wider = self.as_a_table_can_say(&decision.flows);
            self.work.spend(later.len())?;
            let hides = later.any(|next| matches!(next.fate, Fate::Dnat(_)) && next.flows.overlaps(&wider));
            if decision.fate == Fate::Pass && !hides {
                continue;
            }
            let is_v6 = IpFamily::of(&wider[Axis::Source]) == Some(IpFamily::V6);
            let is_exact = decision.fate.stops()
                || taken_from_others((list, &overlaps), i, &wider, self.work)?.is_empty();
            let lost = match decision.fate {
                Fate::Dnat(_) if is_v6 => Some(IPV6),
                Fate::Dnat(NatTarget { addresses: (first, last), .. }) if first != last => Some(
                    "destination NAT to more than one server is not supported; matching traffic is denied",
                ),
                Fate::Dnat(NatTarget { addresses: (server, _), .. })
                    if !numbers::unicast().contains(server)
                        || own.as_ref().is_some_and(|own| own.contains(server)) =>
                {
                    Some(
                        "redirecting traffic to the node itself is not supported; matching traffic is denied",
                    )
                }
                Fate::Dnat(NatTarget { addresses: (server, _), .. })
                    if !numbers::to_address(server).is_ipv4() =>
                {
                    Some(IPV6)
                }
                Fate::Dnat(to) if port_keys(&wider, to.ports).is_none() => Some(
                    "the import can convert a port mapping only if it maps at most 64 TCP or UDP ports to a \
                     single port; matching traffic is denied",
                ),
                _ if !is_exact && is_local && wider[Axis::Kind].contains(PLAIN) => Some(OWN_UNKNOWN),
                _ if !is_exact => Some(
                    "Tidegate's destination NAT can match only on zone, addresses, protocol and destination \
                     port, but this rule has other conditions; matching traffic is denied",
                ),
                _ => None,
            };
            if let (Fate::Dnat(to), None) = (decision.fate, lost) {
                self.forward(decision.place, &wider, Some(to), objects)?;
                self.remember(&wider, to);
                for flows in reaching(list, i, wider, self.work)? {
                    self.forwarded_services
                        .extend(self.as_services(&flows).map(|flows| decision.about(flows)));
                }
                continue;
            }
            if hides && !is_v6 {
                self.forward(decision.place, &wider, None, objects)?;
            }
            if lost.is_none() && !decision.fate.stops() {
                continue;
            }
            // If a `keep` table was written to exempt these flows from later port forwards, it covers the
            // widened flows. None of them is translated, so all must be denied.
            let flows = if hides && !is_v6 { wider } else { decision.flows.clone() };
            let is_wider = flows != decision.flows;
            let why = decision.doubt.as_deref().or(lost).or(is_wider.then_some(
                "this rule blocks some of the traffic to a port forward. Tidegate cannot check all of the \
                 rule's conditions, so it blocks more traffic than the original rule did",
            ));
            self.name_denial(decision, why, report);
            for flows in reaching(list, i, flows, self.work)? {
                let denial = |flows| Decision {
                    fate: Fate::Deny,
                    doubt: why.map(Into::into),
                    ..decision.about(flows)
                };
                if flows[Axis::Kind].contains(PLAIN) {
                    self.denied.extend(flows.replaced(Axis::Kind, Ranges::of([PLAIN])).map(denial));
                }
                self.denied_services.extend(self.as_services(&flows).map(denial));
            }
        }
        Ok(())
    }

    pub(super) fn sources(
        &mut self,
        list: &[Decision],
        all: &Flows,
        objects: &mut Objects<'_>,
        report: &mut ImportReport,
    ) -> Result<(), TooLarge> {
        let translates = |decision: &Decision| matches!(decision.fate, Fate::Snat(_) | Fate::Masquerade);
        let overlaps = overlaps(list);
        for (i, decision) in list.iter().enumerate() {
            self.work.at.set(decision.place);
            self.work.spend(list.len() - i)?;
            let hides =
                list[i + 1..].iter().any(|next| translates(next) && next.flows.overlaps(&decision.flows));
            if decision.fate == Fate::Pass && !hides {
                continue;
            }
            let wider = [Axis::Kind, Axis::Service, Axis::SourcePort]
                .into_iter()
                .fold(of_whole_zones(&decision.flows, self.zones), |flows, axis| {
                    flows.replaced(axis, all[axis].clone()).unwrap_or(flows)
                });
            let is_v6 = IpFamily::of(&wider[Axis::Source]) == Some(IpFamily::V6);
            let address = match decision.fate {
                Fate::Pass if is_v6 => continue,
                fate if fate.stops() => Err(decision.doubt.as_deref()),
                _ if is_v6 => Err(Some(IPV6)),
                _ if !taken_from_others((list, &overlaps), i, &wider, self.work)?.is_empty() => Err(Some(
                    "Tidegate's source NAT can match only on zones and addresses, but this rule has other \
                     conditions; matching traffic is denied",
                )),
                Fate::Snat(addresses) => self.outside(addresses, &wider, objects).map_err(Some),
                Fate::Masquerade => Ok("interface".to_owned()),
                _ => Ok("keep".to_owned()),
            };
            let reached = reaching(list, i, decision.flows.clone(), self.work)?;
            let address = match address {
                Ok(address) => address,
                Err(why) => {
                    self.name_denial(decision, why, report);
                    let denial = |flows| Decision {
                        fate: Fate::Deny,
                        doubt: why.map(Into::into),
                        ..decision.about(flows)
                    };
                    self.denied.extend(reached.into_iter().map(denial));
                    continue;
                }
            };
            if translates(decision) {
                self.translations.sources.extend(reached.into_iter().map(|flows| decision.about(flows)));
            }
            let source = v4_list(&wider[Axis::Source], objects)?;
            let destination = v4_list(&wider[Axis::Destination], objects)?;
            for from in self.zones.names(&wider[Axis::In]) {
                for to in self.zones.names(&wider[Axis::Out]) {
                    let (source, destination, address) =
                        (source.clone(), destination.clone(), address.clone());
                    let name = self.name(decision.place, objects.draft.source_nat.len())?;
                    let table = DraftSourceNat { name, from: from.clone(), to, source, destination, address };
                    objects.draft.source_nat.push(table);
                }
            }
        }
        Ok(())
    }

    /// Appends a no-op table that uses `interface` if a public NAT address may be one of the router's own. A
    /// node translates its interface addresses only if some table uses `interface`.
    pub(super) fn share_interfaces(&mut self, objects: &mut Objects<'_>) -> Result<(), TooLarge> {
        let own = self.zones.own().unwrap_or_else(numbers::unicast);
        let is_own = self.pools.iter().any(|((first, last), _)| own.overlaps(&Ranges::span(*first, *last)))
            || self
                .translations
                .forwards
                .iter()
                .any(|forward| own.overlaps(&forward.before[Axis::Destination]));
        if !is_own || says_interface(&objects.draft) {
            return Ok(());
        }
        if objects.draft.destination_nat.len() >= NAT_TABLES_MAX {
            return Err(TooLarge { at: self.work.at.get(), of: TABLES });
        }
        objects.draft.destination_nat.push(DraftDestinationNat {
            name: self.names.name("own-addresses", |_| true),
            from: "any".to_owned(),
            destination: vec!["interface".to_owned()],
            address: "keep".to_owned(),
            ..Default::default()
        });
        Ok(())
    }

    /// Returns the flows that may be addressed to the router, widened to all destinations because zone
    /// services do not match on the destination address.
    fn as_services(&self, flows: &Flows) -> Option<Flows> {
        let own = self.zones.own().unwrap_or_else(numbers::unicast);
        let flows = flows.with(Axis::Kind, &Ranges::of([LOCAL]))?.with(Axis::Destination, &own)?;
        flows
            .replaced(Axis::Kind, Ranges::of([PLAIN]))?
            .replaced(Axis::Destination, Ranges::span(0, u128::MAX))
    }

    fn name_denial(&self, decision: &Decision, why: Option<&str>, report: &mut ImportReport) {
        if let Some(why) = why {
            report.finding(
                decision.place,
                why,
                Effect::DeniesInstead,
                Some(self.ruleset.name(decision.place)),
            );
        }
    }

    /// Allocates a name for the next NAT table. `tables` is the current number of tables. Fails if the limit
    /// is reached.
    fn name(&mut self, place: u32, tables: usize) -> Result<String, TooLarge> {
        if tables >= NAT_TABLES_MAX {
            return Err(TooLarge { at: place, of: TABLES });
        }
        Ok(self.ruleset.allocate_name(place, &mut self.names))
    }

    /// Returns the smallest superset of `flows` that a `[[destination_nat]]` table can match.
    fn as_a_table_can_say(&self, flows: &Flows) -> Flows {
        let services = &flows[Axis::Service];
        let of_others = numbers::by_protocol(services).into_iter().map(|(protocol, _)| protocol);
        let of_others = Ranges::of(of_others.filter(|protocol| !matches!(*protocol, TCP | UDP)));
        let is_local = !flows[Axis::Kind].contains(PLAIN);
        let is_anywhere = flows[Axis::Destination].covers(&numbers::unicast().and(&IpFamily::V4.addresses()));
        let kinds = if is_local && is_anywhere { vec![LOCAL] } else { vec![PLAIN, LOCAL] };
        let wider = [
            (Axis::Service, services.or(&numbers::whole(&of_others).and(&numbers::all_services()))),
            (Axis::SourcePort, Ranges::span(0, PORT_MAX)),
            (Axis::Kind, Ranges::of(kinds)),
        ];
        let widen = |flows: Flows, (axis, values)| flows.replaced(axis, values).unwrap_or(flows);
        wider.into_iter().fold(of_whole_zones(flows, self.zones), widen)
    }

    /// Writes the `[[destination_nat]]` tables that translate `flows` to `to`, or `keep` tables if `to` is
    /// `None`.
    fn forward(
        &mut self,
        place: u32,
        flows: &Flows,
        to: Option<NatTarget>,
        objects: &mut Objects<'_>,
    ) -> Result<(), TooLarge> {
        let v4 = IpFamily::V4.addresses();
        let named = flows[Axis::Destination].and(&v4);
        let destination = match flows[Axis::Kind].contains(PLAIN) {
            _ if named.is_empty() => return Ok(()),
            false => vec!["interface".to_owned()],
            true if named == v4 => vec!["any".to_owned()],
            true => numbers::prefixes(&named),
        };
        let source = v4_list(&flows[Axis::Source], objects)?;
        let address = to.map_or("keep".to_owned(), |to| numbers::to_address(to.addresses.0).to_string());
        for (protocol, destination_port, port) in
            port_keys(flows, to.and_then(|to| to.ports)).unwrap_or_default()
        {
            for from in self.zones.names(&flows[Axis::In]) {
                let name = self.name(place, objects.draft.destination_nat.len())?;
                objects.draft.destination_nat.push(DraftDestinationNat {
                    name,
                    from,
                    source: source.clone(),
                    destination: destination.clone(),
                    protocol: protocol.clone(),
                    destination_port: destination_port.clone(),
                    address: address.clone(),
                    port,
                });
            }
        }
        Ok(())
    }

    /// Records a port forward with its translated flows, which are the flows that filter rules see.
    fn remember(&mut self, before: &Flows, to: NatTarget) {
        let services = match to.ports {
            Some((port, last)) if port == last => {
                let protocols = numbers::by_protocol(&before[Axis::Service]).into_iter().map(|(p, _)| p);
                numbers::services(protocols, &Ranges::of([port]))
            }
            _ => before[Axis::Service].clone(),
        };
        let after = before.replaced(Axis::Kind, Ranges::of([TRANSLATED]));
        let after = after.and_then(|flows| flows.replaced(Axis::Destination, Ranges::of([to.addresses.0])));
        let after = after.and_then(|flows| flows.replaced(Axis::Service, services));
        self.translations.forwards.extend(after.map(|after| Forward { before: before.clone(), after }));
    }

    /// Returns the `address` value of a `[[source_nat]]` table for a range of public addresses, and writes a
    /// pool if needed.
    fn outside(
        &mut self,
        (first, last): (u128, u128),
        flows: &Flows,
        objects: &mut Objects<'_>,
    ) -> Result<String, &'static str> {
        let primary = |i: u128| {
            let own = self.zones.addresses.get(i as usize)?;
            own.iter().copied().find(|address| numbers::to_address(*address).is_ipv4())
        };
        if first == last && flows[Axis::Out].numbers().all(|i| primary(i) == Some(first)) {
            return Ok("interface".to_owned());
        }
        if let Some((_, name)) = self.pools.iter().find(|(addresses, _)| *addresses == (first, last)) {
            return Ok(name.clone());
        }
        let addresses = Ranges::span(first, last);
        if IpFamily::of(&addresses) != Some(IpFamily::V4) || addresses.is_empty() {
            return Err(IPV6);
        }
        let taken: u128 = self.pools.iter().map(|((first, last), _)| last - first + 1).sum();
        if self.pools.iter().any(|((a, b), _)| *a <= last && first <= *b)
            || taken + last - first >= NAT_ADDRESSES_MAX as u128
        {
            return Err(
                "this rule's public addresses overlap another NAT pool, or exceed the limit of 65536 \
                 addresses for all pools; matching traffic is denied",
            );
        }
        let name = self.names.name(&format!("pool-{}", numbers::to_address(first)), |_| true);
        let pool =
            DraftNatPool { name: name.clone(), addresses: numbers::prefixes(&addresses), full_cone: false };
        objects.draft.nat_pool.push(pool);
        self.pools.push(((first, last), name.clone()));
        Ok(name)
    }
}

/// Returns true if any NAT table uses the address keyword `interface`, which a cluster rejects.
pub(super) fn says_interface(draft: &Draft) -> bool {
    let sources = draft.source_nat.iter().map(|table| &table.address);
    sources
        .chain(draft.destination_nat.iter().flat_map(|table| &table.destination))
        .any(|word| word == "interface")
}

/// Returns the address list for the IPv4 part of `addresses`. The list is empty if it covers all of IPv4.
fn v4_list(addresses: &Ranges, objects: &mut Objects<'_>) -> Result<Vec<String>, TooLarge> {
    let v4 = IpFamily::V4.addresses();
    if addresses.covers(&v4) { Ok(Vec::new()) } else { objects.addresses(&addresses.and(&v4)) }
}

/// Returns the protocol and port fields of the tables that match the services of `flows` and translate them
/// to the port range `to`. Returns `None` if the mapping cannot be expressed.
fn port_keys(flows: &Flows, to: Option<(u128, u128)>) -> Option<Vec<PortKeys>> {
    if to.is_none() && flows[Axis::Service].covers(&numbers::all_services()) {
        return Some(vec![PortKeys::default()]);
    }
    let (mut keys, mut whole) = (Vec::new(), Vec::new());
    for (protocol, ports) in numbers::by_protocol(&flows[Axis::Service]) {
        let name = match protocol {
            TCP => "tcp".to_owned(),
            UDP => "udp".to_owned(),
            _ if to.is_some() => return None,
            _ => protocol.to_string(),
        };
        // The kernel keeps the port if it is within the target range, and otherwise chooses a port from that
        // range.
        let changed = to.filter(|(first, last)| !Ranges::span(*first, *last).covers(&ports));
        match changed {
            Some((port, last)) if port == last && port > 0 && ports.numbers().nth(LIST_MAX).is_none() => {
                keys.extend(
                    ports
                        .numbers()
                        .map(|from| (vec![name.clone()], vec![from.to_string()], Some(port as u16))),
                );
            }
            Some(_) => return None,
            None if !matches!(protocol, TCP | UDP) || ports.iter().eq([(0, PORT_MAX)]) => whole.push(name),
            None => {
                let texts: Vec<_> = ports.iter().map(numbers::port_text).collect();
                let each = if texts.len() <= TABLES_OF_PORTS_MAX { 1 } else { LIST_MAX };
                keys.extend(texts.chunks(each).map(|ports| (vec![name.clone()], ports.to_vec(), None)));
            }
        }
    }
    keys.extend(whole.chunks(LIST_MAX).map(|protocols| (protocols.to_vec(), Vec::new(), None)));
    Some(keys)
}
