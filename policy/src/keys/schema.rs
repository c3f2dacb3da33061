//! Converts key tables to a JSON Schema.

use super::{IfAbsent, Key, TableKeys, ValueType};
use serde_json::{Map, Value, json};

/// Returns the schema of a file. It uses draft 7, which is the newest that common TOML editors support.
pub fn json_schema(title: &str, root: &TableKeys) -> Value {
    let mut schema = table_schema(root);
    schema["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    schema["title"] = title.into();
    schema
}

fn table_schema(table: &TableKeys) -> Value {
    let keys = table.valid_keys.iter();
    let properties: Map<_, _> = keys.clone().map(|key| (key.name.to_owned(), key_schema(key))).collect();
    let required: Vec<_> =
        keys.filter(|key| key.if_absent == IfAbsent::Required).map(|key| key.name).collect();
    json!({
        "type": "object",
        "description": without_links(&table.description.join("\n")),
        "properties": properties,
        "required": required,
        "additionalProperties": false,
    })
}

fn key_schema(key: &Key) -> Value {
    let mut schema = value_schema(key.value_type);
    let mut description = match key.value_type.table() {
        Some(table) if key.description.is_empty() => table.description.join("\n"),
        _ => key.description.to_owned(),
    };
    if let ValueType::Text(values) | ValueType::Texts(values) = key.value_type {
        description += &format!("\n\nValue: {values}.");
    }
    match key.if_absent {
        IfAbsent::Literal(text) => schema["default"] = serde_json::from_str(text).unwrap_or_default(),
        IfAbsent::Implied(text) => description += &format!("\n\nDefault: {text}."),
        IfAbsent::Required | IfAbsent::Optional => {}
    }
    schema["description"] = without_links(&description).into();
    schema
}

fn value_schema(value_type: ValueType) -> Value {
    match value_type {
        ValueType::Boolean => json!({ "type": "boolean" }),
        ValueType::Integer(min, max) => json!({ "type": "integer", "minimum": min, "maximum": max }),
        ValueType::Text(_) => json!({ "type": "string" }),
        ValueType::Texts(_) => json!({ "type": ["string", "array"], "items": { "type": "string" } }),
        ValueType::Keywords(words) => json!({ "type": "string", "enum": words }),
        ValueType::AnyOf(types) => {
            json!({ "anyOf": types.iter().copied().map(value_schema).collect::<Value>() })
        }
        ValueType::List(element) => json!({ "type": "array", "items": value_schema(*element) }),
        ValueType::OneOrList(element) => {
            json!({ "anyOf": [value_schema(*element), value_schema(ValueType::List(element))] })
        }
        ValueType::Map(_, value) => json!({ "type": "object", "additionalProperties": value_schema(*value) }),
        ValueType::Table(table) => table_schema(table),
    }
}

/// Replaces each Markdown link with its text, because an editor cannot resolve relative links.
fn without_links(markdown: &str) -> String {
    let (mut text, mut is_code) = (String::new(), false);
    let mut characters = markdown.chars();
    while let Some(character) = characters.next() {
        is_code ^= character == '`';
        match character {
            '[' if !is_code => {}
            ']' if !is_code => _ = characters.find(|it| *it == ')'),
            _ => text.push(character),
        }
    }
    text
}
