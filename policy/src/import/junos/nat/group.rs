//! Converts the interface and `proxy-arp` addresses that NAT uses to virtual addresses of a redundancy group.

use super::super::super::draft::{DraftGroup, NameBook};
use super::super::super::report::Effect;
use super::super::interfaces::{Units, full_name};
use super::super::policies::RuleWriter;
use super::super::tree::{Id, WordTree};
use super::flows::has_zone;
use super::values::{self, size};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use tidegate_rules::{ADDRESSES_MAX, NAT_ADDRESSES_MAX};

/// An address for which the Junos device answers ARP.
#[derive(Debug)]
struct Answer {
    /// The logical interface that has the address. `zone` is the zone of that interface.
    unit: String,
    zone: Option<String>,
    usage: Usage,
}

/// Describes how NAT rules use an address. The redundancy group's addresses are sorted in this order, so that
/// the address for source NAT with `address = "group"` comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Usage {
    Shared,
    Used,
    Unused,
}

/// All addresses for which the Junos device answers ARP.
#[derive(Debug, Default)]
pub(super) struct Answers {
    all: BTreeMap<Ipv4Addr, Answer>,
    /// Each `proxy-arp` statement with its IPv4 addresses. Invalid addresses are omitted, and so are prefixes
    /// that would take the total above `NAT_ADDRESSES_MAX`.
    proxies: Vec<(Id, Vec<Ipv4Addr>)>,
    /// Source line of `security nat`.
    line: u32,
}

impl Answers {
    pub(super) fn new(tree: &WordTree<'_>, nat: Id, units: &Units<'_>) -> Self {
        let mut answers = Answers { line: tree.line(nat), ..Answers::default() };
        for (name, unit) in units.all() {
            unit.addresses
                .iter()
                .chain(&unit.virtual_addresses)
                .for_each(|own| answers.add(*own, name, unit.zone));
        }
        let mut left = NAT_ADDRESSES_MAX;
        for interface in tree.said(nat, &["proxy-arp", "interface"]) {
            let name = full_name(tree.word(interface));
            for said in tree.said(interface, &["address"]) {
                let words = [vec![tree.word(said)], values::words(tree, said)].concat();
                let mut addresses = Vec::new();
                for net in values::addresses(&words).unwrap_or_default() {
                    let (IpNet::V4(v4), Some(rest)) = (net, left.checked_sub(size(net))) else { continue };
                    left = rest;
                    addresses
                        .extend((v4.network().to_bits()..=v4.broadcast().to_bits()).map(Ipv4Addr::from_bits));
                }
                addresses.iter().for_each(|address| answers.add(*address, &name, units.zone_of(&name)));
                answers.proxies.push((said, addresses));
            }
        }
        answers
    }

    fn add(&mut self, address: Ipv4Addr, unit: &str, zone: Option<&str>) {
        let answer = || Answer { unit: unit.to_owned(), zone: zone.map(str::to_owned), usage: Usage::Unused };
        self.all.entry(address).or_insert_with(answer);
    }

    /// Returns true if the device answers ARP for every address in the prefix.
    pub(super) fn is_own(&self, net: IpNet) -> bool {
        bounds(net).is_some_and(|all| self.all.range(all).count() == size(net))
    }

    /// Returns true if the device answers ARP in `zone` for any address in the prefix.
    pub(super) fn is_in_zone(&self, net: IpNet, zone: &str) -> bool {
        bounds(net)
            .is_some_and(|all| self.all.range(all).any(|(_, answer)| answer.zone.as_deref() == Some(zone)))
    }

    /// Marks the firewall's addresses in `nets` as used for destination NAT from `zones`. If a prefix also
    /// covers addresses that are not the firewall's own, the firewall's addresses in other zones are not
    /// marked.
    pub(super) fn named_by(&mut self, zones: &[String], nets: &[IpNet]) {
        for net in nets {
            let is_own = self.is_own(*net);
            self.mark(*net, |answer| is_own || answer.zone.as_ref().is_none_or(|zone| has_zone(zones, zone)));
        }
    }

