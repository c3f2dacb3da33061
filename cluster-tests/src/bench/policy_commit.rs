//! `policy_commit`: the commit latency and throughput of a three-node cluster. The baselines are a
//! three-member etcd cluster in the same namespaces, and a plain fsync.
//!
//! `apply` is the delay that an operator sees: the policy is committed and enforced by all engines of all
//! nodes. `commit` creates or revokes a join token, and includes the wait until all members have confirmed the
//! change in their status reports.
//!
//! The first commits are measured with an empty history. Policies are then applied until the audit log, the
//! revision history and the stored responses reach their maximum size, and all other results are measured in
//! that state.

use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::etcd::{self, EtcdCluster};
use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen, median};
use super::{BenchResult, BenchScale, measure_alternating};
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabSpec, NodePlan};
use crate::sys::{HttpConnection, StopFlag};

pub const NAME: &str = "policy_commit";
/// The number of concurrent clients in the throughput measurement.
const CONCURRENT_CLIENTS: usize = 16;
/// The size in bytes of an etcd value and of an fsync baseline write. A token's log entry has about the same
/// size.
const SMALL_VALUE_BYTES: usize = 256;
/// The number of revisions and audit log entries that a cluster retains.
const HISTORY_CAPACITY: usize = 4_096;
/// The number of calls per run with an empty history. All runs together fill about a tenth of the history.
const EMPTY_HISTORY_CALLS: usize = 40;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "HTTP connections that are kept, to the leader: a Unix socket, and TCP to etcd; each sends the \
                         next request when the last is answered",
    sink: "three nodes (QUIC, mutual TLS), three members of etcd (plain TCP), one disk for all",
    cpu_placement: "all of it on all CPUs, as the kernel runs it",
};

pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the cluster and etcd's"));
    let lab = start_cluster("commit", 1, stop)?;
    let etcd = EtcdCluster::start(&lab, stop)?;
    let bench = CommitBench { lab: &lab, etcd: &etcd, window: scale.window, stop };
    let empty_history: Vec<_> =
        (0..scale.rounds).map(|round| bench.measure_empty_history(round)).collect::<Result<_, _>>()?;
    progress(&format!("{NAME}: filling the history"));
    bench.fill_history()?;
    let mut runs: [Vec<BenchRun>; 4] = Default::default();
    for round in 0..scale.rounds {
        let results = bench.measure_round(round)?;
        progress(&format!("{NAME}: round {}: {}", round + 1, describe_results(&results)));
        for (runs, run) in runs.iter_mut().zip(results) {
            runs.push(run);
        }
    }
    let [apply, commit, fsync, rate] = runs;
    let lower = BetterWhen::Lower;
    let growth = commit
        .iter()
        .zip(&empty_history)
        .map(|(full, empty_history)| BenchRun::new(full.ours, empty_history.ours))
        .collect();
    Ok(vec![
        report_row("apply p50, 1 client", "etcd", "us", lower, apply),
        report_row("commit p50, 1 client", "etcd", "us", lower, commit),
        report_row("commit p50, 1 client", "fsync", "us", lower, fsync),
        report_row("commit p50, empty history", "etcd", "us", lower, empty_history),
        report_row("commit p50, full history", "empty history", "us", lower, growth),
        report_row(
            &format!("commits, {CONCURRENT_CLIENTS} clients"),
            "etcd",
            "1/s",
            BetterWhen::Higher,
            rate,
        ),
    ])
}

/// Starts a three-node cluster with `engines` engines per node.
pub(super) fn start_cluster(name: &str, engines: u32, stop: &StopFlag) -> Result<Lab, LabError> {
    let name = format!("bench-{}-{name}", std::process::id());
    Lab::up(LabSpec { nodes: 3, queues: engines, ..LabSpec::new(name) }, stop, |_| ())
}

/// Connects to the control socket of the Raft leader.
pub(super) fn connect_to_leader(lab: &Lab) -> Result<HttpConnection, LabError> {
    let status = lab.member(1).status()?;
    let is_leader = |node: &&NodePlan| status["cluster"]["leader"] == node.name.as_str();
    let leader = lab.plan().nodes.iter().find(is_leader);
    let leader =
        leader.ok_or_else(|| LabError::CheckFailed(format!("nobody leads: {}", status["cluster"])))?;
    HttpConnection::connect_unix(&leader.control_socket)
}

