//! The probe server, which echoes requests and counts arrivals on the ports that the policy should deny.
//!
//! Resource use is bounded for any sender: connections are limited and buffer one chunk each, and a reply is
//! never larger than its request.

mod denied;
mod tcp;
mod udp;

use super::arrivals::Arrivals;
use super::chunk::{CHUNK_BYTES, Chunk, ProbeAnswer, ProbeAsk};
use super::{allow_files, udp_socket};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tidegate_api::exit::VerbFailure;
use tidegate_api::lock;
use tidegate_api::{ProbeDenied, ProbeServer, Version};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;

/// Maximum number of concurrent connections. Further ones are closed immediately.
pub(crate) const CONNECTIONS_MAX: usize = 3_000;
/// File descriptors needed in addition to one per connection.
const FILES_MORE: u64 = 256;
/// The listen backlog, which is large because a client opens many connections at once.
const BACKLOG: u32 = 4_096;
/// Delay after a failed accept or receive, most likely caused by a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// A running server, which stops when dropped.
pub struct Server {
    shared: Arc<ProbeServerShared>,
    listen: SocketAddr,
    _work: JoinSet<()>,
}

/// State shared by all sockets of a server.
struct ProbeServerShared {
    began: Instant,
    began_ms: u64,
    arrivals: Mutex<Arrivals>,
    connections: AtomicU64,
    refused: AtomicU64,
    chunks: AtomicU64,
    datagrams: AtomicU64,
    ignored: AtomicU64,
}

impl Server {
    /// Listens on TCP and UDP at `listen`, and on the `denied` ports of the same address.
    pub fn start(listen: SocketAddr, denied: &[u16]) -> Result<Server, VerbFailure> {
        if denied.contains(&listen.port()) {
            return Err(VerbFailure::usage(format!(
                "`--listen` and `--denied` both use port {}\n  \
                 help: give `--denied` a different port, one that the firewall should block",
                listen.port()
            )));
        }
        allow_files(CONNECTIONS_MAX as u64 + FILES_MORE)?;
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let shared = Arc::new(ProbeServerShared {
            began: Instant::now(),
            began_ms: began.as_millis() as u64,
            arrivals: Mutex::new(Arrivals::at(denied)),
            connections: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            chunks: AtomicU64::new(0),
            datagrams: AtomicU64::new(0),
            ignored: AtomicU64::new(0),
        });
        let mut work = JoinSet::new();
        let tcp = listen_tcp(listen).map_err(|e| cannot("TCP", listen, &e))?;
        // With port 0, UDP uses the port that the kernel chose for TCP.
        let listen = tcp.local_addr().unwrap_or(listen);
        let udp = udp::UdpEchoSocket::open(listen).map_err(|e| cannot("UDP", listen, &e))?;
        work.spawn(tcp::serve(tcp, shared.clone()));
        work.spawn(udp.serve(shared.clone()));
        for port in denied {
            let address = SocketAddr::new(listen.ip(), *port);
            let tcp = listen_tcp(address).map_err(|e| cannot("TCP", address, &e))?;
            let udp = udp_socket(address).map_err(|e| cannot("UDP", address, &e))?;
            work.spawn(denied::count_connections(tcp, *port, shared.clone()));
            work.spawn(denied::count_datagrams(udp, *port, shared.clone()));
        }
        Ok(Server { shared, listen, _work: work })
    }

    #[cfg(test)]
    pub(super) fn address(&self) -> SocketAddr {
        self.listen
    }

    /// Returns the number of open connections and the counters since startup.
    pub fn report(&self) -> ProbeServer {
        let denied = self.shared.arrivals().ports().map(|(port, seen)| ProbeDenied { port, seen }).collect();
        ProbeServer {
            version: Version::current().version,
            listen: self.listen.to_string(),
            connections: self.shared.connections.load(Relaxed),
            refused_connections: self.shared.refused.load(Relaxed),
            chunks: self.shared.chunks.load(Relaxed),
            datagrams: self.shared.datagrams.load(Relaxed),
            ignored: self.shared.ignored.load(Relaxed),
            denied,
        }
    }
}

impl ProbeServerShared {
    /// Converts a request to its reply in place. Returns false, and counts it as ignored, if it is not a
    /// valid request.
    fn answer(&self, chunk: &mut Chunk) -> bool {
        let Some(ask) = ProbeAsk::decode(chunk) else {
            self.ignored.fetch_add(1, Relaxed);
            return false;
        };
        let arrivals = self.arrivals();
        let (denied_seen, listens) = (arrivals.seen(ask.run), arrivals.listens(ask.port));
        ProbeAnswer { began_ms: self.began_ms, denied_seen, listens }.write(chunk);
        true
    }

    fn arrivals(&self) -> MutexGuard<'_, Arrivals> {
        lock(&self.arrivals)
    }

    /// Records an arrival on a denied port.
    fn arrive(&self, port: u16, bytes: &[u8]) {
        let run = bytes.get(..CHUNK_BYTES).and_then(ProbeAsk::decode).map(|ask| ask.run);
        self.arrivals().arrive(port, run, self.began.elapsed());
    }
}

fn listen_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn cannot(protocol: &str, address: SocketAddr, error: &io::Error) -> VerbFailure {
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
    VerbFailure::error(format!("cannot listen on {protocol} {address}: {error}\n  help: {help}"))
}
