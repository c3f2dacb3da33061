//! The `policy backup` and `policy restore` commands.

use super::OutputFormat;
use super::apply::warn_nodes_not_enforcing_revision;
use super::blocks::describe_unconfirmed_nodes;
use super::output::print_as_json_or_text;
use super::policy_peers::review_apply;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use tempfile::NamedTempFile;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::files::read_utf8;
use tidegate_api::request::{self, NoParams};
use tidegate_api::{
    AddressListEntry, ApplyRequest, BlockList, BlockRequest, ListEdit, ListEditRequest, ListEditResponse,
    PolicyBackup, PolicyChangeResponse, format_count,
};
use tidegate_policy::diagnostic::render;

/// Read limit for a backup file, ample for the largest policy and the largest lists.
const BACKUP_BYTES_MAX: usize = 256 << 20;

/// The output of both commands.
#[derive(Serialize)]
struct BackupSummary {
    /// The revision that was saved, or that is active after the restore.
    revision: u32,
    lists: u64,
    blocks: u64,
}

impl BackupSummary {
    fn new(revision: u32, backup: &PolicyBackup) -> BackupSummary {
        BackupSummary { revision, lists: backup.lists.len() as u64, blocks: backup.blocks.len() as u64 }
    }

    fn describe_lists_and_blocks(&self) -> String {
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
    let directory: &Path = file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut temporary: NamedTempFile = NamedTempFile::new_in(directory)?;
    temporary.write_all((serde_json::to_string_pretty(backup)? + "\n").as_bytes())?;
    temporary.as_file().sync_all()?;
    temporary.persist(file)?;
    File::open(directory)?.sync_all()
}

/// Parses a backup and checks its list entries. Errors do not quote the text, which contains secrets.
fn parse_backup(text: &str) -> Result<PolicyBackup, String> {
    let backup: PolicyBackup = serde_json::from_str(text).map_err(|error| {
        format!("the file is damaged at line {}, or is not from `tidegate policy backup`", error.line())
    })?;
    if backup.version != PolicyBackup::VERSION {
        return Err(format!("this release cannot read backups of version {}", backup.version));
    }
    for (name, entries) in &backup.lists {
        if let Some(reason) = entries.iter().find_map(|entry| entry.parse::<AddressListEntry>().err()) {
            return Err(format!("the list {name:?} has an invalid entry: {reason}"));
        }
    }
    Ok(backup)
}

/// Applies the backup's policy, then replaces the entries of its lists and adds its blocks. The policy must
/// come first, because it declares the lists. Every step is idempotent.
pub(super) async fn run_restore(
    client: &ControlClient,
    output: OutputFormat,
    file: &Path,
    yes: bool,
) -> CommandResult {
    let name: String = file.display().to_string();
    let backup: PolicyBackup = read_utf8(file, BACKUP_BYTES_MAX)
        .map_err(|error| error.to_string())
        .and_then(|text| parse_backup(&text))
        .map_err(|reason| {
            CommandFailure::usage_error(format!("cannot restore {name}: {reason}; nothing was changed"))
        })?;
    let mut change: ApplyRequest = ApplyRequest {
        file: format!("policy in {name}"),
        text: backup.policy.clone(),
        expected_active_revision: None,
        dry_run: false,
        confirm_within_ms: None,
        allow_lockout: yes,
    };
    review_apply(client, &mut change, false).await?;
    let applied: PolicyChangeResponse = client.query(request::ApplyPolicy, &change).await?;
    eprint!("{}", render(&applied.warnings, None));
    let policy_exit: Exit = warn_nodes_not_enforcing_revision(&applied);
    let is_complete: bool = restore_lists_and_blocks(client, &backup, yes).await.map_err(|failure| {
        let message: String = format!(
            "{}\n  the policy is restored, but not all lists and blocks are; fix the cause, and run the \
             command again",
            failure.message.trim_end()
        );
        CommandFailure::new(failure.exit_code, message)
    })?;
    print_as_json_or_text(output, &BackupSummary::new(applied.revision, &backup), |it| {
        format!("restored the policy as revision {}, {}\n", it.revision, it.describe_lists_and_blocks())
    })?;
    Ok(if is_complete { policy_exit } else { Exit::Degraded })
}

/// Returns true if all changes are committed, and all nodes that carry traffic have confirmed them.
async fn restore_lists_and_blocks(
    client: &ControlClient,
    backup: &PolicyBackup,
    yes: bool,
) -> Result<bool, CommandFailure> {
    let mut is_complete: bool = true;
    for (list, entries) in &backup.lists {
        let edit: ListEditRequest =
            ListEditRequest { list: list.clone(), edit: ListEdit::Replace, entries: entries.clone() };
        let edited: ListEditResponse = client.query(request::EditList, &edit).await?;
        eprint!(
            "{}",
            describe_unconfirmed_nodes(&edited.unanswered_nodes, &edited.forwarding_without_change)
        );
        is_complete &= edited.forwarding_without_change.is_empty();
    }
    for saved in &backup.blocks {
        let block: BlockRequest = BlockRequest {
            prefix: saved.prefix,
            duration_s: None,
            reason: saved.reason.clone(),
            allow_lockout: yes,
            if_needed: true,
        };
        let added: BlockList = client.query(request::Block, &block).await?;
        eprint!("{}", describe_unconfirmed_nodes(&added.unanswered_nodes, &added.forwarding_without_change));
        for warning in added.warnings.iter().chain(&added.uncommitted_reason) {
            eprintln!("warning: block of {}: {warning}", saved.prefix);
        }
        is_complete &= added.uncommitted_reason.is_none() && added.forwarding_without_change.is_empty();
    }
    Ok(is_complete)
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
        write_private_file(&file, &parse_backup(BACKUP).unwrap()).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(parse_backup(&std::fs::read_to_string(&file).unwrap()).unwrap().policy, "secret");
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }

    /// Fails if a bad file is noticed only after the policy was applied, or if the error reveals its contents.
    #[test]
    fn bad_backups_are_rejected_without_quoting() {
        for (text, expected) in [
            (BACKUP[..60].to_owned(), "damaged"),
            (BACKUP.replace('3', "\"secret\""), "damaged"),
            (BACKUP.replace(": 1,", ": 2,"), "version 2"),
            (BACKUP.replace("192.0.2.1", "secret"), "invalid entry"),
        ] {
            let reason: String = parse_backup(&text).err().unwrap();
            assert!(reason.contains(expected) && !reason.contains("secret"), "{reason}");
        }
    }
}
