//! Evaluates base chains, following their jumps, and produces an ordered list of decisions.
//!
//! If a condition cannot be evaluated, the stricter interpretation applies: a drop is assumed to match, and
//! an accept is skipped. After a `return` that may have matched, the rest of the chain is treated the same
//! way.

use super::super::report::{Effect, ImportReport};
use super::decisions::{Decision, Fate, Weight, are_alike, both, push, then, tidy};
use super::flows::{Axis, Flows, TooLarge, joined, without_all};
use super::matching::{Match, Packets, Path, View};
use super::numbers::{self, IpFamily};
use super::ruleset::{Base, Chain, DSTNAT, End, Hook, Rule, Ruleset, SRCNAT, Table, Target, Test};
use std::collections::VecDeque;
use std::rc::Rc;

/// Maximum number of flow sets remembered from log-only rules, so that later verdicts for those flows are
/// logged. Beyond this, the oldest set is discarded.
const LOGS_MAX: usize = 16;
/// The MSS that replaces clamping to the path MTU. The value suits PPPoE, the usual reason for such a rule.
const MSS_OF_PPPOE: u32 = 1452;
/// The cost of visiting one rule, in steps of the work budget.
const STEPS_OF_A_RULE: usize = 20;

/// Evaluates the chains of a ruleset, and collects findings and the MSS clamp along the way.
pub(super) struct Walker<'w> {
    pub(super) ruleset: &'w Ruleset,
    pub(super) report: &'w mut ImportReport,
    /// The lowest MSS that any rule sets for forwarded packets.
    pub(super) mss: Option<u32>,
}

/// State for the evaluation of one base chain.
struct Walk<'w> {
    table: &'w Table,
    view: View<'w>,
    is_nat: bool,
    decisions: Vec<Decision>,
    /// Flows that matched a logging rule without a verdict.
    logged: VecDeque<Flows>,
}

