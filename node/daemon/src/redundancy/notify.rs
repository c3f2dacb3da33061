//! Runs the `group.notify` command when this node becomes active or standby for a group.
//!
//! The command is for clouds and routed networks, where ARP cannot move an address. There it performs the
//! takeover, so it is retried until it succeeds or a newer change supersedes it. Commands run one at a time
//! with a timeout, and never block the election.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::markup::escape_line;
use tidegate_api::{ServiceReport, ServiceState};
use tidegate_config::{Config, NotifyConfig};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::time::Now;
use tidegate_health::service::NOTIFY_SERVICE_PREFIX;
use tidegate_sync::groups::{ClaimReason, GroupElection};
use tidegate_util::lock;
use tokio::io::AsyncReadExt;
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;
use tokio::time::Instant;

/// Initial and maximum backoff before a failed command is retried.
const RETRY_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of bytes of the command's stderr to log.
const STDERR_BYTES_MAX: usize = 1_000;
/// Maximum wait for stderr after the command exits, because a background child may keep it open.
const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// Time after which a node counts as a standby of a group that still has no known active node.
const INITIAL_ROLE_TIMEOUT_MS: u64 = 10_000;

#[derive(Clone, Copy)]
enum NotifiedRole {
    UnknownSince(Now),
    /// The group's `address_announcement_seq`, which is 0 on a standby.
    Activation(u32),
}

/// The role in each group that was last passed to the command.
#[derive(Default)]
pub(super) struct NotifiedRoles(BTreeMap<GroupId, NotifiedRole>);

impl NotifiedRoles {
    /// Queues a notification for each role that has become known or has changed. A re-announcement counts as a
    /// change, because another node may have been active briefly.
    pub(super) fn update(
        &mut self,
        election: &GroupElection,
        local_node: u16,
        notifier: &GroupChangeNotifier,
        now: Now,
    ) {
        self.0.retain(|group, role| {
            let is_in_policy: bool = election.status().any(|status| status.group == *group);
            if !is_in_policy && matches!(role, NotifiedRole::Activation(1..)) {
                notifier.queue_change(*group, false, ClaimReason::Vacant);
            }
            is_in_policy
        });
        for status in election.status() {
            let (activation, claim) = (status.address_announcement_seq, status.active_node_claim);
            let role: &mut NotifiedRole =
                self.0.entry(status.group).or_insert(NotifiedRole::UnknownSince(now));
            let has_changed: bool = match *role {
                NotifiedRole::Activation(notified) => notified != activation,
                NotifiedRole::UnknownSince(since) => {
                    activation != 0
                        || claim.active_node.is_some_and(|it| it.node != local_node)
                        || now.ms_since(since) >= INITIAL_ROLE_TIMEOUT_MS
                }
            };
            if has_changed {
                *role = NotifiedRole::Activation(activation);
                notifier.queue_change(status.group, activation != 0, claim.reason);
            }
        }
    }
}

/// A change of this node's role in a group.
#[derive(Clone, Copy, Debug)]
struct GroupRoleChange {
    /// Sequence number, which increases with each change.
    change_seq: u64,
    group: GroupId,
    is_active: bool,
    reason: ClaimReason,
}

/// Receives changes from the heartbeat thread and keeps only the latest for each group.
pub(super) struct GroupChangeNotifier {
    latest_changes: watch::Sender<BTreeMap<GroupId, GroupRoleChange>>,
    notify_command_config: Option<NotifyConfig>,
    /// Each group's latest success or repeated failure, with the sequence number of its change.
    outcomes: Mutex<BTreeMap<GroupId, (u64, Option<String>)>>,
}

/// The state of the command for one group.
#[derive(Clone, Copy)]
struct NotifyCommandState {
    /// Sequence number of the change for which the command last ran.
    change_seq: u64,
    /// After a failure, the time of the next retry and the backoff to use after it.
    retry_time_and_backoff: Option<(Instant, Duration)>,
}

impl GroupChangeNotifier {
    pub(super) fn new(config: &Config) -> GroupChangeNotifier {
        GroupChangeNotifier {
            latest_changes: watch::Sender::default(),
            outcomes: Mutex::default(),
            notify_command_config: config.notify_hook.clone(),
        }
    }

    /// Records that this node has activated, released or re-announced a group. Never waits for the command.
    fn queue_change(&self, group: GroupId, is_active: bool, reason: ClaimReason) {
        if self.notify_command_config.is_some() {
            self.latest_changes.send_modify(|latest_changes| {
                let change_seq =
                    latest_changes.values().map(|change| change.change_seq).max().unwrap_or_default() + 1;
                latest_changes.insert(group, GroupRoleChange { change_seq, group, is_active, reason });
            });
        }
    }

    /// Returns the reason why the command keeps failing for a group.
    pub(super) fn failure(&self, group: GroupId) -> Option<String> {
        lock(&self.outcomes).get(&group)?.1.clone()
    }

