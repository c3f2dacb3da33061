//! Parses `[[virtual_service]]`.

use crate::keys::NEW_KEYS_FORMAT;
use crate::location::quote_for_message;
use crate::parse::keys::VIRTUAL_SERVICE_KEYS;
use crate::parse::objects::{IndexByName, open_named_tables};
use crate::parse::rules::PolicyObjects;
use crate::port_references::{strings_with_offsets, values_of_tables};
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::addr::proto;
use tidegate_rules::{
    AddressRef, ApplicationRef, DestinationNat, GatewayListenConfig, PolicyFile, PortRange,
    SERVICE_ENDPOINTS_MAX, ServiceEndpoint, VirtualService, VirtualServices, ZoneRef,
};
use toml::de::DeTable;

/// `file` must have all other tables.
pub(crate) fn parse_virtual_services(
    root: &TomlSection<'_>,
    objects: &PolicyObjects<'_>,
    file: &PolicyFile,
    r: &mut DiagnosticCollector<'_>,
) -> VirtualServices {
    let (mut services, names) = (VirtualServices::new(), &mut IndexByName::new());
    'tables: for (section, name) in
        open_named_tables(root, "virtual_service", VIRTUAL_SERVICE_KEYS, SERVICE_ENDPOINTS_MAX, names, r)
    {
        section.description(r);
        let (addresses, ports) =
            (parse_addresses(&section, file, r), parse_ports(&section, objects, file, r));
        let local_port: Option<u16> = section.integer("port", r).map(|port| port as u16);
        if services.len() + addresses.len() * ports.len() > SERVICE_ENDPOINTS_MAX {
            let message = format!(
                "the virtual services have more than {SERVICE_ENDPOINTS_MAX} combinations of address, protocol and port"
            );
            r.error(
                section.header_offset,
                message,
                "list only the ports on which programs listen".to_owned(),
            );
            break;
        }
        for (address, interface) in addresses {
            for (&(protocol, port), &application) in &ports {
                let endpoint = ServiceEndpoint { address, protocol, port };
                let earlier = services.get(&endpoint).map(|it| format!("virtual_service `{}`", it.name));
                if let Some(user) = earlier.or_else(|| other_user(endpoint, file)) {
                    let message = format!(
                        "{} cannot have port {port} of {address}, because {user} uses it",
                        section.diagnostic_label
                    );
                    r.error(
                        section.header_offset,
                        message,
                        "give one of them another address or port".to_owned(),
                    );
                    continue 'tables;
                }
                if let Some(redirect) = forwards_of(endpoint, file).next() {
                    r.require_cluster_format(NEW_KEYS_FORMAT, section.header_offset, || {
                        format!("{} beside destination_nat `{}`", section.diagnostic_label, redirect.name)
                    });
                }
                let (name, interface) = (name.clone().unwrap_or_default(), interface.clone());
                services.insert(
                    endpoint,
                    VirtualService { name, application, interface, local_port: local_port.unwrap_or(port) },
                );
            }
        }
    }
    services
}

/// Warns of each resolver in `advertise_dns` that is a virtual address at which no program answers.
pub(crate) fn check_advertised_resolvers(
    document: &DeTable<'_>,
    file: &PolicyFile,
    r: &mut DiagnosticCollector<'_>,
) {
    let tables =
        values_of_tables(document, "group", "advertise_dns").filter_map(|it| it.get_ref().as_table());
    for (at, text) in tables.flatten().flat_map(|(_, resolvers)| strings_with_offsets(resolvers)) {
        let Ok(address) = text.parse::<IpAddr>() else { continue };
        let is_virtual: bool =
            file.groups.iter().flat_map(|it| &it.virtual_addresses).any(|it| it.1 == address);
        let endpoint = ServiceEndpoint { address, protocol: proto::UDP, port: 53 };
        if is_virtual && !file.virtual_services.contains_key(&endpoint) {
            r.warn(
                at,
                format!(
                    "the advertised resolver {address} is a virtual address at which nothing answers DNS"
                ),
                "advertise an address that has a [[virtual_service]] for `dns`, or a resolver's own"
                    .to_owned(),
            );
        }
    }
}

