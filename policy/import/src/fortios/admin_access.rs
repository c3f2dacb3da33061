//! Converts administrative access (`allowaccess` and its restrictions) to the `services` of zones.

use super::super::draft::{DraftService, DraftZone};
use super::addresses::{AddressFamily, PrefixSet};
use super::filters::UnsupportedFilter;
use super::output::ImportOutput;
use super::services::{ServiceList, ServiceResolver};
use super::tables::{ConfigEntry, Vdom};
use super::terms::{ImportedService, ServiceTerm};
use super::trusted_hosts::{self, AllowedClients};
use super::zones::{ANY_ZONE, Zone, ZoneTable};
use super::{MatchBound, UnsupportedConstruct};
use ipnet::IpNet;
use std::rc::Rc;
use tidegate_rules::addr::proto;

/// The first FortiOS release in which the administrators' trusted hosts do not restrict ping.
const PING_UNRESTRICTED_SINCE_RELEASE: [u32; 3] = [6, 0, 0];

/// An `allowaccess` keyword that is also a predefined Tidegate application. The other keywords are Fortinet
/// protocols.
struct AdminService {
    name: &'static str,
    protocol: u8,
    /// The default port, or the ICMP type.
    port: u16,
    /// The key in `config system global` that changes the port.
    port_setting_key: Option<&'static str>,
}

const ADMIN_SERVICES: [AdminService; 6] = [
    AdminService { name: "http", protocol: proto::TCP, port: 80, port_setting_key: Some("admin-port") },
    AdminService { name: "https", protocol: proto::TCP, port: 443, port_setting_key: Some("admin-sport") },
    AdminService { name: "ping", protocol: proto::ICMP, port: 8, port_setting_key: None },
    AdminService { name: "snmp", protocol: proto::UDP, port: 161, port_setting_key: None },
    AdminService { name: "ssh", protocol: proto::TCP, port: 22, port_setting_key: Some("admin-ssh-port") },
    AdminService {
        name: "telnet",
        protocol: proto::TCP,
        port: 23,
        port_setting_key: Some("admin-telnet-port"),
    },
];

/// An enabled local-in policy whose action is not `accept`, or an enabled access list entry.
struct LocalInDeny<'t> {
    config_entry: &'t ConfigEntry,
    table_path: &'static str,
    interfaces: &'t [String],
    services: ServiceList,
}

/// The restrictions on administrative access for one address family.
struct AccessRestrictions<'t> {
    vdom: Vdom<'t>,
    family: AddressFamily,
    admin_clients: AllowedClients,
    snmp_clients: AllowedClients,
    is_ping_restricted: bool,
    local_in_denies: Vec<LocalInDeny<'t>>,
    /// The zones (or `any`) that an unsupported filter closes, each with the cause.
    filtered_zones: Vec<(String, UnsupportedConstruct)>,
}

