//! What systemd is told of the daemon (`Type=notify`, see sd_notify(3)): that it runs, how it is, that it ends.
//!
//! While all workers answer, as `/livez` has it, the daemon also says that it is well. One that has not said so for the
//! unit's `WatchdogSec` is started again. Without systemd there is no socket, and nobody is told.

use crate::node::Node;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// From one word to the next, at most.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// So many words fit into the watchdog's time: the daemon may stand still for all of it but an eighth.
const WORDS_PER_WATCHDOG: u32 = 8;
/// The longest state that is told. systemd reads 4,096 bytes of a message, and a character has up to four.
const STATE_CHARS_MAX: usize = 900;

/// Tells systemd how the node is, from now on. Never ends, as no task of the daemon does.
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

/// Tells systemd that the daemon has begun to end.
pub(crate) fn ending() {
    if let Some(systemd) = Systemd::of_this_process() {
        systemd.send("STOPPING=1\nSTATUS=stopping");
    }
}

/// The time without a word after which systemd starts this process again, if it does.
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
    /// What it was told last; nothing before the first word.
    state: Option<String>,
}

impl Systemd {
    fn of_this_process() -> Option<Systemd> {
        let name = std::env::var_os("NOTIFY_SOCKET")?;
        Systemd::at(&name).inspect_err(|e| tracing::warn!("cannot notify systemd at {name:?}: {e}")).ok()
    }

    /// A path, or behind an `@` a name that is no file.
    fn at(name: &OsStr) -> io::Result<Systemd> {
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        // A word that systemd has no room for is lost, and the next one comes soon.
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

    // Red when READY comes more than once or never, or when a daemon whose worker hangs counts as well: systemd would
    // never start it again.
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

    // Red when the unit's watchdog would end a daemon that a drill lets stand still for 60 s.
    #[test]
    fn the_units_watchdog_outlasts_the_longest_drill() {
        let unit = include_str!("../../../../deploy/systemd/tidegate.service");
        let line =
            unit.lines().find_map(|l| l.strip_prefix("WatchdogSec=")).expect("the unit has a watchdog");
        let watchdog = Duration::from_secs(line.parse().unwrap());
        assert!(watchdog - interval(Some(watchdog)) > Duration::from_secs(60));
        assert_eq!(interval(Some(Duration::from_secs(4))), Duration::from_millis(500));
    }

    // Red when a socket that is no file is taken for one.
    #[test]
    fn a_socket_may_have_a_name_instead_of_a_path() {
        let name = format!("tidegate-systemd-{}", std::process::id());
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        assert!(Systemd::at(OsStr::new(&format!("@{name}"))).unwrap().send("STOPPING=1"));
        assert_eq!(heard(&socket), ["STOPPING=1"]);
    }
}
