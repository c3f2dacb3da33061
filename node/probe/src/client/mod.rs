//! The probe client, which opens the flows once the server answers, sends traffic on them and reports the
//! results.

mod denied;
mod handshake;
mod pace;
mod serve;
mod short;
mod tcp;
mod udp;

use super::chunk::ProbeRequest;
use super::flow::{FlowStats, Protocol};
use super::stats::ProbeStats;
use super::watch::FlowWatcher;
use super::{bind_udp_socket, raise_open_file_limit, wildcard_address_for};
use pace::FlowPacer;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::ProbeReport;
use tidegate_api::exit::CommandFailure;
use tidegate_util::lock;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// A flow counts as silent after this long without a reply, or after five send intervals if that is longer.
const MIN_FLOW_SILENCE_THRESHOLD: Duration = Duration::from_millis(250);
/// Maximum wait for outstanding replies at the end of the run. UDP datagrams that are still unanswered then
/// count as lost.
const FINAL_REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// File descriptors needed in addition to one per flow.
const NON_FLOW_FILE_DESCRIPTORS: u64 = 256 + short::PENDING_MAX as u64;

/// A server address as given by the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerAddress {
    /// A host name or an IP address.
    pub host: String,
    pub port: u16,
}

impl std::fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// The configuration of a probe run.
#[derive(Clone, Debug)]
pub struct ProbeConfig {
    pub server: ServerAddress,
    /// Number of TCP connections.
    pub tcp_flows: u16,
    /// Number of UDP flows.
    pub udp_flows: u16,
    /// Interval between the chunks of a flow.
    pub send_interval: Duration,
    /// Interval between short TCP connections, if any.
    pub new_connection_interval: Option<Duration>,
    /// Ports of the probe server that the firewall's policy should deny.
    pub denied_ports: Vec<u16>,
    /// The address on which to serve the report over HTTP.
    pub report_listen_address: Option<SocketAddr>,
}

/// A running client, which stops when dropped.
pub struct ProbeClient {
    config: ProbeConfig,
    shared: Arc<ProbeClientShared>,
    tasks: JoinSet<()>,
}

/// State shared by all flows.
struct ProbeClientShared {
    started_at: Instant,
    /// The random id that distinguishes this client's chunks.
    client_id: u64,
    denied_ports: Vec<u16>,
    stats: Mutex<ProbeStats>,
    /// Set when the client stops sending.
    stopping: AtomicBool,
}

impl ProbeClient {
    /// Creates the client and starts serving the report. [`ProbeClient::start_flows`] starts the flows.
    pub async fn start(config: ProbeConfig) -> Result<ProbeClient, CommandFailure> {
        raise_open_file_limit(
            u64::from(config.tcp_flows) + u64::from(config.udp_flows) + NON_FLOW_FILE_DESCRIPTORS,
        )?;
        let shared = Arc::new(ProbeClientShared {
            started_at: Instant::now(),
            client_id: rand::random(),
            denied_ports: config.denied_ports.clone(),
            stats: Mutex::new(ProbeStats::new(
                config.server.to_string(),
                config.send_interval,
                &config.denied_ports,
            )),
            stopping: AtomicBool::new(false),
        });
        let mut tasks = JoinSet::new();
        if let Some(address) = config.report_listen_address {
            tasks.spawn(serve::bind_report_server(address, shared.clone()).await?);
        }
        Ok(ProbeClient { config, shared, tasks })
    }

