//! The `support-bundle` command, which collects this member's state into one archive without secrets.

use crate::OutputFormat;
use crate::output::print_as_json_or_text;
use futures::future::join_all;
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};
use tidegate_api::PolicyTextQuery;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request::{self, ApiRequest};
use tidegate_util::unix_ms;
use toml::Value;

/// The responses of these endpoints contain no secrets, and no flows.
const VIEWS: [&str; 15] = [
    request::Status::PATH,
    request::Events::PATH,
    request::Drops::PATH,
    request::Ports::PATH,
    request::PolicyHistory::PATH,
    request::Blocks::PATH,
    request::Groups::PATH,
    request::Cluster::PATH,
    request::ClusterMembers::PATH,
    request::ClusterHistory::PATH,
    request::Occupancy::PATH,
    request::Impact::PATH,
    request::SyncStatus::PATH,
    request::SummarizeSessions::PATH,
    request::DrillReports::PATH,
];
/// A PEM text may include a private key by mistake, and the arguments of a command may include a token.
const HIDDEN_KEYS: [&str; 7] =
    ["password", "preshared_key", "public_key", "certificate", "ca", "crl", "command"];
const CONFIG_FILE_DEFAULT: &str = "/etc/tidegate/node.toml";

/// A file name, and its content or the reason why that is missing.
type Part = (String, Result<String, CommandFailure>);

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    file: Option<PathBuf>,
) -> CommandResult {
    let status = client.get(request::Status).await?;
    let name = format!("tidegate-{}-{}", status.node, unix_ms() / 1_000);
    let file = file.unwrap_or_else(|| format!("{name}.tar").into());
    let view = async |path: &str| {
        (format!("{}.json", path.trim_start_matches("/v1/").replace('/', "-")), client.get_text(path).await)
    };
    let mut parts: Vec<Part> = Vec::new();
    // A peer answers only a few requests at a time.
    for paths in VIEWS.chunks(4) {
        parts.extend(join_all(paths.iter().map(|path| view(path))).await);
    }
    let policy = client.query(request::PolicyText, &PolicyTextQuery { revision: None }).await;
    parts.extend([
        ("metrics.txt".to_owned(), client.get_text("/metrics").await),
        ("policy.toml".to_owned(), policy.and_then(|it| without_secrets(&it.text))),
        (
            "node.toml".to_owned(),
            read_config(Path::new(status.config_file.as_deref().unwrap_or(CONFIG_FILE_DEFAULT))),
        ),
    ]);
    write_archive(&file, &name, &parts)
        .map_err(|error| CommandFailure::error(format!("cannot write {}: {error}", file.display())))?;
    let missing: Vec<_> =
        parts.iter().filter(|(_, content)| content.is_err()).map(|(name, _)| name.as_str()).collect();
    print_as_json_or_text(
        output,
        &json!({ "file": file.display().to_string(), "missing": missing }),
        |_| {
            let missing = if missing.is_empty() {
                String::new()
            } else {
                format!("not available: {}\n", missing.join(", "))
            };
            format!("wrote {}\n{missing}", file.display())
        },
    )?;
    Ok(Exit::Ok)
}

/// Omits an invalid file and its diagnostics, because a secret could be anywhere in it.
fn read_config(file: &Path) -> Result<String, CommandFailure> {
    let text = tidegate_config::load(file).ok().and_then(|_| std::fs::read_to_string(file).ok());
    without_secrets(&text.ok_or_else(|| {
        CommandFailure::error("the file is unreadable or invalid; run `tidegate node check`")
    })?)
}

/// Rewrites a TOML text without the hidden values, and without comments, which may hold old secrets.
fn without_secrets(text: &str) -> Result<String, CommandFailure> {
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

/// Creates a private file, completely or not at all. Never overwrites one.
fn write_archive(file: &Path, directory: &str, parts: &[Part]) -> io::Result<()> {
    let mut archive = tar::Builder::new(tempfile::NamedTempFile::new_in(file.parent().unwrap_or(file))?);
    for (name, content) in parts {
        let (suffix, text) =
            content.as_ref().map_or_else(|failure| (".error", &failure.message), |text| ("", text));
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(unix_ms() / 1_000);
        archive.append_data(&mut header, format!("{directory}/{name}{suffix}"), text.as_bytes())?;
    }
    archive.into_inner()?.persist_noclobber(file)?;
    Ok(())
}
