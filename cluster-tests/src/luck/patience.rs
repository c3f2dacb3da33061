//! Polling with a timeout, for the chaos test.

use std::time::{Duration, Instant};

use crate::LabError;
use crate::sys::Stop;

/// Default timeout, long enough for a busy machine. TCP backoff alone can delay a retransmission by up to
/// twice the length of an outage.
const PATIENCE: Duration = Duration::from_secs(90);
/// Timeout for a member to report a fault that it has detected. The report is immediate unless the machine is
/// busy.
const PATIENCE_FOR_WORDS: Duration = Duration::from_secs(20);
const EACH: Duration = Duration::from_millis(100);

/// A deadline that several consecutive waits can share.
#[derive(Debug)]
pub(super) struct Patience<'a> {
    start: Instant,
    lasts: Duration,
    stop: &'a Stop,
}

impl Patience<'_> {
    pub(super) fn new(stop: &Stop) -> Patience<'_> {
        Patience { start: Instant::now(), lasts: PATIENCE, stop }
    }

    /// Starts the shorter timeout for a member to report a detected fault.
    pub(super) fn for_words(stop: &Stop) -> Patience<'_> {
        Patience { lasts: PATIENCE_FOR_WORDS, ..Patience::new(stop) }
    }

    /// Polls `amiss` until it returns `None`. Fails at the deadline, or at once if `amiss` returns an error.
    pub(super) fn until(
        &self,
        what: &str,
        mut amiss: impl FnMut() -> Result<Option<String>, LabError>,
    ) -> Result<(), LabError> {
        while let Some(why) = amiss()? {
            if self.start.elapsed() >= self.lasts {
                return Err(wrong(format!("{what}, for {} s: {why}", self.lasts.as_secs())));
            }
            self.stop.sleep(EACH)?;
        }
        Ok(())
    }
}

/// Returns the error for a failed check.
pub(super) fn wrong(what: String) -> LabError {
    LabError::Check(what)
}
