//! Checks every statement of the configuration against the tables in `dispositions`.
//!
//! A statement that is not listed there becomes a [`Restriction`], so that none is silently ignored.

use super::super::report::{BANDWIDTH_ADVICE, ImportReport, TrafficEffect};
use super::discard_filters::DiscardFilter;
use super::dispositions::StatementDisposition::{
    self, Block, Definitions, Filter, HandledElsewhere, Harmless, Interfaces, LimitsBandwidth, MayDeny,
    Named, NotImported, Units, Zones,
};
use super::dispositions::{
    DispositionTable, INTERFACE_DISPOSITIONS, NO_EFFECT_ON_PERMITTED_TRAFFIC, PER_NODE_SETTING, TOP_LEVEL,
};
use super::filters::{self, FilterEffect};
use super::interfaces::{LogicalInterfaces, is_loopback_or_management};
use super::policies::HOST_ZONE;
use super::restrictions::Restriction;
use super::tree::{ConfigTree, StatementId};
use std::collections::BTreeSet;

/// Statements with which an interface carries the traffic of other interfaces, and so of unknown zones.
const LOWER_LAYER_KEYWORDS: [&str; 4] = ["ethernet-switching", "bridge", "redundant-parent", "802.3ad"];

/// The traffic that the statements of a hierarchy can affect.
enum Scope<'a> {
    Everything,
    /// The traffic of these zones. The set is empty if the statements affect no traffic by themselves.
    Zones(BTreeSet<&'a str>),
    /// Traffic to the firewall itself, from any zone.
    Firewall,
}

/// The result of checking all statements.
#[derive(Default)]
pub(super) struct StatementAudit {
    /// The statements that are not imported, each with the reason.
    pub(super) skipped_statements: Vec<(StatementId, String)>,
    pub(super) restrictions: Vec<Restriction>,
    pub(super) discard_filters: Vec<DiscardFilter>,
    /// The paths of the unknown statements that may deny traffic, including those declared harmless.
    pub(super) unknown_statements: BTreeSet<String>,
}

/// Walks the configuration and collects the statements that are not imported.
struct StatementAuditor<'a, 't, 'r> {
    tree: &'a ConfigTree<'t>,
    root: StatementId,
    units: &'a LogicalInterfaces<'a>,
    converted_statements: &'a BTreeSet<StatementId>,
    harmless_statements: &'a [String],
    report: &'r mut ImportReport,
    audit: StatementAudit,
}

/// Reports statements that affect traffic but are not imported, except for `converted_statements`. The caller
/// must give the returned restrictions their closed outcome.
pub(super) fn audit_statements(
    tree: &ConfigTree<'_>,
    root: StatementId,
    units: &LogicalInterfaces<'_>,
    converted_statements: &BTreeSet<StatementId>,
    harmless_statements: &[String],
    report: &mut ImportReport,
) -> StatementAudit {
    let mut auditor: StatementAuditor<'_, '_, '_> = StatementAuditor {
        tree,
        root,
        units,
        converted_statements,
        harmless_statements,
        report,
        audit: StatementAudit::default(),
    };
    auditor.audit_block(root, TOP_LEVEL, &Scope::Everything);
    for zone in tree.statements_at(root, &["security", "zones", "security-zone"]) {
        if let Some(id) = tree.find_active_path(zone, &["interfaces"]) {
            auditor
                .skip(id, "interfaces are assigned to zones in each node's configuration, not in the policy");
        }
    }
    auditor.audit
}

