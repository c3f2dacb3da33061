//! The probe client, which opens the flows once the server answers, sends traffic on them and reports the
//! results.

mod denied;
mod greet;
mod pace;
mod serve;
mod tcp;
mod udp;

use super::book::ProbeBook;
use super::chunk::ProbeAsk;
use super::flow::{FlowBook, Protocol};
use super::watch::BookWatch;
use super::{allow_files, any_like, udp_socket};
use pace::FlowPace;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::ProbeReport;
use tidegate_api::exit::VerbFailure;
use tidegate_api::lock;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// A flow counts as silent after this long without a reply, or after five send intervals if that is longer.
const SILENT_AFTER: Duration = Duration::from_millis(250);
/// Maximum wait for outstanding replies at the end of the run. UDP datagrams that are still unanswered then
/// count as lost.
const END_MAX: Duration = Duration::from_secs(3);
/// File descriptors needed in addition to one per flow.
const FILES_MORE: u64 = 256;

/// A server address as given by the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerName {
    /// A host name or an IP address.
    pub host: String,
    pub port: u16,
}

impl std::fmt::Display for ServerName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// The configuration of a probe run.
#[derive(Clone, Debug)]
pub struct ProbePlan {
    pub server: ServerName,
    /// Number of TCP connections.
    pub tcp: u16,
    /// Number of UDP flows.
    pub udp: u16,
    /// Interval between the chunks of a flow.
    pub every: Duration,
    /// Ports of the probe server that the firewall's policy should deny.
    pub denied: Vec<u16>,
    /// The address on which to serve the report over HTTP.
    pub report: Option<SocketAddr>,
}

/// A running client, which stops when dropped.
pub struct ProbeClient {
    plan: ProbePlan,
    shared: Arc<ProbeClientShared>,
    work: JoinSet<()>,
}

/// State shared by all flows.
struct ProbeClientShared {
    began: Instant,
    /// The random id that distinguishes this client's chunks.
    run: u64,
    denied: Vec<u16>,
    book: Mutex<ProbeBook>,
    /// Set when the client stops sending.
    ending: AtomicBool,
}

impl ProbeClient {
    /// Creates the client and starts serving the report. [`ProbeClient::begin`] starts the flows.
    pub async fn start(plan: ProbePlan) -> Result<ProbeClient, VerbFailure> {
        allow_files(u64::from(plan.tcp) + u64::from(plan.udp) + FILES_MORE)?;
        let shared = Arc::new(ProbeClientShared {
            began: Instant::now(),
            run: rand::random(),
            denied: plan.denied.clone(),
            book: Mutex::new(ProbeBook::new(plan.server.to_string(), plan.every, &plan.denied)),
            ending: AtomicBool::new(false),
        });
        let mut work = JoinSet::new();
        if let Some(address) = plan.report {
            work.spawn(serve::listen(address, shared.clone()).await?);
        }
        Ok(ProbeClient { plan, shared, work })
    }

    /// Waits indefinitely for the server to answer, then opens the flows. Calls `waiting` at most once, with
    /// the reason for the wait.
    pub async fn begin(&mut self, waiting: impl FnOnce(String)) -> Result<(), VerbFailure> {
        let (server, local) = greet::greet(&self.plan, &self.shared, waiting).await;
        let any = any_like(server);
        let cannot = |e| VerbFailure::error(format!("cannot open the sockets for the test flows: {e}"));
        let flows = u32::from(self.plan.tcp) + u32::from(self.plan.udp);
        let start = Instant::now();
        // Spread the flows evenly over the send interval.
        let pace =
            |number: usize| FlowPace::new(start + self.plan.every * number as u32 / flows, self.plan.every);
        for _ in 0..self.plan.tcp {
            let socket = tcp::socket(any).map_err(cannot)?;
            let port = socket.local_addr().map_err(cannot)?.port();
            let number = self.open(Protocol::Tcp, SocketAddr::new(local, port), server);
            self.work.spawn(tcp::run(self.shared.clone(), number, server, socket, pace(number)));
        }
        for _ in 0..self.plan.udp {
            let socket = udp_socket(any).map_err(cannot)?;
            socket.connect(server).await.map_err(cannot)?;
            let port = socket.local_addr().map_err(cannot)?.port();
            let number = self.open(Protocol::Udp, SocketAddr::new(local, port), server);
            self.work.spawn(udp::run(self.shared.clone(), number, socket, pace(number)));
        }
        for port in &self.plan.denied {
            let target = SocketAddr::new(server.ip(), *port);
            self.work.spawn(denied::try_datagrams(
                self.shared.clone(),
                target,
                udp_socket(any).map_err(cannot)?,
            ));
            self.work.spawn(denied::try_connections(self.shared.clone(), target));
        }
        self.work.spawn(pace::note_pauses(self.shared.clone()));
        Ok(())
    }

    fn open(&self, protocol: Protocol, local: SocketAddr, server: SocketAddr) -> usize {
        let name = format!("{} {local} > {server}", protocol.name());
        let silent_after = SILENT_AFTER.max(self.plan.every * 5);
        self.shared.with(|book, now| book.open(FlowBook::new(name, protocol, silent_after, now)))
    }

    pub fn plan(&self) -> &ProbePlan {
        &self.plan
    }

    /// Returns the report. Counts cover the whole run. The longest gaps between replies cover the time from
    /// `since`, which is relative to the start of the probe.
    pub fn report(&self, since: Duration) -> ProbeReport {
        self.shared.with(|book, now| book.report(now, since))
    }

    /// Returns messages about the flows that went silent, recovered, broke or received corrupted data since
    /// the last call with this `watch`.
    pub fn look(&self, watch: &mut BookWatch) -> Vec<String> {
        self.shared.with(|book, now| watch.look(book, now))
    }

    /// Stops sending, waits briefly for outstanding replies, and returns the final report.
    pub async fn end(self) -> ProbeReport {
        self.shared.ending.store(true, Relaxed);
        let end = Instant::now();
        while end.elapsed() < END_MAX && self.shared.with(|book, _| book.missing()) > 0 {
            sleep(Duration::from_millis(2)).await;
        }
        self.shared.with(|book, _| {
            book.end();
            // Report as of the moment that sending stopped, so that the silence after it is not a gap.
            book.report(end - self.shared.began, Duration::ZERO)
        })
    }
}

impl ProbeClientShared {
    /// Calls `work` with the locked statistics and the time since the start.
    fn with<T>(&self, work: impl FnOnce(&mut ProbeBook, Duration) -> T) -> T {
        let mut book = lock(&self.book);
        work(&mut book, self.began.elapsed())
    }

    fn is_ending(&self) -> bool {
        self.ending.load(Relaxed)
    }

    /// Builds a request. Successive requests ask about each denied port in turn, to learn whether the server
    /// listens on it.
    fn ask(&self, flow: usize, number: u64) -> ProbeAsk {
        let port = match self.denied.len() as u64 {
            0 => 0,
            count => self.denied[(number % count) as usize],
        };
        ProbeAsk { run: self.run, flow: flow as u32, number, port }
    }
}

/// The local address that is used to reach the server.
type Local = IpAddr;
