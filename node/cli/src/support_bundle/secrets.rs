//! Removes the secrets from valid configurations and policies.

use tidegate_api::exit::CommandFailure;
use toml::Value;

/// A PEM text may include a private key by mistake, and the arguments of a command may include a token.
const HIDDEN_KEYS: [&str; 7] =
    ["password", "preshared_key", "public_key", "certificate", "ca", "crl", "command"];

/// Rewrites a TOML text without the hidden values, and without comments, which may hold old secrets.
pub(super) fn without_secrets(text: &str) -> Result<String, CommandFailure> {
    let mut table: toml::Table =
        text.parse().map_err(|_| CommandFailure::error("the file is not valid TOML"))?;
    table.iter_mut().for_each(|(key, value)| hide_secrets(key, value));
    Ok(table.to_string())
}

fn hide_secrets(key: &str, value: &mut Value) {
    match value {
        _ if HIDDEN_KEYS.contains(&key) => *value = "hidden".into(),
        Value::Table(table) => table.iter_mut().for_each(|(key, value)| hide_secrets(key, value)),
        Value::Array(values) => values.iter_mut().for_each(|value| hide_secrets(key, value)),
        _ => {}
    }
}
