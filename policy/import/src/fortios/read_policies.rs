//! Resolves policies and access lists, and reports how the imported rules differ from them.

use super::super::draft::{DraftTiming, NameAllocator};
use super::super::{ImportError, ImportOptions};
use super::addresses::AddressFamily;
use super::output::ImportOutput;
use super::policy::{MatchVipSetting, ResolvedPolicy, SourceNatMode};
use super::policy_addresses::{PolicyAddressResolver, PolicyAddresses};
use super::policy_problems::PolicyImportProblems;
use super::pools::IpPool;
use super::schedules::{read_timing, stated_time_zone};
use super::services::{ServiceList, ServiceResolver};
use super::session_ttl::parse_timeout;
use super::tables::{ConfigEntry, Vdom};
use super::terms::ImportedService;
use super::vips::VipTable;
use super::zones::{ANY_ZONE, ZoneTable};
use super::{MatchBound, UnsupportedConstruct, keys};
use jiff::tz::TimeZone;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::find_time_zone;

/// The first FortiOS release in which deny policies match VIPs by default. Some of Fortinet's documents name
/// this release, and others the next.
const MATCH_VIP_DEFAULT_SINCE_RELEASE: [u32; 3] = [7, 2, 3];

/// The policy tables in evaluation order, as (path, address family of `srcaddr`, true for an access list).
const POLICY_TABLES: [(&str, AddressFamily, bool); 4] = [
    ("firewall acl", AddressFamily::V4, true),
    ("firewall acl6", AddressFamily::V6, true),
    ("firewall policy", AddressFamily::V4, false),
    ("firewall policy6", AddressFamily::V6, false),
];

/// Reads policies and resolves the objects that they refer to.
pub(super) struct PolicyReader<'t, 'o> {
    vdom: Vdom<'t>,
    zones: &'o ZoneTable<'t>,
    vips: &'o VipTable<'t>,
    services: &'o mut ServiceResolver<'t>,
    address_resolver: PolicyAddressResolver<'t, 'o>,
    fortios_release: Option<[u32; 3]>,
    permit_without_inspection: bool,
    time_zone: Option<TimeZone>,
    name_allocator: NameAllocator,
    /// The number of policies that use inspection.
    policies_with_inspection_count: usize,
    /// The number of policies that use each type of inspection.
    policy_counts_by_inspection_type: BTreeMap<&'static str, usize>,
}

impl<'t, 'o> PolicyReader<'t, 'o> {
    pub(super) fn new(
        vdom: Vdom<'t>,
        zones: &'o ZoneTable<'t>,
        vips: &'o VipTable<'t>,
        services: &'o mut ServiceResolver<'t>,
        fortios_release: Option<[u32; 3]>,
        options: &ImportOptions,
    ) -> Self {
        PolicyReader {
            vdom,
            zones,
            vips,
            services,
            address_resolver: PolicyAddressResolver::new(vdom, vips, options.use_address_lists),
            fortios_release,
            permit_without_inspection: options.permit_without_inspection,
            time_zone: stated_time_zone(vdom)
                .map(|(zone, _)| zone)
                .or_else(|| find_time_zone(options.time_zone?)),
            name_allocator: NameAllocator::default(),
            policies_with_inspection_count: 0,
            policy_counts_by_inspection_type: BTreeMap::new(),
        }
    }

