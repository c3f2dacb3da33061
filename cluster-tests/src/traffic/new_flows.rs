//! Starts TCP connections and UDP queries at a steady rate, and measures for how long they fail.

use std::io;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use super::{TrafficThreads, check_echo, wildcard_address};
use crate::LabError;
use crate::sys::Netns;

const INTERVAL: Duration = Duration::from_millis(20);
/// This ends before the first retransmission of a SYN, so every lost one counts.
const TIMEOUT: Duration = Duration::from_millis(900);

/// Flows to servers that echo both TCP and UDP. A slow flow does not delay the next.
#[derive(Debug)]
pub struct NewFlows {
    /// The start of each flow, and whether it was answered.
    results: Receiver<(Instant, bool)>,
    threads: TrafficThreads,
}

#[derive(Debug, Clone, Copy)]
pub struct Outage {
    pub tried: usize,
    pub failed: usize,
    /// The time from the start of the first failed flow to that of the last.
    pub duration: Duration,
}

impl NewFlows {
    pub fn start(client: &Netns, servers: Vec<SocketAddr>) -> Result<NewFlows, LabError> {
        let ((sender, results), mut threads) = (mpsc::channel(), TrafficThreads::default());
        threads.spawn(
            client,
            || Ok(()),
            move |(), stop| {
                let flows = servers.iter().flat_map(|to| [(*to, true), (*to, false)]).cycle();
                std::thread::scope(|scope| {
                    for (to, is_tcp) in flows.take_while(|_| !stop.load(Ordering::Relaxed)) {
                        let sender = &sender;
                        scope.spawn(move || sender.send((Instant::now(), exchange(to, is_tcp).is_ok())));
                        std::thread::sleep(INTERVAL);
                    }
                });
            },
        )?;
        Ok(NewFlows { results, threads })
    }

    /// Waits for the flows that have started.
    pub fn finish(self) -> Outage {
        drop(self.threads);
        let results: Vec<(Instant, bool)> = self.results.iter().collect();
        let failures = || results.iter().filter(|(_, is_answered)| !is_answered).map(|(start, _)| *start);
        let duration =
            failures().max().zip(failures().min()).map_or(Duration::ZERO, |(last, first)| last - first);
        Outage { tried: results.len(), failed: failures().count(), duration }
    }
}

fn exchange(to: SocketAddr, is_tcp: bool) -> io::Result<()> {
    if is_tcp {
        return check_echo(&mut TcpStream::connect_timeout(&to, TIMEOUT)?, b"request", TIMEOUT);
    }
    let socket: UdpSocket = UdpSocket::bind(wildcard_address(to.ip(), 0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(to)?;
    socket.send(b"query")?;
    socket.recv(&mut [0; 8]).map(drop)
}
