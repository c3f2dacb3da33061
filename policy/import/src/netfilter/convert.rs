//! Converts a ruleset to a policy by evaluating the packets of each flow at the netfilter hooks that they
//! traverse.

use super::super::ImportOptions;
use super::super::draft::{DraftPolicy, NameAllocator};
use super::super::report::{ImportReport, TrafficEffect};
use super::super::schedules::ScheduleWriter;
use super::decisions::{FlowDecision, are_equivalent, flows_reaching_decision, intersect_accepted_flows};
use super::encoding::IpFamily;
use super::evaluator::ChainEvaluator;
use super::flows::{
    FLOW_KIND_DNAT, FLOW_KIND_TO_ROUTER, FLOW_KIND_UNTRANSLATED, FlowAxis, FlowSet, LimitExceeded,
    WorkBudget, merge_flow_sets,
};
use super::guards::GuardConverter;
use super::lists::ListRegistry;
use super::matching::{ConditionEvalContext, FlowPath, NatMappings, PacketClass};
use super::mss::convert_clamps;
use super::nat::NatWriter;
use super::objects::ObjectWriter;
use super::ranges::RangeSet;
use super::rules::RuleWriter;
use super::ruleset::{Chain, Hook, Ruleset, Table, Target};
use super::timing::{TimingWriter, flows_cut_off};
use super::zones::ZoneMap;
use jiff::tz::TimeZone;
use std::collections::BTreeSet;
use std::rc::Rc;
use tidegate_rules::find_time_zone;

/// Maximum number of drop decisions for a flow's later packets or replies that are compared with the permits
/// for its first packet. The comparison serves only to report which drops block a permitted flow.
const MAX_COMPARED_LATER_PACKET_DROPS: usize = 64;
/// Maximum length of a decision list for later packets or replies that is evaluated a second time, to keep the
/// rules behind its drops.
const MAX_REEVALUATED_DECISIONS: usize = 2_000;

/// Converts the ruleset to a policy. `known_families` lists the address families for which the input contains a
/// ruleset.
pub(super) fn convert_ruleset(
    ruleset: &Ruleset,
    zones: &ZoneMap,
    known_families: &[IpFamily],
    options: &ImportOptions<'_>,
    report: &mut ImportReport,
) -> Result<DraftPolicy, LimitExceeded> {
    let work_budget = &WorkBudget::default();
    let local_zone: Option<TimeZone> = options.time_zone.and_then(find_time_zone);
    let all_flows = |kinds: &[u128]| FlowSet::all(zones.interface_count(), kinds);
    let (incoming, transit, to_router) = (
        all_flows(&[FLOW_KIND_UNTRANSLATED, FLOW_KIND_TO_ROUTER]),
        all_flows(&[FLOW_KIND_UNTRANSLATED, FLOW_KIND_DNAT]),
        all_flows(&[FLOW_KIND_UNTRANSLATED]),
    );
    let mut objects = ObjectWriter::new(&ruleset.set_names_by_addresses, work_budget);
    let lists: &ListRegistry = &ListRegistry::default();
    let mut evaluator = ChainEvaluator::new(ruleset, report);
    let mut nat = NatWriter {
        ruleset,
        zones,
        work_budget,
        name_allocator: NameAllocator::default(),
        nat_mappings: NatMappings::default(),
        transit_deny_decisions: Vec::new(),
        to_router_deny_decisions: Vec::new(),
        port_forward_decisions: Vec::new(),
        pool_ranges_and_names: Vec::new(),
    };
    let context = ConditionEvalContext {
        all_flows: &incoming,
        zones,
        nat_mappings: &NatMappings::default(),
        budget: work_budget,
        lists,
        use_address_lists: options.use_address_lists,
        is_time_zone_known: local_zone.is_some(),
        ipsets_filled_by_rules: &ruleset.ipsets_filled_by_rules,
        listed_flows: &[],
        violated_guards: &BTreeSet::new(),
        path: FlowPath::Undetermined,
        packet_class: PacketClass::First,
        hook: Hook::Prerouting,
        chain_priority: 0,
        is_nat: false,
    };
    let dnat_decisions = evaluator.evaluate_hook(context, true)?;
    nat.write_destination_nat(&dnat_decisions, &mut objects, evaluator.report)?;
    let context = ConditionEvalContext {
        all_flows: &transit,
        path: FlowPath::Transit,
        hook: Hook::Postrouting,
        ..context
    };
    let snat_decisions =
        evaluator.evaluate_hook(ConditionEvalContext { nat_mappings: &nat.nat_mappings, ..context }, true)?;
    nat.write_source_nat(&snat_decisions, &transit, &mut objects, evaluator.report)?;
    nat.append_noop_interface_nat_table(&mut objects)?;
    nat.nat_mappings.flows_of_skipped_snat_rules =
        merge_flow_sets(std::mem::take(&mut evaluator.flows_of_skipped_snat_rules), work_budget)?;

    let context = ConditionEvalContext { nat_mappings: &nat.nat_mappings, ..context };
    let mut rules = nat.transit_deny_decisions;
    let (filtered, cut_off_flows) = evaluate_filter_chains(&mut evaluator, context)?;
    rules.extend(filtered);
    let mut timing =
        TimingWriter { local_zone: local_zone.as_ref(), cut_off_flows, schedules: ScheduleWriter::default() };

    let context = ConditionEvalContext { all_flows: &to_router, path: FlowPath::ToRouter, ..context };
    let mut services = nat.to_router_deny_decisions;
    let input_nat_decisions =
        evaluator.evaluate_hook(ConditionEvalContext { hook: Hook::Input, ..context }, true)?;
    let (filtered, _) = evaluate_filter_chains(&mut evaluator, context)?;
    services.extend(intersect_accepted_flows(&filtered, &input_nat_decisions, work_budget)?);

    objects.draft_policy.mss = convert_clamps(&evaluator.mss_clamps, evaluator.report);
    let [transit_addresses, input_addresses] = [Hook::Forward, Hook::Input]
        .map(|hook| addresses_of_permitted_families(&mut evaluator, hook, known_families));
    let restrict_sources = |decisions: Vec<FlowDecision>, allowed: &RangeSet| -> Vec<FlowDecision> {
        decisions
            .iter()
            .filter_map(|decision| {
                Some(decision.with_flows(decision.flows.restrict_axis(FlowAxis::Source, allowed)?))
            })
            .collect()
    };
    let permitted_transit: Option<FlowSet> = transit.restrict_axis(FlowAxis::Source, &transit_addresses);
    let mut guards: GuardConverter<'_> =
        GuardConverter::new(ruleset, restrict_sources(rules, &transit_addresses));
    guards.report_nat_guards(report);
    if let Some(all_flows) = &permitted_transit {
        guards.convert_path(ConditionEvalContext { all_flows, path: FlowPath::Transit, ..context }, report);
    }
    if let Some(all_flows) = &to_router.restrict_axis(FlowAxis::Source, &input_addresses) {
        guards.convert_path(ConditionEvalContext { all_flows, ..context }, report);
    }

    let mut writer = RuleWriter { ruleset, zones, work_budget, lists, report };
    if let Some(allowed) = &permitted_transit {
        writer.write_rules(
            std::mem::take(&mut guards.transit_decisions),
            allowed,
            &nat.nat_mappings.port_forwards,
            &mut timing,
            &mut objects,
        )?;
    }
    writer.write_zones(
        restrict_sources(services, &input_addresses),
        &to_router,
        &nat.port_forward_decisions,
        &mut objects,
    )?;
    guards.write_settings(&mut objects.draft_policy);
    timing.schedules.finish(&mut objects.draft_policy, report);
    if objects.draft_policy.schedule.iter().any(|schedule| schedule.time_zone != "UTC") {
        let message = "Check the schedules: they follow local time, including daylight saving. The kernel uses a \
            fixed offset for `meta hour`, and its own time zone, often UTC, for `meta day` and `--kerneltz`";
        report.remarks.push(message.to_owned());
    }
    Ok(objects.draft_policy)
}

