//! Converts guards to `[[limit]]` tables, and attaches the limits to the decisions that accept the guarded flows.

use super::super::draft::{DraftLimit, DraftPolicy, NameAllocator};
use super::decisions::{FlowDecision, Verdict, push_decision};
use super::encoding::IpFamily;
use super::flows::{FlowAxis, FlowSet, LimitExceeded, WorkBudget, subtract_all};
use super::ruleset::Guard;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::NAMED_LIMITS_MAX;

/// The ranges of the values in a `[[limit]]` table.
const MAX_SESSION_COUNT: u32 = 50_000_000;
const MAX_SESSIONS_PER_PERIOD: u64 = 100_000;
const MAX_BURST: u32 = 1_000_000;
const MIN_IPV6_PREFIX_LEN: u8 = 32;

/// The values of a `[[limit]]` table.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LimitValues {
    sessions_per_source: Option<u32>,
    sessions_per_destination: Option<u32>,
    /// A multiple of 60 if it exceeds [`MAX_SESSIONS_PER_PERIOD`].
    new_per_minute: Option<u64>,
    burst: Option<u32>,
    /// `None` if the limit does not count IPv6 sources.
    ipv6_prefix_len: Option<u8>,
}

impl LimitValues {
    /// Converts a guard that applies to `flows`. Returns the values and a description of each difference from
    /// the guard, or `None` if the guard is not a limit.
    pub(super) fn from_guard(guard: &Guard, flows: &[FlowSet]) -> Option<(LimitValues, Vec<String>)> {
        let mut values: LimitValues = LimitValues::default();
        let mut differences: Vec<String> = Vec::new();
        // No session table holds more than the maximum count, so a higher count has the same effect.
        match *guard {
            Guard::SessionsPerSource { max, prefix_len } => {
                values.sessions_per_source = Some(max.min(MAX_SESSION_COUNT));
                values.set_source_prefix(prefix_len, flows, &mut differences);
            }
            Guard::SessionsPerDestination { max } => {
                values.sessions_per_destination = Some(max.min(MAX_SESSION_COUNT));
            }
            Guard::RatePerSource { count, period_s, burst, prefix_len } => {
                values.set_rate(count, period_s, burst, &mut differences);
                values.set_source_prefix(prefix_len, flows, &mut differences);
            }
            Guard::ReversePath | Guard::Bandwidth(_) | Guard::Other(_) => return None,
        }
        Some((values, differences))
    }

    fn set_rate(&mut self, count: u32, period_s: u32, burst: u32, differences: &mut Vec<String>) {
        let scaled_count: u64 = u64::from(count) * 60;
        let mut per_minute: u64 = (scaled_count / u64::from(period_s.max(1))).max(1);
        if per_minute > MAX_SESSIONS_PER_PERIOD {
            per_minute = (per_minute / 60).min(MAX_SESSIONS_PER_PERIOD) * 60;
        }
        if per_minute * u64::from(period_s) != scaled_count {
            differences
                .push(format!("its rate is {} instead of {count} in {period_s} s", format_rate(per_minute)));
        }
        let valid_burst: u32 = burst.clamp(1, MAX_BURST);
        if valid_burst != burst {
            differences.push(format!("its burst is {valid_burst} instead of {burst}"));
        }
        self.new_per_minute = Some(per_minute);
        self.burst = Some(valid_burst);
    }

    fn set_source_prefix(
        &mut self,
        prefix_len: Option<u8>,
        flows: &[FlowSet],
        differences: &mut Vec<String>,
    ) {
        let has_family = |family: IpFamily| {
            flows.iter().any(|flows| flows[FlowAxis::Source].overlaps(&family.all_encoded_addresses()))
        };
        let prefix_len: u8 = prefix_len.unwrap_or(128);
        if has_family(IpFamily::V4) && prefix_len < 32 {
            differences.push(format!("it counts each IPv4 address instead of each /{prefix_len}"));
        }
        if has_family(IpFamily::V6) {
            if prefix_len < MIN_IPV6_PREFIX_LEN {
                differences.push(format!(
                    "it counts each IPv6 /{MIN_IPV6_PREFIX_LEN} instead of each /{prefix_len}"
                ));
            }
            self.ipv6_prefix_len = Some(prefix_len.clamp(MIN_IPV6_PREFIX_LEN, 128));
        }
    }

    /// Returns the stricter of each value.
    fn combine(self, other: LimitValues) -> LimitValues {
        LimitValues {
            sessions_per_source: lower(self.sessions_per_source, other.sessions_per_source),
            sessions_per_destination: lower(self.sessions_per_destination, other.sessions_per_destination),
            new_per_minute: lower(self.new_per_minute, other.new_per_minute),
            burst: lower(self.burst, other.burst),
            ipv6_prefix_len: lower(self.ipv6_prefix_len, other.ipv6_prefix_len),
        }
    }

    /// Returns true if the combination of the two limits may refuse a flow that neither of them refuses.
    fn conflicts_with(self, other: LimitValues) -> bool {
        self.new_per_minute.is_some() && other.new_per_minute.is_some()
            || self.ipv6_prefix_len.zip(other.ipv6_prefix_len).is_some_and(|(a, b)| a != b)
    }
}

