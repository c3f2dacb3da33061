//! Operations on first-match decision lists, which represent both evaluated chains and the resulting policy.

use super::flows::{Axis, Flows, TooLarge, Work, joined, without_all};
use super::overlaps::Overlaps;
use super::ruleset::NatTarget;
use super::zones::Zones;
use std::collections::BTreeSet;
use std::rc::Rc;

/// Maximum length of a decision list. This exceeds the rule limit of a policy, because redundant decisions
/// are removed later.
pub(super) const DECISIONS_MAX: usize = 200_000;
/// Maximum list length at which all pairs of decisions are compared to find redundant ones.
const COMPARED_MAX: usize = 2_000;
/// The number of neighbours that each decision is compared with in a longer list.
const NEIGHBOURS: usize = 4;

/// The verdict for a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// The flow is accepted unchanged.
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

/// Ranks how informative the origin of a decision is. If two chains accept a flow, the rule is named after
/// the higher-ranked decision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Weight {
    /// No chain matched, or the decision concerns later packets of the flow.
    Implied,
    /// The default policy of a chain.
    Policy,
    /// An explicit rule.
    Written,
}

#[derive(Clone, Debug)]
pub(super) struct Decision {
    pub(super) flows: Flows,
    pub(super) fate: Fate,
    pub(super) place: u32,
    pub(super) weight: Weight,
    pub(super) log: bool,
    /// The reason why this decision denies flows that the original ruleset may accept.
    pub(super) doubt: Option<Rc<str>>,
}

impl Decision {
    /// Creates a decision that does not correspond to any rule.
    pub(super) fn implied(flows: Flows, fate: Fate) -> Decision {
        Decision { flows, fate, place: 0, weight: Weight::Implied, log: false, doubt: None }
    }

    /// Returns a clone of this decision for a different set of flows.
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

/// Composes two lists: flows that `first` accepts are evaluated by `second`. Each list must cover all flows.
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

/// Returns true if two lists have the same verdicts, source locations and flows, in the same order.
pub(super) fn are_alike(a: &[Decision], b: &[Decision]) -> bool {
    a.len() == b.len()
        && a.iter().zip(b).all(|(a, b)| (a.fate, a.place, &a.flows) == (b.fate, b.place, &b.flows))
}

/// Returns a list that accepts only the flows that both lists accept. Composes the lists in the order that is
/// estimated to give the shorter result.
pub(super) fn both(a: &[Decision], b: &[Decision], work: &Work) -> Result<Vec<Decision>, TooLarge> {
    let length = |first: &[Decision], second: &[Decision]| {
        first.len() + first.iter().filter(|d| d.fate == Fate::Pass).count() * second.len().saturating_sub(1)
    };
    if are_alike(a, b) {
        return Ok(a.to_vec());
    }
    if length(a, b) <= length(b, a) { then(a, b, work) } else { then(b, a, work) }
}

/// Removes decisions that are shadowed by an earlier decision or made redundant by a later one.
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
    // Iterate backwards, so that each decision is compared only with decisions that are kept.
    let mut later = Vec::<Decision>::new();
    for decision in kept.into_iter().rev() {
        let is_wanted = decision.weight == Weight::Written && decision.doubt.is_none();
        let mut following = later.iter().rev().take(compared);
        let next: Option<&Decision> = following.find(|next| match next.acts_like(&decision) {
            true => next.can_replace(&decision),
            false => next.flows.overlaps(&decision.flows),
        });
        // Keep explicit rules that were imported exactly, except for a final rule that merely repeats the
        // chain's policy.
        let is_needless =
            next.is_some_and(|next| next.acts_like(&decision)) && (!is_wanted || later.len() == 1);
        if !is_needless {
            later.push(decision);
        }
    }
    later.reverse();
    later
}

/// Returns the subset of `flows` that reaches decision `i`, because no earlier decision matches it.
pub(super) fn reaching(
    list: &[Decision],
    i: usize,
    flows: Flows,
    work: &Work,
) -> Result<Vec<Flows>, TooLarge> {
    joined(without_all(vec![flows], list[..i].iter().map(|earlier| &earlier.flows), work)?, work)
}

/// Returns the flows that decision `i` would capture from later decisions with a different verdict if it were
/// widened to `wider`. Deny and reject count as the same verdict.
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

/// Widens the ingress and egress interfaces of the flows to all interfaces of their zones.
pub(super) fn of_whole_zones(flows: &Flows, zones: &Zones) -> Flows {
    let wider = |flows: Flows, axis| flows.replaced(axis, zones.whole(&flows[axis])).unwrap_or(flows);
    [Axis::In, Axis::Out].into_iter().fold(flows.clone(), wider)
}
