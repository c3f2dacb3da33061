//! Lists of decisions, of which the first that matches counts: what chains come to, and what a policy is.

use super::flows::{Axis, Flows, TooLarge, Work, joined, without_all};
use super::overlaps::Overlaps;
use super::ruleset::NatTarget;
use super::zones::Zones;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Most decisions in a list. A policy has fewer rules, but some decisions turn out to be needless.
pub(super) const DECISIONS_MAX: usize = 200_000;
/// In a longer list, decisions are not compared each with each to find needless ones.
const COMPARED_MAX: usize = 2_000;
/// There, each is compared with so many beside it.
const NEIGHBOURS: usize = 4;

/// What becomes of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// It goes on as it is.
    Pass,
    Deny,
    Reject,
    Dnat(NatTarget),
    Snat((u128, u128)),
    Masquerade,
}

impl Fate {
    pub(super) fn stops(self) -> bool {
        matches!(self, Fate::Deny | Fate::Reject)
    }
}

/// How much a decision tells people. Where two chains pass a flow, the rule is named after the one that tells more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Weight {
    /// No chain decides, or it is about later packets of the flow.
    Implied,
    /// The policy of a chain.
    Policy,
    /// A rule that somebody wrote.
    Written,
}

#[derive(Clone, Debug)]
pub(super) struct Decision {
    pub(super) flows: Flows,
    pub(super) fate: Fate,
    pub(super) place: u32,
    pub(super) weight: Weight,
    pub(super) log: bool,
    /// Why it denies flows that the source may let pass.
    pub(super) doubt: Option<Rc<str>>,
}

impl Decision {
    /// A decision that no rule stands for.
    pub(super) fn implied(flows: Flows, fate: Fate) -> Decision {
        Decision { flows, fate, place: 0, weight: Weight::Implied, log: false, doubt: None }
    }

    /// The same decision about other flows.
    pub(super) fn about(&self, flows: Flows) -> Decision {
        Decision { flows, ..self.clone() }
    }

    pub(super) fn acts_like(&self, other: &Decision) -> bool {
        (self.fate, self.log) == (other.fate, other.log)
    }

    /// Returns true if this decision covers all flows of `other`, so that `other` may be omitted. The operator may
    /// delete or narrow a widened deny, so it replaces only other widened parts of the same source rule.
    fn can_replace(&self, other: &Decision) -> bool {
        (self.doubt.is_none() || other.doubt.is_some() && self.place == other.place)
            && self.flows.covers(&other.flows)
    }
}

pub(super) fn push(list: &mut Vec<Decision>, decision: Decision) -> Result<(), TooLarge> {
    if list.len() >= DECISIONS_MAX {
        return Err(TooLarge { at: decision.place, of: "rules than a policy can hold" });
    }
    list.push(decision);
    Ok(())
}

pub(super) fn overlaps(list: &[Decision]) -> Overlaps {
    Overlaps::new(list.iter().map(|decision| &decision.flows))
}

/// What `first` passes is decided by `second`. Both decide about all flows.
pub(super) fn then(first: &[Decision], second: &[Decision], work: &Work) -> Result<Vec<Decision>, TooLarge> {
    let (mut list, overlaps) = (Vec::new(), overlaps(second));
    for a in first {
        if a.fate != Fate::Pass {
            push(&mut list, a.clone())?;
            continue;
        }
        work.at.set(a.place);
        for b in overlaps.near(&a.flows, work)?.into_iter().map(|i| &second[i]) {
            let Some(flows) = a.flows.and(&b.flows, work)? else { continue };
            let both = match b.fate {
                Fate::Pass => {
                    Decision { log: a.log || b.log, ..if a.weight > b.weight { a } else { b }.about(flows) }
                }
                _ => b.about(flows),
            };
            push(&mut list, both)?;
            if b.doubt.is_none() && b.flows.covers(&a.flows) {
                break;
            }
        }
    }
    Ok(tidy(list))
}

