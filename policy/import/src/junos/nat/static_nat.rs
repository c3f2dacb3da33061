//! Converts static NAT.
//!
//! A Junos rule applies only to the zones of its rule set. `[[static_nat]]` translates inbound flows from all
//! zones, takes precedence over other NAT tables, and has no match conditions. If this makes a difference,
//! the rule is converted to destination NAT and source NAT instead.

use super::super::super::ImportError;
use super::super::super::draft::{DraftRule, DraftStaticNat, NameAllocator};
use super::destination::{DnatRuleWithTarget, DnatTarget, PortMapping};
use super::flows::{NatAddresses, NatMatch, includes_zone};
use super::pools::SourceNatPool;
use super::rules::{NatKind, NatRule};
use super::source::{SnatRuleWithTarget, SnatTarget};
use super::values::{self, address_count, format_prefix, prefixes_overlap};
use super::{NatWriter, SkipReason, check_nat_table_limit, deny_rule_template};
use crate::prefixes::parse_prefix;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use tidegate_rules::{NAT_POOL_ADDRESSES_MAX, NatPrefixMapping};

/// Maximum number of hosts in a rule that is expanded per host. Each host needs two tables and a pool.
const MAX_EXPANDED_HOSTS_PER_RULE: usize = 16;
/// Maximum number of static NAT rules that are checked for address conflicts with all other rules. Later
/// rules never become `[[static_nat]]` tables. The value exceeds the number of tables that a policy can have.
const CONFLICT_CHECK_RULES_MAX: usize = 1024;

/// A static NAT rule, with its internal prefix if that is known.
struct ParsedStaticNatRule {
    rule: NatRule,
    private_prefix: Option<IpNet>,
    /// The public prefix and the port translation.
    public_prefix_and_ports: Result<(IpNet, PortMapping), SkipReason>,
}

impl ParsedStaticNatRule {
    /// Returns the public and internal prefixes if the rule is supported and has no source or service
    /// conditions.
    fn unconditional_public_and_private_prefixes(&self) -> Option<(IpNet, IpNet)> {
        let is_unconditional = self.rule.matched_flows.source_addresses.covers_entire_families()
            && self.rule.matched_flows.services.is_empty();
        Some((self.public_prefix_and_ports.as_ref().ok()?.0, self.private_prefix?))
            .filter(|_| is_unconditional)
    }

    fn overlaps_private_prefix(&self, net: IpNet) -> bool {
        prefixes_overlap(self.private_prefix.as_slice(), &[net])
    }

    fn overlaps_public(&self, net: IpNet) -> bool {
        prefixes_overlap(&self.rule.matched_flows.destination_addresses.nets, &[net])
    }
}

impl NatWriter<'_, '_, '_, '_> {
    /// Writes the `[[static_nat]]` tables. Returns the remaining rules as destination NAT rules and source
    /// NAT rules.
    pub(super) fn write_static_nat(
        &mut self,
        rules: Vec<NatRule>,
        dnat_plans: &[DnatRuleWithTarget],
        snat_plans: &[SnatRuleWithTarget],
    ) -> Result<(Vec<DnatRuleWithTarget>, Vec<SnatRuleWithTarget>), ImportError> {
        let mappings = merge_identical_mappings_across_zones(
            rules.into_iter().map(|rule| self.resolve_static_mapping(rule)).collect(),
        );
        let (mut static_dnat, mut static_snat, mut written) = (Vec::new(), Vec::new(), Vec::new());
        let (mut names, mut remaining) = (NameAllocator::default(), NAT_POOL_ADDRESSES_MAX);
        for (index, mapping) in mappings.iter().enumerate() {
            let prefixes = mapping.public_prefix_and_ports.clone().and_then(|_| {
                let (public, private) = mapping.unconditional_public_and_private_prefixes().ok_or_else(|| {
                    format!(
                        "it has a source, protocol or port condition. The import supports these conditions \
                         only for IPv4 rules with up to {MAX_EXPANDED_HOSTS_PER_RULE} addresses"
                    )
                })?;
                check_nat_table_limit(if index < CONFLICT_CHECK_RULES_MAX {
                    written.len() + 1
                } else {
                    index
                })?;
                self.check_static_nat_equivalent(
                    mapping, public, private, &mappings, dnat_plans, snat_plans,
                )?;
                if let IpNet::V4(_) = public {
                    let rest = remaining.checked_sub(address_count(public));
                    remaining = rest.ok_or(format!(
                        "it exceeds Tidegate's limit of {NAT_POOL_ADDRESSES_MAX} static NAT addresses"
                    ))?;
                }
                Ok((public, private))
            });
            match prefixes {
                Ok((public, private)) => {
                    self.write_static_nat_table(&mapping.rule, public, private, &mut names);
                    written.push((&mapping.rule, private));
                }
                Err(reason) => {
                    self.expand_to_per_host_rules(mapping, reason, &mut static_dnat, &mut static_snat)
                }
            }
        }
        self.deny_flows_from_inapplicable_zones(&written)?;
        Ok((static_dnat, static_snat))
    }

