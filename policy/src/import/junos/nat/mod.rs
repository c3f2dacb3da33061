//! Converts the rule sets of `security nat` to NAT tables, and writes a redundancy group for their public
//! addresses.
//!
//! A rule that cannot be expressed is skipped and reported. Its flows must not fall through to another rule,
//! so a `keep` table is inserted before any later table that would match them. Flows that Junos redirected
//! must not reach their original destination either, so a deny rule (a "guard") blocks them.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `values` | Parses addresses, ports and ranges in Junos syntax |
//! | `flows` | Describes the flows that a rule matches |
//! | `rules` | Reads the rules of all rule sets, in evaluation order |
//! | `statics` | Converts static NAT |
//! | `destination` | Converts destination NAT |
//! | `source`, `pools` | Convert source NAT |
//! | `group` | Tracks the addresses for which the firewall answers ARP |

mod destination;
mod flows;
mod group;
mod pools;
mod rules;
mod source;
mod statics;
mod values;

use super::super::ImportRefusal;
use super::super::draft::{DraftRule, NameBook};
use super::super::report::Effect;
use super::interfaces::Units;
use super::policies::RuleWriter;
use super::tree::{Id, WordTree};
use super::{Reading, RuleSide};
use flows::{Addresses, Flows};
use rules::{NatKind, NatRule};
use std::collections::BTreeSet;
use tidegate_rules::NAT_TABLES_MAX;

/// The reason why a NAT rule cannot be imported.
type Unsaid = String;

/// The `address` value of a NAT table that does not translate.
const KEEP: &str = "keep";

/// Writes the NAT tables, and deny rules for flows whose NAT rules cannot be expressed.
struct NatWriter<'w, 'a, 't, 'd> {
    tree: &'a WordTree<'t>,
    /// The `security nat` node.
    nat: Id,
    units: &'w Units<'a>,
    out: &'w mut RuleWriter<'a, 't, 'd>,
    answers: group::Answers,
    /// Tidegate names of the source zones that have at least one permit rule.
    permitting: BTreeSet<String>,
}

/// State for writing the ordered list of source or destination NAT tables.
#[derive(Default)]
struct TableOrder {
    names: NameBook,
    /// The rules skipped so far, each with a flag that is true once its `keep` tables have been written.
    lost: Vec<(NatRule, bool)>,
}

/// Converts all of `security nat`. The security policies must already have been written.
pub(super) fn write<'a>(
    out: &mut RuleWriter<'a, '_, '_>,
    top: Id,
    units: &Units<'a>,
) -> Result<(), ImportRefusal> {
    let tree = out.tree;
    let Some(nat) = tree.at(top, &["security", "nat"]) else { return Ok(()) };
    let [statics, destinations, sources] = rules::read(out, (top, nat), units);
    let answers = group::Answers::new(tree, nat, units);
    let policies = out.draft.rule.len();
    let permits = out.draft.rule.iter().filter(|rule| rule.action == "permit");
    let permitting = permits.map(|rule| rule.from.clone()).collect();
    let mut writer = NatWriter { tree, nat, units, out, answers, permitting };
    let forwards: Vec<_> = destinations.into_iter().map(|rule| writer.forward(rule)).collect();
    let sources: Vec<_> = sources.into_iter().map(|rule| writer.source(rule)).collect();
    // Static NAT takes precedence in both directions.
    let (inward, outward) = writer.statics(statics, &forwards, &sources)?;
    writer.write_forwards(inward.into_iter().chain(forwards))?;
    writer.write_sources(outward.into_iter().chain(sources).collect())?;
    let NatWriter { answers, out, .. } = writer;
    answers.write(out);
    // Move the deny rules that were added for NAT ahead of the imported policies.
    out.draft.rule.rotate_left(policies);
    Ok(())
}

impl NatWriter<'_, '_, '_, '_> {
    /// Reports a skipped rule. `why` is the reason, and `so` describes the consequence for its flows.
    fn left_out(&mut self, rule: &NatRule, why: &str, so: &str) {
        let said = format!("this {} NAT rule was skipped: {why}. {so}", rule.kind.word());
        self.out.report.finding(self.tree.line(rule.id), &said, Effect::LeftOut, Some(&rule.label));
        self.out.judged.push((rule.id, format!("rule {} is skipped: {why}", rule.name)));
    }

