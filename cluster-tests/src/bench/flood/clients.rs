//! The legitimate users during a flood: real TCP connections to an echo server, each with a deadline.
//!
//! The clients and the server run on the generator's CPU, so that they do not compete with the forwarder.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use socket2::{Domain, Protocol, Socket, Type};

use crate::LabError;
use crate::bench::BenchScale;
use crate::bench::testbed::GENERATOR_CPU;
use crate::lab::Lab;
use crate::sys::{StopFlag, pin_to_cpu};
use crate::traffic::TcpEcho;

/// A connection succeeds if it receives its echo within this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between the starts of two connections.
const CONNECTION_INTERVAL: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the number of connections per measurement.
pub(super) fn connection_count(scale: &BenchScale) -> usize {
    if scale.is_full_run { 100 } else { 20 }
}

/// Starts an echo server on the lab's server.
pub(super) fn start_echo_server(lab: &Lab, address: SocketAddr) -> Result<TcpEcho, LabError> {
    // The server's threads inherit the CPU affinity of the thread that starts them.
    lab.server().run(|| pin_to_cpu(GENERATOR_CPU).and_then(|()| TcpEcho::start(&lab.server(), address)))?
}

/// Opens one connection to `server` from each entry of `sources`, and returns the number that succeed. Stops
/// early when more than `max_failures` have failed.
pub(super) fn count_successful_connections(
    lab: &Lab,
    sources: &[Ipv4Addr],
    server: SocketAddr,
    max_failures: usize,
    stop: &StopFlag,
) -> Result<usize, LabError> {
    lab.client().run(|| -> Result<usize, LabError> {
        pin_to_cpu(GENERATOR_CPU)?;
        let start: Instant = Instant::now();
        let (mut opened, mut successes, mut failures): (usize, usize, usize) = (0, 0, 0);
        let mut pending: Vec<EchoConnection> = Vec::new();
        while successes + failures < sources.len() && failures <= max_failures {
            stop.sleep(POLL_INTERVAL)?;
            while opened < sources.len() && start.elapsed() >= CONNECTION_INTERVAL * opened as u32 {
                let source: Ipv4Addr = sources[opened];
                let connection: EchoConnection = EchoConnection::open(source, server)
                    .map_err(|error| LabError::system(format!("connect from {source} to {server}"), error))?;
                pending.push(connection);
                opened += 1;
            }
            pending.retain_mut(|connection| {
                match connection.try_echo() {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                    Err(_) => failures += 1,
                    Ok(()) => successes += 1,
                }
                false
            });
        }
        Ok(successes)
    })?
}

/// A non-blocking connection that sends one byte and waits for its echo. The handshake alone would prove too
/// little, because a SYN proxy completes it without the server.
struct EchoConnection {
    stream: TcpStream,
    deadline: Instant,
    has_sent: bool,
}

impl EchoConnection {
    fn open(source: Ipv4Addr, server: SocketAddr) -> io::Result<EchoConnection> {
        let deadline: Instant = Instant::now() + CONNECTION_TIMEOUT;
        let socket: Socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        socket.bind(&SocketAddr::new(source.into(), 0).into())?;
        match socket.connect(&server.into()) {
            Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
            _ => Ok(EchoConnection { stream: socket.into(), deadline, has_sent: false }),
        }
    }

    /// Returns `Ok` once the echo has arrived, and `WouldBlock` while it can still arrive in time.
    fn try_echo(&mut self) -> io::Result<()> {
        if Instant::now() >= self.deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if !self.has_sent {
            self.stream.write_all(&[0])?;
            self.has_sent = true;
        }
        self.stream.read_exact(&mut [0])
    }
}
