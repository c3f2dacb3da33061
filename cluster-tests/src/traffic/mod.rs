//! Traffic generators and servers for a lab's hosts, built on ordinary kernel sockets.
//!
//! Each thread enters its host's namespace and stays there. Dropping a handle stops its threads.

mod address_monitor;
mod churn;
mod duplex;
mod flood;
mod ftp;
mod http;
mod new_flows;
mod numbered;
mod packet_socket;
mod short_connections;
mod streams;
mod tcp;
mod trickle;
mod udp;

pub use address_monitor::{AddressMonitor, ClaimPeriod, CountedClaims, MacBytes, ObservedReset};
pub use churn::{ChurnReport, ChurnSpec, run_churn, run_paced_churn, snmp_value};
pub use duplex::DuplexUdpFlow;
pub use flood::Flood;
pub use ftp::FtpServer;
pub use http::{HttpServer, fetch, write_random_file};
pub use new_flows::{NewFlows, Outage};
pub use numbered::NumberedFlow;
pub use packet_socket::PacketSocket;
pub use short_connections::ShortConnections;
pub use streams::EchoStreams;
pub use tcp::{TcpEcho, check_echo, connect};
pub use trickle::{TrickleFlowSpec, TrickleFlows};
pub use udp::{UdpEcho, probe_udp_flows};

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::poll::{PollFd, ppoll};
use socket2::{Domain, Protocol, Socket, Type};

use crate::LabError;
use crate::sys::Netns;

/// The address that a client sends to and the address that the server listens on. They differ with
/// destination NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Destination {
    /// The address that the client sends to.
    pub connect_address: SocketAddr,
    /// The address that the server listens on.
    pub listen_address: SocketAddr,
}

impl From<SocketAddr> for Destination {
    fn from(address: SocketAddr) -> Destination {
        Destination { connect_address: address, listen_address: address }
    }
}

/// Returns the wildcard address of the same family as `same_family_as`, with `port`.
pub fn wildcard_address(same_family_as: IpAddr, port: u16) -> SocketAddr {
    match same_family_as {
        IpAddr::V4(_) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port),
        IpAddr::V6(_) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port),
    }
}

/// Creates a non-blocking TCP listener.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    // A child that another thread has forked holds a closed listener open until it executes its program.
    let started_at = std::time::Instant::now();
    while let Err(error) = socket.bind(&address.into()) {
        if error.kind() != io::ErrorKind::AddrInUse || started_at.elapsed().as_secs() >= 2 {
            return Err(error);
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    socket.listen(4096)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Waits until a socket is ready or `timeout` has passed. `poll` would round the timeout down to milliseconds, and a
/// caller with a deadline would then spin for the remainder.
fn wait_for_sockets(sockets: &mut [PollFd<'_>], timeout: Duration) {
    // After an error, no socket is marked as ready.
    let _ = ppoll(sockets, Some(timeout.into()), None);
}

/// A set of threads in network namespaces, stopped and joined on drop. Each thread checks the stop flag at
/// least every 100 ms.
#[derive(Debug, Default)]
struct TrafficThreads {
    stop: Arc<AtomicBool>,
    handles: Vec<JoinHandle<()>>,
}

impl TrafficThreads {
    /// Spawns a thread in `netns` that runs `setup` and then `work`. Waits for `setup` and returns its error,
    /// if any.
    fn spawn<T: 'static>(
        &mut self,
        netns: &Netns,
        setup: impl FnOnce() -> io::Result<T> + Send + 'static,
        work: impl FnOnce(T, &AtomicBool) + Send + 'static,
    ) -> Result<(), LabError> {
        let (netns, stop) = (netns.clone(), self.stop.clone());
        let (ready_tx, ready_rx) = std::sync::mpsc::sync_channel(1);
        self.handles.push(std::thread::spawn(move || {
            let setup_result = netns.enter().and_then(|()| {
                setup().map_err(|error| LabError::system(format!("in {}", netns.name()), error))
            });
            match setup_result {
                Ok(resource) => {
                    // The caller waits for exactly one message.
                    let _ = ready_tx.send(Ok(()));
                    work(resource, &stop);
                }
                Err(error) => {
                    let _ = ready_tx.send(Err(error));
                }
            }
        }));
        ready_rx
            .recv()
            .unwrap_or_else(|_| Err(LabError::CheckFailed("a traffic thread ended at once".into())))
    }

    /// Listens in `netns` and runs `handler` on a new thread for each connection.
    fn serve(
        netns: &Netns,
        address: SocketAddr,
        handler: impl Fn(TcpStream, &AtomicBool) + Send + Sync + 'static,
    ) -> Result<TrafficThreads, LabError> {
        let mut threads = TrafficThreads::default();
        let accept_loop = move |listener: TcpListener, stop: &AtomicBool| {
            std::thread::scope(|scope| {
                while !stop.load(Ordering::Relaxed) {
                    match listener.accept() {
                        Ok((stream, _)) => drop(scope.spawn(|| handler(stream, stop))),
                        Err(_) => std::thread::sleep(Duration::from_millis(5)),
                    }
                }
            });
        };
        threads.spawn(netns, move || listen(address), accept_loop)?;
        Ok(threads)
    }
}

impl Drop for TrafficThreads {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        for thread in self.handles.drain(..) {
            // A panic has already been printed to standard error, and the check that depends on the thread
            // will fail.
            let _ = thread.join();
        }
    }
}

/// Lets a socket absorb bursts while its reader waits for a CPU. A frame that XDP has redirected counts as a whole
/// page, so the default buffer holds only about 50 of them.
pub fn enlarge_receive_buffer(socket: &impl std::os::fd::AsFd) -> nix::Result<()> {
    nix::sys::socket::setsockopt(socket, nix::sys::socket::sockopt::RcvBufForce, &(16 << 20))
}
