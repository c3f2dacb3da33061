//! Decides when to restart a service that runs but does not work.

use std::time::Duration;
use tokio::time::Instant;

/// A service counts as failed, and first restarts, after it has not worked for this long.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);
const DELAY_MAX: Duration = Duration::from_secs(3_600);
/// The delay returns to `PATIENCE` after the service has worked for this long without a break.
const STABLE_AFTER: Duration = Duration::from_secs(600);

/// Returns how long an uplink's service may lack a default route before it has failed, which moves the group.
///
/// If the line was silent, the other node would probably get no route either. A site without another uplink still tries
/// that node soon, because the fault may be this node's alone.
pub(super) fn connect_timeout(was_line_silent: bool, is_site_online: bool) -> Duration {
    Duration::from_secs(match (was_line_silent, is_site_online) {
        (false, _) => 30,
        (true, false) => 60,
        (true, true) => 600,
    })
}

pub(super) struct RestartBackoff {
    delay: Duration,
    waiting_since: Instant,
    failed_at: Instant,
}

impl RestartBackoff {
    pub(super) fn new(now: Instant) -> RestartBackoff {
        RestartBackoff { delay: PATIENCE, waiting_since: now, failed_at: now }
    }

    /// Records the result of a check. Returns true if the service must restart now.
    pub(super) fn record(&mut self, works: bool, now: Instant) -> bool {
        let is_due: bool = !works && now - self.waiting_since >= self.delay;
        if works || is_due {
            self.waiting_since = now;
        }
        if !works {
            self.failed_at = now;
        }
        if is_due {
            self.delay = DELAY_MAX.min(self.delay * 3);
        } else if now - self.failed_at >= STABLE_AFTER {
            self.delay = PATIENCE;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restarts(works: impl Fn(u64) -> bool) -> Vec<u64> {
        let start = Instant::now();
        let mut backoff = RestartBackoff::new(start);
        (0..10_000).filter(|s| backoff.record(works(*s), start + Duration::from_secs(*s))).collect()
    }

    #[test]
    fn only_a_site_with_another_uplink_waits_long() {
        assert_eq!([false, true].map(|is_online| connect_timeout(true, is_online).as_secs()), [60, 600]);
    }

    #[test]
    fn delay_grows_until_the_service_is_stable() {
        assert_eq!(restarts(|_| false), [20, 80, 260, 800, 2_420, 6_020, 9_620]);
        assert_eq!(restarts(|s| s % 15 == 0), [0; 0]);
        assert_eq!(restarts(|s| (100..=200).contains(&s))[..3], [20, 80, 380]);
        assert_eq!(restarts(|s| (100..=800).contains(&s))[..3], [20, 80, 820]);
    }
}
