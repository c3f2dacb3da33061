//! Writes the firewall rules.
//!
//! FortiOS evaluates a flow to a virtual IP (VIP) only against policies that refer to the VIP and deny
//! policies with `match-vip`. Other flows are evaluated only against the policies for ordinary addresses. The
//! rules therefore form two sections, each in source order: first the rules for translated flows, ending with
//! a deny, and then all other rules.

use super::super::ImportError;
use super::super::draft::{DraftRule, NameAllocator};
use super::super::report::TrafficEffect;
use super::UnsupportedConstruct;
use super::addresses::{self, PrefixSet};
use super::destination_nat::VipImportOutcome;
use super::host_lists::{HostListMatch, RuleAddresses};
use super::limits::LimitWriter;
use super::output::{ImportOutput, synthetic_rule};
use super::policy::{MatchVipSetting, ResolvedPolicy, SourceNatMode};
use super::terms::{ImportedService, ServiceTerm};
use super::vips::{ExternalAddress, Vip, VipTable, VipTarget};
use super::zones::{self, ANY_ZONE, ZoneTable};
use std::collections::BTreeMap;
use std::rc::Rc;
use tidegate_policy::RULES_MAX;

/// Maximum number of applications in one rule.
const MAX_APPLICATIONS_PER_RULE: usize = 1024;

/// The flows that an enabled rule permits. Source NAT rules are derived from these.
#[derive(Debug)]
pub(super) struct PermittedFlows<'p, 't> {
    pub(super) from_zone: String,
    pub(super) to_zone: String,
    /// `None` for the rule that permits all intrazone traffic.
    pub(super) policy: Option<&'p ResolvedPolicy<'t>>,
    pub(super) source_prefix_sets: Vec<Rc<PrefixSet>>,
    pub(super) destination_prefix_sets: Vec<Rc<PrefixSet>>,
    /// True if the rule permits all services between its addresses. Always false for a rule for traffic to a
    /// VIP, and for a rule with an address list, a schedule or an expiry.
    pub(super) permits_all_services: bool,
}

/// The match criteria of a policy, or a subset of them such as the flows to one VIP.
struct MatchCriteria<'a> {
    from: &'a [String],
    destination: &'a [Rc<PrefixSet>],
    destination_lists: &'a [HostListMatch],
    services: &'a [Rc<ImportedService>],
    matches_dnat_flows: bool,
    is_widened: bool,
}

struct RuleWriter<'w, 'r, 'p, 't> {
    import_output: &'w mut ImportOutput<'r>,
    limits: &'w mut LimitWriter<'t>,
    /// Rule name allocators, one for each pair of source and destination zone.
    name_allocators_by_zone_pair: BTreeMap<(String, String), NameAllocator>,
    permitted_flows: Vec<PermittedFlows<'p, 't>>,
}

