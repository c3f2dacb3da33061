//! Helpers for long-lived TCP connections: a thread-per-connection echo server, and client functions.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::TrafficThreads;
use crate::LabError;
use crate::sys::Netns;

/// Ends a connection whose path has broken, so that a failed test can stop the server.
const ECHO_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A TCP echo server that runs until dropped.
#[derive(Debug)]
pub struct TcpEcho {
    _threads: TrafficThreads,
}

impl TcpEcho {
    /// Listens on `address` in a namespace.
    pub fn start(netns: &Netns, address: SocketAddr) -> Result<TcpEcho, LabError> {
        let threads = TrafficThreads::serve(netns, address, echo)?;
        Ok(TcpEcho { _threads: threads })
    }
}

/// Connects from a namespace. The stream may be used from any thread.
pub fn connect(netns: &Netns, address: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = netns.run(|| TcpStream::connect_timeout(&address, timeout)).map_err(io::Error::other)??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends `message` to an echo server and verifies the reply.
pub fn check_echo(stream: &mut TcpStream, message: &[u8], timeout: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.write_all(message)?;
    let mut reply = vec![0; message.len()];
    stream.read_exact(&mut reply)?;
    if reply == message { Ok(()) } else { Err(io::Error::other("the answer is not what was sent")) }
}

fn echo(mut stream: TcpStream, stop: &std::sync::atomic::AtomicBool) {
    let mut buffer = [0; 65_536];
    let configured = stream
        .set_nonblocking(false)
        .and_then(|()| stream.set_write_timeout(Some(ECHO_WRITE_TIMEOUT)))
        .and_then(|()| stream.set_read_timeout(Some(Duration::from_millis(100))));
    if configured.is_err() {
        return;
    }
    while !stop.load(Ordering::Relaxed) {
        match stream.read(&mut buffer) {
            Ok(0) => return,
            // The client detects a failed echo itself.
            Ok(length) if stream.write_all(&buffer[..length]).is_err() => return,
            Err(error) if !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                return;
            }
            _ => (),
        }
    }
}