impl Walker<'_> {
    /// Returns the combined decisions of all NAT or all filter base chains at the view's hook.
    pub(super) fn hook(&mut self, view: View<'_>, is_nat: bool) -> Result<Vec<Decision>, TooLarge> {
        let chains = self.ruleset.base_chains(view.hook, is_nat);
        let pass = |flows: &Flows| vec![Decision::implied(flows.clone(), Fate::Pass)];
        let combine = if is_nat { then } else { both };
        // IPv4 and IPv6 chains are independent. Concatenating their results avoids a cross product.
        let mut together = |flows: &Flows, is_meant: &dyn Fn(Option<IpFamily>) -> bool| {
            let mut list = pass(flows);
            for (table, chain, base) in chains.iter().filter(|(table, ..)| is_meant(table.family)) {
                // NAT chains see the addresses before this hook translates them.
                let nat = if view.hook == Hook::Postrouting { SRCNAT - 1 } else { DSTNAT };
                let view = View { priority: if is_nat { nat } else { base.priority }, ..view };
                let mut its = self.base_chain(table, (chain, base), view, flows)?;
                if !is_nat
                    && matches!(
                        (view.hook, base.priority),
                        (Hook::Prerouting, DSTNAT) | (Hook::Postrouting, SRCNAT)
                    )
                {
                    // At equal priority, the load order decides whether this chain runs before or after NAT.
                    let inside =
                        self.base_chain(table, (chain, base), View { priority: 0, ..view }, flows)?;
                    if !are_alike(&its, &inside) {
                        let why = "this chain has the same priority as NAT, so the import cannot tell \
                            which runs first. To be safe, the imported policy checks traffic against the \
                            chain both before and after NAT";
                        self.report.finding(
                            chain.place,
                            why,
                            Effect::DeniesMore,
                            Some(self.ruleset.name(chain.place)),
                        );
                    }
                    its = both(&its, &inside, view.work)?;
                }
                list = combine(&list, &its, view.work)?;
            }
            Ok(list)
        };
        let mut by_family = Vec::new();
        let mut both_end_in_pass: bool = true;
        for family in [IpFamily::V4, IpFamily::V6] {
            let Some(flows) = view.all.with(Axis::Source, &family.addresses()) else { continue };
            // The order of NAT chains matters, so dual-stack NAT chains are evaluated in sequence with those
            // of each family.
            by_family.extend(together(&flows, &|of| of == Some(family) || is_nat && of.is_none())?);
            both_end_in_pass &= by_family.last().is_some_and(|last| last.fate == Fate::Pass);
        }
        // The IPv4 and IPv6 lists already decide every flow. A final permit for both families only lets
        // `tidy` merge their separate final permits.
        if both_end_in_pass {
            by_family.extend(pass(view.all));
        }
        let by_family = tidy(by_family);
        if is_nat {
            Ok(by_family)
        } else {
            both(&together(view.all, &|of| of.is_none())?, &by_family, view.work)
        }
    }

    fn base_chain(
        &mut self,
        table: &Table,
        (chain, base): (&Chain, &Base),
        view: View<'_>,
        flows: &Flows,
    ) -> Result<Vec<Decision>, TooLarge> {
        let mut walk =
            Walk { table, view, is_nat: base.is_nat, decisions: Vec::new(), logged: VecDeque::new() };
        let seen = view.narrow(vec![(flows.clone(), None)], base.only.as_slice())?;
        self.chain(&mut walk, chain, seen.clone())?;
        let fate = if base.drops { Fate::Deny } else { Fate::Pass };
        for (flows, _) in seen {
            walk.decide(Decision {
                place: chain.place,
                weight: Weight::Policy,
                ..Decision::implied(flows, fate)
            })?;
        }
        push(&mut walk.decisions, Decision::implied(flows.clone(), Fate::Pass))?;
        Ok(tidy(walk.decisions))
    }

    /// Evaluates a chain and the chains that it jumps to. `here` holds the flows that enter the chain.
    fn chain(&mut self, walk: &mut Walk<'_>, chain: &Chain, mut here: Vec<Match>) -> Result<(), TooLarge> {
        let (view, table) = (walk.view, walk.table);
        let mut returned = Vec::new();
        for rule in &chain.rules {
            // Subtract consecutive returns in one batch. One at a time, a long run would take quadratic time.
            if rule.target != Target::Return && !returned.is_empty() {
                here = leave(here, std::mem::take(&mut returned), view)?;
            }
            if here.is_empty() {
                break;
            }
            view.work.at.set(rule.place);
            view.work.spend(STEPS_OF_A_RULE + here.len())?;
            self.name_losses(rule, view);
            let matches = view.narrow(here.clone(), &rule.tests)?;
            if matches.is_empty() {
                continue;
            }
            if rule.log && view.packets == Packets::First && fate(&rule.target).is_none() {
                walk.logged.extend(matches.iter().map(|(flows, _)| flows.clone()));
                walk.logged.drain(..walk.logged.len().saturating_sub(LOGS_MAX));
            }
            match &rule.target {
                Target::Continue => {}
                // In a base chain, `return` applies the chain policy. Treating it as a verdict avoids
                // computing the complement for the following rules.
                Target::Return
                    if chain.base.is_some() && matches.iter().all(|(_, doubt)| doubt.is_none()) =>
                {
                    let drops = chain.base.as_ref().is_some_and(|base| base.drops);
                    let policy =
                        Rule { target: if drops { Target::Drop } else { Target::Accept }, ..rule.clone() };
                    matches.into_iter().try_for_each(|found| self.verdict(walk, &policy, found))?;
                }
                Target::Return => returned.extend(matches),
                Target::Jump(name) | Target::Goto(name) => {
                    if let Some(next) = table.chains.get(name) {
                        self.chain(walk, next, matches.clone())?;
                    }
                    if matches!(rule.target, Target::Goto(_)) {
                        returned.extend(matches);
                    }
                }
                Target::Mss(mss) => self.lower_mss(rule, *mss, view),
                _ => {
                    for (flows, doubt) in matches {
                        // A certain match ends the evaluation of the flows that it covers. In a filter chain,
                        // an unsupported target is the exception: it becomes a broadened deny, and the rules
                        // after it are kept.
                        if doubt.is_none() && (walk.is_nat || !matches!(rule.target, Target::Unknown(_))) {
                            here.retain(|(rest, _)| !flows.covers(rest));
                        }
                        self.verdict(walk, rule, (flows, doubt))?;
                    }
                }
            }
        }
        Ok(())
    }

    fn verdict(&mut self, walk: &mut Walk<'_>, rule: &Rule, (flows, doubt): Match) -> Result<(), TooLarge> {
        let Some(mut fate) = fate(&rule.target) else { return Ok(()) };
        let doubt = match &rule.target {
            Target::Unknown(why) => Some(why.clone()),
            Target::Dnat(_) | Target::Snat(_) | Target::Masquerade if !translates(walk, fate) => Some(
                "the import supports DNAT only in a NAT chain at `prerouting`, and SNAT or masquerade \
                 only in a NAT chain at `postrouting`; matching traffic is denied"
                    .into(),
            ),
            _ => doubt,
        };
        if let Some(why) = &doubt {
            let effect = match fate {
                // It is unknown whether the rule translates these flows.
                _ if walk.is_nat => Effect::DeniesInstead,
                Fate::Pass => Effect::LeftOut,
                _ => Effect::DeniesMore,
            };
            self.report.finding(rule.place, why, effect, Some(self.ruleset.name(rule.place)));
            if effect == Effect::LeftOut {
                return Ok(());
            }
            if !fate.stops() {
                fate = Fate::Deny;
            }
        }
        walk.decide(Decision {
            flows,
            fate,
            place: rule.place,
            weight: Weight::Written,
            log: rule.log,
            doubt,
        })
    }

    fn name_losses(&mut self, rule: &Rule, view: View<'_>) {
        if view.packets != Packets::First || rule.target == Target::Continue {
            return;
        }
        let name = self.ruleset.name(rule.place);
        for what in &rule.missing {
            self.report.finding(rule.place, &format!("in rule {name}, {what}"), Effect::Missing, None);
        }
        if view.path == Path::ToRouter && view.hook == Hook::Input && rule.target == Target::Accept {
            let why = "this rule accepts multicast or broadcast traffic to the firewall itself. The import \
                cannot convert such rules";
            if rule.tests.iter().any(is_for_multicast) {
                self.report.finding(rule.place, why, Effect::LeftOut, Some(name));
            }
        }
    }

    fn lower_mss(&mut self, rule: &Rule, mss: Option<u32>, view: View<'_>) {
        if view.path != Path::Through {
            return;
        }
        let said = match mss {
            Some(_) => {
                "the imported policy clamps the MSS of all TCP connections, using the lowest MSS value in \
                 the ruleset"
                    .to_owned()
            }
            None => format!(
                "Tidegate cannot clamp the MSS to the path MTU. Instead, the imported policy clamps all TCP \
                 connections to a fixed value that suits PPPoE (`mss.all_tcp = {MSS_OF_PPPOE}`)"
            ),
        };
        self.report.finding(rule.place, &said, Effect::Missing, None);
        let mss = mss.unwrap_or(MSS_OF_PPPOE).clamp(64, 65_535);
        self.mss = Some(self.mss.map_or(mss, |lowest| lowest.min(mss)));
    }
}

