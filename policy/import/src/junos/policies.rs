//! Converts security policies to rules, in Junos evaluation order: zone-pair policies, global policies, and
//! then the default policy.

use super::super::ImportError;
use super::super::draft::{DraftPolicy, DraftRule, DraftTiming, DraftZone, NameAllocator};
use super::super::report::{ImportReport, TrafficEffect};
use super::super::schedules::ScheduleWriter;
use super::actions::{
    JunosPolicy, NAT_DROP_OPTIONS, RuleActionAndMatchBound, decide_action, nat_drop_option,
    unsupported_conditions,
};
use super::schedulers::write_scheduler;
use super::tree::{ConfigTree, StatementId};
use super::{AddressBooks, ApplicationResolver, MatchBound, RuleFieldValue, UnsupportedConstruct};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_policy::RULES_MAX;

/// The Junos zone that represents the firewall itself.
pub(super) const HOST_ZONE: &str = "junos-host";
pub(super) const HOST_TRAFFIC_SKIP_REASON: &str =
    "the statement is skipped: it applies only to traffic to or from the firewall itself (`junos-host`)";
/// Predefined Junos applications that use an unsupported ALG, by their imported names, each with the
/// name of its ALG under `security alg`.
const MISSING_ALGS: [(&str, &str); 16] = [
    ("tftp", "tftp"),
    ("junos-tftp", "tftp"),
    ("sip", "sip"),
    ("junos-sip", "sip"),
    ("rtsp", "rtsp"),
    ("junos-rtsp", "rtsp"),
    ("junos-h323", "h323"),
    ("junos-mgcp", "mgcp"),
    ("junos-mgcp-ca", "mgcp"),
    ("junos-mgcp-ua", "mgcp"),
    ("junos-pptp", "pptp"),
    ("junos-rsh", "rsh"),
    ("junos-sccp", "sccp"),
    ("junos-sqlnet-v2", "sql"),
    ("junos-talk", "talk"),
    ("junos-ntalk", "talk"),
];

/// Writes zones and rules.
pub(super) struct RuleWriter<'a, 't, 'd> {
    pub(super) tree: &'a ConfigTree<'t>,
    root: StatementId,
    pub(super) address_books: AddressBooks<'a, 't>,
    pub(super) applications: ApplicationResolver<'a, 't>,
    /// The time zone to use if the configuration states none.
    default_time_zone: Option<&'a str>,
    pub(super) schedules: ScheduleWriter,
    pub(super) draft_policy: &'d mut DraftPolicy,
    pub(super) report: &'d mut ImportReport,
    /// Maps Junos zone names to Tidegate zone names.
    pub(super) zone_names_by_junos_name: BTreeMap<String, String>,
    zone_name_allocator: NameAllocator,
    /// Rule name allocators, one for each zone pair.
    rule_name_allocators: BTreeMap<(String, String), NameAllocator>,
    /// Statements whose import status is later recorded with [`ConfigTree::set_import_status`], each with the reason why it
    /// is not imported, or an empty string if it is.
    pub(super) pending_import_statuses: Vec<(StatementId, String)>,
    /// Notes that have already been reported, to avoid duplicates.
    reported_notes: BTreeSet<String>,
}

/// Writes the zones, and the rules of all policies.
pub(super) fn write_policies<'a, 't, 'd>(
    tree: &'a ConfigTree<'t>,
    root: StatementId,
    address_books: AddressBooks<'a, 't>,
    applications: ApplicationResolver<'a, 't>,
    default_time_zone: Option<&'a str>,
    draft_policy: &'d mut DraftPolicy,
    report: &'d mut ImportReport,
) -> Result<RuleWriter<'a, 't, 'd>, ImportError> {
    let mut writer = RuleWriter {
        tree,
        root,
        address_books,
        applications,
        default_time_zone,
        schedules: ScheduleWriter::default(),
        draft_policy,
        report,
        zone_names_by_junos_name: BTreeMap::new(),
        zone_name_allocator: NameAllocator::default(),
        rule_name_allocators: BTreeMap::new(),
        pending_import_statuses: Vec::new(),
        reported_notes: BTreeSet::new(),
    };
    let tcp_checks_disabled = ["no-syn-check", "no-sequence-check"]
        .iter()
        .any(|check| tree.find_active_path(root, &["security", "flow", "tcp-session", check]).is_some());
    for zone in tree.active_children_at(root, &["security", "zones", "security-zone"]) {
        writer.get_or_create_zone(tree.word(zone));
    }
    for policy in collect_policies(tree, root)? {
        writer.write_policy(&policy, tcp_checks_disabled)?;
    }
    if let Some(permit_all) =
        tree.find_active_path(root, &["security", "policies", "default-policy", "permit-all"])
    {
        let message =
            "`permit-all` is imported as a final rule that permits all traffic between the declared zones";
        writer.report.notes_with_line_numbers.push((tree.line(permit_all), message.to_owned()));
        let source = writer.address_books.resolve_any_keyword(MatchBound::Certain);
        let rule = build_rule("permit", source, RuleFieldValue::Any, RuleFieldValue::Any);
        writer.push_rule("default-policy", "any", "any", rule, tree.line(permit_all))?;
    }
    let is_scheduled_permit = |rule: &DraftRule| rule.action == "permit" && rule.timing.is_timed();
    if writer.draft_policy.rule.iter().any(is_scheduled_permit)
        && tree.find_active_path(root, &["security", "policies", "policy-rematch"]).is_none()
    {
        let message: &str = "A scheduled permit ends its sessions when the schedule closes. Without `policy-rematch`, \
            Junos may let them continue. To keep them, add `keep_sessions = \"all\"` to the rule";
        writer.report.remarks.push(message.to_owned());
    }
    Ok(writer)
}

