//! Reads the values and the basic structure of nftables JSON.

use super::encoding::{self, IpFamily, MAX_PORT};
use super::ranges::RangeSet;
use super::ruleset::MatchCondition;
use serde_json::Value;

/// The keys that identify or describe an object of a table, whatever its kind.
const COMMON_OBJECT_KEYS: [&str; 5] = ["family", "table", "name", "handle", "comment"];

/// Returns the value of a JSON string, or an empty string for any other type.
pub(super) fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the key and value of a single-key object, which is how nft encodes statements and expressions. For
/// any other value, the key is empty.
pub(super) fn single_key_and_value(value: &Value) -> (&str, &Value) {
    let entry: Option<(&String, &Value)> =
        value.as_object().filter(|object| object.len() == 1).and_then(|object| object.iter().next());
    entry.map_or(("", value), |(key, body)| (key, body))
}

/// Returns the items of a list. nft omits an empty list, and may print a single item without brackets.
pub(super) fn list_items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        item => std::slice::from_ref(item),
    }
}

/// Returns true if every item of a list is one of the strings in `known`.
pub(super) fn has_only_flags(list: &Value, known: &[&str]) -> bool {
    list_items(list).iter().all(|flag| known.contains(&str_or_empty(flag)))
}

/// Splits `field & mask` into its operands. Any other expression has no mask.
pub(super) fn split_mask(expression: &Value) -> (&Value, Option<&Value>) {
    match expression["&"].as_array().map(Vec::as_slice) {
        Some([field, mask]) => (field, Some(mask)),
        _ => (expression, None),
    }
}

/// Returns the 16-bit numbers that satisfy a comparison with `right`, which is a number, a range or an anonymous
/// set. Returns `None` for any other operand or operator.
pub(super) fn numbers_satisfying(operator: &str, right: &Value) -> Option<RangeSet> {
    let all: RangeSet = RangeSet::from_range(0, MAX_PORT);
    if matches!(operator, "==" | "!=") {
        let listed: RangeSet = list_items(right.get("set").unwrap_or(right))
            .iter()
            .map(parse_port_range)
            .collect::<Option<RangeSet>>()?;
        return Some(if operator == "==" { listed } else { all.subtract(&listed) });
    }
    let number: u128 = right.as_u64().map(u128::from).filter(|number| *number <= MAX_PORT)?;
    match operator {
        "<" => Some(all.subtract(&RangeSet::from_range(number, MAX_PORT))),
        "<=" => Some(RangeSet::from_range(0, number)),
        ">" => Some(all.subtract(&RangeSet::from_range(0, number))),
        ">=" => Some(RangeSet::from_range(number, MAX_PORT)),
        _ => None,
    }
}

pub(super) fn parse_address_range(value: &Value) -> Option<(u128, u128)> {
    match single_key_and_value(value) {
        ("prefix", prefix) => {
            encoding::parse_prefix(&format!("{}/{}", str_or_empty(&prefix["addr"]), prefix["len"]))
        }
        _ => {
            parse_range(value, &|address| Some(encoding::encode_address(str_or_empty(address).parse().ok()?)))
        }
    }
}

pub(super) fn parse_port_range(value: &Value) -> Option<(u128, u128)> {
    parse_range(value, &|port| port.as_u64().map(u128::from).filter(|port| *port <= MAX_PORT))
}

pub(super) fn parse_range(value: &Value, parse: &dyn Fn(&Value) -> Option<u128>) -> Option<(u128, u128)> {
    match value.get("range") {
        Some(bounds) => Some((parse(&bounds[0])?, parse(&bounds[1])?)),
        None => parse(value).map(|number| (number, number)),
    }
}

/// Parses a byte value given as a number or a name.
pub(super) fn parse_byte(value: &Value, lookup_name: &dyn Fn(&str) -> Option<u128>) -> Option<u128> {
    value.as_u64().filter(|number| *number < 256).map(u128::from).or_else(|| lookup_name(value.as_str()?))
}

/// Returns the value of a set element, without its comment, counter or timeout.
pub(super) fn element_value(element: &Value) -> &Value {
    element.get("elem").map_or(element, |element| &element["val"])
}

/// Returns true if an expression has a key that may change its meaning, such as `tunnel` for an inner header.
pub(super) fn has_unknown_expression_key(expression: &Value) -> bool {
    match single_key_and_value(expression) {
        ("payload", body) => has_key_other_than(body, &["protocol", "field"]),
        ("meta" | "ct", body) => has_key_other_than(body, &["key", "dir"]),
        ("fib", body) => has_key_other_than(body, &["result", "flags"]),
        ("exthdr" | "tcp option", body) => has_key_other_than(body, &["name", "field"]),
        ("rt", body) => has_key_other_than(body, &["key", "family"]),
        ("", body) if body.is_object() => true,
        (_, body) => body.as_array().is_some_and(|operands| operands.iter().any(has_unknown_expression_key)),
    }
}

pub(super) fn has_key_other_than(object: &Value, known: &[&str]) -> bool {
    object.as_object().is_some_and(|object| object.keys().any(|key| !known.contains(&key.as_str())))
}

/// Returns a key of a table's object that is in neither `known` nor [`COMMON_OBJECT_KEYS`].
pub(super) fn find_unknown_object_key<'j>(object: &'j Value, known: &[&str]) -> Option<&'j str> {
    object
        .as_object()?
        .keys()
        .map(String::as_str)
        .find(|key| !known.contains(key) && !COMMON_OBJECT_KEYS.contains(key))
}

pub(super) fn unsupported_condition(left: &Value) -> MatchCondition {
    let tokens = left.to_string().replace(|c: char| "{}[]\":,".contains(c), " ");
    let tokens =
        tokens.split_whitespace().filter(|token| !matches!(*token, "key" | "payload" | "protocol" | "field"));
    MatchCondition::unsupported(&tokens.collect::<Vec<_>>().join(" "))
}

pub(super) fn parse_family(name: &str) -> Option<IpFamily> {
    match name {
        "ip" | "ipv4" => Some(IpFamily::V4),
        "ip6" | "ipv6" => Some(IpFamily::V6),
        _ => None,
    }
}
