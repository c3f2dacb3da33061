//! Measures thousands of tunnels on one node. The clients first connect with passwords, then all lose their
//! tunnels at once and reconnect with tokens.
//!
//! The clients and the daemon share the machine's CPUs, so the setup rate is lower than on a dedicated node.
//! The daemon's CPU time per setup is not affected.
//!
//! The password hash is a cheap one. Clients beyond 512 concurrent handshakes retry after 1 to 8 s, so reconnecting is
//! slower than the initial setup, which has at most 256 concurrent logins.

use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};

use super::super::report::{BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale};
use super::gateway::ConnectedClient;
use super::testbed::{ResourceUsage, TunnelTestbed, WAIT_TIMEOUT, wait_until};
use super::{BASELINE_NAME, METHOD, NAME};
use crate::LabError;
use crate::sys::StopFlag;

/// The number of OpenVPN clients. Each is a separate process.
const OPENVPN_CLIENT_COUNT: u32 = 200;
/// The number of concurrent password logins. The gateway's limit is 512.
const MAX_CONCURRENT_LOGINS: usize = 256;
/// The file descriptors that this process needs in addition to the clients' sockets.
pub(super) const SPARE_FILE_DESCRIPTORS: u64 = 1_000;
/// The maximum ratio to OpenVPN, for both memory and CPU time.
const MAX_COST_RATIO: f64 = 1.0;

/// Measures Tidegate and OpenVPN.
pub(super) fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (case, count) = if scale.is_full_run { ("10k", 10_000) } else { ("1k", 1_000) };
    progress(&format!("{NAME}: {OPENVPN_CLIENT_COUNT} clients of {BASELINE_NAME}"));
    let [openvpn_memory, openvpn_cpu] = measure_openvpn_cost(stop)?;
    progress(&format!("{NAME}: {case} clients of ours"));
    let fleet = ClientFleet::connect(count, stop)?;
    let ([memory, cpu], initial_per_s) = (fleet.cost_per_client, fleet.connects_per_s);
    progress(&format!("{NAME}: {case} with passwords: {initial_per_s:.0} a second; all lost"));
    let reconnect = fleet.measure_reconnect()?;
    progress(&format!(
        "{NAME}: {case} by token: {:.0} a second, {:.0} us of CPU each, {} attempts failed",
        reconnect.reconnects_per_s, reconnect.cpu_us_per_client, reconnect.failed_attempts
    ));
    let row = |label: &str, baseline: &str, unit: &str, better, threshold: Option<f64>, ours, theirs| {
        METHOD.build_row(
            &format!("{case}, {label}"),
            baseline,
            unit,
            better,
            threshold,
            vec![BenchRun::new(ours, theirs)],
        )
    };
    let (lower, threshold) = (BetterWhen::Lower, scale.threshold(MAX_COST_RATIO));
    Ok(vec![
        row("memory of each", BASELINE_NAME, "KiB", lower, threshold, memory, openvpn_memory),
        row("CPU of a set-up", BASELINE_NAME, "us", lower, threshold, cpu, openvpn_cpu),
        row(
            "back by token",
            "first set-up",
            "1/s",
            BetterWhen::Higher,
            None,
            reconnect.reconnects_per_s,
            initial_per_s,
        ),
    ])
}

/// Returns the OpenVPN server's memory per client in KiB, and its CPU time per setup in microseconds.
fn measure_openvpn_cost(stop: &StopFlag) -> Result<[f64; 2], LabError> {
    let mut testbed = TunnelTestbed::start_openvpn(stop)?;
    let before = ResourceUsage::from_process(testbed.server_process)?;
    testbed.connect_openvpn_clients(OPENVPN_CLIENT_COUNT, stop)?;
    Ok(ResourceUsage::from_process(testbed.server_process)?.per_client_since(before, OPENVPN_CLIENT_COUNT))
}

/// A set of connected Tidegate tunnel clients.
struct ClientFleet {
    clients: Vec<ConnectedClient>,
    /// Runs the clients in the namespace of the lab's client host.
    runtime: Runtime,
    connects_per_s: f64,
    /// The daemon's cost per client: memory in KiB and CPU time in microseconds.
    cost_per_client: [f64; 2],
    count: u32,
    testbed: TunnelTestbed,
}

