//! The `policy restore` command. It validates the backup, adds its blocks, and then follows the plan of
//! [`tidegate_policy::restore`].

use super::OutputFormat;
use super::apply::warn_nodes_not_enforcing_revision;
use super::blocks::describe_unconfirmed_nodes;
use super::output::print_as_json_or_text;
use super::policy_backup::BackupSummary;
use super::policy_peers::{ActivePolicy, fetch_active_policy, review_apply};
use super::policy_request::send_apply;
use super::prompt::{confirm, require_yes_or_terminal};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::files::read_utf8;
use tidegate_api::request;
use tidegate_api::{
    AddressListEntry, ApplyRequest, BLOCKED_PREFIXES_MAX, BlockList, LIST_PREFIXES_MAX, ListEdit,
    ListEditRequest, ListQuery, PolicyBackup, PolicyChangeResponse, RestoreBlocksRequest, SavedBlock,
    TOTAL_HOST_NAMES_MAX, TOTAL_LIST_PREFIXES_MAX, UnansweredNode, validate_block,
};
use tidegate_config::policy::check_committed_policy;
use tidegate_policy::diagnostic::render;
use tidegate_policy::peer_records::PeerMode;
use tidegate_policy::restore::{ListCapacity, ListContents, PolicyAndLists, RestoreStep, plan_restore};
use tokio::time::Instant;

/// Read limit for a backup file, ample for the largest policy and the largest lists.
const BACKUP_BYTES_MAX: usize = 256 << 20;
/// The limits on the lists in a backup.
const BACKUP_CAPACITY: ListCapacity = ListCapacity {
    total_prefixes_max: TOTAL_LIST_PREFIXES_MAX,
    prefixes_with_copies_max: TOTAL_LIST_PREFIXES_MAX,
    total_hosts_max: TOTAL_HOST_NAMES_MAX,
};
/// A cluster also has room for a temporary copy of every prefix.
const CLUSTER_CAPACITY: ListCapacity =
    ListCapacity { prefixes_with_copies_max: 2 * TOTAL_LIST_PREFIXES_MAX, ..BACKUP_CAPACITY };
/// The restore continues once no further host name has resolved for this long.
const HOST_NAME_TIMEOUT: Duration = Duration::from_secs(10);
const HOST_NAME_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest commit-confirm timeout. A rollback would combine the old rules with the new lists.
const PAUSE_TIMEOUT_MS: u64 = 24 * 3_600 * 1_000;

pub(super) async fn run_restore(
    client: &ControlClient,
    output: OutputFormat,
    file: &Path,
    yes: bool,
) -> CommandResult {
    let name: String = file.display().to_string();
    let invalid = |reason: String| {
        CommandFailure::usage_error(format!("cannot restore {name}, and nothing was changed: {reason}"))
    };
    let text: String = read_utf8(file, BACKUP_BYTES_MAX).map_err(|error| invalid(error.to_string()))?;
    let (backup, wanted): (PolicyBackup, PolicyAndLists) = parse_backup(&text).map_err(invalid)?;
    check_cluster_accepts_changes(client).await?;
    let ActivePolicy { revision, text: policy, .. } = fetch_active_policy(client).await?;
    let mut change: ApplyRequest = ApplyRequest {
        comment: None,
        file: format!("policy in {name}"),
        text: backup.policy.clone(),
        expected_active_revision: Some(revision),
        dry_run: false,
        confirm_within_ms: None,
        allow_lockout: yes,
        is_stored_policy: true,
        peer_mode: PeerMode::Restore,
        kept_peers: Vec::new(),
    };
    let preview: PolicyChangeResponse =
        send_apply(client, &ApplyRequest { dry_run: true, ..change.clone() }).await?;
    review_apply(client, &mut change, false).await?;
    let current = PolicyAndLists { policy, lists: fetch_lists(client).await? };
    let steps: Vec<RestoreStep> = plan_restore(&current, &wanted, preview.unchanged, CLUSTER_CAPACITY)
        .map_err(|error| invalid(error.message().to_owned()))?;
    if matches!(steps.first(), Some(RestoreStep::PauseTraffic(_))) {
        let consequence: &str = "The cluster cannot hold its address lists and those of the backup at once. The restore \
            must pause all traffic while it replaces them, and may empty the lists that the backup does not have";
        require_yes_or_terminal(yes, consequence)?;
        confirm(yes, &format!("{consequence}. Continue?"))?;
    }
    eprint!("{}", render(&preview.warnings, None));
    let mut restore = Restore { client, change, revision, exit: Exit::Ok };
    let run = async {
        restore.add_blocks(&backup.blocks).await?;
        restore.run_steps(steps).await
    };
    run.await.map_err(|failure| {
        let advice: &str = "the restore is not complete; fix the cause, and run the command again";
        CommandFailure::new(failure.exit_code, format!("{}\n  {advice}", failure.message.trim_end()))
    })?;
    print_as_json_or_text(output, &BackupSummary::new(restore.revision, &backup), |it| {
        format!("restored the policy as revision {}, {}\n", it.revision, it.describe_lists_and_blocks())
    })?;
    Ok(restore.exit)
}

