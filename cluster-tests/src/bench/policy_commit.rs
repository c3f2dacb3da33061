//! `policy_commit`: the commit latency and throughput of a three-node cluster. The baselines are a
//! three-member etcd cluster in the same namespaces, and a plain fsync.
//!
//! `apply` is the delay that an operator sees: the policy is committed and enforced by all engines of all
//! nodes. `commit` is consensus alone, measured by creating and revoking a join token.
//!
//! The first commits are measured with an empty history. Policies are then applied until the audit log, the
//! revision history and the stored responses reach their maximum size, and all other results are measured in
//! that state.

use std::fs::File;
use std::io::Write;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::etcd::{self, Etcd};
use super::http::HttpConnection;
use super::report::{BenchRow, BenchRun, Better, Method, median};
use super::{BenchResult, Scale, in_turn};
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabSpec, NodePlan};
use crate::sys::Stop;

pub const NAME: &str = "policy_commit";
/// The number of concurrent clients in the throughput measurement.
const CLIENTS: usize = 16;
/// The size in bytes of an etcd value and of an fsync baseline write. A token's log entry has about the same
/// size.
const SMALL: usize = 256;
/// The number of revisions and audit log entries that a cluster retains.
const HISTORY: usize = 4_096;
/// The number of calls per run with an empty history. All runs together fill about a tenth of the history.
const FIRST_CALLS: usize = 40;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "HTTP connections that are kept, to the leader: a Unix socket, and TCP to etcd; each sends the \
                         next request when the last is answered",
    sink: "three nodes (QUIC, mutual TLS), three members of etcd (plain TCP), one disk for all",
    cpu_placement: "all of it on all CPUs, as the kernel runs it",
};

pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the cluster and etcd's"));
    let lab = cluster("commit", 1, stop)?;
    let etcd = Etcd::start(&lab, stop)?;
    let bench = CommitBench { lab: &lab, etcd: &etcd, window: scale.window, stop };
    let empty: Vec<_> =
        (0..scale.rounds).map(|round| bench.first_commits(round)).collect::<Result<_, _>>()?;
    progress(&format!("{NAME}: filling the history"));
    bench.fill_history()?;
    let mut runs: [Vec<BenchRun>; 4] = Default::default();
    for round in 0..scale.rounds {
        let figures = bench.round(round)?;
        progress(&format!("{NAME}: round {}: {}", round + 1, words(&figures)));
        for (runs, run) in runs.iter_mut().zip(figures) {
            runs.push(run);
        }
    }
    let [apply, commit, disk, rate] = runs;
    let lower = Better::Lower;
    let growth =
        commit.iter().zip(&empty).map(|(full, empty)| BenchRun::new(full.ours, empty.ours)).collect();
    Ok(vec![
        row("apply p50, 1 client", "etcd", "us", lower, apply),
        row("commit p50, 1 client", "etcd", "us", lower, commit),
        row("commit p50, 1 client", "fsync", "us", lower, disk),
        row("commit p50, empty history", "etcd", "us", lower, empty),
        row("commit p50, full history", "empty history", "us", lower, growth),
        row(&format!("commits, {CLIENTS} clients"), "etcd", "1/s", Better::Higher, rate),
    ])
}

/// Starts a three-node cluster with `engines` engines per node.
pub(super) fn cluster(name: &str, engines: u32, stop: &Stop) -> Result<Lab, LabError> {
    let name = format!("bench-{}-{name}", std::process::id());
    Lab::up(LabSpec { nodes: 3, queues: engines, ..LabSpec::new(name) }, stop, |_| ())
}

/// Connects to the control socket of the Raft leader.
pub(super) fn connect_to_leader(lab: &Lab) -> Result<HttpConnection, LabError> {
    let status = lab.at(1).json(&["status"])?;
    let leads = |node: &&NodePlan| status["cluster"]["leader"] == node.name.as_str();
    let leader = lab.plan().nodes.iter().find(leads);
    let leader = leader.ok_or_else(|| LabError::Check(format!("nobody leads: {}", status["cluster"])))?;
    HttpConnection::control(&leader.control)
}

/// Applies a policy and returns once all nodes enforce it.
pub(super) fn apply(connection: &mut HttpConnection, text: &str) -> Result<(), LabError> {
    let answer = connection.post("/v1/policy/apply", &json!({"file": "bench.toml", "text": text}))?;
    let enforced = |node: &Value| node["enforced"] == true;
    let all = answer["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3 && nodes.iter().all(enforced));
    if all && answer["unchanged"] == false {
        return Ok(());
    }
    Err(LabError::Check(format!("not all nodes enforce what was applied: {answer}")))
}

/// One of the two systems under comparison. `connect` opens a connection, and `once` performs one operation,
/// given a call number that makes the request distinct.
struct CommitSide<'a> {
    connect: &'a (dyn Fn() -> Result<HttpConnection, LabError> + Sync),
    once: &'a (dyn Fn(&mut HttpConnection, u64) -> Result<(), LabError> + Sync),
    /// The number of commits per call of `once`.
    commits: f64,
}

struct CommitBench<'a> {
    lab: &'a Lab,
    etcd: &'a Etcd,
    window: Duration,
    stop: &'a Stop,
}