    /// With `monitor`, describes the command as a service of the group. It then has a service's protection against
    /// flapping.
    pub(super) fn report_as_service(&self, group: GroupId) -> Option<ServiceReport> {
        self.notify_command_config.as_ref().filter(|it| it.is_monitored)?;
        let takeover =
            self.latest_changes.borrow().get(&group).filter(|it| it.is_active).map(|it| it.change_seq);
        let (state, reason) = match lock(&self.outcomes).get(&group).filter(|(seq, _)| Some(*seq) == takeover)
        {
            Some((_, Some(reason))) => (ServiceState::Failed, reason.clone()),
            Some((_, None)) => (ServiceState::Running, String::new()),
            None => (ServiceState::Standby, String::new()),
        };
        Some(ServiceReport { service: format!("{NOTIFY_SERVICE_PREFIX}{}", group.0), state, reason })
    }

    /// Runs the command for each pending change. `context` returns this node's name and a group's addresses.
    /// `announce` learns when a group's failure begins and ends, and whether the node is active. Never returns.
    pub(super) async fn run_notify_commands(
        &self,
        context: impl Fn(GroupId) -> (String, String),
        announce: impl Fn(GroupId, bool, Option<String>),
    ) {
        let Some(command) = &self.notify_command_config else { return std::future::pending().await };
        let mut latest_changes = self.latest_changes.subscribe();
        let mut progress_by_group: BTreeMap<GroupId, NotifyCommandState> = BTreeMap::new();
        loop {
            let (changes, now) = (latest_changes.borrow_and_update().clone(), Instant::now());
            let due_at = |change: &GroupRoleChange| match progress_by_group.get(&change.group) {
                Some(progress) if progress.change_seq == change.change_seq => {
                    progress.retry_time_and_backoff.map(|(at, _)| at)
                }
                _ => Some(now),
            };
            // Pick the change that has been due the longest. On a tie, pick the earliest change.
            let next =
                changes.values().filter_map(|change| Some((due_at(change)?, change.change_seq, *change)));
            let Some((at, _, change)) = next.min_by_key(|(at, seq, _)| (*at, *seq)) else {
                if latest_changes.changed().await.is_err() {
                    return std::future::pending().await;
                }
                continue;
            };
            if at > now {
                drop(tokio::time::timeout_at(at, latest_changes.changed()).await);
                continue;
            }
            let (group, is_active) = (change.group.0, change.is_active);
            let (node, addresses) = context(change.group);
            let before = progress_by_group
                .get(&change.group)
                .filter(|progress| progress.change_seq == change.change_seq);
            let backoff = before
                .and_then(|progress| progress.retry_time_and_backoff)
                .map_or(RETRY_BACKOFF_RANGE.0, |(_, backoff)| backoff);
            let result: Result<(), String> = run_command(command, change, &node, &addresses).await;
            if result.is_ok() || before.is_some() {
                let failure: Option<String> = result.clone().err();
                if self.failure(change.group).is_some() != failure.is_some() {
                    announce(change.group, is_active, failure.clone());
                }
                lock(&self.outcomes).insert(change.group, (change.change_seq, failure));
            }
            let retry_time_and_backoff = match result {
                Ok(()) => {
                    tracing::info!(group, holds = is_active, "the `group.notify` command succeeded");
                    None
                }
                Err(reason) => {
                    let role: &str = if is_active { "active" } else { "standby" };
                    tracing::error!(
                        group,
                        holds = is_active,
                        "this node is {role} for redundancy group {group}, but the `group.notify` command \
                         failed and will be retried ({reason})"
                    );
                    Some((Instant::now() + backoff, (backoff * 2).min(RETRY_BACKOFF_RANGE.1)))
                }
            };
            progress_by_group.insert(
                change.group,
                NotifyCommandState { change_seq: change.change_seq, retry_time_and_backoff },
            );
        }
    }
}

async fn run_command(
    notify: &NotifyConfig,
    change: GroupRoleChange,
    node: &str,
    addresses: &str,
) -> Result<(), String> {
    let program = notify.command.first().ok_or("the command is empty")?;
    let mut child = Command::new(program)
        .args(&notify.command[1..])
        .env("TIDEGATE_GROUP", change.group.0.to_string())
        .env("TIDEGATE_ROLE", if change.is_active { "holder" } else { "standby" })
        .env("TIDEGATE_CAUSE", change.reason.into_str())
        .env("TIDEGATE_NODE", node)
        .env("TIDEGATE_ADDRESSES", addresses)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| format!("{program}: {e}"))?;
    let stderr_output = Arc::<Mutex<Vec<u8>>>::default();
    let mut stderr_task = tokio::spawn(capture_stderr(child.stderr.take(), stderr_output.clone()));
    let timeout = Duration::from_secs(notify.timeout_s.into());
    let wait_result = tokio::time::timeout(timeout, child.wait()).await;
    drop(tokio::time::timeout(STDERR_DRAIN_TIMEOUT, &mut stderr_task).await);
    stderr_task.abort();
    let stderr_output = std::mem::take(&mut *lock(&stderr_output));
    let Ok(status) = wait_result else {
        return Err(format!(
            "{program} timed out and was killed after {} s (`group.notify.timeout_s`)",
            notify.timeout_s
        ));
    };
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) if stderr_output.is_empty() => Err(format!("{program}: {status}")),
        Ok(status) => Err(format!(
            "{program}: {status}; {}",
            escape_line(String::from_utf8_lossy(&stderr_output).trim())
        )),
        Err(error) => Err(format!("{program}: {error}")),
    }
}

