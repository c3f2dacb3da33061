//! Runs `ip` for a service namespace.

use serde_json::Value;
use std::path::{Path, PathBuf};
use tidegate_api::exit::CommandFailure;
use tokio::process::Command;

/// The macvlan device with the uplink's shared MAC address. It is up only while the service runs. Its parent stays
/// up, so that a standby knows whether it has carrier.
pub(super) const WAN_LINK: &str = "wan";
/// The device group that marks the parent.
pub(super) const PARENT_GROUP: &str = "74";

pub(super) struct Namespace {
    pub(super) name: String,
    /// The name for `ip netns`.
    pub(super) netns: String,
}

impl Namespace {
    pub(super) fn path(&self) -> PathBuf {
        Path::new("/run/netns").join(&self.netns)
    }

    pub(super) fn exists(&self) -> bool {
        self.path().exists()
    }

    /// Like [`ip`], but inside the namespace.
    pub(super) async fn ip(&self, arguments: &str) -> Result<Vec<Value>, CommandFailure> {
        ip(&format!("-n {} {arguments}", self.netns)).await
    }

    pub(super) fn command(&self, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.netns, program]);
        command
    }
}

/// Runs `ip` with arguments that are separated by spaces, and returns the objects that it lists.
pub(super) async fn ip(arguments: &str) -> Result<Vec<Value>, CommandFailure> {
    let output = output_of(
        Command::new("ip").arg("-json").args(arguments.split_whitespace()),
        &format!("ip {arguments}"),
    )
    .await?;
    Ok(serde_json::from_slice(&output).unwrap_or_default())
}

/// Runs a command, which is called `label` in the error message.
pub(super) async fn output_of(command: &mut Command, label: &str) -> Result<Vec<u8>, CommandFailure> {
    let error = match command.output().await {
        Ok(output) if output.status.success() => return Ok(output.stdout),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(CommandFailure::error(format!("`{label}` failed: {error}")))
}
