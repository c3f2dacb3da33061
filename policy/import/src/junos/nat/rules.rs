//! Reads the NAT rules of all rule sets and their match criteria, in Junos evaluation order.

use super::super::super::draft::{DraftPolicy, DraftTerm};
use super::super::applications::ApplicationResolver;
use super::super::interfaces::{DEFAULT_ROUTING_INSTANCE, LogicalInterfaces, with_default_unit_number};
use super::super::policies::{HOST_TRAFFIC_SKIP_REASON, HOST_ZONE, RuleWriter};
use super::super::terms;
use super::super::tree::StatementId;
use super::SkipReason;
use super::flows::{NatAddresses, NatMatch, NatService, PROTOCOLS_WITH_PORTS};
use super::values::{self, PortRange};
use std::collections::{BTreeMap, BTreeSet};

/// The context types of a rule set, in order of precedence.
const CONTEXT_TYPES_BY_PRECEDENCE: [&str; 3] = ["interface", "zone", "routing-instance"];
const MATCH_FIELDS: [&str; 8] = [
    "source-address",
    "source-address-name",
    "destination-address",
    "destination-address-name",
    "source-port",
    "destination-port",
    "protocol",
    "application",
];

/// The three hierarchies of `security nat` that contain rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NatKind {
    Static,
    Destination,
    Source,
}

/// A Junos NAT rule.
#[derive(Clone, Debug)]
pub(super) struct NatRule {
    pub(super) id: StatementId,
    pub(super) kind: NatKind,
    pub(super) name: String,
    /// Identifies the rule in the import summary.
    pub(super) summary_label: String,
    /// The flows that the rule matches, or a superset of them.
    pub(super) matched_flows: NatMatch,
    /// The reason why `flows` may be a superset. `None` if it is exact.
    pub(super) inexact_match_reason: Option<SkipReason>,
    /// The statement under `then source-nat`, `then destination-nat` or `then static-nat`.
    pub(super) action: Result<StatementId, SkipReason>,
}

/// The `from` or `to` context of a rule set.
struct RuleSetContext {
    /// Index into [`CONTEXT_TYPES_BY_PRECEDENCE`].
    precedence_index: usize,
    zones: Vec<String>,
    inexact_match_reason: Option<SkipReason>,
}

struct NatRuleReader<'writer, 'tree, 'text, 'draft> {
    rule_writer: &'writer mut RuleWriter<'tree, 'text, 'draft>,
    logical_interfaces: &'writer LogicalInterfaces<'tree>,
    /// A separate resolver whose output is discarded. NAT tables list protocols and ports directly, so they
    /// need no applications.
    applications: ApplicationResolver<'tree, 'text>,
}

/// Returns the static, destination and source NAT rules, in that order.
pub(super) fn read_nat_rules<'tree>(
    rule_writer: &mut RuleWriter<'tree, '_, '_>,
    root: StatementId,
    nat_node: StatementId,
    logical_interfaces: &LogicalInterfaces<'tree>,
) -> [Vec<NatRule>; 3] {
    let applications = ApplicationResolver::new(rule_writer.tree, root, false, &mut DraftPolicy::default());
    let mut reader = NatRuleReader { rule_writer, logical_interfaces, applications };
    [NatKind::Static, NatKind::Destination, NatKind::Source].map(|kind| reader.read_rules(nat_node, kind))
}

impl NatKind {
    pub(super) fn keyword(self) -> &'static str {
        match self {
            NatKind::Static => "static",
            NatKind::Destination => "destination",
            NatKind::Source => "source",
        }
    }
}

impl NatRule {
    /// Returns the rule's action. Fails if the action is missing or unsupported, or if NAT tables cannot
    /// match exactly the same flows.
    pub(super) fn action_if_match_is_exact(&self) -> Result<StatementId, SkipReason> {
        self.inexact_match_reason.clone().map_or(self.action.clone(), Err)
    }
}

