//! Decides when to restart a service that runs but does not work.

use std::time::Duration;
use tokio::time::Instant;

/// A service counts as failed, and first restarts, after it has not worked for this long.
pub(super) const FAILED_AFTER: Duration = Duration::from_secs(20);
const DELAY_MAX: Duration = Duration::from_secs(3_600);
/// The delay returns to `FAILED_AFTER` after the service has worked for this long without a break.
const STABLE_AFTER: Duration = Duration::from_secs(600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT_AFTER_SILENCE: Duration = Duration::from_secs(600);
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns true if an uplink's service has lacked its default route for too long, which moves the group.
///
/// If the line was silent, the other node would probably get no route either. A site without another uplink still tries
/// that node soon, because the fault may be this node's alone.
pub(super) fn has_failed_to_connect(
    was_line_silent: bool,
    without_route: Duration,
    without_any_uplink: Duration,
) -> bool {
    match was_line_silent {
        false => without_route >= CONNECT_TIMEOUT,
        true => without_route >= CONNECT_TIMEOUT_AFTER_SILENCE || without_any_uplink >= OFFLINE_TIMEOUT,
    }
}

pub(super) struct RestartBackoff {
    delay: Duration,
    waiting_since: Instant,
    failed_at: Instant,
}

impl RestartBackoff {
    pub(super) fn new(now: Instant) -> RestartBackoff {
        RestartBackoff { delay: FAILED_AFTER, waiting_since: now, failed_at: now }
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
            self.delay = FAILED_AFTER;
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
        for (without_route_s, offline_s, has_failed) in
            [(45, 45, false), (60, 60, true), (300, 6, false), (600, 0, true)]
        {
            let [without_route, offline] = [without_route_s, offline_s].map(Duration::from_secs);
            assert_eq!(has_failed_to_connect(true, without_route, offline), has_failed);
            assert!(has_failed_to_connect(false, without_route, offline));
        }
    }

    #[test]
    fn delay_grows_until_the_service_is_stable() {
        assert_eq!(restarts(|_| false), [20, 80, 260, 800, 2_420, 6_020, 9_620]);
        assert_eq!(restarts(|s| s % 15 == 0), [0; 0]);
        assert_eq!(restarts(|s| (100..=200).contains(&s))[..3], [20, 80, 380]);
        assert_eq!(restarts(|s| (100..=800).contains(&s))[..3], [20, 80, 820]);
    }
}
