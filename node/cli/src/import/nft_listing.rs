//! Completes and checks the JSON that `nft` prints for a script in a throwaway network namespace.

use serde_json::Value;
use std::collections::BTreeMap;

/// Adds the devices of ingress and egress chains, which old versions of `nft` omit from the JSON. `chains` is
/// the output of `nft list chains`. Returns `None` if no chain has devices or the JSON is invalid.
pub(super) fn add_chain_devices(json: &str, chains: &str) -> Option<String> {
    let devices_by_chain: BTreeMap<[&str; 3], Vec<&str>> = parse_chain_devices(chains);
    if devices_by_chain.is_empty() {
        return None;
    }
    let mut ruleset: Value = serde_json::from_str(json).ok()?;
    let objects: &mut Vec<Value> = ruleset.get_mut("nftables")?.as_array_mut()?;
    for chain in objects.iter_mut().filter_map(|object| object.get_mut("chain")) {
        let key: [&str; 3] = ["family", "table", "name"].map(|key| chain[key].as_str().unwrap_or_default());
        let devices: Option<Value> = devices_by_chain.get(&key).map(|devices| Value::from(devices.clone()));
        if let (Some(devices), Some(fields)) = (devices, chain.as_object_mut()) {
            fields.entry("dev").or_insert(devices);
        }
    }
    Some(ruleset.to_string())
}

/// Returns the devices of each chain that has any, by family, table and chain name.
fn parse_chain_devices(chains: &str) -> BTreeMap<[&str; 3], Vec<&str>> {
    let mut devices_by_chain: BTreeMap<[&str; 3], Vec<&str>> = BTreeMap::new();
    let mut key: [&str; 3] = [""; 3];
    for line in chains.lines() {
        let words: Vec<&str> =
            line.split([' ', '\t', '{', '}', ',', '"', '=']).filter(|word| !word.is_empty()).collect();
        match words[..] {
            ["table", family, table, ..] => key = [family, table, ""],
            ["chain", name, ..] => key[2] = name,
            ["type", _, "hook", _, "device" | "devices", ref rest @ ..] => {
                if let Some(count) = rest.iter().rposition(|word| *word == "priority") {
                    devices_by_chain.insert(key, rest[..count].to_vec());
                }
            }
            _ => {}
        }
    }
    devices_by_chain
}

/// Returns an interface index that the ruleset uses. `nft` prints an index that no interface has as a string
/// of digits, which the import would take for the name of another interface.
pub(super) fn find_interface_index(json: &str) -> Option<String> {
    let ruleset: Value = serde_json::from_str(json).ok()?;
    let is_index_type = |text: &str| matches!(text, "iif" | "oif" | "iface_index");
    let is_index = |text: &str| text.parse::<u32>().is_ok_and(|index| index > 0);
    let objects: &[Value] = ruleset["nftables"].as_array()?;
    let mut objects_with_indexes = objects.iter().filter(|it| find_operand(it, is_index_type).is_some());
    objects_with_indexes.find_map(|object| find_operand(object, is_index)).map(str::to_owned)
}

/// Returns the first string in `value` that satisfies `predicate` and is not a name or free text.
fn find_operand(value: &Value, predicate: fn(&str) -> bool) -> Option<&str> {
    const TEXT_KEYS: [&str; 6] = ["table", "chain", "name", "target", "comment", "log"];
    match value {
        Value::String(text) => predicate(text).then_some(text.as_str()),
        Value::Array(items) => items.iter().find_map(|item| find_operand(item, predicate)),
        Value::Object(fields) => fields
            .iter()
            .filter(|(key, _)| !TEXT_KEYS.contains(&key.as_str()))
            .find_map(|(_, field)| find_operand(field, predicate)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Fails if a chain gets no devices, or those of a chain with the same name in another table.
    #[test]
    fn chains_get_their_devices() {
        let chains: &str = "table netdev a {\n\tchain c {\n\
            \t\ttype filter hook ingress device \"eth0\" priority filter; policy drop;\n\t}\n}\n\
            table netdev b {\n\tchain c {\n\
            \t\ttype filter hook egress devices = { eth1, eth2 } priority -500; policy drop;\n\t}\n}\n";
        let objects: [Value; 3] =
            ["a", "b", "c"].map(|table| json!({"chain": {"family": "netdev", "table": table, "name": "c"}}));
        let completed: String = add_chain_devices(&json!({"nftables": objects}).to_string(), chains).unwrap();
        let ruleset: Value = serde_json::from_str(&completed).unwrap();
        let devices: [Value; 3] = [0_usize, 1, 2].map(|i| ruleset["nftables"][i]["chain"]["dev"].clone());
        assert_eq!(devices, [json!(["eth0"]), json!(["eth1", "eth2"]), Value::Null]);
    }

    /// Fails if `iif 2 drop` is imported as a rule for an interface that is named 2.
    #[test]
    fn interface_indexes_are_found() {
        let find = |key: &str, right: Value| {
            let condition: Value = json!({"match": {"left": {"meta": {"key": key}}, "right": right}});
            find_interface_index(
                &json!({"nftables": [{"rule": {"comment": "7", "expr": [condition]}}]}).to_string(),
            )
        };
        assert_eq!(find("iif", json!({"set": ["eth0", "2"]})).as_deref(), Some("2"));
        assert_eq!([find("iif", json!("eth0")), find("iifname", json!("2"))], [None, None]);
    }
}
