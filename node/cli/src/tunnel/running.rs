//! What running tunnels say of themselves: each has a file.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

pub(super) const FOLDER: &str = "/run/tidegate/tunnels";

/// A tunnel, as `tunnel status -o json` prints it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RunningTunnel {
    pub(super) interface: String,
    pub(super) state: TunnelState,
    /// Since when, in seconds since 1970.
    pub(super) since_unix_s: f64,
    pub(super) gateway: String,
    pub(super) app: String,
    pub(super) federation: Option<String>,
    pub(super) full: bool,
    pub(super) addresses: Vec<IpNet>,
    pub(super) routes: Vec<IpNet>,
    /// How often it was lost and came back.
    pub(super) comebacks: u64,
    pub(super) pid: u32,
    /// The process's start, in the kernel's ticks: another process may get the same number.
    process_start_ticks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TunnelState {
    Connecting,
    Up,
    Lost,
}

impl fmt::Display for TunnelState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TunnelState::Connecting => "connecting",
            TunnelState::Up => "up",
            TunnelState::Lost => "lost",
        })
    }
}

impl RunningTunnel {
    pub(super) fn new(interface: String, gateway: String, app: String) -> RunningTunnel {
        let pid = std::process::id();
        RunningTunnel {
            interface,
            state: TunnelState::Connecting,
            since_unix_s: now_unix_s(),
            gateway,
            app,
            federation: None,
            full: false,
            addresses: Vec::new(),
            routes: Vec::new(),
            comebacks: 0,
            pid,
            process_start_ticks: start_ticks(pid).unwrap_or(0),
        }
    }

    pub(super) fn enter(&mut self, state: TunnelState) {
        if self.state != state {
            (self.state, self.since_unix_s) = (state, now_unix_s());
        }
    }

    pub(super) fn state_s(&self) -> f64 {
        (now_unix_s() - self.since_unix_s).max(0.0)
    }

    /// Replaces the file whole, so that nobody reads half of it.
    pub(super) fn write(&self) -> io::Result<()> {
        fs::create_dir_all(FOLDER)?;
        let new = self.file().with_extension("new");
        fs::write(&new, serde_json::to_vec(self)?)?;
        fs::rename(new, self.file())
    }

    pub(super) fn remove(&self) {
        // Never written, or gone: as it should be.
        let _ = fs::remove_file(self.file());
    }

    fn file(&self) -> PathBuf {
        Path::new(FOLDER).join(format!("{}.json", self.pid))
    }

    fn is_running(&self) -> bool {
        start_ticks(self.pid) == Some(self.process_start_ticks)
    }
}

/// Those that run, by interface.
pub(super) fn all() -> io::Result<Vec<RunningTunnel>> {
    let files = match fs::read_dir(FOLDER) {
        Ok(files) => files,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    let mut tunnels = Vec::new();
    for file in files {
        let path = file?.path();
        // One that has just ended, or something else.
        let Ok(text) = fs::read(&path) else { continue };
        let Ok(tunnel) = serde_json::from_slice::<RunningTunnel>(&text) else { continue };
        if tunnel.is_running() {
            tunnels.push(tunnel);
        }
    }
    tunnels.sort_by(|a, b| a.interface.cmp(&b.interface));
    Ok(tunnels)
}

/// Removes the files of processes that were killed, and returns the numbers that these had.
pub(super) fn tidy() -> Vec<u32> {
    let files = fs::read_dir(FOLDER).into_iter().flatten().flatten();
    let killed = files.filter_map(|file| {
        let tunnel = serde_json::from_slice::<RunningTunnel>(&fs::read(file.path()).ok()?).ok()?;
        // Without the right to, it stays, and is not shown.
        (!tunnel.is_running() && fs::remove_file(file.path()).is_ok()).then_some(tunnel.pid)
    });
    killed.collect()
}

fn now_unix_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |time| time.as_secs_f64())
}

/// Field 22 of `/proc/PID/stat`. The name before it may have spaces and brackets.
fn start_ticks(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}