    fn resolve_static_mapping(&mut self, rule: NatRule) -> ParsedStaticNatRule {
        let private = self.resolve_private_prefix(&rule);
        let public_prefix_and_ports = rule.action_if_match_is_exact().and_then(|action| {
            let (private, tree) = (private.clone()?, self.tree);
            let [public] = rule.matched_flows.destination_addresses.nets[..] else {
                return Err("the rule's destination is not a single prefix".to_owned());
            };
            match (public, private, tree.word(action).starts_with("nptv6")) {
                (IpNet::V4(_), IpNet::V4(_), false) if public.prefix_len() == private.prefix_len() => {}
                (IpNet::V6(public), IpNet::V6(private), true)
                    if NatPrefixMapping::new(private, public).is_some() => {}
                (IpNet::V4(_), IpNet::V4(_), false) => {
                    return Err("the public and internal prefixes have different lengths".to_owned());
                }
                _ => {
                    return Err("for IPv6, Tidegate supports only `nptv6-prefix`, with two prefixes of the \
                        same length (/64 or shorter)"
                        .to_owned());
                }
            }
            let mapped = tree
                .find_active_path(action, &["mapped-port"])
                .map(|id| values::descendant_words(tree, id))
                .unwrap_or_default();
            let matched_ports =
                rule.matched_flows.services.iter().flat_map(|service| service.ports.iter().copied());
            let port =
                match (values::parse_port_ranges(&mapped).as_deref(), &matched_ports.collect::<Vec<_>>()[..])
                {
                    (Some([]), _) => PortMapping::Unchanged,
                    (Some([(first @ 1.., last)]), [(a, b)]) if last - first == b - a => {
                        PortMapping::ShiftedTo(*first)
                    }
                    _ => {
                        return Err(
                            "`mapped-port` and `destination-port` must be two valid port ranges of the same \
                         size"
                                .to_owned(),
                        );
                    }
                };
            self.report_ignored_routing_instance(&rule, action);
            Ok((public, port))
        });
        ParsedStaticNatRule { rule, private_prefix: private.ok(), public_prefix_and_ports }
    }

    /// Returns the internal prefix of a rule.
    fn resolve_private_prefix(&mut self, rule: &NatRule) -> Result<IpNet, SkipReason> {
        let (tree, action) = (self.tree, rule.action.clone()?);
        let args = tree.statements_at(action, &[]).map(|id| tree.word(id));
        let args: Vec<&str> =
            args.filter(|word| !["mapped-port", "routing-instance"].contains(word)).collect();
        match (tree.word(action), &args[..]) {
            ("prefix" | "nptv6-prefix", [text]) => {
                parse_prefix(text).ok_or(format!("{text} is not a valid prefix"))
            }
            ("prefix-name" | "nptv6-prefix-name", [name]) => {
                match self.rule_writer.address_books.exact_prefixes(name)?[..] {
                    [prefix] => Ok(prefix),
                    _ => Err(format!("address {name} is not a single prefix")),
                }
            }
            ("inet", _) => {
                Err("`static-nat inet` is NAT64, which is not imported; add a [[nat64]] table".to_owned())
            }
            (other, _) => Err(format!("`static-nat {other}` is not supported")),
        }
    }