    /// Marks addresses as used for source or static NAT.
    pub(super) fn given_out(&mut self, nets: &[IpNet]) {
        nets.iter().for_each(|net| self.mark(*net, |_| true));
    }

    /// Marks the address that `address = "group"` must translate to.
    pub(super) fn shared(&mut self, address: Ipv4Addr) {
        self.all.entry(address).and_modify(|answer| answer.usage = Usage::Shared);
    }

    fn mark(&mut self, net: IpNet, is_meant: impl Fn(&Answer) -> bool) {
        let Some(all) = bounds(net) else { return };
        for (_, answer) in self.all.range_mut(all).filter(|(_, answer)| is_meant(answer)) {
            answer.usage = answer.usage.min(Usage::Used);
        }
    }

    /// Writes the redundancy group, listing each used address once under its interface.
    pub(super) fn write(self, out: &mut RuleWriter<'_, '_, '_>) {
        self.tell_unused(out);
        let mut used: Vec<_> = self.all.iter().filter(|(_, answer)| answer.usage != Usage::Unused).collect();
        used.sort_by_key(|(_, answer)| answer.usage);
        if let Some((first, _)) = used.get(ADDRESSES_MAX) {
            let said = format!(
                "redundancy groups can have at most {ADDRESSES_MAX} virtual addresses, so the import skips \
                 {} of the addresses (starting at {first}). No node answers ARP for a skipped address. \
                 Route those addresses to the nodes",
                used.len() - ADDRESSES_MAX
            );
            out.report.finding(self.line, &said, Effect::Missing, None);
            used.truncate(ADDRESSES_MAX);
        }
        let units: BTreeSet<_> = used.iter().map(|(_, answer)| (&answer.unit, &answer.zone)).collect();
        let (mut names, mut addresses) = (NameBook::default(), BTreeMap::new());
        for (unit, zone) in &units {
            let wanted = match zone {
                Some(zone) if units.iter().filter(|(_, its)| its.as_ref() == Some(zone)).count() == 1 => {
                    out.zone(zone)
                }
                _ => (*unit).clone(),
            };
            let its = used
                .iter()
                .filter(|(_, answer)| answer.unit == **unit)
                .map(|(address, _)| address.to_string());
            addresses.insert(names.name(&wanted.replace('.', "_"), |_| true), its.collect());
        }
        if addresses.is_empty() {
            return;
        }
        let said = "The public NAT addresses were imported as virtual addresses of a [[group]]. The import \
            had to guess the interface names in the group's `addresses` table. Replace each name with the \
            matching [[port]] name from node.toml";
        out.report.remarks.push(said.to_owned());
        out.draft.group.push(DraftGroup { id: 1, addresses });
    }

    /// Reports `proxy-arp` addresses that no NAT rule uses. Packets to a virtual address terminate at the
    /// firewall, so a redundancy group cannot do proxy ARP for hosts behind it.
    fn tell_unused(&self, out: &mut RuleWriter<'_, '_, '_>) {
        let is_unused =
            |address: &&Ipv4Addr| self.all.get(address).is_none_or(|it| it.usage == Usage::Unused);
        for (said, addresses) in &self.proxies {
            let (line, unused) = (out.tree.line(*said), addresses.iter().filter(is_unused).count());
            if unused == addresses.len() {
                let what = "these `proxy-arp` addresses are skipped because no imported NAT rule uses them; \
                     no node answers ARP for them";
                out.report.finding(line, what, Effect::Missing, None);
                out.judged.push((*said, what.to_owned()));
            } else if unused > 0 {
                out.report.notes.push((
                    line,
                    format!(
                        "the import skips {unused} of these `proxy-arp` addresses because no imported NAT \
                         rule uses them. No node answers ARP for a skipped address"
                    ),
                ));
            }
        }
    }
}

/// Returns the address range of an IPv4 prefix, or `None` for IPv6.
fn bounds(net: IpNet) -> Option<std::ops::RangeInclusive<Ipv4Addr>> {
    match (net.network(), net.broadcast()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(first..=last),
        _ => None,
    }
}
