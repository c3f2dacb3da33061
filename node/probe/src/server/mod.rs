//! The probe server, which echoes requests and counts arrivals on the ports that the policy should deny.
//!
//! Resource use is bounded for any sender: connections are limited and buffer one chunk each, and a reply is
//! never larger than its request.

mod denied;
mod tcp;
mod udp;

use super::arrivals::DeniedPortArrivals;
use super::chunk::{CHUNK_BYTES, Chunk, ProbeReply, ProbeRequest};
use super::{bind_udp_socket, raise_open_file_limit};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tidegate_api::exit::CommandFailure;
use tidegate_api::{DeniedPortStats, ProbeServerStats, Version};
use tidegate_util::lock;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;

/// Maximum number of concurrent connections. Further ones are closed immediately.
pub(crate) const CONNECTIONS_MAX: usize = 3_000;
/// File descriptors needed in addition to one per connection.
const NON_CONNECTION_FILE_DESCRIPTORS: u64 = 256;
/// The listen backlog, which is large because a client opens many connections at once.
const LISTEN_BACKLOG: u32 = 4_096;
/// Delay after a failed accept or receive, most likely caused by a lack of file descriptors.
const SOCKET_ERROR_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A running server, which stops when dropped.
pub struct Server {
    shared: Arc<ProbeServerShared>,
    listen_address: SocketAddr,
    _tasks: JoinSet<()>,
}

/// State shared by all sockets of a server.
struct ProbeServerShared {
    started_at: Instant,
    started_unix_ms: u64,
    denied_port_arrivals: Mutex<DeniedPortArrivals>,
    open_connections: AtomicU64,
    refused_connections: AtomicU64,
    echoed_tcp_chunks: AtomicU64,
    echoed_datagrams: AtomicU64,
    invalid_requests: AtomicU64,
}

impl Server {
    /// Listens on TCP and UDP at `listen_address`, and on `denied_ports` at the same address.
    pub fn start(listen_address: SocketAddr, denied_ports: &[u16]) -> Result<Server, CommandFailure> {
        if denied_ports.contains(&listen_address.port()) {
            return Err(CommandFailure::usage_error(format!(
                "`--listen` and `--denied` both use port {}\n  \
                 help: give `--denied` a different port, one that the firewall should block",
                listen_address.port()
            )));
        }
        raise_open_file_limit(CONNECTIONS_MAX as u64 + NON_CONNECTION_FILE_DESCRIPTORS)?;
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let shared = Arc::new(ProbeServerShared {
            started_at: Instant::now(),
            started_unix_ms: since_epoch.as_millis() as u64,
            denied_port_arrivals: Mutex::new(DeniedPortArrivals::new(denied_ports)),
            open_connections: AtomicU64::new(0),
            refused_connections: AtomicU64::new(0),
            echoed_tcp_chunks: AtomicU64::new(0),
            echoed_datagrams: AtomicU64::new(0),
            invalid_requests: AtomicU64::new(0),
        });
        let mut tasks = JoinSet::new();
        let tcp = listen_tcp(listen_address).map_err(|e| listen_error("TCP", listen_address, &e))?;
        // With port 0, UDP uses the port that the kernel chose for TCP.
        let listen_address = tcp.local_addr().unwrap_or(listen_address);
        let udp =
            udp::UdpEchoSocket::open(listen_address).map_err(|e| listen_error("UDP", listen_address, &e))?;
        tasks.spawn(tcp::serve(tcp, shared.clone()));
        tasks.spawn(udp.serve(shared.clone()));
        for port in denied_ports {
            let address = SocketAddr::new(listen_address.ip(), *port);
            let tcp = listen_tcp(address).map_err(|e| listen_error("TCP", address, &e))?;
            let udp = bind_udp_socket(address).map_err(|e| listen_error("UDP", address, &e))?;
            tasks.spawn(denied::count_denied_port_connections(tcp, *port, shared.clone()));
            tasks.spawn(denied::record_denied_datagrams(udp, *port, shared.clone()));
        }
        Ok(Server { shared, listen_address, _tasks: tasks })
    }

    #[cfg(test)]
    pub(super) fn address(&self) -> SocketAddr {
        self.listen_address
    }

    /// Returns the number of open connections and the counters since startup.
    pub fn current_stats(&self) -> ProbeServerStats {
        let denied = self
            .shared
            .lock_denied_arrivals()
            .arrival_counts_by_port()
            .map(|(port, seen)| DeniedPortStats { port, datagrams_and_connections: seen })
            .collect();
        ProbeServerStats {
            version: Version::current().version,
            listen_address: self.listen_address.to_string(),
            open_connections: self.shared.open_connections.load(Relaxed),
            refused_connections: self.shared.refused_connections.load(Relaxed),
            echoed_tcp_chunks: self.shared.echoed_tcp_chunks.load(Relaxed),
            echoed_udp_datagrams: self.shared.echoed_datagrams.load(Relaxed),
            ignored_messages: self.shared.invalid_requests.load(Relaxed),
            denied_ports: denied,
        }
    }
}

impl ProbeServerShared {
    /// Converts a request to its reply in place. Returns false, and counts an invalid request, if the chunk
    /// is not a request.
    fn convert_to_reply(&self, chunk: &mut Chunk) -> bool {
        let Some(request) = ProbeRequest::decode(chunk) else {
            self.invalid_requests.fetch_add(1, Relaxed);
            return false;
        };
        let arrivals = self.lock_denied_arrivals();
        let (denied_port_arrival_count, listens_on_queried_port) = (
            arrivals.count_for_client(request.client_id),
            arrivals.is_listening_on(request.queried_denied_port),
        );
        ProbeReply {
            server_started_unix_ms: self.started_unix_ms,
            denied_port_arrival_count,
            listens_on_queried_port,
        }
        .write_into(chunk);
        true
    }

    fn lock_denied_arrivals(&self) -> MutexGuard<'_, DeniedPortArrivals> {
        lock(&self.denied_port_arrivals)
    }

    fn record_denied_port_arrival(&self, port: u16, bytes: &[u8]) {
        let client_id =
            bytes.get(..CHUNK_BYTES).and_then(ProbeRequest::decode).map(|request| request.client_id);
        self.lock_denied_arrivals().record_arrival(port, client_id, self.started_at.elapsed());
    }
}

fn listen_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

fn listen_error(protocol: &str, address: SocketAddr, error: &io::Error) -> CommandFailure {
    let help = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another program is using this port; stop that program, or use another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            "set `--listen` to an address of this host, or to 0.0.0.0 for all addresses"
        }
        io::ErrorKind::PermissionDenied => "ports below 1024 require root or CAP_NET_BIND_SERVICE",
        _ => "set `--listen` to another address",
    };
    CommandFailure::error(format!("cannot listen on {protocol} {address}: {error}\n  help: {help}"))
}
