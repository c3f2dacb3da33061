//! Helpers that several crates share. The pure crates must not use this crate, because it reads the clock.
#![forbid(unsafe_code)]

pub mod files;
pub mod log_rate_limit;
pub mod pending_writes;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

/// Locks the mutex and ignores poisoning. The guarded data must be consistent after every statement, so that
/// a panic cannot leave it invalid.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the current Unix time in milliseconds, or 0 if the clock is set to a time before 1970.
#[expect(clippy::disallowed_methods, reason = "only the pure crates must not read the clock")]
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since_epoch| since_epoch.as_millis() as u64)
}
