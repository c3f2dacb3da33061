//! `replicated_connections`: the case of `generated_connections` in which node 1 forwards the connections and
//! replicates them to node 2.
//!
//! A trial is valid only if node 2 also has every connection in its closed state, and the trial lasts until then.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::pair::{BenchPair, Implementation, PairSpec};
use super::{BASELINE_NAME, POLL_INTERVAL, implementation_name};
use crate::LabError;
use crate::bench::connections::{
    ConnectionEndpoints, ConnectionLoad, FLUSH_SETTLE_TIME, HTTP_PORT, METHOD, SESSION_CAPACITY,
    SessionSummary, TrackedConnections, TrafficOutcome, Trial, UNIT, evaluate, search_lossless_rate,
};
use crate::bench::report::{BenchMethod, BenchRun, BetterWhen};
use crate::bench::testbed::{FORWARDER_CPU, GENERATOR_CPU};
use crate::bench::{BenchResult, BenchScale, measure_alternating};
use crate::lab::LabMember;
use crate::sys::{HttpConnection, StopFlag};

pub const NAME: &str = "replicated_connections";
/// The CPUs of node 1 and node 2.
const NODE_CPUS: [usize; 2] = [FORWARDER_CPU, GENERATOR_CPU];
/// A trial is invalid if node 2 is incomplete and has made no progress for this long. conntrackd needs a second
/// to notice that its last messages were lost.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// A trial is invalid if node 2 is still incomplete this long after the last connection. The trial must end
/// before Tidegate's incomplete handshakes expire (see `SessionSummary::since`).
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

const PAIR_METHOD: BenchMethod<'_> = BenchMethod {
    sink: "the endpoints check every segment, and both nodes must have every connection in its closed state",
    cpu_placement: "CPU 0: SYN generator and node 2; CPU 1: node 1 and both endpoints",
    ..METHOD
};

/// A pair between the two endpoints.
struct PairUnderLoad {
    // Drop order: XDP programs must be detached before their interfaces are removed.
    endpoints: ConnectionEndpoints,
    pair: BenchPair,
}

