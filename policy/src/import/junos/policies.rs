//! Converts security policies to rules, in Junos evaluation order: zone-pair policies, global policies, and
//! then the default policy.

use super::super::ImportRefusal;
use super::super::draft::{Draft, DraftRule, DraftSourcedZone, NameBook};
use super::super::report::{Effect, ImportReport};
use super::tree::{Id, WordTree};
use super::{Books, JunosApplications, Reading, RuleSide, UnknownPart};
use crate::read_rules::RULES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// The Junos zone that represents the firewall itself.
pub(super) const HOST: &str = "junos-host";
pub(super) const OF_THE_HOST: &str =
    "the statement is skipped: it applies only to traffic to or from the firewall itself (`junos-host`)";
/// Options that restrict a permit to flows without or with destination NAT, respectively.
const DROPS: [&str; 2] = ["drop-translated", "drop-untranslated"];
/// Statements under `security policies` that do not affect which traffic is permitted.
const SETTINGS: [&str; 6] = [
    "lookup-intact-on-commit",
    "policy-rematch",
    "policy-stats",
    "pre-id-default-policy",
    "traceoptions",
    "unified-policy",
];

/// A security policy and its zone pair, which is `None` for a global policy.
struct JunosPolicy<'a> {
    id: Id,
    name: &'a str,
    pair: Option<(&'a str, &'a str)>,
}

/// The action of an imported rule, and whether its inexact match criteria are narrowed (for a permit) or
/// widened.
struct RuleDecision {
    action: &'static str,
    bound: Reading,
    /// The constructs that the rule cannot express, each with its effect on traffic.
    because: Vec<(UnknownPart, Effect)>,
}

/// Writes zones and rules.
pub(super) struct RuleWriter<'a, 't, 'd> {
    pub(super) tree: &'a WordTree<'t>,
    pub(super) books: Books<'a, 't>,
    pub(super) applications: JunosApplications<'a, 't>,
    pub(super) draft: &'d mut Draft,
    pub(super) report: &'d mut ImportReport,
    /// Maps Junos zone names to Tidegate zone names.
    pub(super) zones: BTreeMap<String, String>,
    zone_names: NameBook,
    /// Rule name allocators, one for each zone pair.
    rule_names: BTreeMap<(String, String), NameBook>,
    /// Statements whose import status is later recorded with [`WordTree::judge`], each with the reason why it
    /// is not imported, or an empty string if it is.
    pub(super) judged: Vec<(Id, String)>,
    /// Notes that have already been reported, to avoid duplicates.
    noted: BTreeSet<String>,
}

/// Writes the zones, and the rules of all policies.
pub(super) fn write<'a, 't, 'd>(
    tree: &'a WordTree<'t>,
    top: Id,
    (books, applications): (Books<'a, 't>, JunosApplications<'a, 't>),
    draft: &'d mut Draft,
    report: &'d mut ImportReport,
) -> Result<RuleWriter<'a, 't, 'd>, ImportRefusal> {
    let mut writer = RuleWriter {
        tree,
        books,
        applications,
        draft,
        report,
        zones: BTreeMap::new(),
        zone_names: NameBook::default(),
        rule_names: BTreeMap::new(),
        judged: Vec::new(),
        noted: BTreeSet::new(),
    };
    let lenient = ["no-syn-check", "no-sequence-check"]
        .iter()
        .any(|check| tree.at(top, &["security", "flow", "tcp-session", check]).is_some());
    for zone in tree.below(top, &["security", "zones", "security-zone"]) {
        writer.zone(tree.word(zone));
    }
    for policy in policies(tree, top)? {
        writer.policy(&policy, lenient)?;
    }
    for part in tree.below(top, &["security", "policies"]) {
        let word = tree.word(part);
        let is_known = ["from-zone", "global", "default-policy"].contains(&word) || SETTINGS.contains(&word);
        if !is_known && !word.starts_with("apply-groups") {
            let said = format!("unknown statement `{word}` under `security policies` is ignored");
            writer.report.finding(tree.line(part), &said, Effect::Missing, None);
        }
    }
    if let Some(all) = tree.at(top, &["security", "policies", "default-policy", "permit-all"]) {
        let said =
            "`permit-all` is imported as a final rule that permits all traffic between the declared zones";
        writer.report.notes.push((tree.line(all), said.to_owned()));
        let source = writer.books.any(Reading::Surely);
        let rule = rule("permit", source, RuleSide::Any, RuleSide::Any);
        writer.push("default-policy", "any", "any", rule, tree.line(all))?;
    }
    Ok(writer)
}

