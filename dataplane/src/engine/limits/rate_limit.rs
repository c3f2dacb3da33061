//! A token bucket that limits the packets and records that the engine generates. The caller supplies the time.

use crate::time::Now;

/// Allows `rate_per_s` events per second, with a burst of one tenth of that (at least one).
#[derive(Clone, Copy, Debug)]
pub struct RateLimit {
    rate_per_s: u64,
    milli_tokens: u64,
    last_refill: Now,
}

impl RateLimit {
    /// Creates a full bucket. A rate of 0 allows nothing.
    pub fn new(rate_per_s: u32) -> Self {
        let rate_per_s = u64::from(rate_per_s);
        RateLimit { rate_per_s, milli_tokens: Self::burst_milli_tokens(rate_per_s), last_refill: Now(0) }
    }

    fn burst_milli_tokens(rate_per_s: u64) -> u64 {
        if rate_per_s == 0 { 0 } else { (rate_per_s * 100).max(1000) }
    }

    /// Consumes a token. Returns false if none is available.
    pub fn try_acquire(&mut self, now: Now) -> bool {
        let refill = now.ms_since(self.last_refill).saturating_mul(self.rate_per_s);
        self.last_refill = self.last_refill.max(now);
        self.milli_tokens =
            self.milli_tokens.saturating_add(refill).min(Self::burst_milli_tokens(self.rate_per_s));
        if self.milli_tokens < 1000 {
            return false;
        }
        self.milli_tokens -= 1000;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_burst_are_bounded() {
        // Fails if `try_acquire` always succeeds, or if the burst is not capped after a long pause.
        let mut limit = RateLimit::new(100);
        let mut acquired = 0;
        for ms in 0..10_000 {
            acquired += u32::from(limit.try_acquire(Now(ms)));
            acquired += u32::from(limit.try_acquire(Now(ms)));
        }
        assert!((1000..=1011).contains(&acquired), "{acquired}");
        let after_pause = (0..1000).filter(|_| limit.try_acquire(Now(10_000_000))).count();
        assert_eq!(after_pause, 10);
        assert!(!RateLimit::new(0).try_acquire(Now(5)));
    }
}
