//! Converts screens and `rpf-check` to the `limit` and `reverse_path` of zones.

use super::super::draft::{DraftLimit, DraftZone, NameAllocator};
use super::super::parse_number;
use super::super::report::TrafficEffect;
use super::interfaces::LogicalInterfaces;
use super::policies::{HOST_ZONE, RuleWriter};
use super::tree::{ConfigTree, StatementId};
use std::collections::BTreeSet;
use tidegate_rules::NAMED_LIMITS_MAX;

/// The Junos default of `limit-session source-ip-based` and `destination-ip-based`.
const DEFAULT_SESSION_LIMIT: u32 = 128;
/// The Junos default of `syn-flood attack-threshold`, in SYNs per second.
const DEFAULT_ATTACK_THRESHOLD: u32 = 200;
/// The largest session count that a `[[limit]]` accepts.
const MAX_SESSION_COUNT: u32 = 50_000_000;
/// The largest rate that a `[[limit]]` accepts.
const MAX_RATE: u32 = 100_000;
/// Screens for malformed packets that Tidegate always drops, each as its protocol and its option.
const BUILT_IN_CHECKS: [(&str, &str); 10] = [
    ("icmp", "ping-death"),
    ("ip", "bad-option"),
    ("ip", "loose-source-route-option"),
    ("ip", "source-route-option"),
    ("ip", "strict-source-route-option"),
    ("ip", "tear-drop"),
    ("tcp", "fin-no-ack"),
    ("tcp", "land"),
    ("tcp", "syn-fin"),
    ("tcp", "tcp-no-flag"),
];

/// The result of reading one screen.
#[derive(Default)]
struct Screen {
    limit: DraftLimit,
    checks_reverse_path: bool,
    /// The statements that are missing or approximate, each with the message to report.
    differences: Vec<(StatementId, String)>,
}

/// Converts the screen of each zone. Junos counts sessions per zone, so each zone gets a limit of its own.
pub(super) fn write_screens(writer: &mut RuleWriter<'_, '_, '_>, root: StatementId) {
    let tree: &ConfigTree<'_> = writer.tree;
    let mut limit_names: NameAllocator = NameAllocator::default();
    for zone in tree.statements_at(root, &["security", "zones", "security-zone"]) {
        let Some(reference) = tree.value_at(zone, &["screen"]) else { continue };
        let (zone_name, screen_name): (&str, &str) = (tree.word(zone), tree.word(reference));
        if zone_name == HOST_ZONE {
            report_difference(
                writer,
                reference,
                "screens for traffic to the firewall itself are not imported",
            );
            continue;
        }
        let Some(id) = tree.find_active_path(root, &["security", "screen", "ids-option", screen_name]) else {
            report_difference(writer, reference, &format!("screen {screen_name} is not defined in the file"));
            continue;
        };
        let Screen { mut limit, checks_reverse_path, differences } = read_screen(tree, id);
        writer.pending_import_statuses.push((id, String::new()));
        differences.iter().for_each(|(id, message)| report_difference(writer, *id, message));
        let only_alarms: bool = tree.find_active_path(id, &["alarm-without-drop"]).is_some();
        let mut limit_name: Option<String> = None;
        if limit != DraftLimit::default() {
            if writer.draft_policy.limit.len() < NAMED_LIMITS_MAX {
                limit.name = limit_names.allocate(zone_name, |name| name != "none");
                limit.log_only = only_alarms;
                limit_name = Some(limit.name.clone());
                writer.draft_policy.limit.push(limit);
            } else {
                let message: String = format!(
                    "the session limits of zone {zone_name} are not imported: a policy can have at most \
                     {NAMED_LIMITS_MAX} limits"
                );
                report_difference(writer, reference, &message);
            }
        }
        if let Some(draft_zone) = find_draft_zone(writer, zone_name) {
            draft_zone.limit = limit_name;
            if checks_reverse_path && !only_alarms {
                draft_zone.reverse_path = Some(true);
            }
        }
    }
}

/// Sets `reverse_path` in each zone whose interfaces all have a strict `rpf-check` in all their IP families.
/// Returns the converted statements.
pub(super) fn write_rpf_checks(
    writer: &mut RuleWriter<'_, '_, '_>,
    root: StatementId,
    units: &LogicalInterfaces<'_>,
) -> BTreeSet<StatementId> {
    let tree: &ConfigTree<'_> = writer.tree;
    let strict_checks = |unit_name: &str| -> Option<Vec<StatementId>> {
        let (interface, number): (&str, &str) = unit_name.rsplit_once('.')?;
        let families: StatementId =
            tree.find_active_path(root, &["interfaces", interface, "unit", number, "family"])?;
        ["inet", "inet6"]
            .into_iter()
            .filter_map(|family| tree.find_active_path(families, &[family]))
            .map(|family| {
                tree.find_active_path(family, &["rpf-check"]).filter(|id| tree.value_at(*id, &[]).is_none())
            })
            .collect()
    };
    let mut converted: BTreeSet<StatementId> = BTreeSet::new();
    for zone in tree.statements_at(root, &["security", "zones", "security-zone"]).map(|id| tree.word(id)) {
        let checks_by_unit: Option<Vec<Vec<StatementId>>> =
            units.in_zone(zone).map(|(name, _)| strict_checks(name)).collect();
        let checks_by_unit: Vec<Vec<StatementId>> = checks_by_unit.unwrap_or_default();
        let Some(first) = checks_by_unit.iter().flatten().next() else { continue };
        let Some(draft_zone) = find_draft_zone(writer, zone) else { continue };
        draft_zone.reverse_path = Some(true);
        if checks_by_unit.len() > 1 {
            let message: &str = "`rpf-check` became `reverse_path`, which compares zones instead of \
                interfaces, so a source may arrive on any interface of its zone";
            report_difference(writer, *first, message);
        }
        converted.extend(checks_by_unit.into_iter().flatten());
    }
    converted
}

