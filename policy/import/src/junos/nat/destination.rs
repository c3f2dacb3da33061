//! Converts destination NAT rules to `[[destination_nat]]` tables.

use super::super::super::ImportError;
use super::super::super::draft::{DraftDestinationNat, DraftRule};
use super::super::interfaces::DEFAULT_ROUTING_INSTANCE;
use super::super::tree::StatementId;
use super::flows::NatService;
use super::rules::NatRule;
use super::values::{self, PortRange, format_prefix};
use super::{
    NO_TRANSLATION_ADDRESS_KEYWORD, NatTableWriterState, NatWriter, SkipReason, check_nat_table_limit,
    deny_rule_template,
};
use crate::draft::format_port_range;
use ipnet::IpNet;
use std::net::Ipv4Addr;
use tidegate_rules::addr::proto;

/// Maximum number of protocols, and of port ranges, in one `[[destination_nat]]` table.
const MAX_DNAT_LIST_LEN: usize = 64;

/// A destination NAT rule and its target. `Ok(None)` leaves the destination unchanged, and `Err` gives the
/// reason why the rule is skipped.
pub(super) type DnatRuleWithTarget = (NatRule, Result<Option<DnatTarget>, SkipReason>);

/// The translated destination of a rule.
#[derive(Clone, Copy, Debug)]
pub(super) struct DnatTarget {
    pub(super) address: Ipv4Addr,
    pub(super) port: PortMapping,
}

/// Specifies how the destination port is translated.
#[derive(Clone, Copy, Debug)]
pub(super) enum PortMapping {
    Unchanged,
    /// All ports map to this port.
    Fixed(u16),
    /// The port range maps to a range of the same size that starts at this port.
    ShiftedTo(u16),
}

/// The protocols and ports that one `[[destination_nat]]` table matches, and its translated `port`.
type DnatTablePorts = (NatService, Option<u16>);

impl NatWriter<'_, '_, '_, '_> {
    /// Resolves the action of a destination NAT rule.
    pub(super) fn plan_destination_nat(&mut self, rule: NatRule) -> DnatRuleWithTarget {
        let target = rule.action_if_match_is_exact().and_then(|action| match self.tree.word(action) {
            "off" => Ok(None),
            "pool" => self.resolve_destination_pool(&rule, action).map(Some),
            other => Err(format!("`destination-nat {other}` is not supported")),
        });
        (rule, target)
    }

    fn resolve_destination_pool(
        &mut self,
        rule: &NatRule,
        action: StatementId,
    ) -> Result<DnatTarget, SkipReason> {
        let tree = self.tree;
        let name = values::descendant_words(tree, action).join(" ");
        let pool = tree.find_active_path(self.nat_node, &["destination", "pool", &name]);
        let pool = pool.ok_or(format!("pool `{name}` is not defined in the file"))?;
        let is_known =
            |id: &StatementId| ["address", "description", "routing-instance"].contains(&tree.word(*id));
        if let Some(other) = tree.statements_at(pool, &[]).find(|id| !is_known(id)) {
            return Err(format!("the pool contains the unknown statement `{}`", tree.word(other)));
        }
        let mut words = tree
            .find_active_path(pool, &["address"])
            .map(|id| values::descendant_words(tree, id))
            .unwrap_or_default();
        let mut port = PortMapping::Unchanged;
        if let Some(at) = words.iter().position(|word| *word == "port") {
            let number = words.get(at + 1).and_then(|word| word.parse().ok()).filter(|port| *port > 0);
            port = PortMapping::Fixed(number.ok_or("its pool has an invalid port number")?);
            words.drain(at..at + 2);
        }
        let address = match values::parse_addresses(&words).unwrap_or_default()[..] {
            [] => return Err("the pool has no valid address".to_owned()),
            [IpNet::V4(host)] if host.prefix_len() == 32 && rule.matched_flows.has_ipv4() => host.addr(),
            [IpNet::V4(_), ..] if rule.matched_flows.has_ipv4() => {
                return Err("pools with more than one server address are not supported".to_owned());
            }
            _ => return Err("IPv6 addresses are not supported".to_owned()),
        };
        self.report_ignored_routing_instance(rule, pool);
        Ok(DnatTarget { address, port })
    }

