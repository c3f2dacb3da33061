//! Warnings for a valid policy: overlapping timeout entries (F4), rules that never match, unused objects, and
//! mismatches between rules and NAT.

use crate::nets::{NestedNets, held};
use crate::report::Reporter;
use crate::shadow;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use tidegate_rules::Matcher;
use tidegate_rules::precedence;
use tidegate_rules::{
    Action, AddressRef, ApplicationRef, DestinationNat, PolicyFile, PortRange, PortTtl, ServiceRef, ZoneRef,
};

/// Adds the warnings for a policy without errors. Returns a map from the index of each rule that never
/// matches to the index of the rule that shadows it, or to `None` if its source and destination share no
/// address family.
pub(super) fn find(file: &PolicyFile, matcher: &Matcher, r: &mut Reporter<'_>) -> BTreeMap<u32, Option<u32>> {
    port_overlaps(&file.session_ttl.ports, r);
    let shadowed = shadow::find(file, matcher, r);
    unused(file, r);
    forwards(file, r);
    shadowed
}

/// Warns about overlapping `[[session_ttl.port]]` entries (F4).
fn port_overlaps(entries: &[PortTtl], r: &mut Reporter<'_>) {
    for (i, later) in entries.iter().enumerate() {
        for earlier in &entries[..i] {
            if !overlap(earlier, later) || r.warn_unworded() {
                continue;
            }
            let (winner, loser) =
                if precedence(earlier) < precedence(later) { (earlier, later) } else { (later, earlier) };
            let why = if winner.protocol != loser.protocol {
                "a specific protocol takes precedence over 0 (any)"
            } else if precedence(winner).1 != precedence(loser).1 {
                "the narrower range takes precedence"
            } else {
                "the lower id takes precedence"
            };
            let message = format!(
                "[[session_ttl.port]] entries {} and {} overlap; where both match, entry {} is used \
                 because {why}",
                earlier.id, later.id, winner.id
            );
            r.warn(later.at, message, "change the port ranges so that they do not overlap".to_string());
        }
    }
}

fn overlap(a: &PortTtl, b: &PortTtl) -> bool {
    let protocols = a.protocol == b.protocol || a.protocol == 0 || b.protocol == 0;
    let (p, q) = (a.ports.unwrap_or(PortRange::ALL), b.ports.unwrap_or(PortRange::ALL));
    // An entry with a port range never matches a protocol that has no ports.
    let portless = |e: &PortTtl| e.protocol != 0 && !tidegate_rules::PORT_PROTOCOLS.contains(&e.protocol);
    let kinds = !(a.ports.is_some() && portless(b) || b.ports.is_some() && portless(a));
    protocols && kinds && p.first <= q.last && q.first <= p.last
}

/// Warns about mismatches between rules and NAT. Rules match a server's real address, so a rule that names
/// the public address does not match the translated traffic. A port forward has no effect unless a rule
/// permits it. A rule with `translated = true` never matches if no NAT changes a destination.
fn forwards(file: &PolicyFile, r: &mut Reporter<'_>) {
    for (nat, server) in unpermitted(file) {
        let message =
            format!("no rule permits the traffic that destination_nat `{}` forwards to {server}", nat.name);
        r.warn(nat.at, message, format!("add a [[rule]] with destination = \"{server}\""));
    }
    let has_none =
        file.static_nat.is_empty() && file.prefix_nat.is_empty() && file.destination_nat.is_empty();
    if let Some(rule) =
        file.rules.iter().find(|rule| rule.translated).filter(|_| has_none && !file.has_full_cone())
    {
        let message = format!(
            "rule `{}` never matches: `translated = true` matches only traffic whose destination was \
             changed by NAT. This policy has no such NAT",
            rule.name
        );
        r.warn(rule.at, message, "remove `translated`, or add a [[destination_nat]]".to_string());
    }
    let of_hosts = file.static_nat.iter().map(|nat| (nat.outside, nat.inside.to_string()));
    let of_ports = file.destination_nat.iter().flat_map(|nat| {
        let named = nat.destination.iter().filter(|prefix| prefix.prefix_len() == 32);
        named.filter_map(|prefix| Some((*prefix, nat.address?.to_string())))
    });
    let tables = NestedNets::of(of_hosts.chain(of_ports));
    for rule in &file.rules {
        for address in &rule.destination {
            let AddressRef::Prefix(IpNet::V4(named)) = address else { continue };
            let Some(server) = tables.holder(*named) else { continue };
            let message = format!(
                "rule `{}` does not match traffic that is sent to {} and translated to {server}: rules \
                 see the destination address after NAT",
                rule.name,
                named.addr()
            );
            r.warn(rule.at, message, format!("set `destination` to the server's real address, {server}"));
        }
    }
}

