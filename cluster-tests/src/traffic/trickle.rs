//! Nearly idle UDP flows. The server sends an occasional datagram in the direction in which the policy denies
//! new sessions, so datagrams arrive only while the session exists.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::{TrafficThreads, wildcard_address};
use crate::LabError;
use crate::sys::Netns;

/// Timeout for establishing all flows.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Parameters of one flow from a client port to a server port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrickleFlowSpec {
    pub client_port: u16,
    /// The server's port, which several flows may share.
    pub server_port: u16,
    /// Interval between datagrams.
    pub interval: Duration,
    /// Delay before the first datagram.
    pub initial_delay: Duration,
}

/// A set of running flows. Dropping it stops them.
#[derive(Debug)]
pub struct TrickleFlows {
    flows: Vec<TrickleFlowSpec>,
    counters: Arc<Vec<FlowCounters>>,
    threads: TrafficThreads,
}

/// Counters of one flow. Datagrams are numbered from 1.
#[derive(Debug, Default)]
struct FlowCounters {
    sent: AtomicU64,
    highest_received: AtomicU64,
    received: AtomicU64,
}

impl TrickleFlows {
    /// Opens the flows from the client, and returns once each has received a reply. After that, only the
    /// server sends.
    pub fn open(
        client: &Netns,
        server: &Netns,
        server_ip: IpAddr,
        flows: Vec<TrickleFlowSpec>,
    ) -> Result<TrickleFlows, LabError> {
        let counters: Arc<Vec<FlowCounters>> =
            Arc::new(flows.iter().map(|_| FlowCounters::default()).collect());
        raise_open_file_limit(flows.len() as u64 + 500)?;
        let mut threads = TrafficThreads::default();
        let mut ports: Vec<_> = flows.iter().map(|flow| flow.server_port).collect();
        ports.sort_unstable();
        ports.dedup();
        let bind = |netns: &Netns, ports: Vec<u16>| -> Result<Vec<UdpSocket>, LabError> {
            let sockets = netns.run(|| {
                ports.iter().map(|port| bind_socket(server_ip, *port)).collect::<io::Result<Vec<_>>>()
            })?;
            sockets.map_err(|error| LabError::system(format!("bind in {}", netns.name()), error))
        };
        let servers = bind(server, ports.clone())?;
        let clients = bind(client, flows.iter().map(|flow| flow.client_port).collect())?;
        let client_ip = open_all(&clients, &servers, &ports, server_ip, &flows)?;
        let (sender_counters, specs) = (counters.clone(), flows.clone());
        let sender = move |(), stop: &AtomicBool| {
            let socket_index =
                |flow: &TrickleFlowSpec| ports.binary_search(&flow.server_port).unwrap_or_default();
            let first_send = |(number, flow): (usize, &TrickleFlowSpec)| {
                Reverse((Instant::now() + flow.initial_delay, number))
            };
            let mut due: BinaryHeap<_> = specs.iter().enumerate().map(first_send).collect();
            while !stop.load(Ordering::Relaxed) {
                let Some(Reverse((at, number))) = due.peek().copied() else { return };
                let wait = at.saturating_duration_since(Instant::now());
                if !wait.is_zero() {
                    std::thread::sleep(wait.min(Duration::from_millis(50)));
                    continue;
                }
                due.pop();
                let flow = &specs[number];
                due.push(Reverse((at + flow.interval, number)));
                let count = sender_counters[number].sent.fetch_add(1, Ordering::SeqCst) + 1;
                let peer = SocketAddr::new(client_ip, flow.client_port);
                // The receiver counts a datagram that could not be sent as missing.
                let _ = servers[socket_index(flow)].send_to(&count.to_be_bytes(), peer);
            }
        };
        threads.spawn(server, || Ok(()), sender)?;
        let receiver_counters = counters.clone();
        threads.spawn(client, || Ok(()), move |(), stop| receive_loop(&clients, &receiver_counters, stop))?;
        Ok(TrickleFlows { flows, counters, threads })
    }

    pub fn flows(&self) -> &[TrickleFlowSpec] {
        &self.flows
    }

    /// Returns the total number of datagrams that are missing although a later datagram of the same flow has
    /// arrived.
    pub fn missing_count(&self) -> u64 {
        let missing_in_flow = |flow: &FlowCounters| {
            let received = flow.received.load(Ordering::SeqCst);
            flow.highest_received.load(Ordering::SeqCst).saturating_sub(received)
        };
        self.counters.iter().map(missing_in_flow).sum()
    }

    /// Returns the lowest number of datagrams sent on any flow.
    pub fn min_sent_per_flow(&self) -> u64 {
        self.counters.iter().map(|flow| flow.sent.load(Ordering::SeqCst)).min().unwrap_or_default()
    }

