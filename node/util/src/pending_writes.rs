//! Tracks the writes to state files that this process has begun, so that `status` can name a disk that has stalled.
#![expect(clippy::disallowed_methods, reason = "only the pure crates must not read the clock")]

use crate::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The start of each pending write, oldest first.
static STARTS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());

/// Runs `write`, which counts as pending meanwhile.
pub fn track<T>(write: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    lock(&STARTS).push(start);
    let result = write();
    let mut starts = lock(&STARTS);
    if let Some(index) = starts.iter().position(|it| *it == start) {
        starts.remove(index);
    }
    result
}

/// Returns how long the oldest pending write has been waiting for the disk.
pub fn longest_wait() -> Duration {
    lock(&STARTS).first().map(Instant::elapsed).unwrap_or_default()
}
