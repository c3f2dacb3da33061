//! Converts source NAT rules to `[[source_nat]]` tables.

use super::super::super::ImportError;
use super::super::super::draft::{DraftRule, DraftSourceNat};
use super::super::interfaces::LogicalInterface;
use super::super::tree::StatementId;
use super::flows::{NatAddresses, NatMatch};
use super::pools::{PoolRegistry, SourceNatPool};
use super::rules::NatRule;
use super::values::{self, address_count};
use super::{
    NO_TRANSLATION_ADDRESS_KEYWORD, NatTableWriterState, NatWriter, SkipReason, check_nat_table_limit,
    deny_rule_template,
};
use crate::prefixes::{complement, range_to_prefixes};
use ipnet::{IpNet, Ipv4Net};
use std::net::Ipv4Addr;

const IPV6_NAT_REASON: &str = "IPv6 addresses are not supported";
const UNTRANSLATED_MESSAGE: &str = "The connections that the rule covered are forwarded untranslated";
const PERSISTENT_NAT: &str = "persistent-nat";

/// A source NAT rule and its translation, or the reason why the rule is skipped.
pub(super) type SnatRuleWithTarget = (NatRule, Result<SnatTarget, SkipReason>);

/// The translated source address of a rule.
#[derive(Clone, Debug)]
pub(super) enum SnatTarget {
    Unchanged,
    Interface,
    Pool(SourceNatPool),
}

impl<'writer, 'tree> NatWriter<'writer, 'tree, '_, '_> {
    /// Resolves the action of a source NAT rule.
    pub(super) fn plan_source_nat(&mut self, rule: NatRule) -> SnatRuleWithTarget {
        let tree = self.tree;
        let target = rule.action_if_match_is_exact().and_then(|action| {
            let args = tree
                .statements_at(action, &[])
                .map(|id| tree.word(id))
                .filter(|word| *word != PERSISTENT_NAT);
            match (tree.word(action), &args.collect::<Vec<_>>()[..]) {
                ("off", []) => Ok(SnatTarget::Unchanged),
                _ if !rule.matched_flows.has_ipv4() => Err(IPV6_NAT_REASON.to_owned()),
                ("interface", []) => Ok(SnatTarget::Interface),
                ("pool", [name]) => self.resolve_source_pool(name, action).map(SnatTarget::Pool),
                (other, rest) => {
                    Err(format!("`source-nat {}` is not supported", [&[other], rest].concat().join(" ")))
                }
            }
        });
        (rule, target)
    }

    fn resolve_source_pool(&self, name: &str, action: StatementId) -> Result<SourceNatPool, SkipReason> {
        let tree = self.tree;
        let pool = tree
            .find_active_path(self.nat_node, &["source", "pool", name])
            .ok_or(format!("pool {name} is not defined in the file"))?;
        let words = tree
            .find_active_path(pool, &["address"])
            .map(|id| values::descendant_words(tree, id))
            .unwrap_or_default();
        let prefixes = values::parse_addresses(&words).unwrap_or_default();
        match prefixes.last() {
            None => Err(format!("pool {name} has missing or invalid addresses")),
            Some(IpNet::V6(_)) => Err(IPV6_NAT_REASON.to_owned()),
            Some(IpNet::V4(_)) => {
                let full_cone =
                    tree.find_active_path(action, &[PERSISTENT_NAT, "permit", "any-remote-host"]).is_some();
                Ok(SourceNatPool { name: name.to_owned(), prefixes, full_cone })
            }
        }
    }

    pub(super) fn write_source_nat(&mut self, mut plans: Vec<SnatRuleWithTarget>) -> Result<(), ImportError> {
        let mut pools = self.register_pools(&mut plans);
        let mut table_state = NatTableWriterState::default();
        let count_tables =
            |rule: &NatRule| rule.matched_flows.from_zones.len() * rule.matched_flows.to_zones.len();
        for (rule, target) in plans {
            let table_count = self.rule_writer.draft_policy.source_nat.len() + count_tables(&rule);
            let planned = target.and_then(|target| match target {
                SnatTarget::Unchanged => check_nat_table_limit(table_count).map(|()| (target, Vec::new())),
                _ => Ok((target, self.reserve_tables(&mut table_state, &rule, table_count, count_tables)?)),
            });
            match planned {
                Ok((target, skipped_before)) => {
                    for skipped in skipped_before {
                        self.write_snat_tables(
                            &mut table_state,
                            &skipped,
                            &SnatTarget::Unchanged,
                            &mut pools,
                        )?;
                    }
                    self.write_snat_tables(&mut table_state, &rule, &target, &mut pools)?;
                    self.report_snat_differences(&rule, &target, &pools);
                }
                Err(reason) => {
                    self.report_skipped_rule(&rule, &reason, UNTRANSLATED_MESSAGE);
                    table_state.add_skipped_rule(rule.clone());
                }
            }
            self.import_host_address_base_approximately(&rule)?;
        }
        Ok(())
    }