/// Applies a policy and returns once all nodes enforce it.
pub(super) fn apply_policy(connection: &mut HttpConnection, text: &str) -> Result<(), LabError> {
    let response = connection.post("/v1/policy/apply", &json!({"file": "bench.toml", "text": text}))?;
    let is_enforced = |node: &Value| node["enforced"] == true;
    let all_enforced =
        response["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3 && nodes.iter().all(is_enforced));
    if all_enforced && response["unchanged"] == false {
        return Ok(());
    }
    Err(LabError::CheckFailed(format!("not all nodes enforce what was applied: {response}")))
}

/// One of the two systems under comparison. `connect` opens a connection, and `operation` performs one operation,
/// given a call number that makes the request distinct.
struct CommitTarget<'a> {
    connect: &'a (dyn Fn() -> Result<HttpConnection, LabError> + Sync),
    operation: &'a (dyn Fn(&mut HttpConnection, u64) -> Result<(), LabError> + Sync),
    /// The number of commits per call of `operation`.
    commits_per_call: f64,
}

struct CommitBench<'a> {
    lab: &'a Lab,
    etcd: &'a EtcdCluster,
    window: Duration,
    stop: &'a StopFlag,
}

impl CommitBench<'_> {
    /// Measures commit latency with only a few commits, so that the history stays short.
    fn measure_empty_history(&self, round: u32) -> Result<BenchRun, LabError> {
        let small_value = "x".repeat(SMALL_VALUE_BYTES);
        let [ours, theirs] = measure_alternating(round, |index| {
            if index == 0 {
                let mut connection = connect_to_leader(self.lab)?;
                return Ok(self.median_duration_us(EMPTY_HISTORY_CALLS, || {
                    create_and_revoke_token(&mut connection, 0)
                })? / 2.0);
            }
            let mut connection = self.etcd.connect()?;
            self.median_duration_us(2 * EMPTY_HISTORY_CALLS, || etcd::put(&mut connection, &small_value))
        })?;
        Ok(BenchRun::new(ours, theirs))
    }

    /// Fills the history. Each applied policy adds a revision, an audit log entry and a stored response.
    fn fill_history(&self) -> Result<(), LabError> {
        let mut connection = connect_to_leader(self.lab)?;
        (0..HISTORY_CAPACITY).try_for_each(|number| {
            self.stop.check()?;
            apply_policy(&mut connection, &format!("{DEFAULT_POLICY}\n# history {number}\n"))
        })
    }

    /// Measures apply latency, commit latency, commit latency against fsync, and throughput. The order of
    /// Tidegate and etcd alternates with the round.
    fn measure_round(&self, round: u32) -> Result<[BenchRun; 4], LabError> {
        let policy = |number: u64| format!("{DEFAULT_POLICY}\n# {round:04} {number:015}\n");
        // The length of Base64 text must be a multiple of four.
        let (small_value, policy_sized_value) =
            ("x".repeat(SMALL_VALUE_BYTES), "x".repeat(policy(0).len().next_multiple_of(4)));
        let connect_tidegate = || connect_to_leader(self.lab);
        let connect_etcd = || self.etcd.connect();
        let apply = |connection: &mut HttpConnection, number| apply_policy(connection, &policy(number));
        let put_long = |connection: &mut HttpConnection, _| etcd::put(connection, &policy_sized_value);
        let put_small = |connection: &mut HttpConnection, _| etcd::put(connection, &small_value);
        let ours = |operation, commits_per_call| CommitTarget {
            connect: &connect_tidegate,
            operation,
            commits_per_call,
        };
        let theirs = |operation| CommitTarget { connect: &connect_etcd, operation, commits_per_call: 1.0 };
        let compare = |ours: CommitTarget<'_>,
                       theirs: CommitTarget<'_>,
                       measure: &dyn Fn(&CommitTarget<'_>) -> Result<f64, LabError>| {
            if round.is_multiple_of(2) {
                let tidegate_result = measure(&ours)?;
                Ok::<_, LabError>(BenchRun::new(tidegate_result, measure(&theirs)?))
            } else {
                let etcd_result = measure(&theirs)?;
                Ok(BenchRun::new(measure(&ours)?, etcd_result))
            }
        };
        let latency = |target: &CommitTarget<'_>| self.median_latency_us(target);
        let rate = |target: &CommitTarget<'_>| self.commits_per_s(target);
        let applied = compare(ours(&apply, 1.0), theirs(&put_long), &latency)?;
        let committed = compare(ours(&create_and_revoke_token, 2.0), theirs(&put_small), &latency)?;
        let fsync = BenchRun::new(committed.ours, self.median_fsync_us()?);
        Ok([
            applied,
            committed,
            fsync,
            compare(ours(&create_and_revoke_token, 2.0), theirs(&put_small), &rate)?,
        ])
    }

    /// Returns the median commit latency with one client, in microseconds.
    fn median_latency_us(&self, target: &CommitTarget<'_>) -> Result<f64, LabError> {
        let mut connection = (target.connect)()?;
        let mut number = 0;
        let median = self.median_duration_us(usize::MAX, || {
            number += 1;
            (target.operation)(&mut connection, number)
        })?;
        Ok(median / target.commits_per_call)
    }

    /// Returns the median duration of `operation` in microseconds, over one window or at most `max_calls` calls.
    fn median_duration_us(
        &self,
        max_calls: usize,
        mut operation: impl FnMut() -> Result<(), LabError>,
    ) -> Result<f64, LabError> {
        operation()?;
        let deadline = Instant::now() + self.window;
        let mut times = Vec::new();
        while (Instant::now() < deadline && times.len() < max_calls) || times.is_empty() {
            self.stop.check()?;
            let start = Instant::now();
            operation()?;
            times.push(start.elapsed().as_secs_f64() * 1e6);
        }
        Ok(median(times))
    }

    /// Returns the total commits per second of all clients.
    fn commits_per_s(&self, target: &CommitTarget<'_>) -> Result<f64, LabError> {
        let connections: Vec<_> =
            (0..CONCURRENT_CLIENTS).map(|_| (target.connect)()).collect::<Result<_, _>>()?;
        let start = Instant::now();
        let work = |mut connection: HttpConnection| {
            let mut calls = 0;
            while start.elapsed() < self.window {
                self.stop.check()?;
                calls += 1;
                (target.operation)(&mut connection, calls)?;
            }
            Ok::<_, LabError>(calls)
        };
        let calls = std::thread::scope(|scope| {
            let clients: Vec<_> =
                connections.into_iter().map(|connection| scope.spawn(|| work(connection))).collect();
            let join = |client: std::thread::ScopedJoinHandle<'_, _>| {
                client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            clients.into_iter().map(join).sum::<Result<u64, LabError>>()
        })?;
        Ok(calls as f64 * target.commits_per_call / start.elapsed().as_secs_f64())
    }

    /// Returns the median time of a small append and `fdatasync` on the file system of the nodes' stores, in
    /// microseconds.
    fn median_fsync_us(&self) -> Result<f64, LabError> {
        let path = self.lab.plan().dir.join("fsync");
        let fail = |source| LabError::File { action: "write", path: path.clone(), source };
        let mut file = File::create(&path).map_err(fail)?;
        self.median_duration_us(usize::MAX, || {
            file.write_all(&[0x5a; SMALL_VALUE_BYTES]).and_then(|()| file.sync_data()).map_err(fail)
        })
    }
}

/// Creates a join token and revokes it. This takes two commits and leaves no token behind.
fn create_and_revoke_token(connection: &mut HttpConnection, _: u64) -> Result<(), LabError> {
    let created = connection.post("/v1/cluster/tokens", &json!({"ttl_ms": 60_000, "role": "node"}))?;
    connection.post("/v1/cluster/tokens/revoke", &json!({"id": created["id"]})).map(drop)
}

fn describe_results([apply, commit, fsync, rate]: &[BenchRun; 4]) -> String {
    format!(
        "apply {:.0} us, commit {:.0} us, {:.0} commits/s; etcd {:.0} us, {:.0} us, {:.0}/s; fsync {:.0} us",
        apply.ours, commit.ours, rate.ours, apply.theirs, commit.theirs, rate.theirs, fsync.theirs
    )
}

fn report_row(case: &str, baseline: &str, unit: &str, better: BetterWhen, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.build_row(case, baseline, unit, better, None, runs)
}
