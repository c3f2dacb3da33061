//! Authentication counters of the gateway, and rate limits for logging refusals.

use super::gatekeeper::Means;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidegate_api::lock;
use tidegate_gateway::federations::TokenRefusal;

/// Maximum log lines per second and reason that unauthenticated clients can cause with refused tokens. The
/// limit for logins is higher, because those lines contain user names that the operator wants to see.
const TOKEN_LINES_MAX: u32 = 1;
const LOGIN_LINES_MAX: u32 = 50;

/// The gateway's counters, except those for packets.
#[derive(Default)]
pub(super) struct GatewayCounts {
    /// Accepted and refused authentications, indexed by method.
    authentications: [[AtomicU64; 2]; Means::ALL.len()],
    tokens_refused: [AtomicU64; TokenRefusal::ALL.len()],
    /// Log rate limits for refused tokens, by reason.
    told: Mutex<[Told; TokenRefusal::ALL.len()]>,
    /// Log rate limits for refused logins, by method.
    told_of_logins: Mutex<[Told; Means::ALL.len()]>,
}

/// Rate limit state for one kind of log line.
#[derive(Clone, Copy, Default)]
struct Told {
    /// The start of the current one-second window, and the number of lines logged in it.
    second: Option<(Instant, u32)>,
    /// The event count when the last line was logged.
    count: u64,
}

impl GatewayCounts {
    pub(super) fn authentication(&self, means: Means, is_right: bool) {
        self.authentications[means as usize][usize::from(!is_right)].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a refused reconnect token. Returns the number of refusals that the next log line covers, or
    /// `None` if logging is rate-limited.
    pub(super) fn token_refused(&self, why: TokenRefusal, now: Instant) -> Option<u64> {
        let count = self.tokens_refused[why as usize].fetch_add(1, Ordering::Relaxed) + 1;
        lock(&self.told)[why as usize].tell(count, TOKEN_LINES_MAX, now)
    }

    /// Returns the number of refused logins that the next log line covers, or `None` if logging is
    /// rate-limited. The caller must already have counted the refusal with `authentication`.
    pub(super) fn login_refused(&self, means: Means, now: Instant) -> Option<u64> {
        let count = self.authentications[means as usize][1].load(Ordering::Relaxed);
        lock(&self.told_of_logins)[means as usize].tell(count, LOGIN_LINES_MAX, now)
    }

    /// Returns the method, result and count of each authentication counter.
    pub(super) fn authentications(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        Means::ALL.into_iter().flat_map(|means| {
            let count = |result: usize| self.authentications[means as usize][result].load(Ordering::Relaxed);
            [(means.name(), "accepted", count(0)), (means.name(), "refused", count(1))]
        })
    }

    /// Returns the number of refused tokens by reason.
    pub(super) fn tokens_refused(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TokenRefusal::ALL
            .into_iter()
            .map(|why| (why.name(), self.tokens_refused[why as usize].load(Ordering::Relaxed)))
    }
}

impl Told {
    /// Returns the number of events that the next line covers, or `None` if the limit for this second is
    /// reached.
    fn tell(&mut self, count: u64, lines_max: u32, now: Instant) -> Option<u64> {
        let present =
            self.second.filter(|(at, _)| now.saturating_duration_since(*at) < Duration::from_secs(1));
        let (at, lines) = present.unwrap_or((now, 0));
        if lines >= lines_max {
            return None;
        }
        self.second = Some((at, lines + 1));
        Some(count.saturating_sub(std::mem::replace(&mut self.count, count)).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if unauthenticated clients can flood the log, or if suppressed refusals are never reported.
    #[test]
    fn refused_tokens_are_told_of_once_a_second() {
        let (counts, start) = (GatewayCounts::default(), Instant::now());
        let refused = |ms| counts.token_refused(TokenRefusal::Unknown, start + Duration::from_millis(ms));
        assert_eq!([0, 1, 500, 999].map(refused), [Some(1), None, None, None]);
        assert_eq!(counts.token_refused(TokenRefusal::Off, start), Some(1), "another reason");
        assert_eq!([1_000, 1_001].map(refused), [Some(4), None]);
    }

    /// Fails if only one of two users refused in the same second is logged, or if a flood is not
    /// rate-limited.
    #[test]
    fn each_refused_login_has_its_line_up_to_a_limit() {
        let (counts, now) = (GatewayCounts::default(), Instant::now());
        let refused = |_: &u32| {
            counts.authentication(Means::Password, false);
            counts.login_refused(Means::Password, now).is_some()
        };
        assert_eq!((0..1_000).filter(refused).count(), LOGIN_LINES_MAX as usize);
    }
}
