//! Converts the decisions of filter chains to `[[rule]]` tables.

use super::super::draft::{DraftLog, DraftRule, DraftTiming, NameAllocator};
use super::super::report::{ImportReport, TrafficEffect};
use super::decisions::{
    DecisionSource, FlowDecision, Verdict, build_overlap_index, push_decision, remove_redundant_decisions,
    widen_to_zones,
};
use super::encoding::IpFamily;
use super::flows::{
    FLOW_KIND_DNAT, FLOW_KIND_UNTRANSLATED, FlowAxis, FlowSet, LimitExceeded, WorkBudget, merge_flow_sets,
    subtract_all,
};
use super::list_rules::make_expressible;
use super::lists::ListRegistry;
use super::matching::PortForward;
use super::objects::ObjectWriter;
use super::ranges::RangeSet;
use super::ruleset::Ruleset;
use super::timing::TimingWriter;
use super::widening::flows_with_other_outcome;
use super::zones::ZoneMap;
use std::collections::BTreeSet;
use tidegate_policy::APPLICATIONS_MAX;
use tidegate_policy::RULES_MAX;

const NO_HITS_LABEL: &str = "no hits in the original ruleset";
pub(super) const UNSUPPORTED_PORTS_REASON: &str = "Tidegate rules can match ports only for TCP, UDP and SCTP";
const ZONE_INTERFACES_DIFFER_REASON: &str =
    "the ruleset treats interfaces of the same zone differently; use `--zone` to put them in separate zones";

/// Writes rules and zones.
pub(super) struct RuleWriter<'r> {
    pub(super) ruleset: &'r Ruleset,
    pub(super) zones: &'r ZoneMap,
    pub(super) work_budget: &'r WorkBudget,
    pub(super) lists: &'r ListRegistry,
    pub(super) report: &'r mut ImportReport,
}

