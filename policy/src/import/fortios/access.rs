//! Converts administrative access (`allowaccess` and its restrictions) to the `services` of zones.

use super::super::draft::{DraftService, DraftSourcedZone};
use super::addresses::{Family, Prefixes};
use super::output::Output;
use super::services::{ServiceList, Services};
use super::tables::{Entry, Vdom};
use super::terms::{Service, Term};
use super::trusted_hosts::{self, Clients};
use super::zones::{ANY, Zone, Zones};
use super::{Doubt, Reading};
use ipnet::IpNet;
use std::rc::Rc;
use tidegate_rules::addr::proto;

/// The first FortiOS release in which the administrators' trusted hosts do not restrict ping.
const PING_UNRESTRICTED_SINCE: [u32; 3] = [6, 0, 0];

/// An `allowaccess` keyword that is also a predefined Tidegate application. The other keywords are Fortinet
/// protocols.
struct AdminService {
    name: &'static str,
    protocol: u8,
    /// The default port, or the ICMP type.
    port: u16,
    /// The key in `config system global` that changes the port.
    port_key: Option<&'static str>,
}

const SERVICES: [AdminService; 6] = [
    AdminService { name: "http", protocol: proto::TCP, port: 80, port_key: Some("admin-port") },
    AdminService { name: "https", protocol: proto::TCP, port: 443, port_key: Some("admin-sport") },
    AdminService { name: "ping", protocol: proto::ICMP, port: 8, port_key: None },
    AdminService { name: "snmp", protocol: proto::UDP, port: 161, port_key: None },
    AdminService { name: "ssh", protocol: proto::TCP, port: 22, port_key: Some("admin-ssh-port") },
    AdminService { name: "telnet", protocol: proto::TCP, port: 23, port_key: Some("admin-telnet-port") },
];

/// An enabled local-in policy whose action is not `accept`.
struct LocalInDeny<'t> {
    entry: &'t Entry,
    table: &'static str,
    services: ServiceList,
}

/// The restrictions on administrative access for one address family.
struct Restrictions<'t> {
    vdom: Vdom<'t>,
    family: Family,
    admins: Clients,
    snmp: Clients,
    is_ping_restricted: bool,
    denies: Vec<LocalInDeny<'t>>,
}

