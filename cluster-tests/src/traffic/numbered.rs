//! A one-way UDP flow with sequence numbers, which show whether a datagram was sent before or after a given
//! moment.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, Socket, Type};

use super::{TrafficThreads, wildcard_address};
use crate::LabError;
use crate::sys::Netns;

/// A sender in one namespace and a receiver in another.
#[derive(Debug)]
pub struct NumberedFlow {
    next_sequence: Arc<AtomicU64>,
    received: Arc<Mutex<Vec<u64>>>,
    // Declared last, so that the threads stop before the data that they write to is dropped.
    _threads: TrafficThreads,
}

impl NumberedFlow {
    /// Starts sending one datagram per `interval` from `from` to `destination`, which is an address of `to`.
    /// The source port is fixed, so all datagrams belong to one flow.
    pub fn start(
        from: &Netns,
        to: &Netns,
        destination: SocketAddr,
        interval: Duration,
    ) -> Result<NumberedFlow, LabError> {
        let next_sequence = Arc::new(AtomicU64::new(0));
        let received = Arc::new(Mutex::new(Vec::new()));
        let mut threads = TrafficThreads::default();
        let listen_address = wildcard_address(destination.ip(), destination.port());
        let listen = move || {
            let socket = bind_wildcard(listen_address)?;
            socket.set_read_timeout(Some(Duration::from_millis(100)))?;
            Ok(socket)
        };
        let sequences = received.clone();
        threads.spawn(to, listen, move |socket: UdpSocket, stop| {
            let mut datagram = [0; 64];
            while !stop.load(Ordering::Relaxed) {
                if let Ok((8, _)) = socket.recv_from(&mut datagram)
                    && let Some(sequence) = datagram.first_chunk::<8>()
                {
                    lock(&sequences).push(u64::from_be_bytes(*sequence));
                }
            }
        })?;
        let counter = next_sequence.clone();
        let source_address = wildcard_address(destination.ip(), 0);
        threads.spawn(
            from,
            move || UdpSocket::bind(source_address),
            move |socket: UdpSocket, stop| {
                let mut due = Instant::now();
                while !stop.load(Ordering::Relaxed) {
                    // Take the number before sending. Any datagram numbered at or above the result of
                    // `next_sequence()` was then sent after that call.
                    let sequence = counter.fetch_add(1, Ordering::SeqCst);
                    // There is no route while a link is down. A later datagram may get through.
                    let _ = socket.send_to(&sequence.to_be_bytes(), destination);
                    // Do not catch up after a stall. A burst would overflow the queues that briefly hold a
                    // flow's packets.
                    let now = Instant::now();
                    due = (due + interval).max(now);
                    std::thread::sleep(due - now);
                }
            },
        )?;
        Ok(NumberedFlow { next_sequence, received, _threads: threads })
    }

    /// Returns the sequence number of the next datagram.
    pub fn next_sequence(&self) -> u64 {
        self.next_sequence.load(Ordering::SeqCst)
    }

    /// Returns the number of datagrams received.
    pub fn received_count(&self) -> usize {
        lock(&self.received).len()
    }

    /// Counts the received datagrams with a sequence number of at least `sequence`.
    pub fn received_since(&self, sequence: u64) -> usize {
        lock(&self.received).iter().filter(|received| **received >= sequence).count()
    }

    /// Counts the received datagrams with a sequence number below `sequence`.
    pub fn received_before(&self, sequence: u64) -> usize {
        lock(&self.received).iter().filter(|received| **received < sequence).count()
    }

    /// Waits for the arrival of a datagram sent after this call. Returns the elapsed time, or `None` on
    /// timeout.
    pub fn wait_arrival(&self, timeout: Duration) -> Option<Duration> {
        let (start, first_sequence) = (Instant::now(), self.next_sequence());
        while start.elapsed() < timeout {
            if self.received_since(first_sequence) > 0 {
                return Some(start.elapsed());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        None
    }
}

/// Binds a wildcard address for one address family only, so that IPv4 and IPv6 can use the same port.
fn bind_wildcard(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    super::enlarge_receive_buffer(&socket)?;
    Ok(socket.into())
}

fn lock(sequences: &Mutex<Vec<u64>>) -> MutexGuard<'_, Vec<u64>> {
    sequences.lock().unwrap_or_else(PoisonError::into_inner)
}
