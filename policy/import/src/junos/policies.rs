//! Converts security policies to rules, in Junos evaluation order: zone-pair policies, global policies, and
//! then the default policy.

use super::super::ImportError;
use super::super::draft::{DraftPolicy, DraftRule, DraftZone, NameAllocator};
use super::super::report::{ImportReport, TrafficEffect};
use super::tree::{ConfigTree, StatementId};
use super::{AddressBooks, ApplicationResolver, MatchBound, RuleFieldValue, UnsupportedConstruct};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_policy::RULES_MAX;

/// The Junos zone that represents the firewall itself.
pub(super) const HOST_ZONE: &str = "junos-host";
pub(super) const HOST_TRAFFIC_SKIP_REASON: &str =
    "the statement is skipped: it applies only to traffic to or from the firewall itself (`junos-host`)";
/// Options that restrict a permit to flows without or with destination NAT, respectively.
const NAT_DROP_OPTIONS: [&str; 2] = ["drop-translated", "drop-untranslated"];
/// Statements under `security policies` that do not affect which traffic is permitted.
const IGNORED_SETTINGS: [&str; 6] = [
    "lookup-intact-on-commit",
    "policy-rematch",
    "policy-stats",
    "pre-id-default-policy",
    "traceoptions",
    "unified-policy",
];

/// A security policy and its zone pair, which is `None` for a global policy.
struct JunosPolicy<'a> {
    id: StatementId,
    name: &'a str,
    zone_pair: Option<(&'a str, &'a str)>,
}

/// The action of an imported rule, and whether its inexact match criteria are narrowed (for a permit) or
/// widened.
struct RuleActionAndMatchBound {
    action: &'static str,
    match_bound: MatchBound,
    /// The constructs that the rule cannot express, each with its effect on traffic.
    unsupported_constructs: Vec<(UnsupportedConstruct, TrafficEffect)>,
}

