//! Finds `junos-host` policies, which may deny traffic that `host-inbound-traffic` permits.

use super::policies::HOST_ZONE;
use super::restrictions::Restriction;
use super::tree::{ConfigTree, StatementId};

/// Returns the `junos-host` policies that may deny traffic to the firewall.
pub(super) fn find_restrictions(tree: &ConfigTree<'_>, root: StatementId) -> Vec<Restriction> {
    let mut found: Vec<Restriction> = Vec::new();
    for from in tree.statements_at(root, &["security", "policies", "from-zone"]) {
        for policy in tree.statements_at(from, &["to-zone", HOST_ZONE, "policy"]) {
            found.extend(restriction_from_policy(tree, policy, tree.word(from)));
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
        found.extend(zones.into_iter().filter_map(|zone| restriction_from_policy(tree, policy, zone)));
    }
    found
}

/// Returns a `junos-host` policy as a [`Restriction`], or `None` if its action is `permit` without further
/// options.
fn restriction_from_policy(tree: &ConfigTree<'_>, policy: StatementId, zone: &str) -> Option<Restriction> {
    let is_plain_permit: bool = tree
        .find_active_path(policy, &["then", "permit"])
        .is_some_and(|permit| tree.statements_at(permit, &[]).next().is_none())
        && tree
            .statements_at(policy, &["then"])
            .all(|id| ["permit", "log", "count"].contains(&tree.word(id)));
    let description: String = format!("policy {} to `{HOST_ZONE}`", tree.word(policy));
    (!is_plain_permit).then(|| Restriction {
        zone: (zone != "any").then(|| zone.to_owned()),
        ..Restriction::on_services(tree.line(policy), description)
    })
}