    /// Returns all policies in evaluation order. Policies that match nothing after the import are included,
    /// because a VIP counts as used if any enabled policy refers to it.
    pub(super) fn read_all(
        mut self,
        out: &mut ImportOutput<'_>,
    ) -> Result<Vec<ResolvedPolicy<'t>>, ImportError> {
        let mut policies = Vec::new();
        for (table, family, is_acl) in POLICY_TABLES {
            for entry in self.vdom.entries(table) {
                policies.push(self.read_policy(entry, family, is_acl, out)?);
            }
        }
        let (count, kinds) = (self.policies_with_inspection_count, self.policy_counts_by_inspection_type);
        if count > 0 {
            let kinds =
                kinds.iter().map(|(kind, count)| format!("{kind} ({count})")).collect::<Vec<_>>().join(", ");
            let policies = if count == 1 { "1 policy".to_owned() } else { format!("{count} policies") };
            let message = match self.permit_without_inspection {
                true => format!(
                    "The traffic of {policies} is now permitted without inspection. These security \
                     profiles were not imported: {kinds}"
                ),
                false => format!(
                    "Security profiles are not supported, so the traffic of {policies} is now denied. To \
                     permit this traffic uninspected, import again with `--without-inspection`. Profiles \
                     in use: {kinds}"
                ),
            };
            out.report.remarks.insert(0, message);
        }
        Ok(policies)
    }

    fn read_policy(
        &mut self,
        config_entry: &'t ConfigEntry,
        family: AddressFamily,
        is_acl: bool,
        out: &mut ImportOutput<'_>,
    ) -> Result<ResolvedPolicy<'t>, ImportError> {
        let is_enabled = parse_enum_setting(config_entry, "status", &["enable", "disable"])? == "enable";
        let action = parse_enum_setting(config_entry, "action", &["deny", "accept", "ipsec", "ssl-vpn"])?;
        for key in config_entry
            .settings
            .keys()
            .filter(|key| key.ends_with("-negate") || key.starts_with("match-vip"))
        {
            parse_enum_setting(config_entry, key, &["disable", "enable"])?;
        }
        let kinds = if action == "accept" { lines_by_inspection_kind(config_entry) } else { BTreeMap::new() };
        let inspection = kinds.values().min().map(|line| {
            UnsupportedConstruct::new(*line, "inspection with security profiles is not supported")
        });
        // Replace an unsupported permit with a deny, so that no later rule permits the traffic without its
        // inspection or VPN.
        let deny_reason = match action {
            "accept" | "deny" => inspection.clone().filter(|_| !self.permit_without_inspection),
            _ => Some(UnsupportedConstruct::new(
                config_entry.line_of("action"),
                format!("VPN policies (`set action {action}`) are not supported"),
            )),
        };
        let is_permit = action == "accept" && deny_reason.is_none();
        let bound = if is_permit { MatchBound::Certain } else { MatchBound::Possible };
        let (kind, unsupported) = match is_acl {
            true => ("acl", keys::ACL_SCHEMA.find_unsupported(config_entry, "an access list")),
            false => ("policy", keys::POLICY_SCHEMA.find_unsupported(config_entry, "a policy")),
        };
        let mut problems = PolicyImportProblems {
            unsupported_conditions: unsupported.unsupported_match_conditions,
            ignored_settings: unsupported.ignored_settings,
            unsupported_list_members: Vec::new(),
        };
        let base_name =
            config_entry.value("name").map_or_else(|| format!("{kind}-{}", config_entry.name), str::to_owned);
        let mut vip_indices = BTreeSet::new();
        let source: PolicyAddresses =
            self.address_resolver.resolve(config_entry, "srcaddr", family, bound, None, &mut problems)?;
        let destination: PolicyAddresses = self.address_resolver.resolve(
            config_entry,
            "dstaddr",
            family,
            bound,
            Some(&mut vip_indices),
            &mut problems,
        )?;
        if source.host_lists.iter().any(|a| destination.host_lists.iter().any(|b| a.family == b.family)) {
            problems.unsupported_list_members.push(UnsupportedConstruct::new(
                config_entry.line,
                "a rule between two address lists cannot be restricted to one address family, so addresses of \
                 type fqdn and threat feeds are not supported in both the source and the destination",
            ));
        }
        let mut policy = ResolvedPolicy {
            config_entry,
            name: self.name_allocator.allocate(&base_name, |_| true),
            action: match (is_permit, config_entry.is_enabled("send-deny-packet")) {
                (true, _) => "permit",
                (_, true) => "reject",
                _ => "deny",
            },
            is_enabled,
            is_deny_widened: false,
            from_zones: self.resolve_zones(
                config_entry,
                if is_acl { "interface" } else { "srcintf" },
                bound,
                &mut problems,
            ),
            to_zones: if is_acl {
                vec![ANY_ZONE.to_owned()]
            } else {
                self.resolve_zones(config_entry, "dstintf", bound, &mut problems)
            },
            source_prefix_sets: source.prefix_sets,
            source_host_lists: source.host_lists,
            destination_prefix_sets: destination.prefix_sets,
            destination_host_lists: destination.host_lists,
            vip_indices,
            match_vip: if action == "deny" {
                self.read_match_vip_setting(config_entry)
            } else {
                MatchVipSetting::No
            },
            is_acl,
            services: self.resolve_services(config_entry, bound, &mut problems),
            timing: DraftTiming::default(),
            session_ttl: None,
            source_nat: SourceNatMode::Keep,
        };
        if is_acl || !is_permit && !policy.vip_indices.is_empty() && config_entry.is_enabled("dstaddr-negate")
        {
            policy.match_vip = MatchVipSetting::Yes;
        }
        if !is_acl {
            match read_timing(self.vdom, config_entry, is_permit, self.time_zone.as_ref(), &mut out.schedules)
            {
                Ok(timing) => policy.timing = timing,
                Err(cause) => problems.unsupported_conditions.push(cause),
            }
        }
        if is_permit {
            self.read_permit_settings(&mut policy, family, &mut problems);
        }
        policy.is_deny_widened = !is_permit
            && (deny_reason.is_some()
                || !problems.unsupported_conditions.is_empty()
                || !problems.unsupported_list_members.is_empty());
        if is_permit && !problems.unsupported_conditions.is_empty() {
            policy.source_prefix_sets.clear();
            policy.source_host_lists.clear();
        }
        if is_enabled && inspection.is_some() && policy.can_match_some_flow() {
            self.policies_with_inspection_count += 1;
            kinds
                .keys()
                .for_each(|kind| *self.policy_counts_by_inspection_type.entry(kind).or_default() += 1);
            problems.ignored_settings.extend(inspection);
        }
        problems.report_policy_differences(&policy, deny_reason, out);
        Ok(policy)
    }

    fn resolve_zones(
        &self,
        entry: &ConfigEntry,
        key: &str,
        bound: MatchBound,
        problems: &mut PolicyImportProblems,
    ) -> Vec<String> {
        let names = entry.values(key);
        if names.is_empty() {
            problems
                .unsupported_conditions
                .push(UnsupportedConstruct::new(entry.line, format!("the policy has no `set {key}`")));
        }
        let is_any = names.is_empty() || names.iter().any(|name| name == ANY_ZONE);
        let checks_zone_conditions = key == "srcintf" && bound == MatchBound::Certain;
        if is_any
            && !(checks_zone_conditions
                && self.zones.iter().any(|zone| !zone.unsupported_conditions.is_empty()))
        {
            return vec![ANY_ZONE.to_owned()];
        }
        let listed_zones: Vec<_> = match is_any {
            true => self.zones.iter().map(|zone| (zone, true)).collect(),
            false => names.iter().filter_map(|name| self.zones.find_by_zone_or_interface(name)).collect(),
        };
        let mut zones = BTreeSet::new();
        for (zone, is_entire_zone) in listed_zones {
            let before = problems.unsupported_list_members.len();
            if !is_entire_zone {
                let reason = format!(
                    "the policy applies to only some interfaces of zone {}, but Tidegate \
                     rules match whole zones",
                    zone.name
                );
                problems.unsupported_list_members.push(UnsupportedConstruct::new(entry.line_of(key), reason));
            }
            problems
                .unsupported_list_members
                .extend(zone.unsupported_conditions.iter().filter(|_| checks_zone_conditions).cloned());
            if problems.unsupported_list_members.len() == before || bound == MatchBound::Possible {
                zones.insert(zone.name.clone());
            }
        }
        zones.into_iter().collect()
    }

    fn resolve_services(
        &mut self,
        entry: &'t ConfigEntry,
        bound: MatchBound,
        problems: &mut PolicyImportProblems,
    ) -> Vec<Rc<ImportedService>> {
        let uses_internet_service =
            entry.is_enabled("internet-service") || entry.is_enabled("internet-service6");
        let list = match entry.value("service") {
            Some(_) if uses_internet_service => {
                ServiceList::possibly_matching_any_flow(UnsupportedConstruct::new(entry.line, ""))
            }
            _ => self.services.resolve_for_policy(entry),
        };
        problems
            .unsupported_list_members
            .extend(list.unsupported_constructs.iter().filter(|_| !uses_internet_service).cloned());
        list.services(bound).to_vec()
    }

    fn read_match_vip_setting(&self, entry: &ConfigEntry) -> MatchVipSetting {
        match (entry.value("match-vip"), self.fortios_release) {
            _ if entry.is_enabled("match-vip") || entry.is_enabled("match-vip-only") => MatchVipSetting::Yes,
            (None, Some(release)) if release >= MATCH_VIP_DEFAULT_SINCE_RELEASE => MatchVipSetting::Yes,
            (None, None) => MatchVipSetting::Unknown,
            _ => MatchVipSetting::No,
        }
    }

    /// Reads the session timeout and source NAT settings of a permit policy, and checks the conditions that
    /// apply only to permits.
    fn read_permit_settings(
        &self,
        policy: &mut ResolvedPolicy<'t>,
        family: AddressFamily,
        problems: &mut PolicyImportProblems,
    ) {
        let entry = policy.config_entry;
        let unsupported_at = |key: &str, reason: &str| UnsupportedConstruct::new(entry.line_of(key), reason);
        if self.vdom.system_setting("ngfw-mode") == Some("policy-based") {
            problems.unsupported_conditions.push(unsupported_at(
                "action",
                "with `ngfw-mode policy-based`, FortiOS also checks traffic against `config firewall \
                 security-policy`, and that table is not imported",
            ));
        }
        if entry.is_enabled("match-vip-only") {
            problems.unsupported_conditions.push(unsupported_at(
                "match-vip-only",
                "`set match-vip-only` in an accept policy is not supported",
            ));
        } else if entry.is_enabled("match-vip")
            && !self.vips.entries.is_empty()
            && policy.has_ordinary_destination()
        {
            problems.unsupported_list_members.push(unsupported_at(
                "match-vip",
                "`set match-vip` is not imported for accept policies. If this policy should permit traffic \
                 to a VIP, add the VIP to its `dstaddr` and import again",
            ));
        }
        match entry
            .value("session-ttl")
            .filter(|ttl| *ttl != "0")
            .map(|ttl| parse_timeout(ttl, 1))
            .transpose()
        {
            Ok(ttl) => policy.session_ttl = ttl,
            Err(error) => problems.ignored_settings.push(unsupported_at(
                "session-ttl",
                &format!("the policy's `session-ttl` is ignored: {error}"),
            )),
        }
        if !entry.is_enabled("nat") || self.vdom.system_setting("central-nat") == Some("enable") {
            return;
        }
        if family == AddressFamily::V6 || entry.value("srcaddr6").is_some() {
            problems.ignored_settings.push(unsupported_at(
                "nat",
                "`set nat enable` is not supported for IPv6; IPv6 flows are forwarded untranslated",
            ));
        }
        if family == AddressFamily::V6 || entry.value("srcaddr").is_none() {
            return;
        }
        policy.source_nat = SourceNatMode::Interface;
        if entry.is_enabled("ippool") {
            match IpPool::from_policy(self.vdom, entry, &mut problems.ignored_settings) {
                Ok(pool) => policy.source_nat = SourceNatMode::Pool(pool),
                Err(cause) => problems.unsupported_conditions.push(cause),
            }
        }
    }
}

