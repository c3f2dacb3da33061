//! Snapshot tests of the keys in `node.toml` and in the policy, and of their reference pages.

use crate::CONFIG_KEYS;
use tidegate_policy::POLICY_KEYS;
use tidegate_policy::keys::{IfAbsent, Key, TableKeys, ValueType};
use tidegate_rules::addr::proto;
use tidegate_rules::{ApplicationTerm, NODE_SERVICES, PREDEFINED_APPLICATIONS, PortRange};
use tidegate_snapshots::Snapshot;
use tidegate_snapshots::manual::{check_page, table};

/// Returns a table and all tables below it, each with its dotted path.
pub(crate) fn all_tables(path: &str, keys: TableKeys) -> Vec<(String, TableKeys)> {
    let below = keys.valid_keys.iter().filter_map(|key| {
        Some(all_tables(format!("{path}.{}", key.name).trim_start_matches('.'), *key.value_type.table()?))
    });
    std::iter::once((path.to_owned(), keys)).chain(below.flatten()).collect()
}

fn key_snapshot(name: &'static str, root: TableKeys) -> Snapshot {
    let mut snapshot = Snapshot::new(name);
    for (path, keys) in all_tables("", root) {
        keys.names().for_each(|key| snapshot.add(if path.is_empty() { "(top)" } else { &path }, key));
    }
    snapshot
}

fn describe_values(value_type: ValueType) -> String {
    match value_type {
        ValueType::Boolean => "boolean".to_owned(),
        ValueType::Integer(min, max) if min == max => min.to_string(),
        ValueType::Integer(min, max) => format!("{min}..{max}"),
        ValueType::Text(words) | ValueType::Texts(words) => words.to_owned(),
        ValueType::Keywords(words) => format!("`\"{}\"`", words.join("\"`, `\"")),
        ValueType::AnyOf(types) => {
            types.iter().copied().map(describe_values).collect::<Vec<_>>().join(" or ")
        }
        ValueType::List(ValueType::Table(_)) => "list of tables".to_owned(),
        ValueType::List(element) => format!("list ({})", describe_values(*element)),
        ValueType::OneOrList(element) => format!("{}, or a list", describe_values(*element)),
        ValueType::Map(key, value) => format!("table that maps a {key} to {}", describe_values(*value)),
        ValueType::Table(_) => "table".to_owned(),
    }
}

fn key_row(key: &Key) -> [String; 4] {
    let default = match key.if_absent {
        IfAbsent::Required => "required".to_owned(),
        IfAbsent::Optional => "none".to_owned(),
        IfAbsent::Literal(text) => format!("`{text}`"),
        IfAbsent::Implied(text) => text.to_owned(),
    };
    [format!("`{}`", key.name), describe_values(key.value_type), default, key.description.to_owned()]
}

/// Returns the text for each table: its first paragraph, its keys, and the rest of its description.
fn page_parts(root: TableKeys) -> Vec<(String, String)> {
    let mut parts = Vec::new();
    for (path, keys) in all_tables("", root) {
        let mut rows: Vec<[String; 4]> = Vec::new();
        for key in keys.valid_keys {
            let row = key_row(key);
            match rows.last_mut() {
                _ if key.description.is_empty() => {
                    assert!(key.value_type.table().is_some(), "describe {}", key.name)
                }
                Some(previous) if previous[1..] == row[1..] => previous[0] += &format!(", {}", row[0]),
                _ => rows.push(row),
            }
        }
        if !rows.is_empty() {
            let description = keys.description.join("\n");
            let (summary, notes) = description.split_once("\n\n").unwrap_or((&description, ""));
            let rows = table(["Key", "Values", "Default", "Description"], rows);
            let text = format!("{summary}\n\n{rows}\n{notes}");
            // A table that several keys share is described once.
            if parts.iter().all(|(_, earlier)| *earlier != text) {
                parts.push((if path.is_empty() { "top".to_owned() } else { path }, text));
            }
        }
    }
    parts
}

fn describe_term(term: &ApplicationTerm) -> String {
    let names = [
        (proto::TCP, "TCP"),
        (proto::UDP, "UDP"),
        (proto::SCTP, "SCTP"),
        (proto::ICMP, "ICMP"),
        (proto::ICMPV6, "ICMPv6"),
        (proto::GRE, "GRE"),
        (proto::ESP, "ESP"),
    ];
    let (_, protocol) = names.iter().find(|(number, _)| *number == term.protocol).unwrap();
    match term.destination_ports {
        PortRange::ALL => format!("all {protocol}"),
        _ if protocol.starts_with("ICMP") => format!("{protocol} echo requests"),
        PortRange { first, last } if first == last => format!("{protocol} {first}"),
        PortRange { first, last } => format!("{protocol} {first}-{last}"),
    }
}

#[test]
fn snapshot_of_configuration_keys() {
    key_snapshot("configuration", CONFIG_KEYS).check();
    check_page("reference/configuration.md", page_parts(CONFIG_KEYS));
}

#[test]
fn snapshot_of_policy_keys() {
    let mut snapshot = key_snapshot("policy", POLICY_KEYS);
    PREDEFINED_APPLICATIONS.iter().for_each(|it| snapshot.add("(predefined applications)", it.name));
    NODE_SERVICES.iter().for_each(|it| snapshot.add("(predefined services)", it.name));
    snapshot.check();

    let applications = PREDEFINED_APPLICATIONS.iter().map(|it| {
        [format!("`{}`", it.name), it.terms.iter().map(describe_term).collect::<Vec<_>>().join(", ")]
    });
    let applications = ("applications".to_owned(), table(["Name", "Matches"], applications));
    check_page("reference/policy.md", page_parts(POLICY_KEYS).into_iter().chain([applications]));
}

#[test]
fn snapshot_of_namespace_keys() {
    key_snapshot("namespace", crate::namespace::NAMESPACE_KEYS).check();
    check_page("operating/namespaces.md", page_parts(crate::namespace::NAMESPACE_KEYS));
}
