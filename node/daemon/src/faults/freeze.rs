//! Pauses the daemon. A child process sends it SIGSTOP and later SIGCONT.

use super::FaultError;
use rustix::process::{Pid, Signal, getppid, kill_process};
use std::process::Stdio;
use std::time::Duration;
use tidegate_api::exit::CommandFailure;

/// Path of the running executable, which stays valid after an upgrade replaces the file.
const CURRENT_EXE_PATH: &str = "/proc/self/exe";

/// Starts a child process that pauses the daemon for `duration`. Refuses a pause of half the watchdog timeout or
/// more.
pub(super) fn freeze_daemon(duration: Duration) -> Result<(), FaultError> {
    if let Some(watchdog) = watchdog_timeout()
        && duration >= watchdog / 2
    {
        return Err(FaultError::Invalid(format!(
            "the fault `freeze` must last less than {} ms (half of the service manager's watchdog \
             timeout). A longer pause could get the daemon killed",
            (watchdog / 2).as_millis()
        )));
    }
    let mut child = tokio::process::Command::new(CURRENT_EXE_PATH)
        .args(["hold-parent", &duration.as_millis().to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Keep Ctrl-C in the daemon's terminal from reaching the child.
        .process_group(0)
        .spawn()
        .map_err(|e| {
            FaultError::Impossible(format!(
                "cannot start the process that pauses and resumes the daemon: {e}"
            ))
        })?;
    tokio::spawn(async move { child.wait().await });
    Ok(())
}

/// Returns the service manager's watchdog timeout, if one is set.
fn watchdog_timeout() -> Option<Duration> {
    std::env::var("WATCHDOG_USEC").ok()?.parse().ok().map(Duration::from_micros)
}

/// Pauses the parent process (the daemon) with SIGSTOP, and resumes it after `duration_ms` milliseconds.
pub fn pause_parent(duration_ms: u64) -> Result<(), CommandFailure> {
    let signal_error = |action: &str, e: rustix::io::Errno| {
        CommandFailure::error(format!("the drill could not {action} the daemon: {e}"))
    };
    let parent = getppid().filter(|pid| *pid != Pid::INIT);
    let parent = parent
        .ok_or_else(|| CommandFailure::error("cannot pause the daemon: the daemon has already exited"))?;
    // Let the daemon send its response to the requester first.
    std::thread::sleep(super::FAULT_DELAY_FOR_RESPONSE_DELIVERY);
    kill_process(parent, Signal::STOP).map_err(|e| signal_error("pause", e))?;
    std::thread::sleep(Duration::from_millis(duration_ms));
    kill_process(parent, Signal::CONT).map_err(|e| signal_error("resume", e))
}