/// Returns the filter decisions for entire flows. A session permits all packets of its flow, so a flow is
/// permitted only if the ruleset accepts its first packet, later packets and replies at every hook. Also returns the
/// result of [`flows_cut_off`].
fn evaluate_filter_chains(
    evaluator: &mut ChainEvaluator<'_>,
    context: ConditionEvalContext<'_>,
) -> Result<(Vec<FlowDecision>, Vec<FlowSet>), LimitExceeded> {
    let ruleset: &Ruleset = evaluator.ruleset;
    let chain_locations: BTreeSet<u32> = ruleset
        .tables
        .iter()
        .flat_map(|table| table.chains.values())
        .map(|chain| chain.location_id)
        .collect();
    let mut decisions = evaluator.evaluate_packet_class(context, PacketClass::First)?;
    let mut follow_ups: Vec<Vec<FlowDecision>> = Vec::new();
    for (packets, packet_label) in [(PacketClass::Later, "later packets"), (PacketClass::Replies, "replies")]
    {
        let mut follow_up = evaluator.evaluate_packet_class(context, packets)?;
        let reason: Rc<str> = format!(
            "this rule lets some connections start, but drops their {packet_label}. The imported policy denies \
             these connections completely"
        )
        .into();
        for location_id in find_later_packet_drops(&decisions, &follow_up, context.budget)? {
            let name: &str = ruleset.rule_or_chain_name(location_id);
            evaluator.report.add_finding(location_id, &reason, TrafficEffect::DeniesMore, Some(name));
            if !chain_locations.contains(&location_id) {
                evaluator.widened_drops.insert(location_id, reason.clone());
            }
        }
        // The operator may delete a deny that is reported as stricter, so it must not absorb other decisions.
        if follow_up.len() > MAX_REEVALUATED_DECISIONS {
            for decision in follow_up.iter_mut().filter(|decision| decision.verdict.is_deny_or_reject()) {
                if evaluator.widened_drops.contains_key(&decision.location_id) {
                    decision.deny_widening_reason.get_or_insert_with(|| reason.clone());
                }
            }
        } else if !evaluator.widened_drops.is_empty() {
            follow_up = evaluator.evaluate_packet_class(context, packets)?;
        }
        evaluator.widened_drops.clear();
        decisions = intersect_accepted_flows(&decisions, &follow_up, context.budget)?;
        follow_ups.push(follow_up);
    }
    let cut_off: Vec<FlowSet> = flows_cut_off(&decisions, &follow_ups, context.budget)?;
    Ok((decisions, cut_off))
}

