//! The `support-bundle` command, which collects this member's state into one archive without secrets.

mod local;
mod secrets;

use crate::OutputFormat;
use crate::output::print_as_json_or_text;
use futures::future::join_all;
use secrets::without_secrets;
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidegate_api::PolicyTextQuery;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request::{self, ApiRequest};
use tidegate_config::{CLUSTER_DIRECTORY_DEFAULT, Config, JOURNAL_FILE_NAMES, host_name};
use tidegate_util::unix_ms;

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
const CONFIG_FILE_DEFAULT: &str = "/etc/tidegate/node.toml";
const METRICS_PATH: &str = "/metrics";
const POLICY_PART: &str = "policy.toml";
/// File names, and the arguments of `ip`. The option `-details` would show the keys of tunnels.
const KERNEL_VIEWS: [(&str, &str); 4] = [
    ("ip-address.txt", "-statistics address"),
    ("ip-route.txt", "route show table all"),
    ("ip-rule.txt", "-4 rule"),
    ("ip6-rule.txt", "-6 rule"),
];
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// A file name, and its content or the reason why that is missing.
type Part = (String, Result<String, CommandFailure>);

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    file: Option<PathBuf>,
    config_file: Option<PathBuf>,
) -> CommandResult {
    let status = in_time(client.get(request::Status))
        .await
        .inspect_err(|failure| {
            eprintln!("warning: cannot get the daemon's status: {}", failure.message.trim_end())
        })
        .ok();
    let config_file: PathBuf = config_file
        .or_else(|| status.as_ref()?.config_file.as_ref().map(PathBuf::from))
        .unwrap_or_else(|| CONFIG_FILE_DEFAULT.into());
    let config: Option<Config> = local::load_config(&config_file);
    let mut parts: Vec<Part> = daemon_parts(client, status.is_some()).await;
    parts.extend(local_parts(config.as_ref(), &config_file, &parts).await);
    let node: String = status.map(|it| it.node).or(config.map(|it| it.name)).unwrap_or_else(host_name);
    let name: String = format!("tidegate-{node}-{}", unix_ms() / 1_000);
    let file: PathBuf = file.unwrap_or_else(|| format!("{name}.tar").into());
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

async fn daemon_parts(client: &ControlClient, is_responding: bool) -> Vec<Part> {
    let fetch = async |path: &str| -> Part {
        match path {
            METRICS_PATH => ("metrics.txt".to_owned(), in_time(client.get_text(path)).await),
            request::PolicyText::PATH => {
                let policy =
                    in_time(client.query(request::PolicyText, &PolicyTextQuery { revision: None })).await;
                (POLICY_PART.to_owned(), policy.and_then(|it| without_secrets(&it.text)))
            }
            _ => {
                let name: String = path.trim_start_matches("/v1/").replace('/', "-");
                (format!("{name}.json"), in_time(client.get_text(path)).await)
            }
        }
    };
    let paths: Vec<&str> = [&VIEWS[..], &[METRICS_PATH, request::PolicyText::PATH]].concat();
    let mut parts: Vec<Part> = Vec::new();
    // A peer answers only a few requests at a time, but a hung daemon should cost only one timeout.
    for paths in paths.chunks(if is_responding { 4 } else { paths.len() }) {
        parts.extend(join_all(paths.iter().map(|path| fetch(path))).await);
    }
    parts
}

/// Returns the parts that need no daemon, and files in place of the events and the policy if `from_daemon` lacks them.
async fn local_parts(config: Option<&Config>, config_file: &Path, from_daemon: &[Part]) -> Vec<Part> {
    let lacks = |part: &str| from_daemon.iter().any(|(name, content)| name == part && content.is_err());
    let mut parts: Vec<Part> = vec![
        ("version.txt".to_owned(), Ok(local::versions())),
        ("node.toml".to_owned(), local::config_text(config_file)),
    ];
    if let Some(file) = config.and_then(|it| it.policy.as_deref()).filter(|_| lacks(POLICY_PART)) {
        parts.push(("policy-file.toml".to_owned(), local::policy_text(file)));
    }
    let directory: &Path =
        config.map_or(Path::new(CLUSTER_DIRECTORY_DEFAULT), |it| &it.cluster.state_directory);
    for name in JOURNAL_FILE_NAMES.as_flattened().iter().filter(|_| lacks("events.json")) {
        let file: PathBuf = directory.join(name);
        parts.extend(file.try_exists().unwrap_or(true).then(|| (name.to_string(), local::file_text(&file))));
    }
    let listings = KERNEL_VIEWS
        .map(|(name, arguments)| async move { (name.to_owned(), in_time(local::ip(arguments)).await) });
    parts.extend(join_all(listings).await);
    parts
}

async fn in_time<T>(work: impl Future<Output = Result<T, CommandFailure>>) -> Result<T, CommandFailure> {
    let late = |_| Err(CommandFailure::error(format!("no answer within {} s", PART_TIMEOUT.as_secs())));
    tokio::time::timeout(PART_TIMEOUT, work).await.unwrap_or_else(late)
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
