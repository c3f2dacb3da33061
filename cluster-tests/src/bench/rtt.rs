//! `rtt`: the round-trip time of small UDP datagrams, sent one at a time through an otherwise idle node.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use super::redirect::{self, BareRedirect};
use super::report::{BenchMethod, BenchRun, BetterWhen};
use super::testbed::{self, ForwarderKind};
use super::{BenchResult, BenchScale, measure_rotating};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::{StopFlag, pin_to_cpu};
use crate::traffic::UdpEcho;

pub const NAME: &str = "rtt";
/// The maximum ratio of Tidegate's median to that of a bare XDP redirect, whose round-trip time is
/// essentially the time spent in the hosts.
const MAX_P50_RATIO: f64 = 1.15;
const ECHO_PORT: u16 = 5001;
/// The client and server use separate CPUs, like separate machines, so neither wakes the other on its own
/// CPU.
const CLIENT_CPU: usize = 0;
const SERVER_CPU: usize = 1;
/// The number of unmeasured warm-up round trips.
const WARM_UP_ROUND_TRIPS: usize = 200;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "UDP socket of the client, 64 bytes, the next when the last is back",
    sink: "UDP echo of the server",
    cpu_placement: "CPU 0: client; CPU 1: server; the forwarder where the kernel runs it",
};

/// Compares Tidegate with the kernel under equivalent rules, and with a bare XDP redirect.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    let (kernel, bare_redirect) =
        (testbed::start_idle_lab(ForwarderKind::Conntrack, false, stop)?, BareRedirect::start(stop)?);
    let mut rows = Vec::new();
    for (case, keep_awake) in [("", false), (", kept awake", true)] {
        progress(&format!("{NAME}{case}: making the lab"));
        let ours = testbed::start_idle_lab(ForwarderKind::Tidegate, keep_awake, stop)?;
        let labs = [&ours, &kernel, bare_redirect.lab()];
        let (mut p50, mut p99, mut redirect_runs) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..scale.rounds {
            let [tidegate_us, kernel_us, redirect_us] =
                measure_rotating(round, |index| measure_p50_p99_us(labs[index], scale.round_trips, stop))?;
            progress(&format!(
                "{NAME}{case}: round {}: p50 and p99 {tidegate_us:.1?} us; kernel {kernel_us:.1?}; bare redirect {redirect_us:.1?}",
                round + 1
            ));
            p50.push(BenchRun::new(tidegate_us.0, kernel_us.0));
            p99.push(BenchRun::new(tidegate_us.1, kernel_us.1));
            redirect_runs.push(BenchRun::new(tidegate_us.0, redirect_us.0));
        }
        let row = |label: &str, baseline, threshold, runs| {
            METHOD.build_row(&format!("{label}{case}"), baseline, "us", BetterWhen::Lower, threshold, runs)
        };
        rows.extend([
            row("p50", redirect::BASELINE_NAME, scale.threshold(MAX_P50_RATIO), redirect_runs),
            row("p50", ForwarderKind::Conntrack.name(), None, p50),
            row("p99", ForwarderKind::Conntrack.name(), None, p99),
        ]);
    }
    Ok(rows)
}

/// Returns the median and the 99th percentile of the round-trip time, in microseconds.
fn measure_p50_p99_us(lab: &Lab, round_trips: usize, stop: &StopFlag) -> Result<(f64, f64), LabError> {
    let address = lab.plan().server.ipv4.clone();
    let listen = format!("{address}:{ECHO_PORT}")
        .parse()
        .map_err(|error| LabError::CheckFailed(format!("{error}")))?;
    let _echo = UdpEcho::start_on_cpu(&lab.server(), listen, SERVER_CPU)?;
    let measured = lab.client().run(|| {
        pin_to_cpu(CLIENT_CPU)?;
        time_round_trips(&address, round_trips, stop)
    })?;
    let mut times = measured?;
    times.sort_unstable();
    let percentile_us =
        |fraction: f64| times[((times.len() - 1) as f64 * fraction) as usize].as_secs_f64() * 1e6;
    Ok((percentile_us(0.5), percentile_us(0.99)))
}

fn time_round_trips(address: &str, round_trips: usize, stop: &StopFlag) -> Result<Vec<Duration>, LabError> {
    let fail = |source| LabError::system("exchange a datagram", source);
    let socket = UdpSocket::bind("0.0.0.0:0").map_err(fail)?;
    socket.connect((address, ECHO_PORT)).map_err(fail)?;
    socket.set_read_timeout(Some(Duration::from_secs(2))).map_err(fail)?;
    let mut times = Vec::with_capacity(round_trips);
    let mut buffer = [0; 64];
    for number in 0..WARM_UP_ROUND_TRIPS + round_trips {
        stop.check()?;
        let start = Instant::now();
        socket.send(&[0x5a; 64]).map_err(fail)?;
        socket.recv(&mut buffer).map_err(fail)?;
        if number >= WARM_UP_ROUND_TRIPS {
            times.push(start.elapsed());
        }
    }
    Ok(times)
}
