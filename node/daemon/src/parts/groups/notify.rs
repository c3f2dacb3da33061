//! Runs the `group.notify` command when this node becomes active or standby for a group.
//!
//! The command is for clouds and routed networks, where ARP cannot move an address. There it performs the
//! takeover, so it is retried until it succeeds or a newer change supersedes it. Commands run one at a time
//! with a timeout, and never block the election.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::lock;
use tidegate_config::{Config, NotifyConfig};
use tidegate_dataplane::group::GroupId;
use tidegate_sync::groups::HolderChange;
use tokio::io::AsyncReadExt;
use tokio::process::{ChildStderr, Command};
use tokio::sync::watch;
use tokio::time::Instant;

/// Initial and maximum backoff before a failed command is retried.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of bytes of the command's stderr to log.
const SAID_MAX: usize = 1_000;
/// Maximum wait for stderr after the command exits, because a background child may keep it open.
const SAID_WAIT: Duration = Duration::from_millis(100);

/// A change of this node's role in a group.
#[derive(Clone, Copy, Debug)]
struct GroupChange {
    /// Sequence number, which increases with each change.
    number: u64,
    group: GroupId,
    holds: bool,
    why: HolderChange,
}

/// Receives changes from the heartbeat thread and keeps only the latest for each group.
pub(super) struct Notifier {
    newest: watch::Sender<BTreeMap<GroupId, GroupChange>>,
    command: Option<NotifyConfig>,
}

/// The state of the command for one group.
#[derive(Clone, Copy)]
struct NotifyProgress {
    /// Sequence number of the change for which the command last ran.
    number: u64,
    /// After a failure, the time of the next retry and the backoff to use after it.
    again: Option<(Instant, Duration)>,
}

impl Notifier {
    pub(super) fn new(config: &Config) -> Notifier {
        Notifier { newest: watch::Sender::default(), command: config.notify.clone() }
    }

    /// Records that this node has activated, released or re-announced a group. Never waits for the command.
    pub(super) fn tell(&self, group: GroupId, holds: bool, why: HolderChange) {
        if self.command.is_some() {
            self.newest.send_modify(|newest| {
                let number = newest.values().map(|change| change.number).max().unwrap_or_default() + 1;
                newest.insert(group, GroupChange { number, group, holds, why });
            });
        }
    }

    /// Runs the command for each pending change. `about` returns this node's name and a group's addresses.
    /// Never returns.
    pub(super) async fn run(&self, about: impl Fn(GroupId) -> (String, String)) {
        let Some(command) = &self.command else { return std::future::pending().await };
        let mut newest = self.newest.subscribe();
        let mut done: BTreeMap<GroupId, NotifyProgress> = BTreeMap::new();
        loop {
            let (changes, now) = (newest.borrow_and_update().clone(), Instant::now());
            let due = |change: &GroupChange| match done.get(&change.group) {
                Some(progress) if progress.number == change.number => progress.again.map(|(at, _)| at),
                _ => Some(now),
            };
            // Pick the change that has been due the longest. On a tie, pick the earliest change.
            let next = changes.values().filter_map(|change| Some((due(change)?, change.number, *change)));
            let Some((at, _, change)) = next.min_by_key(|(at, number, _)| (*at, *number)) else {
                if newest.changed().await.is_err() {
                    return std::future::pending().await;
                }
                continue;
            };
            if at > now {
                drop(tokio::time::timeout_at(at, newest.changed()).await);
                continue;
            }
            let (group, holds) = (change.group.0, change.holds);
            let (node, addresses) = about(change.group);
            let before = done.get(&change.group).filter(|progress| progress.number == change.number);
            let pause = before.and_then(|progress| progress.again).map_or(AGAIN.0, |(_, pause)| pause);
            let again = match run(command, change, &node, &addresses).await {
                Ok(()) => {
                    tracing::info!(group, holds, "the `group.notify` command succeeded");
                    None
                }
                Err(why) => {
                    let role: &str = if holds { "active" } else { "standby" };
                    tracing::error!(
                        group,
                        holds,
                        "this node is {role} for redundancy group {group}, but the `group.notify` command \
                         failed and will be retried ({why})"
                    );
                    Some((Instant::now() + pause, (pause * 2).min(AGAIN.1)))
                }
            };
            done.insert(change.group, NotifyProgress { number: change.number, again });
        }
    }
}