/// Returns all security policies in evaluation order.
fn policies<'a>(tree: &'a WordTree<'_>, top: Id) -> Result<Vec<JunosPolicy<'a>>, ImportRefusal> {
    let mut pairs = Vec::new();
    for from in tree.below(top, &["security", "policies", "from-zone"]) {
        for to in tree.below(from, &["to-zone"]) {
            pairs.push((to, Some((tree.word(from), tree.word(to)))));
        }
    }
    pairs.sort_by_key(|(to, _)| tree.line(*to));
    pairs.extend(tree.at(top, &["security", "policies", "global"]).map(|global| (global, None)));
    let mut policies = Vec::new();
    for (block, pair) in pairs {
        for part in tree.children(block) {
            match tree.word(part) {
                // Include inactive policies, which become disabled rules at the same position.
                "policy" => {
                    policies.extend(tree.all(part).map(|id| JunosPolicy { id, name: tree.word(id), pair }))
                }
                word if word.starts_with("apply-groups") => {}
                word => {
                    let said = format!("expected `policy`, found `{word}`");
                    return Err(ImportRefusal::new(tree.line(part), said).help("correct or remove the line"));
                }
            }
        }
    }
    Ok(policies)
}

impl RuleWriter<'_, '_, '_> {
    /// Returns the Tidegate name of a Junos zone, and writes the zone on first use.
    pub(super) fn zone(&mut self, name: &str) -> String {
        if name == "any" {
            return name.to_owned();
        }
        if let Some(own) = self.zones.get(name) {
            return own.clone();
        }
        let own = self.zone_names.name(name, |_| true);
        self.zones.insert(name.to_owned(), own.clone());
        self.draft.sourced_zone.push(DraftSourcedZone { name: own.clone(), services: Some(Vec::new()) });
        own
    }

    /// Writes the rules for a policy. A global policy is repeated for each zone pair that it matches. Zone
    /// pairs that include `junos-host` are skipped.
    fn policy(&mut self, policy: &JunosPolicy<'_>, lenient: bool) -> Result<(), ImportRefusal> {
        let tree = self.tree;
        let zones = |field: &str, own: Option<&str>| match (own, tree.at(policy.id, &["match", field])) {
            (Some(zone), _) => vec![zone.to_owned()],
            (None, None) => vec!["any".to_owned()],
            (None, Some(list)) => tree.children(list).map(|zone| tree.word(zone).to_owned()).collect(),
        };
        let mut froms = zones("from-zone", policy.pair.map(|(from, _)| from));
        let mut tos = zones("to-zone", policy.pair.map(|(_, to)| to));
        froms.retain(|zone| zone != HOST);
        tos.retain(|zone| zone != HOST);
        if froms.is_empty() || tos.is_empty() {
            self.judged.push((policy.id, OF_THE_HOST.to_owned()));
            return Ok(());
        }
        froms.iter().chain(&tos).for_each(|zone| drop(self.zone(zone)));
        let decision = decide(tree, policy.id, lenient);
        let drops = dropped(tree, policy.id).filter(|_| decision.action == "permit");
        let mut rules = vec![(policy.name.to_owned(), self.rule(policy, decision)?)];
        if let Some(drops) = drops {
            // Add a deny, because flows that `drop-translated` or `drop-untranslated` drops must not reach a
            // later policy.
            let because = conditions(tree, policy.id).into_iter().map(|doubt| (doubt, Effect::DeniesMore));
            let deny = RuleDecision { action: "deny", bound: Reading::Possibly, because: because.collect() };
            rules.push((format!("{}-{drops}", policy.name), self.rule(policy, deny)?));
            if drops == DROPS[0] {
                rules.reverse();
            }
            rules[0].1.iter_mut().for_each(|first| first.translated = true);
        }
        for (name, rule) in rules {
            let Some(rule) = rule else { continue };
            for from in &froms {
                for to in &tos {
                    self.push(&name, from, to, rule.clone(), tree.line(policy.id))?;
                }
            }
        }
        Ok(())
    }

    /// Converts a policy to a rule without a name or zones, and reports any differences. Returns `None` if
    /// the policy is skipped.
    fn rule(
        &mut self,
        policy: &JunosPolicy<'_>,
        decision: RuleDecision,
    ) -> Result<Option<DraftRule>, ImportRefusal> {
        let (tree, id) = (self.tree, policy.id);
        let RuleDecision { action, bound, mut because } = decision;
        let (from, to) = policy.pair.unzip();
        let list = |field: &str| tree.at(id, &["match", field]);
        let excluded = |field: &str| tree.at(id, &["match", field]).is_some();
        let mut doubts = Vec::new();
        let source = (from, list("source-address"), excluded("source-address-excluded"));
        let source = self.books.side(source, bound, self.draft, &mut doubts)?;
        let destination = (to, list("destination-address"), excluded("destination-address-excluded"));
        let destination = self.books.side(destination, bound, self.draft, &mut doubts)?;
        let application = self.applications.side(list("application"), bound, self.draft, &mut doubts);
        let is_empty = [&source, &destination, &application].contains(&&RuleSide::Nothing);
        let is_left_out = is_empty || because.iter().any(|(_, effect)| *effect == Effect::LeftOut);
        let effect = match bound {
            Reading::Possibly => Effect::DeniesMore,
            Reading::Surely if is_left_out => Effect::LeftOut,
            Reading::Surely => Effect::PermitsLess,
        };
        because.extend(doubts.into_iter().map(|doubt| (doubt, effect)));
        let is_inactive = tree.is_inactive(id);
        self.tell(policy, is_inactive, &because);
        // An inactive policy has no effect on traffic, so keep it only if it can be imported exactly.
        if is_left_out || is_inactive && !because.is_empty() {
            let why =
                because.first().map_or("the policy matches no traffic", |(doubt, _)| doubt.reason.as_str());
            self.judged.push((id, format!("policy {} is skipped: {why}", policy.name)));
            return Ok(None);
        }
        if is_inactive {
            self.judged.push((id, String::new()));
        }
        let description = tree.value(id, &["description"]);
        Ok(Some(DraftRule {
            log: tree.at(id, &["then", "log"]).is_some(),
            enabled: is_inactive.then_some(false),
            description: description.map(|text| tree.word(text).to_owned()),
            widened: bound == Reading::Possibly && because.iter().any(|(doubt, _)| !doubt.is_minor),
            ..rule(action, source, destination, application)
        }))
    }

    fn tell(&mut self, policy: &JunosPolicy<'_>, is_inactive: bool, because: &[(UnknownPart, Effect)]) {
        let label = match policy.pair {
            Some((from, to)) => format!("{} ({from} to {to})", policy.name),
            None => format!("{} (global)", policy.name),
        };
        for (doubt, effect) in because {
            if doubt.is_minor {
                if self.noted.insert(doubt.reason.clone()) {
                    self.report.notes.push((doubt.line, doubt.reason.clone()));
                }
            } else if !is_inactive {
                self.report.finding(doubt.line, &doubt.reason, *effect, Some(&label));
            }
        }
    }

    pub(super) fn push(
        &mut self,
        name: &str,
        from: &str,
        to: &str,
        rule: DraftRule,
        line: u32,
    ) -> Result<(), ImportRefusal> {
        if self.draft.rule.len() >= RULES_MAX {
            let said = format!(
                "the configuration needs more than {RULES_MAX} rules, which is the limit for a Tidegate \
                 policy"
            );
            return Err(ImportRefusal::new(line, said));
        }
        let (from, to) = (self.zone(from), self.zone(to));
        let names = self.rule_names.entry((from.clone(), to.clone())).or_default();
        let own = names.name(name, |_| true);
        if own != name {
            self.report.notes.push((line, format!("rule {name} is renamed to {own}")));
        }
        self.draft.rule.push(DraftRule { name: own, from, to, ..rule });
        Ok(())
    }
}