    /// Registers all pools before any table is written, because a later rule may share the pool of an earlier
    /// rule. A rule whose pool is rejected is marked as skipped.
    fn register_pools(&self, plans: &mut [SnatRuleWithTarget]) -> PoolRegistry {
        let mut pools = PoolRegistry::default();
        for (_, target) in plans.iter_mut() {
            if let Ok(SnatTarget::Pool(pool)) = target
                && let Err(reason) = pools.register(pool)
            {
                *target = Err(reason);
            }
        }
        for (rule, _) in plans.iter().filter(|(_, target)| matches!(target, Ok(SnatTarget::Interface))) {
            for to in &rule.matched_flows.to_zones {
                self.find_pool_with_interface_address(to, &pools)
                    .into_iter()
                    .for_each(|pool_index| pools.disable_full_cone(pool_index));
            }
        }
        pools
    }

    /// Returns the IPv4 egress interfaces of a zone.
    fn egress_interfaces(&self, zone: &str) -> Vec<(&'writer str, &'writer LogicalInterface<'tree>)> {
        let units = self.logical_interfaces;
        units.in_zone(zone).filter(|(_, unit)| !unit.ipv4_disabled && unit.zone.is_some()).collect()
    }

    /// If the zone has exactly one IPv4 interface, returns the index of the pool that contains its primary
    /// address.
    fn find_pool_with_interface_address(&self, zone: &str, pools: &PoolRegistry) -> Option<usize> {
        let [(_, unit)] = self.egress_interfaces(zone)[..] else { return None };
        pools.find_overlapping(Ipv4Net::from(*unit.addresses.first()?).into())
    }

    fn write_snat_tables(
        &mut self,
        table_state: &mut NatTableWriterState,
        rule: &NatRule,
        target: &SnatTarget,
        pools: &mut PoolRegistry,
    ) -> Result<(), ImportError> {
        if !rule.matched_flows.has_ipv4() {
            return Ok(());
        }
        let source = self.nat_table_address_list(&rule.matched_flows.source_addresses)?;
        let destination = self.nat_table_address_list(&rule.matched_flows.destination_addresses)?;
        for to in &rule.matched_flows.to_zones {
            let address = match target {
                SnatTarget::Unchanged => NO_TRANSLATION_ADDRESS_KEYWORD.to_owned(),
                SnatTarget::Interface => self.resolve_interface_nat(rule, to, pools),
                SnatTarget::Pool(pool) => match pools.find_overlapping(pool.prefixes[0]) {
                    Some(pool_index) => self.write_pool_and_record_addresses(pool_index, pools),
                    None => NO_TRANSLATION_ADDRESS_KEYWORD.to_owned(),
                },
            };
            for from in &rule.matched_flows.from_zones {
                let table = DraftSourceNat {
                    name: table_state.name_allocator.allocate(&rule.name, |_| true),
                    from_zone: self.rule_writer.get_or_create_zone(from),
                    to_zone: self.rule_writer.get_or_create_zone(to),
                    source: source.clone(),
                    destination: destination.clone(),
                    translated_address: address.clone(),
                };
                self.rule_writer.draft_policy.source_nat.push(table);
            }
        }
        Ok(())
    }

    fn write_pool_and_record_addresses(&mut self, pool_index: usize, pools: &mut PoolRegistry) -> String {
        self.arp_addresses.mark_nat_public_addresses(&pools.get(pool_index).prefixes);
        pools.get_or_write_pool(pool_index, self.rule_writer.draft_policy)
    }

    /// Returns the `address` value that corresponds to `source-nat interface` for a destination zone.
    fn resolve_interface_nat(&mut self, rule: &NatRule, zone: &str, pools: &mut PoolRegistry) -> String {
        // A table with `address = "group"` never selects an address that belongs to a pool. If a pool
        // contains the interface's address, the table must therefore use that pool.
        if let Some(pool_index) = self.find_pool_with_interface_address(zone, pools) {
            let SourceNatPool { name, prefixes, .. } = pools.get(pool_index);
            let message = format!(
                "the imported rule uses pool `{name}` instead of `source-nat interface`. That pool \
                 contains the outgoing interface's address"
            );
            if prefixes.iter().map(|net| address_count(*net)).sum::<usize>() > 1 {
                self.report_difference_from_junos(
                    rule,
                    rule.id,
                    &format!("{message}. Flows may get any address of the pool"),
                );
            } else {
                self.add_remark(format!("Source NAT: {message}"));
            }
            return self.write_pool_and_record_addresses(pool_index, pools);
        }
        let uplinks = self.egress_interfaces(zone);
        if uplinks.iter().all(|(_, unit)| unit.addresses.is_empty()) {
            // No egress interface has a static address. A dynamic address, such as one from DHCP, cannot be a
            // virtual address.
            let message = "Source NAT: for outgoing zones without a static IP address, the imported rules \
                translate to `interface` (the outgoing interface's address). This works only on a standalone \
                node; a cluster rejects such rules";
            self.add_remark(message.to_owned());
            return "interface".to_owned();
        }
        for (name, unit) in uplinks {
            let reason = match unit.addresses.first() {
                None => "has no static address",
                Some(address) => {
                    self.arp_addresses.mark_interface_nat_address(*address);
                    if pools.find_overlapping(Ipv4Net::from(*address).into()).is_none() {
                        continue;
                    }
                    "cannot use its own address, which belongs to a NAT pool"
                }
            };
            let message = format!(
                "interface {name} {reason}. Outgoing connections there have no address to translate to, and \
                 will be dropped. Give the interface a virtual address in a [[group]]"
            );
            self.report_difference_from_junos(rule, rule.id, &message);
        }
        "group".to_owned()
    }

