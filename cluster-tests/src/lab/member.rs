//! One member of a lab: its namespace, its daemon and its CLI.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use nix::sys::signal::Signal;

use super::plan::NodePlan;
use super::{Daemon, Lab};
use crate::LabError;
use crate::sys::{Netns, ProcessId, ProgramOutput, StopFlag, find_binary, read_file, run_in, write_file};

/// A handle to a node or the witness. Several threads can use a lab's members concurrently, for example one
/// to kill daemons and another to query them.
#[derive(Debug, Clone, Copy)]
pub struct LabMember<'a> {
    plan: &'a NodePlan,
    daemon_slot: &'a DaemonSlot,
    pub(super) spec: &'a super::LabSpec,
}

/// Holds a member's daemon while it runs.
#[derive(Debug, Default)]
pub(super) struct DaemonSlot(Mutex<Option<Daemon>>);

impl DaemonSlot {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Daemon>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get_mut(&mut self) -> &mut Option<Daemon> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lab {
    /// Returns a node by its number, counted from 1, or the witness for [`WITNESS`](super::WITNESS).
    ///
    /// # Panics
    /// Panics if the lab has no such member.
    pub fn member(&self, number: u32) -> LabMember<'_> {
        let found = self.members().find(|member| member.number() == number);
        found.unwrap_or_else(|| panic!("lab {} has no member {number}", self.plan().name))
    }

    /// Returns all members: the nodes, then the witness.
    pub fn members(&self) -> impl Iterator<Item = LabMember<'_>> {
        let spec = &self.spec;
        self.plan().members().zip(self.daemon_slots()).map(move |(plan, daemon_slot)| LabMember {
            plan,
            daemon_slot,
            spec,
        })
    }
}

impl<'a> LabMember<'a> {
    /// Returns the member's number. Nodes count from 1, and the witness is [`WITNESS`](super::WITNESS).
    pub fn number(&self) -> u32 {
        self.plan.number
    }

    /// Returns the member's name, such as `node1` or `witness`.
    pub fn name(&self) -> &'a str {
        &self.plan.name
    }

    pub fn plan(&self) -> &'a NodePlan {
        self.plan
    }

    pub fn netns(&self) -> Netns {
        Netns::new(&self.plan.netns)
    }

    /// Returns the daemon's process ID, if the daemon was started and the lab has not stopped it. The process
    /// may have exited on its own.
    pub fn pid(&self) -> Option<i32> {
        self.process().map(|process| process.pid)
    }

    /// Returns true if no daemon is running, because it was never started, was stopped or has exited.
    pub fn has_exited(&self) -> bool {
        !self.process().is_some_and(|process| process.is_alive())
    }

    fn process(&self) -> Option<ProcessId> {
        self.daemon_slot.lock().as_ref().map(Daemon::process)
    }

    /// Starts the daemon without waiting for readiness.
    pub fn spawn(&self) -> Result<(), LabError> {
        self.spawn_binary(find_binary("tidegate", "TIDEGATE_BIN")?)
    }

    /// Like [`spawn`](Self::spawn), but runs the given binary.
    pub fn spawn_binary(&self, binary: PathBuf) -> Result<(), LabError> {
        *self.daemon_slot.lock() = Some(Daemon::start(self.plan, binary, self.spec.prioritize_daemons)?);
        Ok(())
    }

    /// Waits until the daemon is fully operational.
    pub fn wait_ready(&self, stop: &StopFlag) -> Result<(), LabError> {
        self.with_daemon(|daemon| daemon.wait_ready(stop))
    }

    /// Waits until the daemon responds. It may still be waiting to join a cluster.
    pub fn wait_alive(&self, stop: &StopFlag) -> Result<(), LabError> {
        self.with_daemon(|daemon| daemon.wait_alive(stop))
    }

    /// Starts or restarts the daemon and waits until it is ready.
    pub fn start(&self, stop: &StopFlag) -> Result<(), LabError> {
        self.spawn()?;
        self.wait_ready(stop)
    }

    /// Starts a daemon that has no policy until it joins a cluster, and waits until it is alive.
    pub fn start_without_policy(&self, stop: &StopFlag) -> Result<(), LabError> {
        self.spawn()?;
        self.wait_alive(stop)
    }

    /// Kills the daemon with SIGKILL and reaps it. Also succeeds if the daemon has exited on its own.
    pub fn kill(&self) -> Result<(), LabError> {
        self.with_daemon(Daemon::kill)?;
        *self.daemon_slot.lock() = None;
        Ok(())
    }

    /// Stops the daemon gracefully. Returns its exit code, or `None` if it had to be killed.
    pub fn terminate(&self) -> Result<Option<i32>, LabError> {
        let code = self.with_daemon(Daemon::terminate)?;
        *self.daemon_slot.lock() = None;
        Ok(code)
    }

    /// Pauses the daemon with SIGSTOP.
    pub fn freeze(&self) -> Result<(), LabError> {
        self.signal(Signal::SIGSTOP)
    }

    /// Resumes the daemon with SIGCONT.
    pub fn thaw(&self) -> Result<(), LabError> {
        self.signal(Signal::SIGCONT)
    }

    fn signal(&self, signal: Signal) -> Result<(), LabError> {
        self.process().ok_or_else(|| self.no_daemon_error())?.signal(signal);
        Ok(())
    }

    fn with_daemon<T>(&self, work: impl FnOnce(&mut Daemon) -> Result<T, LabError>) -> Result<T, LabError> {
        work(self.daemon_slot.lock().as_mut().ok_or_else(|| self.no_daemon_error())?)
    }

    fn no_daemon_error(&self) -> LabError {
        LabError::CheckFailed(format!("no daemon runs at {}", self.name()))
    }

    /// Builds a `tidegate` command for this member without running it.
    pub fn command(&self, arguments: &[&str]) -> Result<Command, LabError> {
        let mut command = self.netns().command(find_binary("tidegate", "TIDEGATE_BIN")?);
        command.arg("--control").arg(&self.plan.control_socket).args(arguments);
        Ok(command)
    }

    /// Runs a `tidegate` command against this member. A non-zero exit code is not an error.
    pub fn tidegate(&self, arguments: &[&str]) -> Result<ProgramOutput, LabError> {
        let binary = find_binary("tidegate", "TIDEGATE_BIN")?.display().to_string();
        let control = self.plan.control_socket.display().to_string();
        let mut all = vec!["--control", control.as_str()];
        all.extend(arguments);
        run_in(Some(&self.netns()), &binary, &all)
    }

    /// Writes a file in the member's directory, for use as a command argument, and returns its path. Replaces
    /// an existing file.
    pub fn write_file(&self, name: &str, text: &str) -> Result<PathBuf, LabError> {
        let path = self.plan.dir.join(name);
        write_file(&path, text).map(|()| path)
    }

    /// Returns the daemon's complete log.
    pub fn log(&self) -> Result<String, LabError> {
        read_file(Path::new(&self.plan.log_path))
    }

    /// Returns the last lines of the daemon's log.
    pub fn log_tail(&self) -> String {
        super::daemon::log_tail(self.plan)
    }
}
