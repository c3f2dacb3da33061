//! Converts `host-inbound-traffic`, which controls access to the firewall itself, to the `services` of zones.

use super::super::draft::{DraftPolicy, DraftService};
use super::super::report::{ImportReport, TrafficEffect};
use super::dhcp::{DHCP_SERVICE, DHCPV6_SERVICE, DhcpListeners, is_dhcp_client};
use super::interfaces::LogicalInterfaces;
use super::restrictions::Restriction;
use super::system_services::is_service_disabled;
use super::tree::{ConfigTree, ROOT, StatementId, is_partial_export};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};

const HOST_INBOUND_KEYWORD: &str = "host-inbound-traffic";
const NO_SSH_REMARK: &str = "No zone allows SSH: with this policy, you can log in to a node only on its console \
    or through an interface that is not a [[port]]";
const POSSIBLE_DHCP_SERVER_REASON: &str = "the import cannot tell whether the firewall is a DHCP server or relay in \
    the listed zones, so requests are blocked. To allow them, add the listed service to the zone's `services`";
const UNKNOWN_SERVICE_REASON: &str = "the import does not know this service of the firewall itself, so the service \
    is blocked. To allow it, add its port or an [[application]] to the zone's `services`";

/// Maps Junos system services and protocols to Tidegate names. An empty name means that Tidegate always
/// permits the traffic.
const JUNOS_TO_TIDEGATE_SERVICE_NAMES: [(&str, &str); 24] = [
    ("bfd", "bfd"),
    ("bgp", "bgp"),
    ("bootp", DHCP_SERVICE),
    ("dhcp", DHCP_SERVICE),
    ("dhcpv6", DHCPV6_SERVICE),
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
/// The daemons without a Tidegate name that `system-services all` and `protocols all` include.
const UNKNOWN_SYSTEM_SERVICES: [&str; 4] = ["finger", "netconf", "xnm-clear-text", "xnm-ssl"];
const UNKNOWN_PROTOCOLS: [&str; 8] = ["dvmrp", "ldp", "msdp", "pgm", "rip", "ripng", "rsvp", "sap"];

/// A Tidegate service name and a Junos address family name.
type ServiceAndFamily = (&'static str, &'static str);

/// Writes the services of all zones. A zone without `host-inbound-traffic` gets none, as in Junos.
#[expect(clippy::too_many_arguments)]
pub(super) fn write_zone_services(
    tree: &ConfigTree<'_>,
    root: StatementId,
    zones: &BTreeMap<String, String>,
    units: &LogicalInterfaces<'_>,
    filters: &[Restriction],
    ipv4_only: bool,
    draft: &mut DraftPolicy,
    report: &mut ImportReport,
) {
    let zone_nodes: Vec<StatementId> =
        tree.active_children_at(root, &["security", "zones", "security-zone"]).collect();
    let interfaces = |zone: StatementId| tree.active_children_at(zone, &["interfaces"]);
    let dhcp_listeners: [DhcpListeners<'_>; 2] = DhcpListeners::find(tree, root, units);
    let mut has_ssh: bool = false;
    for zone in zone_nodes {
        let zone_block = tree.find_active_path(zone, &[HOST_INBOUND_KEYWORD]);
        let unserved_dhcp = || dhcp_listeners.iter().filter(|it| !it.zones.contains(tree.word(zone)));
        for listeners in unserved_dhcp().filter(|it| it.may_have_other_zones) {
            report_possible_dhcp_server(tree, root, zone, listeners.service, ipv4_only, report);
        }
        // An interface's block overrides the zone's block. Tidegate has no per-interface services, so use the
        // intersection of all interfaces.
        let allowed_services = |block: Option<StatementId>| {
            let mut allowed =
                block.map_or(BTreeSet::new(), |block| permitted_services(tree, block, ipv4_only));
            allowed.retain(|(service, _)| unserved_dhcp().all(|it| it.service != *service));
            allowed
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
            draft_zone.services = sources
                .iter()
                .filter_map(|(service, nets)| DraftService::for_sources(service, nets))
                .collect();
        }
    }
    if !has_ssh && !draft.zones.is_empty() {
        report.remarks.insert(0, NO_SSH_REMARK.to_owned());
    }
}

/// Reports a DHCP service as blocked if the zone admits it on an interface that is not a DHCP client.
fn report_possible_dhcp_server(
    tree: &ConfigTree<'_>,
    root: StatementId,
    zone: StatementId,
    service: &str,
    ipv4_only: bool,
    report: &mut ImportReport,
) {
    let block_of = |at: StatementId| tree.find_active_path(at, &[HOST_INBOUND_KEYWORD]);
    let interfaces = || tree.active_children_at(zone, &["interfaces"]);
    let admitting_block: Option<StatementId> = interfaces()
        .filter(|interface| !is_dhcp_client(tree, root, tree.word(*interface)))
        .filter_map(|interface| block_of(interface).or(block_of(zone)))
        .chain(block_of(zone).filter(|_| interfaces().next().is_none()))
        .find(|block| permitted_services(tree, *block, ipv4_only).iter().any(|(name, _)| *name == service));
    if let Some(block) = admitting_block {
        let label: String = format!("{service} (zone {})", tree.word(zone));
        report.add_finding(
            tree.line(block),
            POSSIBLE_DHCP_SERVER_REASON,
            TrafficEffect::PermitSkipped,
            Some(&label),
        );
    }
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
        ("ospf3" | "dhcpv6", true) => &[],
        ("ospf3" | "dhcpv6", false) => &["inet6"],
        ("ospf" | "bootp" | "dhcp", _) | (_, true) => &["inet"],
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

/// Reports the services that `host-inbound-traffic` permits and that have no Tidegate name. Returns the
/// statements that were read, each with the reason why it was not imported, or an empty string if it was.
pub(super) fn report_unknown_services(
    tree: &ConfigTree<'_>,
    root: StatementId,
    report: &mut ImportReport,
) -> Vec<(StatementId, String)> {
    let mut statuses: Vec<(StatementId, String)> = Vec::new();
    for zone in tree.active_children_at(root, &["security", "zones", "security-zone"]) {
        let blocks = std::iter::once(zone)
            .chain(tree.active_children_at(zone, &["interfaces"]))
            .filter_map(|at| tree.find_active_path(at, &[HOST_INBOUND_KEYWORD]));
        let mut blocked: BTreeMap<&str, u32> = BTreeMap::new();
        for block in blocks {
            statuses.push((block, String::new()));
            for kind in tree.statements_at(block, &[]) {
                let is_excepted = |name: &str| tree.find_active_path(kind, &[name, "except"]).is_some();
                for service in tree.statements_at(kind, &[]) {
                    let names: Vec<&str> = match tree.word(service) {
                        "all" => unknown_daemons_in_use(tree, root, tree.word(kind)),
                        word if JUNOS_TO_TIDEGATE_SERVICE_NAMES.iter().any(|(name, _)| *name == word) => {
                            continue;
                        }
                        // This includes `any-service`, which opens every port.
                        word => vec![word],
                    };
                    for name in names.into_iter().filter(|name| !is_excepted(name)) {
                        blocked.entry(name).or_insert(tree.line(service));
                        if name == tree.word(service) {
                            statuses.push((service, UNKNOWN_SERVICE_REASON.to_owned()));
                        }
                    }
                }
            }
        }
        for (name, line) in blocked {
            let label: String = format!("{name} (zone {})", tree.word(zone));
            report.add_finding(line, UNKNOWN_SERVICE_REASON, TrafficEffect::PermitSkipped, Some(&label));
        }
    }
    statuses
}

/// Returns the daemons without a Tidegate name that the firewall may run, among those of `kind`, which is
/// `protocols` or `system-services`.
fn unknown_daemons_in_use(tree: &ConfigTree<'_>, root: StatementId, kind: &str) -> Vec<&'static str> {
    let is_configured = |name: &str| match kind {
        "protocols" => tree
            .statements_at(root, &["routing-instances"])
            .chain([root])
            .any(|instance| tree.find_active_path(instance, &["protocols", name]).is_some()),
        _ => tree.find_active_path(ROOT, &["system", "services", name]).is_some(),
    };
    let (names, summary): (&[&str], &str) = match kind {
        "protocols" => (&UNKNOWN_PROTOCOLS, "other protocols such as rip"),
        _ => (&UNKNOWN_SYSTEM_SERVICES, "other services such as netconf"),
    };
    let configured: Vec<&str> = names.iter().copied().filter(|name| is_configured(name)).collect();
    if configured.is_empty() && is_partial_export(tree) { vec![summary] } else { configured }
}
