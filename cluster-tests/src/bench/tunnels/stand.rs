//! A lab with a tunnel server on its node, ours or theirs, and the programs that run in it.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::{GatewayKit, Lab, StockWireGuard};
use crate::sys::{ProcessId, Stop, read_file};

/// How long anything may take: it only ends a hang.
pub(super) const PATIENCE: Duration = Duration::from_secs(300);
/// Between two looks whether something has happened.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long a program may take to end in order.
const END_PATIENCE: Duration = Duration::from_secs(5);
/// The kernel counts CPU time in these, whatever its own clock does.
const TICKS_PER_S: f64 = 100.0;

/// The device of the client's tunnel.
pub(super) const DEVICE: &str = "tunnel0";

/// The lab, and what runs in it.
pub(super) struct Stand {
    // Last comes the lab: what runs in its namespaces ends before.
    pub(super) programs: Vec<Program>,
    /// The client is the last one.
    pub(super) stock: Vec<StockWireGuard>,
    pub(super) kit: GatewayKit,
    /// The process that serves tunnels.
    pub(super) server: ProcessId,
    pub(super) lab: Lab,
}

/// A program that ends with this.
pub(super) struct Program(Child);

impl Program {
    /// Starts it, with nothing to read and nobody who reads what it says.
    pub(super) fn start(mut command: Command) -> Result<Program, LabError> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        child.map(Program).map_err(|source| LabError::system(format!("start {command:?}"), source))
    }

    /// Its process.
    pub(super) fn process(&self) -> Result<ProcessId, LabError> {
        let process = ProcessId::of(self.0.id() as i32);
        process.ok_or_else(|| LabError::Check("a program of the bench has ended at once".into()))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Some(process) = ProcessId::of(self.0.id() as i32) {
            process.stop(END_PATIENCE);
        }
        // It may have ended by itself.
        let _ = self.0.wait();
    }
}

/// Waits until it is so.
pub(super) fn until(
    what: &str,
    stop: &Stop,
    mut is_so: impl FnMut() -> Result<bool, LabError>,
) -> Result<(), LabError> {
    let deadline = Instant::now() + PATIENCE;
    while !is_so()? {
        if Instant::now() >= deadline {
            return Err(LabError::Check(format!("{what}: not within {PATIENCE:?}")));
        }
        stop.sleep(LOOK_EVERY)?;
    }
    Ok(())
}

/// What a process has taken so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taken {
    /// Memory, in KiB.
    pub(super) memory_kib: f64,
    /// CPU time.
    pub(super) cpu_s: f64,
}

impl Taken {
    /// By this process, all its threads included.
    pub(super) fn by(process: ProcessId) -> Result<Taken, LabError> {
        let read = |file: &str| read_file(format!("/proc/{}/{file}", process.pid).as_ref());
        let (status, stat) = (read("status")?, read("stat")?);
        let memory = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next());
        // Fields 14 and 15, counted behind the name, which may have spaces.
        let fields = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().skip(11).take(2));
        let ticks =
            fields.and_then(|fields| fields.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>());
        match (memory.and_then(|kib| kib.parse().ok()), ticks) {
            (Some(memory_kib), Some(ticks)) => Ok(Taken { memory_kib, cpu_s: ticks as f64 / TICKS_PER_S }),
            _ => Err(LabError::Check(format!("/proc/{} does not say what it takes", process.pid))),
        }
    }

    /// What it has taken since then for each of so many, in KiB and in microseconds.
    pub(super) fn each(self, before: Taken, count: u32) -> [f64; 2] {
        let count = f64::from(count);
        [(self.memory_kib - before.memory_kib) / count, (self.cpu_s - before.cpu_s) * 1e6 / count]
    }
}
