//! Gives the closed outcome to statements that may deny traffic but cannot be converted.

use super::super::ImportError;
use super::super::draft::{DraftPolicy, DraftRule};
use super::super::report::TrafficEffect;
use super::discard_filters::DiscardFilter;
use super::policies::RuleWriter;
use std::collections::BTreeSet;

/// A construct that the importer does not evaluate, and that may deny any traffic within its scope.
#[derive(Clone, Debug)]
pub(super) struct Restriction {
    pub(super) line: u32,
    pub(super) description: String,
    /// The Junos zone. `None` matches all zones.
    pub(super) zone: Option<String>,
    /// `inet`, `inet6`, or `None` for both.
    pub(super) family: Option<&'static str>,
    /// The Tidegate name of a service of the firewall itself. `None` matches all services.
    pub(super) service: Option<&'static str>,
    /// The name of the rules that deny transit traffic, or `None` if transit traffic is not affected.
    pub(super) deny_rule_name: Option<String>,
}

impl Restriction {
    /// Returns a restriction on all services of the firewall itself, but not on transit traffic.
    pub(super) fn on_services(line: u32, description: String) -> Self {
        Restriction { line, description, zone: None, family: None, service: None, deny_rule_name: None }
    }

    pub(super) fn may_deny_service(&self, zone: &str, family: &str, service: &str) -> bool {
        self.zone.as_deref().is_none_or(|expected| expected == zone)
            && self.family.is_none_or(|expected| expected == family)
            && self.service.is_none_or(|expected| expected == service)
    }
}

/// Writes and reports deny rules for the restrictions on transit traffic and for `filters`, ahead of all other
/// rules. A stateless filter can drop replies too, so the rules cover the flows both from and to a zone.
pub(super) fn write_deny_rules(
    writer: &mut RuleWriter<'_, '_, '_>,
    restrictions: &[Restriction],
    filters: &[DiscardFilter],
) -> Result<(), ImportError> {
    let rule_count: usize = writer.draft_policy.rule.len();
    if writer.address_books.ipv4_only && has_permit_between_lists(writer.draft_policy) {
        let description: &str = "Junos did not forward IPv6, but host names can resolve to IPv6 addresses";
        writer.push_rule("no-ipv6", "any", "any", deny_rule(Some("inet6"), description), 0)?;
    }
    let mut written: BTreeSet<(&str, &str, Option<&str>)> = BTreeSet::new();
    for restriction in restrictions {
        let Some(name) = restriction.deny_rule_name.as_deref() else { continue };
        let zone: &str = restriction.zone.as_deref().unwrap_or("any");
        if !written.insert((name, zone, restriction.family)) {
            continue;
        }
        let rule: DraftRule = DraftRule {
            denies_more_than_original: true,
            ..deny_rule(restriction.family, &format!("stands in for {}", restriction.description))
        };
        let reason: String = format!(
            "the import cannot convert {}, which may drop traffic. To be safe, the listed rules deny all \
             traffic that could be affected. Narrow or delete them",
            restriction.description
        );
        for (from, to) in BTreeSet::from([(zone, "any"), ("any", zone)]) {
            writer.push_rule(name, from, to, rule.clone(), restriction.line)?;
            let final_name: &str = writer.draft_policy.rule.last().map_or(name, |rule| rule.name.as_str());
            let label: String = format!("{final_name} ({from} to {to})");
            writer.report.add_finding(restriction.line, &reason, TrafficEffect::DeniesMore, Some(&label));
        }
    }
    filters.iter().try_for_each(|filter| filter.write_rules(writer))?;
    writer.draft_policy.rule.rotate_left(rule_count);
    Ok(())
}

/// Returns true if a permit rule has address lists on both sides, so that neither side limits it to IPv4.
fn has_permit_between_lists(draft: &DraftPolicy) -> bool {
    let lists: BTreeSet<&String> = draft.address_list.iter().map(|list| &list.name).collect();
    let has_list = |names: &[String]| names.iter().any(|name| lists.contains(name));
    draft
        .rule
        .iter()
        .any(|rule| rule.action == "permit" && has_list(&rule.source) && has_list(&rule.destination))
}

/// Returns a rule without a name or zones that denies all flows of an address family, or of both.
fn deny_rule(family: Option<&str>, description: &str) -> DraftRule {
    let addresses: &str = match family {
        Some("inet") => "0.0.0.0/0",
        Some("inet6") => "::/0",
        _ => "any",
    };
    DraftRule {
        action: "deny",
        source: vec![addresses.to_owned()],
        destination: vec![addresses.to_owned()],
        application: vec!["any".to_owned()],
        description: Some(description.to_owned()),
        ..DraftRule::default()
    }
}