/// Returns the value of an enumerated setting, which defaults to the first of `values`. An unknown value
/// fails the import, because a guess could invert a deny.
fn parse_enum_setting(
    entry: &ConfigEntry,
    key: &str,
    values: &[&'static str],
) -> Result<&'static str, ImportError> {
    let configured = entry.values(key).join(" ");
    values.iter().copied().find(|value| configured.is_empty() || *value == configured).ok_or_else(|| {
        let help = format!("use one of: {}", values.join(", "));
        ImportError::new(entry.line_of(key), format!("invalid value in `set {key} {configured}`"))
            .with_help(help)
    })
}

/// Returns the types of inspection that a permit policy uses, each with its source line.
fn lines_by_inspection_kind(entry: &ConfigEntry) -> BTreeMap<&'static str, u32> {
    let uses_profile = |key: &str| match key {
        // This setting works without `utm-status`.
        "scan-botnet-connections" => entry.value(key) == Some("block"),
        _ => entry.value(key).is_some() && entry.value("utm-status") != Some("disable"),
    };
    let profiles = keys::SECURITY_PROFILES.iter().filter(|(key, _)| uses_profile(key));
    let mut kinds: BTreeMap<_, _> = profiles.map(|(key, kind)| (*kind, entry.line_of(key))).collect();
    // FortiOS adds `certificate-inspection` to policies automatically. It has no effect unless inspection is
    // enabled.
    let inspects_tls = match entry.value("ssl-ssh-profile") {
        None | Some("no-inspection") => false,
        Some("certificate-inspection") => entry.is_enabled("utm-status") || !kinds.is_empty(),
        Some(_) => true,
    };
    if inspects_tls {
        kinds.insert("SSL/SSH inspection", entry.line_of("ssl-ssh-profile"));
    }
    kinds
}