/// Writes the `[[zone]]` tables, and reports each management service that is omitted although a FortiOS
/// interface allows it.
pub(super) fn write<'t>(
    vdom: Vdom<'t>,
    release: Option<[u32; 3]>,
    zones: &Zones<'t>,
    services: &mut Services<'t>,
    out: &mut Output<'_>,
) {
    let families: [Restrictions<'t>; 2] =
        [Family::V4, Family::V6].map(|family| Restrictions::read(vdom, family, release, services));
    let mut has_ssh: bool = false;
    for zone in zones.all() {
        let mut allowed: Vec<DraftService> = Vec::new();
        for service in &SERVICES {
            let sources: Vec<IpNet> =
                families.iter().flat_map(|family| family.sources(zones, zone, service, out)).collect();
            has_ssh |= service.name == "ssh" && !sources.is_empty();
            allowed.extend(DraftService::for_sources(service.name, &sources));
        }
        out.draft.sourced_zone.push(DraftSourcedZone { name: zone.name.clone(), services: Some(allowed) });
    }
    let ssh: &str = if has_ssh { "" } else { ". No zone allows SSH in the imported policy" };
    out.report.remarks.push(format!(
        "The imported policy allows management access to the nodes only where FortiOS allowed it \
         (`allowaccess`, `ip6-allowaccess` and trusted hosts). To allow routing protocols, DNS or similar \
         traffic to the nodes, add it to the zone's `services`{ssh}"
    ));
}

impl<'t> Restrictions<'t> {
    fn read(vdom: Vdom<'t>, family: Family, release: Option<[u32; 3]>, services: &mut Services<'t>) -> Self {
        let table: &str = match family {
            Family::V4 => "firewall local-in-policy",
            Family::V6 => "firewall local-in-policy6",
        };
        let denies: Vec<LocalInDeny<'t>> = vdom
            .entries(table)
            .filter(|entry| entry.word("status") != Some("disable") && entry.word("action") != Some("accept"))
            .map(|entry| LocalInDeny { entry, table, services: services.matched_by(entry) })
            .collect();
        let admins: Clients = trusted_hosts::of_admins(vdom, family);
        let snmp: Clients = trusted_hosts::of_snmp(vdom, family).intersect(&admins);
        let is_ping_restricted: bool = release.is_none_or(|release| release < PING_UNRESTRICTED_SINCE);
        Restrictions { vdom, family, admins, snmp, is_ping_restricted, denies }
    }

    /// Returns the source prefixes from which clients in the zone may reach the management service. Reports
    /// any access that FortiOS allowed but that cannot be imported.
    fn sources(
        &self,
        zones: &Zones<'t>,
        zone: &Zone<'t>,
        service: &AdminService,
        out: &mut Output<'_>,
    ) -> Vec<IpNet> {
        let lists: Vec<Option<&Entry>> =
            zone.interface_entries().flat_map(|interface| self.access_lists(interface)).collect();
        let key: &str = if self.family == Family::V4 { "allowaccess" } else { "ip6-allowaccess" };
        let allowing: Vec<&Entry> = lists
            .iter()
            .flatten()
            .copied()
            .filter(|entry| entry.list(key).iter().any(|word| word == service.name))
            .collect();
        let Some(first) = allowing.first() else { return Vec::new() };
        let label: String = format!("{} over {} (zone {})", service.name, self.family.name(), zone.name);
        let obstacle: Option<Doubt> = if allowing.len() < lists.len() {
            let reason: String = format!(
                "the service below is now blocked in all of zone {}. FortiOS allowed it on only some \
                 interfaces or addresses of the zone (`set {key}`), and Tidegate cannot do that",
                zone.name
            );
            Some(Doubt::new(first.line_of(key), reason))
        } else {
            self.changed_port(service).or_else(|| self.local_in_deny(zones, zone, service))
        };
        if let Some(obstacle) = obstacle {
            out.omit_service(&obstacle, &label);
            return Vec::new();
        }
        let clients: &Clients = match service.name {
            "ping" if !self.is_ping_restricted => return vec![self.family.all()],
            "snmp" => &self.snmp,
            _ => &self.admins,
        };
        clients.invalid.iter().for_each(|invalid| out.omit_service(invalid, &label));
        if clients.nets.is_empty() && clients.invalid.is_empty() {
            let reason: &str = "this management service is now blocked. The FortiOS trusted host and SNMP \
                host settings allow no client to use it";
            out.omit_service(&Doubt::new(first.line_of(key), reason), &label);
        }
        Prefixes::new("", clients.nets.clone()).nets.clone()
    }

    /// Returns, for each address of the interface, the entry that contains its `allowaccess` setting. An
    /// element is `None` if the file has no such entry.
    fn access_lists(&self, interface: Option<&'t Entry>) -> Vec<Option<&'t Entry>> {
        let Some(interface) = interface else { return vec![None] };
        match self.family {
            Family::V6 => vec![interface.tables.get("ipv6").map(|table| &table.own)],
            Family::V4 if interface.word("secondary-IP") == Some("disable") => vec![Some(interface)],
            Family::V4 => interface.entries("secondaryip").chain([interface]).map(Some).collect(),
        }
    }

    /// Returns the reason to omit the service if it is configured on a non-default port.
    fn changed_port(&self, service: &AdminService) -> Option<Doubt> {
        let global: &Entry = &self.vdom.table("system global")?.own;
        let key: &str = service.port_key?;
        let port: &str = global.word(key).filter(|port| port.parse() != Ok(service.port))?;
        let reason: String = format!(
            "this management service is now blocked, because custom TCP ports are not imported (`set {key} \
             {port}`). To allow the service, add it to the zone's `services`"
        );
        Some(Doubt::new(global.line_of(key), reason))
    }

    /// Returns the reason to omit the service if a local-in policy may deny it. The policy is assumed to
    /// apply whatever its addresses and schedule.
    fn local_in_deny(&self, zones: &Zones<'t>, zone: &Zone<'t>, service: &AdminService) -> Option<Doubt> {
        let term: Term = match (service.protocol, self.family) {
            (proto::ICMP, Family::V6) => Term::to(proto::ICMPV6, (128, 128)),
            (protocol, _) => Term::to(protocol, (service.port, service.port)),
        };
        let deny: &LocalInDeny<'t> = self.denies.iter().find(|deny| {
            let interfaces: &[String] = deny.entry.list("intf");
            let is_for_zone: bool = interfaces.is_empty()
                || interfaces.iter().any(|name| match zones.find(name) {
                    Some((found, _)) => found.name == zone.name,
                    // A name that is not defined in the file may be a zone that contains any of this zone's
                    // interfaces.
                    None => name == ANY || self.vdom.entry("system interface", name).is_none(),
                });
            let denied: &[Rc<Service>] = deny.services.read(Reading::Possibly);
            is_for_zone && denied.iter().flat_map(|one| &one.terms).any(|one| one.common(term).is_some())
        })?;
        let reason: String = format!(
            "the management service below is now blocked, because FortiOS may have restricted it (entry {} \
             of `config {}`). To allow the service, add it and its permitted source addresses to the zone's \
             `services`",
            deny.entry.name, deny.table
        );
        Some(Doubt::new(deny.entry.line, reason))
    }
}
