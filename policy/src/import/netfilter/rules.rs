//! Converts the decisions of filter chains to `[[rule]]` tables and zone `services`.

use super::super::draft::{DraftLog, DraftRule, DraftService, DraftSourcedZone, NameBook};
use super::super::report::{Effect, ImportReport};
use super::decisions::{Decision, Fate, Weight, of_whole_zones, overlaps, push, taken_from_others, tidy};
use super::flows::{Axis, Flows, PLAIN, TRANSLATED, TooLarge, Work, joined, without_all};
use super::matching::Forward;
use super::numbers::{self, IpFamily};
use super::objects::Objects;
use super::ranges::Ranges;
use super::ruleset::Ruleset;
use super::zones::Zones;
use crate::read_objects::APPLICATIONS_MAX;
use crate::read_rules::RULES_MAX;
use std::collections::BTreeSet;

/// Maximum number of entries in a zone's `services`.
const SERVICES_MAX: usize = 256;
/// Maximum total number of source prefixes in the services of all zones.
const SERVICE_PREFIXES_MAX: usize = 100_000;
/// Completes the error message "the ruleset needs more ..." when the limits on zone services are exceeded,
/// typically because an input chain has long address lists.
pub(super) const SERVICES: &str = "entries for access to the firewall itself than a policy can hold";
const DESCRIPTION_BYTES_MAX: usize = 255;
const UNUSED: &str = "no hits in the original ruleset";
const MIXED_ZONE: &str =
    "the ruleset treats interfaces of the same zone differently; use `--zone` to put them in separate zones";

/// Writes rules and zones.
pub(super) struct RuleWriter<'r> {
    pub(super) ruleset: &'r Ruleset,
    pub(super) zones: &'r Zones,
    pub(super) work: &'r Work,
    pub(super) report: &'r mut ImportReport,
}

