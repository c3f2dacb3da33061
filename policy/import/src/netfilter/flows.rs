//! Set operations on flows, and the work limit that bounds their cost.

use super::encoding::{self, IpFamily, MAX_PORT};
use super::ranges::RangeSet;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Index;
use tidegate_rules::SECONDS_PER_DAY;

/// A dimension of a flow set. [`FlowSet::subtract`] depends on the order: source ports are split after services,
/// and therefore only for protocols that have ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FlowAxis {
    /// The second of the week in UTC, counted from the start of Monday.
    UtcWeek,
    /// The date and time in UTC, as seconds since the start of 1970.
    UtcDate,
    /// Like the two above, but in local time. Treating all four as independent only adds times that never occur.
    LocalWeek,
    LocalDate,
    /// Index of the ingress interface of the first packet.
    Ingress,
    /// Index of the egress interface of the first packet.
    Egress,
    /// [`FLOW_KIND_UNTRANSLATED`], [`FLOW_KIND_DNAT`] or [`FLOW_KIND_TO_ROUTER`].
    FlowKind,
    Source,
    Destination,
    Service,
    SourcePort,
}

pub(super) const UTC_AXES: [FlowAxis; 2] = [FlowAxis::UtcWeek, FlowAxis::UtcDate];
pub(super) const LOCAL_AXES: [FlowAxis; 2] = [FlowAxis::LocalWeek, FlowAxis::LocalDate];
pub(super) const LAST_SECOND_OF_WEEK: u128 = 7 * SECONDS_PER_DAY as u128 - 1;
/// All values of a week axis and of a date axis.
const ALL_TIMES: [(u128, u128); 2] = [(0, LAST_SECOND_OF_WEEK), (0, u128::MAX)];

/// The time axes are last, so that as few pieces of a difference as possible depend on them.
const ALL_FLOW_AXES: [FlowAxis; 11] = [
    FlowAxis::Ingress,
    FlowAxis::Egress,
    FlowAxis::FlowKind,
    FlowAxis::Source,
    FlowAxis::Destination,
    FlowAxis::Service,
    FlowAxis::SourcePort,
    FlowAxis::UtcDate,
    FlowAxis::LocalDate,
    FlowAxis::UtcWeek,
    FlowAxis::LocalWeek,
];

/// A flow whose destination is not translated.
pub(super) const FLOW_KIND_UNTRANSLATED: u128 = 0;
/// A flow whose destination has been translated by destination NAT.
pub(super) const FLOW_KIND_DNAT: u128 = 1;
/// A flow that is addressed to any of the router's own addresses, before destination NAT.
pub(super) const FLOW_KIND_TO_ROUTER: u128 = 2;

/// The Cartesian product of a set of values for each [`FlowAxis`], which is what a single rule can match. The set
/// is never empty, and its source and destination have the same address families. Because the time is an axis, a
/// set covers or hides another only at its own times.
///
/// The contents of an address list are unknown during the import, so membership in a list is a further, binary
/// axis. `lists::ListRegistry` assigns one bit to each combination of a list and an endpoint of the flow.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct FlowSet {
    axes: [RangeSet; 11],
    /// Bitmask of the lists that must contain the flow's address.
    in_lists: u128,
    /// Bitmask of the lists that must not contain the flow's address. Shares no bit with `in_lists`.
    not_in_lists: u128,
}

impl Index<FlowAxis> for FlowSet {
    type Output = RangeSet;

    fn index(&self, axis: FlowAxis) -> &RangeSet {
        &self.axes[axis as usize]
    }
}

impl FlowSet {
    /// Returns all flows of the given kinds.
    pub(super) fn all(interface_count: usize, kinds: &[u128]) -> FlowSet {
        let interfaces = RangeSet::from_range(0, interface_count.saturating_sub(1) as u128);
        let addresses = RangeSet::from_range(0, u128::MAX);
        let [week, dates] = ALL_TIMES.map(|(first, last)| RangeSet::from_range(first, last));
        let axes: [RangeSet; 11] = [
            week.clone(),
            dates.clone(),
            week,
            dates,
            interfaces.clone(),
            interfaces,
            RangeSet::from_values(kinds.iter().copied()),
            addresses.clone(),
            addresses,
            encoding::all_services(),
            RangeSet::from_range(0, MAX_PORT),
        ];
        FlowSet { axes, in_lists: 0, not_in_lists: 0 }
    }

    /// Restricts the set to the flows whose address is in the list `bit`. Returns `None` if no flows remain.
    pub(super) fn restrict_to_list(&self, bit: u32) -> Option<FlowSet> {
        let mask: u128 = 1u128.checked_shl(bit)?;
        (self.not_in_lists & mask == 0).then(|| FlowSet { in_lists: self.in_lists | mask, ..self.clone() })
    }

    /// Returns the bits of the lists that must contain the flow's address.
    pub(super) fn required_lists(&self) -> impl Iterator<Item = u32> + use<> {
        set_bits(self.in_lists)
    }

