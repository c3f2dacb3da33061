//! Parses the `services` key of `[[zone]]`, which lists the node's own services that hosts in the zone may
//! reach.

use crate::parse::keys::SERVICE_KEYS;
use crate::parse::rules::PolicyObjects;
use crate::reader::{TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use std::collections::BTreeSet;
use tidegate_rules::{AddressRef, NODE_SERVICES, PolicyFile, ServiceRef, TUNNEL_ZONE, Zone, ZoneService};
use toml::de::{DeTable, DeValue};

/// Maximum number of services in one zone.
const SERVICES_PER_ZONE_MAX: usize = 256;
/// Maximum number of source prefixes, summed over all services. The kernel searches the prefixes of each
/// service separately.
const TOTAL_SOURCE_PREFIXES_MAX: usize = 100_000;
const SERVICES_HELP: &str = "write services = [\"ssh\", \"ping\"], or [] for none";
const MISSING_SERVICES_HELP: &str = "say which services on the firewall itself this zone may reach: add \
    services = [\"ssh\", \"ping\"], services = [] for none, or services = [\"any\"] for all";

/// Parses a zone's `services`. Returns `None` if the key is absent; the node decides what that means.
/// Also returns `None`, after reporting an error, if the value is not a list.
pub(crate) fn parse_services(
    zone: &TomlSection<'_>,
    objects: &mut PolicyObjects<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Vec<ZoneService>> {
    let value = zone.get("services")?;
    let DeValue::Array(items) = value.get_ref() else {
        let message =
            format!("`services` in {} is {}, not a list", zone.diagnostic_label, describe_type(value));
        r.error(start_offset(value), message, SERVICES_HELP.to_string());
        return None;
    };
    if let Some(item) = items.get(SERVICES_PER_ZONE_MAX) {
        let message = format!("{} has more than {SERVICES_PER_ZONE_MAX} services", zone.diagnostic_label);
        r.error(
            start_offset(item),
            message,
            "combine the services into one [[application]] with several [[application.term]] entries"
                .to_string(),
        );
    }
    let mut found: Vec<ZoneService> = Vec::new();
    for item in items.iter().take(SERVICES_PER_ZONE_MAX) {
        let service = match item.get_ref() {
            DeValue::String(name) => {
                let service_ref = resolve_service(name, start_offset(item), objects, r);
                service_ref
                    .map(|service_ref| ZoneService { service_ref, permitted_sources: vec![AddressRef::Any] })
            }
            DeValue::Table(table) => {
                let label = format!("a service of {}", zone.diagnostic_label);
                let section = TomlSection::open(table, start_offset(item), label, SERVICE_KEYS, r);
                section.require("service", "add service = \"ssh\"", r);
                let service_ref = section
                    .string_with_offset("service", r)
                    .and_then(|(at, name)| resolve_service(name, at, objects, r));
                let source = objects.parse_addresses(&section, "source", r);
                service_ref
                    .zip(source)
                    .map(|(service_ref, permitted_sources)| ZoneService { service_ref, permitted_sources })
            }
            _ => {
                let message = format!(
                    "a service of {} is {}, but must be a string or a table",
                    zone.diagnostic_label,
                    describe_type(item)
                );
                r.error(
                    start_offset(item),
                    message,
                    "write a service name, or { service = \"ssh\", source = [\"...\"] }".to_string(),
                );
                None
            }
        };
        let Some(service) = service else { continue };
        if found.contains(&service) {
            r.warn(
                start_offset(item),
                format!("{} lists the same service twice", zone.diagnostic_label),
                None,
            );
            continue;
        }
        found.push(service);
    }
    Some(found)
}

/// Returns the offset and label of each zone that needs `services` and lacks the key, unless another error
/// explains its absence.
pub(crate) fn find_missing_services(
    document: &DeTable<'_>,
    zones: &[(TomlSection<'_>, Zone)],
    r: &DiagnosticCollector<'_>,
) -> Vec<(usize, String)> {
    // The zones are read from the document, so that a peer with an error still exempts its zone.
    let peers = document.get("wireguard").and_then(|it| it.get_ref().get("peer"));
    let peers =
        peers.map_or(&[][..], |it| it.get_ref().as_array().map_or(std::slice::from_ref(it), |all| &all[..]));
    let vpn_zones: BTreeSet<&str> = peers
        .iter()
        .filter_map(|peer| peer.get_ref().get("zone")?.get_ref().as_str())
        .chain([TUNNEL_ZONE])
        .collect();
    zones
        .iter()
        .filter(|(_, zone)| r.is_fully_parsed && !vpn_zones.contains(&*zone.name))
        .filter(|(table, _)| {
            table.get("services").is_none() && !table.is_misspelt_or_misplaced("services", r)
        })
        .map(|(table, _)| (table.header_offset, table.diagnostic_label.clone()))
        .collect()
}

/// Reports the result of [`find_missing_services`] as errors, or as warnings if `is_tolerated`.
pub(crate) fn report_missing_services(
    zones: Vec<(usize, String)>,
    is_tolerated: bool,
    r: &mut DiagnosticCollector<'_>,
) {
    for (offset, label) in zones {
        let (message, help) = (format!("{label} has no `services`"), MISSING_SERVICES_HELP.to_owned());
        if is_tolerated { r.warn(offset, message, help) } else { r.error(offset, message, help) }
    }
}

/// Returns true if `zone` is the zone `tunnel` or the zone of a WireGuard peer. Such a zone needs no `services`.
pub fn is_vpn_zone(file: &PolicyFile, zone: &str) -> bool {
    zone == TUNNEL_ZONE || file.is_tunnel_zone(zone)
}

/// Returns the names of the zones that have no `services`, including VPN zones.
pub fn zones_without_services(file: &PolicyFile) -> impl Iterator<Item = &str> {
    file.zones.iter().filter(|zone| zone.permitted_host_services.is_none()).map(|zone| &*zone.name)
}

/// Resolves a service name. An application defined in the policy takes precedence over a built-in node
/// service of the same name, because the policy may be older than the built-in service.
fn resolve_service(
    name: &str,
    at: usize,
    objects: &PolicyObjects<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<ServiceRef> {
    let builtin_index = NODE_SERVICES.iter().position(|service| service.name == name);
    if let Some(i) = builtin_index.filter(|_| !objects.application_index_by_name.contains_key(name)) {
        return u16::try_from(i).ok().map(ServiceRef::NodeService);
    }
    objects.resolve_application(name, at, r).map(ServiceRef::Application)
}

/// Checks the limit on source prefixes across the services of all zones.
pub(crate) fn check_source_prefix_limit(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let mut prefixes_left = TOTAL_SOURCE_PREFIXES_MAX;
    for zone in &file.zones {
        let sources =
            zone.permitted_host_services.iter().flatten().flat_map(|service| &service.permitted_sources);
        let prefixes: usize =
            sources.map(|address| file.address_prefixes(address).map_or(0, <[_]>::len)).sum();
        let Some(rest) = prefixes_left.checked_sub(prefixes) else {
            let message = format!(
                "the `source` lists in the zones' `services` contain more than {TOTAL_SOURCE_PREFIXES_MAX} prefixes in \
                 total"
            );
            return r.error(zone.text_offset, message, "use fewer, larger prefixes".to_string());
        };
        prefixes_left = rest;
    }
}
