//! A continuous bidirectional UDP flow that measures interruptions in each direction, for example during a
//! failover.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};

use super::{Crew, Destination, wildcard};
use crate::LabError;
use crate::sys::Netns;

/// Timeout for establishing the flow.
const OPEN_PATIENCE: Duration = Duration::from_secs(60);
const ROOM_BYTES: usize = 8 << 20;
/// Interval at which the threads check the stop flag.
const TURN: Duration = Duration::from_millis(50);

/// A running bidirectional UDP flow. Dropping it stops the flow.
#[derive(Debug)]
pub struct Pulse {
    /// Client to server, then server to client.
    ways: [Arc<PulseWay>; 2],
    _crew: Crew,
}

/// State of one direction. Datagrams carry sequence numbers.
#[derive(Debug)]
struct PulseWay {
    sent: AtomicU64,
    seen: Mutex<SeenPulses>,
}

/// Arrival statistics of one direction.
#[derive(Debug)]
struct SeenPulses {
    newest: u64,
    /// Sequence numbers below `newest` that have not arrived.
    missing: BTreeSet<u64>,
    at: Instant,
    longest: Duration,
}

impl SeenPulses {
    fn new(at: Instant) -> SeenPulses {
        SeenPulses { newest: 0, missing: BTreeSet::new(), at, longest: Duration::ZERO }
    }

    fn arrive(&mut self, number: u64, at: Instant) {
        self.longest = self.longest_gap(at);
        self.at = at;
        if number > self.newest {
            self.missing.extend(self.newest + 1..number);
            self.newest = number;
        } else {
            self.missing.remove(&number);
        }
    }

    /// Returns the longest gap between arrivals, including a gap that is still open.
    fn longest_gap(&self, now: Instant) -> Duration {
        self.longest.max(now.saturating_duration_since(self.at))
    }
}

impl Pulse {
    /// Opens a flow from the client to the server, and returns once each has received a datagram from the
    /// other. Both then send one datagram per `every`.
    pub fn start(
        client: &Netns,
        server: &Netns,
        to: impl Into<Destination>,
        every: Duration,
    ) -> Result<Pulse, LabError> {
        let Destination { named: address, server: behind } = to.into();
        let fail = |error| LabError::system(format!("open a UDP flow to {address}"), error);
        let here = client.run(|| opened(wildcard(address.ip(), 0)))?.map_err(fail)?;
        let there = server.run(|| opened(behind))?.map_err(fail)?;
        here.connect(address).map_err(fail)?;
        greet(&here, &there).map_err(fail)?;
        let now = Instant::now();
        let ways = [(); 2]
            .map(|()| Arc::new(PulseWay { sent: AtomicU64::new(0), seen: Mutex::new(SeenPulses::new(now)) }));
        let mut crew = Crew::default();
        for (netns, socket, said, heard) in [(client, &here, 0, 1), (server, &there, 1, 0)] {
            let [sender, receiver] = [socket.try_clone().map_err(fail)?, socket.try_clone().map_err(fail)?];
            let [said, heard] = [ways[said].clone(), ways[heard].clone()];
            crew.hire(netns, || Ok(()), move |(), stop| send_all(&sender, &said, every, stop))?;
            crew.hire(netns, || Ok(()), move |(), stop| receive_all(&receiver, &heard, stop))?;
        }
        Ok(Pulse { ways, _crew: crew })
    }

    /// Returns the longest gap between arrivals at the server and at the client, since the start or the last
    /// [`Pulse::forget`].
    pub fn longest_gaps(&self) -> [Duration; 2] {
        self.ways.each_ref().map(|way| lock(way).longest_gap(Instant::now()))
    }

    /// Returns how many datagrams are missing at the server and at the client, although later ones have
    /// arrived.
    pub fn missing(&self) -> [usize; 2] {
        self.ways.each_ref().map(|way| lock(way).missing.len())
    }