impl NatRuleReader<'_, '_, '_, '_> {
    fn read_rules(&mut self, nat_node: StatementId, kind: NatKind) -> Vec<NatRule> {
        let tree = self.rule_writer.tree;
        let mut ranked = Vec::new();
        for rule_set in tree.statements_at(nat_node, &[kind.keyword(), "rule-set"]) {
            let from = self.read_rule_set_context(rule_set, "from");
            let to = match kind {
                NatKind::Source => self.read_rule_set_context(rule_set, "to"),
                _ => RuleSetContext::any_zone(
                    tree.find_active_path(rule_set, &["to"])
                        .map(|_| "`to` is valid only in a source NAT rule set".to_owned()),
                ),
            };
            if from.zones.is_empty() || to.zones.is_empty() {
                self.rule_writer
                    .pending_import_statuses
                    .push((rule_set, HOST_TRAFFIC_SKIP_REASON.to_owned()));
                continue;
            }
            for rule in tree.statements_at(rule_set, &["rule"]) {
                from.zones
                    .iter()
                    .chain(&to.zones)
                    .for_each(|zone| drop(self.rule_writer.get_or_create_zone(zone)));
                ranked.push((
                    (to.precedence_index, from.precedence_index),
                    self.read_rule(rule, kind, &from, &to),
                ));
            }
        }
        ranked.sort_by_key(|(precedence, _)| *precedence);
        ranked.into_iter().map(|(_, rule)| rule).collect()
    }

    fn read_rule_set_context(&self, rule_set: StatementId, side: &str) -> RuleSetContext {
        let tree = self.rule_writer.tree;
        let statements: Vec<StatementId> = tree.statements_at(rule_set, &[side]).collect();
        let names: Vec<&str> = statements
            .iter()
            .flat_map(|statement| tree.statements_at(*statement, &[]))
            .map(|id| tree.word(id))
            .collect();
        let precedence = match statements[..] {
            [statement] if !names.is_empty() => {
                CONTEXT_TYPES_BY_PRECEDENCE.iter().position(|known| *known == tree.word(statement))
            }
            _ => None,
        };
        let Some(precedence_index) = precedence else {
            return RuleSetContext::any_zone(Some(format!(
                "`{side}` in the rule set does not specify zones or interfaces"
            )));
        };
        let found = match CONTEXT_TYPES_BY_PRECEDENCE[precedence_index] {
            "interface" => self.zones_of_interfaces(&names),
            "zone" => {
                Ok((names.into_iter().filter(|zone| *zone != HOST_ZONE).map(str::to_owned).collect(), None))
            }
            _ => self.zones_of_instances(&names).map(|zones| (zones, None)),
        };
        match found {
            Ok((zones, inexact_match_reason)) => {
                RuleSetContext { precedence_index, zones, inexact_match_reason }
            }
            Err(reason) => RuleSetContext { precedence_index, ..RuleSetContext::any_zone(Some(reason)) },
        }
    }

    /// Returns the zones of the interfaces, and a reason if those zones also contain other interfaces.
    fn zones_of_interfaces(&self, names: &[&str]) -> Result<(Vec<String>, Option<SkipReason>), SkipReason> {
        let zone = |name: &&str| {
            self.logical_interfaces
                .zone_of(name)
                .ok_or(format!("the rule set matches on interface {name}, which is not in a zone"))
        };
        let zones = names.iter().map(zone).collect::<Result<BTreeSet<_>, _>>()?;
        let listed: BTreeSet<String> = names.iter().map(|name| with_default_unit_number(name)).collect();
        let partial_zone = zones
            .iter()
            .find(|zone| self.logical_interfaces.in_zone(zone).any(|(name, _)| !listed.contains(name)));
        let inexact_reason = partial_zone.map(|zone| {
            format!(
                "the rule set covers only some interfaces of zone {zone}, but Tidegate NAT rules can match \
                 only whole zones"
            )
        });
        Ok((zones.into_iter().map(str::to_owned).collect(), inexact_reason))
    }

    fn zones_of_instances(&self, names: &[&str]) -> Result<Vec<String>, SkipReason> {
        let mut zones = BTreeSet::new();
        for name in names {
            let before = zones.len();
            zones.extend(self.logical_interfaces.zones_in_instance(name));
            if zones.len() == before {
                return Err(format!(
                    "the rule set matches on routing instance {name}, but none of that \
                    instance's interfaces is in a zone"
                ));
            }
        }
        // The instance covers all zones, so one table for `any` suffices.
        if names == [DEFAULT_ROUTING_INSTANCE]
            && self.rule_writer.zone_names_by_junos_name.keys().all(|zone| zones.contains(zone.as_str()))
        {
            return Ok(vec!["any".to_owned()]);
        }
        Ok(zones.into_iter().map(str::to_owned).collect())
    }