    /// Returns the bits of the lists that must not contain the flow's address.
    pub(super) fn excluded_lists(&self) -> impl Iterator<Item = u32> + use<> {
        set_bits(self.not_in_lists)
    }

    pub(super) fn depends_on_lists(&self) -> bool {
        (self.in_lists | self.not_in_lists) != 0
    }

    /// Widens the set by removing all conditions on address lists.
    pub(super) fn without_lists(&self) -> FlowSet {
        FlowSet { in_lists: 0, not_in_lists: 0, ..self.clone() }
    }

    /// Widens the set by removing the conditions that an address is not in a list.
    pub(super) fn without_excluded_lists(&self) -> FlowSet {
        FlowSet { not_in_lists: 0, ..self.clone() }
    }

    pub(super) fn depends_on_time(&self) -> bool {
        self.depends_on_time_axes(UTC_AXES) || self.depends_on_time_axes(LOCAL_AXES)
    }

    pub(super) fn depends_on_time_axes(&self, axes: [FlowAxis; 2]) -> bool {
        axes.into_iter().zip(ALL_TIMES).any(|(axis, all)| !self[axis].iter().eq([all]))
    }

    /// Widens the set by removing all conditions on the time.
    pub(super) fn at_any_time(&self) -> FlowSet {
        let mut flows: FlowSet = self.clone();
        if self.depends_on_time() {
            for (axis, (first, last)) in
                [UTC_AXES, LOCAL_AXES].into_iter().flat_map(|it| it.into_iter().zip(ALL_TIMES))
            {
                flows.axes[axis as usize] = RangeSet::from_range(first, last);
            }
        }
        flows
    }

    /// Restricts one axis to `values`. Returns `None` if no flows remain.
    pub(super) fn restrict_axis(&self, axis: FlowAxis, values: &RangeSet) -> Option<FlowSet> {
        self.replace_axis(axis, self[axis].intersect(values))
    }

    /// Replaces the values of one axis. Returns `None` if no flows remain.
    pub(super) fn replace_axis(&self, axis: FlowAxis, values: RangeSet) -> Option<FlowSet> {
        if values.is_empty() {
            return None;
        }
        let mut flows = self.clone();
        flows.axes[axis as usize] = values;
        if matches!(axis, FlowAxis::Source | FlowAxis::Destination) {
            flows.restrict_to_common_family()
        } else {
            Some(flows)
        }
    }

    pub(super) fn overlaps(&self, other: &FlowSet) -> bool {
        // Compare in reverse order, because most rules differ in their addresses or services.
        self.axes.iter().zip(&other.axes).rev().all(|(a, b)| a.overlaps(b))
            && self.in_lists & other.not_in_lists == 0
            && self.not_in_lists & other.in_lists == 0
    }

    pub(super) fn covers(&self, other: &FlowSet) -> bool {
        self.axes.iter().zip(&other.axes).rev().all(|(a, b)| a.covers(b))
            && self.in_lists & !other.in_lists == 0
            && self.not_in_lists & !other.not_in_lists == 0
    }

    pub(super) fn intersect(
        &self,
        other: &FlowSet,
        budget: &WorkBudget,
    ) -> Result<Option<FlowSet>, LimitExceeded> {
        let comparisons = self
            .axes
            .iter()
            .zip(&other.axes)
            .map(|(a, b)| a.range_count().min(b.range_count()))
            .sum::<usize>();
        // The first range of each time axis is free.
        budget.spend(1 + comparisons.saturating_sub(4) / 32)?;
        if !self.overlaps(other) {
            return Ok(None);
        }
        let common: FlowSet = FlowSet {
            axes: std::array::from_fn(|i| self.axes[i].intersect(&other.axes[i])),
            in_lists: self.in_lists | other.in_lists,
            not_in_lists: self.not_in_lists | other.not_in_lists,
        };
        common.restrict_to_common_family().map(|flows| budget.charge_for_new_flow_set(flows)).transpose()
    }

    /// Returns `self` minus `other`, as disjoint sets.
    pub(super) fn subtract(
        &self,
        other: &FlowSet,
        budget: &WorkBudget,
    ) -> Result<Vec<FlowSet>, LimitExceeded> {
        let Some(common) = self.intersect(other, budget)? else { return Ok(vec![self.clone()]) };
        let (mut pieces, mut rest) = (Vec::new(), self.clone());
        for axis in ALL_FLOW_AXES {
            // Skip the source axis if the extra sources differ only in address family. The split on the
            // destination axis then removes them, without an additional piece.
            let by_destination =
                || rest.replace_axis(FlowAxis::Destination, common[FlowAxis::Destination].clone());
            if common[axis].covers(&rest[axis])
                || axis == FlowAxis::Source
                    && by_destination().is_some_and(|flows| common[axis].covers(&flows[axis]))
            {
                continue;
            }
            if let Some(piece) = rest.replace_axis(axis, rest[axis].subtract(&common[axis])) {
                pieces.push(budget.charge_for_new_flow_set(piece)?);
            }
            let Some(inner) = rest.replace_axis(axis, common[axis].clone()) else { return Ok(pieces) };
            rest = inner;
        }
        // Split on lists last, so that as few pieces as possible depend on them.
        for bit in set_bits((common.in_lists ^ rest.in_lists) | (common.not_in_lists ^ rest.not_in_lists)) {
            let (required, excluded): (u128, u128) =
                (common.in_lists & (1 << bit), common.not_in_lists & (1 << bit));
            pieces.push(budget.charge_for_new_flow_set(FlowSet {
                in_lists: rest.in_lists | excluded,
                not_in_lists: rest.not_in_lists | required,
                ..rest.clone()
            })?);
            rest.in_lists |= required;
            rest.not_in_lists |= excluded;
        }
        Ok(pieces)
    }