async fn run(notify: &NotifyConfig, change: GroupChange, node: &str, addresses: &str) -> Result<(), String> {
    let program = notify.command.first().ok_or("the command is empty")?;
    let mut child = Command::new(program)
        .args(&notify.command[1..])
        .env("TIDEGATE_GROUP", change.group.0.to_string())
        .env("TIDEGATE_ROLE", if change.holds { "holder" } else { "standby" })
        .env("TIDEGATE_CAUSE", change.why.name())
        .env("TIDEGATE_NODE", node)
        .env("TIDEGATE_ADDRESSES", addresses)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| format!("{program}: {e}"))?;
    let said = Arc::<Mutex<Vec<u8>>>::default();
    let mut listening = tokio::spawn(listen(child.stderr.take(), said.clone()));
    let limit = Duration::from_secs(notify.timeout_s.into());
    let ended = tokio::time::timeout(limit, child.wait()).await;
    drop(tokio::time::timeout(SAID_WAIT, &mut listening).await);
    listening.abort();
    let said = std::mem::take(&mut *lock(&said));
    let Ok(status) = ended else {
        return Err(format!(
            "{program} timed out and was killed after {} s (`group.notify.timeout_s`)",
            notify.timeout_s
        ));
    };
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{program}: {status}; {}", String::from_utf8_lossy(&said).trim())),
        Err(error) => Err(format!("{program}: {error}")),
    }
}

/// Stores the start of the command's stderr and discards the rest, so that the command never blocks on a full
/// pipe.
async fn listen(stderr: Option<ChildStderr>, said: Arc<Mutex<Vec<u8>>>) {
    let Some(mut stderr) = stderr else { return };
    let mut part = [0; 512];
    while let Ok(length @ 1..) = stderr.read(&mut part).await {
        let mut said = lock(&said);
        let room = SAID_MAX.saturating_sub(said.len()).min(length);
        said.extend_from_slice(&part[..room]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, timeout_s: u32) -> NotifyConfig {
        NotifyConfig { command: ["/bin/sh", "-c", script].map(str::to_owned).into(), timeout_s }
    }

    #[tokio::test]
    async fn the_command_learns_what_changed_and_its_failure_is_told() {
        let change = GroupChange { number: 1, group: GroupId(7), holds: true, why: HolderChange::HolderDown };
        let script = "test \"$TIDEGATE_GROUP $TIDEGATE_ROLE $TIDEGATE_CAUSE $TIDEGATE_NODE $TIDEGATE_ADDRESSES\" = \
                      '7 holder holder_down fw-1 inside=10.0.0.1'";
        run(&shell(script, 10), change, "fw-1", "inside=10.0.0.1").await.unwrap();
        let failed = run(&shell("echo no such route >&2; exit 3", 10), change, "", "").await.unwrap_err();
        assert!(failed.contains("no such route") && failed.contains('3'), "{failed}");
        let late = run(&shell("exec sleep 600", 1), change, "", "").await.unwrap_err();
        assert!(late.contains("timeout_s"), "{late}");
        let missing = NotifyConfig { command: vec!["/no/such/program".to_owned()], timeout_s: 1 };
        assert!(run(&missing, change, "", "").await.unwrap_err().starts_with("/no/such/program"));
    }

    /// Runs a notifier until its command has written `count` lines, and returns them.
    async fn lines(script: &str, count: usize, changes: &[(u8, bool)]) -> Vec<String> {
        let out = crate::fake::folder(&format!("notify-{}", changes.len())).join("out");
        std::fs::write(&out, "").unwrap();
        let script = script.replace("OUT", &out.display().to_string());
        let notifier = Notifier { newest: watch::Sender::default(), command: Some(shell(&script, 10)) };
        for (group, holds) in changes {
            notifier.tell(GroupId(*group), *holds, HolderChange::Vacant);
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
            () = notifier.run(|_| Default::default()) => unreachable!("it never ends"),
            lines = written => lines,
        }
    }

    #[tokio::test]
    async fn it_runs_until_it_succeeds_and_not_for_what_is_over() {
        // Without retries, a cloud address would stay with a dead node. Running the command for superseded
        // changes would make the address flap.
        let fails_once = "echo $TIDEGATE_GROUP $TIDEGATE_ROLE >>OUT; test $(wc -l <OUT) -gt 1";
        assert_eq!(lines(fails_once, 2, &[(1, true)]).await, ["1 holder", "1 holder"]);
        let says = "echo $TIDEGATE_GROUP $TIDEGATE_ROLE >>OUT";
        let changes = [(1, true), (2, true), (1, false), (1, true), (1, false)];
        assert_eq!(lines(says, 2, &changes).await, ["2 holder", "1 standby"]);
        // A command that leaves a background process must not delay the next one.
        let leaves = "echo $TIDEGATE_GROUP >>OUT; sleep 3 &";
        assert_eq!(lines(leaves, 2, &[(1, true), (2, true)]).await, ["1", "2"]);
    }
}