    /// Waits indefinitely for the server to answer, then opens the flows. Calls `on_waiting` at most once,
    /// with the reason for the wait.
    pub async fn start_flows(&mut self, on_waiting: impl FnOnce(String)) -> Result<(), CommandFailure> {
        let (server, local) = handshake::wait_for_server(&self.config, &self.shared, on_waiting).await;
        let bind_address = wildcard_address_for(server);
        let socket_error =
            |e| CommandFailure::error(format!("cannot open the sockets for the test flows: {e}"));
        let flow_count = u32::from(self.config.tcp_flows) + u32::from(self.config.udp_flows);
        let start = Instant::now();
        // Spread the flows evenly over the send interval.
        let pacer_for = |flow_index: usize| {
            FlowPacer::new(
                start + self.config.send_interval * flow_index as u32 / flow_count,
                self.config.send_interval,
            )
        };
        for _ in 0..self.config.tcp_flows {
            let socket = tcp::bind_socket(bind_address).map_err(socket_error)?;
            let port = socket.local_addr().map_err(socket_error)?.port();
            let flow_index = self.register_flow(Protocol::Tcp, SocketAddr::new(local, port), server);
            self.tasks.spawn(tcp::run_flow(
                self.shared.clone(),
                flow_index,
                server,
                socket,
                pacer_for(flow_index),
            ));
        }
        for _ in 0..self.config.udp_flows {
            let socket = bind_udp_socket(bind_address).map_err(socket_error)?;
            socket.connect(server).await.map_err(socket_error)?;
            let port = socket.local_addr().map_err(socket_error)?.port();
            let flow_index = self.register_flow(Protocol::Udp, SocketAddr::new(local, port), server);
            self.tasks.spawn(udp::run_flow(self.shared.clone(), flow_index, socket, pacer_for(flow_index)));
        }
        if let Some(interval) = self.config.new_connection_interval {
            self.tasks.spawn(short::open_connections(self.shared.clone(), server, interval));
        }
        for port in &self.config.denied_ports {
            let target = SocketAddr::new(server.ip(), *port);
            self.tasks.spawn(denied::send_denied_datagrams(
                self.shared.clone(),
                target,
                bind_udp_socket(bind_address).map_err(socket_error)?,
            ));
            self.tasks.spawn(denied::attempt_denied_connections(self.shared.clone(), target));
        }
        self.tasks.spawn(pace::record_own_process_stalls(self.shared.clone()));
        Ok(())
    }

    fn register_flow(&self, protocol: Protocol, local: SocketAddr, server: SocketAddr) -> usize {
        let name = format!("{} {local} > {server}", protocol.into_str());
        let silence_threshold = MIN_FLOW_SILENCE_THRESHOLD.max(self.config.send_interval * 5);
        self.shared
            .with_stats(|stats, now| stats.add_flow(FlowStats::new(name, protocol, silence_threshold, now)))
    }

    pub fn config(&self) -> &ProbeConfig {
        &self.config
    }

    /// Returns the report. Counts cover the whole run. The longest gaps between replies cover the time from
    /// `since`, which is relative to the start of the probe.
    pub fn report(&self, since: Duration) -> ProbeReport {
        self.shared.with_stats(|stats, now| stats.report(now, since))
    }

    /// Returns messages about the flows that went silent, recovered, broke or received corrupted data since
    /// the last call with this `watcher`.
    pub fn poll_events(&self, watcher: &mut FlowWatcher) -> Vec<String> {
        self.shared.with_stats(|stats, now| watcher.poll_events(stats, now))
    }

    /// Stops sending, waits briefly for outstanding replies, and returns the final report.
    pub async fn finish(self) -> ProbeReport {
        self.shared.stopping.store(true, Relaxed);
        let stopped_at = Instant::now();
        while stopped_at.elapsed() < FINAL_REPLY_TIMEOUT
            && self.shared.with_stats(|stats, _| stats.chunks_in_flight()) > 0
        {
            sleep(Duration::from_millis(2)).await;
        }
        self.shared.with_stats(|stats, _| {
            stats.mark_in_flight_lost();
            // Report as of the moment that sending stopped, so that the silence after it is not a gap.
            stats.report(stopped_at - self.shared.started_at, Duration::ZERO)
        })
    }
}

impl ProbeClientShared {
    /// Calls `f` with the locked statistics and the time since the start.
    fn with_stats<T>(&self, f: impl FnOnce(&mut ProbeStats, Duration) -> T) -> T {
        let mut stats = lock(&self.stats);
        f(&mut stats, self.started_at.elapsed())
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    /// Builds a request. Successive requests ask about each denied port in turn, to learn whether the server
    /// listens on it.
    fn build_request(&self, flow: usize, seq: u64) -> ProbeRequest {
        let queried_denied_port = match self.denied_ports.len() as u64 {
            0 => 0,
            count => self.denied_ports[(seq % count) as usize],
        };
        ProbeRequest { client_id: self.client_id, flow_index: flow as u32, seq, queried_denied_port }
    }
}

/// The local address that is used to reach the server.
type LocalAddress = IpAddr;
