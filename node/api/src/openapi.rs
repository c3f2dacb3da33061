//! Builds the OpenAPI description of the operator API from the endpoint table and the types' schemas.

use crate::request::{ApiRequest, OPERATIONS, Operation, RequestEncoding, Session};
use crate::{ErrorBody, HealthProbe, Version};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

const JSON: &str = "application/json";

/// Returns the OpenAPI 3.1 document.
pub fn document() -> Value {
    let mut generator = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(merge_constants_into_enum))
        .into_generator();
    let mut paths = monitoring_paths(&mut generator);
    for operation in OPERATIONS.iter().flatten() {
        let method = if operation.encoding == RequestEncoding::QueryString { "get" } else { "post" };
        paths[operation.path][method] = describe_operation(operation, &mut generator);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Tidegate",
            "version": Version::current().version,
            "description": "The operator API. Later releases add fields and values, so clients must ignore \
                            those that they do not know. If a request has unknown fields and is not refused, \
                            the response names them under `warning`.",
        },
        "servers": [{
            "url": "http://localhost",
            "description": "Connect through the control socket, by default /run/tidegate/control.sock.",
        }],
        "paths": paths,
        "components": { "schemas": generator.take_definitions(true) },
    })
}

fn describe_operation(operation: &Operation, generator: &mut SchemaGenerator) -> Value {
    let mut schema = (operation.response_schema)(generator);
    // Some client generators reject the schema `true`.
    schema.ensure_object();
    let success = match operation.is_stream {
        true => response("A stream. The schema describes each line.", "application/x-ndjson", &schema),
        false => response("The request succeeded.", JSON, &schema),
    };
    let error = response("The request failed.", JSON, &generator.subschema_for::<ErrorBody>());
    let mut described = json!({
        "operationId": operation.name,
        "summary": operation.summary,
        "responses": { "200": success, "default": error },
    });
    let request = (operation.request_schema)(generator);
    if operation.encoding == RequestEncoding::QueryString {
        let mut fields = definition_of(&request, generator).clone();
        // This endpoint shares its request type with the listings.
        if operation.path == Session::PATH {
            fields["required"] = json!(["id"]);
        }
        described["parameters"] = query_parameters(&fields).into();
    } else {
        described["requestBody"] = json!({ "required": true, "content": { JSON: { "schema": request } } });
    }
    described
}

fn response(description: &str, media_type: &str, schema: &Schema) -> Value {
    json!({ "description": description, "content": { media_type: { "schema": schema } } })
}

/// Follows the schema's `$ref`, if it has one.
fn definition_of<'a>(schema: &'a Schema, generator: &'a SchemaGenerator) -> &'a Value {
    let name = schema.get("$ref").and_then(Value::as_str).and_then(|path| path.rsplit('/').next());
    name.and_then(|name| generator.definitions().get(name)).unwrap_or(schema.as_value())
}

/// Returns the top-level fields of an operator request, or `None` if its parser rejects all others.
pub fn fields_if_lenient(path: &str, encoding: RequestEncoding) -> Option<Vec<String>> {
    let operation = OPERATIONS.iter().flatten().find(|it| it.path == path && it.encoding == encoding)?;
    let mut generator = SchemaGenerator::default();
    let schema = (operation.request_schema)(&mut generator);
    let request = definition_of(&schema, &generator);
    let is_lenient = request["type"] == "object" && request["additionalProperties"] != false;
    is_lenient.then(|| request["properties"].as_object().into_iter().flat_map(Map::keys).cloned().collect())
}