impl RuleWriter<'_> {
    /// Writes the rules for transit traffic. `all` is the set of all flows through the router.
    pub(super) fn rules(
        &mut self,
        list: Vec<Decision>,
        (all, forwards): (&Flows, &[Forward]),
        objects: &mut Objects<'_>,
    ) -> Result<(), TooLarge> {
        let list = self.by_zones(list)?;
        let mut list = tidy(self.translated_first(list, all, forwards)?);
        let logs =
            list.last().is_some_and(|last| last.fate == Fate::Deny && last.log && last.flows.covers(all));
        objects.draft.log = logs.then_some(DraftLog { default_deny: true });
        while list.pop_if(|last| last.fate == Fate::Deny && last.log == logs).is_some() {}
        let list = self.fitted(list)?;
        // If all counters are zero, the ruleset was probably just loaded, so they do not indicate unused
        // rules.
        let has_counted = self.ruleset.places().iter().any(|place| place.packets.is_some_and(|n| n > 0));
        let (mut names, mut unused) = (NameBook::default(), BTreeSet::new());
        let mut closed: Vec<String> = Vec::new();
        for decision in &list {
            self.work.at.set(decision.place);
            let application = objects.applications(&decision.flows, decision.fate == Fate::Pass)?;
            let wanted = self.ruleset.name(decision.place);
            if application.is_empty() {
                let why = "Tidegate rules can match ports only for TCP, UDP and SCTP";
                self.report.finding(decision.place, why, Effect::LeftOut, Some(wanted));
                continue;
            }
            let (source, destination) = objects.ends(&decision.flows)?;
            let place = self.ruleset.place(decision.place);
            let is_unused = has_counted && place.is_some_and(|place| place.packets == Some(0));
            if is_unused {
                unused.insert(decision.place);
            }
            let comment = place.and_then(|place| place.comment.as_deref());
            let rule = DraftRule {
                source,
                destination,
                application,
                action: match decision.fate {
                    Fate::Pass => "permit",
                    Fate::Reject => "reject",
                    _ => "deny",
                },
                translated: !decision.flows[Axis::Kind].contains(PLAIN),
                log: decision.log,
                description: description(is_unused, comment),
                widened: decision.doubt.is_some(),
                ..Default::default()
            };
            for from in self.zones.names(&decision.flows[Axis::In]) {
                for to in self.zones.names(&decision.flows[Axis::Out]) {
                    if objects.draft.rule.len() >= RULES_MAX {
                        return Err(TooLarge { at: decision.place, of: "rules than a policy can hold" });
                    }
                    let name: String = self.ruleset.allocate_name(decision.place, &mut names);
                    if let Some(traffic) = closed_traffic(decision, all) {
                        closed.push(format!("{name} ({traffic} from {from} to {to})"));
                    }
                    objects.draft.rule.push(DraftRule { name, from: from.clone(), to, ..rule.clone() });
                }
            }
        }
        if !closed.is_empty() {
            self.report.remarks.push(format!(
                "These deny rules could not be imported exactly. They now deny all of the traffic shown, \
                 unless an earlier rule permits it: {}",
                closed.join(", ")
            ));
        }
        if !unused.is_empty() {
            let count = unused.len();
            let said = format!(
                "Number of rules whose packet counter is zero: {count}. In the imported policy, their \
                 descriptions begin with \"{UNUSED}\""
            );
            self.report.remarks.push(said);
            self.report
                .notes
                .extend(unused.into_iter().map(|place| (place, format!("marked as \"{UNUSED}\""))));
        }
        Ok(())
    }

    /// Writes the zones and their `services`. `all` is the set of all flows to the router.
    pub(super) fn zones(
        &mut self,
        list: Vec<Decision>,
        (all, forwarded): (&Flows, &[Decision]),
        objects: &mut Objects<'_>,
    ) -> Result<(), TooLarge> {
        let list = self.by_zones(list)?;
        let mut prefixes = 0;
        for zone in &self.zones.zones {
            let Some(all) = all.with(Axis::In, &zone.members) else { continue };
            // Services are unordered and can only permit, so subtract the earlier denies from each permit.
            let (mut denied, mut permitted) = (Vec::new(), Vec::new());
            for run in list.chunk_by(|a, b| a.fate.stops() == b.fate.stops()) {
                let mut flows = Vec::new();
                for decision in run {
                    self.work.at.set(decision.place);
                    flows.extend(decision.flows.and(&all, self.work)?);
                }
                let flows = joined(flows, self.work)?;
                match run[0].fate.stops() {
                    true => denied.extend(flows),
                    false => permitted.extend(without_all(flows, &denied, self.work)?),
                }
            }
            let mut permitted = joined(permitted, self.work)?;
            // If the input chain accepts an entire address family, it does not restrict services, so do not
            // subtract the forwarded ports.
            let is_family = |flows: &Flows| {
                IpFamily::of(&flows[Axis::Source]).is_some_and(|family| {
                    all.with(Axis::Source, &family.addresses()).is_some_and(|all| flows.covers(&all))
                })
            };
            let is_open = permitted.iter().any(|flows| flows.covers(&all));
            if !is_open && !permitted.iter().any(is_family) {
                permitted = self.without_forwarded(permitted, forwarded)?;
            }
            let mut services = Vec::new();
            for flows in &permitted {
                let source = objects.addresses(&flows[Axis::Source])?;
                let count = numbers::prefixes(&flows[Axis::Source]).len();
                for service in objects.applications(flows, true)? {
                    prefixes += count;
                    let service = match source == ["any"] {
                        true => DraftService::Name(service),
                        false => DraftService::From { service, source: source.clone() },
                    };
                    if !services.contains(&service) {
                        services.push(service);
                    }
                }
                if services.len() > SERVICES_MAX || prefixes > SERVICE_PREFIXES_MAX {
                    return Err(TooLarge { at: self.work.at.get(), of: SERVICES });
                }
            }
            objects
                .draft
                .sourced_zone
                .push(DraftSourcedZone { name: zone.name.clone(), services: (!is_open).then_some(services) });
        }
        Ok(())
    }

    /// Removes the forwarded ports from the permitted services, and reports each conflict. In Tidegate, a
    /// process on the node would otherwise take precedence over the port forward.
    fn without_forwarded(
        &mut self,
        mut permitted: Vec<Flows>,
        forwarded: &[Decision],
    ) -> Result<Vec<Flows>, TooLarge> {
        for forward in forwarded {
            if permitted.iter().any(|flows| flows.overlaps(&forward.flows)) {
                let why = "this port forward uses ports that are also open on the firewall itself. The \
                    port forward still works, but its clients can no longer reach the firewall's own \
                    services on these ports";
                self.report.finding(
                    forward.place,
                    why,
                    Effect::DeniesMore,
                    Some(self.ruleset.name(forward.place)),
                );
                permitted = without_all(permitted, [&forward.flows], self.work)?;
            }
        }
        Ok(permitted)
    }

    /// Merges adjacent decisions with the same action if the list exceeds the policy limits. Otherwise
    /// returns the list unchanged, so that each original rule remains a separate rule.
    fn fitted(&mut self, list: Vec<Decision>) -> Result<Vec<Decision>, TooLarge> {
        let services: BTreeSet<_> = list.iter().map(|decision| &decision.flows[Axis::Service]).collect();
        if list.len() <= RULES_MAX && services.len() <= APPLICATIONS_MAX {
            return Ok(list);
        }
        let said = "The ruleset exceeds the policy limits, so adjacent rules with the same action were \
             merged. Each merged rule has the name of its first original rule";
        self.report.remarks.push(said.to_owned());
        let is_unused =
            |decision: &Decision| self.ruleset.place(decision.place).is_some_and(|p| p.packets == Some(0));
        let mut fitted = Vec::new();
        for run in list.chunk_by(|a, b| a.acts_like(b) && a.doubt == b.doubt && is_unused(a) == is_unused(b))
        {
            let flows = joined(run.iter().map(|decision| decision.flows.clone()).collect(), self.work)?;
            fitted.extend(flows.into_iter().map(|flows| run[0].about(flows)));
        }
        Ok(fitted)
    }

    /// Converts per-interface decisions to per-zone decisions. A flow is permitted only if it is permitted
    /// between all interfaces of its zones.
    fn by_zones(&mut self, list: Vec<Decision>) -> Result<Vec<Decision>, TooLarge> {
        let (mut whole, overlaps) = (Vec::new(), overlaps(&list));
        for (i, decision) in list.iter().enumerate() {
            let wider = of_whole_zones(&decision.flows, self.zones);
            let taken = match wider == decision.flows {
                true => Vec::new(),
                false => taken_from_others((&list, &overlaps), i, &wider, self.work)?,
            };
            if !taken.is_empty() {
                let effect = if decision.fate.stops() { Effect::DeniesMore } else { Effect::PermitsLess };
                self.report.finding(
                    decision.place,
                    MIXED_ZONE,
                    effect,
                    Some(self.ruleset.name(decision.place)),
                );
            }
            let mut decision: Decision = decision.clone();
            if decision.fate.stops() && !taken.is_empty() {
                decision.doubt.get_or_insert_with(|| MIXED_ZONE.into());
            }
            let taken: Vec<_> = taken.iter().map(|flows| of_whole_zones(flows, self.zones)).collect();
            let kept = if decision.fate.stops() {
                vec![wider]
            } else {
                without_all(vec![wider], &taken, self.work)?
            };
            for flows in kept {
                push(&mut whole, decision.about(flows))?;
            }
        }
        Ok(whole)
    }

    /// Moves the decisions for flows with destination NAT to the front if some decision applies to the same
    /// flows only when they are untranslated. A rule can be restricted to translated flows, but not to
    /// untranslated flows.
    fn translated_first(
        &self,
        list: Vec<Decision>,
        all: &Flows,
        forwards: &[Forward],
    ) -> Result<Vec<Decision>, TooLarge> {
        let is_forwarded = |decision: &Decision| {
            let translated = decision.flows.replaced(Axis::Kind, Ranges::of([TRANSLATED]));
            translated.is_some_and(|flows| forwards.iter().any(|forward| forward.after.overlaps(&flows)))
        };
        let has = |decision: &Decision, kind| decision.flows[Axis::Kind].contains(kind);
        let of_kinds = |decision: &Decision, kinds: &Ranges| {
            decision.flows.replaced(Axis::Kind, kinds.clone()).map(|flows| decision.about(flows))
        };
        self.work.spend(list.len() * forwards.len() / 4)?;
        let mut ordered = Vec::new();
        let is_split = list.iter().any(|decision| !has(decision, TRANSLATED) && is_forwarded(decision));
        if is_split {
            let translated = Ranges::of([TRANSLATED]);
            let rest = Decision::implied(all.clone(), Fate::Deny);
            let its = list.iter().chain([&rest]).filter(|d| has(d, TRANSLATED) && is_forwarded(d));
            ordered.extend(its.filter_map(|decision| of_kinds(decision, &translated)));
        }
        for decision in list {
            match has(&decision, PLAIN) {
                true => ordered.extend(of_kinds(&decision, &all[Axis::Kind])),
                false if is_split || decision.weight != Weight::Written && !is_forwarded(&decision) => {}
                false => ordered.push(decision),
            }
        }
        Ok(ordered)
    }
}