    fn read_rule(
        &mut self,
        id: StatementId,
        kind: NatKind,
        from: &RuleSetContext,
        to: &RuleSetContext,
    ) -> NatRule {
        let tree = self.rule_writer.tree;
        let mut inexact_reasons: Vec<SkipReason> =
            from.inexact_match_reason.iter().chain(&to.inexact_match_reason).cloned().collect();
        let parts = tree.statements_at(id, &[]).map(|part| tree.word(part));
        let unknown = parts.filter(|part| !["match", "then", "description"].contains(part));
        inexact_reasons
            .extend(unknown.map(|part| format!("the rule contains the unknown statement `{part}`")));
        let fields = tree.statements_at(id, &["match"]).map(|field| tree.word(field));
        inexact_reasons
            .extend(fields.filter(|field| !MATCH_FIELDS.contains(field)).map(unsupported_match_reason));
        let source = condition_or_match_all(self.read_addresses(id, "source-address"), &mut inexact_reasons);
        let destination =
            condition_or_match_all(self.read_addresses(id, "destination-address"), &mut inexact_reasons);
        if destination.is_none() && kind != NatKind::Source {
            inexact_reasons.push("it has no `destination-address`".to_owned());
        }
        let services = self.read_services(id, &mut inexact_reasons);
        if !self.read_ports(id, "source-port").is_ok_and(|ports| ports.is_empty()) {
            inexact_reasons.push(unsupported_match_reason("source-port"));
        }
        if kind == NatKind::Source && !services.is_empty() {
            inexact_reasons.push(unsupported_match_reason("protocol, port or application"));
        }
        let [source_addresses, destination_addresses] =
            [source, destination].map(|side| side.unwrap_or_else(NatAddresses::any));
        let name = tree.word(id).to_owned();
        let summary_label = match kind {
            NatKind::Source => format!("{name} ({} to {})", from.zones.join(" and "), to.zones.join(" and ")),
            _ => format!("{name} (from {})", from.zones.join(" and ")),
        };
        let matched_flows = NatMatch {
            from_zones: from.zones.clone(),
            to_zones: to.zones.clone(),
            source_addresses,
            destination_addresses,
            services,
        };
        NatRule {
            id,
            kind,
            name,
            summary_label,
            matched_flows,
            inexact_match_reason: inexact_reasons.into_iter().next(),
            action: self.read_action(id, kind),
        }
    }

    fn read_action(&self, rule: StatementId, kind: NatKind) -> Result<StatementId, SkipReason> {
        let tree = self.rule_writer.tree;
        let action_keyword = format!("{}-nat", kind.keyword());
        let is_known = |id: &StatementId| {
            [action_keyword.as_str(), "rule-session-count-alarm"].contains(&tree.word(*id))
        };
        let mut actions = tree.statements_at(rule, &["then", &action_keyword]);
        let action = actions.next().ok_or(format!("the rule has no `then {action_keyword}`"))?;
        match tree.statements_at(rule, &["then"]).find(|id| !is_known(id)).or(actions.next()) {
            Some(other) => Err(format!("`{}` is not supported", tree.word(other))),
            None => Ok(action),
        }
    }

    /// Resolves the source or destination addresses of a rule. Returns `None` if the rule does not match on
    /// that field.
    fn read_addresses(&mut self, rule: StatementId, field: &str) -> Result<Option<NatAddresses>, SkipReason> {
        let tree = self.rule_writer.tree;
        let mut nets = Vec::new();
        for text in tree.statements_at(rule, &["match", field]).map(|id| tree.word(id)) {
            nets.push(crate::prefixes::parse_prefix(text).ok_or(format!("{text} is not a valid prefix"))?);
        }
        let names = tree.find_active_path(rule, &["match", &format!("{field}-name")]);
        let names = names.filter(|names| tree.statements_at(*names, &[]).next().is_some());
        let Some(list) = names else {
            return Ok((!nets.is_empty()).then(|| NatAddresses::from_prefixes(&nets)));
        };
        let address_name_list_node = names.filter(|_| nets.is_empty());
        for name in tree.statements_at(list, &[]) {
            nets.extend(self.rule_writer.address_books.exact_prefixes(tree.word(name))?);
        }
        Ok(Some(NatAddresses { address_name_list_node, ..NatAddresses::from_prefixes(&nets) }))
    }

    /// Returns the port ranges of a match field. An empty list matches all ports.
    fn read_ports(&self, rule: StatementId, field: &str) -> Result<Vec<PortRange>, SkipReason> {
        let tree = self.rule_writer.tree;
        let words = tree
            .find_active_path(rule, &["match", field])
            .map(|id| values::descendant_words(tree, id))
            .unwrap_or_default();
        let ports =
            values::parse_port_ranges(&words).ok_or(format!("cannot parse `{field} {}`", words.join(" ")))?;
        Ok(if field == "source-port" && ports.iter().any(|ports| is_all_ports(*ports)) {
            Vec::new()
        } else {
            ports
        })
    }