    /// Reports that a non-default `routing-instance` under `parent`, a pool or a static NAT action, is
    /// ignored.
    pub(super) fn report_ignored_routing_instance(&mut self, rule: &NatRule, parent: StatementId) {
        let tree = self.tree;
        if let Some(instance) = tree.find_active_path(parent, &["routing-instance"])
            && values::descendant_words(tree, instance) != [DEFAULT_ROUTING_INSTANCE]
        {
            self.report_difference_from_junos(
                rule,
                instance,
                "`routing-instance` is ignored, because a node has only one routing table",
            );
        }
    }

    pub(super) fn write_destination_nat(
        &mut self,
        plans: impl Iterator<Item = DnatRuleWithTarget>,
    ) -> Result<(), ImportError> {
        let mut table_state = NatTableWriterState::default();
        let count_tables =
            |rule: &NatRule, ports: &[DnatTablePorts]| rule.matched_flows.from_zones.len() * ports.len();
        for (rule, target) in plans {
            let planned = target.and_then(|target| {
                let ports = match target.map_or(PortMapping::Unchanged, |target| target.port) {
                    PortMapping::Unchanged => table_ports_without_port_translation(&rule),
                    PortMapping::Fixed(port) => table_ports_with_port_translation(&rule, port, true)?,
                    PortMapping::ShiftedTo(port) => table_ports_with_port_translation(&rule, port, false)?,
                };
                let table_count =
                    self.rule_writer.draft_policy.destination_nat.len() + count_tables(&rule, &ports);
                let skipped_before = match target {
                    Some(_) => self.reserve_tables(&mut table_state, &rule, table_count, |skipped| {
                        count_tables(skipped, &table_ports_without_port_translation(skipped))
                    })?,
                    None => check_nat_table_limit(table_count).map(|()| Vec::new())?,
                };
                Ok((target, ports, skipped_before))
            });
            match planned {
                Ok((target, ports, skipped_before)) => {
                    for skipped in skipped_before {
                        self.write_dnat_tables(
                            &mut table_state,
                            &skipped,
                            None,
                            &table_ports_without_port_translation(&skipped),
                        )?;
                    }
                    self.write_dnat_tables(&mut table_state, &rule, target, &ports)?;
                }
                Err(reason) => {
                    self.skip_destination_rule(&rule, &reason)?;
                    table_state.add_skipped_rule(rule);
                }
            }
        }
        Ok(())
    }

    /// Reports a skipped destination NAT rule, and denies its flows if necessary. Flows to the firewall's own
    /// addresses are not forwarded anyway. Other flows would reach their original destination, which Junos
    /// prevented by translating them.
    fn skip_destination_rule(&mut self, rule: &NatRule, reason: &str) -> Result<(), ImportError> {
        let is_local = rule
            .matched_flows
            .destination_addresses
            .nets
            .iter()
            .all(|net| self.arp_addresses.answers_arp_for_all(*net));
        let template = DraftRule {
            denies_more_than_original: true,
            ..deny_rule_template(
                rule.kind,
                "a Junos NAT rule could not be imported, so its traffic is denied here",
            )
        };
        let name = format!("nat-{}", rule.name);
        let is_denied = !is_local
            && self.add_deny_rules(&name, self.tree.line(rule.id), &rule.matched_flows, template)?;
        let consequence = if is_denied {
            "To be safe, the imported policy denies the connections that the rule covered"
        } else {
            "Tidegate will not translate the connections that the rule covered"
        };
        self.report_skipped_rule(rule, reason, consequence);
        Ok(())
    }

