//! Parses `[[rule]]` (J1) and resolves its references to zones, addresses and applications.

use crate::fields::{looks_like_address, parse_prefix};
use crate::location::quote_for_message;
use crate::parse::keys::RULE_KEYS;
use crate::parse::limits;
use crate::parse::objects::{IndexByName, consume_prefix_budget, table_label};
use crate::parse::{replication, schedules};
use crate::reader::{TomlSection, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use crate::toml_repair::suggest_address_fix;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tidegate_rules::{Action, AddressListCondition, PREDEFINED_APPLICATIONS, predefined};
use tidegate_rules::{AddressRef, ApplicationRef, Rule, RuleLimit, ZoneRef};
use toml::de::DeTable;

/// Maximum number of rules in a policy.
pub const RULES_MAX: usize = 65_535;
/// Maximum number of applications in one rule. They are matched sequentially.
const APPLICATIONS_PER_RULE_MAX: usize = 1024;
/// Maximum number of application terms, summed over all rules.
const TOTAL_APPLICATION_TERMS_MAX: usize = 2_000_000;
/// Maximum number of distinct `session_ttl` values in all rules. Each value needs a timeout class ID, and
/// these IDs are limited. See [`tidegate_rules::names::NameRegistry`].
const DISTINCT_SESSION_TTLS_MAX: usize = 8_000;

/// The named objects that rules can refer to, and the policy's remaining prefix budget.
#[derive(Debug)]
pub(crate) struct PolicyObjects<'a> {
    pub(crate) zone_index_by_name: &'a IndexByName,
    pub(crate) address_set_index_by_name: &'a IndexByName,
    pub(crate) address_list_index_by_name: &'a IndexByName,
    pub(crate) application_index_by_name: &'a IndexByName,
    pub(crate) limit_index_by_name: &'a IndexByName,
    pub(crate) schedule_index_by_name: &'a IndexByName,
    /// The number of terms in each application, by application index.
    pub(crate) term_counts_by_application: &'a [usize],
    pub(crate) remaining_prefix_budget: usize,
}