/// Writes the `[[zone]]` tables, and reports each management service that is omitted although a FortiOS
/// interface allows it.
pub(super) fn write_zones<'t>(
    vdom: Vdom<'t>,
    release: Option<[u32; 3]>,
    zones: &ZoneTable<'t>,
    filters: &[UnsupportedFilter],
    services: &mut ServiceResolver<'t>,
    out: &mut ImportOutput<'_>,
) {
    let families: [AccessRestrictions<'t>; 2] = [AddressFamily::V4, AddressFamily::V6]
        .map(|family| AccessRestrictions::read(vdom, family, release, filters, services));
    let mut has_ssh: bool = false;
    for zone in zones.iter() {
        let mut allowed: Vec<DraftService> = Vec::new();
        for service in &ADMIN_SERVICES {
            let sources: Vec<IpNet> = families
                .iter()
                .flat_map(|family| family.allowed_sources(zones, zone, service, out))
                .collect();
            has_ssh |= service.name == "ssh" && !sources.is_empty();
            allowed.extend(DraftService::for_sources(service.name, &sources));
        }
        out.draft.zones.push(DraftZone {
            name: zone.name.clone(),
            services: allowed,
            ..DraftZone::default()
        });
    }
    let ssh_remark: &str = if has_ssh { "" } else { ". No zone allows SSH in the imported policy" };
    out.report.remarks.push(format!(
        "The imported policy allows management access to the nodes only where FortiOS allowed it \
         (`allowaccess`, `ip6-allowaccess` and trusted hosts). To allow routing protocols, DNS or similar \
         traffic to the nodes, add it to the zone's `services`{ssh_remark}"
    ));
}

impl<'t> AccessRestrictions<'t> {
    fn read(
        vdom: Vdom<'t>,
        family: AddressFamily,
        release: Option<[u32; 3]>,
        filters: &[UnsupportedFilter],
        services: &mut ServiceResolver<'t>,
    ) -> Self {
        let tables_and_interface_keys: [(&'static str, &str); 2] = match family {
            AddressFamily::V4 => [("firewall local-in-policy", "intf"), ("firewall acl", "interface")],
            AddressFamily::V6 => [("firewall local-in-policy6", "intf"), ("firewall acl6", "interface")],
        };
        let mut local_in_denies: Vec<LocalInDeny<'t>> = Vec::new();
        for (table_path, interface_key) in tables_and_interface_keys {
            for entry in vdom.enabled_entries(table_path).filter(|it| it.value("action") != Some("accept")) {
                local_in_denies.push(LocalInDeny {
                    config_entry: entry,
                    table_path,
                    interfaces: entry.values(interface_key),
                    services: services.resolve_for_policy(entry),
                });
            }
        }
        let filtered_zones: Vec<(String, UnsupportedConstruct)> =
            filters.iter().filter_map(|filter| filter.node_restriction(family)).collect();
        let admin_clients: AllowedClients = trusted_hosts::admin_clients(vdom, family);
        let snmp_clients: AllowedClients =
            trusted_hosts::snmp_clients(vdom, family).intersect(&admin_clients);
        let is_ping_restricted: bool =
            release.is_none_or(|release| release < PING_UNRESTRICTED_SINCE_RELEASE);
        AccessRestrictions {
            vdom,
            family,
            admin_clients,
            snmp_clients,
            is_ping_restricted,
            local_in_denies,
            filtered_zones,
        }
    }

    /// Returns the source prefixes from which clients in the zone may reach the management service. Reports
    /// any access that FortiOS allowed but that cannot be imported.
    fn allowed_sources(
        &self,
        zones: &ZoneTable<'t>,
        zone: &Zone<'t>,
        service: &AdminService,
        out: &mut ImportOutput<'_>,
    ) -> Vec<IpNet> {
        let access_entries: Vec<Option<&ConfigEntry>> =
            zone.interface_entries().flat_map(|interface| self.allowaccess_entries(interface)).collect();
        let key: &str = if self.family == AddressFamily::V4 { "allowaccess" } else { "ip6-allowaccess" };
        let allowing_entries: Vec<&ConfigEntry> = access_entries
            .iter()
            .flatten()
            .copied()
            .filter(|entry| entry.values(key).iter().any(|keyword| keyword == service.name))
            .collect();
        let Some(first) = allowing_entries.first() else { return Vec::new() };
        if service.name == "telnet" && self.is_telnet_disabled() {
            return Vec::new();
        }
        let label: String = format!("{} over {} (zone {})", service.name, self.family.name(), zone.name);
        let omit_reason: Option<UnsupportedConstruct> = if allowing_entries.len() < access_entries.len() {
            let reason: String = format!(
                "the service below is now blocked in all of zone {}. FortiOS allowed it on only some \
                 interfaces or addresses of the zone (`set {key}`), and Tidegate cannot do that",
                zone.name
            );
            Some(UnsupportedConstruct::new(first.line_of(key), reason))
        } else {
            self.custom_port_omission_reason(service)
                .or_else(|| self.local_in_omission_reason(zones, zone, service))
                .or_else(|| self.filter_omission_reason(zone))
        };
        if let Some(omit_reason) = omit_reason {
            out.report_blocked_service(&omit_reason, &label);
            return Vec::new();
        }
        let clients: &AllowedClients = match service.name {
            "ping" if !self.is_ping_restricted => return vec![self.family.any_prefix()],
            "snmp" => &self.snmp_clients,
            _ => &self.admin_clients,
        };
        clients.invalid_settings.iter().for_each(|invalid| out.report_blocked_service(invalid, &label));
        if clients.prefixes.is_empty() && clients.invalid_settings.is_empty() {
            let reason: &str = "this management service is now blocked. The FortiOS trusted host and SNMP \
                host settings allow no client to use it";
            out.report_blocked_service(&UnsupportedConstruct::new(first.line_of(key), reason), &label);
        }
        PrefixSet::new("", clients.prefixes.clone()).nets.clone()
    }

    /// Returns, for each address of the interface, the entry that contains its `allowaccess` setting. An
    /// element is `None` if the file has no such entry.
    fn allowaccess_entries(&self, interface: Option<&'t ConfigEntry>) -> Vec<Option<&'t ConfigEntry>> {
        let Some(interface) = interface else { return vec![None] };
        match self.family {
            AddressFamily::V6 => {
                vec![interface.nested_tables.get("ipv6").map(|table| &table.top_level_settings)]
            }
            AddressFamily::V4 if interface.value("secondary-IP") == Some("disable") => vec![Some(interface)],
            AddressFamily::V4 => interface.entries("secondaryip").chain([interface]).map(Some).collect(),
        }
    }

    fn is_telnet_disabled(&self) -> bool {
        let global: Option<&ConfigEntry> = self.vdom.table("system global").map(|it| &it.top_level_settings);
        global.is_some_and(|global| global.value("admin-telnet") == Some("disable"))
    }

    /// Returns the reason to omit all services if an unsupported filter may apply to the zone.
    fn filter_omission_reason(&self, zone: &Zone<'t>) -> Option<UnsupportedConstruct> {
        let (_, cause): &(String, UnsupportedConstruct) =
            self.filtered_zones.iter().find(|(name, _)| *name == zone.name || name == ANY_ZONE)?;
        let reason: String = format!(
            "the management service below is now blocked, because FortiOS may have restricted it: {}",
            cause.reason
        );
        Some(UnsupportedConstruct::new(cause.line, reason))
    }

    /// Returns the reason to omit the service if it is configured on a non-default port.
    fn custom_port_omission_reason(&self, service: &AdminService) -> Option<UnsupportedConstruct> {
        let global: &ConfigEntry = &self.vdom.table("system global")?.top_level_settings;
        let key: &str = service.port_setting_key?;
        let port: &str = global.value(key).filter(|port| port.parse() != Ok(service.port))?;
        let reason: String = format!(
            "this management service is now blocked, because custom TCP ports are not imported (`set {key} \
             {port}`). To allow the service, add it to the zone's `services`"
        );
        Some(UnsupportedConstruct::new(global.line_of(key), reason))
    }

    /// Returns the reason to omit the service if a local-in policy or an access list may deny it. The entry
    /// is assumed to apply whatever its addresses and schedule.
    fn local_in_omission_reason(
        &self,
        zones: &ZoneTable<'t>,
        zone: &Zone<'t>,
        service: &AdminService,
    ) -> Option<UnsupportedConstruct> {
        let term: ServiceTerm = match (service.protocol, self.family) {
            (proto::ICMP, AddressFamily::V6) => {
                ServiceTerm::from_protocol_and_destination_ports(proto::ICMPV6, (128, 128))
            }
            (protocol, _) => {
                ServiceTerm::from_protocol_and_destination_ports(protocol, (service.port, service.port))
            }
        };
        let deny: &LocalInDeny<'t> = self.local_in_denies.iter().find(|deny| {
            let interfaces: &[String] = deny.interfaces;
            let is_for_zone: bool = interfaces.is_empty()
                || interfaces.iter().any(|name| match zones.find_by_zone_or_interface(name) {
                    Some((found, _)) => found.name == zone.name,
                    // A name that is not defined in the file may be a zone that contains any of this zone's
                    // interfaces.
                    None => name == ANY_ZONE || self.vdom.entry("system interface", name).is_none(),
                });
            let denied: &[Rc<ImportedService>] = deny.services.services(MatchBound::Possible);
            is_for_zone && denied.iter().flat_map(|it| &it.terms).any(|it| it.intersect(term).is_some())
        })?;
        let reason: String = format!(
            "the management service below is now blocked, because FortiOS may have restricted it (entry {} \
             of `config {}`). To allow the service, add it and its permitted source addresses to the zone's \
             `services`",
            deny.config_entry.name, deny.table_path
        );
        Some(UnsupportedConstruct::new(deny.config_entry.line, reason))
    }
}
