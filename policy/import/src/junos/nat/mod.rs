//! Converts the rule sets of `security nat` to NAT tables, and writes a redundancy group for their public
//! addresses.
//!
//! A rule that cannot be expressed is skipped and reported. Its flows must not fall through to another rule,
//! so a `keep` table, which matches them without translating, is inserted before any later table that would
//! match them. Flows that Junos redirected must not reach their original destination either, so a deny rule
//! blocks them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `values` | Parses addresses, ports and ranges in Junos syntax |
//! | `flows` | Describes the flows that a rule matches |
//! | `rules` | Reads the rules of all rule sets, in evaluation order |
//! | `static_nat` | Converts static NAT |
//! | `destination` | Converts destination NAT |
//! | `source`, `pools` | Convert source NAT |
//! | `group` | Tracks the addresses for which the firewall answers ARP |

mod destination;
mod flows;
mod group;
mod pools;
mod rules;
mod source;
mod static_nat;
mod values;

use super::super::ImportError;
use super::super::draft::{DraftRule, NameAllocator};
use super::super::report::TrafficEffect;
use super::interfaces::LogicalInterfaces;
use super::policies::RuleWriter;
use super::tree::{ConfigTree, StatementId};
use super::{MatchBound, RuleFieldValue};
use flows::{NatAddresses, NatMatch};
use rules::{NatKind, NatRule};
use std::collections::BTreeSet;
use tidegate_rules::NAT_RULES_PER_KIND_MAX;

/// The reason why a NAT rule cannot be imported.
type SkipReason = String;

/// The `address` value of a NAT table that does not translate.
const NO_TRANSLATION_ADDRESS_KEYWORD: &str = "keep";

/// Writes the NAT tables, and deny rules for flows whose NAT rules cannot be expressed.
struct NatWriter<'writer, 'tree, 'text, 'draft> {
    tree: &'tree ConfigTree<'text>,
    /// The `security nat` node.
    nat_node: StatementId,
    logical_interfaces: &'writer LogicalInterfaces<'tree>,
    rule_writer: &'writer mut RuleWriter<'tree, 'text, 'draft>,
    arp_addresses: group::ArpAnsweredAddresses,
    /// Tidegate names of the source zones that have at least one permit rule.
    source_zones_with_permit_rules: BTreeSet<String>,
}

/// State for writing the ordered list of source or destination NAT tables.
#[derive(Default)]
struct NatTableWriterState {
    name_allocator: NameAllocator,
    skipped_rules: Vec<SkippedRule>,
}

struct SkippedRule {
    rule: NatRule,
    has_keep_tables: bool,
}

impl NatTableWriterState {
    /// Remembers a skipped rule, so that later rules do not translate its flows. Only IPv4 is translated.
    fn add_skipped_rule(&mut self, rule: NatRule) {
        if rule.matched_flows.has_ipv4() {
            self.skipped_rules.push(SkippedRule { rule, has_keep_tables: false });
        }
    }
}

/// Converts all of `security nat`. The security policies must already have been written.
pub(super) fn write_nat<'tree>(
    rule_writer: &mut RuleWriter<'tree, '_, '_>,
    root: StatementId,
    logical_interfaces: &LogicalInterfaces<'tree>,
) -> Result<(), ImportError> {
    let tree = rule_writer.tree;
    let Some(nat_node) = tree.find_active_path(root, &["security", "nat"]) else { return Ok(()) };
    let [statics, destinations, sources] =
        rules::read_nat_rules(rule_writer, root, nat_node, logical_interfaces);
    let arp_addresses = group::ArpAnsweredAddresses::new(tree, nat_node, logical_interfaces);
    let policy_rule_count = rule_writer.draft_policy.rule.len();
    let permits = rule_writer.draft_policy.rule.iter().filter(|rule| rule.action == "permit");
    let source_zones_with_permit_rules = permits.map(|rule| rule.from_zone.clone()).collect();
    let mut writer = NatWriter {
        tree,
        nat_node,
        logical_interfaces,
        rule_writer,
        arp_addresses,
        source_zones_with_permit_rules,
    };
    let dnat_plans: Vec<_> = destinations.into_iter().map(|rule| writer.plan_destination_nat(rule)).collect();
    let sources: Vec<_> = sources.into_iter().map(|rule| writer.plan_source_nat(rule)).collect();
    // Static NAT takes precedence in both directions.
    let (static_dnat, static_snat) = writer.write_static_nat(statics, &dnat_plans, &sources)?;
    writer.write_destination_nat(static_dnat.into_iter().chain(dnat_plans))?;
    writer.write_source_nat(static_snat.into_iter().chain(sources).collect())?;
    let NatWriter { arp_addresses, rule_writer, .. } = writer;
    arp_addresses.write_redundancy_group(rule_writer);
    // Move the deny rules that were added for NAT ahead of the imported policies.
    rule_writer.draft_policy.rule.rotate_left(policy_rule_count);
    Ok(())
}

impl NatWriter<'_, '_, '_, '_> {
    /// Reports a skipped rule. `consequence` describes what happens to its flows in the imported policy.
    fn report_skipped_rule(&mut self, rule: &NatRule, reason: &str, consequence: &str) {
        let message = format!("this {} NAT rule was skipped: {reason}. {consequence}", rule.kind.keyword());
        self.rule_writer.report.add_finding(
            self.tree.line(rule.id),
            &message,
            TrafficEffect::PermitSkipped,
            Some(&rule.summary_label),
        );
        self.rule_writer
            .pending_import_statuses
            .push((rule.id, format!("rule {} is skipped: {reason}", rule.name)));
    }

