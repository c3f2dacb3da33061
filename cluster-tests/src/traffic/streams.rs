//! Many long-lived TCP connections that send at a low rate and verify every echoed byte.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags};

use super::{Destination, TrafficThreads, listen, wait_for_sockets};
use crate::LabError;
use crate::sys::Netns;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes that a connection writes at a time. Occasionally they span more than one segment.
const BLOCK_BYTES: usize = 1_000;
/// A connection pauses while more than this many bytes have not been echoed.
const MAX_UNECHOED_BYTES: usize = 16_000;
/// Interval at which the threads check the stop flag.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A set of connections from a client to an echo server. Dropping it closes them.
#[derive(Debug)]
pub struct EchoStreams {
    stats: Arc<Mutex<Vec<StreamStats>>>,
    local_addresses: Vec<SocketAddr>,
    _threads: TrafficThreads,
}

/// Statistics of one connection.
#[derive(Debug, Clone, Default)]
struct StreamStats {
    /// Bytes sent.
    sent_bytes: u64,
    /// Bytes echoed correctly.
    verified_bytes: u64,
    error: Option<String>,
    /// The longest gap between two replies.
    longest_gap: Duration,
}

struct EchoStream {
    socket: TcpStream,
    index: usize,
    sent_bytes: u64,
    verified_bytes: u64,
    /// The bytes that were sent and have not been echoed.
    unechoed: Vec<u8>,
    next_send_at: Instant,
    last_reply_at: Instant,
    longest_gap: Duration,
}

impl EchoStreams {
    /// Starts an echo server and opens `count` connections to it. Each connection sends one block per `interval`.
    pub fn open(
        client: &Netns,
        server: &Netns,
        to: impl Into<Destination>,
        count: usize,
        interval: Duration,
    ) -> Result<EchoStreams, LabError> {
        let Destination { connect_address: address, listen_address } = to.into();
        let mut threads = TrafficThreads::default();
        threads.spawn(
            server,
            move || listen(listen_address),
            |listener: TcpListener, stop| run_echo_server(&listener, stop),
        )?;
        let connected =
            client.run(|| (0..count).map(|_| connect(address)).collect::<io::Result<Vec<_>>>())?;
        let sockets = connected.map_err(|error| LabError::system(format!("connect to {address}"), error))?;
        let local_addresses = sockets.iter().map(TcpStream::local_addr).collect::<io::Result<Vec<_>>>();
        let local_addresses =
            local_addresses.map_err(|error| LabError::system("ask for a local address", error))?;
        let stats = Arc::new(Mutex::new(vec![StreamStats::default(); count]));
        let (shared, start) = (stats.clone(), Instant::now());
        threads.spawn(
            client,
            || Ok(()),
            move |(), stop| {
                let new_stream = |(index, socket)| {
                    // Stagger the connections across the interval.
                    let next_send_at = start + interval.mul_f64(index as f64 / count as f64);
                    EchoStream {
                        socket,
                        index,
                        sent_bytes: 0,
                        verified_bytes: 0,
                        unechoed: Vec::new(),
                        next_send_at,
                        last_reply_at: start,
                        longest_gap: Duration::ZERO,
                    }
                };
                client_loop(
                    sockets.into_iter().enumerate().map(new_stream).collect(),
                    interval,
                    &shared,
                    stop,
                );
            },
        )?;
        Ok(EchoStreams { stats, local_addresses, _threads: threads })
    }

    /// Returns the client-side address of each connection.
    pub fn local_addresses(&self) -> &[SocketAddr] {
        &self.local_addresses
    }

    /// Describes each connection that was reset, was closed or received corrupt data.
    pub fn describe_broken(&self) -> Vec<String> {
        let stats = lock(&self.stats);
        let describe = |(index, stream): (usize, &StreamStats)| {
            Some(format!("stream {index}: {}", stream.error.as_ref()?))
        };
        stats.iter().enumerate().filter_map(describe).collect()
    }

    /// Returns the total number of bytes echoed correctly.
    pub fn verified_bytes(&self) -> u64 {
        lock(&self.stats).iter().map(|stream| stream.verified_bytes).sum()
    }

    /// Returns the longest gap between two replies on any connection.
    pub fn longest_gap(&self) -> Duration {
        lock(&self.stats).iter().map(|stream| stream.longest_gap).max().unwrap_or_default()
    }

