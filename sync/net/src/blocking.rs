//! Runs slow work, such as compiling a large policy or writing a file, without stalling other async tasks.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

/// Runs blocking `work`. On a multi-threaded runtime, this thread's other tasks move to another thread in the
/// meantime.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
    }
}
