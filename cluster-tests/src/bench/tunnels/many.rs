//! Thousands of tunnels at one node: set up with passwords, then lost all at once and back by token.
//!
//! Clients and daemon share the machine's CPUs, so that the set-ups a second are fewer than a node alone takes. The CPU time
//! that the daemon needs for each does not depend on that.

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

/// Clients of OpenVPN: each is a process.
const THEIRS: u32 = 200;
/// Clients that show their passwords at the same time. The gateway has room for 512.
const AT_ONCE: usize = 256;
/// Files that this process has open beside the clients' sockets.
pub(super) const OTHER_FILES: u64 = 1_000;
/// What is asked of the ratios to theirs.
const GATE: f64 = 1.0;

/// Measures ours and theirs.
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

/// Memory of a client at their server in KiB, and the CPU time of its set-up in microseconds.
fn theirs(stop: &Stop) -> Result<[f64; 2], LabError> {
    let mut stand = Stand::theirs(stop)?;
    let before = Taken::by(stand.server)?;
    stand.connect_many_theirs(THEIRS, stop)?;
    Ok(Taken::by(stand.server)?.each(before, THEIRS))
}

/// Clients of ours that are connected.
struct Many {
    clients: Vec<Connected>,
    /// Runs them, in the namespace of the lab's client.
    runtime: Runtime,
    per_s: f64,
    /// Of the daemon: memory in KiB, CPU time in microseconds.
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
        // Its threads are made here, and stay in the namespace.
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

    /// All lose their tunnels at the same time, and come back.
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

/// Waits for so many clients at a time until each has a tunnel.
fn all<Work>(
    runtime: &Runtime,
    clients: impl Iterator<Item = Work>,
    at_once: usize,
) -> Result<Vec<Connected>, LabError>
where
    Work: Future<Output = Result<Connected, LabError>> + Send + 'static,
{
    // Tasks, since only the runtime's threads are in the namespace.
    let tasks = stream::iter(clients).map(|client| runtime.spawn(client)).buffer_unordered(at_once);
    let all = tasks.map(|task| task.unwrap_or_else(|e| Err(LabError::Check(e.to_string())))).try_collect();
    let all = runtime.block_on(async { tokio::time::timeout(PATIENCE, all).await });
    all.map_err(|_| LabError::Check(format!("not every client has a tunnel within {PATIENCE:?}")))?
}

/// Lets this process open so many files.
pub(super) fn allow_files(count: u64) -> Result<(), LabError> {
    let failed = |errno| LabError::system(format!("allow {count} open files"), errno);
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).map_err(failed)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(count), hard.max(count)).map_err(failed)
}
