//! The `schema` command.

use crate::args::schema::SchemaSubject;
use crate::output::print_json;
use tidegate_api::exit::{CommandResult, Exit};
use tidegate_policy::keys::json_schema;

pub(super) fn run(subject: SchemaSubject) -> CommandResult {
    print_json(&match subject {
        SchemaSubject::Policy => json_schema("Tidegate policy", &tidegate_policy::POLICY_KEYS),
        SchemaSubject::Node => json_schema("Tidegate node configuration", &tidegate_config::CONFIG_KEYS),
        SchemaSubject::Api => tidegate_api::openapi::document(),
    })?;
    Ok(Exit::Ok)
}
