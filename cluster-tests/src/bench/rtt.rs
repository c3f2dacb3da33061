//! `rtt`: the round-trip time of small UDP datagrams, sent one at a time through an otherwise idle node.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use super::bed::{self, BedKind};
use super::redirect::{self, BareRedirect};
use super::report::{BenchRun, Better, Method};
use super::{BenchResult, Scale, three_in_turn};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::{Stop, pin};
use crate::traffic::UdpEcho;

pub const NAME: &str = "rtt";
/// The maximum ratio of Tidegate's median to that of a bare XDP redirect, whose round-trip time is
/// essentially the time spent in the hosts.
const GATE_P50: f64 = 1.15;
const PORT: u16 = 5001;
/// The client and server use separate CPUs, like separate machines, so neither wakes the other on its own
/// CPU.
const CLIENT_CPU: usize = 0;
const SERVER_CPU: usize = 1;
/// The number of unmeasured warm-up round trips.
const WARM_UP: usize = 200;

const METHOD: Method<'_> = Method {
    name: NAME,
    generator: "UDP socket of the client, 64 bytes, the next when the last is back",
    sink: "UDP echo of the server",
    cpu_placement: "CPU 0: client; CPU 1: server; the forwarder where the kernel runs it",
};

/// Compares Tidegate with the kernel under equivalent rules, and with a bare XDP redirect.
pub fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (kernel, bare) = (bed::idle_lab(BedKind::Conntrack, false, stop)?, BareRedirect::make(stop)?);
    let mut rows = Vec::new();
    for (case, keep_awake) in [("", false), (", kept awake", true)] {
        progress(&format!("{NAME}{case}: making the lab"));
        let ours = bed::idle_lab(BedKind::Tidegate, keep_awake, stop)?;
        let labs = [&ours, &kernel, bare.lab()];
        let (mut p50, mut p99, mut floor) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..scale.rounds {
            let [mine, peers, least] =
                three_in_turn(round, |which| percentiles(labs[which], scale.round_trips, stop))?;
            progress(&format!(
                "{NAME}{case}: round {}: p50 and p99 {mine:.1?} us; kernel {peers:.1?}; bare redirect {least:.1?}",
                round + 1
            ));
            p50.push(BenchRun::new(mine.0, peers.0));
            p99.push(BenchRun::new(mine.1, peers.1));
            floor.push(BenchRun::new(mine.0, least.0));
        }
        let row = |share: &str, peer, gate, runs| {
            METHOD.row(&format!("{share}{case}"), peer, "us", Better::Lower, gate, runs)
        };
        rows.extend([
            row("p50", redirect::PEER, scale.gate(GATE_P50), floor),
            row("p50", BedKind::Conntrack.name(), None, p50),
            row("p99", BedKind::Conntrack.name(), None, p99),
        ]);
    }
    Ok(rows)
}

/// Returns the median and the 99th percentile of the round-trip time, in microseconds.
fn percentiles(lab: &Lab, round_trips: usize, stop: &Stop) -> Result<(f64, f64), LabError> {
    let address = lab.plan().server.ipv4.clone();
    let listen = format!("{address}:{PORT}").parse().map_err(|error| LabError::Check(format!("{error}")))?;
    let _echo = UdpEcho::start_on_cpu(&lab.server(), listen, SERVER_CPU)?;
    let measured = lab.client().run(|| {
        pin(CLIENT_CPU)?;
        ping_pong(&address, round_trips, stop)
    })?;
    let mut times = measured?;
    times.sort_unstable();
    let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize].as_secs_f64() * 1e6;
    Ok((at(0.5), at(0.99)))
}

fn ping_pong(address: &str, round_trips: usize, stop: &Stop) -> Result<Vec<Duration>, LabError> {
    let fail = |source| LabError::system("exchange a datagram", source);
    let socket = UdpSocket::bind("0.0.0.0:0").map_err(fail)?;
    socket.connect((address, PORT)).map_err(fail)?;
    socket.set_read_timeout(Some(Duration::from_secs(2))).map_err(fail)?;
    let mut times = Vec::with_capacity(round_trips);
    let mut buffer = [0; 64];
    for number in 0..WARM_UP + round_trips {
        stop.check()?;
        let start = Instant::now();
        socket.send(&[0x5a; 64]).map_err(fail)?;
        socket.recv(&mut buffer).map_err(fail)?;
        if number >= WARM_UP {
            times.push(start.elapsed());
        }
    }
    Ok(times)
}
