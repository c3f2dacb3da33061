//! Exponential backoff with jitter for connection attempts.
//!
//! All clients of a gateway lose their tunnels at the same moment. The jitter keeps them from reconnecting
//! all at once.

use rand::Rng;
use std::time::Duration;

/// Backoff after the first failed attempt. It doubles with each further failure.
const FAILED_MIN: Duration = Duration::from_millis(100);
const FAILED_MAX: Duration = Duration::from_secs(30);
/// Initial window over which refused clients spread their retries. It doubles with each refusal, up to
/// `REFUSED_MAX`, which is the time that a gateway needs to accept a few thousand clients.
const REFUSED_MIN: Duration = Duration::from_secs(1);
const REFUSED_MAX: Duration = Duration::from_secs(8);

/// Backoff state. The client resets it after a tunnel has been stable.
pub(super) struct Pauses {
    failed: Duration,
    refused: Duration,
}

impl Default for Pauses {
    fn default() -> Pauses {
        Pauses { failed: FAILED_MIN, refused: REFUSED_MIN }
    }
}

impl Pauses {
    /// Returns the delay before the next attempt, and doubles the backoff. Used when the gateway does not
    /// respond or cannot provide a tunnel at the moment.
    pub(super) fn after_failure(&mut self) -> Duration {
        let pause = self.failed.mul_f64(rand::rng().random_range(0.5..1.0));
        self.failed = (self.failed * 2).min(FAILED_MAX);
        pause
    }

    /// Returns the delay before the next attempt, and doubles the retry window. Used when the gateway is
    /// reachable but has hit its limit on concurrent handshakes.
    pub(super) fn after_refusal(&mut self) -> Duration {
        let pause = self.refused.mul_f64(rand::rng().random_range(0.0..1.0));
        self.refused = (self.refused * 2).min(REFUSED_MAX);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if refused clients retry simultaneously, or back off as far as they do for an unreachable
    /// gateway.
    #[test]
    fn refused_clients_spread_and_soon_come_back() {
        let mut clients: Vec<Pauses> = (0..1_000).map(|_| Pauses::default()).collect();
        for seconds in [1, 2, 4, 8, 8] {
            let pauses: Vec<Duration> = clients.iter_mut().map(Pauses::after_refusal).collect();
            for quarter in 0..4 {
                let part = Duration::from_secs(seconds) / 4;
                let there =
                    pauses.iter().filter(|pause| (part * quarter..part * (quarter + 1)).contains(pause));
                assert!((150..350).contains(&there.count()), "quarter {quarter} of {seconds} s");
            }
        }
        assert!(clients[0].after_failure() <= FAILED_MIN);
    }
}
