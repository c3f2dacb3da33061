//! Converts `host-inbound-traffic`, which controls access to the firewall itself, to the `services` of zones.

use super::super::draft::{DraftPolicy, DraftService};
use super::super::report::{ImportReport, TrafficEffect};
use super::restrictions::Restriction;
use super::system_services::is_service_disabled;
use super::tree::{ConfigTree, StatementId};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};

const HOST_INBOUND_KEYWORD: &str = "host-inbound-traffic";
const NO_SSH_REMARK: &str = "No zone allows SSH: with this policy, you can log in to a node only on its console \
    or through an interface that is not a [[port]]";

/// Maps Junos system services and protocols to Tidegate names. An empty name means that Tidegate always
/// permits the traffic.
const JUNOS_TO_TIDEGATE_SERVICE_NAMES: [(&str, &str); 24] = [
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
/// The entries of [`JUNOS_TO_TIDEGATE_SERVICE_NAMES`] that `protocols all` includes. `system-services all` includes the others.
const SERVICES_IN_PROTOCOLS_ALL: [&str; 9] =
    ["bfd", "bgp", "igmp", "ndp", "ospf", "ospf3", "pim", "router-discovery", "vrrp"];

/// A Tidegate service name and a Junos address family name.
type ServiceAndFamily = (&'static str, &'static str);

/// Writes the services of all zones. A zone without `host-inbound-traffic` gets none, as in Junos. Returns
/// the statements that were read, each with the reason why it was not imported, or an empty string if it was.
pub(super) fn write_zone_services(
    tree: &ConfigTree<'_>,
    root: StatementId,
    zones: &BTreeMap<String, String>,
    filters: &[Restriction],
    ipv4_only: bool,
    draft: &mut DraftPolicy,
    report: &mut ImportReport,
) -> Vec<(StatementId, String)> {
    let zone_nodes: Vec<StatementId> =
        tree.active_children_at(root, &["security", "zones", "security-zone"]).collect();
    let interfaces = |zone: StatementId| tree.active_children_at(zone, &["interfaces"]);
    let blocks = |zone: StatementId| {
        std::iter::once(zone)
            .chain(interfaces(zone))
            .filter_map(|at| tree.find_active_path(at, &[HOST_INBOUND_KEYWORD]))
    };
    let mut has_ssh: bool = false;
    let mut statuses = Vec::new();
    for zone in zone_nodes {
        blocks(zone).for_each(|block| record_import_statuses(tree, block, &mut statuses));
        let zone_block = tree.find_active_path(zone, &[HOST_INBOUND_KEYWORD]);
        // An interface's block overrides the zone's block. Tidegate has no per-interface services, so use the
        // intersection of all interfaces.
        let allowed_services = |block: Option<StatementId>| {
            block.map_or(BTreeSet::new(), |block| permitted_services(tree, block, ipv4_only))
        };
        let interface_services = || {
            interfaces(zone).map(|interface| {
                (
                    interface,
                    allowed_services(
                        tree.find_active_path(interface, &[HOST_INBOUND_KEYWORD]).or(zone_block),
                    ),
                )
            })
        };
        let common = interface_services()
            .map(|(_, allowed)| allowed)
            .reduce(|a, b| &a & &b)
            .unwrap_or_else(|| allowed_services(zone_block));
        for (interface, allowed) in interface_services().filter(|(_, allowed)| *allowed != common) {
            let blocked: BTreeSet<&str> = allowed.difference(&common).map(|(service, _)| *service).collect();
            let blocked: String = Vec::from_iter(blocked).join(", ");
            let message = format!(
                "interface {} allows some services that other interfaces of zone {} do not. Tidegate cannot \
                 allow a service on only part of a zone, so these services are denied in the whole zone: \
                 {blocked}",
                tree.word(interface),
                tree.word(zone)
            );
            let block =
                tree.find_active_path(interface, &[HOST_INBOUND_KEYWORD]).or(zone_block).unwrap_or(interface);
            report.add_finding(tree.line(block), &message, TrafficEffect::NotImported, None);
        }
        let sources: BTreeMap<&str, Vec<IpNet>> = allowed_sources(common, tree.word(zone), filters, report);
        has_ssh |= sources.contains_key("ssh");
        let name = zones.get(tree.word(zone));
        if let Some(draft_zone) = draft.zones.iter_mut().find(|draft_zone| Some(&draft_zone.name) == name) {
            draft_zone.services = Some(
                sources
                    .iter()
                    .filter_map(|(service, nets)| DraftService::for_sources(service, nets))
                    .collect(),
            );
        }
    }
    if !has_ssh && !draft.zones.is_empty() {
        report.remarks.insert(0, NO_SSH_REMARK.to_owned());
    }
    statuses
}

/// Returns the permitted source prefixes of each service: all addresses of each address family in which no
/// filter may deny the service. Reports the service as omitted for any other family.
fn allowed_sources(
    services: BTreeSet<ServiceAndFamily>,
    zone: &str,
    filters: &[Restriction],
    report: &mut ImportReport,
) -> BTreeMap<&'static str, Vec<IpNet>> {
    let mut sources: BTreeMap<&str, Vec<IpNet>> = BTreeMap::new();
    for (service, family) in services {
        let (version, any_prefix): (&str, IpNet) = match family {
            "inet" => ("IPv4", Ipv4Net::default().into()),
            _ => ("IPv6", Ipv6Net::default().into()),
        };
        let Some(filter) = filters.iter().find(|filter| filter.may_deny_service(zone, family, service))
        else {
            sources.entry(service).or_default().push(any_prefix);
            continue;
        };
        let reason: String = format!(
            "the import cannot convert {}, which may protect the firewall itself. To be safe, the listed \
             services are blocked. To allow a service, add it to the zone's `services` with the permitted \
             source addresses",
            filter.description
        );
        let label: String = format!("{service} over {version} (zone {zone})");
        report.add_finding(filter.line, &reason, TrafficEffect::PermitSkipped, Some(&label));
    }
    sources
}