    /// Adds a general remark to the report, unless it is already there.
    fn add_remark(&mut self, message: String) {
        if !self.rule_writer.report.remarks.contains(&message) {
            self.rule_writer.report.remarks.push(message);
        }
    }

    /// Reports that an imported rule behaves differently from Junos. `statement` is the statement that causes the
    /// difference.
    fn report_difference_from_junos(&mut self, rule: &NatRule, statement: StatementId, difference: &str) {
        let message = format!("{} NAT: {difference}", rule.kind.keyword());
        self.rule_writer.report.add_finding(
            self.tree.line(statement),
            &message,
            TrafficEffect::NotImported,
            Some(&rule.summary_label),
        );
        match statement == rule.id {
            true => {
                self.rule_writer.report.notes_with_line_numbers.push((self.tree.line(statement), message))
            }
            false => self.rule_writer.pending_import_statuses.push((statement, message)),
        }
    }

    /// Checks the NAT table limit for a translating rule, where `table_count` is the total count including this
    /// rule. Returns the skipped rules that overlap this rule and have no `keep` tables yet, and marks them
    /// as written: the caller must write their `keep` tables first. `count_tables` returns the number of tables that
    /// a skipped rule needs.
    fn reserve_tables(
        &mut self,
        table_state: &mut NatTableWriterState,
        rule: &NatRule,
        table_count: usize,
        count_tables: impl Fn(&NatRule) -> usize,
    ) -> Result<Vec<NatRule>, SkipReason> {
        check_nat_table_limit(table_count)?;
        let mut overlapping: Vec<_> = table_state
            .skipped_rules
            .iter_mut()
            .filter(|skipped| skipped.rule.matched_flows.overlaps(&rule.matched_flows))
            .collect();
        let unwritten = overlapping.iter().filter(|skipped| !skipped.has_keep_tables);
        check_nat_table_limit(
            table_count + unwritten.map(|skipped| count_tables(&skipped.rule)).sum::<usize>(),
        )?;
        for skipped in overlapping.iter().filter(|skipped| skipped.rule.inexact_match_reason.is_some()) {
            let difference = format!(
                "this rule overlaps with the earlier rule {}, which was skipped. Flows that could match \
                 both rules stay untranslated",
                skipped.rule.name
            );
            self.report_difference_from_junos(rule, rule.id, &difference);
        }
        overlapping.retain_mut(|skipped| !std::mem::replace(&mut skipped.has_keep_tables, true));
        Ok(overlapping.into_iter().map(|skipped| skipped.rule.clone()).collect())
    }

    /// Returns the IPv4 `source` or `destination` list of a NAT table. The list is empty if it matches all
    /// addresses.
    fn nat_table_address_list(&mut self, addresses: &NatAddresses) -> Result<Vec<String>, ImportError> {
        let v4 = addresses.ipv4_prefixes();
        if v4.iter().any(|net| net.prefix_len() == 0) {
            return Ok(Vec::new());
        }
        if addresses.address_name_list_node.is_some()
            && let RuleFieldValue::Names(sets) = self.rule_writer.address_books.resolve_rule_addresses(
                None,
                addresses.address_name_list_node,
                false,
                MatchBound::Certain,
                self.rule_writer.draft_policy,
                &mut Vec::new(),
            )?
        {
            return Ok(sets);
        }
        Ok(v4.into_iter().map(|net| values::format_prefix(net.into())).collect())
    }

    /// Adds deny rules for `flows`, which take precedence over the imported policies. Fields other than the
    /// action and the match criteria come from `template`. Returns false if no rule was needed because
    /// nothing is permitted from the source zones.
    fn add_deny_rules(
        &mut self,
        name: &str,
        line: u32,
        flows: &NatMatch,
        template: DraftRule,
    ) -> Result<bool, ImportError> {
        let mut is_needed = false;
        for (from, to) in flows.zone_pairs() {
            let from_zone = self.rule_writer.get_or_create_zone(from);
            if from_zone != "any"
                && !self.source_zones_with_permit_rules.contains(&from_zone)
                && !self.source_zones_with_permit_rules.contains("any")
            {
                continue;
            }
            let application = self.rule_writer.applications.get_or_create_application_matching_terms(
                "nat-left-out",
                flows.to_terms(),
                self.rule_writer.draft_policy,
            );
            let rule = DraftRule {
                action: "deny",
                source: flows.source_addresses.to_rule_addresses(),
                destination: flows.destination_addresses.to_rule_addresses(),
                application: vec![application],
                ..template.clone()
            };
            self.rule_writer.push_rule(name, from, to, rule, line)?;
            is_needed = true;
        }
        Ok(is_needed)
    }
}

fn check_nat_table_limit(table_count: usize) -> Result<(), SkipReason> {
    match table_count <= NAT_RULES_PER_KIND_MAX {
        true => Ok(()),
        false => {
            Err(format!("a Tidegate policy can have at most {NAT_RULES_PER_KIND_MAX} NAT rules of each type"))
        }
    }
}

/// Returns a template for a deny rule, with a description that explains why the rule was added.
fn deny_rule_template(kind: NatKind, reason: &str) -> DraftRule {
    DraftRule { description: Some(format!("{} NAT: {reason}", kind.keyword())), ..DraftRule::default() }
}