/// Parses the `[[rule]]` tables in file order.
pub(crate) fn parse_rules(
    root: &TomlSection<'_>,
    objects: &mut PolicyObjects<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<Rule> {
    let tables = root.array_of_tables("rule", "rule", r);
    if let Some((at, _)) = tables.get(RULES_MAX) {
        let help = "use an [[address_set]] to merge rules that differ only in their addresses; `tidegate \
                    policy show --unused` lists the rules that match no traffic";
        r.error(*at, format!("the policy has more than {RULES_MAX} [[rule]] tables"), help.to_string());
    }
    let mut name_offsets: BTreeMap<(String, String, Arc<str>), usize> = BTreeMap::new();
    let mut terms_left = TOTAL_APPLICATION_TERMS_MAX;
    let mut timeouts = BTreeSet::new();
    let mut rules: Vec<Rule> = Vec::new();
    for (at, table) in tables.into_iter().take(RULES_MAX) {
        let Some(rule) = parse_rule(at, table, objects, &mut name_offsets, r) else { continue };
        let term_count: usize = rule.application.iter().map(|a| objects.term_count(*a)).sum();
        if term_count > terms_left {
            let message = format!(
                "the applications in all rules add up to more than {TOTAL_APPLICATION_TERMS_MAX} terms (protocol and \
                 port combinations)"
            );
            r.error(at, message, "use fewer terms, for example by merging port ranges".to_string());
            break;
        }
        terms_left -= term_count;
        timeouts.extend(rule.session_ttl);
        if timeouts.len() > DISTINCT_SESSION_TTLS_MAX {
            let message = format!(
                "the rules have more than {DISTINCT_SESSION_TTLS_MAX} different `session_ttl` values"
            );
            r.error_unless_committed(
                at,
                message,
                "round the values so that rules share timeouts".to_string(),
            );
            timeouts.clear();
        }
        rules.push(rule);
    }
    rules
}

fn parse_rule<'t>(
    start: usize,
    table: &'t DeTable<'t>,
    objects: &mut PolicyObjects<'_>,
    name_offsets: &mut BTreeMap<(String, String, Arc<str>), usize>,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Rule> {
    let section = TomlSection::open(table, start, table_label("rule", table), RULE_KEYS, r);
    let name = section.name(r);
    let from = objects.parse_zone(&section, "from", r);
    let to = objects.parse_zone(&section, "to", r);
    if let (Some((at, name)), Some((from, _)), Some((to, _))) = (&name, &from, &to) {
        let key = (from.to_string(), to.to_string(), name.clone());
        if let Some(first_offset) = name_offsets.get(&key) {
            let (line, _) = r.line_starts.line_and_column(*first_offset);
            let message = format!("rule `{name}` from `{from}` to `{to}` is already defined on line {line}");
            r.error(
                *at,
                message,
                "rename one of the rules: a rule name must be unique within its zone pair".to_string(),
            );
        }
        name_offsets.entry(key).or_insert(*at);
    }
    let source = objects.parse_source_or_destination(&section, "source", r);
    let destination = objects.parse_source_or_destination(&section, "destination", r);
    let application = objects.parse_applications(&section, r);
    let action = parse_action(&section, r);
    let session_ttl = section.ttl("session_ttl", r);
    let is_logging_enabled = section.boolean("log", r).unwrap_or(false);
    let tcp_rst = parse_tcp_rst(&section, action, r);
    let skips_tcp_checks = !parse_tcp_checks(&section, action, r);
    let (replicate_sessions, setup_ack) = replication::parse_rule_replication(&section, action, r);
    let may_use_session_reserve = limits::parse_rule_critical_flag(&section, action, r);
    let limit: RuleLimit = limits::parse_rule_limit(&section, action, objects.limit_index_by_name, r);
    let matches_only_dnat_flows = section.boolean("translated", r).unwrap_or(false);
    let timing = schedules::parse_rule_timing(&section, action, objects.schedule_index_by_name, r);
    let enabled = section.boolean("enabled", r).unwrap_or(true);
    let description = section.description(r);
    let line = r.line_starts.line_and_column(start).0;
    let ((source, listed_source), (destination, listed_destination)) = source.zip(destination)?;
    Some(Rule {
        name: name?.1,
        from: from?.1,
        to: to?.1,
        source,
        destination,
        list_conditions: [listed_source, listed_destination],
        application: application?,
        action: action?,
        session_ttl,
        is_logging_enabled,
        tcp_rst,
        skips_tcp_checks,
        replicate_sessions,
        setup_ack,
        may_use_session_reserve,
        limit,
        matches_only_dnat_flows,
        timing,
        enabled,
        description,
        line,
        text_offset: start,
    })
}

/// Parses `tcp_rst` (J7), which is valid only in permit rules: `reject` already sends a reply, and `deny` is
/// silent.
fn parse_tcp_rst(section: &TomlSection<'_>, action: Option<Action>, r: &mut DiagnosticCollector<'_>) -> bool {
    let enabled = section.boolean("tcp_rst", r).unwrap_or(false);
    if let (true, Some(Action::Deny | Action::Reject), Some(value)) =
        (enabled, action, section.get("tcp_rst"))
    {
        let message =
            format!("`tcp_rst` in {} is only valid with action = \"permit\"", section.diagnostic_label);
        r.error(
            start_offset(value),
            message,
            "remove `tcp_rst`: action = \"reject\" already sends a TCP reset or an ICMP error, and \
             \"deny\" never replies"
                .to_string(),
        );
    }
    enabled
}

/// Parses `tcp_checks`, which only a permit rule can turn off.
fn parse_tcp_checks(
    section: &TomlSection<'_>,
    action: Option<Action>,
    r: &mut DiagnosticCollector<'_>,
) -> bool {
    let enabled: bool = section.boolean("tcp_checks", r).unwrap_or(true);
    if let (false, Some(Action::Deny | Action::Reject), Some(value)) =
        (enabled, action, section.get("tcp_checks"))
    {
        let message =
            format!("`tcp_checks` in {} is only valid with action = \"permit\"", section.diagnostic_label);
        r.error(start_offset(value), message, "remove `tcp_checks`".to_string());
    }
    enabled
}

fn parse_action(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<Action> {
    section.require("action", "add action = \"permit\", \"deny\" or \"reject\"", r)?;
    let (at, text) = section.string_with_offset("action", r)?;
    match text {
        "permit" => return Some(Action::Permit),
        "deny" => return Some(Action::Deny),
        "reject" => return Some(Action::Reject),
        _ => {}
    }
    let help = match text.to_ascii_lowercase().as_str() {
        "allow" | "accept" | "pass" => "write \"permit\"".to_string(),
        "drop" | "discard" | "block" => {
            "write \"deny\" (drop silently) or \"reject\" (drop and notify the sender)".to_string()
        }
        _ => match closest_name_with_budget(
            text,
            ["permit", "deny", "reject"],
            &mut r.suggestion_comparisons_left,
        ) {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None => "an action is \"permit\", \"deny\" or \"reject\"".to_string(),
        },
    };
    r.error(at, format!("{} is not an action", quote_for_message(text)), help);
    None
}

fn require_address_strings<'t>(
    section: &TomlSection<'t>,
    key: &str,
    r: &mut DiagnosticCollector<'_>,
) -> Option<Vec<(usize, &'t str)>> {
    section.require(key, &format!("add {key} = [\"any\"], or list the addresses to match"), r)?;
    section.strings(key, r)
}

impl PolicyObjects<'_> {
    /// Returns the number of terms that an application adds to a rule.
    fn term_count(&self, application: ApplicationRef) -> usize {
        match application {
            ApplicationRef::Any => 1,
            ApplicationRef::Predefined(i) => PREDEFINED_APPLICATIONS[usize::from(i)].terms.len(),
            ApplicationRef::Custom(i) => {
                self.term_counts_by_application.get(usize::from(i)).copied().unwrap_or(0)
            }
        }
    }

    pub(crate) fn parse_zone<'t>(
        &self,
        section: &TomlSection<'t>,
        key: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<(&'t str, ZoneRef)> {
        section.require(key, &format!("add {key} = \"...\", the name of a zone, or \"any\""), r)?;
        let (at, name) = section.string_with_offset(key, r)?;
        if name == "any" {
            return Some((name, ZoneRef::Any));
        }
        match self.zone_index_by_name.get(name) {
            Some(index) => Some((name, ZoneRef::Zone(*index as u16))),
            None => {
                let known = self.zone_index_by_name.keys().map(|k| &**k).chain(["any"]);
                let guess = closest_name_with_budget(name, known, &mut r.suggestion_comparisons_left);
                let help = match guess {
                    Some(guess) => format!("did you mean \"{guess}\"?"),
                    None if name == tidegate_rules::TUNNEL_ZONE => {
                        format!("declare it: [[zone]] name = {name:?}")
                    }
                    None => format!("declare it: [[zone]] name = {name:?}, services = []"),
                };
                r.report_missing_if_fully_parsed(
                    at,
                    format!("there is no zone {}", quote_for_message(name)),
                    help,
                );
                None
            }
        }
    }

    /// Parses a rule's `source` or `destination`, and returns the addresses for the rule lookup. If the key
    /// refers to address lists and does not contain `any`, an `AddressListCondition` is returned as well. The
    /// lookup then matches any address, and the `AddressListCondition` is checked afterwards.
    fn parse_source_or_destination(
        &mut self,
        section: &TomlSection<'_>,
        key: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<(Vec<AddressRef>, Option<AddressListCondition>)> {
        let (mut texts, mut list_indices) = (require_address_strings(section, key, r)?, Vec::new());
        texts.retain(|(_, text)| {
            self.address_list_index_by_name.get(*text).map(|index| list_indices.push(*index)).is_none()
        });
        let non_list_addresses = self.resolve_addresses(section, key, texts, r)?;
        Some(match list_indices.is_empty() || non_list_addresses.contains(&AddressRef::Any) {
            true => (non_list_addresses, None),
            false => (vec![AddressRef::Any], Some(AddressListCondition { list_indices, non_list_addresses })),
        })
    }

    pub(crate) fn parse_addresses(
        &mut self,
        section: &TomlSection<'_>,
        key: &str,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<Vec<AddressRef>> {
        self.resolve_addresses(section, key, require_address_strings(section, key, r)?, r)
    }

    fn resolve_addresses(
        &mut self,
        section: &TomlSection<'_>,
        key: &str,
        texts: Vec<(usize, &str)>,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<Vec<AddressRef>> {
        let count = texts.len();
        let mut found = Vec::with_capacity(count);
        let mut seen = BTreeSet::new();
        let any_offset = texts.iter().find(|(_, text)| *text == "any").map(|(at, _)| *at);
        for (at, text) in texts {
            let Some(address) = self.resolve_address(text, at, r) else { continue };
            if !seen.insert(address) {
                r.warn(
                    at,
                    format!(
                        "{} is listed twice in `{key}` of {}",
                        quote_for_message(text),
                        section.diagnostic_label
                    ),
                    None,
                );
            }
            found.push(address);
        }
        if let Some(at) = any_offset.filter(|_| count > 1) {
            let message =
                format!("`any` in `{key}` of {} makes the other entries redundant", section.diagnostic_label);
            r.warn(at, message, format!("write {key} = [\"any\"]"));
        }
        (found.len() == count).then_some(found)
    }

    fn resolve_address(
        &mut self,
        text: &str,
        at: usize,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<AddressRef> {
        if text == "any" {
            return Some(AddressRef::Any);
        }
        if looks_like_address(text) {
            if !consume_prefix_budget(&mut self.remaining_prefix_budget, at, r) {
                return None;
            }
            return parse_prefix(text, at, r).map(AddressRef::Prefix);
        }
        if let Some(index) = self.address_set_index_by_name.get(text) {
            return Some(AddressRef::Set(*index));
        }
        if self.address_list_index_by_name.contains_key(text) {
            let message = format!(
                "{} is an [[address_list]], which changes at run time and can only be used in a [[rule]]",
                quote_for_message(text)
            );
            r.error(
                at,
                message,
                "replace it with a prefix, or with the name of an [[address_set]] (a fixed set of prefixes)"
                    .to_string(),
            );
            return None;
        }
        if let Some(help) = suggest_address_fix(text) {
            r.error(at, format!("{} is not an address or a prefix", quote_for_message(text)), help);
            return None;
        }
        let known = self
            .address_set_index_by_name
            .keys()
            .chain(self.address_list_index_by_name.keys())
            .map(|k| &**k)
            .chain(["any"]);
        let help = match closest_name_with_budget(text, known, &mut r.suggestion_comparisons_left) {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None => "define an [[address_set]] with this name, or write a prefix".to_string(),
        };
        r.report_missing_if_fully_parsed(
            at,
            format!("there is no address set {}", quote_for_message(text)),
            help,
        );
        None
    }

    fn parse_applications(
        &self,
        section: &TomlSection<'_>,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<Vec<ApplicationRef>> {
        section.require(
            "application",
            "add application = [\"any\"], or list the applications to match",
            r,
        )?;
        let texts = section.strings("application", r)?;
        let count = texts.len();
        if let Some((at, _)) = texts.get(APPLICATIONS_PER_RULE_MAX) {
            let message = format!(
                "{} has more than {APPLICATIONS_PER_RULE_MAX} applications",
                section.diagnostic_label
            );
            r.error(
                *at,
                message,
                "combine the applications into one [[application]] with several [[application.term]] \
                 entries"
                    .to_string(),
            );
            return None;
        }
        let mut found = Vec::with_capacity(count);
        let mut seen = BTreeSet::new();
        for (at, text) in texts {
            let Some(application) = self.resolve_application(text, at, r) else { continue };
            if !seen.insert(application) {
                let message = format!(
                    "{} is listed twice in `application` of {}",
                    quote_for_message(text),
                    section.diagnostic_label
                );
                r.warn(at, message, None);
            } else if found.contains(&ApplicationRef::Any) {
                let message = format!(
                    "{} comes after `any` in the `application` list of {}. The first match wins, so the \
                     timeout and other settings of this application are ignored",
                    quote_for_message(text),
                    section.diagnostic_label
                );
                r.warn(at, message, "put `any` last in the list".to_string());
            }
            found.push(application);
        }
        (found.len() == count).then_some(found)
    }

    pub(crate) fn resolve_application(
        &self,
        text: &str,
        at: usize,
        r: &mut DiagnosticCollector<'_>,
    ) -> Option<ApplicationRef> {
        if text == "any" {
            return Some(ApplicationRef::Any);
        }
        if let Some(index) = self.application_index_by_name.get(text) {
            return Some(ApplicationRef::Custom(*index as u16));
        }
        if let Some(index) = predefined::find_by_name_or_alias(text) {
            return Some(ApplicationRef::Predefined(index));
        }
        let predefined = PREDEFINED_APPLICATIONS.iter().map(|p| p.name);
        let known = self.application_index_by_name.keys().map(|k| &**k).chain(predefined).chain(["any"]);
        let help = match closest_name_with_budget(text, known, &mut r.suggestion_comparisons_left) {
            Some(guess) => format!("did you mean \"{guess}\"?"),
            None => "declare it as [[application]]".to_string(),
        };
        r.report_missing_if_fully_parsed(
            at,
            format!("there is no application {}", quote_for_message(text)),
            help,
        );
        None
    }
}