fn find_draft_zone<'w>(
    writer: &'w mut RuleWriter<'_, '_, '_>,
    junos_name: &str,
) -> Option<&'w mut DraftZone> {
    let name: String = writer.get_or_create_zone(junos_name);
    writer.draft_policy.zones.iter_mut().find(|zone| zone.name == name)
}

fn report_difference(writer: &mut RuleWriter<'_, '_, '_>, id: StatementId, message: &str) {
    writer.report.add_finding(writer.tree.line(id), message, TrafficEffect::NotImported, None);
    writer.pending_import_statuses.push((id, message.to_owned()));
}

fn read_screen(tree: &ConfigTree<'_>, id: StatementId) -> Screen {
    let mut screen: Screen = Screen::default();
    for section in tree.statements_at(id, &[]) {
        match tree.word(section) {
            "description" | "alarm-without-drop" => {}
            "icmp" | "ip" | "tcp" | "udp" | "limit-session" => {
                tree.statements_at(section, &[]).for_each(|option| screen.read_option(tree, section, option));
            }
            _ => screen.add_missing(tree, section),
        }
    }
    screen
}

impl Screen {
    fn read_option(&mut self, tree: &ConfigTree<'_>, section: StatementId, option: StatementId) {
        let is_flag: bool = tree.value_at(option, &[]).is_none();
        match (tree.word(section), tree.word(option)) {
            ("limit-session", "source-ip-based") => {
                self.limit.sessions_per_source = self.read_count(tree, option, DEFAULT_SESSION_LIMIT);
            }
            ("limit-session", "destination-ip-based") => {
                self.limit.sessions_per_destination = self.read_count(tree, option, DEFAULT_SESSION_LIMIT);
            }
            ("tcp", "syn-flood") => self.read_syn_flood(tree, option),
            ("ip", "spoofing") if is_flag => self.checks_reverse_path = true,
            check if is_flag && BUILT_IN_CHECKS.contains(&check) => {}
            _ => self.add_missing(tree, option),
        }
    }

    fn read_syn_flood(&mut self, tree: &ConfigTree<'_>, id: StatementId) {
        self.limit.syn_flood = Some(DEFAULT_ATTACK_THRESHOLD);
        let message: &str = "screen `syn-flood` is approximate: Junos counts SYNs per second, but \
            `syn_flood` in a [[limit]] counts unfinished handshakes";
        self.differences.push((id, message.to_owned()));
        for option in tree.statements_at(id, &[]) {
            match tree.word(option) {
                "attack-threshold" => {
                    self.limit.syn_flood = self.read_count(tree, option, DEFAULT_ATTACK_THRESHOLD);
                }
                "source-threshold" => {
                    let text: &str = tree.value_at(option, &[]).map_or("", |value| tree.word(value));
                    let Ok(rate) = parse_number(text, 1..=MAX_RATE) else {
                        self.add_missing(tree, option);
                        continue;
                    };
                    self.limit.new_per_source = Some(format!("{rate}/s"));
                    let message: &str = "screen `syn-flood source-threshold` is approximate: \
                        `new_per_source` in a [[limit]] counts the new sessions of all protocols, not only TCP";
                    self.differences.push((option, message.to_owned()));
                }
                // These options tune the alarm and the SYN proxy.
                "alarm-threshold" | "queue-size" | "timeout" => {}
                _ => self.add_missing(tree, option),
            }
        }
    }

    /// Returns the value of an option, or `default` if it has none. Records an invalid value as missing.
    fn read_count(&mut self, tree: &ConfigTree<'_>, option: StatementId, default: u32) -> Option<u32> {
        let Some(value) = tree.value_at(option, &[]) else { return Some(default) };
        let count: Option<u32> = parse_number(tree.word(value), 1..=MAX_SESSION_COUNT).ok();
        if count.is_none() {
            self.add_missing(tree, option);
        }
        count
    }

    fn add_missing(&mut self, tree: &ConfigTree<'_>, id: StatementId) {
        let parent: &str = tree.parent(id).map_or("", |parent| tree.word(parent));
        let message: String = format!("the screen option `{parent} {}` is not imported", tree.word(id));
        self.differences.push((id, message));
    }
}