/// Writes zones and rules.
pub(super) struct RuleWriter<'a, 't, 'd> {
    pub(super) tree: &'a ConfigTree<'t>,
    pub(super) address_books: AddressBooks<'a, 't>,
    pub(super) applications: ApplicationResolver<'a, 't>,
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
    draft_policy: &'d mut DraftPolicy,
    report: &'d mut ImportReport,
) -> Result<RuleWriter<'a, 't, 'd>, ImportError> {
    let mut writer = RuleWriter {
        tree,
        address_books,
        applications,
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
    for statement in tree.active_children_at(root, &["security", "policies"]) {
        let word = tree.word(statement);
        let is_known =
            ["from-zone", "global", "default-policy"].contains(&word) || IGNORED_SETTINGS.contains(&word);
        if !is_known && !word.starts_with("apply-groups") {
            let message = format!("unknown statement `{word}` under `security policies` is ignored");
            writer.report.add_finding(tree.line(statement), &message, TrafficEffect::NotImported, None);
        }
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
    let mut policies = Vec::new();
    for (block, zone_pair) in pairs {
        for statement in tree.active_children(block) {
            match tree.word(statement) {
                // Include inactive policies, which become disabled rules at the same position.
                "policy" => policies.extend(tree.all_children(statement).map(|id| JunosPolicy {
                    id,
                    name: tree.word(id),
                    zone_pair,
                })),
                word if word.starts_with("apply-groups") => {}
                word => {
                    let message = format!("expected `policy`, found `{word}`");
                    return Err(ImportError::new(tree.line(statement), message)
                        .with_help("correct or remove the line"));
                }
            }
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
        self.draft_policy.zones.push(DraftZone { name: tidegate_name.clone(), services: Some(Vec::new()) });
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
        let zones_for = |field: &str, pair_zone: Option<&str>| match (
            pair_zone,
            tree.find_active_path(policy.id, &["match", field]),
        ) {
            (Some(zone), _) => vec![zone.to_owned()],
            (None, None) => vec!["any".to_owned()],
            (None, Some(list)) => tree.active_children(list).map(|zone| tree.word(zone).to_owned()).collect(),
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
        let decision = decide_action(tree, policy.id, tcp_checks_disabled);
        let drop_option = nat_drop_option(tree, policy.id).filter(|_| decision.action == "permit");
        let mut rules = vec![(policy.name.to_owned(), self.convert_policy(policy, decision)?)];
        if let Some(drop_option) = drop_option {
            // Add a deny, because flows that `drop-translated` or `drop-untranslated` drops must not reach a
            // later policy.
            let causes = unsupported_conditions(tree, policy.id)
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
        let list = |field: &str| tree.find_active_path(id, &["match", field]);
        let excluded = |field: &str| tree.find_active_path(id, &["match", field]).is_some();
        let mut unsupported = Vec::new();
        let source: RuleFieldValue = self.address_books.resolve_rule_addresses(
            from,
            list("source-address"),
            excluded("source-address-excluded"),
            match_bound,
            self.draft_policy,
            &mut unsupported,
        )?;
        let destination: RuleFieldValue = self.address_books.resolve_rule_addresses(
            to,
            list("destination-address"),
            excluded("destination-address-excluded"),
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
        }
        let description = tree.value_at(id, &["description"]);
        Ok(Some(DraftRule {
            log: tree.find_active_path(id, &["then", "log"]).is_some(),
            enabled: is_inactive.then_some(false),
            description: description.map(|text| tree.word(text).to_owned()),
            denies_more_than_original: match_bound == MatchBound::Possible
                && unsupported_constructs.iter().any(|(cause, _)| !cause.is_note_only),
            ..build_rule(action, source, destination, application)
        }))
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

/// Determines the action of a policy, and the constructs that cannot be expressed.
///
/// A permit with an unsupported match condition is skipped. A permit with an unsupported action, such as
/// inspection, becomes a deny, because a later rule could otherwise permit the traffic without that action.
/// `tcp_checks_disabled` is true if TCP checks are disabled globally, in which case a policy's `tcp-options` may enable
/// them.
fn decide_action(
    tree: &ConfigTree<'_>,
    id: StatementId,
    tcp_checks_disabled: bool,
) -> RuleActionAndMatchBound {
    let mut unsupported_constructs = Vec::new();
    let action = tree
        .active_children_at(id, &["then"])
        .find(|word| ["permit", "deny", "reject"].contains(&tree.word(*word)));
    let mut action = action.map(|action| (action, tree.word(action)));
    match action {
        None => {
            let reason = "the Junos policy has no `then permit`, `then deny` or `then reject`".to_owned();
            unsupported_constructs
                .push((UnsupportedConstruct::new(tree.line(id), reason), TrafficEffect::ImportedAsDeny));
        }
        Some((permit, "permit")) => {
            let is_harmless = |option: &StatementId| match tree.word(*option) {
                "services-offload" => true,
                "destination-address" => nat_drop_option(tree, id).is_some(),
                "tcp-options" => !tcp_checks_disabled,
                _ => false,
            };
            let option = tree.active_children(permit).find(|option| !is_harmless(option));
            if let Some(option) = option {
                unsupported_constructs.push((
                    UnsupportedConstruct::new(tree.line(option), describe_permit_option(tree, option)),
                    TrafficEffect::ImportedAsDeny,
                ));
                action = None;
            }
        }
        Some(_) => {}
    }
    let (action, match_bound) = match action {
        Some((_, "permit")) => ("permit", MatchBound::Certain),
        Some((_, "reject")) => ("reject", MatchBound::Possible),
        _ => ("deny", MatchBound::Possible),
    };
    let effect = if match_bound == MatchBound::Certain {
        TrafficEffect::PermitSkipped
    } else {
        TrafficEffect::DeniesMore
    };
    unsupported_constructs.extend(unsupported_conditions(tree, id).into_iter().map(|cause| (cause, effect)));
    RuleActionAndMatchBound { action, match_bound, unsupported_constructs }
}

/// Returns `drop-translated` or `drop-untranslated` if that is the only option under the policy's `then
/// permit destination-address`.
fn nat_drop_option(tree: &ConfigTree<'_>, id: StatementId) -> Option<&'static str> {
    let mut options = tree.statements_at(id, &["then", "permit", "destination-address"]);
    let (Some(option), None) = (options.next(), options.next()) else { return None };
    NAT_DROP_OPTIONS.into_iter().find(|drop_option| *drop_option == tree.word(option))
}

/// Returns a message that describes an unsupported option of `then permit`.
fn describe_permit_option(tree: &ConfigTree<'_>, option: StatementId) -> String {
    let services =
        || tree.active_children(option).map(|service| tree.word(service)).collect::<Vec<_>>().join(", ");
    match tree.word(option) {
        "tunnel" => "`permit tunnel` requires an IPsec VPN, which is not supported".to_owned(),
        "application-services" => {
            format!("inspection with `application-services` is not supported: {}", services())
        }
        "firewall-authentication" => "user login with `firewall-authentication` is not supported".to_owned(),
        other => format!("`permit {other}` is not supported"),
    }
}

/// Returns the match conditions of a policy that are missing or that Tidegate rules do not support.
fn unsupported_conditions(tree: &ConfigTree<'_>, id: StatementId) -> Vec<UnsupportedConstruct> {
    const REQUIRED_MATCH_FIELDS: [&str; 3] = ["source-address", "destination-address", "application"];
    const OPTIONAL_MATCH_FIELDS: [&str; 4] =
        ["from-zone", "to-zone", "source-address-excluded", "destination-address-excluded"];
    let mut unsupported = Vec::new();
    for list in REQUIRED_MATCH_FIELDS {
        if tree.active_children_at(id, &["match", list]).next().is_none() {
            unsupported.push(UnsupportedConstruct::new(tree.line(id), format!("`match {list}` is missing")));
        }
    }
    for field in tree.active_children_at(id, &["match"]) {
        let word = tree.word(field);
        let is_known = REQUIRED_MATCH_FIELDS.contains(&word)
            || OPTIONAL_MATCH_FIELDS.contains(&word)
            || word.starts_with("apply-groups");
        let is_any = tree.active_children(field).all(|value| ["any", "none"].contains(&tree.word(value)));
        let is_explicit_any = is_any && tree.active_children(field).next().is_some();
        if !is_known && !is_explicit_any {
            unsupported.push(UnsupportedConstruct::new(
                tree.line(field),
                format!("Tidegate rules cannot match on `{word}`"),
            ));
        }
    }
    for statement in tree.active_children(id) {
        match tree.word(statement) {
            "match" | "then" | "description" => {}
            "scheduler-name" => {
                unsupported.push(UnsupportedConstruct::new(
                    tree.line(statement),
                    "schedulers (`scheduler-name`) are not supported".to_owned(),
                ));
            }
            word if word.starts_with("apply-groups") => {}
            word => unsupported.push(UnsupportedConstruct::new(
                tree.line(statement),
                format!("the policy contains the unknown statement `{word}`"),
            )),
        }
    }
    unsupported
}