/// Reads what the two nodes have learned since the start of a trial.
enum Observer<'a> {
    Tidegate { nodes: [LabMember<'a>; 2], before: Box<[SessionSummary; 2]>, replicas_before: u64 },
    Conntrackd(&'a BenchPair),
}

/// Measures both pairs.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the pairs"));
    let mut pairs: [PairUnderLoad; 2] = [
        PairUnderLoad::start(Implementation::Tidegate, stop)?,
        PairUnderLoad::start(Implementation::Conntrackd, stop)?,
    ];
    let mut runs: Vec<BenchRun> = Vec::new();
    for round in 0..scale.rounds {
        let log: &mut dyn FnMut(&str) = &mut |text| progress(&format!("{NAME}: round {}: {text}", round + 1));
        let [ours, theirs]: [f64; 2] = measure_alternating(round, |index| {
            let subject: &mut PairUnderLoad = &mut pairs[index];
            let name: &str = implementation_name(subject.pair.implementation());
            search_lossless_rate(name, &mut *log, |per_s| {
                subject.run_trial(ConnectionLoad::lasting(scale.window, per_s), stop)
            })
        })?
        .map(|per_s| per_s / 1e3);
        log(&format!("tidegate {ours:.1}, {BASELINE_NAME} {theirs:.1} k/s"));
        runs.push(BenchRun::new(ours, theirs));
    }
    Ok(vec![PAIR_METHOD.build_row("replicating pair", BASELINE_NAME, UNIT, BetterWhen::Higher, None, runs)])
}

impl PairUnderLoad {
    fn start(implementation: Implementation, stop: &StopFlag) -> Result<PairUnderLoad, LabError> {
        let spec: PairSpec = PairSpec { implementation, replicating: true, capacity: SESSION_CAPACITY };
        let pair: BenchPair = BenchPair::start_with_direct_links(spec, stop)?;
        for (number, cpu) in (1..).zip(NODE_CPUS) {
            pair.steer_receive_queue(number, "sync", cpu)?;
        }
        if implementation == Implementation::Conntrackd {
            pair.steer_receive_queue(1, "outside", FORWARDER_CPU)?;
        }
        Ok(PairUnderLoad { endpoints: ConnectionEndpoints::attach(pair.lab(), HTTP_PORT)?, pair })
    }

    /// Runs a trial, and then flushes the sessions so that their expiry does not disturb the next trial.
    fn run_trial(&mut self, load: ConnectionLoad, stop: &StopFlag) -> Result<Trial, LabError> {
        // Pin before every trial, because a flush restarts conntrackd.
        self.pair.pin_nodes(NODE_CPUS)?;
        let observer: Observer<'_> = Observer::start(&self.pair)?;
        let trial: Trial =
            self.endpoints.run_trial(load, stop, |traffic| observer.evaluate(traffic, stop))?;
        self.pair.flush_sessions(stop)?;
        // The restart of conntrackd includes such a pause.
        if self.pair.implementation() == Implementation::Tidegate {
            stop.sleep(FLUSH_SETTLE_TIME)?;
        }
        Ok(trial)
    }
}

impl<'a> Observer<'a> {
    fn start(pair: &'a BenchPair) -> Result<Observer<'a>, LabError> {
        if pair.implementation() == Implementation::Conntrackd {
            return Ok(Observer::Conntrackd(pair));
        }
        let nodes: [LabMember<'a>; 2] = [pair.lab().member(1), pair.lab().member(2)];
        Ok(Observer::Tidegate {
            before: Box::new([SessionSummary::read(&nodes[0])?, SessionSummary::read(&nodes[1])?]),
            replicas_before: replicas_created(&nodes[1])?,
            nodes,
        })
    }

    /// Waits for node 2 and returns the result of the trial. The rate of an invalid trial is that of the
    /// endpoints, so that the search continues below it.
    fn evaluate(&self, traffic: &TrafficOutcome, stop: &StopFlag) -> Result<Trial, LabError> {
        let mut end: Instant = traffic.end;
        let trial: Trial = evaluate(traffic, || {
            let (replicas, observed_at): (TrackedConnections, Instant) =
                self.wait_for_replicas(traffic, stop)?;
            if let Some(mismatch) = replicas.find_mismatch(traffic.opened) {
                return Ok(Some(format!("node 2: {mismatch}")));
            }
            end = observed_at;
            Ok(self
                .forwarded(stop)?
                .find_mismatch(traffic.opened)
                .map(|mismatch| format!("node 1: {mismatch}")))
        })?;
        Ok(Trial { achieved_per_s: traffic.rate_until(end), ..trial })
    }

    /// Polls node 2 until it has every connection in its closed state, or until a timeout. Returns the last
    /// observation and its time.
    fn wait_for_replicas(
        &self,
        traffic: &TrafficOutcome,
        stop: &StopFlag,
    ) -> Result<(TrackedConnections, Instant), LabError> {
        let mut previous: Option<TrackedConnections> = None;
        let mut last_progress: Instant = traffic.end;
        loop {
            let total: u64 = self.replica_count()?;
            // Reading the states takes CPU time from node 2, so wait until all connections have arrived.
            let (unclosed, observed_at): (u64, Instant) =
                if total >= traffic.opened { self.unclosed_replicas()? } else { (0, Instant::now()) };
            let replicas: TrackedConnections = TrackedConnections { total, unclosed, failed: 0 };
            if previous.replace(replicas) != Some(replicas) {
                last_progress = observed_at;
            }
            let has_timed_out: bool =
                observed_at - last_progress > STALL_TIMEOUT || observed_at - traffic.end > CATCH_UP_TIMEOUT;
            if (total >= traffic.opened && unclosed == 0) || has_timed_out {
                return Ok((replicas, observed_at));
            }
            stop.sleep(POLL_INTERVAL)?;
        }
    }

    /// Returns node 1's account of the trial.
    fn forwarded(&self, stop: &StopFlag) -> Result<TrackedConnections, LabError> {
        match self {
            Observer::Tidegate { nodes, before, .. } => before[0].wait_until_closed(&nodes[0], stop),
            Observer::Conntrackd(pair) => TrackedConnections::in_conntrack(&pair.lab().node()),
        }
    }

    /// Returns the number of connections that node 2 has received.
    fn replica_count(&self) -> Result<u64, LabError> {
        match self {
            Observer::Tidegate { nodes, replicas_before, .. } => {
                Ok(replicas_created(&nodes[1])?.saturating_sub(*replicas_before))
            }
            Observer::Conntrackd(pair) => pair.session_counter(2)?.read(),
        }
    }

    /// Returns the number of connections that node 2 has not seen closing, and the time at which that was true.
    fn unclosed_replicas(&self) -> Result<(u64, Instant), LabError> {
        match self {
            Observer::Tidegate { nodes, before, .. } => {
                Ok((SessionSummary::read(&nodes[1])?.since(&before[1]).unclosed, Instant::now()))
            }
            Observer::Conntrackd(pair) => {
                // conntrackd forks for a dump, so the dump shows the cache as it was at the request.
                let requested_at: Instant = Instant::now();
                Ok((count_unclosed(&pair.dump_external_cache(2)?), requested_at))
            }
        }
    }
}

/// Returns the number of replicas that a Tidegate node has created from its peer's records. The size of the
/// table is no substitute, because closed sessions expire during a trial.
fn replicas_created(node: &LabMember<'_>) -> Result<u64, LabError> {
    let status: Value = HttpConnection::connect_unix(&node.plan().control_socket)?.get("/v1/sync")?;
    let count: Option<u64> = status["peers"][0]["records_received"]["new"].as_u64();
    count.ok_or_else(|| LabError::CheckFailed(format!("no count of new records in {status}")))
}

/// Counts the TCP connections in a conntrackd cache dump that are not in TIME_WAIT.
fn count_unclosed(dump: &str) -> u64 {
    dump.lines().filter(|line| line.starts_with("tcp") && !line.contains(" TIME_WAIT ")).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_wait_counts_as_closed() {
        let dump = "tcp      6 TIME_WAIT src=10.82.0.0 dst=10.81.2.10 sport=1024 dport=80 [ASSURED]\n\
                    tcp      6 LAST_ACK src=10.82.0.0 dst=10.81.2.10 sport=1025 dport=80 [ASSURED]\n\
                    udp      17 src=10.81.9.1 dst=10.81.9.2 sport=3780 dport=3780 [UNREPLIED]\n";
        assert_eq!(count_unclosed(dump), 1);
    }
}