fn rule(action: &'static str, source: RuleSide, destination: RuleSide, application: RuleSide) -> DraftRule {
    let names = |side| match side {
        RuleSide::Any => vec!["any".to_owned()],
        RuleSide::Names(names) => names,
        RuleSide::Nothing => Vec::new(),
    };
    let [source, destination, application] = [source, destination, application].map(names);
    DraftRule { action, source, destination, application, ..DraftRule::default() }
}

/// Determines the action of a policy, and the constructs that cannot be expressed.
///
/// A permit with an unsupported match condition is skipped. A permit with an unsupported action, such as
/// inspection, becomes a deny, because a later rule could otherwise permit the traffic without that action.
/// `lenient` is true if TCP checks are disabled globally, in which case a policy's `tcp-options` may enable
/// them.
fn decide(tree: &WordTree<'_>, id: Id, lenient: bool) -> RuleDecision {
    let mut because = Vec::new();
    let action =
        tree.below(id, &["then"]).find(|word| ["permit", "deny", "reject"].contains(&tree.word(*word)));
    let mut action = action.map(|action| (action, tree.word(action)));
    match action {
        None => {
            let why = "the Junos policy has no `then permit`, `then deny` or `then reject`".to_owned();
            because.push((UnknownPart::new(tree.line(id), why), Effect::DeniesInstead));
        }
        Some((permit, "permit")) => {
            let is_harmless = |more: &Id| match tree.word(*more) {
                "services-offload" => true,
                "destination-address" => dropped(tree, id).is_some(),
                "tcp-options" => !lenient,
                _ => false,
            };
            let more = tree.children(permit).find(|more| !is_harmless(more));
            if let Some(more) = more {
                because.push((UnknownPart::new(tree.line(more), beyond(tree, more)), Effect::DeniesInstead));
                action = None;
            }
        }
        Some(_) => {}
    }
    let (action, bound) = match action {
        Some((_, "permit")) => ("permit", Reading::Surely),
        Some((_, "reject")) => ("reject", Reading::Possibly),
        _ => ("deny", Reading::Possibly),
    };
    let effect = if bound == Reading::Surely { Effect::LeftOut } else { Effect::DeniesMore };
    because.extend(conditions(tree, id).into_iter().map(|doubt| (doubt, effect)));
    RuleDecision { action, bound, because }
}

