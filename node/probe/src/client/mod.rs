//! The client: opens the flows once the server answers, keeps them busy, and tells of them.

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

/// Without an answer for this time a flow is silent, or for five of its chunks if that is longer.
const SILENT_AFTER: Duration = Duration::from_millis(250);
/// How long the last answers are waited for at the end: what does not come by then is lost.
const END_MAX: Duration = Duration::from_secs(3);
/// Files beside those of flows.
const FILES_MORE: u64 = 256;

/// A server as the operator names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerName {
    /// A name or an address.
    pub host: String,
    /// Its port.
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

/// What to send, and where to.
#[derive(Clone, Debug)]
pub struct ProbePlan {
    /// Who answers.
    pub server: ServerName,
    /// TCP connections.
    pub tcp: u16,
    /// Flows of datagrams.
    pub udp: u16,
    /// From one chunk of a flow to the next.
    pub every: Duration,
    /// Ports that the policy must deny.
    pub denied: Vec<u16>,
    /// Where the report is served.
    pub report: Option<SocketAddr>,
}

/// A running client. Dropping it ends it.
pub struct ProbeClient {
    plan: ProbePlan,
    shared: Arc<ProbeClientShared>,
    work: JoinSet<()>,
}

/// What all flows share.
struct ProbeClientShared {
    began: Instant,
    /// Tells this client's chunks from others'.
    run: u64,
    denied: Vec<u16>,
    book: Mutex<ProbeBook>,
    /// Nothing more is sent.
    ending: AtomicBool,
}

impl ProbeClient {
    /// Serves the report from now on. Flows come with [`ProbeClient::begin`].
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

    /// Waits until the server answers, however long that takes, and opens the flows. `waiting` is told once why it has to
    /// wait.
    pub async fn begin(&mut self, waiting: impl FnOnce(String)) -> Result<(), VerbFailure> {
        let (server, local) = greet::greet(&self.plan, &self.shared, waiting).await;
        let any = any_like(server);
        let cannot = |e| VerbFailure::error(format!("cannot open the sockets for the test flows: {e}"));
        let flows = u32::from(self.plan.tcp) + u32::from(self.plan.udp);
        let start = Instant::now();
        // Not all at the same moment.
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

    /// Where the report is served.
    pub fn plan(&self) -> &ProbePlan {
        &self.plan
    }

    /// Counts since the beginning, and gaps since then.
    pub fn report(&self, since: Duration) -> ProbeReport {
        self.shared.with(|book, now| book.report(now, since))
    }

    /// What has happened since the last look.
    pub fn look(&self, watch: &mut BookWatch) -> Vec<String> {
        self.shared.with(|book, now| watch.look(book, now))
    }

    /// Stops sending, and waits a moment for what is on its way.
    pub async fn end(self) -> ProbeReport {
        self.shared.ending.store(true, Relaxed);
        let end = Instant::now();
        while end.elapsed() < END_MAX && self.shared.with(|book, _| book.missing()) > 0 {
            sleep(Duration::from_millis(2)).await;
        }
        self.shared.with(|book, _| {
            book.end();
            // That nothing comes now is no gap.
            book.report(end - self.shared.began, Duration::ZERO)
        })
    }
}

impl ProbeClientShared {
    /// The book, and the time since the beginning.
    fn with<T>(&self, work: impl FnOnce(&mut ProbeBook, Duration) -> T) -> T {
        let mut book = lock(&self.book);
        work(&mut book, self.began.elapsed())
    }

    fn is_ending(&self) -> bool {
        self.ending.load(Relaxed)
    }

    /// Chunk `number` of a flow. Each asks about another one of the denied ports.
    fn ask(&self, flow: usize, number: u64) -> ProbeAsk {
        let port = match self.denied.len() as u64 {
            0 => 0,
            count => self.denied[(number % count) as usize],
        };
        ProbeAsk { run: self.run, flow: flow as u32, number, port }
    }
}

/// The address of this host from which a server is reached.
type Local = IpAddr;