    /// Reports the aspects of a rule that its tables do not reproduce: IPv6 and `persistent-nat` options.
    fn report_snat_differences(&mut self, rule: &NatRule, target: &SnatTarget, pools: &PoolRegistry) {
        let tree = self.tree;
        if matches!(target, SnatTarget::Unchanged) {
            return;
        }
        if rule.matched_flows.has_ipv6() && !self.rule_writer.address_books.ipv4_only {
            self.report_difference_from_junos(
                rule,
                rule.id,
                &format!("{IPV6_NAT_REASON}, so IPv6 flows are forwarded untranslated"),
            );
        }
        let Some(persistent) =
            rule.action.as_ref().ok().and_then(|action| tree.find_active_path(*action, &[PERSISTENT_NAT]))
        else {
            return;
        };
        let pool_index =
            if let SnatTarget::Pool(pool) = target { pools.find_overlapping(pool.prefixes[0]) } else { None };
        if !pool_index.is_some_and(|pool_index| pools.get(pool_index).full_cone) {
            let message = "`persistent-nat` is not imported, so external hosts can no longer initiate flows to \
                a mapped port. You can set `full_cone` in the [[nat_pool]] instead, but that setting admits \
                any remote host and needs a pool that no other rule uses";
            return self.report_difference_from_junos(rule, persistent, message);
        }
        for setting in tree.statements_at(persistent, &[]) {
            match tree.word(setting) {
                "permit" => {}
                "inactivity-timeout" => {
                    self.rule_writer.pending_import_statuses.push((
                        setting,
                        "the `inactivity-timeout` of `persistent-nat` is ignored: Tidegate keeps a port \
                         mapping for as long as the host uses it"
                            .to_owned(),
                    ));
                }
                other => self.report_difference_from_junos(
                    rule,
                    setting,
                    &format!(
                        "`persistent-nat` is imported as `full_cone`, but its `{other}` option is ignored"
                    ),
                ),
            }
        }
    }

    /// Handles `host-address-base`, with which Junos maps each host to the pool address at the same offset
    /// and drops hosts outside the range. Reports that the mapping is lost, and denies the hosts outside the
    /// range.
    fn import_host_address_base_approximately(&mut self, rule: &NatRule) -> Result<(), ImportError> {
        let tree = self.tree;
        let Ok(action) = rule.action else { return Ok(()) };
        for name in
            tree.statements_at(action, &[]).map(|id| tree.word(id)).filter(|_| tree.word(action) == "pool")
        {
            let Some(base_node) =
                tree.find_active_path(self.nat_node, &["source", "pool", name, "host-address-base"])
            else {
                continue;
            };
            let message = "`host-address-base` is not supported. A host in the mapped range may get any \
                 address of the pool, and hosts outside the range are denied. For a one-to-one mapping, use \
                 [[static_nat]]";
            self.report_difference_from_junos(rule, base_node, message);
            let count = self
                .resolve_source_pool(name, action)
                .map_or(0, |pool| pool.prefixes.iter().map(|net| address_count(*net)).sum());
            let mut exempt =
                prefixes_covering_consecutive_hosts(&values::descendant_words(tree, base_node), count)
                    .unwrap_or_default();
            exempt.extend(complement(&rule.matched_flows.source_addresses.nets));
            let source_addresses = NatAddresses::from_prefixes(&complement(&exempt));
            if !source_addresses.nets.is_empty() {
                let template = DraftRule {
                    denies_more_than_original: true,
                    ..deny_rule_template(
                        rule.kind,
                        "Junos drops traffic from hosts outside the NAT pool's `host-address-base` range, \
                         and this rule does the same",
                    )
                };
                let name = format!("nat-{}", rule.name);
                self.add_deny_rules(
                    &name,
                    tree.line(base_node),
                    &NatMatch { source_addresses, ..rule.matched_flows.clone() },
                    template,
                )?;
            }
        }
        Ok(())
    }
}

/// Returns the prefixes that cover `count` consecutive addresses, starting at the address in `words`.
fn prefixes_covering_consecutive_hosts(words: &[&str], count: usize) -> Option<Vec<IpNet>> {
    let first: Ipv4Addr = words.first()?.split('/').next()?.parse().ok()?;
    let last = first.to_bits().checked_add(u32::try_from(count.checked_sub(1)?).ok()?)?;
    range_to_prefixes(&first.to_string(), &Ipv4Addr::from_bits(last).to_string())
}