/// Stores the start of the command's stderr and discards the rest, so that the command never blocks on a full
/// pipe.
async fn capture_stderr(stderr: Option<ChildStderr>, stderr_output: Arc<Mutex<Vec<u8>>>) {
    let Some(mut stderr) = stderr else { return };
    let mut chunk = [0; 512];
    while let Ok(length @ 1..) = stderr.read(&mut chunk).await {
        let mut stderr_output = lock(&stderr_output);
        let keep_len = STDERR_BYTES_MAX.saturating_sub(stderr_output.len()).min(length);
        stderr_output.extend_from_slice(&chunk[..keep_len]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell_command(script: &str, timeout_s: u32) -> NotifyConfig {
        NotifyConfig {
            command: ["/bin/sh", "-c", script].map(str::to_owned).into(),
            timeout_s,
            is_monitored: false,
        }
    }

    #[tokio::test]
    async fn command_gets_environment_and_reports_failures() {
        let change = GroupRoleChange {
            change_seq: 1,
            group: GroupId(7),
            is_active: true,
            reason: ClaimReason::ActiveNodeDown,
        };
        let script = "test \"$TIDEGATE_GROUP $TIDEGATE_ROLE $TIDEGATE_CAUSE $TIDEGATE_NODE $TIDEGATE_ADDRESSES\" = \
                      '7 holder holder_down fw-1 inside=10.0.0.1'";
        run_command(&shell_command(script, 10), change, "fw-1", "inside=10.0.0.1").await.unwrap();
        let failed = run_command(&shell_command("echo no such route >&2; exit 3", 10), change, "", "")
            .await
            .unwrap_err();
        assert!(failed.contains("no such route") && failed.contains('3'), "{failed}");
        let two_lines = shell_command(r"printf 'a\nb\033\n' >&2; exit 1", 10);
        let failed = run_command(&two_lines, change, "", "").await.unwrap_err();
        assert!(failed.ends_with(r"; a\nb\u{1b}"), "{failed}");
        let timeout_error =
            run_command(&shell_command("exec sleep 600", 1), change, "", "").await.unwrap_err();
        assert!(timeout_error.contains("timeout_s"), "{timeout_error}");
        let missing =
            NotifyConfig { command: vec!["/no/such/program".to_owned()], timeout_s: 1, is_monitored: false };
        assert!(run_command(&missing, change, "", "").await.unwrap_err().starts_with("/no/such/program"));
    }

    /// Runs a notifier until its command has written `count` lines, and returns them.
    async fn collect_output_lines(script: &str, count: usize, changes: &[(u8, bool)]) -> Vec<String> {
        let temp_dir = crate::fake::create_temp_dir(&format!("notify-{}", changes.len()));
        let out = temp_dir.path().join("out");
        std::fs::write(&out, "").unwrap();
        let script = script.replace("OUT", &out.display().to_string());
        let notifier = GroupChangeNotifier {
            latest_changes: watch::Sender::default(),
            outcomes: Mutex::default(),
            notify_command_config: Some(shell_command(&script, 10)),
        };
        for (group, is_active) in changes {
            notifier.queue_change(GroupId(*group), *is_active, ClaimReason::Vacant);
        }
        let written = async {
            loop {
                let text = std::fs::read_to_string(&out).unwrap();
                if text.lines().count() >= count {
                    return text.lines().map(str::to_owned).collect();
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            () = notifier.run_notify_commands(|_| Default::default(), |_, _, _| ()) => unreachable!("it never ends"),
            lines = written => lines,
        }
    }

    #[tokio::test]
    async fn failures_retry_and_superseded_changes_are_skipped() {
        // Without retries, a cloud address would stay with a dead node. Running the command for superseded
        // changes would make the address flap.
        let fails_once = "echo $TIDEGATE_GROUP $TIDEGATE_ROLE >>OUT; test $(wc -l <OUT) -gt 1";
        assert_eq!(collect_output_lines(fails_once, 2, &[(1, true)]).await, ["1 holder", "1 holder"]);
        let echo_role = "echo $TIDEGATE_GROUP $TIDEGATE_ROLE >>OUT";
        let changes = [(1, true), (2, true), (1, false), (1, true), (1, false)];
        assert_eq!(collect_output_lines(echo_role, 2, &changes).await, ["2 holder", "1 standby"]);
        // A command that leaves a background process must not delay the next one.
        let spawns_background = "echo $TIDEGATE_GROUP >>OUT; sleep 3 &";
        assert_eq!(collect_output_lines(spawns_background, 2, &[(1, true), (2, true)]).await, ["1", "2"]);
    }
}