/// Returns all security policies in evaluation order.
fn collect_policies<'a>(
    tree: &'a ConfigTree<'_>,
    root: StatementId,
) -> Result<Vec<JunosPolicy<'a>>, ImportError> {
    let mut pairs = Vec::new();
    for from in tree.active_children_at(root, &["security", "policies", "from-zone"]) {
        for to in tree.active_children_at(from, &["to-zone"]) {
            pairs.push((to, Some((tree.word(from), tree.word(to)))));
        }
    }
    pairs.sort_by_key(|(to, _)| tree.line(*to));
    pairs.extend(
        tree.find_active_path(root, &["security", "policies", "global"]).map(|global| (global, None)),
    );
    let mut policies: Vec<JunosPolicy<'a>> = Vec::new();
    for (block, zone_pair) in pairs {
        let first_of_block: usize = policies.len();
        for statement in tree.active_children(block) {
            match tree.word(statement) {
                // Include inactive policies, which become disabled rules at the same position.
                "policy" => policies.extend(tree.all_children(statement).map(|id| JunosPolicy {
                    id,
                    name: tree.word(id),
                    zone_pair,
                    precedes_standard_deny: false,
                })),
                word if word.starts_with("apply-groups") => {}
                word => {
                    let message = format!("expected `policy`, found `{word}`");
                    return Err(ImportError::new(tree.line(statement), message)
                        .with_help("correct or remove the line"));
                }
            }
        }
        let mut has_standard_deny: bool = false;
        for policy in policies[first_of_block..].iter_mut().rev() {
            policy.precedes_standard_deny = has_standard_deny;
            let dynamic_application: Option<StatementId> =
                tree.value_at(policy.id, &["match", "dynamic-application"]);
            has_standard_deny |= !tree.is_inactive(policy.id)
                && tree.find_active_path(policy.id, &["then", "permit"]).is_none()
                && dynamic_application.is_none_or(|value| tree.word(value) == "none");
        }
    }
    Ok(policies)
}