/// Parses a backup, and checks its lists and blocks. Errors do not quote the text, which contains secrets.
fn parse_backup(text: &str) -> Result<(PolicyBackup, PolicyAndLists), String> {
    let backup: PolicyBackup = serde_json::from_str(text).map_err(|error| {
        format!("the file is damaged at line {}, or is not from `tidegate policy backup`", error.line())
    })?;
    if backup.version != PolicyBackup::VERSION {
        return Err(format!("this release cannot read backups of version {}", backup.version));
    }
    backup.blocks.iter().try_for_each(|block| validate_block(block.prefix, &block.reason))?;
    // The daemon reports the errors of an invalid policy.
    let declared = check_committed_policy("", &backup.policy).1.map(|file| file.address_lists);
    let mut wanted = PolicyAndLists { policy: backup.policy.clone(), lists: BTreeMap::new() };
    for (name, entries) in &backup.lists {
        if declared.as_ref().is_some_and(|lists| lists.iter().all(|list| *list.name != **name)) {
            return Err(format!("its policy does not declare the list {name:?}"));
        }
        let list: &mut ListContents = wanted.lists.entry(name.clone()).or_default();
        for entry in entries {
            match entry
                .parse()
                .map_err(|reason| format!("the list {name:?} has an invalid entry: {reason}"))?
            {
                AddressListEntry::Prefix(prefix) => list.prefixes.extend([prefix]),
                AddressListEntry::Host(host) => list.hosts.extend([(host, Vec::new())]),
            }
        }
        if list.prefixes.len() > LIST_PREFIXES_MAX {
            return Err(format!("the list {name:?} has more than {LIST_PREFIXES_MAX} prefixes"));
        }
    }
    if !BACKUP_CAPACITY.can_store(wanted.lists.iter()) || backup.blocks.len() > BLOCKED_PREFIXES_MAX {
        return Err(format!(
            "a cluster holds at most {TOTAL_LIST_PREFIXES_MAX} list prefixes, {TOTAL_HOST_NAMES_MAX} host names \
             and {BLOCKED_PREFIXES_MAX} blocks"
        ));
    }
    Ok((backup, wanted))
}

/// Fails if the daemon cannot change a cluster, which a dry run does not check.
async fn check_cluster_accepts_changes(client: &ControlClient) -> Result<(), CommandFailure> {
    let no_blocks = RestoreBlocksRequest { blocks: Vec::new(), allow_lockout: true };
    client.query(request::RestoreBlocks, &no_blocks).await.map(drop)
}

async fn fetch_lists(client: &ControlClient) -> Result<BTreeMap<String, ListContents>, CommandFailure> {
    let summaries = client.query(request::Lists, &ListQuery::default()).await?.lists;
    let mut lists: BTreeMap<String, ListContents> = BTreeMap::new();
    for summary in summaries.into_iter().filter(|summary| summary.entry_count > 0) {
        for list in client.query(request::Lists, &ListQuery { list: Some(summary.name) }).await?.lists {
            let hosts = list.hosts.into_iter().map(|host| (host.name, host.addresses)).collect();
            lists.insert(list.name, ListContents { prefixes: list.prefixes.into_iter().collect(), hosts });
        }
    }
    Ok(lists)
}

/// A restore in progress.
struct Restore<'a> {
    client: &'a ControlClient,
    /// The request that applies the backup's policy.
    change: ApplyRequest,
    /// The active revision. A policy change by someone else invalidates the plan, and stops the restore.
    revision: u32,
    exit: Exit,
}

