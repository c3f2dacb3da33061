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

/// The name of the client's tunnel interface.
pub(super) const TUNNEL_IFNAME: &str = "tunnel0";

/// A lab with a tunnel server, and the programs that run in it.
pub(super) struct TunnelTestbed {
    // Drop order: the lab comes last, after everything that runs in its namespaces.
    pub(super) programs: Vec<ChildGuard>,
    /// The `wireguard-go` instances. The last one is the client.
    pub(super) wireguard_go: Vec<WireGuardGo>,
    pub(super) credentials: GatewayCredentials,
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

/// A sample of a process's resource usage.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResourceUsage {
    /// The resident set size.
    pub(super) memory_kib: f64,
    /// User plus system CPU time.
    pub(super) cpu_s: f64,
}

impl ResourceUsage {
    /// Reads the resource usage of a process, including all its threads.
    pub(super) fn from_process(process: ProcessId) -> Result<ResourceUsage, LabError> {
        let read = |file: &str| read_file(format!("/proc/{}/{file}", process.pid).as_ref());
        let (status, stat) = (read("status")?, read("stat")?);
        let memory = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        // utime and stime are fields 14 and 15. Count from the end of the name, which may contain spaces.
        let fields = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().skip(11).take(2));
        let ticks =
            fields.and_then(|fields| fields.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>());
        match (memory.and_then(|kib| kib.parse().ok()), ticks) {
            (Some(memory_kib), Some(ticks)) => {
                Ok(ResourceUsage { memory_kib, cpu_s: ticks as f64 / TICKS_PER_S })
            }
            _ => Err(LabError::CheckFailed(format!("/proc/{} does not say what it takes", process.pid))),
        }
    }

    /// Returns the increase since `before`, divided by `count`: memory in KiB and CPU time in microseconds.
    pub(super) fn per_client_since(self, before: ResourceUsage, count: u32) -> [f64; 2] {
        let count = f64::from(count);
        [(self.memory_kib - before.memory_kib) / count, (self.cpu_s - before.cpu_s) * 1e6 / count]
    }
}