impl RuleWriter<'_, '_, '_> {
    /// Returns the Tidegate name of a Junos zone, and writes the zone on first use.
    pub(super) fn get_or_create_zone(&mut self, name: &str) -> String {
        if name == "any" {
            return name.to_owned();
        }
        if let Some(tidegate_name) = self.zone_names_by_junos_name.get(name) {
            return tidegate_name.clone();
        }
        let tidegate_name = self.zone_name_allocator.allocate(name, |_| true);
        self.zone_names_by_junos_name.insert(name.to_owned(), tidegate_name.clone());
        self.draft_policy.zones.push(DraftZone { name: tidegate_name.clone(), ..DraftZone::default() });
        tidegate_name
    }

    /// Writes the rules for a policy. A global policy is repeated for each zone pair that it matches. Zone
    /// pairs that include `junos-host` are skipped.
    fn write_policy(
        &mut self,
        policy: &JunosPolicy<'_>,
        tcp_checks_disabled: bool,
    ) -> Result<(), ImportError> {
        let tree = self.tree;
        let zones_for =
            |field: &str, pair_zone: Option<&str>| match (pair_zone, find_match_list(tree, policy.id, field))
            {
                (Some(zone), _) => vec![zone.to_owned()],
                (None, None) => vec!["any".to_owned()],
                (None, Some(list)) => {
                    tree.active_children(list).map(|zone| tree.word(zone).to_owned()).collect()
                }
            };
        let mut from_zones = zones_for("from-zone", policy.zone_pair.map(|(from, _)| from));
        let mut to_zones = zones_for("to-zone", policy.zone_pair.map(|(_, to)| to));
        from_zones.retain(|zone| zone != HOST_ZONE);
        to_zones.retain(|zone| zone != HOST_ZONE);
        if from_zones.is_empty() || to_zones.is_empty() {
            self.pending_import_statuses.push((policy.id, HOST_TRAFFIC_SKIP_REASON.to_owned()));
            return Ok(());
        }
        from_zones.iter().chain(&to_zones).for_each(|zone| drop(self.get_or_create_zone(zone)));
        let decision = decide_action(tree, policy, tcp_checks_disabled);
        let drop_option = nat_drop_option(tree, policy.id).filter(|_| decision.action == "permit");
        let mut rules = vec![(policy.name.to_owned(), self.convert_policy(policy, decision)?)];
        if let Some(drop_option) = drop_option {
            // Add a deny, because flows that `drop-translated` or `drop-untranslated` drops must not reach a
            // later policy.
            let causes = unsupported_conditions(tree, policy)
                .into_iter()
                .map(|cause| (cause, TrafficEffect::DeniesMore));
            let deny = RuleActionAndMatchBound {
                action: "deny",
                match_bound: MatchBound::Possible,
                unsupported_constructs: causes.collect(),
            };
            rules.push((format!("{}-{drop_option}", policy.name), self.convert_policy(policy, deny)?));
            if drop_option == NAT_DROP_OPTIONS[0] {
                rules.reverse();
            }
            rules[0].1.iter_mut().for_each(|first| first.matches_only_translated = true);
        }
        for (name, rule) in rules {
            let Some(rule) = rule else { continue };
            for from in &from_zones {
                for to in &to_zones {
                    self.push_rule(&name, from, to, rule.clone(), tree.line(policy.id))?;
                }
            }
        }
        Ok(())
    }

    /// Converts a policy to a rule without a name or zones, and reports any differences. Returns `None` if
    /// the policy is skipped.
    fn convert_policy(
        &mut self,
        policy: &JunosPolicy<'_>,
        decision: RuleActionAndMatchBound,
    ) -> Result<Option<DraftRule>, ImportError> {
        let (tree, id) = (self.tree, policy.id);
        let RuleActionAndMatchBound { action, match_bound, mut unsupported_constructs } = decision;
        let (from, to) = policy.zone_pair.unzip();
        let list = |field: &str| find_match_list(tree, id, field);
        let excluded = |field: &str| {
            list(field).is_some()
                && tree.find_active_path(id, &["match", &format!("{field}-excluded")]).is_some()
        };
        let mut unsupported = Vec::new();
        let source: RuleFieldValue = self.address_books.resolve_rule_addresses(
            from,
            list("source-address"),
            excluded("source-address"),
            match_bound,
            self.draft_policy,
            &mut unsupported,
        )?;
        let destination: RuleFieldValue = self.address_books.resolve_rule_addresses(
            to,
            list("destination-address"),
            excluded("destination-address"),
            match_bound,
            self.draft_policy,
            &mut unsupported,
        )?;
        let application = self.applications.resolve_rule_applications(
            list("application"),
            match_bound,
            self.draft_policy,
            &mut unsupported,
        );
        let timing: DraftTiming = self.convert_scheduler(id).unwrap_or_else(|cause| {
            let is_permit: bool = match_bound == MatchBound::Certain;
            let effect = if is_permit { TrafficEffect::PermitSkipped } else { TrafficEffect::DeniesMore };
            unsupported_constructs.push((cause, effect));
            DraftTiming::default()
        });
        let is_empty = [&source, &destination, &application].contains(&&RuleFieldValue::Nothing);
        let is_skipped = is_empty
            || unsupported_constructs.iter().any(|(_, effect)| *effect == TrafficEffect::PermitSkipped);
        let effect = match match_bound {
            MatchBound::Possible => TrafficEffect::DeniesMore,
            MatchBound::Certain if is_skipped => TrafficEffect::PermitSkipped,
            MatchBound::Certain => TrafficEffect::PermitsLess,
        };
        unsupported_constructs.extend(unsupported.into_iter().map(|cause| (cause, effect)));
        let is_inactive = tree.is_inactive(id);
        self.report_unsupported_constructs(policy, is_inactive, &unsupported_constructs);
        // An inactive policy has no effect on traffic, so keep it only if it can be imported exactly.
        if is_skipped || is_inactive && !unsupported_constructs.is_empty() {
            let reason = unsupported_constructs
                .first()
                .map_or("the policy matches no traffic", |(cause, _)| cause.reason.as_str());
            self.pending_import_statuses.push((id, format!("policy {} is skipped: {reason}", policy.name)));
            return Ok(None);
        }
        if is_inactive {
            self.pending_import_statuses.push((id, String::new()));
        } else if let ("permit", RuleFieldValue::Names(names)) = (action, &application) {
            self.report_missing_algs(tree.line(id), names);
        }
        let description = tree.value_at(id, &["description"]);
        Ok(Some(DraftRule {
            timing,
            log: tree.find_active_path(id, &["then", "log"]).is_some(),
            enabled: is_inactive.then_some(false),
            description: description.map(|text| tree.word(text).to_owned()),
            denies_more_than_original: match_bound == MatchBound::Possible
                && unsupported_constructs.iter().any(|(cause, _)| !cause.is_note_only),
            ..build_rule(action, source, destination, application)
        }))
    }

    fn convert_scheduler(&mut self, policy: StatementId) -> Result<DraftTiming, UnsupportedConstruct> {
        let tree = self.tree;
        let Some(statement) = tree.find_active_path(policy, &["scheduler-name"]) else {
            return Ok(DraftTiming::default());
        };
        let name: &str = tree.value_at(statement, &[]).map_or("", |name| tree.word(name));
        let (writer, statuses) = (&mut self.schedules, &mut self.pending_import_statuses);
        write_scheduler(tree, self.root, name, self.default_time_zone, writer, statuses)
            .map(|schedule| DraftTiming { schedule, ..DraftTiming::default() })
            .map_err(|reason| UnsupportedConstruct::new(tree.line(statement), reason))
    }

    /// Reports the enabled ALGs of the predefined applications among `application_names`.
    fn report_missing_algs(&mut self, line: u32, application_names: &[String]) {
        for (name, alg) in MISSING_ALGS {
            if application_names.iter().any(|permitted| permitted == name)
                && self.tree.find_active_path(self.root, &["security", "alg", alg, "disable"]).is_none()
            {
                let message: String = format!(
                    "application {name} is imported without the {alg} ALG, so related flows on other ports \
                     need their own rules"
                );
                self.report.add_finding(line, &message, TrafficEffect::NotImported, None);
            }
        }
    }

    fn report_unsupported_constructs(
        &mut self,
        policy: &JunosPolicy<'_>,
        is_inactive: bool,
        causes: &[(UnsupportedConstruct, TrafficEffect)],
    ) {
        let label = match policy.zone_pair {
            Some((from, to)) => format!("{} ({from} to {to})", policy.name),
            None => format!("{} (global)", policy.name),
        };
        for (cause, effect) in causes {
            if cause.is_note_only {
                if self.reported_notes.insert(cause.reason.clone()) {
                    self.report.notes_with_line_numbers.push((cause.line, cause.reason.clone()));
                }
            } else if !is_inactive {
                self.report.add_finding(cause.line, &cause.reason, *effect, Some(&label));
            }
        }
    }

    pub(super) fn push_rule(
        &mut self,
        name: &str,
        from: &str,
        to: &str,
        rule: DraftRule,
        line: u32,
    ) -> Result<(), ImportError> {
        if self.draft_policy.rule.len() >= RULES_MAX {
            let message = format!(
                "the configuration needs more than {RULES_MAX} rules, which is the limit for a Tidegate \
                 policy"
            );
            return Err(ImportError::new(line, message));
        }
        let (from, to) = (self.get_or_create_zone(from), self.get_or_create_zone(to));
        let names = self.rule_name_allocators.entry((from.clone(), to.clone())).or_default();
        let final_name = names.allocate(name, |_| true);
        if final_name != name {
            self.report
                .notes_with_line_numbers
                .push((line, format!("rule {name} is renamed to {final_name}")));
        }
        self.draft_policy.rule.push(DraftRule { name: final_name, from_zone: from, to_zone: to, ..rule });
        Ok(())
    }
}

/// Returns the node of a policy's match field, unless the field is missing or has no active values.
fn find_match_list(tree: &ConfigTree<'_>, policy: StatementId, field: &str) -> Option<StatementId> {
    tree.find_active_path(policy, &["match", field]).filter(|list| tree.value_at(*list, &[]).is_some())
}

fn build_rule(
    action: &'static str,
    source: RuleFieldValue,
    destination: RuleFieldValue,
    application: RuleFieldValue,
) -> DraftRule {
    let names = |field| match field {
        RuleFieldValue::Any => vec!["any".to_owned()],
        RuleFieldValue::Names(names) => names,
        RuleFieldValue::Nothing => Vec::new(),
    };
    let [source, destination, application] = [source, destination, application].map(names);
    DraftRule { action, source, destination, application, ..DraftRule::default() }
}
