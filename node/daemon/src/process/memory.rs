//! Returns freed memory to the kernel.
//!
//! Resynchronisation and policy changes use large temporary buffers, each time in a different part of the heap.
//! If their pages stayed resident, the daemon would grow with every such event.

use std::time::Duration;

/// Interval between releases. It is long, because a release briefly blocks threads that allocate.
const RELEASE_INTERVAL: Duration = Duration::from_secs(60);

/// Releases the allocator's free pages periodically. Never returns.
pub(super) async fn release_periodically() {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        // The task fails only if the runtime is shutting down.
        let _ = tokio::task::spawn_blocking(tidegate_xdp::release_free_memory).await;
    }
}
