//! Measures thousands of tunnels on one node. The clients first connect with passwords, then all lose their
//! tunnels at once and reconnect with tokens.
//!
//! The clients and the daemon share the machine's CPUs, so the setup rate is lower than on a dedicated node.
//! The daemon's CPU time per setup is not affected.

use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};

use super::super::report::{BenchRun, Better};
use super::super::{BenchResult, Scale};
use super::gateway::Connected;
use super::stand::{PATIENCE, Stand, Taken, until};
use super::{METHOD, NAME, PEER};
use crate::LabError;
use crate::sys::Stop;

/// The number of OpenVPN clients. Each is a separate process.
const THEIRS: u32 = 200;
/// The number of concurrent password logins. The gateway's limit is 512.
const AT_ONCE: usize = 256;
/// The file descriptors that this process needs in addition to the clients' sockets.
pub(super) const OTHER_FILES: u64 = 1_000;
/// The maximum ratio to OpenVPN, for both memory and CPU time.
const GATE: f64 = 1.0;

/// Measures Tidegate and OpenVPN.
pub(super) fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) = if scale.gated { ("10k", 10_000) } else { ("1k", 1_000) };
    progress(&format!("{NAME}: {THEIRS} clients of {PEER}"));
    let [their_memory, their_cpu] = theirs(stop)?;
    progress(&format!("{NAME}: {case} clients of ours"));
    let many = Many::connect(count, stop)?;
    let ([memory, cpu], first_per_s) = (many.each, many.per_s);
    progress(&format!("{NAME}: {case} with passwords: {first_per_s:.0} a second; all lost"));
    let back = many.come_back()?;
    progress(&format!(
        "{NAME}: {case} by token: {:.0} a second, {:.0} us of CPU each, {} attempts failed",
        back.per_s, back.cpu_us, back.failures
    ));
    let row = |what: &str, peer: &str, unit: &str, better, gate: Option<f64>, ours, theirs| {
        METHOD.row(&format!("{case}, {what}"), peer, unit, better, gate, vec![BenchRun::new(ours, theirs)])
    };
    let (less, gate) = (Better::Lower, scale.gate(GATE));
    Ok(vec![
        row("memory of each", PEER, "KiB", less, gate, memory, their_memory),
        row("CPU of a set-up", PEER, "us", less, gate, cpu, their_cpu),
        row("back by token", "first set-up", "1/s", Better::Higher, None, back.per_s, first_per_s),
    ])
}

/// Returns the OpenVPN server's memory per client in KiB, and its CPU time per setup in microseconds.
fn theirs(stop: &Stop) -> Result<[f64; 2], LabError> {
    let mut stand = Stand::theirs(stop)?;
    let before = Taken::by(stand.server)?;
    stand.connect_many_theirs(THEIRS, stop)?;
    Ok(Taken::by(stand.server)?.each(before, THEIRS))
}

/// A set of connected Tidegate tunnel clients.
struct Many {
    clients: Vec<Connected>,
    /// Runs the clients in the namespace of the lab's client host.
    runtime: Runtime,
    per_s: f64,
    /// The daemon's cost per client: memory in KiB and CPU time in microseconds.
    each: [f64; 2],
    count: u32,
    stand: Stand,
}

struct Back {
    per_s: f64,
    cpu_us: f64,
    failures: u32,
}

impl Many {
    fn connect(count: u32, stop: &Stop) -> Result<Many, LabError> {
        allow_files(u64::from(count) + OTHER_FILES)?;
        let stand = Stand::ours(stop)?;
        // Build the runtime inside the namespace, so that its threads stay there.
        let runtime =
            stand.lab.client().run(|| Builder::new_multi_thread().worker_threads(2).enable_all().build())?;
        let runtime = runtime.map_err(|source| LabError::system("start threads for clients", source))?;
        let configs = (0..count).map(|number| stand.client_config(number)).collect::<Result<Vec<_>, _>>()?;
        let (before, start) = (Taken::by(stand.server)?, Instant::now());
        let clients = all(&runtime, configs.into_iter().map(Connected::start), AT_ONCE)?;
        let per_s = f64::from(count) / start.elapsed().as_secs_f64();
        until("all tunnels are up", stop, || Ok(stand.tally("cached")? == u64::from(count)))?;
        let each = Taken::by(stand.server)?.each(before, count);
        Ok(Many { clients, runtime, per_s, each, count, stand })
    }

    /// Disconnects all clients at once and measures their reconnection.
    fn come_back(self) -> Result<Back, LabError> {
        let Many { clients, runtime, count, stand, .. } = self;
        let (before, start) = (Taken::by(stand.server)?, Instant::now());
        stand.start_anew()?;
        let clients = all(&runtime, clients.into_iter().map(Connected::again), count as usize)?;
        let per_s = f64::from(count) / start.elapsed().as_secs_f64();
        let [_, cpu_us] = Taken::by(stand.server)?.each(before, count);
        let without = clients.iter().filter(|client| !client.by_token).count();
        if without > 0 {
            return Err(LabError::Check(format!(
                "{without} of {count} clients had to show their passwords again"
            )));
        }
        Ok(Back { per_s, cpu_us, failures: clients.iter().map(|client| client.failures).sum() })
    }
}

/// Connects the clients, `at_once` at a time, and waits until all have a tunnel.
fn all<Work>(
    runtime: &Runtime,
    clients: impl Iterator<Item = Work>,
    at_once: usize,
) -> Result<Vec<Connected>, LabError>
where
    Work: Future<Output = Result<Connected, LabError>> + Send + 'static,
{
    // Spawn tasks, because only the runtime's threads are in the namespace.
    let tasks = stream::iter(clients).map(|client| runtime.spawn(client)).buffer_unordered(at_once);
    let all = tasks.map(|task| task.unwrap_or_else(|e| Err(LabError::Check(e.to_string())))).try_collect();
    let all = runtime.block_on(async { tokio::time::timeout(PATIENCE, all).await });
    all.map_err(|_| LabError::Check(format!("not every client has a tunnel within {PATIENCE:?}")))?
}

/// Raises this process's limit on open files to at least `count`.
pub(super) fn allow_files(count: u64) -> Result<(), LabError> {
    let failed = |errno| LabError::system(format!("allow {count} open files"), errno);
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).map_err(failed)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(count), hard.max(count)).map_err(failed)
}
