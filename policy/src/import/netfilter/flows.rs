//! Set operations on flows, and the work limit that bounds their cost.

use super::numbers::{self, IpFamily, PORT_MAX};
use super::ranges::Ranges;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Index;

/// A dimension of a flow set. [`Flows::without`] depends on the order: source ports are split after services,
/// and therefore only for protocols that have ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Axis {
    /// Index of the ingress interface of the first packet.
    In,
    /// Index of the egress interface of the first packet.
    Out,
    /// [`PLAIN`], [`TRANSLATED`] or [`LOCAL`].
    Kind,
    Source,
    Destination,
    Service,
    SourcePort,
}

const AXES: [Axis; 7] =
    [Axis::In, Axis::Out, Axis::Kind, Axis::Source, Axis::Destination, Axis::Service, Axis::SourcePort];

/// A flow whose destination is not translated.
pub(super) const PLAIN: u128 = 0;
/// A flow whose destination has been translated by destination NAT.
pub(super) const TRANSLATED: u128 = 1;
/// A flow that is addressed to any of the router's own addresses, before destination NAT.
pub(super) const LOCAL: u128 = 2;

/// The Cartesian product of a set of values for each [`Axis`], which is what a single rule can match. The set
/// is never empty, and its source and destination have the same address families.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Flows([Ranges; 7]);

impl Index<Axis> for Flows {
    type Output = Ranges;

    fn index(&self, axis: Axis) -> &Ranges {
        &self.0[axis as usize]
    }
}

impl Flows {
    /// Returns all flows of the given kinds. `interfaces` is the number of interfaces.
    pub(super) fn all(interfaces: usize, kinds: &[u128]) -> Flows {
        let interfaces = Ranges::span(0, interfaces.saturating_sub(1) as u128);
        let addresses = Ranges::span(0, u128::MAX);
        Flows([
            interfaces.clone(),
            interfaces,
            Ranges::of(kinds.iter().copied()),
            addresses.clone(),
            addresses,
            numbers::all_services(),
            Ranges::span(0, PORT_MAX),
        ])
    }

    /// Restricts one axis to `values`. Returns `None` if no flows remain.
    pub(super) fn with(&self, axis: Axis, values: &Ranges) -> Option<Flows> {
        self.replaced(axis, self[axis].and(values))
    }

    /// Replaces the values of one axis. Returns `None` if no flows remain.
    pub(super) fn replaced(&self, axis: Axis, values: Ranges) -> Option<Flows> {
        if values.is_empty() {
            return None;
        }
        let mut flows = self.clone();
        flows.0[axis as usize] = values;
        if matches!(axis, Axis::Source | Axis::Destination) { flows.of_same_families() } else { Some(flows) }
    }

    pub(super) fn overlaps(&self, other: &Flows) -> bool {
        // Compare in reverse order, because most rules differ in their addresses or services.
        self.0.iter().zip(&other.0).rev().all(|(a, b)| a.overlaps(b))
    }

    pub(super) fn covers(&self, other: &Flows) -> bool {
        self.0.iter().zip(&other.0).rev().all(|(a, b)| a.covers(b))
    }

    pub(super) fn and(&self, other: &Flows, work: &Work) -> Result<Option<Flows>, TooLarge> {
        let compared = self.0.iter().zip(&other.0).map(|(a, b)| a.len().min(b.len())).sum::<usize>();
        work.spend(1 + compared / 32)?;
        if !self.overlaps(other) {
            return Ok(None);
        }
        let common = Flows(std::array::from_fn(|i| self.0[i].and(&other.0[i]))).of_same_families();
        common.map(|flows| work.made(flows)).transpose()
    }

