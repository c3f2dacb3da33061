//! A token bucket that limits the packets that the engine generates. The caller supplies the time.

use crate::time::Now;

/// Allows `per_s` events per second, with a burst of one tenth of that (at least one).
#[derive(Clone, Copy, Debug)]
pub struct RateLimit {
    per_s: u64,
    milli_tokens: u64,
    last: Now,
}

impl RateLimit {
    /// Creates a full bucket. A rate of 0 allows nothing.
    pub fn new(per_s: u32) -> Self {
        let per_s = u64::from(per_s);
        RateLimit { per_s, milli_tokens: Self::burst(per_s), last: Now(0) }
    }

    fn burst(per_s: u64) -> u64 {
        if per_s == 0 { 0 } else { (per_s * 100).max(1000) }
    }

    /// Consumes a token. Returns false if none is available.
    pub fn take(&mut self, now: Now) -> bool {
        let refill = now.since(self.last).saturating_mul(self.per_s);
        self.last = self.last.max(now);
        self.milli_tokens = self.milli_tokens.saturating_add(refill).min(Self::burst(self.per_s));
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
    fn the_rate_is_bounded_over_any_stretch() {
        // Fails if `take` always succeeds, or if the burst is not capped after a long pause.
        let mut l = RateLimit::new(100);
        let mut taken = 0;
        for ms in 0..10_000 {
            taken += u32::from(l.take(Now(ms)));
            taken += u32::from(l.take(Now(ms)));
        }
        assert!((1000..=1011).contains(&taken), "{taken}");
        let after_pause = (0..1000).filter(|_| l.take(Now(10_000_000))).count();
        assert_eq!(after_pause, 10);
        assert!(!RateLimit::new(0).take(Now(5)));
    }
}