    /// Checks that a `[[static_nat]]` table would behave like the Junos rule, and returns the reason if not.
    fn check_static_nat_equivalent(
        &self,
        mapping: &ParsedStaticNatRule,
        public: IpNet,
        private: IpNet,
        mappings: &[ParsedStaticNatRule],
        dnat_plans: &[DnatRuleWithTarget],
        snat_plans: &[SnatRuleWithTarget],
    ) -> Result<(), SkipReason> {
        let zones = &mapping.rule.matched_flows.from_zones;
        let is_v6 = matches!(public, IpNet::V6(_));
        let conflicts = |other: &ParsedStaticNatRule| match is_v6 {
            // A multihomed network may map one internal prefix to a different public prefix in each zone.
            true => {
                let is_same_zone = other
                    .rule
                    .matched_flows
                    .from_zones
                    .iter()
                    .any(|zone| zone == "any" || includes_zone(zones, zone));
                other.overlaps_private_prefix(public)
                    || other.overlaps_public(private)
                    || is_same_zone && other.overlaps_private_prefix(private)
            }
            false => other.overlaps_private_prefix(private),
        };
        let mut others = mappings.iter().filter(|other| other.rule.id != mapping.rule.id);
        if is_v6 && mapping.overlaps_private_prefix(public)
            || others.any(|other| other.overlaps_public(public) || conflicts(other))
        {
            return Err("it uses an address that static NAT already uses, in this rule or another".to_owned());
        }
        if is_v6 {
            return Ok(());
        }
        let conflicts_with_dnat = |(rule, target): &DnatRuleWithTarget| {
            let targets_private =
                matches!(target, Ok(Some(to)) if private.contains(&IpNet::V4(to.address.into())));
            (targets_private || prefixes_overlap(&rule.matched_flows.destination_addresses.nets, &[public]))
                && !rule.matched_flows.from_zones.iter().all(|zone| includes_zone(zones, zone))
        };
        if dnat_plans.iter().any(conflicts_with_dnat) {
            return Err("its addresses are also used for destination NAT in another zone".to_owned());
        }
        let conflicts_with_snat = |(rule, source): &SnatRuleWithTarget| match source {
            Ok(SnatTarget::Pool(pool)) => prefixes_overlap(&pool.prefixes, &[public]),
            Ok(SnatTarget::Interface) => {
                let mut units =
                    rule.matched_flows.to_zones.iter().flat_map(|zone| self.logical_interfaces.in_zone(zone));
                units.any(|(_, unit)| {
                    unit.addresses.first().is_some_and(|a| public.contains(&IpNet::V4((*a).into())))
                })
            }
            _ => false,
        };
        if snat_plans.iter().any(conflicts_with_snat) {
            return Err("its public addresses are also used for source NAT".to_owned());
        }
        match zones.len() > 1
            && !self.covers_all_zones(zones)
            && address_count(public) <= MAX_EXPANDED_HOSTS_PER_RULE
        {
            true => Err("it applies to several zones, but static NAT in Tidegate applies to one zone or to \
                all zones"
                .to_owned()),
            false => Ok(()),
        }
    }

    fn covers_all_zones(&self, zones: &[String]) -> bool {
        self.rule_writer.zone_names_by_junos_name.keys().all(|zone| includes_zone(zones, zone))
    }

