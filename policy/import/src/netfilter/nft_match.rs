//! Parses the `match` statements and maps of nftables rules, and resolves the named sets that they refer to.

use super::nft_fields::{
    equals_any_element_condition, parse_flags_comparison, parse_port_comparison, with_protocol_dependencies,
};
use super::nft_guards;
use super::nft_json::{
    element_value, find_unknown_object_key, has_key_other_than, has_only_flags, has_unknown_expression_key,
    list_items, single_key_and_value, str_or_empty, unsupported_condition,
};
use super::ranges::RangeSet;
use super::ruleset::{DynamicList, Guard, MatchCondition};
use super::time_matches::parse_nft_date_comparison;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The properties of a named set or map that the import understands.
const SET_KEYS: [&str; 11] = [
    "type",
    "map",
    "elem",
    "flags",
    "timeout",
    "stmt",
    "policy",
    "size",
    "count",
    "gc-interval",
    "auto-merge",
];
const SET_FLAGS: [&str; 4] = ["constant", "interval", "timeout", "dynamic"];

/// The named sets, maps, counters and limits of a table.
pub(super) struct NamedObjects<'j> {
    by_kind_and_name: BTreeMap<(&'j str, &'j str), &'j Value>,
    /// Names of the sets to which rules add elements at run time.
    filled_sets: BTreeSet<&'j str>,
    /// Names of the sets and maps whose present elements rules may delete or replace.
    volatile_sets: BTreeSet<&'j str>,
    /// True if the table's rules may see fragments that conntrack has not reassembled.
    sees_fragments: bool,
    /// Cached conditions of named sets, keyed by set name and left operand. Thousands of rules may refer to
    /// one large set.
    condition_cache: BTreeMap<(&'j str, String), MatchCondition>,
    /// The named address sets that rules refer to.
    pub(super) address_sets: Vec<(RangeSet, String)>,
}

impl<'j> NamedObjects<'j> {
    pub(super) fn new(table_objects: &[(&'j str, &'j Value)], sees_fragments: bool) -> Self {
        let by_kind_and_name = table_objects
            .iter()
            .map(|(kind, object)| ((*kind, str_or_empty(&object["name"])), *object))
            .collect();
        let statements = table_objects.iter().filter_map(|(_, rule)| rule["expr"].as_array()).flatten();
        let mut filled_sets: BTreeSet<&str> = BTreeSet::new();
        let mut volatile_sets: BTreeSet<&str> = BTreeSet::new();
        for statement in statements {
            let Some((operation, name)) = set_operation_and_name(statement) else { continue };
            if operation != "delete" {
                filled_sets.insert(name);
            }
            if operation == "delete" || statement.get("set").is_none() {
                volatile_sets.insert(name);
            }
        }
        NamedObjects {
            by_kind_and_name,
            filled_sets,
            volatile_sets,
            sees_fragments,
            condition_cache: BTreeMap::new(),
            address_sets: Vec::new(),
        }
    }

