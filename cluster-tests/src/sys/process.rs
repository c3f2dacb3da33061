//! Process handles that guard against PID reuse.

use std::process::Child;
use std::time::{Duration, Instant};

use nix::sched::{CpuSet, sched_setaffinity};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::LabError;

/// Identifies a process by PID and start time. The combination is unique until the machine reboots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of /proc/PID/stat).
    pub start_ticks: u64,
}

impl ProcessId {
    /// Returns the process that currently has `pid`, or `None` if there is none or it is a zombie.
    pub fn from_pid(pid: i32) -> Option<ProcessId> {
        let (state, start_ticks) = read_stat(pid)?;
        (state != 'Z').then_some(ProcessId { pid, start_ticks })
    }

    /// Returns the identity of a child that has not been reaped, even if it has already exited.
    pub fn from_child(child: &Child) -> Option<ProcessId> {
        let pid: i32 = child.id() as i32;
        read_stat(pid).map(|(_, start_ticks)| ProcessId { pid, start_ticks })
    }

    /// Returns true if the process is still running and is not a zombie.
    pub fn is_alive(&self) -> bool {
        ProcessId::from_pid(self.pid) == Some(*self)
    }

    /// Sends a signal if the process is still running.
    pub fn signal(&self, signal: Signal) {
        if self.is_alive() {
            // The process may exit between the check and the signal, which is harmless.
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }

    /// Sends SIGTERM, and then SIGKILL if the process outlives `timeout`. Returns true if
    /// SIGKILL was not needed.
    pub fn stop(&self, timeout: Duration) -> bool {
        self.signal(Signal::SIGTERM);
        if self.wait_for_exit(timeout) {
            return true;
        }
        self.signal(Signal::SIGKILL);
        self.wait_for_exit(Duration::from_secs(5));
        false
    }

    fn wait_for_exit(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.is_alive() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }
}

/// Pins the calling thread to a CPU.
pub fn pin_to_cpu(cpu: usize) -> Result<(), LabError> {
    let fail = |errno| LabError::system(format!("run on CPU {cpu}"), errno);
    let mut set = CpuSet::new();
    set.set(cpu).map_err(fail)?;
    sched_setaffinity(Pid::from_raw(0), &set).map_err(fail)
}

fn read_stat(pid: i32) -> Option<(char, u64)> {
    parse_stat(&std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses the state and start time from /proc/PID/stat. The program name may contain spaces and parentheses.
fn parse_stat(stat: &str) -> Option<(char, u64)> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_stat_handles_parentheses_in_name() {
        let stat = "77 (a) b (c) S 1 77 77 0 -1 4194560 100 0 0 0 1 2 0 0 20 0 1 0 4242 1000 10 18446744073709551615";
        assert_eq!(parse_stat(stat), Some(('S', 4242)));
    }

    /// Fails if starting a program that exits immediately is a race between that exit and the lookup.
    #[test]
    fn exited_child_has_an_identity() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        while ProcessId::from_pid(child.id() as i32).is_some() {
            std::thread::sleep(Duration::from_millis(1));
        }
        let process = ProcessId::from_child(&child);
        child.wait().unwrap();
        assert!(!process.unwrap().is_alive());
    }

    /// Fails if a process is identified by PID alone, which could send a signal to a later process that
    /// reuses the PID.
    #[test]
    fn reused_pid_is_a_different_process() {
        let this_process = ProcessId::from_pid(std::process::id() as i32).unwrap();
        assert!(this_process.is_alive());
        assert!(!ProcessId { start_ticks: this_process.start_ticks + 1, ..this_process }.is_alive());
    }
}