/// Returns `drop-translated` or `drop-untranslated` if that is the only option under the policy's `then
/// permit destination-address`.
fn dropped(tree: &WordTree<'_>, id: Id) -> Option<&'static str> {
    let mut said = tree.said(id, &["then", "permit", "destination-address"]);
    let (Some(one), None) = (said.next(), said.next()) else { return None };
    DROPS.into_iter().find(|drops| *drops == tree.word(one))
}

/// Returns a message that describes an unsupported option of `then permit`.
fn beyond(tree: &WordTree<'_>, more: Id) -> String {
    let services = || tree.children(more).map(|service| tree.word(service)).collect::<Vec<_>>().join(", ");
    match tree.word(more) {
        "tunnel" => "`permit tunnel` requires an IPsec VPN, which is not supported".to_owned(),
        "application-services" => {
            format!("inspection with `application-services` is not supported: {}", services())
        }
        "firewall-authentication" => "user login with `firewall-authentication` is not supported".to_owned(),
        other => format!("`permit {other}` is not supported"),
    }
}

/// Returns the match conditions of a policy that are missing or that Tidegate rules do not support.
fn conditions(tree: &WordTree<'_>, id: Id) -> Vec<UnknownPart> {
    const LISTS: [&str; 3] = ["source-address", "destination-address", "application"];
    const KNOWN: [&str; 4] =
        ["from-zone", "to-zone", "source-address-excluded", "destination-address-excluded"];
    let mut doubts = Vec::new();
    for list in LISTS {
        if tree.below(id, &["match", list]).next().is_none() {
            doubts.push(UnknownPart::new(tree.line(id), format!("`match {list}` is missing")));
        }
    }
    for field in tree.below(id, &["match"]) {
        let word = tree.word(field);
        let is_known = LISTS.contains(&word) || KNOWN.contains(&word) || word.starts_with("apply-groups");
        let is_any = tree.children(field).all(|value| ["any", "none"].contains(&tree.word(value)));
        let says_any = is_any && tree.children(field).next().is_some();
        if !is_known && !says_any {
            doubts
                .push(UnknownPart::new(tree.line(field), format!("Tidegate rules cannot match on `{word}`")));
        }
    }
    for part in tree.children(id) {
        match tree.word(part) {
            "match" | "then" | "description" => {}
            "scheduler-name" => {
                doubts.push(UnknownPart::new(
                    tree.line(part),
                    "schedulers (`scheduler-name`) are not supported".to_owned(),
                ));
            }
            word if word.starts_with("apply-groups") => {}
            word => doubts.push(UnknownPart::new(
                tree.line(part),
                format!("the policy contains the unknown statement `{word}`"),
            )),
        }
    }
    doubts
}