/// Whether two lists have the same decisions.
pub(super) fn are_alike(a: &[Decision], b: &[Decision]) -> bool {
    a.len() == b.len()
        && a.iter().zip(b).all(|(a, b)| (a.fate, a.place, &a.flows) == (b.fate, b.place, &b.flows))
}

/// A flow passes if it passes both filters. The one that makes the shorter list comes first.
pub(super) fn both(a: &[Decision], b: &[Decision], work: &Work) -> Result<Vec<Decision>, TooLarge> {
    let length = |first: &[Decision], second: &[Decision]| {
        first.len() + first.iter().filter(|d| d.fate == Fate::Pass).count() * second.len().saturating_sub(1)
    };
    if are_alike(a, b) {
        return Ok(a.to_vec());
    }
    if length(a, b) <= length(b, a) { then(a, b, work) } else { then(b, a, work) }
}

/// The same without decisions that no flow comes to, or that only repeat what follows them.
pub(super) fn tidy(list: Vec<Decision>) -> Vec<Decision> {
    let compared = if list.len() <= COMPARED_MAX { COMPARED_MAX } else { NEIGHBOURS };
    let (mut kept, mut seen) = (Vec::<Decision>::new(), BTreeSet::new());
    for decision in list {
        let is_covered: bool = kept.iter().rev().take(compared).any(|earlier| earlier.can_replace(&decision));
        let is_repeated: bool = match decision.doubt {
            None => !seen.insert(decision.flows.clone()),
            Some(_) => seen.contains(&decision.flows),
        };
        if !is_covered && !is_repeated {
            kept.push(decision);
        }
    }
    // From the end, so that each is compared with what stays.
    let mut later = Vec::<Decision>::new();
    for decision in kept.into_iter().rev() {
        let is_wanted = decision.weight == Weight::Written && decision.doubt.is_none();
        let mut following = later.iter().rev().take(compared);
        let next: Option<&Decision> = following.find(|next| match next.acts_like(&decision) {
            true => next.can_replace(&decision),
            false => next.flows.overlaps(&decision.flows),
        });
        // What people wrote stays, unless it is the end of a chain that says what the policy says.
        let is_needless =
            next.is_some_and(|next| next.acts_like(&decision)) && (!is_wanted || later.len() == 1);
        if !is_needless {
            later.push(decision);
        }
    }
    later.reverse();
    later
}

/// The flows that come to a decision of the list, and match it.
pub(super) fn reaching(
    list: &[Decision],
    i: usize,
    flows: Flows,
    work: &Work,
) -> Result<Vec<Flows>, TooLarge> {
    joined(without_all(vec![flows], list[..i].iter().map(|earlier| &earlier.flows), work)?, work)
}

/// If a decision of the list were about the `wider` flows: those of them that it would take from later decisions of
/// another fate.
pub(super) fn taken_from_others(
    (list, overlaps): (&[Decision], &Overlaps),
    i: usize,
    wider: &Flows,
    work: &Work,
) -> Result<Vec<Flows>, TooLarge> {
    let own = &list[i];
    work.at.set(own.place);
    let near = overlaps.near(wider, work)?;
    let mut open =
        without_all(vec![wider.clone()], near.iter().filter(|j| **j <= i).map(|j| &list[*j].flows), work)?;
    let mut taken = Vec::new();
    for later in near.iter().filter(|j| **j > i).map(|j| &list[*j]) {
        if open.is_empty() {
            break;
        }
        if later.fate != own.fate && !(later.fate.stops() && own.fate.stops()) {
            for flows in &open {
                taken.extend(flows.and(&later.flows, work)?);
            }
        }
        open = without_all(open, [&later.flows], work)?;
    }
    Ok(taken)
}

/// These flows, and the same between all other interfaces of their zones.
pub(super) fn of_whole_zones(flows: &Flows, zones: &Zones) -> Flows {
    let wider = |flows: Flows, axis| flows.replaced(axis, zones.whole(&flows[axis])).unwrap_or(flows);
    [Axis::In, Axis::Out].into_iter().fold(flows.clone(), wider)
}
