//! Paces the flows, and detects stalls of this process.

use super::ProbeClientShared;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum backlog to catch up on after a stall. Older sends are skipped, to avoid a burst.
const CATCH_UP: Duration = Duration::from_millis(5);
/// Sampling interval for stall detection.
const TURN: Duration = Duration::from_millis(5);
/// Minimum delay that counts as a stall. Shorter delays are timer jitter.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// The send timer of one flow.
pub(super) struct FlowPace {
    due: Instant,
    every: Duration,
}

impl FlowPace {
    pub(super) fn new(first: Instant, every: Duration) -> FlowPace {
        FlowPace { due: first, every }
    }

    /// Waits until the next chunk is due.
    pub(super) async fn next(&mut self) {
        sleep_until(self.due).await;
        let now = Instant::now();
        self.due = (self.due + self.every).max(now.checked_sub(CATCH_UP).unwrap_or(now));
    }
}

/// Records the stalls of this process, because a gap between replies during a stall says nothing about the
/// network.
pub(super) async fn note_pauses(shared: Arc<ProbeClientShared>) {
    loop {
        let before = Instant::now();
        sleep(TURN).await;
        let lasted = before.elapsed().saturating_sub(TURN);
        if lasted >= PAUSE_MIN {
            shared.with(|book, now| book.pause(now, lasted));
        }
    }
}
