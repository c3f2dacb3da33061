//! Authentication counters of the gateway, and rate limits for logging refusals.

use super::authentication::AuthMethod;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidegate_gateway::federations::TokenRefusal;
use tidegate_util::log_rate_limit::LogRateLimiter;

/// Maximum log lines per second and reason that unauthenticated clients can cause with refused tokens. The
/// limit for logins is higher, because those lines contain user names that the operator wants to see.
const REFUSED_TOKEN_LOGS_PER_S: u32 = 1;
const REFUSED_LOGIN_LOGS_PER_S: u32 = 50;

/// The gateway's counters, except those for packets.
pub(super) struct GatewayCounters {
    /// Accepted and refused authentications, indexed by method.
    authentication_counts: [[AtomicU64; 2]; AuthMethod::ALL.len()],
    refused_token_counts: [AtomicU64; TokenRefusal::ALL.len()],
    token_log_limiter: LogRateLimiter,
    login_log_limiter: LogRateLimiter,
}

impl Default for GatewayCounters {
    fn default() -> GatewayCounters {
        GatewayCounters {
            authentication_counts: Default::default(),
            refused_token_counts: Default::default(),
            token_log_limiter: LogRateLimiter::per_second(REFUSED_TOKEN_LOGS_PER_S),
            login_log_limiter: LogRateLimiter::per_second(REFUSED_LOGIN_LOGS_PER_S),
        }
    }
}

impl GatewayCounters {
    pub(super) fn count_authentication(&self, method: AuthMethod, is_accepted: bool) {
        self.authentication_counts[method as usize][usize::from(!is_accepted)]
            .fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a refused reconnect token. Returns the number of refusals that the next log line covers, or
    /// `None` if logging is rate-limited.
    pub(super) fn count_refused_token(&self, reason: TokenRefusal, now: Instant) -> Option<u64> {
        self.refused_token_counts[reason as usize].fetch_add(1, Ordering::Relaxed);
        self.token_log_limiter.try_acquire(reason.into_str(), now).map(|suppressed| suppressed + 1)
    }

    /// Returns the number of refused logins that the next log line covers, or `None` if logging is
    /// rate-limited.
    pub(super) fn admit_refused_login_log_line(&self, method: AuthMethod, now: Instant) -> Option<u64> {
        self.login_log_limiter.try_acquire(method.into_str(), now).map(|suppressed| suppressed + 1)
    }

    /// Returns the method, result and count of each authentication counter.
    pub(super) fn authentication_counts(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        AuthMethod::ALL.into_iter().flat_map(|method| {
            let count =
                |result: usize| self.authentication_counts[method as usize][result].load(Ordering::Relaxed);
            [(method.into_str(), "accepted", count(0)), (method.into_str(), "refused", count(1))]
        })
    }

    /// Returns the number of refused tokens by reason.
    pub(super) fn refused_token_counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TokenRefusal::ALL.into_iter().map(|reason| {
            (reason.into_str(), self.refused_token_counts[reason as usize].load(Ordering::Relaxed))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Fails if unauthenticated clients can flood the log, or if suppressed refusals are never reported.
    #[test]
    fn refused_tokens_are_logged_once_per_second() {
        let (counters, start) = (GatewayCounters::default(), Instant::now());
        let refused =
            |ms| counters.count_refused_token(TokenRefusal::Unknown, start + Duration::from_millis(ms));
        assert_eq!([0, 1, 500, 999].map(refused), [Some(1), None, None, None]);
        assert_eq!(counters.count_refused_token(TokenRefusal::Disabled, start), Some(1), "another reason");
        assert_eq!([1_000, 1_001].map(refused), [Some(4), None]);
    }

    /// Fails if only one of two users refused in the same second is logged, or if a flood is not
    /// rate-limited.
    #[test]
    fn refused_logins_are_logged_up_to_limit() {
        let (counters, now) = (GatewayCounters::default(), Instant::now());
        let refused = |_: &u32| {
            counters.count_authentication(AuthMethod::Password, false);
            counters.admit_refused_login_log_line(AuthMethod::Password, now).is_some()
        };
        assert_eq!((0..1_000).filter(refused).count(), REFUSED_LOGIN_LOGS_PER_S as usize);
    }
}
