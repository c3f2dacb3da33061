//! The `policy backup` command.

use super::OutputFormat;
use super::output::print_as_json_or_text;
use serde::Serialize;
use std::io;
use std::path::Path;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request::{self, NoParams};
use tidegate_api::{PolicyBackup, format_count};
use tidegate_util::files::write_durably;

/// The output of `policy backup` and `policy restore`.
#[derive(Serialize)]
pub(super) struct BackupSummary {
    /// The revision that was saved, or that is active after the restore.
    pub(super) revision: u32,
    lists: u64,
    blocks: u64,
}

impl BackupSummary {
    pub(super) fn new(revision: u32, backup: &PolicyBackup) -> BackupSummary {
        BackupSummary { revision, lists: backup.lists.len() as u64, blocks: backup.blocks.len() as u64 }
    }

    pub(super) fn describe_lists_and_blocks(&self) -> String {
        format!("{} and {}", format_count(self.lists, "address list"), format_count(self.blocks, "block"))
    }
}

pub(super) async fn run_backup(client: &ControlClient, output: OutputFormat, file: &Path) -> CommandResult {
    // The rename would replace a device or a symbolic link, such as /dev/stdout.
    if file == Path::new("-") || file.symlink_metadata().is_ok_and(|it| !it.is_file()) {
        return Err(CommandFailure::usage_error(format!(
            "cannot write the backup to {}: it is not a regular file\n  help: specify a file name",
            file.display()
        )));
    }
    let backup: PolicyBackup = client.query(request::BackUpPolicy, &NoParams {}).await?;
    write_private_file(file, &backup)
        .map_err(|error| CommandFailure::error(format!("cannot write {}: {error}", file.display())))?;
    print_as_json_or_text(output, &BackupSummary::new(backup.revision, &backup), |it| {
        format!("saved revision {}, {} to {}\n", it.revision, it.describe_lists_and_blocks(), file.display())
    })?;
    Ok(Exit::Ok)
}

/// Replaces `file` atomically and durably. The new file has mode 0600 from its creation.
fn write_private_file(file: &Path, backup: &PolicyBackup) -> io::Result<()> {
    write_durably(file, (serde_json::to_string_pretty(backup)? + "\n").as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    const BACKUP: &str = r#"{"tidegate_backup": 1, "revision": 3, "policy": "secret", "lists": {"a": ["192.0.2.1"]}, "blocks": []}"#;

    /// Fails if the backup inherits the mode of the file that it replaces, or leaves a temporary file behind.
    #[test]
    fn backup_replaces_a_readable_file_privately() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("backup.json");
        std::fs::write(&file, "old").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
        write_private_file(&file, &serde_json::from_str::<PolicyBackup>(BACKUP).unwrap()).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(
            serde_json::from_str::<PolicyBackup>(&std::fs::read_to_string(&file).unwrap()).unwrap().policy,
            "secret"
        );
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }
}