impl RuleWriter<'_> {
    /// Writes the rules for transit traffic. `all_flows` is the set of all flows through the router.
    pub(super) fn write_rules(
        &mut self,
        decisions: Vec<FlowDecision>,
        all_flows: &FlowSet,
        port_forwards: &[PortForward],
        timing: &mut TimingWriter<'_>,
        objects: &mut ObjectWriter<'_>,
    ) -> Result<(), LimitExceeded> {
        let decisions = self.convert_to_zone_decisions(decisions)?;
        let mut decisions = remove_redundant_decisions(self.move_dnat_decisions_first(
            decisions,
            all_flows,
            port_forwards,
        )?);
        if decisions.iter().any(|decision| decision.flows.depends_on_lists()) {
            decisions =
                make_expressible(&decisions, self.lists, self.ruleset, self.work_budget, self.report)?;
        }
        let logs_default_deny = decisions
            .last()
            .is_some_and(|last| last.verdict == Verdict::Deny && last.log && last.flows.covers(all_flows));
        objects.draft_policy.log = logs_default_deny.then_some(DraftLog { default_deny: true });
        while decisions
            .pop_if(|last| last.verdict == Verdict::Deny && last.log == logs_default_deny)
            .is_some()
        {}
        let mut decisions = self.merge_decisions_to_fit_limits(decisions)?;
        // If all counters are zero, the ruleset was probably just loaded, so they do not indicate unused
        // rules.
        let has_nonzero_counter = self
            .ruleset
            .source_locations()
            .iter()
            .any(|location| location.packet_count.is_some_and(|n| n > 0));
        let (mut names, mut unused) = (NameAllocator::default(), BTreeSet::new());
        let mut blanket_denies: Vec<String> = Vec::new();
        for decision in &mut decisions {
            self.work_budget.current_location_id.set(decision.location_id);
            let Some(timing) = self.write_timing(decision, timing)? else { continue };
            let application =
                objects.application_list(&decision.flows, decision.verdict == Verdict::Accept)?;
            let rule_name = self.ruleset.rule_or_chain_name(decision.location_id);
            if application.is_empty() {
                self.report.add_finding(
                    decision.location_id,
                    UNSUPPORTED_PORTS_REASON,
                    TrafficEffect::PermitSkipped,
                    Some(rule_name),
                );
                continue;
            }
            let (source, destination) = objects.source_and_destination_lists(&decision.flows, self.lists)?;
            let location = self.ruleset.source_location(decision.location_id);
            let is_unused =
                has_nonzero_counter && location.is_some_and(|location| location.packet_count == Some(0));
            if is_unused {
                unused.insert(decision.location_id);
            }
            let comment = location.and_then(|location| location.comment.as_deref());
            let rule = DraftRule {
                source,
                destination,
                application,
                action: match decision.verdict {
                    Verdict::Accept => "permit",
                    Verdict::Reject => "reject",
                    _ => "deny",
                },
                timing,
                limit: decision
                    .limit
                    .as_deref()
                    .filter(|_| decision.verdict == Verdict::Accept)
                    .map(str::to_owned),
                matches_only_translated: !decision.flows[FlowAxis::FlowKind].contains(FLOW_KIND_UNTRANSLATED),
                log: decision.log,
                description: rule_description(is_unused, comment),
                denies_more_than_original: decision.deny_widening_reason.is_some(),
                ..Default::default()
            };
            for from in self.zones.zone_names(&decision.flows[FlowAxis::Ingress]) {
                for to in self.zones.zone_names(&decision.flows[FlowAxis::Egress]) {
                    if objects.draft_policy.rule.len() >= RULES_MAX {
                        return Err(LimitExceeded {
                            location_id: decision.location_id,
                            resource_description: "rules than a policy can hold",
                        });
                    }
                    let name: String =
                        self.ruleset.allocate_policy_entry_name(decision.location_id, &mut names);
                    if let Some(traffic) = describe_blanket_deny(decision, all_flows) {
                        blanket_denies.push(format!("{name} ({traffic} from {from} to {to})"));
                    }
                    objects.draft_policy.rule.push(DraftRule {
                        name,
                        from_zone: from.clone(),
                        to_zone: to,
                        ..rule.clone()
                    });
                }
            }
        }
        if !blanket_denies.is_empty() {
            self.report.remarks.push(format!(
                "These deny rules could not be imported exactly. They now deny all of the traffic shown, \
                 unless an earlier rule permits it: {}",
                blanket_denies.join(", ")
            ));
        }
        if !unused.is_empty() {
            let count = unused.len();
            let message = format!(
                "Number of rules whose packet counter is zero: {count}. In the imported policy, their \
                 descriptions begin with \"{NO_HITS_LABEL}\""
            );
            self.report.remarks.push(message);
            self.report.notes_with_line_numbers.extend(
                unused.into_iter().map(|location_id| (location_id, format!("marked as \"{NO_HITS_LABEL}\""))),
            );
        }
        Ok(())
    }

    /// Returns the timing of a decision's rules. If schedules cannot express it, reports that, and makes a deny
    /// permanent or returns `None` for a permit.
    fn write_timing(
        &mut self,
        decision: &mut FlowDecision,
        writer: &mut TimingWriter<'_>,
    ) -> Result<Option<DraftTiming>, LimitExceeded> {
        self.work_budget.spend(if decision.flows.depends_on_time() {
            writer.cut_off_flows.len()
        } else {
            0
        })?;
        let reason: String = match writer.write(decision) {
            Ok(timing) => return Ok(Some(timing)),
            Err(cause) => format!("the rule's schedule cannot be imported: {cause}"),
        };
        let is_deny: bool = decision.verdict.is_deny_or_reject();
        let effect = if is_deny { TrafficEffect::DeniesMore } else { TrafficEffect::PermitSkipped };
        let name: &str = self.ruleset.rule_or_chain_name(decision.location_id);
        self.report.add_finding(decision.location_id, &reason, effect, Some(name));
        decision.flows = decision.flows.at_any_time();
        decision.deny_widening_reason = Some(reason.into());
        Ok(is_deny.then(DraftTiming::default))
    }

    /// Merges adjacent decisions with the same action if the list exceeds the policy limits. Otherwise
    /// returns the list unchanged, so that each original rule remains a separate rule. A widened deny is never
    /// merged with another source rule, because the operator may delete it.
    fn merge_decisions_to_fit_limits(
        &mut self,
        decisions: Vec<FlowDecision>,
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        let services: BTreeSet<_> =
            decisions.iter().map(|decision| &decision.flows[FlowAxis::Service]).collect();
        if decisions.len() <= RULES_MAX && services.len() <= APPLICATIONS_MAX {
            return Ok(decisions);
        }
        let message = "The ruleset exceeds the policy limits, so adjacent rules with the same action were \
             merged. Each merged rule has the name of its first original rule";
        self.report.remarks.push(message.to_owned());
        let is_unused = |decision: &FlowDecision| {
            self.ruleset.source_location(decision.location_id).is_some_and(|p| p.packet_count == Some(0))
        };
        let mut merged = Vec::new();
        for run in decisions.chunk_by(|a, b| {
            a.has_same_action(b)
                && a.deny_widening_reason == b.deny_widening_reason
                && (a.deny_widening_reason.is_none() || a.location_id == b.location_id)
                && is_unused(a) == is_unused(b)
        }) {
            let flows = merge_flow_sets(
                run.iter().map(|decision| decision.flows.clone()).collect(),
                self.work_budget,
            )?;
            merged.extend(flows.into_iter().map(|flows| run[0].with_flows(flows)));
        }
        Ok(merged)
    }

    /// Converts per-interface decisions to per-zone decisions. A flow is permitted only if it is permitted
    /// between all interfaces of its zones.
    pub(super) fn convert_to_zone_decisions(
        &mut self,
        decisions: Vec<FlowDecision>,
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        let (mut zone_decisions, overlap_index) = (Vec::new(), build_overlap_index(&decisions));
        for (i, decision) in decisions.iter().enumerate() {
            let wider = widen_to_zones(&decision.flows, self.zones);
            let captured = match wider == decision.flows {
                true => Vec::new(),
                false => flows_with_other_outcome(&decisions, &overlap_index, i, &wider, self.work_budget)?,
            };
            if !captured.is_empty() {
                let effect = if decision.verdict.is_deny_or_reject() {
                    TrafficEffect::DeniesMore
                } else {
                    TrafficEffect::PermitsLess
                };
                self.report.add_finding(
                    decision.location_id,
                    ZONE_INTERFACES_DIFFER_REASON,
                    effect,
                    Some(self.ruleset.rule_or_chain_name(decision.location_id)),
                );
            }
            let mut decision: FlowDecision = decision.clone();
            if decision.verdict.is_deny_or_reject() && !captured.is_empty() {
                decision.deny_widening_reason.get_or_insert_with(|| ZONE_INTERFACES_DIFFER_REASON.into());
            }
            let captured: Vec<_> = captured.iter().map(|flows| widen_to_zones(flows, self.zones)).collect();
            let kept = if decision.verdict.is_deny_or_reject() {
                vec![wider]
            } else {
                subtract_all(vec![wider], &captured, self.work_budget)?
            };
            for flows in kept {
                push_decision(&mut zone_decisions, decision.with_flows(flows))?;
            }
        }
        Ok(zone_decisions)
    }

    /// Moves the decisions for flows with destination NAT to the front if some decision applies to the same
    /// flows only when they are untranslated. A rule can be restricted to translated flows, but not to
    /// untranslated flows.
    fn move_dnat_decisions_first(
        &self,
        decisions: Vec<FlowDecision>,
        all_flows: &FlowSet,
        port_forwards: &[PortForward],
    ) -> Result<Vec<FlowDecision>, LimitExceeded> {
        let is_forwarded = |decision: &FlowDecision| {
            let translated =
                decision.flows.replace_axis(FlowAxis::FlowKind, RangeSet::from_values([FLOW_KIND_DNAT]));
            translated
                .is_some_and(|flows| port_forwards.iter().any(|forward| forward.after_dnat.overlaps(&flows)))
        };
        let has_kind = |decision: &FlowDecision, kind| decision.flows[FlowAxis::FlowKind].contains(kind);
        let with_kinds = |decision: &FlowDecision, kinds: &RangeSet| {
            decision
                .flows
                .replace_axis(FlowAxis::FlowKind, kinds.clone())
                .map(|flows| decision.with_flows(flows))
        };
        self.work_budget.spend(decisions.len() * port_forwards.len() / 4)?;
        let mut ordered = Vec::new();
        let is_split =
            decisions.iter().any(|decision| !has_kind(decision, FLOW_KIND_DNAT) && is_forwarded(decision));
        if is_split {
            let translated = RangeSet::from_values([FLOW_KIND_DNAT]);
            let default_deny = FlowDecision::without_source_rule(all_flows.clone(), Verdict::Deny);
            let dnat_decisions = decisions
                .iter()
                .chain([&default_deny])
                .filter(|d| has_kind(d, FLOW_KIND_DNAT) && is_forwarded(d));
            ordered.extend(dnat_decisions.filter_map(|decision| with_kinds(decision, &translated)));
        }
        for decision in decisions {
            match has_kind(&decision, FLOW_KIND_UNTRANSLATED) {
                true => ordered.extend(with_kinds(&decision, &all_flows[FlowAxis::FlowKind])),
                false
                    if is_split
                        || decision.decided_by != DecisionSource::ExplicitRule
                            && !is_forwarded(&decision) => {}
                false => ordered.push(decision),
            }
        }
        Ok(ordered)
    }
}

