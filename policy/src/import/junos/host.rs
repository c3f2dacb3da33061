//! Converts `host-inbound-traffic`, which controls access to the firewall itself, to the `services` of zones.

use super::super::draft::{Draft, DraftService};
use super::super::report::{Effect, ImportReport};
use super::host_filters::HostFilter;
use super::tree::{Id, WordTree};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};

const BLOCK: &str = "host-inbound-traffic";
const NO_SSH: &str = "No zone allows SSH: with this policy, you can log in to a node only on its console \
    or through an interface that is not a [[port]]";

/// Maps Junos system services and protocols to Tidegate names. An empty name means that Tidegate always
/// permits the traffic.
const NAMES: [(&str, &str); 24] = [
    ("bfd", "bfd"),
    ("bgp", "bgp"),
    ("bootp", ""),
    ("dhcp", ""),
    ("dhcpv6", ""),
    ("dns", "dns"),
    ("ftp", "ftp"),
    ("http", "http"),
    ("https", "https"),
    ("igmp", ""),
    ("ike", "ike"),
    ("ndp", ""),
    ("ntp", "ntp"),
    ("ospf", "ospf"),
    ("ospf3", "ospf"),
    ("pim", "pim"),
    ("ping", "ping"),
    ("router-discovery", ""),
    ("snmp", "snmp"),
    ("ssh", "ssh"),
    ("telnet", "telnet"),
    ("tftp", "tftp"),
    ("traceroute", "traceroute"),
    ("vrrp", "vrrp"),
];
/// The entries of [`NAMES`] that `protocols all` includes. `system-services all` includes the others.
const PROTOCOLS: [&str; 9] =
    ["bfd", "bgp", "igmp", "ndp", "ospf", "ospf3", "pim", "router-discovery", "vrrp"];

/// A Tidegate service name and a Junos address family name.
type FamilyService = (&'static str, &'static str);

