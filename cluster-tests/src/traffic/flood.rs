//! Generates a flood of unanswered SYNs, bypassing the host's network stack.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;

use super::{Crew, RawWire};
use crate::LabError;
use crate::sys::Netns;

/// Interval between bursts.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of source ports and of destination ports, starting at 1024.
const PORTS: u64 = 60_000;

/// A SYN flood that runs until dropped.
#[derive(Debug)]
pub struct Flood {
    per_s: Arc<AtomicU64>,
    _crew: Crew,
}

impl Flood {
    /// Starts sending `per_s` SYNs per second to the MAC address `gateway`, each for a new connection. `ends`
    /// holds the source and destination addresses, neither of which should belong to a real host.
    pub fn start(
        host: &Netns,
        ifname: &str,
        gateway: [u8; 6],
        ends: [Ipv4Addr; 2],
        per_s: u64,
    ) -> Result<Flood, LabError> {
        let wire = RawWire::open_to_send(host, ifname)?;
        let per_s = Arc::new(AtomicU64::new(per_s));
        let (rate, mut crew) = (per_s.clone(), Crew::default());
        crew.hire(
            host,
            || Ok(()),
            move |(), stop| {
                let (mut sent, mut owed, mut last) = (0, 0.0, Instant::now());
                while !stop.load(Ordering::Relaxed) {
                    std::thread::sleep(PAUSE);
                    // After a machine stall, catch up on at most 100 ms of packets.
                    owed += last.elapsed().as_secs_f64().min(0.1) * rate.load(Ordering::Relaxed) as f64;
                    last = Instant::now();
                    for _ in 0..owed as u64 {
                        sent += 1;
                        // Drops from a full queue are normal in a flood.
                        let _ = send(&wire, gateway, ends, sent);
                    }
                    owed = owed.fract();
                }
            },
        )?;
        Ok(Flood { per_s, _crew: crew })
    }

    /// Changes the rate, in SYNs per second.
    pub fn set_rate(&self, per_s: u64) {
        self.per_s.store(per_s, Ordering::Relaxed);
    }
}

fn send(wire: &RawWire, gateway: [u8; 6], ends: [Ipv4Addr; 2], number: u64) -> io::Result<()> {
    let [source, destination] = [number % PORTS, number / PORTS % PORTS].map(|port| 1024 + port as u16);
    let frame = PacketBuilder::ethernet2(wire.mac(), gateway)
        .ipv4(ends[0].octets(), ends[1].octets(), 64)
        .tcp(source, destination, 1, 1_000)
        .syn();
    let mut bytes = Vec::with_capacity(64);
    frame.write(&mut bytes, &[]).map_err(io::Error::other)?;
    wire.send(&bytes)
}
