//! Maintains the file that exists while routers should send traffic to this node (`[ready]`).
//!
//! A daemon that is killed or stalled cannot remove the file. Its content therefore changes every second, and
//! readers must treat a file that stops changing as absent.

use crate::health;
use crate::node::Node;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tidegate_config::ReadyFileConfig;
use tidegate_health::condition::Condition;
use tidegate_health::verdict::route_withdrawal_reason;
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_util::files::write_without_sync;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// Interval between readiness checks.
const READINESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A problem must persist this long before a ready node signals that it is not ready, because a new policy
/// does not reach all nodes at the same moment.
const NOT_READY_DEBOUNCE: Duration = Duration::from_secs(1);
/// Readers treat a file that has not changed for this long as absent.
const FILE_LIFETIME_S: u64 = 3;
/// Time in which a peer learns that this node is stopping, and writes its own file.
const PEER_ANNOUNCEMENT_TIME: Duration = Duration::from_millis(1_250);
/// The start of the file's content, which is followed by the system uptime in seconds.
const FILE_CONTENT_PREFIX: &str = "ready ";

/// Keeps the file up to date until the daemon stops, and then removes it. If the node was ready and the
/// removal succeeded, waits `linger_s` for routers to react.
pub(crate) async fn maintain_ready_file(
    node: Arc<Node>,
    config: ReadyFileConfig,
    mut stopping: watch::Receiver<bool>,
) {
    let mut signal = DebouncedReadiness::default();
    // The file's current state. It starts as unknown, because a killed daemon leaves the file behind.
    let mut written: Option<Option<u64>> = None;
    loop {
        let uptime_s: u64 = time_since_system_boot().as_secs();
        let is_withdrawn: bool =
            written.flatten().is_none_or(|written_s| uptime_s >= written_s + FILE_LIFETIME_S);
        // Directly after a stall, the conditions may still be those from before it.
        let is_suspended: bool = is_withdrawn && node.core.workers.is_any_policy_stale().await;
        let conditions: Vec<Condition> = health::collect(&node, None).conditions;
        let reason: Option<String> = route_withdrawal_reason(&conditions)
            .or_else(|| is_suspended.then(|| "the node stalled, and is confirming its policy".to_owned()));
        // The debounce must not bring withdrawn routes back, unless only this node can forward.
        let must_not_refresh: bool =
            is_suspended || is_withdrawn && reason.is_some() && !conditions.contains(&Condition::Alone);
        signal.record_readiness(reason, Instant::now());
        if let Some(desired) = signal.desired_file(uptime_s, must_not_refresh)
            && written != Some(desired)
        {
            written = update_ready_file(&node, &config.file, desired).await.then_some(desired);
        }
        if tokio::time::timeout(READINESS_CHECK_INTERVAL, stopping.wait_for(|is_stopping| *is_stopping))
            .await
            .is_ok()
        {
            break;
        }
    }
    // A peer that has left the traffic to this node must announce its routes first.
    node.is_stopping.store(true, Ordering::Relaxed);
    if signal.is_ready && health::collect(&node, None).is_covering_for_peer {
        tokio::time::sleep(PEER_ANNOUNCEMENT_TIME).await;
    }
    if update_ready_file(&node, &config.file, None).await && signal.is_ready {
        tracing::info!(
            linger_s = config.linger_s,
            "signalling to routers that this node is not ready for traffic: the daemon is stopping, and \
             first waits {} s for routers to react (`ready.linger_s`)",
            config.linger_s
        );
        tokio::time::sleep(Duration::from_secs(config.linger_s.into())).await;
    }
}

/// The debounced readiness that is signalled to routers.
#[derive(Default)]
struct DebouncedReadiness {
    is_ready: bool,
    not_ready_since: Option<Instant>,
    /// The last logged reason for not being ready.
    logged_reason: Option<String>,
}

impl DebouncedReadiness {
    /// Returns the argument for [`update_ready_file`], or `None` to leave an expired file alone: a reader that was paused
    /// together with the daemon has withdrawn nothing yet.
    fn desired_file(&self, uptime_s: u64, must_not_refresh: bool) -> Option<Option<u64>> {
        if self.is_ready && must_not_refresh { None } else { Some(self.is_ready.then_some(uptime_s)) }
    }