/// Writes all firewall rules, starting with `filter_rules`, and returns the permitted flows for source NAT.
pub(super) fn write_rules<'p, 't>(
    filter_rules: Vec<DraftRule>,
    policies: &'p [ResolvedPolicy<'t>],
    vips: &VipTable<'t>,
    outcomes: &[VipImportOutcome],
    zones: &ZoneTable<'t>,
    limits: &mut LimitWriter<'t>,
    import_output: &mut ImportOutput<'_>,
) -> Result<Vec<PermittedFlows<'p, 't>>, ImportError> {
    let mut writer = RuleWriter {
        import_output,
        limits,
        name_allocators_by_zone_pair: BTreeMap::new(),
        permitted_flows: Vec::new(),
    };
    filter_rules.into_iter().for_each(|rule| writer.push_rule(rule));
    let policies: Vec<&ResolvedPolicy<'t>> =
        policies.iter().filter(|policy| policy.can_match_some_flow()).collect();
    let imported_vips = vips
        .entries
        .iter()
        .zip(outcomes)
        .filter_map(|(vip, outcome)| Some((vip, outcome.imported_target()?)));
    let imported_vips: Vec<(&Vip<'t>, VipTarget)> = imported_vips.collect();
    // For each source zone, find the index of the last policy that permits traffic to a VIP. A later
    // `match-vip` deny needs no rule, because the VIP section ends with a deny anyway.
    let mut last_permit: BTreeMap<&str, usize> = BTreeMap::new();
    for (at, policy) in
        policies.iter().enumerate().filter(|(_, policy)| policy.is_permit() && !policy.vip_indices.is_empty())
    {
        last_permit.extend(policy.from_zones.iter().map(|zone| (zone.as_str(), at)));
    }
    for (at, policy) in policies.iter().enumerate() {
        writer.write_referenced_vip_rules(policy, vips, outcomes)?;
        let matches_source_zone = |zone: &str| {
            zone == ANY_ZONE
                || policy.from_zones.iter().any(|source_zone| source_zone == zone || source_zone == ANY_ZONE)
        };
        if policy.match_vip != MatchVipSetting::No
            && last_permit.iter().any(|(zone, last)| *last > at && matches_source_zone(zone))
        {
            writer.write_match_vip_rules(policy, &imported_vips)?;
        }
    }
    writer.write_final_vip_denies(vips, outcomes, &imported_vips);
    for policy in policies.iter().filter(|policy| {
        policy.has_ordinary_destination() && !policy.config_entry.is_enabled("match-vip-only")
    }) {
        writer.write_zone_pair_rules(policy, &MatchCriteria::from_policy(policy))?;
    }
    writer.write_intrazone_rules(zones);
    writer.write_full_cone_rules(&policies);
    writer.check_rule_count(0, 0)?;
    Ok(writer.permitted_flows)
}

impl<'a> MatchCriteria<'a> {
    fn from_policy(policy: &'a ResolvedPolicy<'_>) -> Self {
        let ResolvedPolicy { from_zones, destination_prefix_sets, services, is_deny_widened, .. } = policy;
        MatchCriteria {
            from: from_zones,
            destination: destination_prefix_sets,
            destination_lists: &policy.destination_host_lists,
            services,
            matches_dnat_flows: false,
            is_widened: *is_deny_widened,
        }
    }
}

impl<'p, 't> RuleWriter<'_, '_, 'p, 't> {
    /// Writes the policy's rules for the VIPs that it refers to.
    fn write_referenced_vip_rules(
        &mut self,
        policy: &'p ResolvedPolicy<'t>,
        vips: &VipTable<'t>,
        outcomes: &[VipImportOutcome],
    ) -> Result<(), ImportError> {
        let mut skipped_vips = Vec::new();
        for (vip, outcome) in policy.vip_indices.iter().map(|at| (&vips.entries[*at], &outcomes[*at])) {
            match (outcome, outcome.imported_target()) {
                (VipImportOutcome::NotImported(cause), _) => skipped_vips.push(cause.clone()),
                (_, Some(_))
                    if zones::intersect_zone_lists(&policy.from_zones, &vip.source_zones).is_empty() =>
                {
                    let message = format!(
                        "VIP {} does not apply to the policy's source interface",
                        vip.config_entry.name
                    );
                    skipped_vips
                        .push(UnsupportedConstruct::new(policy.config_entry.line_of("dstaddr"), message));
                }
                (_, Some(target)) => self.write_vip_rules(policy, vip, target, policy.is_deny_widened)?,
                // Write a disabled rule, so that the operator can enable it later.
                _ if !policy.is_enabled => {
                    vip.target
                        .iter()
                        .try_for_each(|target| self.write_vip_rules(policy, vip, *target, false))?;
                }
                _ => {}
            }
        }
        let is_fully_skipped =
            skipped_vips.len() == policy.vip_indices.len() && !policy.has_ordinary_destination();
        for cause in skipped_vips.iter().filter(|_| policy.is_permit() && policy.is_enabled) {
            self.import_output.report_rule_difference(
                cause,
                if is_fully_skipped { TrafficEffect::PermitSkipped } else { TrafficEffect::PermitsLess },
                &policy.name,
            );
        }
        Ok(())
    }

    /// Writes the rules that apply a deny policy with `match-vip` to the imported VIPs.
    fn write_match_vip_rules(
        &mut self,
        policy: &'p ResolvedPolicy<'t>,
        imported_vips: &[(&Vip<'t>, VipTarget)],
    ) -> Result<(), ImportError> {
        let before = self.import_output.draft.rule.len();
        let mut causes = Vec::new();
        if policy.match_vip == MatchVipSetting::Unknown {
            let message = "this deny policy now also blocks traffic to VIPs. Only some FortiOS releases do \
                that by default, and the file does not name its release. Import a backup that includes the \
                `#config-version` line";
            causes.push(UnsupportedConstruct::new(policy.config_entry.line, message));
        }
        let is_widened = policy.is_deny_widened || !causes.is_empty();
        if !policy.is_acl
            && addresses::any_contains(
                &policy.destination_prefix_sets,
                &addresses::AddressFamily::V4.any_prefix(),
            )
        {
            if !imported_vips.is_empty() {
                self.write_zone_pair_rules(
                    policy,
                    &MatchCriteria {
                        matches_dnat_flows: true,
                        is_widened,
                        ..MatchCriteria::from_policy(policy)
                    },
                )?;
            }
        } else {
            for (vip, target) in imported_vips {
                let Some(is_exact) = policy.deny_covers_entire_vip(vip, *target) else { continue };
                if !is_exact {
                    let message = "this deny policy may cover only some of a VIP's addresses (external or \
                        mapped), but the imported rule denies traffic to the whole VIP";
                    causes.push(UnsupportedConstruct::new(policy.config_entry.line_of("dstaddr"), message));
                }
                self.write_vip_rules(policy, vip, *target, is_widened || !is_exact)?;
            }
        }
        if policy.is_enabled && self.import_output.draft.rule.len() > before {
            causes.iter().for_each(|cause| {
                self.import_output.report_rule_difference(cause, TrafficEffect::DeniesMore, &policy.name)
            });
        }
        Ok(())
    }

    /// Writes the policy's rules for one VIP. The rules match the server and only this VIP's mapped ports,
    /// because other VIPs may map to other ports of the server.
    fn write_vip_rules(
        &mut self,
        policy: &'p ResolvedPolicy<'t>,
        vip: &Vip<'t>,
        target: VipTarget,
        is_widened: bool,
    ) -> Result<(), ImportError> {
        let narrowed = |service: &Rc<ImportedService>| match policy.post_nat_service_terms(service, vip) {
            common if common == service.terms => Some(service.clone()),
            common => ImportedService::new(&vip.config_entry.name, common, service.timeout),
        };
        let services: Vec<Rc<ImportedService>> = policy.services.iter().filter_map(narrowed).collect();
        if services.is_empty() && !policy.is_permit() {
            return Ok(());
        }
        if services.is_empty() {
            let message = format!(
                "no rule was created for this policy's traffic to VIP `{}`. The VIP does not forward to any \
                 port in the policy's `service` list",
                vip.config_entry.name
            );
            self.import_output
                .report
                .notes_with_line_numbers
                .push((policy.config_entry.line_of("service"), message));
            return Ok(());
        }
        let from = &zones::intersect_zone_lists(&policy.from_zones, &vip.source_zones);
        let destination = &[PrefixSet::new("", target.server_addresses.prefixes())];
        self.write_zone_pair_rules(
            policy,
            &MatchCriteria {
                from,
                destination,
                destination_lists: &[],
                services: &services,
                matches_dnat_flows: true,
                is_widened,
            },
        )
    }

    /// Ends the VIP section with deny rules, so that a later rule for `all` or for the server cannot permit
    /// traffic to a VIP.
    fn write_final_vip_denies(
        &mut self,
        vips: &VipTable<'t>,
        outcomes: &[VipImportOutcome],
        imported_vips: &[(&Vip<'t>, VipTarget)],
    ) {
        if !imported_vips.is_empty() {
            let servers =
                imported_vips.iter().flat_map(|(_, target)| target.server_addresses.prefixes()).collect();
            let destination = self.import_output.address_list(&[PrefixSet::new("vip-servers", servers)]);
            let message = "Internal hosts may be unable to reach a VIP (hairpin NAT). If they need to, give \
                the VIP `set extintf any` in FortiOS. Then add a FortiOS policy from their zone to the VIP, \
                and import again";
            self.import_output.report.remarks.push(message.to_owned());
            let message = "this rule denies all VIP traffic that the rules above do not permit";
            self.push_rule(DraftRule {
                destination,
                matches_only_translated: true,
                ..synthetic_rule("other-vips", ANY_ZONE, ANY_ZONE, "deny", message)
            });
        }
        // Deny the untranslated flows of VIPs that were imported only partly or not at all. FortiOS
        // translated these flows, but without a NAT rule they would be forwarded to the external address
        // itself.
        for (vip, outcome) in vips.entries.iter().zip(outcomes) {
            let (
                ExternalAddress::Addresses(range),
                VipImportOutcome::NotImported(_) | VipImportOutcome::Narrowed(_),
            ) = (vip.external_address, outcome)
            else {
                continue;
            };
            let Some(service) = ImportedService::new(
                &format!("{}-outside", vip.config_entry.name),
                vip.external_terms.clone(),
                None,
            ) else {
                continue;
            };
            for from in &vip.source_zones {
                let mut rule = synthetic_rule(
                    &vip.config_entry.name,
                    from,
                    ANY_ZONE,
                    "deny",
                    "denies traffic to a VIP where its port forwarding or NAT could not be imported",
                );
                rule.destination = self.import_output.address_list(&[PrefixSet::new("", range.prefixes())]);
                rule.application =
                    self.import_output.write_applications_for_services(std::slice::from_ref(&service));
                rule.denies_more_than_original = matches!(outcome, VipImportOutcome::NotImported(_));
                if !vip.source_filter.is_empty() {
                    rule.source =
                        self.import_output.address_list(&[PrefixSet::new("", vip.source_filter.clone())]);
                }
                self.push_rule(rule);
            }
        }
    }

    /// Writes the rules for `intrazone allow`. These follow the policy rules, so that explicit intrazone
    /// policies take precedence.
    fn write_intrazone_rules(&mut self, zones: &ZoneTable<'t>) {
        for zone in zones.iter().filter(|zone| zone.allows_intrazone) {
            zone.unsupported_conditions.iter().for_each(|cause| {
                self.import_output.report_rule_difference(cause, TrafficEffect::PermitSkipped, "intrazone")
            });
            if zone.unsupported_conditions.is_empty() {
                self.push_rule(synthetic_rule(
                    "intrazone",
                    &zone.name,
                    &zone.name,
                    "permit",
                    "set intrazone allow",
                ));
                let (from_zone, to_zone) = (zone.name.clone(), zone.name.clone());
                let destination_prefix_sets =
                    vec![PrefixSet::new("", vec![addresses::AddressFamily::V4.any_prefix()])];
                self.permitted_flows.push(PermittedFlows {
                    from_zone,
                    to_zone,
                    policy: None,
                    source_prefix_sets: destination_prefix_sets.clone(),
                    destination_prefix_sets,
                    permits_all_services: true,
                });
            }
        }
    }

    /// Writes permit rules for inbound UDP flows through full-cone NAT. With `permit-any-host`, FortiOS lets
    /// outside hosts reach a mapped port without a policy, but Tidegate requires a rule.
    fn write_full_cone_rules(&mut self, policies: &[&ResolvedPolicy<'t>]) {
        let uses_full_cone = |policy: &&&ResolvedPolicy<'t>| matches!(policy.source_nat, SourceNatMode::Pool(pool) if pool.is_full_cone());
        for policy in policies.iter().filter(|policy| policy.is_enabled).filter(uses_full_cone) {
            let mut destination: Vec<String> = self.import_output.address_list(&policy.source_prefix_sets);
            for hosts in &policy.source_host_lists {
                if hosts.family == addresses::AddressFamily::V4 && destination != ["any"] {
                    destination.push(self.import_output.write_host_list(&hosts.list));
                }
            }
            if destination.is_empty() {
                continue;
            }
            for (from, to) in
                policy.to_zones.iter().flat_map(|to| policy.from_zones.iter().map(move |from| (to, from)))
            {
                let rule = synthetic_rule(
                    &format!("{}-callers", policy.name),
                    from,
                    to,
                    "permit",
                    "set permit-any-host enable",
                );
                let application = vec!["udp-any".to_owned()];
                self.push_rule(DraftRule {
                    destination: destination.clone(),
                    timing: policy.timing.clone(),
                    application,
                    matches_only_translated: true,
                    ..rule
                });
            }
        }
    }

    /// Writes the rules for each pair of source and destination zone.
    fn write_zone_pair_rules(
        &mut self,
        policy: &'p ResolvedPolicy<'t>,
        criteria: &MatchCriteria<'_>,
    ) -> Result<(), ImportError> {
        for addresses in policy.rule_addresses(criteria.destination, criteria.destination_lists) {
            self.check_rule_count(criteria.from.len() * policy.to_zones.len(), policy.config_entry.line)?;
            self.write_rules_between(policy, criteria, &addresses);
        }
        Ok(())
    }

    /// Fails if `added_count` more rules would exceed the limit.
    fn check_rule_count(&self, added_count: usize, line: u32) -> Result<(), ImportError> {
        if self.import_output.draft.rule.len() + added_count <= RULES_MAX {
            return Ok(());
        }
        let message: String = format!(
            "the FortiOS policies would exceed the limit of {RULES_MAX} rules in total (each pair of \
             interfaces needs its own rule)"
        );
        Err(ImportError::new(line, message)
            .with_help("group interfaces into zones with `config system zone`"))
    }

    fn write_rules_between(
        &mut self,
        policy: &'p ResolvedPolicy<'t>,
        criteria: &MatchCriteria<'_>,
        addresses: &[RuleAddresses; 2],
    ) {
        let [source, destination]: &[RuleAddresses; 2] = addresses;
        let rule = DraftRule {
            name: policy.name.clone(),
            source: self.import_output.write_rule_addresses(source),
            destination: self.import_output.write_rule_addresses(destination),
            action: policy.action,
            timing: policy.timing.clone(),
            session_ttl: policy.session_ttl,
            tcp_rst: policy.is_permit() && policy.config_entry.is_enabled("timeout-send-rst"),
            matches_only_translated: criteria.matches_dnat_flows,
            log: policy.config_entry.value("logtraffic") == Some("all"),
            enabled: (!policy.is_enabled).then_some(false),
            description: Some(policy.description()),
            denies_more_than_original: criteria.is_widened,
            ..DraftRule::default()
        };
        let applications: Vec<String> = self.import_output.write_applications_for_services(criteria.services);
        let permits_all_services: bool = !criteria.matches_dnat_flows
            && !policy.timing.is_timed()
            && addresses.iter().all(|side| matches!(side, RuleAddresses::Prefixes(_)))
            && criteria.services.iter().any(|service| service.terms.contains(&ServiceTerm::ALL));
        for (from, to) in
            criteria.from.iter().flat_map(|from| policy.to_zones.iter().map(move |to| (from, to)))
        {
            let limit: Option<String> = self.limits.limit_for_rule(policy, from, self.import_output);
            for chunk in applications.chunks(MAX_APPLICATIONS_PER_RULE) {
                self.push_rule(DraftRule {
                    from_zone: from.clone(),
                    to_zone: to.clone(),
                    application: chunk.to_vec(),
                    limit: limit.clone(),
                    ..rule.clone()
                });
            }
            if !policy.is_permit() || !policy.is_enabled {
                continue;
            }
            // Hairpin NAT: a client in the server's zone is translated to the virtual address in that zone,
            // so that replies return through the firewall.
            if criteria.matches_dnat_flows && from == to && to != ANY_ZONE {
                self.import_output.interface_nat_zones.insert(to.clone());
            }
            self.permitted_flows.push(PermittedFlows {
                from_zone: from.clone(),
                to_zone: to.clone(),
                policy: Some(policy),
                source_prefix_sets: source.prefixes_for_nat(),
                destination_prefix_sets: destination.prefixes_for_nat(),
                permits_all_services,
            });
        }
    }

    fn push_rule(&mut self, mut rule: DraftRule) {
        let names = self
            .name_allocators_by_zone_pair
            .entry((rule.from_zone.clone(), rule.to_zone.clone()))
            .or_default();
        rule.name = names.allocate(&rule.name, |_| true);
        self.import_output.draft.rule.push(rule);
    }
}
