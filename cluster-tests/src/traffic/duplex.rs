//! A continuous bidirectional UDP flow that measures interruptions in each direction, for example during a
//! failover.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{Destination, TrafficThreads, wildcard_address};
use crate::LabError;
use crate::sys::Netns;

/// Timeout for establishing the flow.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the threads check the stop flag.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A running bidirectional UDP flow. Dropping it stops the flow.
#[derive(Debug)]
pub struct DuplexUdpFlow {
    /// Client to server, then server to client.
    directions: [Arc<DirectionState>; 2],
    _threads: TrafficThreads,
}

/// State of one direction. Datagrams carry sequence numbers.
#[derive(Debug)]
struct DirectionState {
    sent: AtomicU64,
    arrivals: Mutex<ArrivalStats>,
}

/// Arrival statistics of one direction.
#[derive(Debug)]
struct ArrivalStats {
    highest_sequence: u64,
    /// Sequence numbers below `highest_sequence` that have not arrived.
    missing: BTreeSet<u64>,
    last_arrival: Instant,
    longest_closed_gap: Duration,
}

impl ArrivalStats {
    fn new(now: Instant) -> ArrivalStats {
        ArrivalStats {
            highest_sequence: 0,
            missing: BTreeSet::new(),
            last_arrival: now,
            longest_closed_gap: Duration::ZERO,
        }
    }

    fn record_arrival(&mut self, sequence: u64, now: Instant) {
        self.longest_closed_gap = self.longest_gap(now);
        self.last_arrival = now;
        if sequence > self.highest_sequence {
            self.missing.extend(self.highest_sequence + 1..sequence);
            self.highest_sequence = sequence;
        } else {
            self.missing.remove(&sequence);
        }
    }

    /// Returns the longest gap between arrivals, including a gap that is still open.
    fn longest_gap(&self, now: Instant) -> Duration {
        self.longest_closed_gap.max(now.saturating_duration_since(self.last_arrival))
    }
}

impl DuplexUdpFlow {
    /// Opens a flow from the client to the server, and returns once each has received a datagram from the
    /// other. Both then send one datagram per `interval`.
    pub fn start(
        client: &Netns,
        server: &Netns,
        to: impl Into<Destination>,
        interval: Duration,
    ) -> Result<DuplexUdpFlow, LabError> {
        let Destination { connect_address: address, listen_address } = to.into();
        let fail = |error| LabError::system(format!("open a UDP flow to {address}"), error);
        let client_socket = client.run(|| bind_socket(wildcard_address(address.ip(), 0)))?.map_err(fail)?;
        let server_socket = server.run(|| bind_socket(listen_address))?.map_err(fail)?;
        client_socket.connect(address).map_err(fail)?;
        establish_flow(&client_socket, &server_socket).map_err(fail)?;
        let now = Instant::now();
        let directions = [(); 2].map(|()| {
            Arc::new(DirectionState { sent: AtomicU64::new(0), arrivals: Mutex::new(ArrivalStats::new(now)) })
        });
        let mut threads = TrafficThreads::default();
        for (netns, socket, outbound, inbound) in
            [(client, &client_socket, 0, 1), (server, &server_socket, 1, 0)]
        {
            let [sender, receiver] = [socket.try_clone().map_err(fail)?, socket.try_clone().map_err(fail)?];
            let [outbound, inbound] = [directions[outbound].clone(), directions[inbound].clone()];
            threads.spawn(netns, || Ok(()), move |(), stop| send_loop(&sender, &outbound, interval, stop))?;
            threads.spawn(netns, || Ok(()), move |(), stop| receive_loop(&receiver, &inbound, stop))?;
        }
        Ok(DuplexUdpFlow { directions, _threads: threads })
    }

    /// Returns the longest gap between arrivals at the server and at the client, since the start or the last
    /// [`DuplexUdpFlow::reset_stats`].
    pub fn longest_gaps(&self) -> [Duration; 2] {
        self.directions.each_ref().map(|direction| lock_arrivals(direction).longest_gap(Instant::now()))
    }

    /// Returns how many datagrams are missing at the server and at the client, although later ones have
    /// arrived.
    pub fn missing_counts(&self) -> [usize; 2] {
        self.directions.each_ref().map(|direction| lock_arrivals(direction).missing.len())
    }