fn lower<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    a.into_iter().chain(b).min()
}

fn format_rate(per_minute: u64) -> String {
    match (per_minute / 60, per_minute % 60) {
        (per_second, 0) => format!("{per_second}/s"),
        _ => format!("{per_minute}/m"),
    }
}

/// The limits that decisions refer to by name.
#[derive(Debug, Default)]
pub(super) struct LimitTable {
    values_by_name: BTreeMap<Rc<str>, LimitValues>,
    name_allocator: NameAllocator,
}

impl LimitTable {
    /// Applies a limit to the `guarded` flows, and combines it with any limit that they already have. No verdict
    /// changes. Returns true if the result counts flows exactly as the separate limits would. After an error,
    /// `decisions` is unchanged.
    pub(super) fn attach(
        &mut self,
        preferred_name: &str,
        values: LimitValues,
        guarded: &[FlowSet],
        decisions: &mut Vec<FlowDecision>,
        budget: &WorkBudget,
    ) -> Result<bool, LimitExceeded> {
        let mut names_by_previous_name: BTreeMap<Option<Rc<str>>, Rc<str>> = BTreeMap::new();
        let mut split: Vec<FlowDecision> = Vec::new();
        let mut is_exact: bool = true;
        budget.spend(decisions.len())?;
        for decision in decisions.iter() {
            let parts: Vec<FlowSet> = guarded_parts(decision, guarded, &split, budget)?;
            let is_entirely_guarded: bool = parts.contains(&decision.flows);
            for flows in parts {
                let name: &Rc<str> =
                    names_by_previous_name.entry(decision.limit.clone()).or_insert_with(|| {
                        let previous: LimitValues = decision
                            .limit
                            .as_ref()
                            .and_then(|name| self.values_by_name.get(name).copied())
                            .unwrap_or_default();
                        is_exact &= !previous.conflicts_with(values);
                        let name: Rc<str> =
                            self.name_allocator.allocate(preferred_name, |name| name != "none").into();
                        self.values_by_name.insert(name.clone(), previous.combine(values));
                        name
                    });
                push_decision(
                    &mut split,
                    FlowDecision { limit: Some(name.clone()), ..decision.with_flows(flows) },
                )?;
            }
            if !is_entirely_guarded {
                push_decision(&mut split, decision.clone())?;
            }
        }
        let used_names: BTreeSet<Rc<str>> =
            split.iter().filter_map(|decision| decision.limit.clone()).collect();
        if used_names.len() > NAMED_LIMITS_MAX {
            return Err(LimitExceeded {
                location_id: budget.current_location_id.get(),
                resource_description: "limits than a policy can hold",
            });
        }
        // Each limit has its own counts, so a guard is approximate if its flows are spread over several limits.
        is_exact &= names_by_previous_name.len() <= 1
            && names_by_previous_name.keys().flatten().all(|previous| !used_names.contains(previous));
        *decisions = split;
        Ok(is_exact)
    }

    /// Writes the limits that the draft's rules refer to.
    pub(super) fn write_used_limits(&self, draft: &mut DraftPolicy) {
        let used_names: BTreeSet<&str> = draft.rule.iter().filter_map(|rule| rule.limit.as_deref()).collect();
        for name in used_names {
            let Some(values) = self.values_by_name.get(name) else { continue };
            draft.limit.push(DraftLimit {
                name: name.to_owned(),
                sessions_per_source: values.sessions_per_source,
                sessions_per_destination: values.sessions_per_destination,
                new_per_source: values.new_per_minute.map(format_rate),
                burst: values.burst,
                ipv6_prefix: values.ipv6_prefix_len.filter(|prefix_len| *prefix_len != 128),
                ..Default::default()
            });
        }
    }
}

/// Returns the guarded flows that a decision accepts after the `earlier` decisions. If no unguarded flow can reach
/// the decision, returns its flows undivided. Widened denies do not count, because the operator may delete them.
fn guarded_parts(
    decision: &FlowDecision,
    guarded: &[FlowSet],
    earlier: &[FlowDecision],
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    let mut parts: Vec<FlowSet> = Vec::new();
    if decision.verdict != Verdict::Accept {
        return Ok(parts);
    }
    let earlier_flows = || {
        earlier.iter().filter(|earlier| earlier.deny_widening_reason.is_none()).map(|earlier| &earlier.flows)
    };
    for flows in guarded {
        if flows.covers(&decision.flows) {
            return Ok(vec![decision.flows.clone()]);
        }
        if let Some(part) = flows.intersect(&decision.flows, budget)? {
            budget.spend(earlier.len())?;
            if !earlier_flows().any(|flows| flows.covers(&part)) {
                parts.push(part);
            }
        }
    }
    if parts.is_empty() {
        return Ok(parts);
    }
    let unguarded: Vec<FlowSet> = subtract_all(vec![decision.flows.clone()], &parts, budget)?;
    let is_entirely_guarded: bool = subtract_all(unguarded, earlier_flows(), budget)?.is_empty();
    Ok(if is_entirely_guarded { vec![decision.flows.clone()] } else { parts })
}
