//! Tracks the writes to state files that this process has begun, so that `status` can name a disk that has stalled.
#![expect(clippy::disallowed_methods, reason = "only the pure crates must not read the clock")]

use crate::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A disk counts as stalled once a write has waited this long.
const STALL_TIME: Duration = Duration::from_secs(5);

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

pub fn is_disk_stalled() -> bool {
    lock(&STARTS).first().is_some_and(|start| start.elapsed() >= STALL_TIME)
}
