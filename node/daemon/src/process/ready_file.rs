//! Maintains the file that exists while routers should send traffic to this node (`[ready]`).
//!
//! A daemon that is killed or stalled cannot remove the file. Its content therefore changes every second, and
//! readers must treat a file that stops changing as absent.

use crate::node::Node;
use crate::readiness;
use std::fs::Permissions;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_config::ReadyConfig;
use tidegate_sync_net::clock::since_boot;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// Interval between readiness checks.
const LOOK: Duration = Duration::from_millis(250);
/// A problem must persist this long before a ready node signals that it is not ready, because a new policy
/// does not reach all nodes at the same moment.
const LASTS: Duration = Duration::from_secs(1);
/// The start of the file's content, which is followed by the system uptime in seconds.
const WORD: &str = "ready ";
/// The key under which a failure to update the file is reported.
const TROUBLE: &str = "ready";

/// Keeps the file up to date until the daemon stops, and then removes it. If the node was ready and the
/// removal succeeded, waits `linger_s` for routers to react.
pub(crate) async fn keep(node: Arc<Node>, config: ReadyConfig, mut stopping: watch::Receiver<bool>) {
    let mut verdict = Verdict::default();
    // The file's current state. It starts as unknown, because a killed daemon leaves the file behind.
    let mut written = None;
    loop {
        verdict.follow(readiness::objection(&node), Instant::now());
        let wanted = verdict.is_ready.then(|| since_boot().as_secs());
        if written != Some(wanted) {
            written = set(&node, &config.file, wanted).await.then_some(wanted);
        }
        if tokio::time::timeout(LOOK, stopping.wait_for(|stops| *stops)).await.is_ok() {
            break;
        }
    }
    if set(&node, &config.file, None).await && verdict.is_ready {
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
struct Verdict {
    is_ready: bool,
    objected_since: Option<Instant>,
    /// The last logged reason for not being ready.
    told: Option<String>,
}

impl Verdict {
    fn follow(&mut self, objection: Option<String>, now: Instant) {
        let Some(why) = objection else {
            if !self.is_ready {
                tracing::info!("signalling to routers that this node is ready for traffic");
            }
            *self = Verdict { is_ready: true, ..Verdict::default() };
            return;
        };
        let since = *self.objected_since.get_or_insert(now);
        if now.duration_since(since) >= LASTS && self.told.as_ref() != Some(&why) {
            tracing::warn!("signalling to routers that this node is not ready for traffic: {why}");
            *self = Verdict { is_ready: false, objected_since: Some(now), told: Some(why) };
        }
    }
}

/// Writes or removes the file, and returns true on success. A failure is reported in `status`.
async fn set(node: &Node, file: &Path, uptime_s: Option<u64>) -> bool {
    let path = file.to_owned();
    let done =
        spawn_blocking(move || write(&path, uptime_s)).await.map_err(io::Error::other).and_then(|it| it);
    match &done {
        Ok(()) => node.troubles.end(TROUBLE),
        Err(error) => {
            let why = format!(
                "cannot update {} (`ready.file`), the file that signals readiness to routers: {error}",
                file.display()
            );
            node.troubles.note(TROUBLE, why);
        }
    }
    done.is_ok()
}

/// Replaces the file atomically, or removes it if `uptime_s` is `None`. Fails if the path holds anything
/// other than an empty file or a ready file.
fn write(file: &Path, uptime_s: Option<u64>) -> io::Result<()> {
    // A mistyped path must not destroy the policy or a key.
    let is_ours = || {
        let mut begins = [0; WORD.len()];
        let read = std::fs::File::open(file).and_then(|mut it| it.read_exact(&mut begins));
        read.is_ok() && begins == WORD.as_bytes()
    };
    match (std::fs::symlink_metadata(file), uptime_s) {
        (Ok(found), _) if !found.is_file() || found.len() > 0 && !is_ours() => Err(io::Error::other(
            "the path already exists, and Tidegate did not create it; choose a different path",
        )),
        (Err(error), None) if error.kind() == ErrorKind::NotFound => Ok(()),
        (_, None) => std::fs::remove_file(file),
        (_, Some(uptime_s)) => {
            let mut new = file.as_os_str().to_owned();
            new.push(".new");
            std::fs::write(&new, format!("{WORD}{uptime_s}\n"))?;
            std::fs::set_permissions(&new, Permissions::from_mode(0o644))?;
            std::fs::rename(&new, file)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_objection_that_lasts_takes_the_routes() {
        // Without the delay, every new policy makes routes flap. A node that has just started stays not ready
        // during the delay.
        let (start, mut verdict) = (Instant::now(), Verdict::default());
        let looks = [
            (0, true),
            (250, false),
            (500, true),
            (1_250, true),
            (1_400, false),
            (2_000, true),
            (3_000, true),
        ];
        let ready = looks.map(|(ms, objects)| {
            verdict.follow(objects.then(|| "why".to_owned()), start + Duration::from_millis(ms));
            verdict.is_ready
        });
        assert_eq!(ready, [false, true, true, true, true, true, false]);
    }

    #[test]
    fn a_file_of_somebody_else_is_left_alone() {
        // Fails if the daemon removes or overwrites a policy file that `ready.file` points to by mistake.
        let file = crate::fake::folder("ready-file").join("ready");
        [None, Some(1), Some(22)].into_iter().for_each(|uptime_s| write(&file, uptime_s).unwrap());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "ready 22\n");
        write(&file, None).unwrap();
        assert!(!file.exists());
        std::fs::write(&file, "[[zone]]").unwrap();
        assert!(write(&file, None).is_err() && write(&file, Some(1)).is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "[[zone]]");
    }
}
