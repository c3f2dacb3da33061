//! Status files of running tunnels. Each client process writes one file, which `tunnel status` reads.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use tidegate_util::files::write_without_sync;

pub(super) const STATUS_DIR: &str = "/run/tidegate/tunnels";

/// A tunnel's status, as printed by `tunnel status -o json`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct TunnelStatus {
    pub(super) interface: String,
    pub(super) state: TunnelState,
    /// Unix time at which the tunnel entered its current state.
    #[serde(rename = "since_unix_s")]
    pub(super) state_since_unix_s: f64,
    pub(super) gateway: String,
    pub(super) app: String,
    #[serde(rename = "federation")]
    pub(super) app_federation: Option<String>,
    #[serde(rename = "full")]
    pub(super) is_full_tunnel: bool,
    pub(super) addresses: Vec<IpNet>,
    pub(super) routes: Vec<IpNet>,
    /// Number of reconnects after a lost connection.
    #[serde(rename = "comebacks")]
    pub(super) reconnects: u64,
    pub(super) pid: u32,
    /// The process's start time in clock ticks, used to detect PID reuse.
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

impl TunnelStatus {
    pub(super) fn new(interface: String, gateway: String, app: String) -> TunnelStatus {
        let pid = std::process::id();
        TunnelStatus {
            interface,
            state: TunnelState::Connecting,
            state_since_unix_s: now_unix_s(),
            gateway,
            app,
            app_federation: None,
            is_full_tunnel: false,
            addresses: Vec::new(),
            routes: Vec::new(),
            reconnects: 0,
            pid,
            process_start_ticks: read_process_start_ticks(pid).unwrap_or(0),
        }
    }

    pub(super) fn set_state(&mut self, state: TunnelState) {
        if self.state != state {
            (self.state, self.state_since_unix_s) = (state, now_unix_s());
        }
    }

    pub(super) fn time_in_state_s(&self) -> f64 {
        (now_unix_s() - self.state_since_unix_s).max(0.0)
    }

    /// Replaces the status file atomically, so that readers never see a partial file.
    pub(super) fn write_file(&self) -> io::Result<()> {
        fs::create_dir_all(STATUS_DIR)?;
        write_without_sync(&self.file_path(), &serde_json::to_vec(self)?, None)
    }

    pub(super) fn remove_file(&self) {
        // Ignore errors: the file may not exist.
        let _ = fs::remove_file(self.file_path());
    }

    fn file_path(&self) -> PathBuf {
        Path::new(STATUS_DIR).join(format!("{}.json", self.pid))
    }

    fn is_running(&self) -> bool {
        read_process_start_ticks(self.pid) == Some(self.process_start_ticks)
    }
}

/// Returns the running tunnels, sorted by interface name.
pub(super) fn list_running_tunnels() -> io::Result<Vec<TunnelStatus>> {
    let files = match fs::read_dir(STATUS_DIR) {
        Ok(files) => files,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    let mut tunnels = Vec::new();
    for file in files {
        let path = file?.path();
        // Skip the files of tunnels that have just exited, and unrelated files.
        let Ok(text) = fs::read(&path) else { continue };
        let Ok(tunnel) = serde_json::from_slice::<TunnelStatus>(&text) else { continue };
        if tunnel.is_running() {
            tunnels.push(tunnel);
        }
    }
    tunnels.sort_by(|a, b| a.interface.cmp(&b.interface));
    Ok(tunnels)
}

/// Removes the status files of processes that were killed, and returns their PIDs.
pub(super) fn remove_files_of_dead_pids() -> Vec<u32> {
    let files = fs::read_dir(STATUS_DIR).into_iter().flatten().flatten();
    let stale_pids = files.filter_map(|file| {
        let tunnel = serde_json::from_slice::<TunnelStatus>(&fs::read(file.path()).ok()?).ok()?;
        // A stale file that cannot be deleted remains, but `tunnel status` ignores it.
        (!tunnel.is_running() && fs::remove_file(file.path()).is_ok()).then_some(tunnel.pid)
    });
    stale_pids.collect()
}

fn now_unix_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |time| time.as_secs_f64())
}

/// Returns a process's start time in clock ticks since boot (field 22 of `/proc/PID/stat`). Fields are
/// counted from the end of the process name, which may contain spaces and parentheses.
fn read_process_start_ticks(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}
