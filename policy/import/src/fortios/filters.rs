//! Finds configuration outside the firewall policies that may drop traffic and cannot be converted. The
//! affected zones are closed: transit traffic by deny rules that the operator can delete, and access to the
//! node by omitting the zone's services.

use super::super::draft::DraftRule;
use super::super::report::TrafficEffect;
use super::addresses::{AddressFamily, parse_subnet};
use super::keys::UnsupportedSettings;
use super::output::{ImportOutput, synthetic_rule};
use super::policy::ResolvedPolicy;
use super::tables::{ConfigEntry, Vdom};
use super::zones::{ANY_ZONE, ZoneTable};
use super::{UnsupportedConstruct, not_imported, system_keys};
use std::collections::BTreeSet;

/// The traffic that a filter may drop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FilterScope {
    Transit,
    Node,
    TransitAndNode,
}

/// Configuration that may drop the traffic from and to a zone.
#[derive(Debug)]
pub(super) struct UnsupportedFilter {
    /// A Tidegate zone name, or `any`.
    zone: String,
    /// `None` for both address families.
    family: Option<AddressFamily>,
    scope: FilterScope,
    /// Never empty.
    causes: Vec<UnsupportedConstruct>,
}

struct FilterReader<'a, 'r, 't> {
    vdom: Vdom<'t>,
    zones: &'a ZoneTable<'t>,
    permit_without_inspection: bool,
    out: &'a mut ImportOutput<'r>,
    filters: Vec<UnsupportedFilter>,
}

impl UnsupportedFilter {
    /// Returns the affected zone and the cause, if the filter may drop traffic of this family to the node.
    pub(super) fn node_restriction(&self, family: AddressFamily) -> Option<(String, UnsupportedConstruct)> {
        let applies: bool = self.scope != FilterScope::Transit && self.family.is_none_or(|it| it == family);
        self.causes.first().filter(|_| applies).map(|cause| (self.zone.clone(), cause.clone()))
    }
}

/// Returns the VDOM's unsupported filters. Also reports the interface and VDOM settings that are not
/// imported but close nothing.
pub(super) fn read_filters<'t>(
    vdom: Vdom<'t>,
    zones: &ZoneTable<'t>,
    permit_without_inspection: bool,
    out: &mut ImportOutput<'_>,
) -> Vec<UnsupportedFilter> {
    let mut reader: FilterReader<'_, '_, 't> =
        FilterReader { vdom, zones, permit_without_inspection, out, filters: Vec::new() };
    for zone in zones.iter() {
        zone.interface_entries().flatten().for_each(|entry| reader.read_interface(&zone.name, entry));
    }
    if let Some(table) = vdom.table("system settings") {
        let settings: &ConfigEntry = &table.top_level_settings;
        let unsupported: UnsupportedSettings =
            system_keys::VDOM_SETTINGS_SCHEMA.find_unsupported(settings, "`config system settings`");
        reader.add_settings(ANY_ZONE, None, unsupported);
    }
    reader.add(ANY_ZONE, None, FilterScope::TransitAndNode, not_imported::unknown_firewall_tables(vdom));
    reader.read_family_tables(AddressFamily::V4, "");
    reader.read_family_tables(AddressFamily::V6, "6");
    reader.read_quarantine();
    reader.filters
}