/// Returns one query parameter for each field of a struct.
fn query_parameters(request: &Value) -> Vec<Value> {
    let fields = request["properties"].as_object().into_iter().flatten();
    let to_parameter = |(name, field): (&String, &Value)| {
        let is_required = request["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
        // A query string has no null, which is the second alternative of an optional field.
        let mut schema = field.pointer("/anyOf/0").unwrap_or(field).as_object().cloned().unwrap_or_default();
        schema.retain(|key, value| key != "description" && !value.is_null());
        schema.extend(field.pointer("/type/0").map(|it| ("type".to_owned(), it.clone())));
        let description = field["description"].as_str().unwrap_or_default();
        json!({
            "name": name, "in": "query", "required": is_required, "description": description, "schema": schema,
        })
    };
    fields.map(to_parameter).collect()
}

/// Describes the routes that the control socket shares with the metrics listener.
fn monitoring_paths(generator: &mut SchemaGenerator) -> Value {
    let (probe, text) = (generator.subschema_for::<HealthProbe>(), generator.subschema_for::<String>());
    let health = json!({
        "200": response("The check passed.", JSON, &probe),
        "503": response("The check failed.", JSON, &probe),
    });
    let text_of_type = |media_type| json!({ "200": response("The request succeeded.", media_type, &text) });
    let paths = [
        ("/livez", "Liveness", "Checks whether the daemon is alive.", health.clone()),
        ("/readyz", "Readiness", "Checks whether the node should receive traffic.", health),
        ("/metrics", "Metrics", "Returns the Prometheus metrics.", text_of_type("text/plain")),
        ("/", "StatusPage", "Returns the status page.", text_of_type("text/html")),
    ];
    let paths = paths.map(|(path, name, summary, responses)| {
        let operation = json!({ "operationId": name, "summary": summary, "responses": responses });
        (path.to_owned(), json!({ "get": operation }))
    });
    Map::from_iter(paths).into()
}

/// Rewrites a choice of documented strings as one `enum`, which is the form that client generators expect.
fn merge_constants_into_enum(schema: &mut Schema) {
    let Some(choices) = schema.get("oneOf").and_then(Value::as_array) else { return };
    if choices.iter().any(|choice| choice["type"] != "string") {
        return;
    }
    let mut description = format!("{}\n", schema.as_value()["description"].as_str().unwrap_or_default());
    let mut values = Vec::new();
    for choice in choices {
        values.extend(choice.get("const").into_iter().chain(choice["enum"].as_array().into_iter().flatten()));
        if let (Some(value), Some(text)) = (choice["const"].as_str(), choice["description"].as_str()) {
            description += &format!("\n- `{value}` {text}");
        }
    }
    *schema = schemars::json_schema!({ "type": "string", "enum": values, "description": description.trim() });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_snapshots::manual::{check_page, table};

    fn field_names(fields: &[Value]) -> String {
        let mut names: Vec<_> =
            fields.iter().map(|it| (it["required"] != true, it["name"].as_str().unwrap())).collect();
        names.sort_unstable();
        let filters = schemars::schema_for!(crate::SessionQuery);
        let filters = filters.as_value()["properties"].as_object().unwrap();
        let has_filters = filters.keys().all(|filter| names.iter().any(|(_, name)| name == filter));
        names.retain(|(is_optional, name)| !is_optional || !has_filters || !filters.contains_key(*name));
        let names =
            names.iter().map(
                |(is_optional, name)| {
                    if *is_optional { format!("`{name}`") } else { format!("**`{name}`**") }
                },
            );
        names.chain(has_filters.then(|| "session filters".to_owned())).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn snapshot_of_api_page() {
        let (document, mut rows) = (document(), Vec::new());
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let fields = match operation["requestBody"]["content"][JSON]["schema"]["$ref"].as_str() {
                    Some(reference) => {
                        let body = document.pointer(&reference[1..]).unwrap();
                        match body["oneOf"].as_array() {
                            Some(choices) => choices.iter().map(query_parameters).collect(),
                            None => vec![query_parameters(body)],
                        }
                    }
                    None => operation["parameters"].as_array().into_iter().cloned().collect(),
                };
                let is_stream =
                    operation["responses"]["200"]["content"].get("application/x-ndjson").is_some();
                rows.push([
                    format!("`{} {path}`{}", method.to_uppercase(), if is_stream { " (stream)" } else { "" }),
                    operation["summary"].as_str().unwrap().to_owned(),
                    fields.iter().map(|it| field_names(it)).collect::<Vec<_>>().join(" or "),
                ]);
            }
        }
        let endpoints = table(["Endpoint", "Purpose", "Fields (bold if required)"], rows);
        check_page("reference/api.md", [("endpoints", endpoints)]);
    }
}
