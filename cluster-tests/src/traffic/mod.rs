//! Traffic generators and servers for a lab's hosts, built on ordinary kernel sockets.
//!
//! Each thread enters its host's namespace and stays there. Dropping a handle stops its threads.

mod churn;
mod flood;
mod ftp;
mod http;
mod numbered;
mod pulse;
mod short;
mod streams;
mod tcp;
mod trickle;
mod udp;
mod watch;
mod wire;

pub use churn::{Churn, ChurnReport, churn, paced_churn, snmp_value};
pub use flood::Flood;
pub use ftp::FtpServer;
pub use http::{HttpServer, fetch, make_file};
pub use numbered::NumberedFlow;
pub use pulse::Pulse;
pub use short::ShortConnections;
pub use streams::Streams;
pub use tcp::{TcpEcho, connect, exchange};
pub use trickle::{Trickle, TrickleFlow};
pub use udp::{UdpEcho, udp_flows};
pub use watch::{AddressReset, AddressTurn, AddressWatch, MacBytes};
pub use wire::RawWire;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

use crate::LabError;
use crate::sys::Netns;

/// The address that a client sends to and the address that the server listens on. They differ with
/// destination NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Destination {
    /// The address that the client sends to.
    pub named: SocketAddr,
    /// The address that the server listens on.
    pub server: SocketAddr,
}

impl From<SocketAddr> for Destination {
    fn from(address: SocketAddr) -> Destination {
        Destination { named: address, server: address }
    }
}

/// Returns the wildcard address of the same family as `like`, with `port`.
pub fn wildcard(like: IpAddr, port: u16) -> SocketAddr {
    match like {
        IpAddr::V4(_) => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port),
        IpAddr::V6(_) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port),
    }
}

/// Creates a non-blocking TCP listener.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(4096)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// A set of threads in network namespaces, stopped and joined on drop. Each thread checks the stop flag at
/// least every 100 ms.
#[derive(Debug, Default)]
struct Crew {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Crew {
    /// Spawns a thread in `netns` that runs `setup` and then `work`. Waits for `setup` and returns its error,
    /// if any.
    fn hire<T: 'static>(
        &mut self,
        netns: &Netns,
        setup: impl FnOnce() -> io::Result<T> + Send + 'static,
        work: impl FnOnce(T, &AtomicBool) + Send + 'static,
    ) -> Result<(), LabError> {
        let (netns, stop) = (netns.clone(), self.stop.clone());
        let (ready, is_ready) = std::sync::mpsc::sync_channel(1);
        self.threads.push(std::thread::spawn(move || {
            let made = netns.enter().and_then(|()| {
                setup().map_err(|error| LabError::system(format!("in {}", netns.name()), error))
            });
            match made {
                Ok(made) => {
                    // The caller waits for exactly one message.
                    let _ = ready.send(Ok(()));
                    work(made, &stop);
                }
                Err(error) => {
                    let _ = ready.send(Err(error));
                }
            }
        }));
        is_ready.recv().unwrap_or_else(|_| Err(LabError::Check("a traffic thread ended at once".into())))
    }

    /// Listens in `netns` and runs `answer` on a new thread for each connection.
    fn serve(
        netns: &Netns,
        address: SocketAddr,
        answer: impl Fn(TcpStream, &AtomicBool) + Send + Sync + 'static,
    ) -> Result<Crew, LabError> {
        let mut crew = Crew::default();
        let answer = move |listener: TcpListener, stop: &AtomicBool| {
            std::thread::scope(|scope| {
                while !stop.load(Ordering::Relaxed) {
                    match listener.accept() {
                        Ok((stream, _)) => drop(scope.spawn(|| answer(stream, stop))),
                        Err(_) => std::thread::sleep(Duration::from_millis(5)),
                    }
                }
            });
        };
        crew.hire(netns, move || listen(address), answer)?;
        Ok(crew)
    }
}

impl Drop for Crew {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            // A panic has already been printed to standard error, and the check that depends on the thread
            // will fail.
            let _ = thread.join();
        }
    }
}
