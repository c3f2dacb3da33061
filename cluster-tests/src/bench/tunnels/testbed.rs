//! A lab whose node runs a tunnel server (Tidegate or a baseline), and the programs that run in the lab.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::{GatewayCredentials, Lab, WireGuardGo};
use crate::sys::{ProcessId, StopFlag, read_file};

/// The timeout for every wait. It only guards against hangs.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout for a program's graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// `USER_HZ`, the unit of CPU times in `/proc`, whatever the kernel's tick rate.
const TICKS_PER_S: f64 = 100.0;

/// A lab with a tunnel server, and the programs that run in it.
pub(super) struct TunnelTestbed {
    // Drop order: the lab comes last, after everything that runs in its namespaces.
    pub(super) programs: Vec<ChildGuard>,
    /// The `wireguard-go` instances. The last one is the client.
    pub(super) wireguard_go: Vec<WireGuardGo>,
    /// Owns the directory that holds the keys.
    pub(super) _credentials: GatewayCredentials,
    /// The tunnel server's process.
    pub(super) server_process: ProcessId,
    pub(super) lab: Lab,
}

/// A child process that is stopped on drop.
pub(in crate::bench) struct ChildGuard(Child);

impl ChildGuard {
    /// Starts the program with its standard input and output set to `/dev/null`.
    pub(in crate::bench) fn start(mut command: Command) -> Result<ChildGuard, LabError> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        child.map(ChildGuard).map_err(|source| LabError::system(format!("start {command:?}"), source))
    }

    /// Returns the process ID. Fails if the program has already exited.
    pub(in crate::bench) fn process(&self) -> Result<ProcessId, LabError> {
        let process = ProcessId::from_pid(self.0.id() as i32);
        process.ok_or_else(|| LabError::CheckFailed("a program of the bench has ended at once".into()))
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(process) = ProcessId::from_pid(self.0.id() as i32) {
            process.stop(SHUTDOWN_TIMEOUT);
        }
        // The program may already have exited.
        let _ = self.0.wait();
    }
}

/// Polls until `condition` returns true, and fails after `WAIT_TIMEOUT`.
pub(in crate::bench) fn wait_until(
    description: &str,
    stop: &StopFlag,
    mut condition: impl FnMut() -> Result<bool, LabError>,
) -> Result<(), LabError> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition()? {
        if Instant::now() >= deadline {
            return Err(LabError::CheckFailed(format!("{description}: not within {WAIT_TIMEOUT:?}")));
        }
        stop.sleep(POLL_INTERVAL)?;
    }
    Ok(())
}

/// Returns the user plus system CPU time of a process, including all its threads.
pub(super) fn cpu_time_s(process: ProcessId) -> Result<f64, LabError> {
    let path = format!("/proc/{}/stat", process.pid);
    let stat = read_file(path.as_ref())?;
    // utime and stime are fields 14 and 15. Count from the end of the name, which may contain spaces.
    let fields = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().skip(11).take(2));
    let ticks = fields.and_then(|fields| fields.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>());
    let ticks =
        ticks.ok_or_else(|| LabError::CheckFailed(format!("cannot read the CPU time from {path}")))?;
    Ok(ticks as f64 / TICKS_PER_S)
}