    /// Resets the recorded gaps and missing datagrams.
    pub fn forget(&self) {
        for mut seen in self.ways.iter().map(|way| lock(way)) {
            (seen.at, seen.longest) = (Instant::now(), Duration::ZERO);
            seen.missing.clear();
        }
    }

    /// Waits until both ends have received a datagram sent after this call.
    pub fn go_on(&self, patience: Duration) -> Result<(), LabError> {
        let (start, from) = (Instant::now(), self.ways.each_ref().map(|way| way.sent.load(Ordering::SeqCst)));
        loop {
            let arrived = self.ways.each_ref().map(|way| lock(way).newest);
            if arrived.iter().zip(from).all(|(newest, from)| *newest > from) {
                return Ok(());
            }
            if start.elapsed() >= patience {
                return Err(LabError::Check(format!(
                    "a UDP flow stands still for {patience:?}: {arrived:?} arrived at server and client, {from:?} were sent"
                )));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

fn opened(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    socket.set_read_timeout(Some(TURN))?;
    // A large buffer prevents drops while the receiver waits for a CPU.
    setsockopt(&socket, sockopt::RcvBufForce, &ROOM_BYTES)?;
    Ok(socket)
}

/// Exchanges a datagram in each direction, and connects the server's socket to the client.
fn greet(client: &UdpSocket, server: &UdpSocket) -> io::Result<()> {
    let (start, mut buffer) = (Instant::now(), [0; 16]);
    while start.elapsed() < OPEN_PATIENCE {
        // A lost or rejected datagram is sent again in the next iteration.
        let _ = client.send(b"open");
        let Ok((_, peer)) = server.recv_from(&mut buffer) else { continue };
        server.connect(peer)?;
        while start.elapsed() < OPEN_PATIENCE {
            let _ = server.send(b"open");
            if client.recv(&mut buffer).is_ok() {
                return Ok(());
            }
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "the ends do not hear each other"))
}

fn send_all(socket: &UdpSocket, way: &PulseWay, every: Duration, stop: &AtomicBool) {
    let mut due = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        let number = way.sent.fetch_add(1, Ordering::SeqCst) + 1;
        // The receiver counts a datagram that could not be sent as missing.
        let _ = socket.send(&number.to_be_bytes());
        // Do not catch up with a burst after a stall.
        let now = Instant::now();
        due = (due + every).max(now);
        std::thread::sleep(due - now);
    }
}

fn receive_all(socket: &UdpSocket, way: &PulseWay, stop: &AtomicBool) {
    let mut buffer = [0; 16];
    while !stop.load(Ordering::Relaxed) {
        if let Ok(8) = socket.recv(&mut buffer)
            && let Some(number) = buffer.first_chunk::<8>()
        {
            lock(way).arrive(u64::from_be_bytes(*number), Instant::now());
        }
    }
}

fn lock(way: &PulseWay) -> MutexGuard<'_, SeenPulses> {
    way.seen.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a shorter gap replaces a longer one, or if a gap counts only once it has ended.
    #[test]
    fn the_longest_gap_counts_also_while_it_lasts() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut seen = SeenPulses::new(start);
        seen.arrive(1, at(1));
        assert_eq!(seen.longest_gap(at(301)), Duration::from_millis(300));
        seen.arrive(2, at(401));
        seen.arrive(3, at(402));
        assert_eq!(seen.longest_gap(at(403)), Duration::from_millis(400));
    }

    /// Fails if a reordered datagram counts as lost, or a duplicate hides a loss.
    #[test]
    fn what_later_ones_overtake_is_missing_until_it_comes() {
        let mut seen = SeenPulses::new(Instant::now());
        for number in [1, 2, 2, 6, 4, 4] {
            seen.arrive(number, Instant::now());
        }
        assert!(seen.missing.iter().eq(&[3, 5]), "{:?}", seen.missing);
    }
}
