//! The command that is run when a group comes to this node or leaves it: for clouds and routers, where an address does
//! not move by ARP. There it is the takeover, so it is run until it succeeds, or until something else has become true.
//!
//! One at a time, each with a time limit; nothing waits for it.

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

/// First and longest pause before a command that failed is run again.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// How much of what a command says on stderr goes into the log.
const SAID_MAX: usize = 1_000;
/// How long more of that is waited for once it has ended: what it left running may hold stderr open.
const SAID_WAIT: Duration = Duration::from_millis(100);

/// What a group is to this node now.
#[derive(Clone, Copy, Debug)]
struct GroupChange {
    /// Grows with each change.
    number: u64,
    group: GroupId,
    holds: bool,
    why: HolderChange,
}

/// Takes changes from the thread of the heartbeats: of each group the newest.
pub(super) struct Notifier {
    newest: watch::Sender<BTreeMap<GroupId, GroupChange>>,
    command: Option<NotifyConfig>,
}

/// How far the command is with a group.
#[derive(Clone, Copy)]
struct NotifyProgress {
    /// The change that it was run for.
    number: u64,
    /// It failed: when it is run again, and the pause after that.
    again: Option<(Instant, Duration)>,
}

impl Notifier {
    pub(super) fn new(config: &Config) -> Notifier {
        Notifier { newest: watch::Sender::default(), command: config.notify.clone() }
    }

    /// The node holds a group from now on, or does so no more, or has announced it again. Never waits.
    pub(super) fn tell(&self, group: GroupId, holds: bool, why: HolderChange) {
        if self.command.is_some() {
            self.newest.send_modify(|newest| {
                let number = newest.values().map(|change| change.number).max().unwrap_or_default() + 1;
                newest.insert(group, GroupChange { number, group, holds, why });
            });
        }
    }

    /// Runs the commands. `about` says this node's name and a group's addresses. Never ends.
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
            // The one that has waited longest, of equal ones the earliest change.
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

/// Keeps the first of what a command says, and reads the rest, so that it does not wait for a reader.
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

    /// Runs a notifier until it has written so many lines, and returns them.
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
        // Run it once, and a cloud's address stays with a dead node; run it for each change, and it moves to and fro.
        let fails_once = "echo $TIDEGATE_GROUP $TIDEGATE_ROLE >>OUT; test $(wc -l <OUT) -gt 1";
        assert_eq!(lines(fails_once, 2, &[(1, true)]).await, ["1 holder", "1 holder"]);
        let says = "echo $TIDEGATE_GROUP $TIDEGATE_ROLE >>OUT";
        let changes = [(1, true), (2, true), (1, false), (1, true), (1, false)];
        assert_eq!(lines(says, 2, &changes).await, ["2 holder", "1 standby"]);
        // One that leaves something running holds nothing up.
        let leaves = "echo $TIDEGATE_GROUP >>OUT; sleep 3 &";
        assert_eq!(lines(leaves, 2, &[(1, true), (2, true)]).await, ["1", "2"]);
    }
}