    /// Resets the recorded gaps and missing datagrams.
    pub fn reset_stats(&self) {
        for mut arrivals in self.directions.iter().map(|direction| lock_arrivals(direction)) {
            (arrivals.last_arrival, arrivals.longest_closed_gap) = (Instant::now(), Duration::ZERO);
            arrivals.missing.clear();
        }
    }

    /// Waits until both ends have received a datagram sent after this call.
    pub fn wait_for_progress(&self, timeout: Duration) -> Result<(), LabError> {
        let (start, sent_before) = (
            Instant::now(),
            self.directions.each_ref().map(|direction| direction.sent.load(Ordering::SeqCst)),
        );
        loop {
            let arrived =
                self.directions.each_ref().map(|direction| lock_arrivals(direction).highest_sequence);
            if arrived
                .iter()
                .zip(sent_before)
                .all(|(highest_sequence, sent_before)| *highest_sequence > sent_before)
            {
                return Ok(());
            }
            if start.elapsed() >= timeout {
                return Err(LabError::CheckFailed(format!(
                    "a UDP flow stands still for {timeout:?}: {arrived:?} arrived at server and client, {sent_before:?} were sent"
                )));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

fn bind_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
    super::enlarge_receive_buffer(&socket)?;
    Ok(socket)
}

/// Exchanges a datagram in each direction, and connects the server's socket to the client.
fn establish_flow(client: &UdpSocket, server: &UdpSocket) -> io::Result<()> {
    let (start, mut buffer) = (Instant::now(), [0; 16]);
    while start.elapsed() < OPEN_TIMEOUT {
        // A lost or rejected datagram is sent again in the next iteration.
        let _ = client.send(b"open");
        let Ok((_, peer)) = server.recv_from(&mut buffer) else { continue };
        server.connect(peer)?;
        while start.elapsed() < OPEN_TIMEOUT {
            let _ = server.send(b"open");
            if client.recv(&mut buffer).is_ok() {
                return Ok(());
            }
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "the ends do not hear each other"))
}

fn send_loop(socket: &UdpSocket, direction: &DirectionState, interval: Duration, stop: &AtomicBool) {
    let mut due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let sequence = direction.sent.fetch_add(1, Ordering::SeqCst) + 1;
        // The receiver counts a datagram that could not be sent as missing.
        let _ = socket.send(&sequence.to_be_bytes());
        // Do not catch up with a burst after a stall.
        let now = Instant::now();
        due = (due + interval).max(now);
        std::thread::sleep(due - now);
    }
}

fn receive_loop(socket: &UdpSocket, direction: &DirectionState, stop: &AtomicBool) {
    let mut buffer = [0; 16];
    while !stop.load(Ordering::Relaxed) {
        if let Ok(8) = socket.recv(&mut buffer)
            && let Some(sequence) = buffer.first_chunk::<8>()
        {
            lock_arrivals(direction).record_arrival(u64::from_be_bytes(*sequence), Instant::now());
        }
    }
}

fn lock_arrivals(direction: &DirectionState) -> MutexGuard<'_, ArrivalStats> {
    direction.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a shorter gap replaces a longer one, or if a gap counts only once it has ended.
    #[test]
    fn longest_gap_includes_open_gap() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut arrivals = ArrivalStats::new(start);
        arrivals.record_arrival(1, at(1));
        assert_eq!(arrivals.longest_gap(at(301)), Duration::from_millis(300));
        arrivals.record_arrival(2, at(401));
        arrivals.record_arrival(3, at(402));
        assert_eq!(arrivals.longest_gap(at(403)), Duration::from_millis(400));
    }

    /// Fails if a reordered datagram counts as lost, or a duplicate hides a loss.
    #[test]
    fn reordered_datagram_is_missing_until_it_arrives() {
        let mut arrivals = ArrivalStats::new(Instant::now());
        for sequence in [1, 2, 2, 6, 4, 4] {
            arrivals.record_arrival(sequence, Instant::now());
        }
        assert!(arrivals.missing.iter().eq(&[3, 5]), "{:?}", arrivals.missing);
    }
}
