//! Detects a peer whose acknowledgements take too long for a standby to share hosts.

use tidegate_dataplane::time::Now;

/// A shorter delay is a hiccup, which does less harm than a recall.
const SLOW_DURATION_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowAckDetector {
    slow_since: Option<Now>,
    pub(super) is_slow: bool,
}

impl SlowAckDetector {
    /// Records a batch from `started_at` that is still awaited `now`, or has just been acknowledged.
    pub(super) fn observe(&mut self, started_at: Now, is_acked: bool, limit_ms: u64, now: Now) {
        if now.ms_since(started_at) >= limit_ms {
            self.is_slow |= now.ms_since(*self.slow_since.get_or_insert(now)) >= SLOW_DURATION_MS;
        } else if is_acked {
            *self = SlowAckDetector::default();
        }
    }
}