/// Returns each address with its interface.
fn parse_addresses(
    section: &TomlSection<'_>,
    file: &PolicyFile,
    r: &mut DiagnosticCollector<'_>,
) -> BTreeMap<IpAddr, Arc<str>> {
    let help: &str = "write an address from the `addresses` of a [[group]], but no link-local one";
    section.require("address", help, r);
    let mut addresses = BTreeMap::new();
    for (at, text) in section.strings("address", r).unwrap_or_default() {
        let address: Option<IpAddr> =
            text.parse().ok().filter(|it| !matches!(it, IpAddr::V6(v6) if v6.is_unicast_link_local()));
        match file
            .groups
            .iter()
            .flat_map(|group| &group.virtual_addresses)
            .find(|(_, it)| Some(*it) == address)
        {
            Some((interface, address)) => drop(addresses.insert(*address, interface.clone())),
            None => r.error(
                at,
                format!("{} is not a routable virtual address", quote_for_message(text)),
                help.to_owned(),
            ),
        }
    }
    addresses
}

/// Returns each protocol and port with its application.
fn parse_ports(
    section: &TomlSection<'_>,
    objects: &PolicyObjects<'_>,
    file: &PolicyFile,
    r: &mut DiagnosticCollector<'_>,
) -> BTreeMap<(u8, u16), ApplicationRef> {
    section.require("application", "add application = [\"dns\", \"ntp\"]", r);
    let (mut ports, mut budget) = (BTreeMap::new(), SERVICE_ENDPOINTS_MAX);
    for (at, text) in section.strings("application", r).unwrap_or_default() {
        let Some(application) = objects.resolve_application(text, at, r) else { continue };
        let terms = file.application_terms(application).filter(|terms| {
            terms.iter().all(|it| {
                [proto::TCP, proto::UDP].contains(&it.protocol) && it.source_ports == PortRange::ALL
            })
        });
        let count =
            terms.map(|terms| terms.iter().map(|it| it.destination_ports.port_count() as usize).sum());
        let Some((terms, rest)) = terms.zip(count.and_then(|count| budget.checked_sub(count))) else {
            let help = format!(
                "name up to {SERVICE_ENDPOINTS_MAX} TCP or UDP destination ports, as \"dns\" and \"tcp/8080\" do"
            );
            r.error(at, format!("{} cannot be a virtual service", quote_for_message(text)), help);
            break;
        };
        budget = rest;
        for term in terms {
            let PortRange { first, last } = term.destination_ports;
            ports.extend((first..=last).map(|port| ((term.protocol, port), application)));
        }
    }
    ports
}

/// Names the table that would lose its traffic to a service at `endpoint`.
fn other_user(endpoint: ServiceEndpoint, file: &PolicyFile) -> Option<String> {
    let ServiceEndpoint { address, protocol, port } = endpoint;
    if let Some(gateway) =
        GatewayListenConfig::from_settings(file.gateway.as_deref(), file.wireguard.as_deref())
        && protocol == proto::UDP
        && gateway.has_port(port)
        && file.groups.iter().any(|group| {
            group.id == gateway.group && group.virtual_addresses.iter().any(|(_, it)| *it == address)
        })
    {
        return Some("the VPN gateway".to_owned());
    }
    let IpAddr::V4(address) = address else {
        let nat = file.prefix_nat.iter().find(|it| it.prefix_map.to_private(address.into()).is_some())?;
        return Some(format!("static_nat `{}`", nat.name));
    };
    if let Some(nat) = file.static_nat.iter().find(|it| it.public_prefix.contains(&address)) {
        return Some(format!("static_nat `{}`", nat.name));
    }
    // A service takes precedence over `destination = "any"`.
    let names_address = |nat: &&DestinationNat| {
        nat.destination_addresses.iter().any(|it| it.prefix_len() > 0 && it.contains(&address))
    };
    forwards_of(endpoint, file).find(names_address).map(|nat| format!("destination_nat `{}`", nat.name))
}

/// Returns the `[[destination_nat]]` entries that translate `endpoint`, up to one that exempts all clients.
fn forwards_of(endpoint: ServiceEndpoint, file: &PolicyFile) -> impl Iterator<Item = &DestinationNat> {
    let ServiceEndpoint { address, protocol, port } = endpoint;
    let overlaps = move |nat: &&DestinationNat| {
        nat.destination_addresses.iter().any(|it| IpNet::V4(*it).contains(&address))
            && (nat.protocols.is_empty() || nat.protocols.contains(&protocol))
            && (nat.destination_ports.is_empty() || nat.destination_ports.iter().any(|it| it.contains(port)))
    };
    let matches_all_clients = |nat: &DestinationNat| {
        nat.from == ZoneRef::Any && nat.source_addresses.iter().all(|it| *it == AddressRef::Any)
    };
    file.destination_nat
        .iter()
        .filter(overlaps)
        .take_while(move |it| it.address.is_some() || !matches_all_clients(it))
        .filter(|it| it.address.is_some())
}
