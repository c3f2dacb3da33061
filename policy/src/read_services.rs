//! Parses the `services` key of `[[zone]]`, which lists the node's own services that hosts in the zone may
//! reach.

use crate::read_rules::PolicyObjects;
use crate::reader::{Section, TableKeys, at, kind};
use crate::report::Reporter;
use tidegate_rules::{AddressRef, NODE_SERVICES, PolicyFile, Service, ServiceRef};
use toml::de::DeValue;

const SERVICE: TableKeys = TableKeys { known: &["service", "source"], later: &[], node: &[] };

/// Maximum number of services in one zone.
const SERVICES_MAX: usize = 256;
/// Maximum number of source prefixes, summed over all services. The kernel searches the prefixes of each
/// service separately.
const PREFIXES_MAX: usize = 100_000;
const EXAMPLE: &str = "write services = [\"ssh\", \"ping\"], or [] for none";

/// Parses a zone's `services`. Returns `None` if the key is absent, in which case all services are reachable.
/// Also returns `None`, after reporting an error, if the value is not a list.
pub(super) fn services(
    zone: &Section<'_>,
    objects: &mut PolicyObjects<'_>,
    r: &mut Reporter<'_>,
) -> Option<Vec<Service>> {
    zone.came_with(4, "services", r);
    let value = zone.get("services")?;
    let DeValue::Array(items) = value.get_ref() else {
        let message = format!("`services` in {} is {}, not a list", zone.label, kind(value));
        r.error(at(value), message, EXAMPLE.to_string());
        return None;
    };
    if let Some(item) = items.get(SERVICES_MAX) {
        let message = format!("{} has more than {SERVICES_MAX} services", zone.label);
        r.error(
            at(item),
            message,
            "combine the services into one [[application]] with several [[application.term]] entries"
                .to_string(),
        );
    }
    let mut found: Vec<Service> = Vec::new();
    for item in items.iter().take(SERVICES_MAX) {
        let service = match item.get_ref() {
            DeValue::String(name) => {
                let what = service(name, at(item), objects, r);
                what.map(|what| Service { what, source: vec![AddressRef::Any] })
            }
            DeValue::Table(table) => {
                let label = format!("a service of {}", zone.label);
                let section = Section::open(table, at(item), label, SERVICE, r);
                section.require("service", "add service = \"ssh\"", r);
                let what = section.string("service", r).and_then(|(at, name)| service(name, at, objects, r));
                let source = objects.addresses(&section, "source", r);
                what.zip(source).map(|(what, source)| Service { what, source })
            }
            _ => {
                let message =
                    format!("a service of {} is {}, but must be a string or a table", zone.label, kind(item));
                r.error(
                    at(item),
                    message,
                    "write a service name, or { service = \"ssh\", source = [\"...\"] }".to_string(),
                );
                None
            }
        };
        let Some(service) = service else { continue };
        if found.contains(&service) {
            r.warn(at(item), format!("{} lists the same service twice", zone.label), None);
            continue;
        }
        found.push(service);
    }
    Some(found)
}

/// Resolves a service name. An application defined in the policy takes precedence over a built-in node
/// service of the same name, because the policy may be older than the built-in service.
fn service(name: &str, at: usize, objects: &PolicyObjects<'_>, r: &mut Reporter<'_>) -> Option<ServiceRef> {
    let of_node = NODE_SERVICES.iter().position(|service| service.name == name);
    if let Some(i) = of_node.filter(|_| !objects.applications.contains_key(name)) {
        return u16::try_from(i).ok().map(ServiceRef::OfNode);
    }
    objects.application(name, at, r).map(ServiceRef::Application)
}

/// Checks the limit on source prefixes across the services of all zones.
pub(super) fn check(file: &PolicyFile, r: &mut Reporter<'_>) {
    let mut left = PREFIXES_MAX;
    for zone in &file.zones {
        let sources = zone.services.iter().flatten().flat_map(|service| &service.source);
        let prefixes: usize = sources.map(|address| file.prefixes(address).map_or(0, <[_]>::len)).sum();
        let Some(rest) = left.checked_sub(prefixes) else {
            let message = format!(
                "the `source` lists in the zones' `services` contain more than {PREFIXES_MAX} prefixes in \
                 total"
            );
            return r.error(zone.at, message, "use fewer, larger prefixes".to_string());
        };
        left = rest;
    }
}
