//! Finds input filters and `junos-host` policies, which may deny traffic that `host-inbound-traffic` permits.

use super::interfaces::LogicalInterfaces;
use super::policies::HOST_ZONE;
use super::tree::{ConfigTree, StatementId};

/// A Junos input filter or `junos-host` policy. The importer does not evaluate it, and so assumes that it may
/// deny any of the firewall's own services.
pub(super) struct HostFilter<'a> {
    pub(super) line: u32,
    pub(super) description: String,
    /// `None` matches all zones.
    zone: Option<&'a str>,
    /// `inet`, `inet6`, or `None` for both.
    family: Option<&'a str>,
}

impl HostFilter<'_> {
    pub(super) fn applies_to(&self, zone: &str, family: &str) -> bool {
        self.zone.is_none_or(|expected| expected == zone)
            && self.family.is_none_or(|expected| expected == family)
    }
}

/// Returns the input filters and `junos-host` policies that may deny traffic to the firewall.
pub(super) fn find_host_filters<'a>(
    tree: &'a ConfigTree<'_>,
    root: StatementId,
    units: &LogicalInterfaces<'a>,
) -> Vec<HostFilter<'a>> {
    let mut found: Vec<HostFilter<'a>> = Vec::new();
    let interface_ranges: Vec<StatementId> =
        tree.statements_at(root, &["interfaces", "interface-range"]).collect();
    for interface in tree.statements_at(root, &["interfaces"]).chain(interface_ranges.iter().copied()) {
        for unit in tree.statements_at(interface, &["unit"]) {
            let name: String = format!("{}.{}", tree.word(interface), tree.word(unit));
            // The members of an interface range are not resolved, so they may be in any zone.
            let zone: Option<&str> = match units.zone_of(&name) {
                _ if tree.word(interface) == "lo0" || interface_ranges.contains(&interface) => None,
                None => continue,
                zone => zone,
            };
            for family in ["inet", "inet6"] {
                let input: Option<StatementId> = ["filter", "simple-filter"]
                    .into_iter()
                    .flat_map(|kind| tree.statements_at(unit, &["family", family, kind]))
                    .find(|direction| tree.word(*direction).starts_with("input"));
                found.extend(input.map(|input| HostFilter {
                    line: tree.line(input),
                    description: format!("the input filter of {name}"),
                    zone,
                    family: Some(family),
                }));
            }
        }
    }
    for from in tree.statements_at(root, &["security", "policies", "from-zone"]) {
        for policy in tree.statements_at(from, &["to-zone", HOST_ZONE, "policy"]) {
            found.extend(host_filter_from_policy(tree, policy, tree.word(from)));
        }
    }
    for policy in tree.statements_at(root, &["security", "policies", "global", "policy"]) {
        if tree.find_active_path(policy, &["match", "to-zone", HOST_ZONE]).is_none() {
            continue;
        }
        let mut zones: Vec<&str> =
            tree.statements_at(policy, &["match", "from-zone"]).map(|id| tree.word(id)).collect();
        if zones.is_empty() {
            zones.push("any");
        }
        found.extend(zones.into_iter().filter_map(|zone| host_filter_from_policy(tree, policy, zone)));
    }
    found
}

/// Returns a `junos-host` policy as a [`HostFilter`], or `None` if its action is `permit` without further
/// options.
fn host_filter_from_policy<'a>(
    tree: &ConfigTree<'_>,
    policy: StatementId,
    zone: &'a str,
) -> Option<HostFilter<'a>> {
    let is_plain_permit: bool = tree
        .find_active_path(policy, &["then", "permit"])
        .is_some_and(|permit| tree.statements_at(permit, &[]).next().is_none());
    (!is_plain_permit).then(|| HostFilter {
        line: tree.line(policy),
        description: format!("policy {} to `{HOST_ZONE}`", tree.word(policy)),
        zone: Some(zone).filter(|zone| *zone != "any"),
        family: None,
    })
}