/// Returns "all IPv4", "all IPv6" or "all traffic" for a deny that the import widened to every address and
/// service of one or both IP families. Returns `None` for any other decision.
fn describe_blanket_deny(decision: &FlowDecision, all_flows: &FlowSet) -> Option<&'static str> {
    let (addresses, traffic): (RangeSet, &str) =
        match IpFamily::from_addresses(&decision.flows[FlowAxis::Source]) {
            Some(IpFamily::V4) => (IpFamily::V4.all_encoded_addresses(), "all IPv4"),
            Some(IpFamily::V6) => (IpFamily::V6.all_encoded_addresses(), "all IPv6"),
            None => (all_flows[FlowAxis::Source].clone(), "all traffic"),
        };
    let family: FlowSet = all_flows.restrict_axis(FlowAxis::Source, &addresses)?;
    let is_total: bool = [
        FlowAxis::FlowKind,
        FlowAxis::Source,
        FlowAxis::Destination,
        FlowAxis::Service,
        FlowAxis::SourcePort,
    ]
    .into_iter()
    .all(|axis| decision.flows[axis].covers(&family[axis]));
    (decision.deny_widening_reason.is_some()
        && is_total
        && !decision.flows.depends_on_lists()
        && !decision.flows.depends_on_time())
    .then_some(traffic)
}

/// Builds a rule description from the source rule's comment and packet counter.
fn rule_description(is_unused: bool, comment: Option<&str>) -> Option<String> {
    let parts: Vec<_> = is_unused.then_some(NO_HITS_LABEL).into_iter().chain(comment).collect();
    Some(parts.join(": ")).filter(|text| !text.trim().is_empty())
}