/// Returns the deny rules for the filters, and reports each rule. A zone that no rule permits traffic from or
/// to needs no deny rule.
pub(super) fn deny_rules(
    filters: &[UnsupportedFilter],
    policies: &[ResolvedPolicy<'_>],
    zones: &ZoneTable<'_>,
    out: &mut ImportOutput<'_>,
) -> Vec<DraftRule> {
    let permitted_zones: BTreeSet<&str> = policies
        .iter()
        .filter(|policy| policy.is_permit())
        .flat_map(|policy| policy.from_zones.iter().chain(&policy.to_zones))
        .chain(zones.iter().filter(|zone| zone.allows_intrazone).map(|zone| &zone.name))
        .map(String::as_str)
        .collect();
    let mut rules: Vec<DraftRule> = Vec::new();
    for filter in filters.iter().filter(|filter| filter.scope != FilterScope::Node) {
        let zone: &str = &filter.zone;
        let is_needed: bool =
            zone == ANY_ZONE || permitted_zones.contains(zone) || permitted_zones.contains(ANY_ZONE);
        let Some(first) = filter.causes.first().filter(|_| is_needed) else { continue };
        let name: String = format!("filter-{}", first.line);
        for cause in &filter.causes {
            out.report_rule_difference(cause, TrafficEffect::DeniesMore, &name);
        }
        let addresses: String = filter.family.map_or("any".to_owned(), |it| it.any_prefix().to_string());
        let zone_pair_count: usize = if zone == ANY_ZONE { 1 } else { 2 };
        for (from, to) in [(zone, ANY_ZONE), (ANY_ZONE, zone)].into_iter().take(zone_pair_count) {
            rules.push(DraftRule {
                source: vec![addresses.clone()],
                destination: vec![addresses.clone()],
                denies_more_than_original: true,
                ..synthetic_rule(&name, from, to, "deny", &first.reason)
            });
        }
    }
    rules
}

impl FilterReader<'_, '_, '_> {
    fn add(
        &mut self,
        zone: &str,
        family: Option<AddressFamily>,
        scope: FilterScope,
        causes: Vec<UnsupportedConstruct>,
    ) {
        if !causes.is_empty() {
            self.filters.push(UnsupportedFilter { zone: zone.to_owned(), family, scope, causes });
        }
    }

    /// Adds a filter for unknown settings, and reports the settings that are known to close nothing.
    fn add_settings(&mut self, zone: &str, family: Option<AddressFamily>, settings: UnsupportedSettings) {
        settings.ignored_settings.iter().for_each(|cause| self.out.report_missing_feature(cause));
        self.add(zone, family, FilterScope::TransitAndNode, settings.unsupported_match_conditions);
    }

    /// Adds a filter for traffic inspection, or only reports the inspection with `--without-inspection`.
    fn add_inspection(&mut self, zone: &str, family: Option<AddressFamily>, line: u32, feature: &str) {
        let reason: String = format!("inspection with {feature} is not supported");
        if self.permit_without_inspection {
            return self.out.report_missing_feature(&UnsupportedConstruct::new(line, reason));
        }
        let reason: String = format!("{reason}; `--without-inspection` permits the traffic uninspected");
        self.add(zone, family, FilterScope::TransitAndNode, vec![UnsupportedConstruct::new(line, reason)]);
    }

    fn read_interface(&mut self, zone: &str, entry: &ConfigEntry) {
        self.add_settings(zone, None, system_keys::INTERFACE_SCHEMA.find_unsupported(entry, "an interface"));
        for address in entry.entries("secondaryip") {
            let unsupported: UnsupportedSettings =
                system_keys::SECONDARY_ADDRESS_SCHEMA.find_unsupported(address, "a secondary IP address");
            self.add_settings(zone, Some(AddressFamily::V4), unsupported);
        }
        if let Some(ipv6) = entry.nested_tables.get("ipv6") {
            let unsupported: UnsupportedSettings = system_keys::INTERFACE_IPV6_SCHEMA
                .find_unsupported(&ipv6.top_level_settings, "an interface's `config ipv6`");
            self.add_settings(zone, Some(AddressFamily::V6), unsupported);
        }
        if entry.value("scan-botnet-connections") == Some("block") {
            let line: u32 = entry.line_of("scan-botnet-connections");
            self.add_inspection(zone, None, line, "`set scan-botnet-connections` in an interface");
        }
        let binding: Option<&ConfigEntry> = self
            .vdom
            .table("firewall ipmacbinding setting")
            .filter(|_| entry.is_enabled("ipmac"))
            .map(|table| &table.top_level_settings);
        let is_bound = |key: &str| binding.is_some_and(|settings| settings.is_enabled(key));
        let is_dedicated: bool = entry.value("dedicated-to").is_some_and(|purpose| purpose != "none");
        let mut restrictions: Vec<(&str, Option<AddressFamily>, FilterScope, bool)> = vec![
            ("dedicated-to", None, FilterScope::Transit, is_dedicated),
            ("ipmac", Some(AddressFamily::V4), FilterScope::Transit, is_bound("bindthroughfw")),
            ("ipmac", Some(AddressFamily::V4), FilterScope::Node, is_bound("bindtofw")),
            ("security-mode", None, FilterScope::Node, entry.value("security-mode") == Some("802.1X")),
        ];
        for key in entry.settings.keys().filter(|key| key.starts_with("trust-ip")) {
            let family: AddressFamily =
                if key.starts_with("trust-ip6") { AddressFamily::V6 } else { AddressFamily::V4 };
            let is_restricted: bool = parse_subnet(entry.values(key)) != Some(family.any_prefix());
            restrictions.push((key.as_str(), Some(family), FilterScope::Node, is_restricted));
        }
        for (key, family, scope, _) in restrictions.into_iter().filter(|(.., is_active)| *is_active) {
            let reason: String = format!("`set {key}` in an interface is not supported");
            self.add(zone, family, scope, vec![UnsupportedConstruct::new(entry.line_of(key), reason)]);
        }
    }

    /// Reads the interface, TTL and local-in policies of one family, whose table names end with `suffix`.
    fn read_family_tables(&mut self, family: AddressFamily, suffix: &str) {
        let vdom: Vdom<'_> = self.vdom;
        for entry in vdom.enabled_entries(&format!("firewall interface-policy{suffix}")) {
            for zone in self.zones_of(entry.values("interface")) {
                self.add_inspection(&zone, Some(family), entry.line, "interface policies");
            }
        }
        for entry in vdom.enabled_entries(&format!("firewall local-in-policy{suffix}")) {
            let unsupported: UnsupportedSettings =
                system_keys::LOCAL_IN_SCHEMA.find_unsupported(entry, "a local-in policy");
            unsupported.ignored_settings.iter().for_each(|cause| self.out.report_missing_feature(cause));
            self.add(ANY_ZONE, Some(family), FilterScope::Node, unsupported.unsupported_match_conditions);
        }
        for entry in vdom.enabled_entries("firewall ttl-policy") {
            if family != AddressFamily::V4 || entry.value("action") == Some("accept") {
                continue;
            }
            for zone in self.zones_of(entry.values("srcintf")) {
                let cause: UnsupportedConstruct =
                    UnsupportedConstruct::new(entry.line, "`config firewall ttl-policy` is not supported");
                self.add(&zone, Some(family), FilterScope::TransitAndNode, vec![cause]);
            }
        }
    }

    /// Reads the quarantined MAC addresses whose traffic the firewall itself drops.
    fn read_quarantine(&mut self) {
        let causes: Vec<UnsupportedConstruct> = self
            .vdom
            .entries("user quarantine/targets")
            .filter(|target| target.entries("macs").any(|mac| mac.is_enabled("drop")))
            .map(|target| {
                UnsupportedConstruct::new(target.line, "quarantined MAC addresses are not supported")
            })
            .collect();
        self.add(ANY_ZONE, None, FilterScope::TransitAndNode, causes);
    }

    /// Returns the zones that may contain these interfaces, or `any`.
    fn zones_of(&self, interfaces: &[String]) -> Vec<String> {
        let mut zones: Vec<String> = Vec::new();
        for name in interfaces {
            match self.zones.find_by_zone_or_interface(name) {
                Some((zone, _)) => zones.push(zone.name.clone()),
                None if self.vdom.entry("system interface", name).is_some() => {}
                None => return vec![ANY_ZONE.to_owned()],
            }
        }
        if interfaces.is_empty() { vec![ANY_ZONE.to_owned()] } else { zones }
    }
}
