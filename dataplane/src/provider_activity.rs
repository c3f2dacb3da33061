//! The times at which a node's providers last answered. All workers share them, because each has only a part of
//! a provider's sessions.

use crate::session::uplink::UplinkTag;
use crate::time::Now;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Two providers that share a cell both count as answering while either does.
const CELLS: usize = 4_096;
/// How long the workers keep looking for replies after one of them has asked for that.
const WATCH_DURATION_MS: u64 = 10_000;

pub(crate) struct ProviderActivity {
    last_reply_ms: Box<[AtomicU64]>,
    watched_until_ms: AtomicU64,
}

impl Default for ProviderActivity {
    fn default() -> Self {
        ProviderActivity {
            last_reply_ms: (0..CELLS).map(|_| AtomicU64::new(0)).collect(),
            watched_until_ms: AtomicU64::new(0),
        }
    }
}

impl ProviderActivity {
    pub(crate) fn keep_watching(&self, now: Now) {
        advance(&self.watched_until_ms, now.0 + WATCH_DURATION_MS);
    }

    #[inline]
    pub(crate) fn is_watched(&self, now: Now) -> bool {
        now.0 < self.watched_until_ms.load(Relaxed)
    }

    pub(crate) fn record_reply(&self, provider: [UplinkTag; 2], now: Now) {
        advance(self.cell(provider), now.0);
    }

    pub(crate) fn last_reply(&self, provider: [UplinkTag; 2]) -> Now {
        Now(self.cell(provider).load(Relaxed))
    }

    fn cell(&self, [interface, gateway]: [UplinkTag; 2]) -> &AtomicU64 {
        &self.last_reply_ms[usize::from(interface.0 ^ gateway.0) % CELLS]
    }
}

/// Writes only a later time, because the other workers read the same cache line.
fn advance(time_ms: &AtomicU64, to_ms: u64) {
    if time_ms.load(Relaxed) < to_ms {
        time_ms.fetch_max(to_ms, Relaxed);
    }
}