    /// Adds a general remark to the report, unless it is already there.
    fn remark(&mut self, said: String) {
        if !self.out.report.remarks.contains(&said) {
            self.out.report.remarks.push(said);
        }
    }

    /// Reports that an imported rule behaves differently from Junos. `at` is the statement that causes the
    /// difference.
    fn differs(&mut self, rule: &NatRule, at: Id, what: &str) {
        let said = format!("{} NAT: {what}", rule.kind.word());
        self.out.report.finding(self.tree.line(at), &said, Effect::Missing, Some(&rule.label));
        match at == rule.id {
            true => self.out.report.notes.push((self.tree.line(at), said)),
            false => self.out.judged.push((at, said)),
        }
    }

    /// Checks the NAT table limit for a translating rule, where `tables` is the total count including this
    /// rule. Returns the skipped rules that overlap this rule and have no `keep` tables yet, and marks them
    /// as written: the caller must write their `keep` tables first. `count` returns the number of tables that
    /// a skipped rule needs.
    fn make_room(
        &mut self,
        order: &mut TableOrder,
        rule: &NatRule,
        tables: usize,
        count: impl Fn(&NatRule) -> usize,
    ) -> Result<Vec<NatRule>, Unsaid> {
        has_room(tables)?;
        let mut before: Vec<_> =
            order.lost.iter_mut().filter(|(lost, _)| lost.flows.meet(&rule.flows)).collect();
        let new = before.iter().filter(|(_, is_written)| !is_written);
        has_room(tables + new.map(|(lost, _)| count(lost)).sum::<usize>())?;
        for (lost, _) in before.iter().filter(|(lost, _)| lost.wider.is_some()) {
            let what = format!(
                "this rule overlaps with the earlier rule {}, which was skipped. Flows that could match \
                 both rules stay untranslated",
                lost.name
            );
            self.differs(rule, rule.id, &what);
        }
        before.retain_mut(|(_, is_written)| !std::mem::replace(is_written, true));
        Ok(before.into_iter().map(|(lost, _)| lost.clone()).collect())
    }

    /// Returns the IPv4 `source` or `destination` list of a NAT table. The list is empty if it matches all
    /// addresses.
    fn table_side(&mut self, addresses: &Addresses) -> Result<Vec<String>, ImportRefusal> {
        let v4 = addresses.v4();
        if v4.iter().any(|net| net.prefix_len() == 0) {
            return Ok(Vec::new());
        }
        if let Some(list) = addresses.names {
            let (list, doubts) = ((None, Some(list), false), &mut Vec::new());
            if let RuleSide::Names(sets) =
                self.out.books.side(list, Reading::Surely, self.out.draft, doubts)?
            {
                return Ok(sets);
            }
        }
        Ok(v4.into_iter().map(|net| values::short(net.into())).collect())
    }

    /// Adds deny rules for `flows`, which take precedence over the imported policies. `like` is the rule
    /// template. Returns false if no rule was needed because nothing is permitted from the source zones.
    fn deny(
        &mut self,
        (name, line): (&str, u32),
        flows: &Flows,
        like: DraftRule,
    ) -> Result<bool, ImportRefusal> {
        let mut is_needed = false;
        for (from, to) in flows.zone_pairs() {
            let own = self.out.zone(from);
            if own != "any" && !self.permitting.contains(&own) && !self.permitting.contains("any") {
                continue;
            }
            let application = self.out.applications.matching("nat-left-out", flows.terms(), self.out.draft);
            let rule = DraftRule {
                action: "deny",
                source: flows.source.rule_side(),
                destination: flows.destination.rule_side(),
                application: vec![application],
                ..like.clone()
            };
            self.out.push(name, from, to, rule, line)?;
            is_needed = true;
        }
        Ok(is_needed)
    }
}

fn has_room(tables: usize) -> Result<(), Unsaid> {
    match tables <= NAT_TABLES_MAX {
        true => Ok(()),
        false => Err(format!("a Tidegate policy can have at most {NAT_TABLES_MAX} NAT rules of each type")),
    }
}

/// Returns a template for a deny rule, with a description that explains why the rule was added.
fn guard(kind: NatKind, why: &str) -> DraftRule {
    DraftRule { description: Some(format!("{} NAT: {why}", kind.word())), ..DraftRule::default() }
}