impl StatementAuditor<'_, '_, '_> {
    fn audit_block(&mut self, block: StatementId, statements: DispositionTable, scope: &Scope<'_>) {
        let tree: &ConfigTree<'_> = self.tree;
        for id in tree.statements_at(block, &[]) {
            let word: &str = tree.word(id);
            match statements
                .iter()
                .find(|(keywords, _)| *keywords == "*" || keywords.split(' ').any(|keyword| keyword == word))
            {
                Some((_, disposition)) => self.audit_statement(id, *disposition, scope),
                None => self.audit_unknown_statement(block, id, scope),
            }
        }
    }

    fn audit_unknown_statement(&mut self, block: StatementId, id: StatementId, scope: &Scope<'_>) {
        let tree = self.tree;
        if !matches!(scope, Scope::Zones(zones) if zones.is_empty()) {
            let path = tree.path(id);
            let is_harmless = self.harmless_statements.contains(&path);
            self.audit.unknown_statements.insert(path);
            if is_harmless {
                return self.skip(id, "the statement was declared harmless with `--harmless`");
            }
        }
        let word = tree.word(id);
        let description = match tree.word(block) {
            "" => format!("the unknown statement `{word}`"),
            parent => format!("the unknown statement `{word}` under `{parent}`"),
        };
        self.restrict(id, &format!("unknown-{word}"), &description, None, scope);
    }

    fn audit_statement(&mut self, id: StatementId, disposition: StatementDisposition, scope: &Scope<'_>) {
        let tree: &ConfigTree<'_> = self.tree;
        match disposition {
            HandledElsewhere => {}
            Harmless(reason) => self.skip(id, reason),
            NotImported(_) if self.converted_statements.contains(&id) => self.skip(id, ""),
            NotImported(message) => self.report_not_imported(id, message),
            LimitsBandwidth(message) => {
                self.report_not_imported(id, &format!("{message}. {BANDWIDTH_ADVICE}"))
            }
            MayDeny(rule_name, description) => self.restrict(id, rule_name, description, None, scope),
            Filter => tree.statements_at(id, &[]).for_each(|direction| self.audit_filter(direction, scope)),
            Definitions(inner) => self.audit_statement(id, *inner, &Scope::Zones(BTreeSet::new())),
            Zones(statements) => {
                for zone in tree.statements_at(id, &[]) {
                    let scope: Scope<'_> = match tree.word(zone) {
                        HOST_ZONE => Scope::Firewall,
                        name => Scope::Zones([name].into()),
                    };
                    self.audit_block(zone, statements, &scope);
                }
            }
            Interfaces => {
                self.audit_statement(id, PER_NODE_SETTING, scope);
                tree.statements_at(id, &[]).for_each(|interface| self.audit_interface(interface));
            }
            Units(statements) => {
                let units: &LogicalInterfaces<'_> = self.units;
                let interface: &str = tree.parent(id).map_or("", |interface| tree.word(interface));
                for unit in tree.statements_at(id, &[]) {
                    let zone: Option<&str> = units.zone_of(&format!("{interface}.{}", tree.word(unit)));
                    let unit_scope: Scope<'_> = Scope::Zones(zone.into_iter().collect());
                    let is_narrower: bool = matches!(scope, Scope::Zones(_));
                    self.audit_block(unit, statements, if is_narrower { &unit_scope } else { scope });
                }
            }
            Block(statements) => self.audit_block(id, statements, scope),
            Named(statements) => {
                tree.statements_at(id, &[]).for_each(|name| self.audit_block(name, statements, scope))
            }
        }
    }

    /// Audits a statement such as `input NAME` under `filter`.
    fn audit_filter(&mut self, direction: StatementId, scope: &Scope<'_>) {
        let tree: &ConfigTree<'_> = self.tree;
        if filters::has_policer(tree, self.root, direction) {
            let message: String =
                format!("the policer of a firewall filter is not imported. {BANDWIDTH_ADVICE}");
            self.report_not_imported(direction, &message);
        }
        match filters::classify(tree, self.root, direction) {
            FilterEffect::AcceptsWithAction("policer") => {}
            FilterEffect::Accepts => self.skip(direction, "the filter accepts all traffic"),
            FilterEffect::AcceptsWithAction(action) => self.report_not_imported(
                direction,
                &format!("a firewall filter accepts all traffic, but its `{action}` action is not imported"),
            ),
            FilterEffect::MayDiscard => {
                let name: &str = tree.word(tree.value_at(direction, &[]).unwrap_or(direction));
                let family: Option<&'static str> = filters::address_family(tree, direction);
                let description: String = format!("the firewall filter `{name}`");
                if let Scope::Zones(zones) = scope
                    && let [zone] = Vec::from_iter(zones)[..]
                    && let Some(filter) = DiscardFilter::read(tree, self.root, direction, zone)
                {
                    if !self.audit.discard_filters.contains(&filter) {
                        self.audit.restrictions.extend(filter.affected_services().map(|service| {
                            Restriction {
                                zone: Some((*zone).to_owned()),
                                family,
                                service: Some(service),
                                ..Restriction::on_services(
                                    tree.line(direction),
                                    format!("part of {description}"),
                                )
                            }
                        }));
                        self.audit.discard_filters.push(filter);
                    }
                    return self.skip(direction, "");
                }
                self.restrict(direction, &format!("filter-{name}"), &description, family, scope);
            }
        }
    }

    /// Records that a statement may deny any traffic of `family` within `scope`.
    fn restrict(
        &mut self,
        id: StatementId,
        rule_name: &str,
        description: &str,
        family: Option<&'static str>,
        scope: &Scope<'_>,
    ) {
        let on_firewall: Restriction =
            Restriction { family, ..Restriction::on_services(self.tree.line(id), description.to_owned()) };
        let everywhere: Restriction =
            Restriction { deny_rule_name: Some(rule_name.to_owned()), ..on_firewall.clone() };
        let message: String = format!("{description} is not imported");
        match scope {
            Scope::Everything => self.audit.restrictions.push(everywhere),
            Scope::Zones(zones) if zones.is_empty() => return self.report_not_imported(id, &message),
            Scope::Zones(zones) => self.audit.restrictions.extend(
                zones.iter().map(|zone| Restriction { zone: Some((*zone).to_owned()), ..everywhere.clone() }),
            ),
            Scope::Firewall => {
                self.audit.restrictions.push(on_firewall);
                let message: String =
                    format!("{message}; on lo0 or `{HOST_ZONE}`, it protects the device itself");
                return self.report_not_imported(id, &message);
            }
        }
        self.skip(id, &message);
    }

    /// Records why a statement is not imported. An empty reason marks it as imported.
    fn skip(&mut self, id: StatementId, reason: &str) {
        self.audit.skipped_statements.push((id, reason.to_owned()));
    }

    fn report_not_imported(&mut self, id: StatementId, message: &str) {
        self.report.add_finding(self.tree.line(id), message, TrafficEffect::NotImported, None);
        self.skip(id, message);
    }

    fn audit_interface(&mut self, id: StatementId) {
        let (tree, units): (&ConfigTree<'_>, &LogicalInterfaces<'_>) = (self.tree, self.units);
        let name: &str = tree.word(id);
        let scope: Scope<'_> = match name {
            "traceoptions" | "interface-set" => {
                return self.audit_statement(id, NO_EFFECT_ON_PERMITTED_TRAFFIC, &Scope::Everything);
            }
            // The members of an interface range are not resolved, so they may be in any zone.
            "interface-range" => {
                return self.audit_statement(id, Named(INTERFACE_DISPOSITIONS), &Scope::Everything);
            }
            "lo0" => Scope::Firewall,
            // Tidegate does not filter a management interface.
            _ if is_loopback_or_management(name) => return,
            _ if tree.contains_any_word(id, &LOWER_LAYER_KEYWORDS) => Scope::Everything,
            _ => Scope::Zones(units.units_of(name).filter_map(|(_, unit)| unit.zone).collect()),
        };
        self.audit_block(id, INTERFACE_DISPOSITIONS, &scope);
        // An interface without a zone carries no traffic, so it does not matter if it is disabled or is an
        // IPsec tunnel.
        for (unit_name, zone) in
            units.units_of(name).filter_map(|(unit_name, unit)| Some((unit_name, unit.zone?)))
        {
            let unit = tree.find_active_path(id, &["unit", &unit_name[name.len() + 1..]]).unwrap_or(id);
            if let Some(disable_node) =
                tree.find_active_path(id, &["disable"]).or(tree.find_active_path(unit, &["disable"]))
            {
                self.report_not_imported(
                    disable_node,
                    &format!(
                        "interface {unit_name} is disabled in Junos; do not configure a [[port]] for it in zone \
                         {zone}"
                    ),
                );
            } else if name == "st0" {
                self.report_not_imported(
                    unit,
                    "IPsec tunnels (st0) are not supported, but the policies of their zones are imported. \
                     Any traffic that Tidegate forwards under these policies is sent without IPsec \
                     encryption",
                );
            }
        }
    }
}