    fn write_static_nat_table(
        &mut self,
        rule: &NatRule,
        public: IpNet,
        private: IpNet,
        names: &mut NameAllocator,
    ) {
        let zone = match &rule.matched_flows.from_zones[..] {
            [zone] => zone.clone(),
            zones if self.covers_all_zones(zones) => "any".to_owned(),
            zones => {
                let arp_zone =
                    zones.iter().find(|zone| self.arp_addresses.answers_for_prefix_in_zone(public, zone));
                let zone = arp_zone.or(zones.first()).cloned().unwrap_or_default();
                self.report_difference_from_junos(
                    rule,
                    rule.id,
                    &format!(
                        "Junos applied this rule to several zones. In Tidegate, outbound flows get the \
                         static public address only when they go to zone {zone}. Flows to other zones use \
                         the source NAT rules"
                    ),
                );
                zone
            }
        };
        let (name, zone) = (names.allocate(&rule.name, |_| true), self.rule_writer.get_or_create_zone(&zone));
        let table = DraftStaticNat {
            name,
            zone,
            public_address: format_prefix(public),
            private_address: format_prefix(private),
        };
        self.rule_writer.draft_policy.static_nat.push(table);
        self.arp_addresses.mark_nat_public_addresses(&[public]);
    }

    /// Expands a rule that cannot be a `[[static_nat]]` table to a destination NAT rule for each host, plus a
    /// source NAT rule unless the rule matches on services. If the rule is unsupported, is not IPv4 or has
    /// more than [`MAX_EXPANDED_HOSTS_PER_RULE`] hosts, it is skipped and reported with `reason`.
    fn expand_to_per_host_rules(
        &mut self,
        mapping: &ParsedStaticNatRule,
        reason: SkipReason,
        static_dnat: &mut Vec<DnatRuleWithTarget>,
        static_snat: &mut Vec<SnatRuleWithTarget>,
    ) {
        let rule = &mapping.rule;
        let has_ports = !rule.matched_flows.services.is_empty();
        let outbound_rule = |hosts: IpNet| NatRule {
            matched_flows: NatMatch {
                from_zones: vec!["any".to_owned()],
                to_zones: rule.matched_flows.from_zones.clone(),
                source_addresses: NatAddresses::from_prefixes(&[hosts]),
                destination_addresses: rule.matched_flows.source_addresses.clone(),
                services: Vec::new(),
            },
            ..rule.clone()
        };
        let (public, private, port) = match (&mapping.public_prefix_and_ports, mapping.private_prefix) {
            (Ok((IpNet::V4(public), port)), Some(IpNet::V4(private)))
                if address_count(private.into()) <= MAX_EXPANDED_HOSTS_PER_RULE =>
            {
                (*public, private, *port)
            }
            (_, private) => {
                static_dnat.push((rule.clone(), Err(reason.clone())));
                return static_snat
                    .extend(private.filter(|_| !has_ports).map(|hosts| (outbound_rule(hosts), Err(reason))));
            }
        };
        if has_ports {
            let message = "only inbound connections use the mapped port. The server's outbound connections use \
                ordinary source NAT";
            self.report_difference_from_junos(rule, rule.id, message);
        }
        for (public_host, private_host) in addresses_in_prefix(public).zip(addresses_in_prefix(private)) {
            let public_host = IpNet::V4(public_host.into());
            let matched_flows = NatMatch {
                destination_addresses: NatAddresses::from_prefixes(&[public_host]),
                ..rule.matched_flows.clone()
            };
            static_dnat.push((
                NatRule { matched_flows, ..rule.clone() },
                Ok(Some(DnatTarget { address: private_host, port })),
            ));
            if !has_ports {
                let pool =
                    SourceNatPool { name: rule.name.clone(), prefixes: vec![public_host], full_cone: false };
                static_snat.push((outbound_rule(IpNet::V4(private_host.into())), Ok(SnatTarget::Pool(pool))));
            }
        }
    }

