//! Warnings about named limits that do less than their author expects.

use crate::report::DiagnosticCollector;
use tidegate_rules::{Action, LimitIndex, NamedLimit, PolicyFile, RuleLimit, ZoneRef};

pub(crate) fn warn_about_limits(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    for limit in file.named_limits.iter().filter(|it| !it.restricts_sessions() && !it.has_bandwidth()) {
        let help: &str = "set `sessions_per_source`, `sessions_per_destination`, `new_per_source`, `syn_flood`, \
                          `bandwidth_per_source` or `bandwidth`";
        r.warn(limit.text_offset, format!("the limit `{}` limits nothing", limit.name), help.to_owned());
    }
    warn_replaced_limits(file, r);
}

/// Returns each key that restricts something, and whether the limit enforces it.
fn restrictions(limit: &NamedLimit) -> [(&'static str, bool); 8] {
    [
        ("sessions_per_source", limit.sessions_per_source > 0),
        ("sessions_per_destination", limit.sessions_per_destination > 0),
        ("new_per_source", limit.new_per_source.is_some()),
        ("syn_flood", limit.syn_flood_handshakes > 0),
        ("bandwidth_per_source.upload", limit.bandwidth_per_source.0[0].is_some()),
        ("bandwidth_per_source.download", limit.bandwidth_per_source.0[1].is_some()),
        ("bandwidth.upload", limit.bandwidth.0[0].is_some()),
        ("bandwidth.download", limit.bandwidth.0[1].is_some()),
    ]
    .map(|(key, is_set)| (key, is_set && !limit.is_log_only))
}

/// Warns if a rule's limit lifts a restriction of its zone's limit, and one of the two has a bandwidth. Limits of
/// sessions and of bandwidth are written for different reasons, so neither is meant to replace the other.
fn warn_replaced_limits(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let limit_at = |index: LimitIndex| &file.named_limits[usize::from(index.0)];
    for rule in file.rules.iter().filter(|rule| rule.enabled && rule.action == Action::Permit) {
        let RuleLimit::Named(index) = rule.limit else { continue };
        let own: &NamedLimit = limit_at(index);
        let zones = match rule.from {
            ZoneRef::Any => &file.zones[..],
            ZoneRef::Zone(zone) => std::slice::from_ref(&file.zones[usize::from(zone)]),
        };
        let lifted = zones.iter().find_map(|zone| {
            let replaced: &NamedLimit = limit_at(zone.limit?);
            let ((key, _), _) = restrictions(replaced)
                .into_iter()
                .zip(restrictions(own))
                .find(|(old, new)| old.1 && !new.1)?;
            (own.has_bandwidth() || replaced.has_bandwidth()).then_some((zone, replaced, key))
        });
        if let Some((zone, replaced, key)) = lifted {
            let message: String = format!(
                "rule `{}` replaces the limit `{}` of zone `{}` with `{}`, so `{key}` does not apply to its sessions",
                rule.name, replaced.name, zone.name, own.name
            );
            r.warn(
                rule.text_offset,
                message,
                format!("set `{key}` in the limit `{}` too, without `log_only`", own.name),
            );
        }
    }
}