/// Returns the address families in which a system service or protocol of Junos runs.
fn service_address_families(name: &str, ipv4_only: bool) -> &'static [&'static str] {
    match (name, ipv4_only) {
        ("ospf3", true) => &[],
        ("ospf3", false) => &["inet6"],
        ("ospf", _) | (_, true) => &["inet"],
        (_, false) => &["inet", "inet6"],
    }
}

/// Returns the services that a `host-inbound-traffic` block permits.
fn permitted_services(
    tree: &ConfigTree<'_>,
    block: StatementId,
    ipv4_only: bool,
) -> BTreeSet<ServiceAndFamily> {
    let (mut found, mut except): (BTreeSet<ServiceAndFamily>, BTreeSet<ServiceAndFamily>) =
        (BTreeSet::new(), BTreeSet::new());
    for kind in tree
        .active_children(block)
        .filter(|kind| ["system-services", "protocols"].contains(&tree.word(*kind)))
    {
        for service in tree.active_children(kind) {
            let word = tree.word(service);
            let are_protocols = tree.word(kind) == "protocols";
            let is_selected = |name: &str| match word {
                "all" | "any-service" => SERVICES_IN_PROTOCOLS_ALL.contains(&name) == are_protocols,
                word => word == name,
            };
            let is_except = tree.find_active_path(service, &["except"]).is_some();
            let names = JUNOS_TO_TIDEGATE_SERVICE_NAMES
                .iter()
                .filter(|(name, tidegate_name)| is_selected(name) && !tidegate_name.is_empty());
            if is_except { &mut except } else { &mut found }.extend(names.flat_map(
                |(name, tidegate_name)| {
                    service_address_families(name, ipv4_only).iter().map(|family| (*tidegate_name, *family))
                },
            ));
        }
    }
    found.retain(|(service, _)| !is_service_disabled(tree, service));
    &found - &except
}

fn record_import_statuses(
    tree: &ConfigTree<'_>,
    block: StatementId,
    statuses: &mut Vec<(StatementId, String)>,
) {
    statuses.push((block, String::new()));
    for service in tree.active_children(block).flat_map(|kind| tree.active_children(kind)) {
        let word = tree.word(service);
        if !["all", "any-service"].contains(&word)
            && !JUNOS_TO_TIDEGATE_SERVICE_NAMES.iter().any(|(name, _)| *name == word)
        {
            let reason = format!(
                "the import does not know service `{word}`, so the service is blocked. To allow it, define \
                 an [[application]] and add it to the zone's `services`"
            );
            statuses.push((service, reason));
        }
    }
}