    /// Denies flows that `[[static_nat]]` would translate from zones in which the Junos rule did not apply.
    /// Internal hosts that a zone reaches through another `[[static_nat]]` table are exempt.
    fn deny_flows_from_inapplicable_zones(
        &mut self,
        written: &[(&NatRule, IpNet)],
    ) -> Result<(), ImportError> {
        let mut denied_zones = Vec::new();
        for zone in self.rule_writer.zone_names_by_junos_name.keys().cloned().collect::<Vec<_>>() {
            let (applicable, others): (Vec<_>, Vec<_>) =
                written.iter().partition(|(rule, _)| includes_zone(&rule.matched_flows.from_zones, &zone));
            let is_reached = |hosts: IpNet| {
                applicable
                    .iter()
                    .any(|(_, reachable): &&(_, IpNet)| prefixes_overlap(&[*reachable], &[hosts]))
            };
            let hosts: Vec<IpNet> =
                others.iter().map(|(_, hosts)| *hosts).filter(|hosts| !is_reached(*hosts)).collect();
            let (Some((first, _)), false) = (others.first(), hosts.is_empty()) else { continue };
            let flows = NatMatch {
                from_zones: vec![zone.clone()],
                to_zones: vec!["any".to_owned()],
                source_addresses: NatAddresses::any(),
                destination_addresses: NatAddresses::from_prefixes(&hosts),
                services: Vec::new(),
            };
            let template = DraftRule {
                matches_only_translated: true,
                ..deny_rule_template(
                    NatKind::Static,
                    "on Junos, this zone could not reach the internal hosts at their public addresses. \
                     This rule keeps that access blocked",
                )
            };
            if self.add_deny_rules("static-nat", self.tree.line(first.id), &flows, template)? {
                denied_zones.push(zone);
            }
        }
        if !denied_zones.is_empty() {
            self.add_remark(format!(
                "In Tidegate, [[static_nat]] applies to traffic from every zone. The Junos rule sets cover \
                 fewer zones, so deny rules named `static-nat` were added. They block access to the public \
                 addresses from these zones: {}",
                denied_zones.join(", ")
            ));
        }
        Ok(())
    }
}

/// Merges rules that have the same mapping for different zones and no source or service conditions.
fn merge_identical_mappings_across_zones(mappings: Vec<ParsedStaticNatRule>) -> Vec<ParsedStaticNatRule> {
    let mut merged: Vec<ParsedStaticNatRule> = Vec::new();
    let mut index_by_prefixes: BTreeMap<(IpNet, IpNet), usize> = BTreeMap::new();
    for mapping in mappings {
        let Some((public, private)) = mapping.unconditional_public_and_private_prefixes() else {
            merged.push(mapping);
            continue;
        };
        // Merging moves this rule ahead of the intervening rules, so none of them may overlap it.
        let can_merge = |at: &usize| {
            !merged[at + 1..]
                .iter()
                .any(|it| it.overlaps_public(public) || it.overlaps_private_prefix(private))
        };
        match index_by_prefixes.get(&(public, private)).copied().filter(can_merge) {
            Some(at) => {
                let first = &mut merged[at].rule;
                let new_zones: Vec<_> = mapping
                    .rule
                    .matched_flows
                    .from_zones
                    .into_iter()
                    .filter(|zone| !includes_zone(&first.matched_flows.from_zones, zone))
                    .collect();
                first.matched_flows.from_zones.extend(new_zones);
                first.summary_label = format!("{}, {}", first.summary_label, mapping.rule.summary_label);
            }
            None => {
                index_by_prefixes.insert((public, private), merged.len());
                merged.push(mapping);
            }
        }
    }
    merged
}

/// Returns all addresses of a prefix, including the network and broadcast addresses.
fn addresses_in_prefix(net: Ipv4Net) -> impl Iterator<Item = Ipv4Addr> {
    (net.network().to_bits()..=net.broadcast().to_bits()).map(Ipv4Addr::from_bits)
}
