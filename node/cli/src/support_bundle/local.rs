//! Reads the parts of a support bundle that need no daemon. An invalid file is omitted together with its diagnostics,
//! because a secret could be anywhere in it.

use super::secrets::without_secrets;
use std::io::{self, Read};
use std::path::Path;
use std::process::Stdio;
use tidegate_api::exit::CommandFailure;
use tidegate_api::files::read_utf8;
use tidegate_config::Config;
use tidegate_config::policy::check_committed_policy;
use tidegate_policy::FILE_BYTES_MAX;
use tokio::io::AsyncReadExt;

/// Longer listings, such as a full BGP table, are cut off.
const LISTING_BYTES_MAX: u64 = 8 << 20;

pub(super) fn versions() -> String {
    let kernel: String = std::fs::read_to_string("/proc/version").unwrap_or_default();
    format!("tidegate {}\n{kernel}", env!("CARGO_PKG_VERSION"))
}

pub(super) fn load_config(file: &Path) -> Option<Config> {
    tidegate_config::parse(file, read_regular_file(file)?).ok()
}

pub(super) fn config_text(file: &Path) -> Result<String, CommandFailure> {
    valid_text(file, "node check", |text| tidegate_config::parse(file, text.to_owned()).is_ok())
}

pub(super) fn policy_text(file: &Path) -> Result<String, CommandFailure> {
    valid_text(file, "policy check", |text| check_committed_policy("", text).1.is_some())
}

fn valid_text(file: &Path, command: &str, is_valid: impl Fn(&str) -> bool) -> Result<String, CommandFailure> {
    without_secrets(&read_regular_file(file).filter(|text| is_valid(text)).ok_or_else(|| {
        CommandFailure::error(format!(
            "{} is unreadable or invalid; run `tidegate {command}`",
            file.display()
        ))
    })?)
}

/// Refuses a named pipe, which could block forever.
fn read_regular_file(file: &Path) -> Option<String> {
    file.is_file().then(|| read_utf8(file, FILE_BYTES_MAX).ok())?
}

/// Reads a file that a crash may have damaged.
pub(super) fn file_text(file: &Path) -> Result<String, CommandFailure> {
    let mut bytes: Vec<u8> = Vec::new();
    std::fs::File::open(file)
        .and_then(|opened| opened.take(LISTING_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|error| CommandFailure::error(format!("cannot read {}: {error}", file.display())))?;
    Ok(listing_text(&bytes))
}

pub(super) async fn ip(arguments: &str) -> Result<String, CommandFailure> {
    let failure = |error: io::Error| CommandFailure::error(format!("cannot run `ip {arguments}`: {error}"));
    let mut command = tokio::process::Command::new("ip");
    command.args(arguments.split(' ')).stdout(Stdio::piped()).kill_on_drop(true);
    let (mut child, mut bytes) = (command.spawn().map_err(failure)?, Vec::new());
    if let Some(stdout) = child.stdout.as_mut() {
        stdout.take(LISTING_BYTES_MAX).read_to_end(&mut bytes).await.map_err(failure)?;
    }
    Ok(listing_text(&bytes))
}

fn listing_text(bytes: &[u8]) -> String {
    let end: &str = if bytes.len() as u64 == LISTING_BYTES_MAX { "\n(cut off)\n" } else { "" };
    format!("{}{end}", String::from_utf8_lossy(bytes))
}