impl Restore<'_> {
    /// Fails if the blocks are not committed, because the policy must not overtake them.
    async fn add_blocks(&mut self, blocks: &[SavedBlock]) -> Result<(), CommandFailure> {
        let all = RestoreBlocksRequest { blocks: blocks.to_vec(), allow_lockout: self.change.allow_lockout };
        let added: BlockList = self.client.query(request::RestoreBlocks, &all).await?;
        added.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        self.report_unconfirmed(&added.unanswered_nodes, &added.forwarding_without_change);
        added.uncommitted_reason.map_or(Ok(()), |reason| Err(CommandFailure::new(Exit::Unreachable, reason)))
    }

    fn report_unconfirmed(&mut self, unanswered: &[UnansweredNode], forwarding: &[String]) {
        eprint!("{}", describe_unconfirmed_nodes(unanswered, forwarding));
        if !forwarding.is_empty() {
            self.exit = Exit::Degraded;
        }
    }

    async fn run_steps(&mut self, steps: Vec<RestoreStep>) -> Result<(), CommandFailure> {
        for step in steps {
            match step {
                RestoreStep::ReplaceList(list, ListContents { prefixes, hosts }) => {
                    let entries = prefixes.iter().map(IpNet::to_string).chain(hosts.into_keys()).collect();
                    let edit =
                        ListEditRequest { list, edit: ListEdit::Replace, entries, allow_undeclared: true };
                    let edited = self.client.query(request::EditList, &edit).await?;
                    self.report_unconfirmed(&edited.unanswered_nodes, &edited.forwarding_without_change);
                }
                RestoreStep::AwaitHostNames(lists) => self.await_host_names(&lists).await?,
                RestoreStep::ApplyInterim(text) => self.apply(text, None).await?,
                RestoreStep::PauseTraffic(text) => self.apply(text, Some(PAUSE_TIMEOUT_MS)).await?,
                RestoreStep::ApplyBackup => self.apply(self.change.text.clone(), None).await?,
            }
        }
        Ok(())
    }

    async fn apply(&mut self, text: String, confirm_within_ms: Option<u64>) -> Result<(), CommandFailure> {
        let change = ApplyRequest {
            text,
            confirm_within_ms,
            expected_active_revision: Some(self.revision),
            // The dry run has passed the guards, which must not stop the restore halfway.
            allow_lockout: true,
            ..self.change.clone()
        };
        let applied: PolicyChangeResponse = send_apply(self.client, &change).await?;
        self.revision = applied.revision;
        match warn_nodes_not_enforcing_revision(&applied) {
            Exit::Ok => {}
            exit => self.exit = exit,
        }
        Ok(())
    }

    /// Waits until the host names in `lists` have addresses. Only warns about those that get none, because the
    /// DNS server may itself depend on the restored rules.
    async fn await_host_names(&self, lists: &[String]) -> Result<(), CommandFailure> {
        let (mut fewest, mut progress_at): (usize, Instant) = (usize::MAX, Instant::now());
        loop {
            let all = self.client.query(request::Lists, &ListQuery::default()).await?.lists;
            let unresolved: Vec<String> = all
                .into_iter()
                .filter(|it| lists.contains(&it.name))
                .flat_map(|it| it.unresolved_host_names)
                .collect();
            if unresolved.is_empty() {
                return Ok(());
            } else if unresolved.len() < fewest {
                (fewest, progress_at) = (unresolved.len(), Instant::now());
            } else if progress_at.elapsed() >= HOST_NAME_TIMEOUT {
                eprintln!(
                    "warning: these host names match no address until they resolve: {}",
                    unresolved.join(", ")
                );
                return Ok(());
            }
            tokio::time::sleep(HOST_NAME_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKUP: &str = r#"{"tidegate_backup": 1, "revision": 3, "lists": {"a": ["192.0.2.1"]},
        "policy": "zone = [{ name = 'secret', services = ['any'] }]\naddress_list = [{ name = 'a' }]",
        "blocks": [{"prefix": "10.0.0.0/8", "why": "scan"}]}"#;

    /// Fails if a bad file is noticed only after a change, or if the error reveals its contents.
    #[test]
    fn bad_backups_are_rejected_without_quoting() {
        assert!(parse_backup(BACKUP).is_ok());
        let many_hosts: Vec<_> = (0..=TOTAL_HOST_NAMES_MAX).map(|it| format!("h{it}.example")).collect();
        for (text, expected) in [
            (BACKUP[..60].to_owned(), "damaged"),
            (BACKUP.replace('3', "\"secret\""), "damaged"),
            (BACKUP.replace(": 1,", ": 2,"), "version 2"),
            (BACKUP.replace("192.0.2.1", "secret"), "invalid entry"),
            (BACKUP.replace("192.0.2.1", &many_hosts.join("\", \"")), "at most"),
            (BACKUP.replace("'a'", "'b'"), "does not declare"),
            (BACKUP.replace("scan", "a\\tb"), "single line"),
            (BACKUP.replace("0/8", "1/8"), "host bits"),
        ] {
            let reason: String = parse_backup(&text).err().unwrap();
            assert!(reason.contains(expected) && !reason.contains("secret"), "{reason}");
        }
    }
}