/// Returns "all IPv4", "all IPv6" or "all traffic" for a deny that the import widened to every address and
/// service of one or both IP families. Returns `None` for any other decision.
fn closed_traffic(decision: &Decision, all: &Flows) -> Option<&'static str> {
    let (addresses, traffic): (Ranges, &str) = match IpFamily::of(&decision.flows[Axis::Source]) {
        Some(IpFamily::V4) => (IpFamily::V4.addresses(), "all IPv4"),
        Some(IpFamily::V6) => (IpFamily::V6.addresses(), "all IPv6"),
        None => (all[Axis::Source].clone(), "all traffic"),
    };
    let family: Flows = all.with(Axis::Source, &addresses)?;
    let is_total: bool = [Axis::Kind, Axis::Source, Axis::Destination, Axis::Service, Axis::SourcePort]
        .into_iter()
        .all(|axis| decision.flows[axis].covers(&family[axis]));
    (decision.doubt.is_some() && is_total).then_some(traffic)
}

/// Builds a single-line rule description, truncated to the length that a policy allows.
fn description(is_unused: bool, comment: Option<&str>) -> Option<String> {
    let parts: Vec<_> = is_unused.then_some(UNUSED).into_iter().chain(comment).collect();
    let mut text = parts.join(": ").replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(DESCRIPTION_BYTES_MAX));
    Some(text).filter(|text| !text.trim().is_empty())
}
