//! Translation of addresses: the rule sets of `security nat` as tables, and the group that answers for their addresses.
//!
//! A rule that tables cannot say is left out and named. Its flows must not be taken for those of another rule: a table
//! with `keep` stands in its place before later ones that would match them. Flows that the source leads elsewhere must
//! not go where they say either: a rule denies them.
//!
//! | file | holds |
//! |---|---|
//! | `values` | addresses, ports and their ranges, in the forms that Junos writes |
//! | `flows` | what a rule matches |
//! | `rules` | the rules of all rule sets, in the order in which they are tried |
//! | `statics` | static NAT |
//! | `destination` | destination NAT |
//! | `source`, `pools` | source NAT |
//! | `group` | the addresses that the firewall answers for |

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

/// Why a rule is left out.
type Unsaid = String;

/// `address` of a table that leaves flows as they are.
const KEEP: &str = "keep";

/// Writes tables, and the rules that guard what tables cannot say.
struct NatWriter<'w, 'a, 't, 'd> {
    tree: &'a WordTree<'t>,
    /// `security nat`.
    nat: Id,
    units: &'w Units<'a>,
    out: &'w mut RuleWriter<'a, 't, 'd>,
    answers: group::Answers,
    /// Zones from which a rule permits something, as they are called here.
    permitting: BTreeSet<String>,
}

/// The tables of one kind that are tried in order.
#[derive(Default)]
struct TableOrder {
    names: NameBook,
    /// Rules that are left out so far, and whether a table with `keep` stands for each.
    lost: Vec<(NatRule, bool)>,
}

/// Writes all of `security nat`. The rules of the policies are written already.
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
    // Static NAT comes first in both directions.
    let (inward, outward) = writer.statics(statics, &forwards, &sources)?;
    writer.write_forwards(inward.into_iter().chain(forwards))?;
    writer.write_sources(outward.into_iter().chain(sources).collect())?;
    let NatWriter { answers, out, .. } = writer;
    answers.write(out);
    // The guards come before all rules of the source.
    out.draft.rule.rotate_left(policies);
    Ok(())
}

impl NatWriter<'_, '_, '_, '_> {
    /// Names a rule that is left out, and what becomes of its flows.
    fn left_out(&mut self, rule: &NatRule, why: &str, so: &str) {
        let said = format!("this {} NAT rule was skipped: {why}. {so}", rule.kind.word());
        self.out.report.finding(self.tree.line(rule.id), &said, Effect::LeftOut, Some(&rule.label));
        self.out.judged.push((rule.id, format!("rule {} is skipped: {why}", rule.name)));
    }

    /// Says something of the whole import, once.
    fn remark(&mut self, said: String) {
        if !self.out.report.remarks.contains(&said) {
            self.out.report.remarks.push(said);
        }
    }

    /// Names what a rule that is taken does otherwise here. `at`: the statement that says it.
    fn differs(&mut self, rule: &NatRule, at: Id, what: &str) {
        let said = format!("{} NAT: {what}", rule.kind.word());
        self.out.report.finding(self.tree.line(at), &said, Effect::Missing, Some(&rule.label));
        match at == rule.id {
            true => self.out.report.notes.push((self.tree.line(at), said)),
            false => self.out.judged.push((at, said)),
        }
    }

    /// Makes room for so many tables of a rule that translates. The answer is the rules that are left out and need their
    /// tables with `keep` now; `count` says how many that are for each.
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

    /// What a table writes for IPv4 addresses; nothing, if it is all of them.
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

    /// Denies flows before all rules of the source. `false`: no rule permits anything from their zones, so none is needed.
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

/// What a guard says of itself.
fn guard(kind: NatKind, why: &str) -> DraftRule {
    DraftRule { description: Some(format!("{} NAT: {why}", kind.word())), ..DraftRule::default() }
}