impl Walk<'_> {
    fn decide(&mut self, mut decision: Decision) -> Result<(), TooLarge> {
        if self.view.packets != Packets::First {
            decision.weight = Weight::Implied;
            decision.log &= self.view.packets == Packets::Later && decision.fate.stops();
        }
        decision.log |= self.logged.iter().any(|logged| logged.covers(&decision.flows));
        if !decision.log {
            for logged in &self.logged {
                if let Some(flows) = logged.and(&decision.flows, self.view.work)? {
                    push(&mut self.decisions, Decision { log: true, ..decision.about(flows) })?;
                }
            }
        }
        self.logged.retain(|logged| !decision.flows.covers(logged));
        push(&mut self.decisions, decision)
    }
}

/// Returns the verdict of a target, or `None` if the target has no verdict of its own.
fn fate(target: &Target) -> Option<Fate> {
    Some(match target {
        Target::Accept => Fate::Pass,
        Target::Drop | Target::Unknown(_) | Target::Hidden(_) => Fate::Deny,
        Target::Reject => Fate::Reject,
        Target::Dnat(to) => Fate::Dnat(*to),
        Target::Snat(to) => Fate::Snat(to.addresses),
        Target::Masquerade => Fate::Masquerade,
        Target::Continue | Target::Return | Target::Jump(_) | Target::Goto(_) | Target::Mss(_) => {
            return None;
        }
    })
}

fn translates(walk: &Walk<'_>, fate: Fate) -> bool {
    walk.is_nat
        && walk.view.hook == if matches!(fate, Fate::Dnat(_)) { Hook::Prerouting } else { Hook::Postrouting }
}

fn is_for_multicast(test: &Test) -> bool {
    match test {
        Test::Address(End::Destination, addresses) => addresses.overlaps(&numbers::multicast()),
        Test::All(tests) => tests.iter().any(is_for_multicast),
        _ => false,
    }
}

/// Returns the flows of `here` that remain in a chain after the flows in `left` have returned from it. Flows
/// that only may have returned remain, marked as uncertain.
fn leave(here: Vec<Match>, left: Vec<Match>, view: View<'_>) -> Result<Vec<Match>, TooLarge> {
    let (doubtful, gone): (Vec<_>, Vec<_>) = left.into_iter().partition(|(_, doubt)| doubt.is_some());
    let gone = joined(gone.into_iter().map(|(flows, _)| flows).collect(), view.work)?;
    let mut rest = Vec::new();
    for (flows, doubt) in here {
        let staying = without_all(vec![flows], &gone, view.work)?;
        if doubt.is_some() {
            rest.extend(staying.into_iter().map(|flows| (flows, doubt.clone())));
            continue;
        }
        let mut unsure: Vec<(Flows, Option<Rc<str>>)> = Vec::new();
        for flows in &staying {
            for (maybe, why) in &doubtful {
                unsure.extend(flows.and(maybe, view.work)?.map(|flows| (flows, why.clone())));
            }
        }
        let sure = without_all(staying, doubtful.iter().map(|(flows, _)| flows), view.work)?;
        rest.extend(sure.into_iter().map(|flows| (flows, None)).chain(unsure));
    }
    Ok(rest)
}
