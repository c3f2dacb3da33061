//! Counts, per client, the traffic that arrives on ports that the policy should deny.

use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of clients tracked. The least recently seen client is evicted first.
const RUNS_MAX: usize = 256;

/// Arrival counts by client and by port.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arrivals {
    runs: BTreeMap<u64, (u32, Duration)>,
    /// Total arrivals per port, from any sender.
    ports: BTreeMap<u16, u64>,
}

impl Arrivals {
    /// Creates zeroed counts for these ports.
    pub(crate) fn at(ports: &[u16]) -> Arrivals {
        Arrivals { runs: BTreeMap::new(), ports: ports.iter().map(|port| (*port, 0)).collect() }
    }

    /// Records an arrival. `run` is the client's id, if the payload contained one.
    pub(crate) fn arrive(&mut self, port: u16, run: Option<u64>, now: Duration) {
        *self.ports.entry(port).or_default() += 1;
        let Some(run) = run else { return };
        let (count, at) = self.runs.entry(run).or_default();
        (*count, *at) = (count.saturating_add(1), now);
        if self.runs.len() > RUNS_MAX
            && let Some(oldest) = self.runs.iter().min_by_key(|(_, (_, at))| *at).map(|(run, _)| *run)
        {
            self.runs.remove(&oldest);
        }
    }

    /// Returns the number of arrivals from a client.
    pub(crate) fn seen(&self, run: u64) -> u32 {
        self.runs.get(&run).map_or(0, |(count, _)| *count)
    }

    /// Returns true if `port` is one of the denied ports on which the server counts arrivals.
    pub(crate) fn listens(&self, port: u16) -> bool {
        self.ports.contains_key(&port)
    }

    /// Returns each port with its total count.
    pub(crate) fn ports(&self) -> impl Iterator<Item = (u16, u64)> {
        self.ports.iter().map(|(port, count)| (*port, *count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if clients share a count, if unidentified senders are not counted, or if memory is unbounded.
    #[test]
    fn each_client_has_its_own_count() {
        let mut arrivals = Arrivals::at(&[22, 23]);
        arrivals.arrive(22, None, Duration::ZERO);
        for run in 0..10_000 {
            arrivals.arrive(23, Some(run), Duration::from_secs(run));
            // This client stays active, so it must not be evicted.
            arrivals.arrive(23, Some(7), Duration::from_secs(run));
        }
        assert!(arrivals.runs.len() <= RUNS_MAX);
        assert_eq!([7, 9_999, 0, 10_000].map(|run| arrivals.seen(run)), [10_001, 1, 0, 0]);
        assert!(arrivals.ports().eq([(22, 1), (23, 20_000)]));
        assert!(arrivals.listens(22) && !arrivals.listens(24));
    }
}