    fn write_dnat_tables(
        &mut self,
        table_state: &mut NatTableWriterState,
        rule: &NatRule,
        target: Option<DnatTarget>,
        ports: &[DnatTablePorts],
    ) -> Result<(), ImportError> {
        if !rule.matched_flows.has_ipv4() {
            return Ok(());
        }
        let source = self.nat_table_address_list(&rule.matched_flows.source_addresses)?;
        let destination = rule.matched_flows.destination_addresses.ipv4_prefixes();
        for from in &rule.matched_flows.from_zones {
            for (NatService { protocols, ports }, port) in ports {
                let table = DraftDestinationNat {
                    name: table_state.name_allocator.allocate(&rule.name, |_| true),
                    from_zone: self.rule_writer.get_or_create_zone(from),
                    source: source.clone(),
                    destination: destination.iter().map(|net| format_prefix((*net).into())).collect(),
                    protocol: protocols.iter().copied().map(format_protocol).collect(),
                    destination_port: ports.iter().copied().map(format_port_range).collect(),
                    translated_address: target.map_or(NO_TRANSLATION_ADDRESS_KEYWORD.to_owned(), |target| {
                        target.address.to_string()
                    }),
                    translated_port: *port,
                };
                self.rule_writer.draft_policy.destination_nat.push(table);
            }
        }
        if target.is_some() {
            self.arp_addresses.mark_dnat_addresses(
                &rule.matched_flows.from_zones,
                &rule.matched_flows.destination_addresses.nets,
            );
        }
        Ok(())
    }
}

/// Returns the protocols and ports of each `[[destination_nat]]` table for a rule that does not translate
/// ports. Long lists are split over several tables.
fn table_ports_without_port_translation(rule: &NatRule) -> Vec<DnatTablePorts> {
    fn split_at_dnat_list_limit<T: Clone>(items: &[T]) -> Vec<Vec<T>> {
        if items.is_empty() {
            vec![Vec::new()]
        } else {
            items.chunks(MAX_DNAT_LIST_LEN).map(<[T]>::to_vec).collect()
        }
    }
    let any = [NatService { protocols: Vec::new(), ports: Vec::new() }];
    let mut tables = Vec::new();
    for service in
        if rule.matched_flows.services.is_empty() { &any[..] } else { &rule.matched_flows.services }
    {
        for protocols in split_at_dnat_list_limit(&service.protocols) {
            let table = |ports| (NatService { protocols: protocols.clone(), ports }, None);
            tables.extend(split_at_dnat_list_limit(&service.ports).into_iter().map(table));
        }
    }
    tables
}

/// Returns the protocols and ports of each `[[destination_nat]]` table for a rule that translates ports. A
/// table can only shift a port range, so a many-to-one mapping needs one table for each port.
fn table_ports_with_port_translation(
    rule: &NatRule,
    port: u16,
    all_to_one: bool,
) -> Result<Vec<DnatTablePorts>, SkipReason> {
    let services = &rule.matched_flows.services;
    if services.is_empty() || services.iter().any(|service| service.ports.is_empty()) {
        return Err("mapping all ports to a single port is not supported".to_owned());
    }
    let mut tables = Vec::new();
    for NatService { protocols, ports } in services {
        let ranges: Vec<PortRange> = match all_to_one {
            true => ports
                .iter()
                .flat_map(|(a, b)| *a..=*b)
                .map(|single| (single, single))
                .take(MAX_DNAT_LIST_LEN + 1)
                .collect(),
            false => ports.clone(),
        };
        if ranges.len() > MAX_DNAT_LIST_LEN {
            return Err(format!(
                "mapping more than {MAX_DNAT_LIST_LEN} ports to a single port is not supported"
            ));
        }
        let table = |ports| (NatService { protocols: protocols.clone(), ports: vec![ports] }, Some(port));
        tables.extend(ranges.into_iter().map(table));
    }
    Ok(tables)
}

fn format_protocol(protocol: u8) -> String {
    match protocol {
        proto::TCP => "tcp".to_owned(),
        proto::UDP => "udp".to_owned(),
        proto::ICMP => "icmp".to_owned(),
        other => other.to_string(),
    }
}
