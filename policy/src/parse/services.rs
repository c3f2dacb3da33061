//! Parses the `services` key of `[[zone]]`, which lists the node's own services that hosts in the zone may
//! reach.

use crate::parse::keys::SERVICE_KEYS;
use crate::parse::rules::PolicyObjects;
use crate::reader::{TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use tidegate_rules::{AddressRef, NODE_SERVICES, PolicyFile, ServiceRef, ZoneService};
use toml::de::DeValue;

/// Maximum number of services in one zone.
const SERVICES_PER_ZONE_MAX: usize = 256;
/// Maximum number of source prefixes, summed over all services. The kernel searches the prefixes of each
/// service separately.
const TOTAL_SOURCE_PREFIXES_MAX: usize = 100_000;
const SERVICES_HELP: &str = "write services = [\"ssh\", \"ping\"], or [] for none";

/// Parses a zone's `services`. Returns `None` if the key is absent, in which case all services are reachable.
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
        if name == "dhcp-server" {
            r.require_cluster_format(9, at, || format!("the service `{name}`"));
        }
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
