//! Polling with a timeout.

use std::time::{Duration, Instant};

use crate::LabError;
use crate::sys::{StopFlag, describe_kernel_stacks};

/// Default timeout, long enough for a busy machine. TCP backoff alone can delay a retransmission by up to
/// twice the length of an outage.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for a member to report a fault that it has detected. The report is immediate unless the machine is
/// busy.
const FAULT_REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A deadline that several consecutive waits can share.
#[derive(Debug)]
pub(crate) struct Deadline<'a> {
    start: Instant,
    timeout: Duration,
    stop: &'a StopFlag,
}

impl Deadline<'_> {
    pub(crate) fn new(stop: &StopFlag) -> Deadline<'_> {
        Deadline { start: Instant::now(), timeout: DEFAULT_TIMEOUT, stop }
    }

    /// Starts the shorter timeout for a member to report a detected fault.
    pub(crate) fn for_fault_report(stop: &StopFlag) -> Deadline<'_> {
        Deadline { timeout: FAULT_REPORT_TIMEOUT, ..Deadline::new(stop) }
    }

    /// Polls `find_problem` until it returns `None`. Fails at the deadline, or at once if `find_problem` returns an error.
    pub(crate) fn poll_until_ok(
        &self,
        subject: &str,
        mut find_problem: impl FnMut() -> Result<Option<String>, LabError>,
    ) -> Result<(), LabError> {
        while let Some(problem) = find_problem()? {
            if self.start.elapsed() >= self.timeout {
                eprintln!("{}", describe_kernel_stacks());
                return Err(check_failed(format!("{subject}, for {} s: {problem}", self.timeout.as_secs())));
            }
            self.stop.sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }
}

/// Returns the error for a failed check.
pub(crate) fn check_failed(message: String) -> LabError {
    LabError::CheckFailed(message)
}