struct ReconnectStats {
    reconnects_per_s: f64,
    cpu_us_per_client: f64,
    failed_attempts: u32,
}

impl ClientFleet {
    fn connect(count: u32, stop: &StopFlag) -> Result<ClientFleet, LabError> {
        raise_open_file_limit(u64::from(count) + SPARE_FILE_DESCRIPTORS)?;
        let testbed = TunnelTestbed::start_tidegate(stop)?;
        // Build the runtime inside the namespace, so that its threads stay there.
        let runtime = testbed
            .lab
            .client()
            .run(|| Builder::new_multi_thread().worker_threads(2).enable_all().build())?;
        let runtime = runtime.map_err(|source| LabError::system("start threads for clients", source))?;
        let configs =
            (0..count).map(|number| testbed.client_config(number)).collect::<Result<Vec<_>, _>>()?;
        let (before, start) = (ResourceUsage::from_process(testbed.server_process)?, Instant::now());
        let clients =
            connect_all(&runtime, configs.into_iter().map(ConnectedClient::start), MAX_CONCURRENT_LOGINS)?;
        let connects_per_s = f64::from(count) / start.elapsed().as_secs_f64();
        wait_until("all tunnels are up", stop, || Ok(testbed.tunnel_count("cached")? == u64::from(count)))?;
        let cost_per_client =
            ResourceUsage::from_process(testbed.server_process)?.per_client_since(before, count);
        Ok(ClientFleet { clients, runtime, connects_per_s, cost_per_client, count, testbed })
    }

    /// Disconnects all clients at once and measures their reconnection.
    fn measure_reconnect(self) -> Result<ReconnectStats, LabError> {
        let ClientFleet { clients, runtime, count, testbed, .. } = self;
        let (before, start) = (ResourceUsage::from_process(testbed.server_process)?, Instant::now());
        testbed.restart_gateway()?;
        let clients = connect_all(
            &runtime,
            clients.into_iter().map(ConnectedClient::wait_next_tunnel),
            count as usize,
        )?;
        let reconnects_per_s = f64::from(count) / start.elapsed().as_secs_f64();
        let [_, cpu_us_per_client] =
            ResourceUsage::from_process(testbed.server_process)?.per_client_since(before, count);
        let without_token = clients.iter().filter(|client| !client.used_token).count();
        if without_token > 0 {
            return Err(LabError::CheckFailed(format!(
                "{without_token} of {count} clients had to show their passwords again"
            )));
        }
        Ok(ReconnectStats {
            reconnects_per_s,
            cpu_us_per_client,
            failed_attempts: clients.iter().map(|client| client.failed_attempts).sum(),
        })
    }
}

/// Connects the clients, `concurrency` at a time, and waits until all have a tunnel.
fn connect_all<Work>(
    runtime: &Runtime,
    clients: impl Iterator<Item = Work>,
    concurrency: usize,
) -> Result<Vec<ConnectedClient>, LabError>
where
    Work: Future<Output = Result<ConnectedClient, LabError>> + Send + 'static,
{
    // Spawn tasks, because only the runtime's threads are in the namespace.
    let tasks = stream::iter(clients).map(|client| runtime.spawn(client)).buffer_unordered(concurrency);
    let connected =
        tasks.map(|task| task.unwrap_or_else(|e| Err(LabError::CheckFailed(e.to_string())))).try_collect();
    let connected = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, connected).await });
    connected.map_err(|_| {
        LabError::CheckFailed(format!("not every client has a tunnel within {WAIT_TIMEOUT:?}"))
    })?
}

/// Raises this process's limit on open files to at least `count`.
pub(super) fn raise_open_file_limit(count: u64) -> Result<(), LabError> {
    let rlimit_error = |errno| LabError::system(format!("allow {count} open files"), errno);
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).map_err(rlimit_error)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(count), hard.max(count)).map_err(rlimit_error)
}
