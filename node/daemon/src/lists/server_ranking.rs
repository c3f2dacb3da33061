//! Orders DNS servers so that lookups do not keep waiting for a server that is down.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Number of consecutive timeouts after which a server is tried last.
const TIMEOUTS_BEFORE_DEMOTION: u32 = 3;
/// Interval at which a single lookup tries a demoted server in its configured position.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Time after which a server that no lookup uses is forgotten.
const UNUSED_SERVER_RETENTION: Duration = Duration::from_secs(3_600);

struct ServerTimeouts {
    count: u32,
    next_probe_at: Instant,
}

/// The servers that have timed out since their last answer.
#[derive(Default)]
pub(super) struct ServerRanking(BTreeMap<SocketAddr, ServerTimeouts>);

impl ServerRanking {
    /// Returns the servers in the order in which one lookup tries them. If a demoted server is due for a
    /// probe, this lookup is the probe.
    pub(super) fn order_for_lookup(&mut self, servers: &[SocketAddr], now: Instant) -> Vec<SocketAddr> {
        let (preferred, demoted): (Vec<SocketAddr>, Vec<SocketAddr>) =
            servers.iter().copied().partition(|server| match self.0.get_mut(server) {
                Some(timeouts) if now >= timeouts.next_probe_at => {
                    timeouts.next_probe_at = now + PROBE_INTERVAL;
                    true
                }
                Some(timeouts) => timeouts.count < TIMEOUTS_BEFORE_DEMOTION,
                None => true,
            });
        [preferred, demoted].concat()
    }

    /// Records that `server` answered a lookup after the servers in `timed_out` did not. A lookup that no
    /// server answers is not recorded, because the name may be at fault.
    pub(super) fn record_answer(&mut self, server: SocketAddr, timed_out: &[SocketAddr], now: Instant) {
        self.0.retain(|it, timeouts| *it != server && now < timeouts.next_probe_at + UNUSED_SERVER_RETENTION);
        for silent in timed_out {
            let count: u32 = self.0.get(silent).map_or(0, |it| it.count).saturating_add(1);
            self.0.insert(*silent, ServerTimeouts { count, next_probe_at: now + PROBE_INTERVAL });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if one timeout demotes a server, if a dead server stays first, if more than one lookup probes
    /// it, or if it does not regain its position.
    #[test]
    fn dead_server_is_last_until_it_answers() {
        let [a, b] = [1, 2].map(|n| SocketAddr::from(([192, 0, 2, n], 53)));
        let (mut ranking, now) = (ServerRanking::default(), Instant::now());
        for _ in 0..TIMEOUTS_BEFORE_DEMOTION {
            assert_eq!(ranking.order_for_lookup(&[a, b], now), [a, b]);
            ranking.record_answer(b, &[a], now);
        }
        assert_eq!(ranking.order_for_lookup(&[a, b], now), [b, a]);
        let later = now + PROBE_INTERVAL;
        assert_eq!(ranking.order_for_lookup(&[a, b], later), [a, b]);
        assert_eq!(ranking.order_for_lookup(&[a, b], later), [b, a]);
        ranking.record_answer(a, &[], later);
        assert_eq!(ranking.order_for_lookup(&[a, b], later), [a, b]);
    }
}