/// Writes the services of all zones. A zone without `host-inbound-traffic` gets none, as in Junos. Returns
/// the statements that were read, each with the reason why it was not imported, or an empty string if it was.
pub(super) fn write(
    tree: &WordTree<'_>,
    top: Id,
    zones: &BTreeMap<String, String>,
    filters: &[HostFilter<'_>],
    ipv4_only: bool,
    draft: &mut Draft,
    report: &mut ImportReport,
) -> Vec<(Id, String)> {
    let all: Vec<Id> = tree.below(top, &["security", "zones", "security-zone"]).collect();
    let interfaces = |zone: Id| tree.below(zone, &["interfaces"]);
    let blocks =
        |zone: Id| std::iter::once(zone).chain(interfaces(zone)).filter_map(|at| tree.at(at, &[BLOCK]));
    let mut has_ssh: bool = false;
    let mut judged = Vec::new();
    for zone in all {
        blocks(zone).for_each(|block| judge(tree, block, &mut judged));
        let own = tree.at(zone, &[BLOCK]);
        // An interface's block overrides the zone's block. Tidegate has no per-interface services, so use the
        // intersection of all interfaces.
        let lets_in =
            |block: Option<Id>| block.map_or(BTreeSet::new(), |block| services(tree, block, ipv4_only));
        let each =
            || interfaces(zone).map(|interface| (interface, lets_in(tree.at(interface, &[BLOCK]).or(own))));
        let common = each().map(|(_, its)| its).reduce(|a, b| &a & &b).unwrap_or_else(|| lets_in(own));
        for (interface, its) in each().filter(|(_, its)| *its != common) {
            let lost: BTreeSet<&str> = its.difference(&common).map(|(service, _)| *service).collect();
            let lost: String = Vec::from_iter(lost).join(", ");
            let said = format!(
                "interface {} allows some services that other interfaces of zone {} do not. Tidegate cannot \
                 allow a service on only part of a zone, so these services are denied in the whole zone: \
                 {lost}",
                tree.word(interface),
                tree.word(zone)
            );
            let block = tree.at(interface, &[BLOCK]).or(own).unwrap_or(interface);
            report.finding(tree.line(block), &said, Effect::Missing, None);
        }
        let sources: BTreeMap<&str, Vec<IpNet>> = unfiltered(common, tree.word(zone), filters, report);
        has_ssh |= sources.contains_key("ssh");
        let name = zones.get(tree.word(zone));
        if let Some(written) = draft.sourced_zone.iter_mut().find(|written| Some(&written.name) == name) {
            written.services = Some(
                sources
                    .iter()
                    .filter_map(|(service, nets)| DraftService::for_sources(service, nets))
                    .collect(),
            );
        }
    }
    if !has_ssh && !draft.sourced_zone.is_empty() {
        report.remarks.insert(0, NO_SSH.to_owned());
    }
    judged
}

/// Returns the permitted source prefixes of each service: all addresses of each address family in which no
/// filter may deny the service. Reports the service as omitted for any other family.
fn unfiltered(
    services: BTreeSet<FamilyService>,
    zone: &str,
    filters: &[HostFilter<'_>],
    report: &mut ImportReport,
) -> BTreeMap<&'static str, Vec<IpNet>> {
    let mut sources: BTreeMap<&str, Vec<IpNet>> = BTreeMap::new();
    for (service, family) in services {
        let (version, all): (&str, IpNet) = match family {
            "inet" => ("IPv4", Ipv4Net::default().into()),
            _ => ("IPv6", Ipv6Net::default().into()),
        };
        let Some(filter) = filters.iter().find(|filter| filter.applies_to(zone, family)) else {
            sources.entry(service).or_default().push(all);
            continue;
        };
        let reason: String = format!(
            "the import cannot convert {}, which may protect the firewall itself. To be safe, the listed \
             services are blocked. To allow a service, add it to the zone's `services` with the permitted \
             source addresses",
            filter.description
        );
        let label: String = format!("{service} over {version} (zone {zone})");
        report.finding(filter.line, &reason, Effect::LeftOut, Some(&label));
    }
    sources
}

/// Returns the address families in which a system service or protocol of Junos runs.
fn families(name: &str, ipv4_only: bool) -> &'static [&'static str] {
    match (name, ipv4_only) {
        ("ospf3", true) => &[],
        ("ospf3", false) => &["inet6"],
        ("ospf", _) | (_, true) => &["inet"],
        (_, false) => &["inet", "inet6"],
    }
}

/// Returns the services that a `host-inbound-traffic` block permits.
fn services(tree: &WordTree<'_>, block: Id, ipv4_only: bool) -> BTreeSet<FamilyService> {
    let (mut found, mut except) = (BTreeSet::new(), BTreeSet::new());
    for kind in
        tree.children(block).filter(|kind| ["system-services", "protocols"].contains(&tree.word(*kind)))
    {
        for service in tree.children(kind) {
            let word = tree.word(service);
            let are_protocols = tree.word(kind) == "protocols";
            let is_meant = |name: &str| match word {
                "all" | "any-service" => PROTOCOLS.contains(&name) == are_protocols,
                word => word == name,
            };
            let is_except = tree.at(service, &["except"]).is_some();
            let names = NAMES.iter().filter(|(name, here)| is_meant(name) && !here.is_empty());
            if is_except { &mut except } else { &mut found }
                .extend(names.flat_map(|(name, here)| {
                    families(name, ipv4_only).iter().map(|family| (*here, *family))
                }));
        }
    }
    &found - &except
}

fn judge(tree: &WordTree<'_>, block: Id, judged: &mut Vec<(Id, String)>) {
    judged.push((block, String::new()));
    for service in tree.children(block).flat_map(|kind| tree.children(kind)) {
        let word = tree.word(service);
        if !["all", "any-service"].contains(&word) && !NAMES.iter().any(|(name, _)| *name == word) {
            let reason = format!(
                "the import does not know service `{word}`, so the service is blocked. To allow it, define \
                 an [[application]] and add it to the zone's `services`"
            );
            judged.push((service, reason));
        }
    }
}
