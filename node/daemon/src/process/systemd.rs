//! Notifies systemd of the daemon's startup, status and shutdown (`Type=notify`, see sd_notify(3)).
//!
//! While all workers respond (the `/livez` condition), the daemon also pings the watchdog. systemd restarts
//! the daemon after `WatchdogSec` without a ping. Without a notification socket, this module does nothing.

use crate::node::Node;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// Maximum interval between notifications.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Notify systemd at least this many times per watchdog period, so that a stall shorter than 7/8 of the
/// period does not cause a restart.
const WORDS_PER_WATCHDOG: u32 = 8;
/// Maximum length of the status text. systemd reads 4,096 bytes per message, and a character takes up to
/// four.
const STATE_CHARS_MAX: usize = 900;

/// Sends periodic notifications to systemd. Never returns, because any task exit stops the daemon.
pub(crate) async fn follow(node: Arc<Node>) {
    if let Some(mut systemd) = Systemd::of_this_process() {
        let mut tick = tokio::time::interval(interval(watchdog()));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            systemd.tell(&node);
        }
    }
    std::future::pending().await
}

/// Notifies systemd that shutdown has begun.
pub(crate) fn ending() {
    if let Some(systemd) = Systemd::of_this_process() {
        systemd.send("STOPPING=1\nSTATUS=stopping");
    }
}

/// Returns the watchdog timeout, or `None` if the watchdog is not enabled for this process.
fn watchdog() -> Option<Duration> {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
    number("WATCHDOG_USEC").filter(|us| ours && *us > 0).map(Duration::from_micros)
}

fn interval(watchdog: Option<Duration>) -> Duration {
    watchdog.map_or(INTERVAL_MAX, |all| (all / WORDS_PER_WATCHDOG).min(INTERVAL_MAX))
}

struct Systemd {
    socket: UnixDatagram,
    address: SocketAddr,
    /// The last status sent, or `None` before the first notification.
    state: Option<String>,
}

impl Systemd {
    fn of_this_process() -> Option<Systemd> {
        let name = std::env::var_os("NOTIFY_SOCKET")?;
        Systemd::at(&name).inspect_err(|e| tracing::warn!("cannot notify systemd at {name:?}: {e}")).ok()
    }

    /// Creates a notifier for a socket path, or for an abstract socket if `name` starts with `@`.
    fn at(name: &OsStr) -> io::Result<Systemd> {
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        // If systemd's queue is full, drop the notification. The next one follows soon.
        socket.set_nonblocking(true)?;
        Ok(Systemd { socket, address, state: None })
    }

    fn tell(&mut self, node: &Node) {
        let mut words = Vec::new();
        if node.livez().ok {
            words.push("WATCHDOG=1".to_owned());
        }
        if self.state.is_none() {
            words.push("READY=1".to_owned());
        }
        let ready = node.readyz();
        let state =
            if ready.ok { "ready".to_owned() } else { format!("not ready: {}", ready.problems.join("; ")) };
        let state: String = state.replace('\n', " ").chars().take(STATE_CHARS_MAX).collect();
        if self.state.as_ref() != Some(&state) {
            words.push(format!("STATUS={state}"));
        }
        if words.is_empty() || self.send(&words.join("\n")) {
            self.state = Some(state);
        }
    }

    fn send(&self, words: &str) -> bool {
        self.socket.send_to_addr(words.as_bytes(), &self.address).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;
    use std::sync::atomic::Ordering;

    fn heard(socket: &UnixDatagram) -> Vec<String> {
        let mut bytes = [0; 4096];
        let length = socket.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..length]).lines().map(str::to_owned).collect()
    }

    // Fails unless READY is sent exactly once. Also fails if the watchdog is pinged while a worker hangs,
    // because systemd would then never restart the daemon.
    #[tokio::test]
    async fn systemd_hears_that_the_node_runs_and_whether_it_is_well() {
        let dir = fake::folder("systemd");
        let (node, _tasks) = fake::node(&dir, 1, 1_000, &[]);
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let mut systemd = Systemd::at(path.as_os_str()).unwrap();
        systemd.tell(&node);
        let first = heard(&socket);
        assert_eq!(first[..2], ["WATCHDOG=1", "READY=1"]);
        assert!(
            first[2].starts_with("STATUS=not ready: port outside is still being initialised"),
            "{first:?}"
        );
        systemd.tell(&node);
        assert_eq!(heard(&socket), ["WATCHDOG=1"]);
        node.alive[0].store(false, Ordering::Relaxed);
        systemd.tell(&node);
        let hangs = heard(&socket);
        assert!(hangs.len() == 1 && hangs[0].contains("worker 0 is not responding"), "{hangs:?}");
        std::fs::remove_dir_all(dir).unwrap();
    }

    // Fails if the unit's watchdog would kill a daemon that a drill pauses for 60 s.
    #[test]
    fn the_units_watchdog_outlasts_the_longest_drill() {
        let unit = include_str!("../../../../deploy/systemd/tidegate.service");
        let line =
            unit.lines().find_map(|l| l.strip_prefix("WatchdogSec=")).expect("the unit has a watchdog");
        let watchdog = Duration::from_secs(line.parse().unwrap());
        assert!(watchdog - interval(Some(watchdog)) > Duration::from_secs(60));
        assert_eq!(interval(Some(Duration::from_secs(4))), Duration::from_millis(500));
    }

    // Fails if an abstract socket name is treated as a path.
    #[test]
    fn a_socket_may_have_a_name_instead_of_a_path() {
        let name = format!("tidegate-systemd-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        assert!(Systemd::at(OsStr::new(&format!("@{name}"))).unwrap().send("STOPPING=1"));
        assert_eq!(heard(&socket), ["STOPPING=1"]);
    }
}
