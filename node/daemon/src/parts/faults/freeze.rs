//! Pauses the daemon. A child process sends it SIGSTOP and later SIGCONT.

use super::FaultRefused;
use rustix::process::{Pid, Signal, getppid, kill_process};
use std::process::Stdio;
use std::time::Duration;
use tidegate_api::exit::VerbFailure;

/// Path of the running executable, which stays valid after an upgrade replaces the file.
const SELF: &str = "/proc/self/exe";

/// Starts a child process that pauses the daemon for `lasts`. Refuses a pause of half the watchdog timeout or
/// more.
pub(super) fn freeze(lasts: Duration) -> Result<(), FaultRefused> {
    if let Some(watchdog) = watchdog()
        && lasts >= watchdog / 2
    {
        return Err(FaultRefused::Invalid(format!(
            "the fault `freeze` must last less than {} ms (half of the service manager's watchdog \
             timeout). A longer pause could get the daemon killed",
            (watchdog / 2).as_millis()
        )));
    }
    let mut child = tokio::process::Command::new(SELF)
        .args(["hold-parent", &lasts.as_millis().to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Keep Ctrl-C in the daemon's terminal from reaching the child.
        .process_group(0)
        .spawn()
        .map_err(|e| {
            FaultRefused::Impossible(format!(
                "cannot start the process that pauses and resumes the daemon: {e}"
            ))
        })?;
    tokio::spawn(async move { child.wait().await });
    Ok(())
}

/// Returns the service manager's watchdog timeout, if one is set.
fn watchdog() -> Option<Duration> {
    std::env::var("WATCHDOG_USEC").ok()?.parse().ok().map(Duration::from_micros)
}

/// Pauses the parent process (the daemon) with SIGSTOP, and resumes it after `ms` milliseconds.
pub fn hold_parent(ms: u64) -> Result<(), VerbFailure> {
    let failed = |action: &str, e: rustix::io::Errno| {
        VerbFailure::error(format!("the drill could not {action} the daemon: {e}"))
    };
    let parent = getppid().filter(|pid| *pid != Pid::INIT);
    let parent =
        parent.ok_or_else(|| VerbFailure::error("cannot pause the daemon: the daemon has already exited"))?;
    // Let the daemon send its response to the requester first.
    std::thread::sleep(super::LAST_WORDS);
    kill_process(parent, Signal::STOP).map_err(|e| failed("pause", e))?;
    std::thread::sleep(Duration::from_millis(ms));
    kill_process(parent, Signal::CONT).map_err(|e| failed("resume", e))
}
