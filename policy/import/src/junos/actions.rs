//! Determines the action of a security policy, and the conditions and options that a rule cannot express.

use super::super::report::TrafficEffect;
use super::tree::{ConfigTree, StatementId};
use super::{MatchBound, UnsupportedConstruct};

/// Options that restrict a permit to flows without or with destination NAT, respectively.
pub(super) const NAT_DROP_OPTIONS: [&str; 2] = ["drop-translated", "drop-untranslated"];
/// The `tcp-options` that only enable checks or change TCP options.
const KNOWN_TCP_OPTIONS: [&str; 5] =
    ["syn-check-required", "sequence-check-required", "window-scale", "initial-tcp-mss", "reverse-tcp-mss"];

/// A security policy and its zone pair, which is `None` for a global policy.
pub(super) struct JunosPolicy<'a> {
    pub(super) id: StatementId,
    pub(super) name: &'a str,
    pub(super) zone_pair: Option<(&'a str, &'a str)>,
    /// True if a later policy of the same list denies traffic and has no `dynamic-application`.
    pub(super) precedes_standard_deny: bool,
}

/// The action of an imported rule, and whether its inexact match criteria are narrowed (for a permit) or
/// widened.
pub(super) struct RuleActionAndMatchBound {
    pub(super) action: &'static str,
    pub(super) match_bound: MatchBound,
    /// The constructs that the rule cannot express, each with its effect on traffic.
    pub(super) unsupported_constructs: Vec<(UnsupportedConstruct, TrafficEffect)>,
}

/// Determines the action of a policy, and the constructs that cannot be expressed.
///
/// A permit with an unsupported match condition is skipped. A permit with an unsupported action, such as
/// inspection, becomes a deny, because a later rule could otherwise permit the traffic without that action.
/// `tcp_checks_disabled` is true if TCP checks are disabled globally, in which case a policy's `tcp-options` may enable
/// them.
pub(super) fn decide_action(
    tree: &ConfigTree<'_>,
    policy: &JunosPolicy<'_>,
    tcp_checks_disabled: bool,
) -> RuleActionAndMatchBound {
    let id: StatementId = policy.id;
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
                "tcp-options" => {
                    !tcp_checks_disabled
                        && tree
                            .statements_at(*option, &[])
                            .all(|id| KNOWN_TCP_OPTIONS.contains(&tree.word(id)))
                }
                _ => false,
            };
            let unknown_action: Option<StatementId> = tree
                .statements_at(id, &["then"])
                .find(|id| !["permit", "log", "count"].contains(&tree.word(*id)));
            let option: Option<StatementId> =
                tree.active_children(permit).find(|option| !is_harmless(option)).or(unknown_action);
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
    unsupported_constructs
        .extend(unsupported_conditions(tree, policy).into_iter().map(|cause| (cause, effect)));
    RuleActionAndMatchBound { action, match_bound, unsupported_constructs }
}

/// Returns `drop-translated` or `drop-untranslated` if that is the only option under the policy's `then
/// permit destination-address`.
pub(super) fn nat_drop_option(tree: &ConfigTree<'_>, id: StatementId) -> Option<&'static str> {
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
pub(super) fn unsupported_conditions(
    tree: &ConfigTree<'_>,
    policy: &JunosPolicy<'_>,
) -> Vec<UnsupportedConstruct> {
    const REQUIRED_MATCH_FIELDS: [&str; 3] = ["source-address", "destination-address", "application"];
    let id: StatementId = policy.id;
    let mut unsupported = Vec::new();
    for list in REQUIRED_MATCH_FIELDS {
        if tree.active_children_at(id, &["match", list]).next().is_none() {
            unsupported.push(UnsupportedConstruct::new(tree.line(id), format!("`match {list}` is missing")));
        }
    }
    for field in tree.statements_at(id, &["match"]) {
        let word: &str = tree.word(field);
        let values: Vec<&str> = tree.statements_at(field, &[]).map(|value| tree.word(value)).collect();
        let is_supported: bool = match (word, values.as_slice()) {
            ("source-address-excluded" | "destination-address-excluded", [])
            | ("source-identity", ["any"])
            | ("dynamic-application" | "url-category", ["none"]) => true,
            ("from-zone" | "to-zone", [_, ..]) => policy.zone_pair.is_none(),
            // Junos may evaluate a standard policy before a unified policy that is listed earlier.
            ("dynamic-application" | "url-category", ["any"]) => !policy.precedes_standard_deny,
            _ => REQUIRED_MATCH_FIELDS.contains(&word),
        };
        if !is_supported {
            unsupported.push(UnsupportedConstruct::new(
                tree.line(field),
                format!("Tidegate rules cannot match on `{word}`"),
            ));
        }
    }
    for statement in tree.active_children(id) {
        match tree.word(statement) {
            "match" | "then" | "description" | "scheduler-name" => {}
            word if word.starts_with("apply-groups") => {}
            word => unsupported.push(UnsupportedConstruct::new(
                tree.line(statement),
                format!("the policy contains the unknown statement `{word}`"),
            )),
        }
    }
    unsupported
}