    /// Waits until every flow delivers a datagram sent after this call. Returns the flows that have not done
    /// so by the timeout.
    pub fn find_dead_flows(&self, timeout: Duration) -> Vec<TrickleFlowSpec> {
        let sent_before: Vec<_> = self.counters.iter().map(|flow| flow.sent.load(Ordering::SeqCst)).collect();
        let start = Instant::now();
        loop {
            let is_dead = |number: &usize| {
                self.counters[*number].highest_received.load(Ordering::SeqCst) <= sent_before[*number]
            };
            let dead: Vec<_> =
                (0..sent_before.len()).filter(is_dead).map(|number| self.flows[number]).collect();
            if dead.is_empty() || start.elapsed() >= timeout {
                return dead;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Stops sending, which leaves the sessions idle, and returns the flows.
    pub fn stop(self) -> Vec<TrickleFlowSpec> {
        drop(self.threads);
        self.flows
    }
}

/// Raises the soft limit on open files to `count`, or as far as the hard limit allows.
fn raise_open_file_limit(count: u64) -> Result<(), LabError> {
    let limit = Resource::RLIMIT_NOFILE;
    let (soft, hard) =
        getrlimit(limit).map_err(|errno| LabError::system("ask for the limit of files", errno))?;
    if soft >= count {
        return Ok(());
    }
    setrlimit(limit, count.min(hard), hard)
        .map_err(|errno| LabError::system("raise the limit of files", errno))
}

fn bind_socket(same_family_as: IpAddr, port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(wildcard_address(same_family_as, port))?;
    super::enlarge_receive_buffer(&socket)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Opens each flow from the client and waits for a reply from the server. Returns the client's address as the
/// server sees it.
fn open_all(
    clients: &[UdpSocket],
    servers: &[UdpSocket],
    ports: &[u16],
    server_ip: IpAddr,
    flows: &[TrickleFlowSpec],
) -> Result<IpAddr, LabError> {
    let start = Instant::now();
    let mut unanswered: Vec<_> = (0..flows.len()).collect();
    let mut client_ip = None;
    let mut buffer = [0; 64];
    while !unanswered.is_empty() {
        for number in &unanswered {
            // A lost datagram is sent again in the next iteration.
            let _ = clients[*number].send_to(b"open", SocketAddr::new(server_ip, flows[*number].server_port));
        }
        for _ in 0..100 {
            std::thread::sleep(Duration::from_millis(5));
            for (server, _) in servers.iter().zip(ports) {
                while let Ok((length, peer)) = server.recv_from(&mut buffer) {
                    client_ip = Some(peer.ip());
                    let _ = server.send_to(&buffer[..length], peer);
                }
            }
            unanswered.retain(|number| clients[*number].recv(&mut buffer).is_err());
            if unanswered.is_empty() {
                break;
            }
        }
        if start.elapsed() > OPEN_TIMEOUT {
            return Err(LabError::CheckFailed(format!(
                "{} of {} flows were not answered",
                unanswered.len(),
                flows.len()
            )));
        }
    }
    // Drain the replies to retransmitted datagrams.
    std::thread::sleep(Duration::from_millis(100));
    for client in clients {
        while client.recv(&mut buffer).is_ok() {}
    }
    // Flows that opened early have been idle since. Refresh all sessions, so that each starts with its full
    // timeout.
    for (client, flow) in clients.iter().zip(flows) {
        let _ = client.send_to(b"open", SocketAddr::new(server_ip, flow.server_port));
    }
    client_ip.ok_or_else(|| LabError::CheckFailed("there are no flows".to_owned()))
}

fn receive_loop(clients: &[UdpSocket], counters: &[FlowCounters], stop: &AtomicBool) {
    let mut buffer = [0; 64];
    while !stop.load(Ordering::Relaxed) {
        let mut poll_fds: Vec<_> =
            clients.iter().map(|client| PollFd::new(client.as_fd(), PollFlags::POLLIN)).collect();
        let _ = poll(&mut poll_fds, PollTimeout::from(50u8));
        let flows = clients.iter().zip(counters).zip(&poll_fds);
        for ((client, count), _) in flows.filter(|(_, poll_fd)| poll_fd.any().unwrap_or(true)) {
            while let Ok(length) = client.recv(&mut buffer) {
                if length == 8
                    && let Some(number) = buffer.first_chunk::<8>()
                {
                    count.highest_received.fetch_max(u64::from_be_bytes(*number), Ordering::SeqCst);
                    count.received.fetch_add(1, Ordering::SeqCst);
                }
            }
        }
    }
}