    pub(super) fn find(&self, kind: &str, name: &str) -> Option<&'j Value> {
        self.by_kind_and_name.get(&(kind, name)).copied()
    }

    /// Returns the set to which a statement adds an element, if it does.
    pub(super) fn list_filled_by(&self, statement: &Value) -> Option<DynamicList> {
        let (_, set) = set_operation_and_name(statement).filter(|(operation, _)| *operation != "delete")?;
        Some(self.dynamic_list(set, statement))
    }

    /// Identifies a set of this table. `key` is any expression that contains the set's key.
    fn dynamic_list(&self, set: &str, key: &Value) -> DynamicList {
        let table: &str = self.find("set", set).map_or("", |it| str_or_empty(&it["table"]));
        let key: String = key.to_string();
        let is_destination: bool = key.contains("\"daddr\"") && !key.contains("\"saddr\"");
        DynamicList::new("set", &format!("{set} of table {table}"), is_destination)
    }

    /// Converts a `match` statement to a condition. Appends a description to `not_imported` for each feature
    /// that is not imported, such as later changes to a dynamic set.
    pub(super) fn parse_match(
        &mut self,
        body: &'j Value,
        not_imported: &mut Vec<String>,
    ) -> Result<MatchCondition, String> {
        let (left, right, operator) = (&body["left"], &body["right"], str_or_empty(&body["op"]));
        if left.is_null() || right.is_null() {
            return Err("a `match` has no left or right operand".to_owned());
        }
        if has_unknown_expression_key(left) || has_key_other_than(body, &["op", "left", "right"]) {
            return Ok(unsupported_condition(left));
        }
        if let Some(condition) = nft_guards::parse_check(left, operator, right, self.sees_fragments) {
            return Ok(condition);
        }
        let (elements, set) = self.resolve_right_operand_elements(right, not_imported)?;
        if let Some(condition) = parse_flags_comparison(left, operator, &[right]) {
            return Ok(condition);
        }
        let is_list = right.is_array() || operator == "in" && left.get("ct").is_some();
        let comparison = match (operator, set) {
            ("==" | "!=" | "in", Some(set)) => {
                let key = (set, left.to_string());
                if !self.condition_cache.contains_key(&key) {
                    let mut condition: MatchCondition =
                        self.membership_condition(left, elements.iter().collect(), Some(set));
                    if let MatchCondition::Address(_, addresses) = &condition {
                        self.address_sets.push((addresses.clone(), set.to_owned()));
                    }
                    if self.filled_sets.contains(set) {
                        let guard: Guard =
                            Guard::Other(format!("the check against set {set}, which rules fill"));
                        let added = MatchCondition::AddedItself(self.dynamic_list(set, left));
                        condition = MatchCondition::any([condition, MatchCondition::violates(guard), added]);
                    }
                    self.condition_cache.insert(key.clone(), condition);
                }
                self.condition_cache[&key].clone()
            }
            ("==" | "!=" | "in", None) if !is_list => {
                self.membership_condition(left, elements.iter().collect(), None)
            }
            _ => parse_port_comparison(left, operator, right)
                .or_else(|| parse_nft_date_comparison(left, operator, right))
                .unwrap_or_else(|| unsupported_condition(left)),
        };
        Ok(with_protocol_dependencies(left, comparison.negated_if(operator == "!=")))
    }

    /// Returns each distinct value of a map, with a condition that matches the keys for that value.
    pub(super) fn parse_map_into_conditions(
        &mut self,
        body: &'j Value,
        not_imported: &mut Vec<String>,
    ) -> Result<Vec<(MatchCondition, &'j Value)>, String> {
        let (left, (pairs, set)) =
            (&body["key"], self.resolve_right_operand_elements(&body["data"], not_imported)?);
        let mut by_value: BTreeMap<String, (Vec<&Value>, &Value)> = BTreeMap::new();
        let mut default = None;
        for pair in pairs {
            let Some([key, value]) = pair.as_array().map(Vec::as_slice) else {
                return Err("a map element is not a key-value pair".to_owned());
            };
            match element_value(key) == "*" {
                true => default = Some(value),
                false => by_value.entry(value.to_string()).or_insert((Vec::new(), value)).0.push(key),
            }
        }
        let mut conditions: Vec<_> = by_value
            .into_values()
            .map(|(keys, value)| (self.membership_condition(left, keys, set), value))
            .collect();
        let default_entry = default.map(|value| {
            (
                MatchCondition::any(conditions.iter().map(|(condition, _)| condition.clone()))
                    .negated_if(true),
                value,
            )
        });
        conditions.extend(default_entry);
        if has_unknown_expression_key(left) || has_key_other_than(body, &["key", "data"]) {
            return Ok(conditions
                .into_iter()
                .map(|(_, value)| (unsupported_condition(left), value))
                .collect());
        }
        Ok(conditions
            .into_iter()
            .map(|(condition, value)| (with_protocol_dependencies(left, condition), value))
            .collect())
    }

    /// Returns the elements of the right operand, and the set's name if the operand is a named set.
    fn resolve_right_operand_elements(
        &self,
        right: &'j Value,
        not_imported: &mut Vec<String>,
    ) -> Result<(&'j [Value], Option<&'j str>), String> {
        let as_slice = |value: &'j Value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        let Some(name) = str_or_empty(right).strip_prefix('@') else {
            return Ok((as_slice(right.get("set").unwrap_or(right)), None));
        };
        let set = self
            .find("set", name)
            .or(self.find("map", name))
            .ok_or_else(|| format!("set {name} is missing from the `nft -j` output"))?;
        let flags = set["flags"].to_string();
        if self.filled_sets.contains(name) || flags.contains("timeout") || flags.contains("dynamic") {
            not_imported.push(format!(
                "set {name} is dynamic, but the import is a one-time copy; later changes to the set do not \
                 reach the policy"
            ));
        }
        Ok((set.get("elem").map_or(&[][..], as_slice), Some(name)))
    }

    /// Returns a condition for whether the left operand is one of `elements`. For elements that may disappear or
    /// that match only sometimes, the condition's result is unknown instead of true.
    fn membership_condition(&self, left: &Value, elements: Vec<&Value>, set: Option<&str>) -> MatchCondition {
        let definition: &Value =
            set.and_then(|name| self.find("set", name).or(self.find("map", name))).unwrap_or(&Value::Null);
        if find_unknown_object_key(definition, &SET_KEYS).is_some()
            || !has_only_flags(&definition["flags"], &SET_FLAGS)
        {
            let name: &str = set.unwrap_or_default();
            return MatchCondition::Unsupported(format!("set {name} has an unknown property or flag").into());
        }
        let is_dynamic: bool = set.is_some_and(|set| self.volatile_sets.contains(set))
            || !list_items(&definition["stmt"]).iter().all(is_accounting_statement);
        let (transient, permanent): (Vec<_>, Vec<_>) =
            elements.into_iter().partition(|element| is_dynamic || is_conditional_set_element(element));
        if transient.is_empty() {
            return equals_any_element_condition(left, &permanent);
        }
        let uncertain = MatchCondition::Unsupported(
            format!(
                "set {} has elements that are dynamic or can expire, so the import cannot tell which \
                traffic the set matches",
                set.unwrap_or("(anonymous)")
            )
            .into(),
        );
        MatchCondition::any([
            equals_any_element_condition(left, &permanent),
            MatchCondition::All(vec![equals_any_element_condition(left, &transient), uncertain]),
        ])
    }
}

/// Returns true if a set element does not always match: it expires, or has a statement such as a quota.
fn is_conditional_set_element(element: &Value) -> bool {
    has_key_other_than(&element["elem"], &["val", "comment", "counter", "timeout", "last"])
}

/// Returns true if a statement attached to a set element only records its use.
pub(super) fn is_accounting_statement(statement: &Value) -> bool {
    matches!(single_key_and_value(statement).0, "counter" | "last")
}

/// Returns the operation (`add`, `update` or `delete`) and the set's name if a statement changes a set or map.
pub(super) fn set_operation_and_name(statement: &Value) -> Option<(&str, &str)> {
    let (operation, name): (&str, &str) = match single_key_and_value(statement) {
        (kind @ ("set" | "map"), body) => (body["op"].as_str()?, body[kind].as_str()?),
        // Old versions of nft print a statement that changes a map as text.
        _ => {
            let (operation, rest): (&str, &str) = statement.as_str()?.split_once(' ')?;
            (operation, rest.split(' ').next()?)
        }
    };
    matches!(operation, "add" | "update" | "delete").then_some((operation, name.strip_prefix('@')?))
}