    /// Returns `self` minus `other`, as disjoint sets.
    pub(super) fn without(&self, other: &Flows, work: &Work) -> Result<Vec<Flows>, TooLarge> {
        let Some(common) = self.and(other, work)? else { return Ok(vec![self.clone()]) };
        let (mut pieces, mut rest) = (Vec::new(), self.clone());
        for axis in AXES {
            // Skip the source axis if the extra sources differ only in address family. The split on the
            // destination axis then removes them, without an additional piece.
            let by_destination = || rest.replaced(Axis::Destination, common[Axis::Destination].clone());
            if common[axis].covers(&rest[axis])
                || axis == Axis::Source
                    && by_destination().is_some_and(|flows| common[axis].covers(&flows[axis]))
            {
                continue;
            }
            if let Some(piece) = rest.replaced(axis, rest[axis].without(&common[axis])) {
                pieces.push(work.made(piece)?);
            }
            let Some(inner) = rest.replaced(axis, common[axis].clone()) else { break };
            rest = inner;
        }
        Ok(pieces)
    }

    fn of_same_families(mut self) -> Option<Flows> {
        for (axis, other) in [(Axis::Source, Axis::Destination), (Axis::Destination, Axis::Source)] {
            if let Some(family) = IpFamily::of(&self[axis]) {
                self.0[other as usize] = self[other].and(&family.addresses());
                return (!self[other].is_empty()).then_some(self);
            }
        }
        Some(self)
    }
}

/// Returns the flows in `region` that are in none of the `taken` sets.
pub(super) fn without_all<'f>(
    mut region: Vec<Flows>,
    taken: impl IntoIterator<Item = &'f Flows>,
    work: &Work,
) -> Result<Vec<Flows>, TooLarge> {
    for taken in taken {
        work.spend(region.len())?;
        if region.is_empty() {
            break;
        }
        if region.iter().any(|flows| flows.overlaps(taken)) {
            let mut rest = Vec::new();
            for flows in &region {
                rest.extend(flows.without(taken, work)?);
            }
            region = rest;
        }
    }
    Ok(region)
}

/// Reduces the number of sets by merging those that differ on only one axis.
pub(super) fn joined(mut region: Vec<Flows>, work: &Work) -> Result<Vec<Flows>, TooLarge> {
    for axis in [Axis::Service, Axis::Destination, Axis::Source, Axis::Out, Axis::In, Axis::Kind] {
        if region.len() < 2 {
            break;
        }
        let mut groups: BTreeMap<Flows, Vec<Ranges>> = BTreeMap::new();
        for mut flows in region {
            let values = std::mem::take(&mut flows.0[axis as usize]);
            groups.entry(flows).or_default().push(values);
        }
        region = Vec::new();
        for (mut flows, values) in groups {
            work.spend(values.len() * 4)?;
            flows.0[axis as usize] = match values.as_slice() {
                [only] => only.clone(),
                _ => {
                    work.spend(values.iter().map(Ranges::len).sum())?;
                    values.iter().flat_map(Ranges::iter).collect()
                }
            };
            region.push(flows);
        }
    }
    Ok(region)
}

/// Maximum number of steps in an import, which bounds its time and memory use. One step is roughly one
/// comparison of two rules.
pub(super) const STEPS_MAX: usize = 40_000_000;
/// The cost in steps of a new flow set, in addition to the cost of its ranges.
const STEPS_OF_A_SET: usize = 20;

/// Counts the steps of an import. Composing chains and subtracting exceptions both multiply the number of
/// rules, so even a small ruleset could exhaust memory.
#[derive(Debug, Default)]
pub(super) struct Work {
    steps: Cell<usize>,
    /// The location of the rule that is being processed, for error messages.
    pub(super) at: Cell<u32>,
}

/// The error for a ruleset that needs more than [`STEPS_MAX`] steps or exceeds a policy limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct TooLarge {
    /// The location of the rule at which the limit was exceeded.
    pub(super) at: u32,
    /// Completes the message "the ruleset needs more ...".
    pub(super) of: &'static str,
}

impl Work {
    pub(super) fn spend(&self, steps: usize) -> Result<(), TooLarge> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.steps.get() > STEPS_MAX {
            Err(TooLarge { at: self.at.get(), of: "computation than the import allows" })
        } else {
            Ok(())
        }
    }

    /// Charges the cost of a newly created set, and returns the set.
    pub(super) fn made(&self, flows: Flows) -> Result<Flows, TooLarge> {
        self.spend(STEPS_OF_A_SET + 2 * flows.0.iter().map(Ranges::unshared).sum::<usize>())?;
        Ok(flows)
    }
}
