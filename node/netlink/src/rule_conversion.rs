//! Converts the kernel's routing rules for the engines. These functions are pure.

use super::kernel::{KernelRule, KernelTables, RuleAction};
use super::route_store::default_prefix_of_same_family;
use ipnet::{Ipv4Net, Ipv6Net};
use std::collections::BTreeMap;
use tidegate_dataplane::route::{PortId, Route, RoutingAction, RoutingRule, TableId};

/// Maximum number of rules that get a note of their own. The rest are only counted.
const RULE_NOTES_MAX: usize = 8;

/// Converts the rules that can match packets received on a port. `tables` lists the kernel ids of the main
/// table and of the other non-empty tables, in [`TableId`] order.
pub(super) fn convert_rules(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
    tables: &[u32],
    notes: &mut Vec<String>,
) -> Vec<RoutingRule> {
    let mut rules = vrf_drop_rules(kernel, port_by_ifindex, notes);
    let (mut selector_ids, mut rule_notes) = (BTreeMap::new(), Vec::new());
    for rule in &kernel.rules {
        let Some(action) = convert_rule_action(rule, tables) else { continue };
        let port_by_name = |name: &String| {
            let link = kernel.links_by_ifindex.values().find(|link| {
                link.name == *name || !rule.is_detached && link.alternative_names.contains(name)
            })?;
            port_by_ifindex.get(&link.ifindex).copied()
        };
        let input = rule.input_interface.as_ref().map(port_by_name);
        let match_all = RoutingRule {
            text: rule.text.clone(),
            ..RoutingRule::match_all(default_prefix_of_same_family(rule.from), action)
        };
        if rule.never_matches || input == Some(None) {
            rules.extend(rule.inverted.then_some(match_all));
            continue;
        }
        let matches_unmarked: Option<bool> = match rule.mark {
            Some((1.., _)) => Some(rule.inverted),
            _ => rule.unsupported_selectors.is_empty().then_some(!rule.inverted),
        };
        rule_notes.extend(rule_note(rule, matches_unmarked).filter(|it| !rule_notes.contains(it)));
        let unsupported_selector_id =
            (rule.mark.is_some() || !rule.unsupported_selectors.is_empty()).then(|| {
                let next_id: u8 = u8::try_from(selector_ids.len()).unwrap_or(u8::MAX);
                *selector_ids
                    .entry((&rule.unsupported_selectors, rule.mark, rule.inverted))
                    .or_insert(next_id)
            });
        let KernelRule { from, to, transport, inverted, .. } = *rule;
        rules.push(RoutingRule {
            from,
            to,
            ingress_port: input.flatten(),
            transport,
            inverted,
            unsupported_selector_id,
            matches_unmarked,
            ..match_all
        });
    }
    if let omitted_count @ 1.. = rule_notes.len().saturating_sub(RULE_NOTES_MAX) {
        rule_notes.truncate(RULE_NOTES_MAX);
        rule_notes.push(format!(
            "{omitted_count} more routing rules match on a mark or are unsupported (see `ip rule`)"
        ));
    }
    notes.extend(rule_notes);
    rules
}

fn rule_note(rule: &KernelRule, matches_unmarked: Option<bool>) -> Option<String> {
    let problem: String = if rule.action == RuleAction::Unsupported {
        "has an action that the dataplane does not support; matching packets are dropped".to_owned()
    } else if matches_unmarked.is_none() {
        format!(
            "matches on {}, which the dataplane cannot evaluate; packets whose route depends on this rule are dropped",
            rule.unsupported_selectors
        )
    } else {
        rule.mark?;
        "matches on a mark, but transit packets are never marked".to_owned()
    };
    Some(format!("routing rule `{}` {problem}", rule.text))
}

/// Converts a rule's action, or returns `None` if the rule has no effect: it is a `nop`, or its table is not
/// in `tables`.
fn convert_rule_action(rule: &KernelRule, tables: &[u32]) -> Option<RoutingAction> {
    match rule.action {
        RuleAction::Nop => None,
        RuleAction::Blackhole => Some(RoutingAction::Reject(Route::Blackhole)),
        RuleAction::Unreachable => Some(RoutingAction::NoRoute),
        RuleAction::Prohibit => Some(RoutingAction::Reject(Route::Prohibit)),
        RuleAction::Unsupported => Some(RoutingAction::Reject(Route::Unsupported)),
        RuleAction::Lookup(table_id) => {
            let table = tables.iter().position(|other| *other == table_id)?;
            Some(RoutingAction::Lookup {
                table: TableId(u16::try_from(table).ok()?),
                suppress_prefix_len: rule.suppress_prefix_len,
            })
        }
    }
}

/// Returns rules that drop packets received on a port in a VRF, because the dataplane does not support VRF
/// tables.
fn vrf_drop_rules(
    kernel: &KernelTables,
    port_by_ifindex: &BTreeMap<u32, PortId>,
    notes: &mut Vec<String>,
) -> Vec<RoutingRule> {
    let Some(vrf_rule) = kernel.rules.iter().find(|rule| rule.is_l3mdev) else { return Vec::new() };
    let port_links =
        port_by_ifindex.iter().filter_map(|(index, port)| Some((kernel.links_by_ifindex.get(index)?, port)));
    let mut rules = Vec::new();
    for (link, port) in port_links.filter(|(link, _)| link.in_vrf) {
        notes.push(format!(
            "interface {} belongs to a VRF, which the dataplane does not support; packets received on this \
             interface are dropped",
            link.name
        ));
        rules.extend([Ipv4Net::default().into(), Ipv6Net::default().into()].map(|any_prefix| RoutingRule {
            ingress_port: Some(*port),
            text: vrf_rule.text.clone(),
            ..RoutingRule::match_all(any_prefix, RoutingAction::Reject(Route::Unsupported))
        }));
    }
    rules
}
