//! The probe client's statistics: its flows, its traffic to denied ports, and its own stalls.

use super::chunk::ProbeAnswer;
use super::flow::{FlowBook, ms};
use super::longest::Longest;
use std::time::Duration;
use tidegate_api::{Gaps, ProbeReport, Version};

/// The client's statistics. All times are relative to the start of the probe.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProbeBook {
    server: String,
    /// Interval between the requests (chunks) that each flow sends.
    every: Duration,
    flows: Vec<FlowBook>,
    denied: Denied,
    /// Stalls of this process.
    pauses: Longest,
}

impl ProbeBook {
    pub(crate) fn new(server: String, every: Duration, denied: &[u16]) -> ProbeBook {
        let ports = denied.iter().map(|port| (*port, None)).collect();
        ProbeBook { server, every, denied: Denied { ports, ..Denied::default() }, ..ProbeBook::default() }
    }

    /// Adds a flow and returns its index.
    pub(crate) fn open(&mut self, flow: FlowBook) -> usize {
        self.flows.push(flow);
        self.flows.len() - 1
    }

    pub(crate) fn flow(&mut self, number: usize) -> &mut FlowBook {
        &mut self.flows[number]
    }

    pub(crate) fn flows(&self) -> &[FlowBook] {
        &self.flows
    }

    /// Counts one attempt to reach a denied port.
    pub(crate) fn send_denied(&mut self) {
        self.denied.sent += 1;
    }

    /// Records the server's answer about a denied port. Port 0 means that no port was queried.
    pub(crate) fn take_answer(&mut self, port: u16, answer: ProbeAnswer) {
        self.denied.take(port, answer);
    }

    /// Records a stall of this process that ended at `now`.
    pub(crate) fn pause(&mut self, now: Duration, lasted: Duration) {
        self.pauses.add(now, lasted);
    }

    /// Returns the longest stall of this process since the given time.
    pub(crate) fn paused_max(&self, since: Duration) -> Duration {
        self.pauses.since(since)
    }

    /// Returns the number of chunks in flight on all flows.
    pub(crate) fn missing(&self) -> u64 {
        self.flows.iter().map(FlowBook::missing).sum()
    }

    /// Counts all datagrams that are still in flight as lost.
    pub(crate) fn end(&mut self) {
        self.flows.iter_mut().for_each(FlowBook::end);
    }

    /// Returns the report. Counts cover the whole run. The longest gaps between replies cover the time from
    /// `since`.
    pub(crate) fn report(&self, now: Duration, since: Duration) -> ProbeReport {
        let flows: Vec<_> = self.flows.iter().map(|flow| flow.report(now, since)).collect();
        let unwatched = self.denied.ports.iter().filter(|(_, listens)| *listens == Some(false));
        ProbeReport {
            version: Version::current().version,
            server: self.server.clone(),
            at_ms: now.as_millis() as u64,
            gaps_ms: gaps(flows.iter().map(|flow| flow.gap_max_ms).collect()),
            every_ms: ms(self.every),
            paused_max_ms: ms(self.paused_max(since)),
            denied_sent: self.denied.sent,
            denied_seen: self.denied.seen(),
            denied_unwatched: unwatched.map(|(port, _)| *port).collect(),
            flows,
        }
    }
}

/// Statistics on traffic that the policy should deny.
#[derive(Clone, Debug, Default)]
struct Denied {
    /// Each denied port and whether the probe server listens on it, or `None` until the server has answered
    /// for that port.
    ports: Vec<(u16, Option<bool>)>,
    sent: u64,
    /// The start time of the latest probe server instance in Unix milliseconds, and its count of this
    /// client's arrivals on denied ports.
    server: (u64, u32),
    /// Arrivals counted by earlier server instances.
    before: u64,
}

impl Denied {
    fn take(&mut self, port: u16, answer: ProbeAnswer) {
        if answer.began_ms > self.server.0 {
            // The server restarted, and its count starts from zero.
            self.before += u64::from(self.server.1);
            self.server = (answer.began_ms, 0);
        }
        if answer.began_ms == self.server.0 {
            // Answers can be reordered, but the count never decreases.
            self.server.1 = self.server.1.max(answer.denied_seen);
            for (_, listens) in self.ports.iter_mut().filter(|(asked, _)| *asked == port) {
                *listens = Some(answer.listens);
            }
        }
    }

    fn seen(&self) -> u64 {
        self.before + u64::from(self.server.1)
    }
}

/// Returns the median, 99th percentile and maximum of the flows' longest gaps, by the nearest-rank method.
fn gaps(mut all: Vec<f64>) -> Gaps {
    all.sort_by(f64::total_cmp);
    let at = |percent: usize| all.get((all.len() * percent).div_ceil(100).max(1) - 1).copied();
    let at = |percent| at(percent).unwrap_or(0.0);
    Gaps { p50: at(50), p99: at(99), max: at(100) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a server restart or a stale answer lowers the count.
    #[test]
    fn what_arrived_at_denied_ports_only_grows() {
        let mut book = ProbeBook::new("fw:7600".to_owned(), Duration::from_millis(20), &[22, 23]);
        let answer = |began_ms, denied_seen, listens| ProbeAnswer { began_ms, denied_seen, listens };
        for (answer, seen) in [
            (answer(1, 0, true), 0),
            (answer(1, 5, true), 5),
            (answer(1, 4, true), 5),
            (answer(2, 0, true), 5),
            (answer(2, 3, true), 8),
            (answer(1, 9, false), 8),
        ] {
            book.take_answer(22, answer);
            assert_eq!(book.report(Duration::ZERO, Duration::ZERO).denied_seen, seen, "{answer:?}");
        }
        book.take_answer(23, answer(2, 3, false));
        assert_eq!(book.report(Duration::ZERO, Duration::ZERO).denied_unwatched, [23]);
    }

    /// Fails if the median or the 99th percentile uses the wrong rank.
    #[test]
    fn gaps_are_those_of_the_flows() {
        let all: Vec<_> = (1..=200).rev().map(f64::from).collect();
        assert_eq!(gaps(all), Gaps { p50: 100.0, p99: 198.0, max: 200.0 });
        assert_eq!(gaps(vec![7.0]), Gaps { p50: 7.0, p99: 7.0, max: 7.0 });
        assert_eq!(gaps(Vec::new()), Gaps::default());
    }
}