    fn record_readiness(&mut self, not_ready_reason: Option<String>, now: Instant) {
        let Some(reason) = not_ready_reason else {
            if !self.is_ready {
                tracing::info!("signalling to routers that this node is ready for traffic");
            }
            *self = DebouncedReadiness { is_ready: true, ..DebouncedReadiness::default() };
            return;
        };
        let since = *self.not_ready_since.get_or_insert(now);
        if now.duration_since(since) >= NOT_READY_DEBOUNCE && self.logged_reason.as_ref() != Some(&reason) {
            tracing::warn!("signalling to routers that this node is not ready for traffic: {reason}");
            *self = DebouncedReadiness {
                is_ready: false,
                not_ready_since: Some(now),
                logged_reason: Some(reason),
            };
        }
    }
}

/// Writes or removes the file, and returns true on success. A failure is reported in `status`.
async fn update_ready_file(node: &Node, file: &Path, uptime_s: Option<u64>) -> bool {
    let path = file.to_owned();
    let result = spawn_blocking(move || write_or_remove_ready_file(&path, uptime_s))
        .await
        .map_err(io::Error::other)
        .and_then(|it| it);
    match &result {
        Ok(()) => node.problems.mark_resolved(Condition::ReadyFileFailed),
        Err(error) => {
            let message = format!(
                "cannot update {} (`ready.file`), the file that signals readiness to routers: {error}",
                file.display()
            );
            node.problems.report(Condition::ReadyFileFailed, message);
        }
    }
    result.is_ok()
}

/// Replaces the file atomically, or removes it if `uptime_s` is `None`. Fails if the path holds anything
/// other than an empty file or a ready file.
fn write_or_remove_ready_file(file: &Path, uptime_s: Option<u64>) -> io::Result<()> {
    // A mistyped path must not destroy the policy or a key.
    let is_ours = || {
        let mut prefix = [0; FILE_CONTENT_PREFIX.len()];
        let read = std::fs::File::open(file).and_then(|mut it| it.read_exact(&mut prefix));
        read.is_ok() && prefix == FILE_CONTENT_PREFIX.as_bytes()
    };
    match (std::fs::symlink_metadata(file), uptime_s) {
        (Ok(metadata), _) if !metadata.is_file() || metadata.len() > 0 && !is_ours() => {
            Err(io::Error::other(
                "the path already exists, and Tidegate did not create it; choose a different path",
            ))
        }
        (Err(error), None) if error.kind() == ErrorKind::NotFound => Ok(()),
        (_, None) => std::fs::remove_file(file),
        (_, Some(uptime_s)) => {
            write_without_sync(file, format!("{FILE_CONTENT_PREFIX}{uptime_s}\n").as_bytes(), Some(0o644))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_ready_signal_is_debounced() {
        // Without the delay, every new policy makes routes flap. A node that has just started stays not ready
        // during the delay.
        let (start, mut signal) = (Instant::now(), DebouncedReadiness::default());
        let samples = [
            (0, true),
            (250, false),
            (500, true),
            (1_250, true),
            (1_400, false),
            (2_000, true),
            (3_000, true),
        ];
        let ready = samples.map(|(ms, has_problem)| {
            signal.record_readiness(has_problem.then(|| "why".to_owned()), start + Duration::from_millis(ms));
            signal.is_ready
        });
        assert_eq!(ready, [false, true, true, true, true, true, false]);
    }

    #[test]
    fn expired_file_stays_until_the_debounce_ends() {
        let (start, mut signal) = (Instant::now(), DebouncedReadiness::default());
        let files = [(0, false), (5, true), (6, true), (7, false)].map(|(s, is_stalled)| {
            signal.record_readiness(is_stalled.then(|| "why".to_owned()), start + Duration::from_secs(s));
            signal.desired_file(s, is_stalled)
        });
        assert_eq!(files, [Some(Some(0)), None, Some(None), Some(Some(7))]);
    }

    #[test]
    fn foreign_file_is_left_untouched() {
        // Fails if the daemon removes or overwrites a policy file that `ready.file` points to by mistake.
        let temp_dir = crate::fake::create_temp_dir("ready-file");
        let file = temp_dir.path().join("ready");
        [None, Some(1), Some(22)]
            .into_iter()
            .for_each(|uptime_s| write_or_remove_ready_file(&file, uptime_s).unwrap());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "ready 22\n");
        write_or_remove_ready_file(&file, None).unwrap();
        assert!(!file.exists());
        std::fs::write(&file, "[[zone]]").unwrap();
        assert!(
            write_or_remove_ready_file(&file, None).is_err()
                && write_or_remove_ready_file(&file, Some(1)).is_err()
        );
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "[[zone]]");
    }
}