    /// Waits until every connection has received an echo of data sent after this call. Fails if a connection
    /// has broken or stays stalled until the timeout.
    pub fn wait_for_progress(&self, timeout: Duration) -> Result<(), LabError> {
        let (start, before) = (Instant::now(), lock(&self.stats).clone());
        loop {
            let broken = self.describe_broken();
            if !broken.is_empty() {
                let first = broken.iter().take(5).cloned().collect::<Vec<_>>().join("; ");
                return Err(LabError::CheckFailed(format!(
                    "{} of {} broke: {first}",
                    broken.len(),
                    before.len()
                )));
            }
            let current = lock(&self.stats).clone();
            let stalled: Vec<_> = (0..before.len())
                .filter(|index| current[*index].verified_bytes <= before[*index].sent_bytes)
                .collect();
            if stalled.is_empty() {
                return Ok(());
            }
            if start.elapsed() >= timeout {
                let first: Vec<_> =
                    stalled.iter().take(5).map(|index| self.local_addresses[*index]).collect();
                return Err(LabError::CheckFailed(format!(
                    "{} of {} stand still for {timeout:?}, such as {first:?}",
                    stalled.len(),
                    before.len()
                )));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
    socket.set_nodelay(true)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Returns the block that connection `index` sends at `offset`. The pattern is different for every connection and
/// offset.
fn pattern_block(index: usize, offset: u64) -> [u8; BLOCK_BYTES] {
    let mut block = [0; BLOCK_BYTES];
    let mut position = offset ^ (index as u64) << 48;
    for word in block.as_chunks_mut().0 {
        position += 8;
        let z = position.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        *word = (z ^ (z >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9).to_le_bytes();
    }
    block
}

fn client_loop(
    mut streams: Vec<EchoStream>,
    interval: Duration,
    stats: &Mutex<Vec<StreamStats>>,
    stop: &AtomicBool,
) {
    let mut buffer = vec![0; 65_536];
    while !stop.load(Ordering::Relaxed) {
        let mut poll_fds: Vec<_> =
            streams.iter().map(|stream| PollFd::new(stream.socket.as_fd(), PollFlags::POLLIN)).collect();
        let next = streams.iter().map(|stream| stream.next_send_at).min();
        let wait = next.map_or(Duration::ZERO, |due| due.saturating_duration_since(Instant::now()));
        wait_for_sockets(&mut poll_fds, wait.min(STOP_CHECK_INTERVAL));
        let is_ready: Vec<_> = poll_fds.iter().map(|poll_fd| poll_fd.any().unwrap_or(true)).collect();
        let (mut readable, now) = (is_ready.into_iter(), Instant::now());
        streams.retain_mut(|stream| {
            let is_readable = readable.next().unwrap_or(true);
            if !is_readable && now < stream.next_send_at {
                return true;
            }
            let result = stream.step(is_readable, interval, &mut buffer);
            let mut stats = lock(stats);
            let entry = &mut stats[stream.index];
            (entry.sent_bytes, entry.verified_bytes, entry.longest_gap) =
                (stream.sent_bytes, stream.verified_bytes, stream.longest_gap);
            entry.error = result.err().map(|error| format!("after {} bytes: {error}", stream.verified_bytes));
            entry.error.is_none()
        });
        if streams.is_empty() {
            return;
        }
    }
}

impl EchoStream {
    fn step(&mut self, is_readable: bool, interval: Duration, buffer: &mut [u8]) -> io::Result<()> {
        if is_readable {
            self.read_and_verify(buffer)?;
        }
        let now = Instant::now();
        if now < self.next_send_at {
            return Ok(());
        }
        self.next_send_at = (self.next_send_at + interval).max(now);
        if self.unechoed.len() > MAX_UNECHOED_BYTES {
            return Ok(());
        }
        let block = pattern_block(self.index, self.sent_bytes);
        match self.socket.write(&block) {
            Ok(length) => {
                self.unechoed.extend_from_slice(&block[..length]);
                self.sent_bytes += length as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => (),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn read_and_verify(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let length = match self.socket.read(buffer) {
            Ok(0) => return Err(io::Error::other("it was ended")),
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        };
        let now = Instant::now();
        self.longest_gap = self.longest_gap.max(now - self.last_reply_at);
        self.last_reply_at = now;
        if !self.unechoed.starts_with(&buffer[..length]) {
            return Err(io::Error::other(format!("the next {length} bytes are not what was sent")));
        }
        self.unechoed.drain(..length);
        self.verified_bytes += length as u64;
        Ok(())
    }
}

/// Runs a single-threaded echo server for many connections.
fn run_echo_server(listener: &TcpListener, stop: &AtomicBool) {
    let mut peers: Vec<(TcpStream, Vec<u8>)> = Vec::new();
    let mut buffer = vec![0; 65_536];
    while !stop.load(Ordering::Relaxed) {
        let poll_flags =
            |pending: &Vec<u8>| if pending.is_empty() { PollFlags::POLLIN } else { PollFlags::POLLOUT };
        let mut poll_fds: Vec<_> =
            peers.iter().map(|(peer, pending)| PollFd::new(peer.as_fd(), poll_flags(pending))).collect();
        poll_fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        wait_for_sockets(&mut poll_fds, STOP_CHECK_INTERVAL);
        let mut is_ready =
            poll_fds.iter().map(|poll_fd| poll_fd.any().unwrap_or(true)).collect::<Vec<_>>().into_iter();
        peers.retain_mut(|(peer, pending)| {
            !is_ready.next().unwrap_or(false) || echo(peer, pending, &mut buffer).is_ok()
        });
        while let Ok((peer, _)) = listener.accept() {
            if peer.set_nonblocking(true).and_then(|()| peer.set_nodelay(true)).is_ok() {
                peers.push((peer, Vec::new()));
            }
        }
    }
}

fn echo(peer: &mut TcpStream, pending: &mut Vec<u8>, buffer: &mut [u8]) -> io::Result<()> {
    let would_block = |error: io::Error| match error.kind() {
        io::ErrorKind::WouldBlock => Ok(0),
        _ => Err(error),
    };
    if pending.is_empty() {
        match peer.read(buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => pending.extend_from_slice(&buffer[..length]),
            Err(error) => return would_block(error).map(drop),
        }
    }
    let written = peer.write(pending).or_else(would_block)?;
    pending.drain(..written);
    Ok(())
}

fn lock(stats: &Mutex<Vec<StreamStats>>) -> MutexGuard<'_, Vec<StreamStats>> {
    stats.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the pattern could hide a byte that was lost, duplicated or taken from another connection.
    #[test]
    fn pattern_differs_by_stream_and_offset() {
        let blocks = (0..20).flat_map(|index| [0, 1_000].map(|offset| pattern_block(index, offset)));
        let mut all: Vec<_> =
            blocks.flat_map(|block| block.windows(8).map(<[u8]>::to_vec).collect::<Vec<_>>()).collect();
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }
}
