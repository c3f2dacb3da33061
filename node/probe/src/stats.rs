//! The probe client's statistics: its flows, its traffic to denied ports, and its own stalls.

use super::chunk::ProbeReply;
use super::flow::{FlowStats, to_rounded_ms};
use super::longest_span::LongestSpanTracker;
use super::outages::OutageTracker;
use std::time::Duration;
use tidegate_api::{GapDistribution, ProbeReport, Version};

/// The client's statistics. All times are relative to the start of the probe.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProbeStats {
    server_address: String,
    /// Interval between the requests (chunks) that each flow sends.
    send_interval: Duration,
    flows: Vec<FlowStats>,
    new_connections: Option<OutageTracker>,
    denied_port_traffic: DeniedPortTraffic,
    /// Stalls of this process.
    process_stalls: LongestSpanTracker,
}

impl ProbeStats {
    pub(crate) fn new(server_address: String, send_interval: Duration, denied_ports: &[u16]) -> ProbeStats {
        let is_listening_by_port = denied_ports.iter().map(|port| (*port, None)).collect();
        ProbeStats {
            server_address,
            send_interval,
            denied_port_traffic: DeniedPortTraffic { is_listening_by_port, ..DeniedPortTraffic::default() },
            ..ProbeStats::default()
        }
    }

    /// Adds a flow and returns its index.
    pub(crate) fn add_flow(&mut self, flow: FlowStats) -> usize {
        self.flows.push(flow);
        self.flows.len() - 1
    }

    pub(crate) fn flow_mut(&mut self, index: usize) -> &mut FlowStats {
        &mut self.flows[index]
    }

    pub(crate) fn flows(&self) -> &[FlowStats] {
        &self.flows
    }

    pub(crate) fn new_connections_mut(&mut self) -> &mut OutageTracker {
        self.new_connections.get_or_insert_default()
    }

    pub(crate) fn count_denied_attempt(&mut self) {
        self.denied_port_traffic.send_attempts += 1;
    }

    /// Records the server's answer about a denied port. Port 0 means that no port was queried.
    pub(crate) fn record_server_reply(&mut self, port: u16, reply: ProbeReply) {
        self.denied_port_traffic.record_reply(port, reply);
    }

    /// Records a stall of this process that ended at `now`.
    pub(crate) fn record_stall(&mut self, now: Duration, duration: Duration) {
        self.process_stalls.add(now, duration);
    }

    /// Returns the longest stall of this process since the given time.
    pub(crate) fn longest_stall(&self, since: Duration) -> Duration {
        self.process_stalls.longest_duration_since(since)
    }

    /// Returns the number of chunks in flight on all flows.
    pub(crate) fn chunks_in_flight(&self) -> u64 {
        self.flows.iter().map(FlowStats::chunks_in_flight).sum()
    }

    /// Counts all datagrams that are still in flight as lost.
    pub(crate) fn mark_in_flight_lost(&mut self) {
        self.flows.iter_mut().for_each(FlowStats::mark_in_flight_lost);
    }

    /// Returns the report. Counts cover the whole run. The longest gaps between replies cover the time from
    /// `since`.
    pub(crate) fn report(&self, now: Duration, since: Duration) -> ProbeReport {
        let flows: Vec<_> = self.flows.iter().map(|flow| flow.report(now, since)).collect();
        let unwatched = self
            .denied_port_traffic
            .is_listening_by_port
            .iter()
            .filter(|(_, is_listening)| *is_listening == Some(false));
        ProbeReport {
            version: Version::current().version,
            server: self.server_address.clone(),
            elapsed_ms: now.as_millis() as u64,
            longest_traffic_gaps_ms: gap_distribution(
                flows.iter().map(|flow| flow.longest_reply_gap_ms).collect(),
            ),
            send_interval_ms: to_rounded_ms(self.send_interval),
            longest_probe_stall_ms: to_rounded_ms(self.longest_stall(since)),
            denied_probes_sent: self.denied_port_traffic.send_attempts,
            denied_probes_leaked: self.denied_port_traffic.total_packets_reaching_server(),
            unmonitored_denied_ports: unwatched.map(|(port, _)| *port).collect(),
            flows,
            new_connections: self.new_connections.as_ref().map(|it| it.report(since)),
        }
    }
}

