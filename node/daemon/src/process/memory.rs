//! Returns freed memory to the kernel.
//!
//! Resynchronisation and policy changes use large temporary buffers, each time in a different part of the heap.
//! If their pages stayed resident, the daemon would grow with every such event.

use std::time::Duration;

/// Interval between releases. It is long, because a release briefly blocks threads that allocate.
const RELEASE_INTERVAL: Duration = Duration::from_secs(60);

/// Starts a thread that releases the allocator's free pages periodically, until the process exits.
///
/// Call this from a thread that is not niced. The new thread inherits its priority, and holds allocator locks
/// that the heartbeat thread may need.
pub(super) fn start_periodic_release() {
    let thread = std::thread::Builder::new().name("release-memory".to_owned()).spawn(|| {
        loop {
            std::thread::sleep(RELEASE_INTERVAL);
            tidegate_xdp::release_free_memory();
        }
    });
    if let Err(error) = thread {
        tracing::warn!(%error, "cannot start the thread that releases free memory; memory use may be higher");
    }
}