/// Returns the source locations of the drops in `follow_up`, the decisions for later packets or replies, that
/// may affect flows whose first packet `first` accepts. Checks at most [`MAX_COMPARED_LATER_PACKET_DROPS`] drops.
fn find_later_packet_drops(
    first: &[FlowDecision],
    follow_up: &[FlowDecision],
    budget: &WorkBudget,
) -> Result<Vec<u32>, LimitExceeded> {
    let mut location_ids = Vec::new();
    if are_equivalent(first, follow_up) {
        return Ok(location_ids);
    }
    let denied: BTreeSet<_> =
        first.iter().take_while(|decision| decision.verdict.is_deny_or_reject()).map(|d| &d.flows).collect();
    let drops = follow_up
        .iter()
        .enumerate()
        .filter(|(_, drop)| drop.verdict.is_deny_or_reject() && !denied.contains(&drop.flows));
    for (i, drop) in drops.take(MAX_COMPARED_LATER_PACKET_DROPS) {
        let mut dropped = flows_reaching_decision(
            follow_up,
            i.min(MAX_COMPARED_LATER_PACKET_DROPS),
            drop.flows.clone(),
            budget,
        )?;
        for decision in first {
            budget.spend(dropped.len())?;
            if decision.verdict.is_deny_or_reject() {
                dropped.retain(|flows| !decision.flows.covers(flows));
            } else if dropped.iter().any(|flows| flows.overlaps(&decision.flows)) {
                location_ids.push(drop.location_id);
                break;
            }
        }
    }
    Ok(location_ids)
}

/// Returns the addresses of the IP families that the policy may permit at `hook`, and reports the others. A
/// family is denied if the input has no ruleset for it. Unfiltered IPv6 is also denied, because such a router
/// usually has IPv6 disabled, which the ruleset does not show. The exception is an input hook that does not
/// filter IPv4 either.
fn addresses_of_permitted_families(
    evaluator: &mut ChainEvaluator<'_>,
    hook: Hook,
    known_families: &[IpFamily],
) -> RangeSet {
    let chains = evaluator.ruleset.base_chains(hook, false);
    let for_family = |family| {
        chains.iter().filter(move |(table, ..)| table.family.is_none_or(|for_family| for_family == family))
    };
    let is_default_deny = |family| for_family(family).any(|(.., base)| base.is_policy_drop);
    // A few dual-stack drop rules next to a default-deny IPv4 firewall do not count as an IPv6 firewall.
    let is_filtered = |family| {
        let is_relevant = |table: &Table| table.family.is_some() || !is_default_deny(IpFamily::V4);
        is_default_deny(family)
            || for_family(family).any(|(_, chain, _)| ends_with_unconditional_deny(chain))
            || for_family(family).any(|(table, chain, _)| !chain.rules.is_empty() && is_relevant(table))
    };
    let direction = if hook == Hook::Input { "to the node" } else { "through the node" };
    let mut allowed = RangeSet::default();
    for (family, name, program) in [(IpFamily::V4, "IPv4", "iptables"), (IpFamily::V6, "IPv6", "ip6tables")] {
        let reason = if !known_families.contains(&family) {
            format!(
                "the imported policy denies all {name} traffic, because the input has no {name} ruleset. If \
                 you use {name}, import again and include the output of `{program}-save`"
            )
        } else if family == IpFamily::V6
            && !is_filtered(family)
            && (hook == Hook::Forward || is_filtered(IpFamily::V4))
        {
            "the original firewall does not filter IPv6, but the imported policy denies IPv6 to be safe. \
             If you use IPv6, add rules that permit it"
                .to_owned()
        } else {
            if !is_filtered(family) && hook == Hook::Forward {
                let message = format!(
                    "The ruleset does not filter forwarded {name} traffic, so the imported policy permits \
                     all such traffic too"
                );
                evaluator.report.remarks.push(message);
            }
            allowed = allowed.union(&family.all_encoded_addresses());
            continue;
        };
        evaluator.report.add_finding(
            0,
            &reason,
            TrafficEffect::PermitSkipped,
            Some(&format!("{name} access {direction}")),
        );
    }
    allowed
}

/// Returns true if the last rule denies all traffic. firewalld uses such a rule instead of a `drop` policy.
fn ends_with_unconditional_deny(chain: &Chain) -> bool {
    chain.rules.last().is_some_and(|rule| {
        rule.conditions.is_empty() && matches!(rule.target, Target::Drop | Target::Reject)
    })
}