/// Returns the port forwards whose server no rule permits. Only the source zone and the destination addresses
/// of enabled rules are compared, not their applications. Each prefix of an address set is examined only
/// once, regardless of how many rules use the set or how many forwards exist.
fn unpermitted(file: &PolicyFile) -> impl Iterator<Item = (&DestinationNat, Ipv4Addr)> {
    let mut servers: Vec<u32> =
        file.destination_nat.iter().filter_map(|nat| nat.address).map(Into::into).collect();
    servers.sort_unstable();
    servers.dedup();
    let leads_to = |prefixes: &[IpNet]| -> BTreeSet<usize> {
        let v4 = prefixes.iter().filter_map(|prefix| match prefix {
            IpNet::V4(v4) => Some(*v4),
            IpNet::V6(_) => None,
        });
        v4.flat_map(|prefix| held(&servers, prefix)).collect()
    };
    let of_sets: Vec<BTreeSet<usize>> = file.address_sets.iter().map(|set| leads_to(&set.prefixes)).collect();
    // For each source zone of a rule, one flag per server: true if a rule permits traffic to that server.
    let mut permitted: BTreeMap<ZoneRef, Vec<bool>> = BTreeMap::new();
    for rule in file.rules.iter().filter(|rule| rule.enabled && rule.action == Action::Permit) {
        let of_zone = permitted.entry(rule.from).or_insert_with(|| vec![false; servers.len()]);
        for address in &rule.destination {
            match address {
                AddressRef::Any => of_zone.fill(true),
                AddressRef::Set(set) => {
                    let led_to = of_sets.get(*set as usize).into_iter().flatten();
                    led_to.for_each(|server| of_zone[*server] = true);
                }
                AddressRef::Prefix(prefix) => {
                    let led_to = leads_to(std::slice::from_ref(prefix));
                    led_to.into_iter().for_each(|server| of_zone[server] = true);
                }
            }
        }
    }
    let forwards = file.destination_nat.iter().filter_map(|nat| Some((nat, nat.address?)));
    forwards.filter(move |(nat, server)| {
        let server = servers.binary_search(&(*server).into()).unwrap_or_default();
        let is_from = |zone: ZoneRef| zone == ZoneRef::Any || nat.from == ZoneRef::Any || zone == nat.from;
        !permitted.iter().any(|(zone, of_zone)| is_from(*zone) && of_zone[server])
    })
}

/// Warns about unused zones, address sets, address lists and applications. If the policy has no rules, warns
/// only about that.
fn unused(file: &PolicyFile, r: &mut Reporter<'_>) {
    if file.rules.is_empty() {
        r.warn(0, "the policy has no rules: all forwarded traffic is denied", "add a [[rule]]".to_string());
        return;
    }
    let mut zones = vec![false; file.zones.len()];
    let mut sets = vec![false; file.address_sets.len()];
    let mut applications = vec![false; file.applications.len()];
    for set in &file.target_sets {
        sets[*set as usize] = true;
    }
    let translated = file.source_nat.iter().flat_map(|nat| nat.source.iter().chain(&nat.destination));
    let translated = translated.chain(file.destination_nat.iter().flat_map(|nat| &nat.source));
    let of_rules = file.rules.iter().flat_map(|rule| rule.source.iter().chain(&rule.destination));
    let listed = || file.rules.iter().flat_map(|rule| rule.listed.iter().flatten());
    let of_rules = of_rules.chain(listed().flat_map(|side| &side.others));
    let services = || file.zones.iter().flat_map(|zone| zone.services.iter().flatten());
    for address in of_rules.chain(translated).chain(services().flat_map(|service| &service.source)) {
        if let AddressRef::Set(i) = address {
            sets[*i as usize] = true;
        }
    }
    for rule in &file.rules {
        for zone in [rule.from, rule.to] {
            match zone {
                ZoneRef::Any => zones.fill(true),
                ZoneRef::Zone(i) => zones[usize::from(i)] = true,
            }
        }
    }
    let of_services = services().filter_map(|service| match &service.what {
        ServiceRef::Application(application) => Some(application),
        ServiceRef::OfNode(_) => None,
    });
    for application in file.rules.iter().flat_map(|rule| &rule.application).chain(of_services) {
        if let ApplicationRef::Own(i) = application {
            applications[usize::from(*i)] = true;
        }
    }
    for (zone, _) in file.zones.iter().zip(zones).filter(|(_, used)| !used) {
        let message =
            format!("no rule uses the zone `{}`: no traffic is forwarded to or from that zone", zone.name);
        r.warn(zone.at, message, None);
    }
    for (set, _) in file.address_sets.iter().zip(sets).filter(|(_, used)| !used) {
        r.warn(set.at, format!("no rule uses the address set `{}`", set.name), None);
    }
    let used: BTreeSet<&u32> = listed().flat_map(|side| &side.lists).collect();
    for (_, list) in (0..).zip(&file.address_lists).filter(|(i, _)| !used.contains(i)) {
        r.warn(list.at, format!("no rule uses the address list `{}`", list.name), None);
    }
    for (application, _) in file.applications.iter().zip(applications).filter(|(_, used)| !used) {
        r.warn(application.at, format!("no rule uses the application `{}`", application.name), None);
    }
}