/// Statistics on traffic that the policy should deny.
#[derive(Clone, Debug, Default)]
struct DeniedPortTraffic {
    /// Each denied port and whether the probe server listens on it, or `None` until the server has answered
    /// for that port.
    is_listening_by_port: Vec<(u16, Option<bool>)>,
    send_attempts: u64,
    /// The start time of the latest probe server instance in Unix milliseconds.
    server_started_unix_ms: u64,
    /// That instance's count of this client's arrivals on denied ports.
    arrivals_at_current_server_instance: u32,
    /// Arrivals counted by earlier server instances.
    arrivals_before_server_restart: u64,
}

impl DeniedPortTraffic {
    fn record_reply(&mut self, port: u16, reply: ProbeReply) {
        if reply.server_started_unix_ms > self.server_started_unix_ms {
            // The server restarted, and its count starts from zero.
            self.arrivals_before_server_restart += u64::from(self.arrivals_at_current_server_instance);
            self.server_started_unix_ms = reply.server_started_unix_ms;
            self.arrivals_at_current_server_instance = 0;
        }
        if reply.server_started_unix_ms == self.server_started_unix_ms {
            // Answers can be reordered, but the count never decreases.
            self.arrivals_at_current_server_instance =
                self.arrivals_at_current_server_instance.max(reply.denied_port_arrival_count);
            for (_, is_listening) in
                self.is_listening_by_port.iter_mut().filter(|(denied_port, _)| *denied_port == port)
            {
                *is_listening = Some(reply.listens_on_queried_port);
            }
        }
    }

    fn total_packets_reaching_server(&self) -> u64 {
        self.arrivals_before_server_restart + u64::from(self.arrivals_at_current_server_instance)
    }
}

/// Returns the median, 99th percentile and maximum of the flows' longest gaps, by the nearest-rank method.
fn gap_distribution(mut gaps_ms: Vec<f64>) -> GapDistribution {
    gaps_ms.sort_by(f64::total_cmp);
    let percentile =
        |percent: usize| gaps_ms.get((gaps_ms.len() * percent).div_ceil(100).max(1) - 1).copied();
    let percentile = |percent| percentile(percent).unwrap_or(0.0);
    GapDistribution { p50: percentile(50), p99: percentile(99), max: percentile(100) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a server restart or a stale answer lowers the count.
    #[test]
    fn denied_arrival_count_never_decreases() {
        let mut stats = ProbeStats::new("fw:7600".to_owned(), Duration::from_millis(20), &[22, 23]);
        let make_reply = |server_started_unix_ms, denied_port_arrival_count, listens_on_queried_port| {
            ProbeReply { server_started_unix_ms, denied_port_arrival_count, listens_on_queried_port }
        };
        for (reply, seen) in [
            (make_reply(1, 0, true), 0),
            (make_reply(1, 5, true), 5),
            (make_reply(1, 4, true), 5),
            (make_reply(2, 0, true), 5),
            (make_reply(2, 3, true), 8),
            (make_reply(1, 9, false), 8),
        ] {
            stats.record_server_reply(22, reply);
            assert_eq!(stats.report(Duration::ZERO, Duration::ZERO).denied_probes_leaked, seen, "{reply:?}");
        }
        stats.record_server_reply(23, make_reply(2, 3, false));
        assert_eq!(stats.report(Duration::ZERO, Duration::ZERO).unmonitored_denied_ports, [23]);
    }

    /// Fails if the median or the 99th percentile uses the wrong rank.
    #[test]
    fn gap_percentiles_use_nearest_rank() {
        let gaps_ms: Vec<_> = (1..=200).rev().map(f64::from).collect();
        assert_eq!(gap_distribution(gaps_ms), GapDistribution { p50: 100.0, p99: 198.0, max: 200.0 });
        assert_eq!(gap_distribution(vec![7.0]), GapDistribution { p50: 7.0, p99: 7.0, max: 7.0 });
        assert_eq!(gap_distribution(Vec::new()), GapDistribution::default());
    }
}