    fn restrict_to_common_family(mut self) -> Option<FlowSet> {
        for (axis, other) in
            [(FlowAxis::Source, FlowAxis::Destination), (FlowAxis::Destination, FlowAxis::Source)]
        {
            if let Some(family) = IpFamily::from_addresses(&self[axis]) {
                self.axes[other as usize] = self[other].intersect(&family.all_encoded_addresses());
                return (!self[other].is_empty()).then_some(self);
            }
        }
        Some(self)
    }
}

/// Returns the positions of the bits that are set in `mask`, in ascending order.
fn set_bits(mask: u128) -> impl Iterator<Item = u32> {
    (mask.trailing_zeros()..u128::BITS).filter(move |bit| (mask >> bit) & 1 == 1)
}

/// Returns the flows in `region` that are in none of the `excluded` sets.
pub(super) fn subtract_all<'f>(
    mut region: Vec<FlowSet>,
    excluded: impl IntoIterator<Item = &'f FlowSet>,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    for excluded in excluded {
        budget.spend(region.len())?;
        if region.is_empty() {
            break;
        }
        if region.iter().any(|flows| flows.overlaps(excluded)) {
            let mut rest = Vec::new();
            for flows in &region {
                rest.extend(flows.subtract(excluded, budget)?);
            }
            region = rest;
        }
    }
    Ok(region)
}

/// Reduces the number of sets by merging those that differ on only one axis.
pub(super) fn merge_flow_sets(
    mut region: Vec<FlowSet>,
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    for axis in [
        FlowAxis::Service,
        FlowAxis::Destination,
        FlowAxis::Source,
        FlowAxis::Egress,
        FlowAxis::Ingress,
        FlowAxis::FlowKind,
    ] {
        if region.len() < 2 {
            break;
        }
        let mut groups: BTreeMap<FlowSet, Vec<RangeSet>> = BTreeMap::new();
        for mut flows in region {
            let values = std::mem::take(&mut flows.axes[axis as usize]);
            groups.entry(flows).or_default().push(values);
        }
        region = Vec::new();
        for (mut flows, values) in groups {
            budget.spend(values.len() * 4)?;
            flows.axes[axis as usize] = match values.as_slice() {
                [only] => only.clone(),
                _ => {
                    budget.spend(values.iter().map(RangeSet::range_count).sum())?;
                    values.iter().flat_map(RangeSet::iter).collect()
                }
            };
            region.push(flows);
        }
    }
    Ok(region)
}

/// Maximum number of steps in an import, which bounds its time and memory use. One step is roughly one
/// comparison of two rules.
pub(super) const MAX_WORK_STEPS: usize = 40_000_000;
/// The cost in steps of a new flow set, in addition to the cost of its ranges.
const WORK_COST_PER_FLOW_SET: usize = 20;

/// Counts the steps of an import. Composing chains and subtracting exceptions both multiply the number of
/// rules, so even a small ruleset could exhaust memory.
#[derive(Debug, Default)]
pub(super) struct WorkBudget {
    steps_spent: Cell<usize>,
    /// The location of the rule that is being processed, for error messages.
    pub(super) current_location_id: Cell<u32>,
}

/// The error for a ruleset that needs more than [`MAX_WORK_STEPS`] steps or exceeds a policy limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct LimitExceeded {
    /// The location of the rule at which the limit was exceeded.
    pub(super) location_id: u32,
    /// Completes the message "the ruleset needs more ...".
    pub(super) resource_description: &'static str,
}

impl WorkBudget {
    pub(super) fn spend(&self, steps: usize) -> Result<(), LimitExceeded> {
        self.steps_spent.set(self.steps_spent.get().saturating_add(steps));
        if self.steps_spent.get() > MAX_WORK_STEPS {
            Err(LimitExceeded {
                location_id: self.current_location_id.get(),
                resource_description: "computation than the import allows",
            })
        } else {
            Ok(())
        }
    }

    /// Charges the cost of a newly created set, and returns the set.
    pub(super) fn charge_for_new_flow_set(&self, flows: FlowSet) -> Result<FlowSet, LimitExceeded> {
        self.spend(
            WORK_COST_PER_FLOW_SET
                + 2 * flows.axes.iter().map(RangeSet::range_count_unless_storage_shared).sum::<usize>(),
        )?;
        Ok(flows)
    }
}