impl CommitBench<'_> {
    /// Measures commit latency with only a few commits, so that the history stays short.
    fn first_commits(&self, round: u32) -> Result<BenchRun, LabError> {
        let small = "x".repeat(SMALL);
        let [ours, theirs] = in_turn(round, |which| {
            if which == 0 {
                let mut connection = connect_to_leader(self.lab)?;
                return Ok(self.median_us(FIRST_CALLS, || token(&mut connection, 0))? / 2.0);
            }
            let mut connection = self.etcd.connect()?;
            self.median_us(2 * FIRST_CALLS, || etcd::put(&mut connection, &small))
        })?;
        Ok(BenchRun::new(ours, theirs))
    }

    /// Fills the history. Each applied policy adds a revision, an audit log entry and a stored response.
    fn fill_history(&self) -> Result<(), LabError> {
        let mut connection = connect_to_leader(self.lab)?;
        (0..HISTORY).try_for_each(|number| {
            self.stop.check()?;
            apply(&mut connection, &format!("{DEFAULT_POLICY}\n# history {number}\n"))
        })
    }

    /// Measures apply latency, commit latency, commit latency against fsync, and throughput. The order of
    /// Tidegate and etcd alternates with the round.
    fn round(&self, round: u32) -> Result<[BenchRun; 4], LabError> {
        let policy = |number: u64| format!("{DEFAULT_POLICY}\n# {round:04} {number:015}\n");
        // The length of Base64 text must be a multiple of four.
        let (small, long) = ("x".repeat(SMALL), "x".repeat(policy(0).len().next_multiple_of(4)));
        let to_node = || connect_to_leader(self.lab);
        let to_etcd = || self.etcd.connect();
        let apply = |connection: &mut HttpConnection, number| apply(connection, &policy(number));
        let put_long = |connection: &mut HttpConnection, _| etcd::put(connection, &long);
        let put_small = |connection: &mut HttpConnection, _| etcd::put(connection, &small);
        let ours = |once, commits| CommitSide { connect: &to_node, once, commits };
        let theirs = |once| CommitSide { connect: &to_etcd, once, commits: 1.0 };
        let pair = |ours: CommitSide<'_>,
                    theirs: CommitSide<'_>,
                    measure: &dyn Fn(&CommitSide<'_>) -> Result<f64, LabError>| {
            if round.is_multiple_of(2) {
                let mine = measure(&ours)?;
                Ok::<_, LabError>(BenchRun::new(mine, measure(&theirs)?))
            } else {
                let peers = measure(&theirs)?;
                Ok(BenchRun::new(measure(&ours)?, peers))
            }
        };
        let latency = |side: &CommitSide<'_>| self.latency(side);
        let rate = |side: &CommitSide<'_>| self.rate(side);
        let applied = pair(ours(&apply, 1.0), theirs(&put_long), &latency)?;
        let committed = pair(ours(&token, 2.0), theirs(&put_small), &latency)?;
        let disk = BenchRun::new(committed.ours, self.fsync()?);
        Ok([applied, committed, disk, pair(ours(&token, 2.0), theirs(&put_small), &rate)?])
    }

    /// Returns the median commit latency with one client, in microseconds.
    fn latency(&self, side: &CommitSide<'_>) -> Result<f64, LabError> {
        let mut connection = (side.connect)()?;
        let mut number = 0;
        let median = self.median_us(usize::MAX, || {
            number += 1;
            (side.once)(&mut connection, number)
        })?;
        Ok(median / side.commits)
    }

    /// Returns the median duration of `once` in microseconds, over one window or at most `calls_max` calls.
    fn median_us(
        &self,
        calls_max: usize,
        mut once: impl FnMut() -> Result<(), LabError>,
    ) -> Result<f64, LabError> {
        once()?;
        let end = Instant::now() + self.window;
        let mut times = Vec::new();
        while (Instant::now() < end && times.len() < calls_max) || times.is_empty() {
            self.stop.check()?;
            let start = Instant::now();
            once()?;
            times.push(start.elapsed().as_secs_f64() * 1e6);
        }
        Ok(median(times))
    }

    /// Returns the total commits per second of all clients.
    fn rate(&self, side: &CommitSide<'_>) -> Result<f64, LabError> {
        let connections: Vec<_> = (0..CLIENTS).map(|_| (side.connect)()).collect::<Result<_, _>>()?;
        let start = Instant::now();
        let work = |mut connection: HttpConnection| {
            let mut calls = 0;
            while start.elapsed() < self.window {
                self.stop.check()?;
                calls += 1;
                (side.once)(&mut connection, calls)?;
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
        Ok(calls as f64 * side.commits / start.elapsed().as_secs_f64())
    }

    /// Returns the median time of a small append and `fdatasync` on the file system of the nodes' stores, in
    /// microseconds.
    fn fsync(&self) -> Result<f64, LabError> {
        let path = self.lab.plan().dir.join("fsync");
        let fail = |source| LabError::File { action: "write", path: path.clone(), source };
        let mut file = File::create(&path).map_err(fail)?;
        self.median_us(usize::MAX, || {
            file.write_all(&[0x5a; SMALL]).and_then(|()| file.sync_data()).map_err(fail)
        })
    }
}

/// Creates a join token and revokes it. This takes two commits and leaves no token behind.
fn token(connection: &mut HttpConnection, _: u64) -> Result<(), LabError> {
    let made = connection.post("/v1/cluster/tokens", &json!({"ttl_ms": 60_000, "role": "node"}))?;
    connection.post("/v1/cluster/tokens/revoke", &json!({"id": made["id"]})).map(drop)
}

fn words([apply, commit, disk, rate]: &[BenchRun; 4]) -> String {
    format!(
        "apply {:.0} us, commit {:.0} us, {:.0} commits/s; etcd {:.0} us, {:.0} us, {:.0}/s; fsync {:.0} us",
        apply.ours, commit.ours, rate.ours, apply.theirs, commit.theirs, rate.theirs, disk.theirs
    )
}

fn row(case: &str, peer: &str, unit: &str, better: Better, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.row(case, peer, unit, better, None, runs)
}
