//! Recognises stateless firewall filters that accept all traffic.

use super::tree::{ConfigTree, StatementId};

/// The known statements of a filter's definition.
pub(super) const FILTER_STATEMENTS: [&str; 4] =
    ["term", "interface-specific", "physical-interface-filter", "accounting-profile"];

/// The effect of the filters that one statement applies.
pub(super) enum FilterEffect<'a> {
    Accepts,
    /// All traffic is accepted, but some is policed, marked or rerouted by this action.
    AcceptsWithAction(&'a str),
    MayDiscard,
}

/// The properties of a filter that has no discarding term.
struct NonDiscardingFilter<'a> {
    /// True if a term accepts all packets, so that none reaches the implicit discard after the last term.
    has_catch_all: bool,
    unimported_action: Option<&'a str>,
}

/// Returns the address family of a statement such as `family inet filter input`, or `None` if the filter
/// applies to both families.
pub(super) fn address_family(tree: &ConfigTree<'_>, direction: StatementId) -> Option<&'static str> {
    let family: &str = tree.word(tree.parent(tree.parent(direction)?)?);
    ["inet", "inet6"].into_iter().find(|known| *known == family)
}

/// Classifies the filters that a statement such as `input NAME` or `output-list [ A B ]` applies.
pub(super) fn classify<'a>(
    tree: &'a ConfigTree<'_>,
    root: StatementId,
    direction: StatementId,
) -> FilterEffect<'a> {
    let is_list: bool = match tree.word(direction) {
        "input" | "output" => false,
        "input-list" | "output-list" => true,
        // An interface group is only a label for filters to match.
        "group" if has_only_values(tree, direction) => return FilterEffect::Accepts,
        _ => return FilterEffect::MayDiscard,
    };
    let filters: Option<Vec<NonDiscardingFilter<'a>>> = tree
        .statements_at(direction, &[])
        .map(|name| read_filter(tree, find_definition(tree, root, direction, tree.word(name))?))
        .collect();
    let Some(filters) = filters.filter(|_| has_only_values(tree, direction)) else {
        return FilterEffect::MayDiscard;
    };
    // Junos concatenates the terms of a list, so only its end has an implicit discard.
    let catch_alls: usize = filters.iter().filter(|filter| filter.has_catch_all).count();
    if catch_alls == 0 || (!is_list && catch_alls < filters.len()) {
        return FilterEffect::MayDiscard;
    }
    let action: Option<&str> = filters.iter().find_map(|filter| filter.unimported_action);
    action.map_or(FilterEffect::Accepts, FilterEffect::AcceptsWithAction)
}

/// Returns true if one of the filters that the statement applies has a policer.
pub(super) fn has_policer(tree: &ConfigTree<'_>, root: StatementId, direction: StatementId) -> bool {
    tree.statements_at(direction, &[])
        .filter_map(|name| find_definition(tree, root, direction, tree.word(name)))
        .any(|filter| tree.contains_any_word(filter, &["policer", "three-color-policer"]))
}

/// Returns the definition of a filter in the family of the statement that applies it.
pub(super) fn find_definition(
    tree: &ConfigTree<'_>,
    root: StatementId,
    direction: StatementId,
    name: &str,
) -> Option<StatementId> {
    let kind: StatementId = tree.parent(direction)?;
    let (kind, family): (&str, &str) = (tree.word(kind), tree.word(tree.parent(kind)?));
    tree.find_active_path(root, &["firewall", "family", family, kind, name])
        .or(tree.find_active_path(root, &["firewall", kind, name]).filter(|_| family == "inet"))
}

/// Returns `None` if the filter has a term that discards packets, or a statement that is not known.
fn read_filter<'a>(tree: &'a ConfigTree<'_>, id: StatementId) -> Option<NonDiscardingFilter<'a>> {
    if !has_only(tree, id, &FILTER_STATEMENTS) {
        return None;
    }
    let mut filter: NonDiscardingFilter<'a> =
        NonDiscardingFilter { has_catch_all: false, unimported_action: None };
    for term in tree.statements_at(id, &["term"]) {
        let conditions: Option<StatementId> = tree.find_active_path(term, &["from"]);
        // In `from protocol tcp then discard` on one line, the action is nested under the condition.
        if !has_only(tree, term, &["from", "then"])
            || conditions.is_some_and(|id| tree.contains_any_word(id, &["then"]))
        {
            return None;
        }
        for action in tree.statements_at(term, &["then"]) {
            match tree.word(action) {
                "accept" | "log" | "syslog" | "sample" | "port-mirror" if has_only(tree, action, &[]) => {}
                "next" if has_only(tree, action, &["term"]) && has_only_values(tree, action) => {}
                "count" if has_only_values(tree, action) => {}
                word @ ("policer" | "forwarding-class" | "loss-priority" | "dscp" | "traffic-class"
                | "routing-instance" | "packet-mode")
                    if has_only_values(tree, action) =>
                {
                    filter.unimported_action = Some(word);
                }
                _ => return None,
            }
        }
        // A term accepts the packets that it matches unless it has `next term`.
        filter.has_catch_all |=
            conditions.is_none() && tree.find_active_path(term, &["then", "next"]).is_none();
    }
    Some(filter)
}

/// Returns true if every statement directly under `id` is one of `words`.
pub(super) fn has_only(tree: &ConfigTree<'_>, id: StatementId, words: &[&str]) -> bool {
    tree.statements_at(id, &[]).all(|statement| words.contains(&tree.word(statement)))
}

/// Returns true if no further statement is nested under the values of a statement.
pub(super) fn has_only_values(tree: &ConfigTree<'_>, id: StatementId) -> bool {
    tree.statements_at(id, &[]).all(|value| tree.value_at(value, &[]).is_none())
}