    fn read_services(&mut self, rule: StatementId, inexact_reasons: &mut Vec<SkipReason>) -> Vec<NatService> {
        let tree = self.rule_writer.tree;
        let protocol = |id: StatementId| {
            let number = terms::parse_protocol(tree.word(id)).and_then(|number| u8::try_from(number).ok());
            number.ok_or(format!("unknown protocol {}", tree.word(id)))
        };
        let protocols: Vec<u8> = condition_or_match_all(
            tree.statements_at(rule, &["match", "protocol"]).map(protocol).collect(),
            inexact_reasons,
        );
        let ports = condition_or_match_all(self.read_ports(rule, "destination-port"), inexact_reasons);
        let names: Vec<&str> =
            tree.statements_at(rule, &["match", "application"]).map(|id| tree.word(id)).collect();
        let has_applications = !names.is_empty() && !names.contains(&"any");
        if protocols.is_empty() && ports.is_empty() {
            let terms = if has_applications {
                condition_or_match_all(self.applications.fully_supported_terms(&names), inexact_reasons)
            } else {
                Vec::new()
            };
            return services_from_terms(&terms, inexact_reasons);
        }
        if has_applications {
            inexact_reasons.push(unsupported_match_reason("both an application and a protocol or port"));
        }
        if !ports.is_empty() && !protocols.iter().all(|protocol| PROTOCOLS_WITH_PORTS.contains(protocol)) {
            inexact_reasons.push(
                "it has a port number, but Tidegate NAT supports ports only for TCP and UDP".to_owned(),
            );
            return vec![NatService { protocols, ports: Vec::new() }];
        }
        vec![NatService {
            protocols: if protocols.is_empty() { PROTOCOLS_WITH_PORTS.to_vec() } else { protocols },
            ports,
        }]
    }
}

impl RuleSetContext {
    /// Returns a context that matches all zones. It has the highest precedence, because an unrecognized
    /// context may take precedence over all others.
    fn any_zone(inexact_match_reason: Option<SkipReason>) -> Self {
        RuleSetContext { precedence_index: 0, zones: vec!["any".to_owned()], inexact_match_reason }
    }
}

/// Converts application terms to services, grouping protocols that have the same ports.
fn services_from_terms(terms: &[DraftTerm], inexact_reasons: &mut Vec<SkipReason>) -> Vec<NatService> {
    let parse_range = |text: &String| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some((first.parse().ok()?, last.parse().ok()?)).filter(|ports| !is_all_ports(*ports))
    };
    // `None` means all ports.
    let mut by_protocol: BTreeMap<u8, BTreeSet<Option<PortRange>>> = BTreeMap::new();
    for term in terms {
        let protocol = u8::try_from(term.protocol).unwrap_or(u8::MAX);
        let configured = term.destination_port.as_ref().and_then(parse_range);
        let ports = configured.filter(|_| PROTOCOLS_WITH_PORTS.contains(&protocol));
        if term.source_port.as_ref().and_then(parse_range).is_some() {
            inexact_reasons.push(unsupported_match_reason("source-port"));
        } else if term.icmp_type.is_some() || ports != configured {
            inexact_reasons.push(unsupported_match_reason("ICMP types or SCTP ports"));
        }
        by_protocol.entry(protocol).or_default().insert(ports);
    }
    let mut by_ports: BTreeMap<Vec<PortRange>, Vec<u8>> = BTreeMap::new();
    for (protocol, ports) in by_protocol {
        by_ports
            .entry(ports.into_iter().collect::<Option<_>>().unwrap_or_default())
            .or_default()
            .push(protocol);
    }
    by_ports.into_iter().map(|(ports, protocols)| NatService { protocols, ports }).collect()
}

/// Returns true if the range covers all ports. Port 0 is ignored because no flow uses it.
fn is_all_ports((first, last): PortRange) -> bool {
    first <= 1 && last == u16::MAX
}

/// Returns the parsed match condition. On an error, appends the reason to `inexact_reasons` and returns the
/// default, which matches everything.
fn condition_or_match_all<T: Default>(
    parsed: Result<T, SkipReason>,
    inexact_reasons: &mut Vec<SkipReason>,
) -> T {
    parsed.unwrap_or_else(|reason| {
        inexact_reasons.push(reason);
        T::default()
    })
}

fn unsupported_match_reason(field: &str) -> SkipReason {
    format!("Tidegate cannot match on {field} in this kind of NAT rule")
}
